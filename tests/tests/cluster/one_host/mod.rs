//! The cluster as one Docker host: unmodified clients use the cluster endpoint, and the engines are
//! queried directly to verify the result.

mod catalog;
mod cli;
mod parallel;
mod search;
mod tls;
mod voting;

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use shoal_tests::cluster::{Cluster, Peer};
use shoal_tests::http::Api;
use shoal_tests::lab::{Host, Lab};
use shoal_tests::runner::Scenario;
use shoal_tests::{requirements, sh};

use super::{ensure_contains, eventually, ours};

pub(crate) const SCENARIOS: &[Scenario] = &[
    ours("cluster_endpoint_places_and_reschedules_containers", search::run),
    ours("cluster_endpoint_runs_voting_app_with_compose_1", voting::with_compose_1).long(),
    ours("cluster_endpoint_runs_voting_app_with_current_compose", voting::with_current_compose).long(),
    ours("cluster_endpoint_serves_docker_cli", cli::run).core(),
    ours("cluster_endpoint_parallel_creates_survive_leader_change", parallel::run)
        .light()
        .long()
        .with_controllers(),
    ours("cluster_endpoint_serves_testcontainers", testcontainers).light(),
];

/// Timeout for a script, which may build images and start several containers.
const SCRIPT_TIMEOUT: Duration = Duration::from_secs(120);
const CURRENT_COMPOSE: &str = "compose/bin/docker-compose";

/// A user on a manager, whose `DOCKER_HOST` is that manager's cluster endpoint.
#[derive(Clone, Copy)]
struct Client<'lab>(&'lab Host);

impl<'lab> Client<'lab> {
    fn on(cluster: &'lab Cluster, host: usize) -> Self {
        Self(cluster.lab.host(host))
    }

    fn api(self) -> Api {
        Api::new(&self.0.cluster_socket(), SCRIPT_TIMEOUT)
    }

    /// Runs a bash script in the host's directory and returns its output, whatever the exit code.
    fn try_run(self, script: &str) -> Result<sh::Output> {
        let mut command = self.0.inside().command(["env", "--chdir"]);
        command.arg(self.0.dir()).args(["bash", "-e", "-o", "pipefail", "-c", script]);
        command.env("DOCKER_HOST", format!("unix://{}", self.0.cluster_socket().display()));
        sh::run(&mut command, SCRIPT_TIMEOUT)
    }

    /// Runs a script that must succeed and returns its trimmed stdout.
    fn run(self, script: &str) -> Result<String> {
        let output = self.try_run(script)?;
        ensure!(output.ok(), "`{script}` exited with {:?}: {}", output.code, output.text());
        Ok(output.stdout.trim().to_owned())
    }

    /// Checks that a script succeeds and prints exactly `expected`.
    fn prints(self, script: &str, expected: &str) -> Result<()> {
        let output = self.run(script)?;
        ensure!(output == expected, "expected `{script}` to print {expected:?}, got {output:?}");
        Ok(())
    }

    /// Checks that a script fails with a message that contains `reason`.
    fn fails(self, script: &str, reason: &str) -> Result<()> {
        let output = self.try_run(script)?;
        ensure!(!output.ok(), "expected `{script}` to fail, got: {}", output.text());
        ensure_contains(&output.text(), reason)
    }

    /// Returns the sorted names of all containers.
    fn names(self) -> Result<Vec<String>> {
        let mut names: Vec<_> = list(&self.api())?.iter().map(name).collect();
        names.sort();
        Ok(names)
    }
}

/// Lists all containers, including stopped ones.
fn list(api: &Api) -> Result<Vec<Value>> {
    Ok(serde_json::from_value(api.get("/containers/json?all=1")?)?)
}

fn name(container: &Value) -> String {
    container["Names"][0].as_str().unwrap_or_default().trim_start_matches('/').to_owned()
}

