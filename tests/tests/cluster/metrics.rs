//! Tests the nodes' Prometheus metrics, including scraping by a real Prometheus.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use serde_json::Value;
use shoal_tests::cluster::{Cluster, Peer};
use shoal_tests::lab::{Lab, Process};
use shoal_tests::prometheus::{Page, packaged_metrics};
use shoal_tests::runner::Scenario;
use shoal_tests::{http, requirements, wait, web};

use super::{START_MAX, STOP_MAX, ensure_contains, networks, ours};

pub(crate) const SCENARIOS: &[Scenario] = &[
    ours("exported_metrics_match_reference_documentation", metrics_match_reference).with_controllers().core(),
    ours("traffic_is_counted_on_each_node_along_its_path", traffic_counters).long(),
    ours("prometheus_scrapes_three_nodes", prometheus_scrape).long().with_controllers(),
];

/// Metric name prefixes that every node must export.
const GROUPS: [&str; 11] = [
    "raft",
    "store",
    "scheduler",
    "dispatcher",
    "task",
    "gossip",
    "transport",
    "process",
    "mesh",
    "overlay",
    "names",
];
/// Prefix of the metrics that a cluster exports only if it has a peer datacenter.
const PEER_PREFIX: &str = "shoal_peer_";
/// The metrics reference, which must list every metric.
const MANUAL: &str = include_str!("../../../docs/reference/metrics.md");

/// Returns the metric names and types listed in the reference.
fn documented_metrics() -> BTreeMap<&'static str, &'static str> {
    let row = |line: &'static str| {
        let (name, rest) = line.strip_prefix("| `")?.split_once("` | ")?;
        Some((name, rest.split_once(" |")?.0))
    };
    MANUAL.lines().filter_map(row).collect()
}

/// Fetches a node's metrics and checks that they are well-formed.
fn page(cluster: &Cluster<'_>, host: usize) -> Result<Page> {
    let response = cluster.lab.host(host).metrics()?;
    ensure!(response.status == 200, "/metrics returned status {}, expected 200", response.status);
    let kind = response.header("content-type").unwrap_or_default();
    ensure!(
        kind.starts_with("application/openmetrics-text"),
        "expected the OpenMetrics content type, got {kind:?}"
    );
    ensure!(response.text().ends_with("# EOF\n"), "the metrics lack the EOF marker");
    let page = Page::parse(&response.text());
    ensure!(page.undescribed().is_empty(), "metrics without help text or type: {:?}", page.undescribed());
    let mut once = BTreeSet::new();
    let twice = page.samples.iter().find(|(name, labels, _)| !once.insert((name, labels)));
    ensure!(twice.is_none(), "expected each metric to appear once, found the duplicate {twice:?}");
    Ok(page)
}

/// Checks that a manager with a peer datacenter exports the documented peer metrics.
pub(super) fn ensure_peer_metrics(cluster: &Cluster<'_>, host: usize) -> Result<()> {
    let page = page(cluster, host)?;
    for (name, kind) in documented_metrics().into_iter().filter(|(name, _)| name.starts_with(PEER_PREFIX)) {
        ensure!(page.kind.get(name).is_some_and(|found| found == kind), "expected the {kind} {name}");
    }
    Ok(())
}

/// Deploys a client task on h1 and a server on h2, then sends requests through the published port
/// and the overlay network.
fn with_traffic(lab: &mut Lab, peer: Peer) -> Result<Cluster<'_>> {
    let cluster = Cluster::form(lab, peer, 3, 0)?;
    cluster.docker(1, &["network", "create", "--driver", "overlay", "back"])?;
    networks::create(&cluster, "asks", 1, &["--network", "back", "--constraint", "node.hostname==h1"])?;
    let ports = ["--publish", "8080:80", "--publish", "8080:80/udp"];
    let flags = ["--network", "back", "--constraint", "node.hostname==h2"];
    networks::create(&cluster, "web", 1, &[&flags[..], &ports].concat())?;
    let requester = networks::container(&cluster, 1, "asks")?;
    web::await_response(&cluster, 4, 1, 8080)?;
    networks::await_response(&cluster, (1, &requester), "http://web:80/")?;
    let flags = ["requests=50", "clients=2"];
    let metrics = [
        web::load(&cluster, 4, &web::at(1, 8080), &flags)?,
        networks::load(&cluster, (1, &requester), "http://web:80/", &flags)?,
    ];
    ensure!(metrics.iter().all(|metrics| web::lost(metrics) == 0), "expected no lost requests: {metrics:?}");
    Ok(cluster)
}

