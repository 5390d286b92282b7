//! Existing Swarm workflows: stack files with secrets and configs, and tools that mount the Docker
//! socket.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use shoal_tests::cluster::{Cluster, Peer};
use shoal_tests::http::Api;
use shoal_tests::lab::Lab;
use shoal_tests::runner::Scenario;
use shoal_tests::{lab, sh, wait};

use super::{START_MAX, STOP_MAX, both, ensure_contains, ours};

pub(crate) const SCENARIOS: &[Scenario] = &[
    both("docker_cli_redeploys_and_removes_stack", through_docker).core(),
    ours("changed_secret_is_rolled_out_and_back", secret_versions),
    ours("stack_services_start_in_dependency_order", dependency_order).light().long(),
    ours("redeploying_failing_stack_fails_again", repeated_failure).light().long(),
    ours("stack_deploy_moves_port_between_services_atomically", port_handover).light().long(),
    ours("mounted_docker_socket_serves_cluster_api", mounted_socket).light(),
    ours("tasks_resolve_each_other_as_in_swarm", peer_name_resolution).long(),
    ours("stack_is_redeployed_while_old_tasks_stop", redeploy_while_stopping).light().long(),
    ours("stack_commands_show_progress_on_terminal", terminal_progress).light(),
];

const STACK: &str = r#"
version: "3.8"
services:
  db:
    image: busybox:latest
    command: sleep 1d
    init: true
    stop_grace_period: 1s
  web:
    image: busybox:latest
    command: sh -c "cat /run/secrets/key /conf; sleep 1d"
    init: true
    stop_grace_period: 1s
    hostname: "{{.Service.Name}}-{{.Task.Slot}}"
    depends_on: [db]
    secrets: [key]
    configs: [{source: conf, target: /conf}]
    deploy: {replicas: 3, update_config: {order: start-first, monitor: 1s}}
secrets: {key: {file: ./key}}
configs: {conf: {file: ./conf}}
"#;

/// Writes the stack file, its secret and its config to `dir`. Returns the stack file's path.
fn write(dir: &Path, stack: &str) -> Result<String> {
    std::fs::write(dir.join("key"), "first-key\n")?;
    std::fs::write(dir.join("conf"), "some-config\n")?;
    let file = dir.join("stack.yml");
    std::fs::write(&file, stack)?;
    Ok(file.display().to_string())
}

fn task_ids(cluster: &Cluster<'_>, service: &str) -> Result<Vec<String>> {
    let tasks = cluster.tasks(1, service)?;
    let mut ids: Vec<String> = tasks.iter().map(|task| task["ID"].to_string()).collect();
    ids.sort();
    Ok(ids)
}

fn through_docker(lab: &mut Lab, peer: Peer) -> Result<()> {
    let file = write(lab.host(1).dir(), STACK)?;
    let cluster = Cluster::form(lab, peer, 3, 0)?;
    let deploy = ["stack", "deploy", "--prune", "--compose-file", &file, "app"];
    for _ in 0..2 {
        cluster.docker(1, &deploy)?;
        cluster.await_running("app_web", 3, &[], START_MAX)?;
        // In the second round, those containers can still be the removed stack's.
        wait::until("three tasks to be reported as running", START_MAX, Duration::from_millis(100), || {
            let services = cluster.docker(1, &["stack", "services", "app"])?;
            wait::seen(services.contains("3/3"), || services.clone())
        })?;

        let before = task_ids(&cluster, "app_web")?;
        cluster.docker(1, &deploy)?;
        let after = task_ids(&cluster, "app_web")?;
        ensure!(
            after == before,
            "redeploying the unchanged file replaced the tasks {before:?} with {after:?}"
        );

        ensure_contains(&cluster.docker(1, &["stack", "ls"])?, "app")?;
        ensure_contains(&cluster.docker(1, &["stack", "ps", "app"])?, "app_web.2")?;
        let logs = || cluster.docker(1, &["service", "logs", "--raw", "app_web"]);
        wait::until("the logs of all tasks", START_MAX, Duration::from_millis(200), || {
            let logs = logs()?;
            let count = |word: &str| logs.matches(word).count();
            wait::seen(count("first-key") == 3 && count("some-config") == 3, || logs.clone())
        })?;
        // Remove the stack between rounds only on Shoal, because Swarm fails to remove networks
        // while their tasks are stopping.
        if peer == Peer::Shoal {
            cluster.docker(1, &["stack", "rm", "app"])?;
        }
    }
    cluster.try_docker(1, &["stack", "rm", "app"]).map(drop)
}

/// Returns the secret's content as read by each task of `app_web`.
fn secret_contents(cluster: &Cluster<'_>) -> Result<Vec<String>> {
    (1..=3)
        .map(|slot| cluster.shoal(2, &["exec", &format!("app_web.{slot}"), "cat", "/run/secrets/key"]))
        .collect()
}

