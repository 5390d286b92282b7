//! Benchmarks a one-line change to a project: `shoal deploy` on three hosts, a build, a push and
//! `docker stack deploy` on a Swarm of the same hosts, and `docker compose up --build` on the laptop.
//! Also measures the memory that the upload of a large image takes.

use std::collections::BTreeSet;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow};
use serde_json::json;
use shoal_tests::cluster::{Cluster, Peer};
use shoal_tests::lab::{Engine, Host, Lab, Process};
use shoal_tests::laptop::Checkout;
use shoal_tests::stats::seconds;
use shoal_tests::wait::{self, START_MAX};
use shoal_tests::{requirements, web};

use crate::options::within;
use crate::table::{Row, Table, spread};

const NODES: usize = 3;
const LAPTOP: usize = 4;
const REGISTRY_PORT: u16 = 5000;
const POLL: Duration = Duration::from_millis(100);

#[derive(Clone, clap::Args)]
pub(crate) struct Options {
    /// Number of changes with each system.
    #[arg(long, default_value_t = 5, value_parser = within::<usize>(1..=100))]
    runs: usize,
    /// Number of replicas in the clusters.
    #[arg(long, default_value_t = 3, value_parser = within::<usize>(1..=20))]
    replicas: usize,
    /// Size of the large image in MB, or 0 to skip its upload.
    #[arg(long, default_value_t = 2000)]
    upload: u64,
}

/// The durations of the changes with one system.
#[derive(Default)]
struct Times {
    /// Until all replicas of the new version are healthy.
    serving: Vec<Duration>,
    command: Vec<Duration>,
}

pub(crate) fn run(options: &Options) -> Result<()> {
    // Each system gets new hosts, so that none profits from the layers of another.
    let (shoal, further_rows) = shoal(&mut lab_with_project()?, options)?;
    let compose = compose(&lab_with_project()?, options)?;
    let swarm = swarm(&mut lab_with_project()?, options)?;

    let row = |metric, target, of: fn(&Times) -> &[Duration]| Row {
        shoal: Some(spread(of(&shoal))),
        swarm: Some(spread(of(&swarm))),
        bare: Some(spread(of(&compose))),
        ..Row::new(metric, target)
    };
    let mut rows = vec![
        row("The new version serves", "≤ Swarm, ≤ Compose + 5 s", |times| &times.serving),
        row("The command returns", "–", |times| &times.command),
    ];
    rows.extend(further_rows);
    println!("{}", Table { rows }.markdown());
    Ok(())
}

fn lab_with_project() -> Result<Lab> {
    let mut lab = Lab::up(LAPTOP)?;
    let registry = lab.host(LAPTOP).address_with(REGISTRY_PORT);
    let mut engine = Engine::from_env()?;
    engine.settings.insert("insecure-registries".to_owned(), json!([registry]));
    (1..=LAPTOP).try_for_each(|host| lab.host_mut(host).upgrade_engine(engine.clone()))?;

    Checkout::create(lab.host(LAPTOP), "tests/projects/site")?.run("echo MEGABYTES=100 >.env")?;
    Ok(lab)
}

fn compose(lab: &Lab, options: &Options) -> Result<Times> {
    let project = Checkout::on(lab.host(LAPTOP));
    let up = "docker compose up --build --wait";

    project.run(up)?;
    changes(project, up, &lab.hosts()[NODES..], 1, options.runs)
}

fn swarm(lab: &mut Lab, options: &Options) -> Result<Times> {
    let registry = &lab.host(LAPTOP).address_with(REGISTRY_PORT);
    requirements::command("docker-registry", "docker-registry")?;
    let cluster = Cluster::form(lab, Peer::Swarm, NODES, 0)?;
    let laptop = cluster.lab.host(LAPTOP);
    let project = Checkout::on(laptop);

    let config = laptop.dir().join("registry.yml");
    let storage = json!({"filesystem": {"rootdirectory": laptop.dir().join("registry")}});
    std::fs::write(
        &config,
        json!({"version": "0.1", "http": {"addr": registry}, "storage": storage}).to_string(),
    )?;
    let _server =
        Process::start(laptop, "registry", &["docker-registry", "serve", &config.to_string_lossy()])?;
    wait::until("the registry", START_MAX, POLL, || laptop.http(registry, "/v2/"))?;

    // Swarm cannot mount project files. Its ports need IPVS, which not every kernel has.
    let deploy = json!({"replicas": options.replicas, "endpoint_mode": "dnsrr", "update_config": {"order": "start-first"}});
    project.run(&format!(
        "(grep -v 'ports:\\|volumes:' compose.yaml; echo '    image: {registry}/web'; echo '    deploy: {deploy}') >stack.yml"
    ))?;

    let script = format!(
        "docker compose -f stack.yml build; docker push {registry}/web
        docker --host unix://{} stack deploy --detach=false --compose-file stack.yml app",
        cluster.socket(1).display()
    );
    project.run(&script)?;
    changes(project, &script, &cluster.lab.hosts()[..NODES], options.replicas, options.runs)
}

