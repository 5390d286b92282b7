//! Two peered clusters with a slow link between them.

use std::net::{Ipv4Addr, UdpSocket};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};
use shoal_tests::cluster::{Cluster, Peer, Role};
use shoal_tests::http::HttpResponse;
use shoal_tests::lab::{Lab, Wan, address};
use shoal_tests::runner::Scenario;
use shoal_tests::web;

use super::{ensure_contains, eventually, metrics, ours};

pub(crate) const SCENARIOS: &[Scenario] =
    &[ours("peered_datacenters_share_exports_and_survive_a_partition", peering)];

const ROUND_TRIP: Duration = Duration::from_millis(80);
/// The manager and the worker of `east`, and the first and second manager of `west`.
const EAST: usize = 1;
const WORKER: usize = 2;
const WEST: usize = 3;
const SUCCESSOR: usize = 4;
const NXDOMAIN: u8 = 3;
const SERVFAIL: u8 = 2;

fn peering(lab: &mut Lab, peer: Peer) -> Result<()> {
    let wan = lab.wan(&[WEST, SUCCESSOR], ROUND_TRIP)?;
    let mut cluster = Cluster::form(lab, peer, 1, 1)?;
    cluster.start(WEST)?;
    cluster.start(SUCCESSOR)?;
    cluster.init(WEST)?;
    for (host, name) in [(EAST, "east"), (WEST, "west")] {
        let swarm = cluster.api(host).get("/swarm")?;
        let mut spec = swarm["Spec"].clone();
        spec["Labels"]["shoal.consul-api"] = json!("true");
        spec["Labels"]["shoal.datacenter"] = json!(name);
        cluster.api(host).post(&format!("/swarm/update?version={}", swarm["Version"]["Index"]), &spec)?;
    }
    web::create(
        &cluster,
        "web",
        1,
        &["--publish", "8080:80", "--label", "shoal.failover=west", "--constraint", "node.role==worker"],
    )?;
    for name in ["web", "private"] {
        let body =
            json!({"Node": "external", "Address": "192.0.2.9", "Service": {"Service": name, "Port": 80}});
        expect(200, consul(&cluster, WEST, "PUT", "catalog/register", Some(&body))?)?;
    }

    let exports = ["--export", "service:web:read", "--export", "key:shared/*:write"];
    let token = cluster.shoal(WEST, &[&["peer", "token", "east"], &exports[..]].concat())?;
    ensure_contains(
        &cluster.try_shoal(EAST, &["peer", "add", "north", &token])?.text(),
        "issued by datacenter west",
    )?;
    cluster.shoal(EAST, &["peer", "add", "west", &token, "--export", "service:web:read"])?;
    ensure_contains(&cluster.shoal(EAST, &["audit", "--kind", "change"])?, "added peer west")?;
    await_connected(&cluster, WEST)?;
    // Repeating a setting succeeds, but taking the peer's name does not.
    cluster.shoal(EAST, &["swarm", "update", "--datacenter", "east"])?;
    let renamed = cluster.try_shoal(EAST, &["swarm", "update", "--datacenter", "west"])?;
    ensure_contains(&renamed.text(), "cannot both be named west")?;
    commands_describe_the_peering(&cluster)?;

    only_exports_are_reachable(&cluster)?;
    metrics::ensure_peer_metrics(&cluster, EAST)?;
    failover_follows_the_partition(&cluster, &wan)?;
    replace_roots_and_manager(&mut cluster)?;

    cluster.shoal(SUCCESSOR, &["peer", "update", "east", "--no-exports"])?;
    expect(403, consul(&cluster, EAST, "GET", "kv/shared/key?dc=west", None)?)?;
    await_error(&cluster, "web.service.west.consul", NXDOMAIN)?;
    cluster.shoal(SUCCESSOR, &["peer", "rm", "east"])?;
    await_error(&cluster, "web.service.west.consul", SERVFAIL)
}

fn commands_describe_the_peering(cluster: &Cluster<'_>) -> Result<()> {
    ensure_contains(&cluster.shoal(EAST, &["info"])?, "Datacenter  east")?;
    let usage = cluster.try_shoal(EAST, &["peer", "update", "west"])?;
    ensure_contains(&usage.text(), "<--export <GRANT>|--no-exports>")?;
    // This token of an existing peer stays unused.
    cluster.shoal(EAST, &["peer", "token", "west", "--expires-in", "7d"])?;
    let peers: Value = serde_json::from_str(&cluster.shoal(EAST, &["peer", "inspect", "west"])?)?;
    let peer = &peers[0];
    ensure!(peer["State"] == "connected" && peer["Exports"] == json!(["service:web:read"]), "{peer}");
    ensure!(peer["ImportedServices"] == json!(["web"]), "{peer}");
    let expires_at = peer["TokenExpiresAt"].as_str().context("the token is not listed")?;
    ensure_contains(&cluster.shoal(EAST, &["peer", "ls"])?, expires_at)
}