fn secret_versions(lab: &mut Lab, peer: Peer) -> Result<()> {
    let dir = lab.host(1).dir().to_owned();
    let file = write(&dir, STACK)?;
    let cluster = Cluster::form(lab, peer, 3, 0)?;
    let deploy = ["stack", "deploy", "--quiet", "--compose-file", &file, "app"];
    // Always deploy through the same manager. Each host has imported its own busybox, so another
    // manager would resolve a different image.
    cluster.shoal(3, &deploy)?;
    ensure!(
        secret_contents(&cluster)? == ["first-key"; 3],
        "expected the first secret in all tasks: {:?}",
        secret_contents(&cluster)?
    );
    std::fs::write(dir.join("key"), "second-key\n")?;
    let output = cluster.shoal(3, &deploy)?;
    ensure_contains(&output, "changed service app_web")?;
    ensure_contains(&output, "unchanged service app_db")?;
    ensure!(
        secret_contents(&cluster)? == ["second-key"; 3],
        "expected the second secret in all tasks: {:?}",
        secret_contents(&cluster)?
    );
    cluster.shoal(1, &["service", "rollback", "--quiet", "app_web"])?;
    ensure!(
        secret_contents(&cluster)? == ["first-key"; 3],
        "expected the first secret in all tasks: {:?}",
        secret_contents(&cluster)?
    );
    ensure_contains(&cluster.shoal(2, &["service", "logs", "--tail", "1", "app_web"])?, "@h")?;
    let secrets = cluster.shoal(1, &["secret", "ls"])?;
    ensure!(!secrets.contains("first-key"), "`secret ls` reveals a secret's content: {secrets}");
    cluster.shoal(1, &["stack", "rm", "--quiet", "app"])?;
    let left = cluster.shoal(1, &["secret", "ls", "--quiet"])?;
    ensure!(left.is_empty(), "secrets remain after `stack rm`: {left}");
    Ok(())
}

/// Deploys a stack of busybox services. Each is given as its name and its additional keys in YAML
/// flow syntax.
fn deploy_inline(cluster: &Cluster<'_>, services: &[(&str, &str)]) -> Result<sh::Output> {
    let service = |(name, keys): &(&str, &str)| format!("  {name}: {{image: busybox, init: true, {keys}}}\n");
    let stack = format!("services:\n{}", services.iter().map(service).collect::<String>());
    let file = write(cluster.lab.host(1).dir(), &stack)?;
    cluster.try_shoal(1, &["stack", "deploy", "--prune", "--compose-file", &file, "app"])
}

fn repeated_failure(lab: &mut Lab, peer: Peer) -> Result<()> {
    let cluster = Cluster::form(lab, peer, 1, 0)?;
    let keys = "command: sh -c 'sleep 2; exit 1', deploy: {restart_policy: {delay: 100ms}, update_config: {monitor: 60s}}";
    for _ in 0..2 {
        let output = deploy_inline(&cluster, &[("web", keys)])?;
        ensure!(output.code != Some(0), "deploying a failing stack succeeded: {output:?}");
        ensure_contains(&output.text(), "the tasks of app_web keep failing")?;
    }
    Ok(())
}

fn port_handover(lab: &mut Lab, peer: Peer) -> Result<()> {
    let cluster = Cluster::form(lab, peer, 1, 0)?;
    let idle = "command: sleep 1d, deploy: {update_config: {monitor: 100ms}}";
    let published = &format!("{idle}, ports: ['8080:80']");
    let output = deploy_inline(&cluster, &[("web", published), ("old", idle)])?;
    ensure!(output.code == Some(0), "the deployment failed: {output:?}");

    let waiting = &format!("{idle}, depends_on: [proxy]");
    let output = deploy_inline(&cluster, &[("web", waiting), ("proxy", published)])?;
    for expected in ["wait for each other", "proxy", "web", "Nothing was changed"] {
        ensure_contains(&output.text(), expected)?;
    }
    cluster.docker(1, &["service", "inspect", "app_old"])?;

    let waiting = &format!("{idle}, depends_on: [db]");
    let output = deploy_inline(&cluster, &[("web", waiting), ("proxy", published), ("db", idle)])?;
    ensure!(output.code == Some(0), "the deployment failed: {output:?}");
    Ok(())
}

const STACK_WITH_DEPENDENCIES: &str = r"
services:
  db: {image: 'busybox:latest', init: true, command: sleep 1d, healthcheck: {test: 'test -e /ready || touch /ready; test -e /ready', interval: 1s}}
  migrate:
    image: busybox:latest
    command: sleep 2
    restart: on-failure
    depends_on: {db: {condition: service_healthy}}
  web:
    image: busybox:latest
    init: true
    command: sleep 1d
    depends_on: {migrate: {condition: service_completed_successfully}}
