//! The HTTP ingress with real clients, Pebble as its CA, and Traefik as the reference.
//!
//! The tests in `net/src/mesh/ingress/tests` cover the request path itself, without a cluster.

mod certificates;
mod failover;
mod traefik;
mod traffic;

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;
use shoal_tests::cluster::{Cluster, Peer};
use shoal_tests::ingress::{self, Pebble, await_ok, create_python, curl, shoal};
use shoal_tests::lab::{self, Lab};
use shoal_tests::migration::file;
use shoal_tests::requirements;
use shoal_tests::runner::Scenario;

use super::{ensure_contains, eventually, ours};

pub(crate) const SCENARIOS: &[Scenario] = &[
    ours("ingress_serves_a_host_name_over_https_with_one_line", one_line).core(),
    ours("entry_name_leads_visitors_to_live_hosts", failover::entry_name).long(),
    ours("load_balancer_and_keepalived_follow_the_health_path", failover::load_balancer_and_floating_address)
        .long(),
    ours("ingress_serves_a_grpc_client", grpc).long(),
    ours("ingress_obtains_wildcards_and_reports_failed_orders", certificates::dns_and_failures).long(),
    ours("ingress_serves_applications_and_the_dashboard_to_a_browser", certificates::browser).long(),
    ours("ingress_responds_like_traefik", traefik::differential).long(),
    ours("ingress_replaces_traefik_after_a_migration", traefik::migration).long(),
    ours("ingress_follows_rollouts_and_scaling", traffic::mesh_features).long(),
    ours("ingress_loses_none_of_a_million_requests", traffic::million_requests).alone().before_release(),
];

/// The host of the clients, which is not in the cluster.
const CLIENT: usize = 5;
const URL: &str = "https://app.example.com/";

/// Returns the fields of a certificate in `shoal certificate ls`.
fn certificate(cluster: &Cluster<'_>, name: &str) -> Result<Value> {
    let all: Vec<Value> = serde_json::from_str(&shoal(cluster, "certificate ls --format json")?)?;
    all.into_iter().find(|it| it["Name"] == name).with_context(|| format!("certificate {name} is not listed"))
}

/// Runs `shoal`, which must fail, and returns its output.
fn rejection(cluster: &Cluster<'_>, args: &str) -> Result<String> {
    let output = cluster.try_shoal(1, &Vec::from_iter(args.split_whitespace()))?;
    ensure!(!output.ok(), "expected `shoal {args}` to fail: {}", output.text());
    Ok(output.text())
}

fn one_line(lab: &mut Lab, peer: Peer) -> Result<()> {
    let mut cluster = Cluster::form(lab, peer, 2, 1)?;
    let root = check_with_pebble(&cluster)?;

    cluster.kill(1)?;
    cluster.kill(2)?;
    cluster.lab.host_mut(2).start_node(&[])?;
    await_ok(cluster.lab.host(CLIENT), 2, URL, &["--cacert", &root]).context("without a quorum").map(drop)
}

/// Publishes a task on the worker, and returns the file with the root of its certificate.
fn check_with_pebble(cluster: &Cluster<'_>) -> Result<String> {
    let client = cluster.lab.host(CLIENT);
    let _dns = Pebble::start_dns(cluster.lab.host(1), 2)?;
    let pebble = Pebble::start(cluster.lab.host(1))?;
    shoal(cluster, &format!("ingress enable {}", pebble.flags))?;

    let started = Instant::now();
    let flags = ["--publish", "app.example.com:80/https", "--constraint", "node.role==worker"];
    create_python(cluster, "http", "app", &flags)?;
    for manager in 1..=2 {
        let seen = await_ok(client, manager, URL, &["--cacert", &pebble.root])?.json()?;
        // The client's address must survive the host's NAT.
        ensure!(seen["headers"]["x-forwarded-for"] == client.address(), "{seen}");
    }
    println!("a new name was served by two nodes after {:?}", started.elapsed());
    ensure!(pebble.orders() == 1, "expected one order, got {}", pebble.orders());

    ensure!(curl(client, 3, "http://app.example.com/", &[]).is_err(), "a worker serves the ingress");
    check_commands(cluster)?;

    let block = "add table ip isp; add chain ip isp out { type filter hook output priority 0; }; \
        add rule ip isp out tcp dport 80 reject";
    let nft = |rules| ingress::run(cluster.lab.host(1), &["nft", rules], Duration::from_secs(30));
    nft(block)?;
    shoal(cluster, "service update --detach --publish-add tls.example.com:80/https app")?;
    await_ok(client, 2, "https://tls.example.com/", &["--cacert", &pebble.root])
        .context("without port 80")?;
    nft("delete table ip isp")?;

    Ok(pebble.root.clone())
}

fn check_commands(cluster: &Cluster<'_>) -> Result<()> {
    let create = "service create --detach --name idle --replicas 0 --publish";
    let conflict = rejection(cluster, &format!("{create} app.example.com:80/https busybox:latest"))?;
    ensure_contains(&conflict, "already routed to service app")?;

    shoal(cluster, &format!("{create} app.example.com/idle:80/https busybox:latest"))?;
    eventually("503 without tasks", || {
        let response = curl(cluster.lab.host(CLIENT), 2, &format!("{URL}idle"), &["--insecure"])?;
        ensure!(response.status == 503, "{response:?}");
        ensure_contains(&shoal(cluster, "route ls")?, "no tasks")
    })?;

    let before = certificate(cluster, "app.example.com")?;
    shoal(cluster, "certificate renew app.example.com")?;
    let after = certificate(cluster, "app.example.com")?;
    ensure!(
        after["Status"] == "valid" && after["ExpiresAt"] != before["ExpiresAt"],
        "{before} became {after}"
    );

    ensure_contains(&cluster.try_shoal(1, &["doctor"])?.text(), "names that reach this cluster: 1 of 1")
}

fn grpc(lab: &mut Lab, peer: Peer) -> Result<()> {
    let program = requirements::client("grpcurl/bin/grpcurl")?.display().to_string();
    let cluster = Cluster::form(lab, peer, 1, 1)?;
    shoal(&cluster, "ingress enable")?;
    let flags = ["--publish", "rpc.localhost:80/https", "--constraint", "node.role==worker"];
    create_python(&cluster, "grpc", "rpc", &flags)?;

    let root = file(cluster.lab, "root.pem", &shoal(&cluster, "certificate root")?)?;
    let address = format!("{}:443", lab::address(1));
    // grpcurl first looks up the method, which is a stream in both directions.
    let call = |request: &str| {
        let flags = ["-cacert", &root, "-authority", "rpc.localhost", "-max-time", "20", "-d", request];
        let command = [&[&*program], &flags[..], &[&address, "grpc.health.v1.Health/Check"]].concat();
        ingress::run(cluster.lab.host(CLIENT), &command, Duration::from_secs(30))
    };

    ensure_contains(&eventually("a gRPC response", || call("{}"))?, "SERVING")?;
    let error = call(r#"{"service": "other"}"#).err().context("expected an error in the trailers")?;
    ensure_contains(&format!("{error:#}"), "NotFound")
}
