//! Compatibility with unmodified clients: several Docker CLI versions, the Python SDK,
//! docker-compose, Prometheus service discovery and the voting app.

use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use anyhow::{Result, ensure};
use serde_json::Value;
use shoal_tests::cluster::{Cluster, Peer};
use shoal_tests::lab::{Lab, address};
use shoal_tests::runner::{Scenario, runs_long};
use shoal_tests::{requirements, sh, wait, web};

use super::{START_MAX, both, ensure_contains, metrics, ours};

pub(crate) const SCENARIOS: &[Scenario] = &[
    ours("voting_app_update_loses_no_votes", voting_app).long(),
    both("all_docker_cli_versions_run_a_stack", cli_versions).light(),
    both("python_sdk_manages_services", python).light().with_controllers(),
    ours("compose_runs_containers_through_node_api", compose).light(),
    both("prometheus_discovers_nodes_services_and_tasks", discovery).light(),
];

/// Timeout for a command, which may start several containers.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(120);

const VOTING: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/cluster/voting");

fn voting_app(lab: &mut Lab, peer: Peer) -> Result<()> {
    let dir = lab.host(1).dir().join("voting");
    sh::run_checked(Command::new("cp").args(["-r", VOTING]).arg(&dir), START_MAX)?;
    std::fs::write(dir.join("password"), "hunter2\n")?;
    let file = dir.join("stack.yml").display().to_string();
    let cluster = Cluster::form(lab, peer, 3, 0)?;
    let deploy = |revision: &str| {
        let mut command = shoal_tests::lab::docker(&cluster.socket(1));
        command.args(["stack", "deploy", "--compose-file", &file, "app"]);
        sh::run_checked(command.env("RELEASE", revision).env("DB_HOST", "h2"), COMMAND_TIMEOUT)
    };
    deploy("1")?;
    for (service, tasks) in [("vote", 2), ("result", 2), ("worker", 1), ("queue", 1), ("db", 1)] {
        cluster.await_running(&format!("app_{service}"), tasks, &[], START_MAX)?;
    }
    let result = |host: usize| -> Result<String> {
        let response = cluster.lab.host(1).http(&format!("{}:5001", address(host)), "/cgi-bin/result");
        Ok(response.map(|response| response.text().trim().to_owned()).unwrap_or_default())
    };
    let counted = |wanted: u64| {
        wait::until(&format!("{wanted} counted votes"), COMMAND_TIMEOUT, Duration::from_millis(300), || {
            let count = result(3)?;
            wait::seen(count == wanted.to_string(), || count)
        })
    };
    counted(0)?;
    let url = |host: usize, page: &str| format!("http://{}:{page}", address(host));
    let vote = |host: usize| {
        web::request(&cluster, 5, &url(host, "5000/cgi-bin/vote?a"), &["clients=2", "pause=20"])
    };
    let voting = (1..=3).map(vote).collect::<Result<Vec<_>>>()?;
    let reading = web::request(&cluster, 4, &url(1, "5001/cgi-bin/result"), &["pause=50"])?;
    for revision in ["2", "3"] {
        deploy(revision)?;
        for service in ["vote", "result", "worker"] {
            wait::until(
                &format!("{service} at revision {revision}"),
                COMMAND_TIMEOUT,
                Duration::from_millis(200),
                || {
                    let seen = cluster.api(1).get(&format!("/services/app_{service}"))?;
                    let (env, update) =
                        (&seen["Spec"]["TaskTemplate"]["ContainerSpec"]["Env"], &seen["UpdateStatus"]);
                    let is_done = env[0] == format!("RELEASE={revision}") && update["State"] == "completed";
                    wait::seen(is_done, || format!("{env} {update}"))
                },
            )?;
        }
    }
    let read = reading.end()?;
    let mut responded = 0;
    for client in voting {
        let stats = client.end()?;
        ensure!(web::lost(&stats) == 0, "requests to the voting app were lost: {stats}");
        responded += stats["answered"].as_u64().unwrap_or_default();
    }
    ensure!(web::lost(&read) == 0, "requests for the results were lost: {read}");
    ensure!(responded > 0, "no vote was accepted");
    println!("{responded} votes, {} results", read["answered"]);
    counted(responded).map(drop)
}

/// Returns every `docker` binary in `PATH`. Distributions ship an older version than Docker does.
fn docker_binaries() -> Vec<PathBuf> {
    let dirs = std::env::var_os("PATH").map(|path| std::env::split_paths(&path).collect::<Vec<_>>());
    let mut found: Vec<PathBuf> = dirs
        .into_iter()
        .flatten()
        .filter_map(|dir| dir.join("docker").canonicalize().ok().filter(|file| file.is_file()))
        .collect();
    found.sort();
    found.dedup();
    found
}

