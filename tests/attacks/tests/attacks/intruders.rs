//! Attacks by a compromised worker and by unauthenticated peers. Nodes, services and Raft must keep
//! working.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use shoal_attacks::speaker::Speaker;
use shoal_attacks::{Claims, at, block_on_new_runtime, config, credentials, messages};
use shoal_model::NodeId;
use shoal_net::pki::identity::{CA_FILE, Credentials};
use shoal_net::pki::sha256;
use shoal_net::{Endpoint, Kind, Peer as Node};
use shoal_tests::cluster::{Cluster, Peer, Role, containers};
use shoal_tests::lab::{Host, Lab};
use shoal_tests::measure;
use shoal_tests::runner::{Scenario, ours};
use shoal_tests::wait::START_MAX;
use shoal_wire::{Protocol, Raw};

pub(crate) const SCENARIOS: &[Scenario] = &[
    ours("compromised_worker_cannot_affect_other_nodes", compromised_worker).core(),
    ours("unauthenticated_peers_cannot_exhaust_memory", unauthenticated_peers).core(),
];

/// The compromised worker. It runs no tasks, so any damage that the attack does to this node does
/// not affect the result.
const COMPROMISED: usize = 5;
/// Timeout for each attack request.
const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(300);

fn compromised_worker(lab: &mut Lab, peer: Peer) -> Result<()> {
    let cluster = Cluster::form(lab, peer, 3, 2)?;
    cluster.create(1, "web", 8, &["--constraint", &format!("node.hostname!=h{COMPROMISED}")])?;
    cluster.await_running("web", 8, &[COMPROMISED], START_MAX)?;
    let before = containers(&cluster)?;
    let host = cluster.lab.host(COMPROMISED);
    let stolen = Arc::new(credentials(host)?);
    let nodes = (1..COMPROMISED).map(|number| Ok(cluster.node(1, number)?.id.parse::<NodeId>()?));
    let nodes: Vec<NodeId> = nodes.collect::<Result<_>>()?;
    let admitted = host.inside().in_network(|| block_on_new_runtime(attack(&stolen, &nodes)))?;
    println!("{admitted} calls succeeded");

    let ended = cluster.lab.exited_nodes();
    ensure!(ended.is_empty(), "nodes exited during the attack: {ended:?}");
    ensure!(containers(&cluster)? == before, "the tasks on other nodes changed");
    cluster.docker(1, &["service", "scale", "web=9"])?;
    cluster.await_running("web", 9, &[COMPROMISED], START_MAX)?;
    // A node that accepted false gossip about the managers would not find the next leader.
    let (leader, took) = measure::leader_cut(&cluster, &[1, 2, 3], "after", START_MAX)?;
    println!("write accepted {took:?} after the leader was lost");
    cluster.await_running("web", 9, &[COMPROMISED, leader], START_MAX).map(drop)
}

/// Sends every kind of message and malicious gossip to each node. Returns the number of successful
/// calls.
async fn attack(stolen: &Arc<Credentials>, nodes: &[NodeId]) -> Result<usize> {
    let endpoint = Endpoint::bind(config()?, Arc::new(Claims))?;
    endpoint.set_credentials(Some(stolen.clone()));
    let bodies = [Vec::new(), vec![0xff; 100], vec![0; 100], (0..=255).collect(), vec![1; 1 << 20]];
    let mut responded = 0;
    for (host, id) in (1..).zip(nodes) {
        let node = Node { node_id: Some(*id), addr: at(host)? };
        for kind in Kind::ALL {
            for body in &bodies {
                responded += usize::from(
                    endpoint.call(&node, *kind, &Raw(body.clone()), ATTEMPT_TIMEOUT).await.is_ok(),
                );
                // Send frames of every kind on a stream that was opened for another kind.
                if let Ok((mut tx, _rx)) =
                    endpoint.open(&node, *kind, &Raw(body.clone()), ATTEMPT_TIMEOUT).await
                {
                    for inner in Kind::ALL {
                        let short = body[..body.len().min(300)].to_vec();
                        let _ = tokio::time::timeout(ATTEMPT_TIMEOUT, tx.send(*inner, short)).await;
                    }
                }
            }
        }
        send_malicious_gossip(stolen, at(host)?, nodes)
            .await
            .with_context(|| format!("the gossip attack on h{host} could not be completed"))?;
    }
    Ok(responded)
}

