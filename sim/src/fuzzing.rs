//! Fuzz target that sends arbitrary messages from a cluster member to a running manager.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use shoal_actors::api::{Freshness, InitOptions, NodeApi as _};
use shoal_model::time_scale::TimeScale;
use shoal_model::{Availability, ClusterSpec, Node, NodeId, Role};
use shoal_net::pki::ca::CertificateAuthority;
use shoal_net::runtime::task_scope::Scope;
use shoal_net::{Kind, Peer};
use shoal_state::store::{Command, Write};
use tokio::time::timeout;

use crate::address::address;
use crate::attackers::any_message;
use crate::hooks;
use crate::hooks::clock;
use crate::report::trace::Trace;
use crate::transport::fabric::{Depth, Fabric};
use crate::world::host::Host;
use crate::world::stub_nodes::{ProbeResponder, endpoint};

/// Timeout for reading the cluster state from the manager under test.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);

/// Sends the messages encoded in `data` to a manager. Checks that the manager does not crash and
/// that a worker's messages leave the cluster unchanged.
///
/// The first byte selects the sender's role. Each message is a kind byte, a frame count byte, and
/// then the body and frames, each with a two-byte length prefix.
pub fn node(data: &[u8]) {
    let data = data.to_vec();
    let result = hooks::pinned(1, move || hooks::in_virtual_time(live(data)));
    result
        .expect("the simulation should not crash")
        .expect("the manager should keep working with an unchanged cluster state");
}

async fn live(data: Vec<u8>) -> anyhow::Result<()> {
    let Some((first, mut messages)) = data.split_first() else { return Ok(()) };
    let role = if first % 2 == 0 { Role::Worker } else { Role::Manager };
    let (trace, instantly) = (Trace::new(false), (Duration::ZERO, Duration::ZERO));
    let fabric = Fabric::new(Depth::Fast, 1, TimeScale::DEFAULT, trace.clone());
    let mut host = Host::new(1, 1, instantly, fabric.clone(), trace);
    host.start().await?;
    let manager = host.node().context("the node is not running")?.clone();
    let spec = ClusterSpec::default();
    let availability = Availability::Active;
    manager
        .init(InitOptions {
            listen: None,
            advertise: None,
            spec,
            availability,
            force_new_cluster: false,
            unlock_key: None,
        })
        .await?;

    let id = NodeId::from_u128(2);
    let mut member = Node { id, ..Node::default() };
    member.spec.role = role;
    let writes = vec![Write::NodeCreate(Box::new(member))];
    manager.propose(Command { at: clock()(), writes, ..Command::default() }).await?;
    let before = manager.state()?;
    let cluster = before.cluster().context("the cluster is not initialized")?;
    let ca = CertificateAuthority::load(&cluster.root_ca)?;
    let (scope, wire) = (Scope::new(), fabric.bind(address(2), clock(), [0; 32]));
    let from = endpoint(wire, (cluster.id, &ca, role), id, &scope, Arc::new(ProbeResponder::default()))?;
    let to = Peer { node_id: manager.local().node_id, addr: address(1) };

    while let Some(([kind, frames], rest)) = messages.split_first_chunk() {
        messages = rest;
        let kind = Kind::ALL[usize::from(*kind) % Kind::ALL.len()];
        let body = take(&mut messages);
        let frames = (0..frames % 8).map(|_| take(&mut messages)).collect();
        any_message::send(&from, &to, kind, body, frames).await;
    }

    if role == Role::Worker {
        let (state, freshness) = timeout(RESPONSE_TIMEOUT, manager.read())
            .await
            .context("timed out reading the cluster state")??;
        ensure!(matches!(freshness, Freshness::Fresh), "the manager is no longer the leader");
        ensure!(state.cluster() == before.cluster(), "a worker's messages changed the cluster object");
        ensure!(
            state.services().count() == 0 && state.tasks().count() == 0,
            "a worker's messages created a service or task"
        );
        let own = |state: &shoal_state::store::State| state.nodes().find(|node| node.id != id).cloned();
        ensure!(own(&state).map(|node| node.spec.clone()) == own(&before).map(|node| node.spec.clone()));
    }
    scope.abort();
    host.stop().await
}

/// Consumes a length-prefixed byte string from `messages`.
fn take(messages: &mut &[u8]) -> Vec<u8> {
    let Some((length, rest)) = messages.split_first_chunk() else { return Vec::new() };
    let (bytes, rest) = rest.split_at(rest.len().min(u16::from_le_bytes(*length).into()));
    *messages = rest;
    bytes.to_vec()
}