const SMALL: &str = "
version: '3.8'
services:
  web:
    image: busybox:latest
    command: sh -c 'cat /run/secrets/key; sleep 1d'
    stop_grace_period: 1s
    secrets: [key]
    deploy: {replicas: 2}
secrets: {key: {file: ./key}}
";

fn cli_versions(lab: &mut Lab, peer: Peer) -> Result<()> {
    let dir = lab.host(1).dir().to_owned();
    std::fs::write(dir.join("key"), "the-key\n")?;
    std::fs::write(dir.join("small.yml"), SMALL)?;
    let file = dir.join("small.yml").display().to_string();
    let cluster = Cluster::form(lab, peer, 1, 1)?;
    for (number, program) in docker_binaries().iter().enumerate() {
        let socket = format!("unix://{}", cluster.socket(1).display());
        let run = |args: &[&str]| {
            sh::run_checked(Command::new(program).args(["--host", &socket]).args(args), COMMAND_TIMEOUT)
        };
        println!(
            "{}",
            run(&["version", "--format", "{{.Client.Version}} speaks {{.Client.APIVersion}}"])?.trim()
        );
        let (stack, service) = (format!("app{number}"), format!("app{number}_web"));
        run(&["stack", "deploy", "--compose-file", &file, &stack])?;
        cluster.await_running(&service, 2, &[], START_MAX)?;
        cluster.await_tasks(&service, 2)?;
        ensure_contains(&run(&["stack", "ps", &stack])?, &format!("{service}.2"))?;
        ensure_contains(&run(&["service", "ls"])?, "2/2")?;
        ensure_contains(&run(&["node", "ls"])?, "Leader")?;
        let scaled = run(&["service", "scale", &format!("{service}=3")])?;
        ensure_contains(&scaled, "converged")?;
        wait::until("the logs of three tasks", START_MAX, Duration::from_millis(200), || {
            let logs = run(&["service", "logs", "--raw", &service])?;
            wait::seen(logs.matches("the-key").count() == 3, || logs)
        })?;
        let updated = run(&["service", "update", "--env-add", "A=1", "--update-monitor", "1s", &service])?;
        ensure_contains(&updated, "converged")?;
        ensure_contains(&run(&["service", "rollback", &service])?, "converged")?;
        ensure_contains(&run(&["service", "inspect", "--pretty", &service])?, "Replicated")?;
        let created = run(&["network", "create", "--driver", "overlay", &format!("net{number}")])?;
        run(&["network", "rm", created.trim()])?;
        run(&["service", "rm", &service])?;
        cluster.await_running(&service, 0, &[], START_MAX)?;
        run(&["stack", "rm", &stack])?;
        check_newer_features(number, run)?;
    }
    Ok(())
}

/// Exercises jobs, autolock and CA rotation.
fn check_newer_features(number: usize, run: impl Fn(&[&str]) -> Result<String>) -> Result<()> {
    let job = format!("job{number}");
    let created = run(&[
        "service",
        "create",
        "--name",
        &job,
        "--mode",
        "replicated-job",
        "--replicas",
        "3",
        "busybox:latest",
        "true",
    ])?;
    ensure_contains(&created, "job complete")?;
    ensure_contains(&run(&["service", "ls"])?, "(3/3 completed)")?;
    run(&["service", "rm", &job])?;
    ensure_contains(&run(&["swarm", "update", "--autolock"])?, "SWMKEY-1-")?;
    let key = run(&["swarm", "unlock-key", "--quiet"])?;
    ensure!(run(&["swarm", "unlock-key", "--rotate", "--quiet"])? != key, "the unlock key did not change");
    run(&["swarm", "update", "--autolock=false"])?;
    let root = run(&["swarm", "ca"])?;
    ensure_contains(&run(&["swarm", "ca", "--rotate"])?, "BEGIN CERTIFICATE")?;
    ensure!(run(&["swarm", "ca"])? != root, "the root CA did not change");
    Ok(())
}

const SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/cluster/clients.py");

