//! Updates behind Traefik's Swarm provider with its default settings. It polls the task list every
//! 15 s and sends requests to the tasks' own addresses.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Result, ensure};
use shoal_tests::cluster::{Cluster, Peer};
use shoal_tests::lab::{self, Lab};
use shoal_tests::runner::Scenario;
use shoal_tests::{engine, requirements, traffic, wait};

use super::networks::{create, form};
use super::{eventually, ours};

/// A stop-first update of two replicas waits for two drain delays.
const UPDATE_TIMEOUT: Duration = Duration::from_secs(120);
/// The test server exits on its stop signal, so a request in progress at that moment would fail.
const PATH: &str = "/slow/200";

pub(crate) const SCENARIOS: &[Scenario] = &[
    ours("start_first_update_behind_traefik_loses_no_request", |lab, peer| {
        update(lab, peer, "start-first", 1)
    })
    .light(),
    ours("stop_first_update_behind_traefik_loses_no_request", |lab, peer| update(lab, peer, "stop-first", 2))
        .long(),
];

fn update(lab: &mut Lab, peer: Peer, order: &str, replicas: usize) -> Result<()> {
    let program = requirements::client("traefik/bin/traefik")?;
    let cluster = form(lab, peer, 1, 1)?;
    cluster.docker(1, &["network", "create", "--driver", "overlay", "back"])?;
    let flags = format!(
        "--network back --update-order {order} --constraint node.hostname==h2 \
         --label traefik.http.routers.web.rule=PathPrefix(`/`) \
         --label traefik.http.services.web.loadbalancer.server.port=80"
    );
    create(&cluster, "web", replicas, &flags.split_whitespace().collect::<Vec<_>>())?;
    let old = containers(&cluster)?;
    start_traefik(&cluster, &program.to_string_lossy())?;
    let (host, address) = (cluster.lab.host(1), format!("{}:8080", lab::address(1)));
    let status =
        || host.http(&address, PATH).map_or_else(|error| format!("{error:#}"), |it| it.status.to_string());
    eventually("a response through Traefik", || {
        let status = status();
        ensure!(status == "200", "{status}\n{}", cluster.why("traefik"));
        Ok(())
    })?;

    // Traefik has just polled, so it uses the old addresses for almost its whole interval.
    let is_done = AtomicBool::new(false);
    let mut statuses: BTreeMap<String, usize> = BTreeMap::new();
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let mut is_last = false;
            while !is_last {
                is_last = is_done.load(Ordering::Relaxed);
                *statuses.entry(status()).or_default() += 1;
            }
        });
        let replaced = replace(&cluster, &old);
        is_done.store(true, Ordering::Relaxed);
        replaced
    })?;
    ensure!(statuses.keys().eq(["200"]), "requests failed during the update: {statuses:?}");
    println!("responses during the {order} update: {statuses:?}");
    Ok(())
}

fn start_traefik(cluster: &Cluster<'_>, program: &str) -> Result<()> {
    let mut args: Vec<&str> = "service create --detach --no-resolve-image --name traefik --network back \
        --publish 8080:80 --constraint node.hostname==h1 --stop-grace-period 1s \
        --mount type=bind,source=/var/run/docker.sock,destination=/var/run/docker.sock,readonly"
        .split_whitespace()
        .collect();
    let mounts = traffic::mounts(program);
    mounts.iter().for_each(|mount| args.extend(["--mount", mount]));
    args.extend(["busybox:latest", "/traffic", "--global.checknewversion=false"]);
    args.extend(["--entrypoints.web.address=:80", "--providers.swarm"]);
    cluster.docker(1, &args).map(drop)
}

fn containers(cluster: &Cluster<'_>) -> Result<BTreeSet<String>> {
    let running = engine::running(&cluster.lab.host(2).engine())?;
    Ok(running.into_iter().filter(|it| it.service == "web").map(|it| it.id).collect())
}

/// Updates the service and waits until only new containers run.
fn replace(cluster: &Cluster<'_>, old: &BTreeSet<String>) -> Result<()> {
    cluster.docker(1, &["service", "update", "--detach", "--no-resolve-image", "--force", "web"])?;
    wait::until("the old tasks to be replaced", UPDATE_TIMEOUT, Duration::from_millis(250), || {
        let now = containers(cluster)?;
        wait::seen(now.len() == old.len() && now.is_disjoint(old), || cluster.why("web"))
    })
    .map(drop)
}