";

fn dependency_order(lab: &mut Lab, peer: Peer) -> Result<()> {
    let file = write(lab.host(1).dir(), STACK_WITH_DEPENDENCIES)?;
    let cluster = Cluster::form(lab, peer, 1, 1)?;
    cluster.shoal(1, &["stack", "deploy", "--quiet", "--compose-file", &file, "app"])?;
    let stamp = |service: &str, field: &str| -> Result<String> {
        let tasks = cluster.tasks(1, service)?;
        let task = tasks.first().with_context(|| format!("{service} has no task"))?;
        Ok(task.pointer(field).and_then(|stamp| stamp.as_str()).unwrap_or_default().to_owned())
    };
    let (ended, started) = (stamp("app_migrate", "/Status/Timestamp")?, stamp("app_web", "/CreatedAt")?);
    ensure!(ended < started, "web started at {started}, but the migration finished at {ended}");
    std::fs::write(&file, "services:\n  web:\n    imgae: x\n")?;
    let wrong = cluster.try_shoal(1, &["stack", "deploy", "--compose-file", &file, "app"])?;
    ensure!(wrong.code == Some(2), "expected exit code 2 for an invalid stack file: {wrong:?}");
    ensure_contains(&wrong.text(), "stack.yml:3: services.web.imgae: unknown key; did you mean image?")
}

/// Requests made by Traefik's Swarm provider and by Portainer, each with the API version it uses.
const READS: [&str; 17] = [
    "/v1.24/version",
    "/v1.24/services",
    "/v1.24/networks?filters=%7B%22driver%22%3A%7B%22overlay%22%3Atrue%7D%7D",
    "/v1.24/tasks?filters=%7B%22desired-state%22%3A%7B%22running%22%3Atrue%7D%7D",
    "/v1.41/info",
    "/v1.41/nodes",
    "/v1.41/services?status=true",
    "/v1.41/tasks",
    "/v1.41/swarm",
    "/v1.41/secrets",
    "/v1.41/configs",
    "/v1.41/networks",
    "/v1.41/volumes",
    "/v1.41/images/json?all=0",
    "/v1.41/containers/json?all=1",
    "/v1.41/plugins",
    "/v1.41/system/df",
];

fn mounted_socket(lab: &mut Lab, peer: Peer) -> Result<()> {
    let host = lab.host(1).inside().pid();
    let cluster = Cluster::form(lab, peer, 1, 0)?;
    let create = ["service", "create", "--init", "--quiet", "--mount"];
    let mount = "type=bind,source=/var/run/docker.sock,target=/var/run/docker.sock";
    cluster
        .docker(1, &[&create[..], &[mount, "--name", "tool", "busybox:latest", "sleep", "1d"]].concat())?;
    let seen = cluster.shoal(1, &["exec", "tool.1", "stat", "-c", "%i", "/var/run/docker.sock"])?;
    let own = std::fs::metadata(cluster.socket(1))?.ino().to_string();
    ensure!(seen == own, "the mounted socket has inode {seen}, expected the node's socket with inode {own}");
    // Connect through the container's filesystem, as its process would.
    let container = cluster.api(1).get("/containers/tool.1/json")?;
    let pid = container["State"]["Pid"].as_u64().context("the container has no process")?;
    let inside = format!("/proc/{host}/root/proc/{pid}/root/var/run/docker.sock");
    let tool = Api::new(Path::new(&inside), START_MAX);
    for path in READS {
        tool.get(path)?;
    }
    ensure!(tool.get("/v1.24/services")?[0]["Spec"]["Name"] == "tool", "service `tool` is not listed");
    let read_only = "type=bind,source=/run/./docker.sock,target=/docker.sock,readonly";
    let viewer = [read_only, "--name", "viewer", "busybox:latest", "sleep", "1d"];
    cluster.docker(1, &[&create[..], &viewer].concat())?;
    let container = cluster.api(1).get("/containers/viewer.1/json")?;
    let pid = container["State"]["Pid"].as_u64().context("the container has no process")?;
    let viewer = Api::new(Path::new(&format!("/proc/{host}/root/proc/{pid}/root/docker.sock")), START_MAX);
    for path in READS {
        let is_denied =
            ["swarm", "secrets", "configs", "plugins", "df"].iter().any(|end| path.ends_with(end));
        ensure!(
            viewer.get(path).is_err() == is_denied,
            "the read-only socket must {} {path}",
            if is_denied { "deny" } else { "allow" }
        );
    }
    ensure!(
        viewer.get("/containers/tool.1/export").is_err(),
        "expected the read-only socket to deny container exports"
    );
    cluster.docker(1, &["service", "rm", "tool", "viewer"])?;
    cluster.await_running("tool", 0, &[], STOP_MAX).map(drop)
}