fn only_exports_are_reachable(cluster: &Cluster<'_>) -> Result<()> {
    let get = |path: &str| consul(cluster, EAST, "GET", path, None);
    ensure!(expect(200, get("catalog/datacenters")?)?.json()? == json!(["east", "west"]));
    ensure!(expect(200, get("catalog/services?dc=west")?)?.json()? == json!({"web": []}));
    expect(200, consul(cluster, EAST, "PUT", "kv/shared/key?dc=west", Some(&json!(7)))?)?;
    ensure!(expect(200, consul(cluster, WEST, "GET", "kv/shared/key?raw", None)?)?.text() == "7");
    expect(403, get("kv/private?dc=west")?)?;
    ensure_contains(&expect(500, get("kv/shared/key?dc=north")?)?.text(), "No path to datacenter")?;
    let mut fastest = Duration::MAX;
    for _ in 0..5 {
        let started_at = Instant::now();
        ensure!(expect(200, get("kv/shared/key?dc=west&raw")?)?.text() == "7");
        fastest = fastest.min(started_at.elapsed());
    }
    println!("fastest remote read: {fastest:?}, with a round trip of {ROUND_TRIP:?}");
    ensure!(fastest >= ROUND_TRIP, "the link should delay requests, but one took {fastest:?}");
    await_address(cluster, WORKER, "web.service.west.consul", "192.0.2.9")?;
    await_address(cluster, WEST, "web.service.east.consul", &address(WORKER))?;
    await_error(cluster, "private.service.west.consul", NXDOMAIN)
}

fn failover_follows_the_partition(cluster: &Cluster<'_>, wan: &Wan) -> Result<()> {
    await_address(cluster, EAST, "web.service.consul", &address(WORKER))?;
    cluster.lab.cut(WORKER)?;
    let cut_at = Instant::now();
    await_address(cluster, EAST, "web.service.consul", "192.0.2.9")?;
    println!("failover to the peer: {:?}", cut_at.elapsed());
    let passing = expect(200, consul(cluster, EAST, "GET", "health/service/web?passing", None)?)?.json()?;
    ensure!(passing[0]["Node"]["Datacenter"] == "west", "{passing}");

    wan.set_cut(true);
    await_error(cluster, "web.service.west.consul", SERVFAIL)?;
    await_error(cluster, "web.service.consul", NXDOMAIN)?;
    let unreachable = expect(500, consul(cluster, EAST, "GET", "kv/shared/key?dc=west", None)?)?;
    ensure_contains(&unreachable.text(), "No path to datacenter")?;
    ensure_contains(&cluster.shoal(EAST, &["peer", "ls"])?, "unreachable")?;
    expect(200, consul(cluster, EAST, "PUT", "kv/local", Some(&json!(1)))?)?;
    wan.set_cut(false);
    cluster.lab.heal(WORKER)?;
    await_connected(cluster, WEST)?;
    await_address(cluster, EAST, "web.service.consul", &address(WORKER))
}

/// Rotates both CAs and replaces the only manager of `west`. The restart forces new connections.
fn replace_roots_and_manager(cluster: &mut Cluster<'_>) -> Result<()> {
    for host in [EAST, WEST] {
        cluster.shoal(host, &["swarm", "ca", "--rotate"])?;
    }
    cluster.join(SUCCESSOR, Role::Manager, WEST)?;
    eventually("the demotion", || cluster.shoal(SUCCESSOR, &["node", "demote", &format!("h{WEST}")]))?;
    eventually("the new list of managers", || {
        let peer = cluster.api(EAST).get("/shoal/v1/peers/west")?;
        ensure!(peer["Managers"] == json!([cluster.lab.host(SUCCESSOR).address_with(2377)]), "{peer}");
        Ok(())
    })?;
    cluster.kill(WEST)?;
    cluster.kill(EAST)?;
    cluster.restart(EAST)?;
    await_connected(cluster, SUCCESSOR)?;
    eventually("a remote read", || {
        expect(200, consul(cluster, EAST, "GET", "kv/shared/key?dc=west", None)?)
    })?;
    Ok(())
}

fn await_connected(cluster: &Cluster<'_>, west: usize) -> Result<()> {
    eventually("connections in both directions", || {
        for host in [EAST, west] {
            let peers = cluster.api(host).get("/shoal/v1/peers")?;
            ensure!(peers[0]["State"] == "connected", "h{host}: {peers}");
        }
        Ok(())
    })
}

fn consul(
    cluster: &Cluster<'_>,
    host: usize,
    method: &str,
    path: &str,
    body: Option<&Value>,
) -> Result<HttpResponse> {
    cluster.api(host).call(method, &format!("/shoal/v1/consul/v1/{path}"), body)
}

fn expect(status: u16, response: HttpResponse) -> Result<HttpResponse> {
    ensure!(response.status == status, "expected {status}, got {}: {}", response.status, response.text());
    Ok(response)
}

/// Queries a node for the A records of `name`, and returns the response.
fn resolve(cluster: &Cluster<'_>, host: usize, name: &str) -> Result<Vec<u8>> {
    let mut query = vec![0, 1, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
    for label in name.split('.') {
        query.push(u8::try_from(label.len())?);
        query.extend(label.bytes());
    }
    query.extend([0, 0, 1, 0, 1]);
    let socket = cluster.lab.host(host).inside().in_network(|| Ok(UdpSocket::bind("127.0.0.1:0")?))?;
    socket.set_read_timeout(Some(Duration::from_secs(2)))?;
    socket.send_to(&query, "127.0.0.1:8600")?;
    let mut response = [0; 512];
    let length = socket.recv(&mut response)?;
    Ok(response[..length].to_vec())
}

fn await_address(cluster: &Cluster<'_>, host: usize, name: &str, expected: &str) -> Result<()> {
    let octets = expected.parse::<Ipv4Addr>()?.octets();
    eventually(&format!("{name} to resolve to {expected} on h{host}"), || {
        let response = resolve(cluster, host, name)?;
        ensure!(response.windows(4).any(|bytes| bytes == octets), "{response:?}");
        Ok(())
    })
}

fn await_error(cluster: &Cluster<'_>, name: &str, expected: u8) -> Result<()> {
    eventually(&format!("DNS response code {expected} for {name}"), || {
        let code = resolve(cluster, EAST, name)?.get(3).context("truncated response")? & 0xf;
        ensure!(code == expected, "got code {code}");
        Ok(())
    })
}
