//! The Consul API on real hosts: unmodified clients, health checks and failures.

mod cli;
mod failures;
mod proxies;

use std::fmt::Debug;
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use anyhow::{Result, ensure};
use serde_json::Value;
use shoal_tests::cluster::{Cluster, Peer};
use shoal_tests::consul::{self, Agent, RecordType};
use shoal_tests::lab::{Lab, address};
use shoal_tests::requirements;
use shoal_tests::runner::Scenario;

use super::metrics::with_prometheus_at;
use super::{ensure_contains, eventually, ours};

pub(crate) const SCENARIOS: &[Scenario] = &[
    ours("consul_clients_follow_catalog_and_keys", clients).core(),
    ours("catalog_and_locks_survive_node_failures", failures::run).light().long(),
];

/// The published port of the service `web`.
const PORT: u16 = 8080;
const WORKER: usize = 2;

/// Runs all clients on a worker, and checks that they follow the loss of an instance.
fn clients(lab: &mut Lab, peer: Peer) -> Result<()> {
    consul::program()?;
    let program = requirements::client("prometheus/bin/prometheus")?;
    let cluster = Cluster::form(lab, peer, 1, 1)?;
    let (token, host) = (consul::enable(&cluster)?, cluster.lab.host(WORKER));
    let reader = consul::token(&cluster, "reader", &["service:*:read", "node:*:read", "key:traefik*:read"])?;
    let agent = Agent::new(host, &token);
    create_web(&cluster)?;
    await_instances(agent, "web", &web_on(&[1, 2]))?;
    gateway_serves_only_its_network(&cluster)?;

    let traefik = proxies::Proxy::traefik(host, &reader)?;
    let haproxy = proxies::Proxy::haproxy(host)?;
    let job =
        format!("- {{job_name: catalog, consul_sd_configs: [{{token: {reader}, refresh_interval: 1s}}]}}");
    with_prometheus_at(&program, &cluster, WORKER, &job, |prometheus| {
        let await_hosts = |hosts: &[usize]| {
            traefik.await_backends("/hostname", hosts)?;
            haproxy.await_backends("/hostname", hosts)?;
            await_equal("the targets of Prometheus", &web_on(hosts), || {
                Ok(targets(&prometheus("/api/v1/targets")?))
            })
        };
        cli::manages_keys(&cluster, agent)?;
        cli::lists_catalog(agent)?;
        cli::watches_key(host, &token)?;
        proxies::traefik_follows_keys(&traefik, agent)?;
        await_hosts(&[1, 2])?;

        let watch = cli::watch(host, &reader, &["-type=service", "-service=web"])?;
        cli::await_last_result(&watch, &web_on(&[1, 2]), consul::instances)?;
        cluster.set_availability(1, "drain")?;
        cli::await_last_result(&watch, &web_on(&[2]), consul::instances)?;
        // Discovery is checked in the proxies' own state, because they also skip a dead backend.
        proxies::await_server_counts(host, 1)?;
        await_hosts(&[2])
    })
}

/// The gateway needs no token, so not even the programs on its host may reach it.
fn gateway_serves_only_its_network(cluster: &Cluster<'_>) -> Result<()> {
    let task = cluster.docker(WORKER, &["ps", "--quiet", "--filter", "name=web"])?;
    let url = "http://10.93.0.1:8500/v1/catalog/services";
    eventually("the API at the gateway", || {
        ensure_contains(
            &cluster.docker(WORKER, &["exec", task.trim(), "timeout", "3", "wget", "-qO-", url])?,
            "web",
        )
    })?;
    let listener = SocketAddr::from(([10, 93, 0, 1], 8500));
    let connect = || Ok(TcpStream::connect_timeout(&listener, Duration::from_secs(1)).is_ok());
    ensure!(!cluster.lab.host(WORKER).inside().in_network(connect)?, "the host has reached {listener}");
    Ok(())
}

/// Returns the sorted addresses of Prometheus' targets that have the tags and metadata of `web`.
fn targets(response: &Value) -> Vec<String> {
    let all = response["data"]["activeTargets"].as_array().into_iter().flatten();
    let web = all.map(|target| &target["discoveredLabels"]).filter(|labels| {
        labels["__meta_consul_service"] == "web"
            && labels["__meta_consul_service_metadata_team"] == "shop"
            && labels["__meta_consul_tags"].as_str().is_some_and(|tags| tags.contains(",public,"))
    });
    let mut addresses: Vec<_> = web.filter_map(|it| it["__address__"].as_str().map(str::to_owned)).collect();
    addresses.sort();
    addresses
}

/// Creates the global service `web`. Each task serves its node's name at `/hostname`.
fn create_web(cluster: &Cluster<'_>) -> Result<()> {
    let network =
        "network create --driver overlay --subnet 10.93.0.0/24 --label shoal.grants=service:web:read app";
    cluster.docker(1, &network.split(' ').collect::<Vec<_>>())?;
    let command = format!(
        "service create --detach --init --no-resolve-image --name web --mode global --network app \
         --stop-grace-period 1s --hostname {{{{.Node.Hostname}}}} \
         --publish mode=host,published={PORT},target=80 --env SERVICE_TEAM=shop \
         --env SERVICE_TAGS=public,traefik.enable=true,traefik.http.routers.web.rule=Path(`/hostname`) \
         busybox:latest httpd -f -h /etc"
    );
    cluster.docker(1, &command.split_whitespace().collect::<Vec<_>>()).map(drop)
}

/// Returns the addresses of the instances of `web` on these hosts.
fn web_on(hosts: &[usize]) -> Vec<String> {
    hosts.iter().map(|&host| format!("{}:{PORT}", address(host))).collect()
}

/// Waits until both HTTP and DNS return exactly these healthy instances, as sorted `ADDRESS:PORT`.
pub(super) fn await_instances(agent: Agent<'_>, service: &str, expected: &[String]) -> Result<()> {
    await_equal(&format!("the passing instances of {service}"), &expected.to_vec(), || {
        Ok(consul::instances(&agent.get(&format!("health/service/{service}?passing"))?))
    })?;
    await_records(agent, service, expected)
}

fn await_records(agent: Agent<'_>, service: &str, expected: &[String]) -> Result<()> {
    await_equal(&format!("the SRV records of {service}"), &expected.to_vec(), || {
        agent.resolve(RecordType::SRV, &format!("{service}.service.consul"))
    })
}

fn await_equal<T: PartialEq + Debug>(what: &str, expected: &T, read: impl Fn() -> Result<T>) -> Result<()> {
    eventually(what, || {
        let found = read()?;
        ensure!(found == *expected, "expected {expected:?}, got {found:?}");
        Ok(())
    })
}