fn peer_name_resolution(lab: &mut Lab, peer: Peer) -> Result<()> {
    let cluster = Cluster::form(lab, peer, 1, 2)?;
    for network in ["back", "front"] {
        cluster.docker(1, &["network", "create", "--driver", "overlay", network])?;
    }
    let flags = ["--network", "front", "--network", "back", "--dns-option", "ndots:1"];
    cluster.create(1, "web", 3, &flags)?;
    cluster.await_running("web", 3, &[], START_MAX)?;
    cluster.await_tasks("web", 3)?;
    let inside = |slot: usize, command: &[&str]| {
        cluster.shoal(1, &[&["exec", &format!("web.{slot}")], command].concat())
    };
    // A container's hostname is its short ID. Programs advertise it to peers, so it must resolve.
    for (of, from) in [(1, 2), (2, 3), (3, 1)] {
        let hostname = inside(of, &["hostname"])?;
        wait::until(
            &format!("task {from} to reach the hostname {hostname}"),
            START_MAX,
            Duration::from_millis(200),
            || {
                let found = inside(from, &["ping", "-c", "1", "-W", "2", &hostname]);
                wait::seen(found.is_ok(), || format!("{found:?}"))
            },
        )?;
    }
    inside(1, &["ping", "-c", "1", "-W", "2", "web"])?;
    let found = inside(1, &["nslookup", "-type=a", "tasks.web"])?;
    let addresses = found.matches("Address: ").count();
    ensure!(addresses == 3, "expected one address for each of three tasks, got {addresses}: {found}");
    let task = cluster.tasks(1, "web")?.swap_remove(0);
    let id = task["ID"].as_str().context("a task has no ID")?;
    let seen = cluster.docker(1, &["inspect", "--format", "{{.Status.ContainerStatus.ContainerID}}", id])?;
    ensure!(
        task["Status"]["ContainerStatus"]["ContainerID"] == seen.as_str(),
        "inspect returned the wrong container ID {seen}"
    );
    Ok(())
}

const IGNORES_SIGTERM: &str = r#"
services:
  web:
    image: busybox:latest
    command: ["sh", "-c", "trap : TERM; while :; do sleep 1; done"]
    stop_grace_period: 2m
    deploy: {replicas: 2}
"#;

fn redeploy_while_stopping(lab: &mut Lab, peer: Peer) -> Result<()> {
    let file = write(lab.host(1).dir(), IGNORES_SIGTERM)?;
    let cluster = Cluster::form(lab, peer, 1, 1)?;
    let deploy = ["stack", "deploy", "--compose-file", &file, "app"];
    cluster.docker(1, &deploy)?;
    cluster.await_running("app_web", 2, &[], START_MAX)?;
    let running = || -> Result<usize> {
        let of = |host: usize| shoal_tests::engine::running(&cluster.lab.host(host).engine());
        Ok(of(1)?.len() + of(2)?.len())
    };
    cluster.docker(1, &["stack", "rm", "app"])?;
    cluster.docker(1, &deploy)?;
    wait::until("two new tasks next to two stopping tasks", START_MAX, Duration::from_millis(200), || {
        let count = running()?;
        wait::seen(count == 4, || format!("{count} containers are running"))
    })?;
    cluster.shoal(1, &["exec", "app_web.1", "ping", "-c", "1", "-W", "5", "app_web"]).map(drop)
}

fn terminal_progress(lab: &mut Lab, peer: Peer) -> Result<()> {
    let file = write(lab.host(1).dir(), STACK)?;
    let cluster = Cluster::form(lab, peer, 1, 0)?;
    let program = lab::binary("shoal")?;
    let run = |args: &str| {
        let socket = cluster.socket(1);
        let line = format!("stty cols 80; {} --host unix://{} {args}", program.display(), socket.display());
        let output =
            sh::run(std::process::Command::new("script").args(["-qec", &line, "/dev/null"]), START_MAX)?;
        ensure!(output.ok(), "{args} exited with {:?}: {}", output.code, output.text());
        Ok(output.text())
    };
    ensure_contains(&run(&format!("stack deploy --compose-file {file} app"))?, "3/3 running")?;
    let tasks = run("stack ps app")?;
    let widest = tasks.lines().map(|line| line.trim_end().chars().count()).max();
    ensure!(widest <= Some(80), "the output is {widest:?} columns wide, expected at most 80: {tasks}");
    run("service scale app_web=1 app_db=2")?;
    run("stack rm app").map(drop)
}