/// Sends gossip crafted to crash nodes or hide managers: a delta with a false maximum version, a
/// thousand fake members, and forged entries for other nodes. Then checks that gossip still
/// responds.
async fn send_malicious_gossip(stolen: &Arc<Credentials>, to: SocketAddr, nodes: &[NodeId]) -> Result<()> {
    let speaker = Speaker::member(config()?.transport()?, stolen.clone(), Protocol::Gossip, to)
        .await
        .context("the node rejected the compromised worker's gossip connection")?;
    let cluster = stolen.identity().cluster_id.to_string();
    let member_id = |number| messages::id(&NodeId::from_u128(number).to_string(), 1, 1);
    let listed = |ids: &[Vec<u8>]| {
        let entries: Vec<_> = ids.iter().map(|id| messages::entry(id, 1, 0)).collect();
        messages::syn(&cluster, &entries)
    };
    let falling = [
        messages::node(&member_id(1), 0, 0),
        messages::key("a", "x", 10, 0),
        messages::key("b", "x", 20, 0),
        messages::max_version(15),
    ];
    speaker.send(listed(&[member_id(1)])).await;
    speaker.send(messages::ack(&messages::delta(&falling))).await;
    let crowd: Vec<_> = (1..1_100).map(member_id).collect();
    for part in crowd.chunks(300) {
        speaker.send(listed(part)).await;
    }
    for heartbeat in 1..50 {
        for id in nodes {
            let later = messages::id(&id.to_string(), 1 << 62, 9);
            let entry = messages::key("entry", "manager AAAA", heartbeat, 0);
            let delta = messages::delta(&[messages::node(&later, 0, 0), entry]);
            speaker.send(messages::syn_ack(&[messages::entry(&later, heartbeat, heartbeat)], &delta)).await;
        }
        tokio::time::sleep(Duration::from_millis(40)).await;
    }
    // Wait for the per-sender rate limit to reset.
    tokio::time::sleep(Duration::from_secs(1)).await;
    speaker.send(messages::syn(&cluster, &[])).await;
    while let Some(response) = speaker.response().await {
        if response.get(3) == Some(&1) {
            return Ok(());
        }
    }
    anyhow::bail!("the node's gossip stopped responding")
}

fn unauthenticated_peers(lab: &mut Lab, peer: Peer) -> Result<()> {
    /// Maximum memory that unauthenticated connections may use on a node.
    const MEMORY_MAX: u64 = 64 << 20;
    let mut cluster = Cluster::form(lab, peer, 1, 0)?;
    let root = std::fs::read(cluster.lab.host(1).node_data().join("identity").join(CA_FILE))?;
    let (pin, to) = (sha256(&root), at(1)?);
    let before = cluster.lab.host(1).node_memory()?;
    let hosts: Vec<_> = cluster.lab.hosts()[1..].iter().collect();
    let taken = std::thread::scope(|scope| -> Result<Vec<(usize, u64)>> {
        let hoard =
            |host: &Host| host.inside().in_network(|| block_on_new_runtime(hold_join_connections(pin, to)));
        let hoards: Vec<_> = hosts.iter().map(|host| scope.spawn(move || hoard(host))).collect();
        std::thread::sleep(Duration::from_secs(4));
        let during = cluster.lab.host(1).node_memory()?;
        let taken = hoards.into_iter().map(|hoard| match hoard.join() {
            Ok(taken) => Ok((taken?, during)),
            Err(_) => anyhow::bail!("an unauthenticated client panicked"),
        });
        taken.collect()
    })?;
    let bytes: usize = taken.iter().map(|(bytes, _)| bytes).sum();
    let grown = taken.iter().map(|(_, during)| during.saturating_sub(before)).max().unwrap_or_default();
    println!(
        "unauthenticated clients sent {bytes} unread bytes, and the node's memory grew by {grown} bytes"
    );
    ensure!(bytes > 0, "the attackers could not send any data, so nothing was tested");
    ensure!(grown <= MEMORY_MAX, "the node's memory grew by {grown} bytes, limit {MEMORY_MAX}");
    cluster.start(2)?;
    cluster.join(2, Role::Worker, 1).map(drop)
}

/// Opens many join connections and holds incomplete messages on them for a few seconds. Returns the
/// number of bytes sent.
async fn hold_join_connections(pin: [u8; 32], to: SocketAddr) -> Result<usize> {
    const CALLERS: usize = 60;
    let transport = config()?.transport()?;
    let mut callers = tokio::task::JoinSet::new();
    for _ in 0..CALLERS {
        let transport = transport.clone();
        callers.spawn(async move {
            let Some(speaker) = Speaker::join(transport, pin, to).await else { return 0 };
            let (taken, _streams) = speaker.hoard(Kind::Join, 16 << 10, 100).await;
            tokio::time::sleep(Duration::from_secs(6)).await;
            taken
        });
    }
    Ok(callers.join_all().await.into_iter().sum())
}