fn shoal(lab: &mut Lab, options: &Options) -> Result<(Times, Vec<Row>)> {
    let cluster = Cluster::form(lab, Peer::Shoal, NODES, 0)?;
    let (project, nodes) = (Checkout::on(cluster.lab.host(LAPTOP)), &cluster.lab.hosts()[..NODES]);
    project.log_in(&cluster, "--stack app --allow port:8080")?;
    project.run(&format!(
        "echo '    deploy: {{replicas: {}}}' >>compose.yaml; shoal deploy",
        options.replicas
    ))?;
    web::await_response(&cluster, LAPTOP, 1, 8080)?;

    let load = web::request(&cluster, LAPTOP, &web::at(1, 8080), &["clients=1", "pause=20"])?;
    let times = changes(project, "shoal deploy", nodes, options.replicas, options.runs)?;
    let stats = load.end()?;

    let failed = format!("{} ({} succeeded)", web::lost(&stats), stats["answered"]);
    let mut rows = vec![Row { shoal: Some(failed), ..Row::new("Failed requests", "0") }];
    if options.upload > 0 {
        rows.extend(upload_memory(project, nodes, options.upload)?);
    }
    Ok((times, rows))
}

/// Changes one line and runs `script`, which must replace `replicas` containers on `hosts`.
fn changes(
    project: Checkout<'_>,
    script: &str,
    hosts: &[Host],
    replicas: usize,
    runs: usize,
) -> Result<Times> {
    let mut times = Times::default();
    for _ in 0..runs {
        project.run("date +%s%N >version")?;
        let old = healthy_containers(hosts)?;

        let (started, mut serving) = (Instant::now(), None);
        let command = sample_during(project, script, || {
            if serving.is_none() && healthy_containers(hosts)?.difference(&old).count() >= replicas {
                serving = Some(started.elapsed());
            }
            Ok(())
        })?;

        let serving =
            serving.ok_or_else(|| anyhow!("`{script}` returned before the new version was healthy"))?;
        eprintln!("serving after {}, finished after {}", seconds(serving), seconds(command));
        times.serving.push(serving);
        times.command.push(command);
    }
    Ok(times)
}

fn healthy_containers(hosts: &[Host]) -> Result<BTreeSet<String>> {
    let mut ids = BTreeSet::new();
    for host in hosts {
        let list = host.engine().get("/containers/json")?;
        let healthy =
            list.as_array().into_iter().flatten().filter(|it| it["Status"].to_string().contains("(healthy)"));
        ids.extend(healthy.map(|container| container["Id"].to_string()));
    }
    Ok(ids)
}

/// Reports the peak private memory of the CLI and of the largest node, including its idle use.
fn upload_memory(project: Checkout<'_>, nodes: &[Host], megabytes: u64) -> Result<[Row; 2]> {
    let laptop = project.host();
    let script =
        format!("echo $$ >{}/cli.pid; MEGABYTES={megabytes} exec shoal deploy", laptop.dir().display());

    let (mut cli, mut daemon) = (0, 0);
    sample_during(project, &script, || {
        // The first and the last sample find no process.
        cli = laptop.private_memory("cli").unwrap_or(0).max(cli);
        for node in nodes {
            daemon = node.private_memory("node")?.max(daemon);
        }
        Ok(())
    })?;

    Ok([("the CLI", cli), ("a daemon", daemon)].map(|(name, bytes)| Row {
        shoal: Some(format!("{} MB", bytes / 1_000_000)),
        ..Row::new(&format!("Memory of {name}, image of {megabytes} MB"), "≤ 64 MB")
    }))
}

/// Calls `sample` while `script` runs, and once afterwards. Returns the script's duration.
fn sample_during(
    project: Checkout<'_>,
    script: &str,
    mut sample: impl FnMut() -> Result<()>,
) -> Result<Duration> {
    let started = Instant::now();
    thread::scope(|scope| {
        let command = scope.spawn(|| project.run(script).map(|_| started.elapsed()));
        while !command.is_finished() {
            sample()?;
            thread::sleep(POLL);
        }

        sample()?;
        command.join().map_err(|_| anyhow!("the command's thread panicked"))?
    })
}
