//! Keeps the Raft voters in line with the nodes' roles.

use std::time::Duration;

use shoal_model::time_scale::TimeScale;
use shoal_model::{Cluster, JoinTokens, ObjectId, Timestamp};
use shoal_net::pki::ca::JoinToken;
use shoal_net::pki::next_root::next_root;
use shoal_net::runtime::timer_slots;
use shoal_raft::RaftHandle;
use shoal_state::root_rotation;
use shoal_state::store::{Command, Expect, Write};
use shoal_state::voters::{self, VoterChange};

use super::term::while_leading;
use crate::clock::Clock;
use crate::peer_addresses::PeerAddresses;

/// Minimum and maximum interval between reconciliations of the Raft voters with the node roles.
const VOTER_SYNC_INTERVAL: Duration = Duration::from_millis(100);
const VOTER_SYNC_IDLE_INTERVAL: Duration = Duration::from_secs(1);

/// On the leader, removes demoted and deleted nodes from the voters, records the voters in the
/// state, and starts automatic CA rotations.
pub(crate) async fn run(raft: RaftHandle, clock: Clock, addresses: PeerAddresses, time_scale: TimeScale) {
    while_leading(&raft, |term| reconcile(&raft, term, &clock, &addresses, time_scale)).await;
}

async fn reconcile(
    raft: &RaftHandle,
    term: u64,
    clock: &Clock,
    addresses: &PeerAddresses,
    time_scale: TimeScale,
) {
    let mut applied = raft.applied();
    applied.mark_changed();
    loop {
        // Wake up on a timer as well as on commits, because an address change or a failed voter
        // removal produces no commit.
        let idle_deadline = timer_slots::end_of(time_scale.of(VOTER_SYNC_IDLE_INTERVAL));
        match tokio::time::timeout_at(idle_deadline, applied.changed()).await {
            Ok(Ok(())) => tokio::time::sleep(time_scale.of(VOTER_SYNC_INTERVAL)).await,
            Ok(Err(_)) => return,
            Err(_) => {}
        }
        applied.borrow_and_update();
        let mut voters = raft.voters();
        for (id, addr) in &mut voters {
            if let Some(newer) = addresses.proven_addr(*id) {
                *addr = newer.to_string();
            } else if let Some(description) =
                raft.state().node(*id).and_then(|node| node.description.as_ref())
            {
                // Use the address in the node's description. Raft only has the address at which the
                // manager joined, which may be outdated.
                addr.clone_from(&description.addr);
            }
        }
        let now = clock();
        if root_rotation::is_due(&raft.state(), now) {
            replace_root(raft, term, now).await;
        }
        let mut writes = Vec::new();
        for action in voters::decide(&raft.state(), &voters) {
            match action {
                VoterChange::Record(write) => writes.push(*write),
                VoterChange::Remove(node) => {
                    if let Err(error) = raft.remove_voter(node).await {
                        tracing::warn!(%node, %error, "failed to remove raft voter");
                    }
                }
            }
        }
        if !writes.is_empty() {
            // A removed voter still has the root CA key, so mark the key as exposed.
            let exposes = writes.iter().any(|write| matches!(write, Write::NodeManager(_, None)));
            writes.extend(exposes.then_some(Write::RootKeyExposed));
            let command = Command { term: Some(term), at: clock(), expects: Vec::new(), writes };
            if let Err(error) = raft.propose(command).await {
                tracing::debug!(%error, "failed to record raft voters");
            }
        }
    }
}

/// Starts an automatic CA rotation because a former manager has the root key.
async fn replace_root(raft: &RaftHandle, term: u64, now: Timestamp) {
    let state = raft.state();
    let Some(cluster) = state.cluster() else { return };
    let forced = state.root_rotation().map_or(0, |rotation| rotation.forced);
    let change = match next_root(&cluster.root_ca, cluster.id, None, now, forced) {
        Ok(change) => change,
        Err(error) => return tracing::error!(%error, "failed to rotate the root CA"),
    };
    let expects = vec![Expect::SpecVersion(ObjectId::Cluster, cluster.meta.spec_version)];
    // Replace the join tokens too. The former manager knows the current tokens, and must not use
    // them to join during the rotation.
    let token = || JoinToken::generate(&cluster.root_ca.cert_der).map(|token| token.to_string());
    let (Ok(worker), Ok(manager)) = (token(), token()) else {
        return tracing::error!("failed to generate join tokens for the CA rotation");
    };
    let cluster = Cluster { tokens: JoinTokens { worker, manager }, ..Cluster::clone(cluster) };
    let writes = vec![Write::Cluster(Box::new(cluster)), Write::RootRotate(Box::new(change))];
    match raft.propose(Command { term: Some(term), at: now, expects, writes }).await {
        Ok(_) => tracing::info!("rotating the root CA because a former manager has its key"),
        Err(error) => tracing::debug!(%error, "failed to start root CA rotation; retrying"),
    }
}
