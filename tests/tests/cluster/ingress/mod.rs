//! The HTTP ingress with real clients, Pebble as its CA, and Traefik as the reference.

mod certificates;
mod traefik;
mod traffic;

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;
use shoal_tests::cluster::{Cluster, Peer};
use shoal_tests::ingress::{self, Pebble, await_ok, create_python, curl, shoal};
use shoal_tests::lab::{self, Lab};
use shoal_tests::requirements;
use shoal_tests::runner::Scenario;

use super::{ensure_contains, eventually, ours};

pub(crate) const SCENARIOS: &[Scenario] = &[
    ours("ingress_serves_a_host_name_over_https_with_one_line", one_line),
    ours("ingress_obtains_wildcards_and_reports_failed_orders", certificates::dns_and_failures).long(),
    ours("ingress_serves_applications_and_the_dashboard_to_a_browser", certificates::browser).long(),
    ours("ingress_responds_like_traefik", traefik::differential).long(),
    ours("ingress_replaces_traefik_after_a_migration", traefik::migration).long(),
    ours("ingress_follows_rollouts_sessions_and_scaling", traffic::mesh_features).long(),
    ours("ingress_keeps_long_connections_during_changes_and_attacks", traffic::long_connections)
        .light()
        .long(),
    ours("ingress_loses_none_of_a_million_requests", traffic::million_requests).alone().before_release(),
];

/// The host of the clients, which is not in the cluster.
const CLIENT: usize = 5;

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
    let mut cluster = Cluster::form(lab, peer, 3, 1)?;
    let (url, root) = ("https://app.example.com/", {
        let (client, first) = (cluster.lab.host(CLIENT), cluster.lab.host(1));
        let (_dns, pebble) = (Pebble::start_dns(first, 2)?, Pebble::start(first)?);
        shoal(&cluster, &format!("ingress enable {}", pebble.flags))?;
        let started = Instant::now();
        let flags = ["--publish", "app.example.com:80/https", "--constraint", "node.role==worker"];
        create_python(&cluster, "http", "app", &flags)?;
        for manager in 1..=3 {
            await_ok(client, manager, "https://app.example.com/", &["--cacert", &pebble.root])?;
        }
        println!("a new name was served by three nodes after {:?}", started.elapsed());
        ensure!(pebble.orders() == 1, "expected one order, got {}", pebble.orders());
        check_requests(&cluster, &pebble.root)?;
        check_grpc(&cluster, &pebble.root)?;
        check_commands(&cluster)?;
        pebble.root.clone()
    });
    for manager in 1..=3 {
        cluster.kill(manager)?;
    }
    cluster.lab.host_mut(2).start_node(&[])?;
    await_ok(cluster.lab.host(CLIENT), 2, url, &["--cacert", &root]).context("without a quorum").map(drop)
}

fn check_requests(cluster: &Cluster<'_>, root: &str) -> Result<()> {
    let client = cluster.lab.host(CLIENT);
    let get = |url: &str, flags: &[&str]| curl(client, 2, url, &[&["--cacert", root], flags].concat());
    for version in ["--http1.1", "--http2"] {
        let forged =
            ["-H", "X-Forwarded-For: 1.2.3.4", "-H", "X_Real_IP: 1.2.3.4", "-H", "Forwarded: for=1.2.3.4"];
        let seen =
            get("https://app.example.com/a/../b?c", &[&forged[..], &[version, "--data", "abc"]].concat())?
                .json()?;
        ensure!(
            seen["target"] == "/b?c" && seen["received"] == 3 && !seen.to_string().contains("1.2.3.4"),
            "{seen}"
        );
        ensure!(seen["headers"]["x-forwarded-for"] == client.address(), "{seen}");
        ensure!(seen["headers"]["x-forwarded-proto"] == "https", "{seen}");
        let stream =
            get("https://app.example.com/events", &[version, "--max-time", "1", "--output", "/dev/stderr"]);
        ensure_contains(
            &format!("{:#}", stream.err().context("expected an endless stream")?),
            "data: first",
        )?;
    }
    let redirect = get("http://app.example.com/a?b", &[])?;
    ensure!(redirect.header("location") == Some("https://app.example.com/a?b"), "{redirect:?}");
    ensure!(get("https://other.example.com/", &["--insecure", "--head"])?.status == 404);
    ensure!(get("https://app.example.com/sloppy", &[])?.status == 200);
    ensure!(curl(client, 4, "http://app.example.com/", &[]).is_err(), "a worker serves the ingress");
    let socket = [
        "env",
        "UNTIL=/",
        ingress::PYTHON,
        ingress::SCRIPT,
        "websocket",
        &lab::address(3),
        "app.example.com",
    ];
    ensure_contains(&client.inside().run(&socket)?, "complete")
}

fn check_grpc(cluster: &Cluster<'_>, root: &str) -> Result<()> {
    let (program, address) = (
        requirements::client("grpcurl/bin/grpcurl")?.display().to_string(),
        format!("{}:443", lab::address(1)),
    );
    create_python(cluster, "grpc", "rpc", &["--publish", "rpc.example.com:80/https"])?;
    // grpcurl first looks up the method, which is a stream in both directions.
    let call = |request: &str| {
        let flags = ["-cacert", root, "-authority", "rpc.example.com", "-max-time", "20", "-d", request];
        let command = [&[&*program], &flags[..], &[&address, "grpc.health.v1.Health/Check"]].concat();
        ingress::run(cluster.lab.host(CLIENT), &command, Duration::from_secs(30))
    };
    ensure_contains(&eventually("a gRPC response", || call("{}"))?, "SERVING")?;
    let error = call(r#"{"service": "other"}"#).err().context("expected an error in the trailers")?;
    ensure_contains(&format!("{error:#}"), "NotFound")
}

fn check_commands(cluster: &Cluster<'_>) -> Result<()> {
    let conflict = rejection(cluster, "service update --detach --publish-add app.example.com:80/https rpc")?;
    ensure_contains(&conflict, "already routed to service app")?;
    shoal(cluster, "service scale --detach rpc=0")?;
    eventually("503 without tasks", || {
        let response = curl(cluster.lab.host(CLIENT), 3, "https://rpc.example.com/", &["--insecure"])?;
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
    ensure_contains(&cluster.try_shoal(1, &["doctor"])?.text(), "names that reach this cluster: 2 of 2")
}