fn metrics_match_reference(lab: &mut Lab, peer: Peer) -> Result<()> {
    let cluster = with_traffic(lab, peer)?;
    let manual = documented_metrics();
    let (mut seen, mut samples) = (BTreeMap::new(), BTreeSet::new());
    for host in 1..=3 {
        let page = page(&cluster, host)?;
        for group in GROUPS {
            let has = page
                .kind
                .keys()
                .any(|name| name.starts_with(&format!("shoal_{group}")) || name.starts_with(group));
            ensure!(has, "no {group} metrics among {:?}", page.kind.keys());
        }
        seen.extend(page.kind);
        samples.extend(page.samples.into_iter().map(|(name, ..)| name));
    }
    let unknown: Vec<_> =
        seen.iter().filter(|(name, kind)| manual.get(name.as_str()) != Some(&kind.as_str())).collect();
    ensure!(
        unknown.is_empty(),
        "missing from docs/reference/metrics.md, or listed with another type: {unknown:?}"
    );
    let is_missing = |name: &&&str| !seen.contains_key(**name) && !name.starts_with(PEER_PREFIX);
    let missing: Vec<_> = manual.keys().filter(is_missing).collect();
    ensure!(missing.is_empty(), "docs/reference/metrics.md lists metrics that no node exports: {missing:?}");
    let used = packaged_metrics().into_iter().filter(|name| !name.starts_with(PEER_PREFIX));
    let missing: Vec<_> = used.filter(|name| !samples.contains(*name)).collect();
    ensure!(missing.is_empty(), "packaging/monitoring uses metrics that no node exports: {missing:?}");
    Ok(())
}

fn traffic_counters(lab: &mut Lab, peer: Peer) -> Result<()> {
    let cluster = with_traffic(lab, peer)?;
    // All requests go from h1 to h2. The counters in `some` must reach 50. The counters in `none`
    // must stay at 0.
    let some: [(usize, &str); 16] = [
        (1, "shoal_mesh_connections_total"),
        (1, "shoal_mesh_received_bytes_total"),
        (1, "shoal_mesh_sent_bytes_total"),
        (1, "shoal_mesh_connect_microseconds_total"),
        (2, "shoal_mesh_served_total"),
        (2, "shoal_mesh_kept_addresses_total"),
        (1, "shoal_overlay_sent_packets_total"),
        (1, "shoal_overlay_sent_bytes_total"),
        (1, "shoal_overlay_received_packets_total"),
        (1, "shoal_overlay_received_bytes_total"),
        (2, "shoal_overlay_sent_packets_total"),
        (2, "shoal_overlay_sent_bytes_total"),
        (2, "shoal_overlay_received_packets_total"),
        (2, "shoal_overlay_received_bytes_total"),
        (1, "shoal_names_queries_total"),
        (1, "shoal_names_answered_total"),
    ];
    let none: [(usize, &str); 11] = [
        (1, "shoal_mesh_open_connections"),
        (1, "shoal_mesh_refused_total"),
        (1, "shoal_mesh_port_unavailable"),
        (1, "shoal_mesh_served_total"),
        (2, "shoal_mesh_connections_total"),
        (2, "shoal_mesh_served_refused_total"),
        (2, "shoal_mesh_cut_connections_total"),
        (1, "shoal_overlay_malformed_total"),
        (2, "shoal_overlay_malformed_total"),
        (1, "shoal_overlay_unready"),
        (1, "shoal_names_unserved"),
    ];
    wait::until("the expected metric values", STOP_MAX, Duration::from_millis(200), || {
        let pages = [page(&cluster, 1)?, page(&cluster, 2)?];
        let value = |(host, name): &(usize, &str)| pages[host - 1].sum(name);
        let low: Vec<_> =
            some.iter().map(|of| (of, value(of))).filter(|(_, sum)| *sum < Some(50.0)).collect();
        let high: Vec<_> =
            none.iter().map(|of| (of, value(of))).filter(|(_, sum)| *sum != Some(0.0)).collect();
        let backends = value(&(1, "shoal_mesh_backends"));
        // One backend for each of the two published ports.
        wait::seen(low.is_empty() && high.is_empty() && backends == Some(2.0), || {
            format!("metrics too low: {low:?}, unexpectedly nonzero: {high:?}, backends: {backends:?}")
        })
    })?;
    let text = cluster.lab.host(1).metrics()?.text();
    ensure_contains(&text, "shoal_mesh_connections_total{service=\"web\",port=\"8080\",protocol=\"tcp\"} ")
}

