//! What a fuzz target reaches into: a manager that runs, and is sent any messages by a member of its cluster.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use shoal_actors::api::{Freshness, InitOptions, NodeApi as _};
use shoal_core::model::{Availability, ClusterSpec, Node, NodeId, Role};
use shoal_core::store::{Command, Write};
use shoal_core::time_scale::TimeScale;
use shoal_net::ca::CertificateAuthority;
use shoal_net::task_scope::Scope;
use shoal_net::{Kind, Peer};
use tokio::time::timeout;

use crate::faults::any_message;
use crate::report::trace::Trace;
use crate::runner::hooks;
use crate::runner::host::{Host, address, clock};
use crate::runner::stub_nodes::{ProbeResponder, endpoint};
use crate::transport::fabric::{Depth, Fabric};

/// A manager that leads a cluster of one answers within this time.
const ANSWER_MAX: Duration = Duration::from_secs(30);

/// Each message is its kind, the number of frames behind it, and the bytes of all of these, each after its length in two bytes. The first
/// byte says whether a worker or a manager sends them. No message ends the process, and a worker's leave the cluster as it is.
pub fn node(data: &[u8]) {
    let data = data.to_vec();
    let lived = hooks::pinned(1, move || hooks::in_virtual_time(live(data)));
    lived.expect("no crash").expect("the cluster is as it was");
}

async fn live(data: Vec<u8>) -> anyhow::Result<()> {
    let Some((first, mut messages)) = data.split_first() else { return Ok(()) };
    let role = if first % 2 == 0 { Role::Worker } else { Role::Manager };
    let (trace, instantly) = (Trace::new(false), (Duration::ZERO, Duration::ZERO));
    let fabric = Fabric::new(Depth::Fast, 1, TimeScale::USUAL, trace.clone());
    let mut host = Host::new(1, 1, instantly, fabric.clone(), trace);
    host.start().await?;
    let manager = host.node().context("it is not up")?.clone();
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
    let cluster = before.cluster().context("no cluster")?;
    let authority = CertificateAuthority::load(&cluster.root_ca)?;
    let (scope, wire) = (Scope::new(), fabric.bind(address(2), clock(), [0; 32]));
    let from =
        endpoint(wire, (cluster.id, &authority, role), id, &scope, Arc::new(ProbeResponder::default()))?;
    let to = Peer { node_id: manager.local().node_id, addr: address(1) };

    while let Some(([kind, frames], rest)) = messages.split_first_chunk() {
        messages = rest;
        let kind = Kind::ALL[usize::from(*kind) % Kind::ALL.len()];
        let body = take(&mut messages);
        let frames = (0..frames % 8).map(|_| take(&mut messages)).collect();
        any_message::send(&from, &to, kind, body, frames).await;
    }

    if role == Role::Worker {
        let (state, freshness) = timeout(ANSWER_MAX, manager.read()).await.context("no answer")??;
        ensure!(matches!(freshness, Freshness::Fresh), "it leads no more");
        ensure!(state.cluster() == before.cluster(), "the cluster was changed");
        ensure!(state.services().count() == 0 && state.tasks().count() == 0, "something runs");
        let own = |state: &shoal_core::store::State| state.nodes().find(|node| node.id != id).cloned();
        ensure!(own(&state).map(|node| node.spec.clone()) == own(&before).map(|node| node.spec.clone()));
    }
    scope.abort();
    host.stop().await
}

/// The next bytes, which are behind their length.
fn take(messages: &mut &[u8]) -> Vec<u8> {
    let Some((length, rest)) = messages.split_first_chunk() else { return Vec::new() };
    let (bytes, rest) = rest.split_at(rest.len().min(u16::from_le_bytes(*length).into()));
    *messages = rest;
    bytes.to_vec()
}