fn python(lab: &mut Lab, peer: Peer) -> Result<()> {
    let interpreters: Vec<PathBuf> = ["/usr/bin/python3"]
        .into_iter()
        .map(PathBuf::from)
        .chain(requirements::find("python3"))
        .filter(|python| {
            sh::run(Command::new(python).args(["-c", "import docker"]), START_MAX).is_ok_and(|run| run.ok())
        })
        .collect();
    let first = interpreters.first();
    first.ok_or_else(|| requirements::absent("Python's docker", "python3-docker"))?;
    let cluster = Cluster::form(lab, peer, 1, 1)?;

    // The distribution's older SDK also runs in the scenario with docker-compose.
    let count = if runs_long() { interpreters.len() } else { 1 };
    for python in interpreters.iter().rev().take(count) {
        let socket = format!("unix://{}", cluster.socket(1).display());
        println!(
            "{}",
            sh::run_checked(Command::new(python).args([SCRIPT, &socket]), COMMAND_TIMEOUT)?.trim()
        );
    }
    Ok(())
}

const LOCAL: &str = "
version: '3.8'
services:
  db:
    image: busybox:latest
    command: sh -c 'echo of the db; nc -ll -p 80 -e /bin/hostname'
    hostname: the-db
  web:
    image: busybox:latest
    command: sleep 1d
    depends_on: [db]
    volumes: ['data:/data']
volumes: {data: {}}
";

fn compose(lab: &mut Lab, peer: Peer) -> Result<()> {
    let program = requirements::command("docker-compose", "docker-compose")?;
    let dir = lab.host(1).dir().join("local");
    std::fs::create_dir_all(&dir)?;
    std::fs::write(dir.join("docker-compose.yml"), LOCAL)?;
    let cluster = Cluster::form(lab, peer, 1, 0)?;
    let run = |args: &[&str]| {
        let mut command = Command::new(&program);
        command.env("DOCKER_HOST", format!("unix://{}", cluster.socket(1).display()));
        sh::run(command.current_dir(&dir).args(args), COMMAND_TIMEOUT).and_then(|output| {
            ensure!(output.ok(), "docker-compose {args:?} failed: {}", output.text());
            Ok(output.text())
        })
    };
    run(&["up", "--detach"])?;
    ensure_contains(&run(&["ps"])?, "up")?;
    ensure_contains(&run(&["logs", "db"])?, "of the db")?;
    ensure_contains(&run(&["exec", "-T", "web", "nc", "db", "80"])?, "the-db")?;
    ensure_contains(&run(&["top"])?, "sleep")?;
    run(&["down", "--volumes", "--timeout", "1"]).map(drop)
}

fn discovery(lab: &mut Lab, peer: Peer) -> Result<()> {
    const ROLES: [&str; 3] = ["nodes", "services", "tasks"];
    let cluster = Cluster::form(lab, peer, 1, 1)?;
    cluster.create(1, "web", 2, &["--publish", "8080:80", "--label", "tier=front"])?;
    cluster.await_running("web", 2, &[], START_MAX)?;
    let job = |role: &str| {
        let socket = cluster.socket(1);
        format!(
            "- job_name: {role}\n  dockerswarm_sd_configs:\n  - {{host: 'unix://{}', role: {role}, refresh_interval: 1s}}\n",
            socket.display()
        )
    };
    let jobs = ROLES.map(job).concat();
    metrics::with_prometheus(&cluster, 1, &jobs, |request| {
        let label = |name: &str, target: &Value| {
            target["discoveredLabels"][name].as_str().unwrap_or_default().to_owned()
        };
        wait::until(
            "Prometheus to discover targets for every role",
            START_MAX,
            Duration::from_millis(300),
            || {
                let all = request("/api/v1/targets")?["data"]["activeTargets"]
                    .as_array()
                    .cloned()
                    .unwrap_or_default();
                let of =
                    |role: &str| all.iter().filter(|target| label("job", target) == role).collect::<Vec<_>>();
                let [nodes, services, tasks] = ROLES.map(of);
                let states = nodes
                    .iter()
                    .filter(|node| label("__meta_dockerswarm_node_status", node) == "ready")
                    .count();
                let named = |found: &[&Value], name: &str, value: &str| {
                    found.iter().any(|one| label(name, one) == value)
                };
                let holds = states == 2
                    && named(&services, "__meta_dockerswarm_service_label_tier", "front")
                    && named(&services, "__meta_dockerswarm_service_endpoint_port_publish_mode", "ingress")
                    && named(&tasks, "__meta_dockerswarm_task_state", "running")
                    && named(&tasks, "__meta_dockerswarm_service_name", "web");
                let seen = || {
                    [services, tasks].concat().iter().map(|one| one["discoveredLabels"].to_string()).collect()
                };
                wait::seen(holds, seen)
            },
        )
        .map(drop)
    })
}