fn prometheus_scrape(lab: &mut Lab, peer: Peer) -> Result<()> {
    let cluster = Cluster::form(lab, peer, 3, 0)?;
    cluster.create(1, "web", 3, &[])?;
    cluster.await_running("web", 3, &[], START_MAX)?;
    let targets: Vec<_> =
        (1..=3).map(|node| format!("'{}'", cluster.lab.host(node).metrics_address())).collect();
    let job = format!("- job_name: shoal\n  static_configs:\n  - targets: [{}]\n", targets.join(", "));
    // Run Prometheus on a separate host, as users do.
    with_prometheus(&cluster, 4, &job, verify)
}

/// Runs Debian's Prometheus on `host` with the scrape configs `jobs` while `verify` queries its API.
pub(super) fn with_prometheus(
    cluster: &Cluster<'_>,
    host: usize,
    jobs: &str,
    verify: impl Fn(&dyn Fn(&str) -> Result<Value>) -> Result<()>,
) -> Result<()> {
    with_prometheus_at(&requirements::command("prometheus", "prometheus")?, cluster, host, jobs, verify)
}

/// Like [`with_prometheus`], with another build of Prometheus.
pub(super) fn with_prometheus_at(
    program: &Path,
    cluster: &Cluster<'_>,
    host: usize,
    jobs: &str,
    verify: impl Fn(&dyn Fn(&str) -> Result<Value>) -> Result<()>,
) -> Result<()> {
    let host = cluster.lab.host(host);
    let (config, storage) = (host.dir().join("prometheus.yml"), tempfile::tempdir_in(host.dir())?);
    std::fs::write(&config, format!("global: {{scrape_interval: 1s}}\nscrape_configs:\n{jobs}"))?;
    let command = [
        &*program.to_string_lossy(),
        &format!("--config.file={}", config.display()),
        &format!("--storage.tsdb.path={}", storage.path().display()),
        "--web.listen-address=127.0.0.1:9090",
    ];
    let _running = Process::start(host, "prometheus", &command)?;
    verify(&|path| host.http("127.0.0.1:9090", path)?.json())
}

fn verify(request: &dyn Fn(&str) -> Result<Value>) -> Result<()> {
    wait::until("three targets that are up", Duration::from_secs(40), Duration::from_millis(300), || {
        let targets = request("/api/v1/targets")?;
        let targets = targets["data"]["activeTargets"].as_array().cloned().unwrap_or_default();
        let up = targets.iter().filter(|target| target["health"] == "up").count();
        wait::seen(up == 3, || format!("{targets:?}"))
    })?;
    let query = http::encode("{__name__=~\"shoal_.+\"}");
    let (samples, _) = wait::until("samples from all nodes", START_MAX, Duration::from_millis(300), || {
        let response = request(&format!("/api/v1/query?query={query}"))?;
        let samples = response["data"]["result"].as_array().cloned().unwrap_or_default();
        wait::seen(samples.len() > 30, || format!("{} samples", samples.len()))?;
        Ok(samples)
    })?;
    let metadata = request("/api/v1/metadata")?;
    let Some(known) = metadata["data"].as_object() else {
        bail!("the Prometheus metadata response has no `data` object: {metadata}")
    };
    let undescribed: Vec<_> = known
        .iter()
        .filter(|(name, entries)| {
            name.starts_with("shoal_") && entries[0]["help"].as_str().is_none_or(str::is_empty)
        })
        .collect();
    ensure!(undescribed.is_empty(), "Prometheus has no help text for {undescribed:?}");
    println!("{} samples of shoal_* in Prometheus, {} names described", samples.len(), known.len());
    Ok(())
}