/// Returns the host number and name of each container whose name contains `part`, according to the
/// engines.
fn placed(lab: &Lab, part: &str) -> Result<Vec<(usize, String)>> {
    let mut found = Vec::new();
    for host in lab.hosts() {
        let names = list(&host.engine())?.iter().map(name).collect::<Vec<_>>();
        found.extend(names.into_iter().filter(|name| name.contains(part)).map(|name| (host.number(), name)));
    }
    found.sort();
    Ok(found)
}

/// Returns the host number of each container whose name contains `part`, in ascending order.
fn hosts_of(lab: &Lab, part: &str) -> Result<Vec<usize>> {
    Ok(placed(lab, part)?.into_iter().map(|(host, _)| host).collect())
}

fn ensure_on(lab: &Lab, part: &str, expected: &[usize]) -> Result<()> {
    let hosts = hosts_of(lab, part)?;
    ensure!(hosts == expected, "expected the containers {part:?} on hosts {expected:?}, got {hosts:?}");
    Ok(())
}

/// Returns the memory of a host in bytes. Every lab host reports the whole machine's memory.
fn host_memory(lab: &Lab) -> Result<u64> {
    lab.host(1).engine().get("/info")?["MemTotal"].as_u64().context("the engine reports no memory")
}

/// Waits until neither the cluster nor any engine has a container, a volume or an added network.
fn await_empty(client: Client, lab: &Lab) -> Result<()> {
    let apis: Vec<_> = lab.hosts().iter().map(Host::engine).chain([client.api()]).collect();
    eventually("the cluster and all engines to be empty", || {
        for api in &apis {
            let mut left: Vec<_> = list(api)?.iter().map(name).collect();
            let objects = [api.get("/volumes")?["Volumes"].take(), api.get("/networks")?];
            let names = objects.iter().filter_map(Value::as_array).flatten().map(|it| &it["Name"]);
            let builtin = ["bridge", "host", "none", "ingress", "docker_gwbridge"];
            left.extend(names.filter_map(Value::as_str).filter(|it| !builtin.contains(it)).map(Into::into));
            ensure!(left.is_empty(), "{api:?} still has {left:?}");
        }
        Ok(())
    })
}

/// Returns the start of a script that runs Compose in the directory `project`.
fn compose_command(program: &Path, project: &str) -> String {
    format!("cd {project}; '{}'", program.display())
}

fn testcontainers(lab: &mut Lab, peer: Peer) -> Result<()> {
    const PROGRAM: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/cluster/one_host/web_test.py");
    // Like Ryuk, it acknowledges its client, and exits after that has disconnected.
    const REAPER: &str = "echo read filter >/reply; echo echo ACK >>/reply; echo cat >>/reply; \
                          echo touch /done >>/reply; nc -ll -p 8080 -e sh -e /reply & echo Started; \
                          until [ -e /done ]; do sleep 1; done";

    let python = requirements::client("python/bin/python")?;
    let cluster = Cluster::form(lab, peer, 1, 1)?;
    let client = Client::on(&cluster, 1);
    // The lab has no registry, so a plain TCP listener replaces Ryuk, the cleanup container of
    // Testcontainers. The connection mode is set because CI runs in a container, where
    // Testcontainers would connect to the gateway instead of localhost.
    client.run(&format!(
        "docker import --change 'CMD [\"sh\", \"-c\", \"{REAPER}\"]' ../busybox.tar reaper
         docker node update --availability drain h1
         docker run --rm --privileged -v /var/run/docker.sock:/var/run/docker.sock busybox true
         docker node update --availability active h1
         export TESTCONTAINERS_RYUK_PRIVILEGED=true
         RYUK_CONTAINER_IMAGE=reaper TESTCONTAINERS_CONNECTION_MODE=docker_host '{}' '{PROGRAM}'",
        python.display()
    ))?;
    await_empty(client, cluster.lab)?;
    client.run("docker rmi reaper").map(drop)
}
