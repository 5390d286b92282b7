//! Runs Nomad with its Docker driver on the hosts of a lab.

use std::time::Duration;

use anyhow::{Result, anyhow};
use serde_json::{Value, json};
use shoal_tests::lab::{Host, Lab, Process, address};
use shoal_tests::{requirements, wait};

const TIMEOUT: Duration = Duration::from_secs(120);
const POLL: Duration = Duration::from_millis(500);

pub(crate) struct Job {
    pub(crate) name: &'static str,
    pub(crate) count: usize,
    pub(crate) parallelism: usize,
}

/// A cluster in which every host is a client. It is stopped on drop.
pub(crate) struct Nomad<'lab> {
    lab: &'lab Lab,
    program: String,
    agents: Vec<Process<'lab>>,
}

impl<'lab> Nomad<'lab> {
    /// Starts the agents, of which the first `servers` are also servers.
    pub(crate) fn start(lab: &'lab Lab, servers: usize) -> Result<Self> {
        let program = requirements::client("nomad/bin/nomad")
            .map_err(|_| anyhow!("this benchmark needs Nomad (run tests/get-clients --benchmarks)"))?;
        let mut nomad = Self { lab, program: program.display().to_string(), agents: Vec::new() };
        for host in lab.hosts() {
            let file = host.dir().join("nomad.json");
            std::fs::write(&file, config(host, servers).to_string())?;
            let command = [&nomad.program, "agent", "-config", &file.display().to_string()];
            nomad.agents.push(Process::start(host, "nomad", &command)?);
        }
        wait::until("the Nomad clients", TIMEOUT, POLL, || {
            let nodes = nomad.get("/v1/nodes")?;
            let is_ready =
                |node: &&Value| node["Status"] == "ready" && node["Drivers"]["docker"]["Healthy"] == true;
            let ready = nodes.as_array().into_iter().flatten().filter(is_ready).count();
            wait::seen(ready == lab.size(), || nomad.agents[0].output())
        })?;
        Ok(nomad)
    }

    fn get(&self, path: &str) -> Result<Value> {
        self.lab.host(1).http("127.0.0.1:4646", path)?.json()
    }

    /// Creates or updates the job. Like Swarm, it spreads the tasks and reserves almost nothing.
    pub(crate) fn deploy(&self, job: &Job, revision: u32) -> Result<()> {
        let labels = json!([{"com.docker.swarm.service.name": job.name}]);
        let task = json!({
            "Name": job.name,
            "Driver": "docker",
            "Config": {"image": "bb:1", "args": ["sleep", "1d"], "init": true, "labels": labels},
            "Env": {"REVISION": revision.to_string()},
            "Resources": {"CPU": 10, "MemoryMB": 32},
        });
        let group = json!({
            "Name": job.name,
            "Count": job.count,
            "Update": {"MaxParallel": job.parallelism},
            "Spreads": [{"Attribute": "${node.unique.id}", "Weight": 100}],
            "Tasks": [task],
        });
        let file = self.lab.dir().join("job.json");
        std::fs::write(&file, json!({"ID": job.name, "TaskGroups": [group]}).to_string())?;
        let command = [&self.program, "job", "run", "-detach", "-json", &file.display().to_string()];
        self.lab.host(1).inside().run(&command).map(drop)
    }

    pub(crate) fn await_deployment(&self, job: &Job) -> Result<()> {
        let check = || {
            let deployment = self.get(&format!("/v1/job/{}/deployment", job.name))?;
            wait::seen(deployment["Status"] == "successful", || deployment.to_string())
        };
        wait::until("the Nomad deployment", TIMEOUT, POLL, check).map(drop)
    }
}

impl Drop for Nomad<'_> {
    fn drop(&mut self) {
        self.agents.clear();
        for host in self.lab.hosts() {
            // The log collectors and the tasks' mounts outlive the agent.
            let data = host.dir().join("nomad").display().to_string();
            let script = format!(
                "pkill -KILL -x nomad; grep -o '{data}/[^ ]*' /proc/mounts | xargs -r umount -l; rm -rf {data}"
            );
            host.inside().run(&["bash", "-c", &script]).ok();
        }
    }
}

fn config(host: &Host, servers: usize) -> Value {
    let join = json!({"retry_join": Vec::from_iter((1..=servers).map(address)), "retry_interval": "1s"});
    let (advertised, socket) = (host.address(), format!("unix://{}", host.engine_socket().display()));
    let mut config = json!({
        "data_dir": host.dir().join("nomad"),
        "disable_update_check": true,
        "advertise": {"http": advertised, "rpc": advertised, "serf": advertised},
        "client": {
            "enabled": true,
            "server_join": join,
            "options": {"fingerprint.denylist": "env_aws,env_gce,env_azure,env_digitalocean"},
        },
        "plugin": [{"docker": {"config": [{"endpoint": socket, "gc": [{"image": false}]}]}}],
    });
    if host.number() <= servers {
        config["server"] = json!({"enabled": true, "bootstrap_expect": servers, "server_join": join});
    }
    config
}
