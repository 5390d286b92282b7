//! Takes on the manager role by starting Raft and the manager components, and deletes the log after
//! a demotion.

use std::sync::Arc;
use std::time::Duration;

use shoal_model::NodeId;
use shoal_net::Peer;
use shoal_raft::{RaftConfig, RaftHandle, Start, StartError, Timing};
use shoal_wire::Kind;
use shoal_wire::v1::{MembershipRequest, MembershipResponse, Outcome};

use super::router::RaftOverEndpoint;
use super::{Member, Node, manager_wiring};

const VOTER_CALL_TIMEOUT: Duration = Duration::from_secs(5);

impl Node {
    pub(super) async fn open_raft(
        &self,
        member: &Arc<Member>,
        force_new_cluster: bool,
    ) -> Result<RaftHandle, StartError> {
        let transport = Arc::new(RaftOverEndpoint::new(self.0.endpoint.clone(), member.addresses.clone()));
        let addr = member.addr().to_string();
        let mut config = RaftConfig::new(member.node_id(), addr, self.0.data.raft(), transport);
        config.timing = Timing::at(self.0.time_scale);
        if self.0.endpoint.keeps_alive() {
            config.timing = config.timing.with_keep_alive();
        }
        config.force_new_cluster = force_new_cluster;
        config.unlock_key = member.stored.lock.unlock_key();
        config.disk.clone_from(&self.0.storage.raft);
        config.tasks = self.0.scope.child();
        config.seed = Some(self.random(|rng| rng.next_u64()));
        let started = self.0.consensus.send(Start(config)).await;
        started.map_err(|error| StartError::Stopped(error.to_string()))?
    }

    pub(super) fn start_manager(&self, member: &Arc<Member>, raft: RaftHandle) {
        member.stored.lock.set_keys(raft.keys());
        member.set_role(manager_wiring::start(member, raft));
    }

    /// Deletes the Raft data but keeps this node's last vote, which is needed if the node becomes a
    /// voter again.
    pub(super) async fn delete_raft_log(&self, member: &Member) -> std::io::Result<()> {
        let (dir, disk, unlock_key) =
            (self.0.data.raft(), self.0.storage.raft.as_ref(), member.stored.lock.unlock_key());
        shoal_raft::retain_vote(&dir, disk, member.node_id(), unlock_key.as_ref()).await?;
        // Retain the vote before decrypting the node's private key. Once that key is in plaintext,
        // the node starts as a worker, without the unlock key, and could no longer read the
        // encrypted vote.
        member.stored.unseal_identity().await?;
        shoal_raft::forget(&dir, disk).await
    }
}

impl Member {
    /// Requests to become a Raft voter, trying the leader first.
    pub(super) async fn request_voter_role(&self, node_id: NodeId, addr: &str) -> Result<(), String> {
        let request = MembershipRequest { node_id, addr: addr.to_owned() };
        let mut errors = Vec::new();
        for (id, addr) in self.addresses.candidates().into_iter().filter(|(id, _)| *id != node_id) {
            let peer = Peer { node_id: Some(id), addr };
            let response =
                self.node.0.endpoint.call(&peer, Kind::AddVoter, &request, VOTER_CALL_TIMEOUT).await;
            match response
                .map_err(|e| e.to_string())
                .and_then(|a| a.decode::<MembershipResponse>().map_err(|e| e.to_string()))
            {
                Ok(Outcome::Done(_)) => return Ok(()),
                Ok(Outcome::NotLeader(leader)) => {
                    self.addresses.set_leader(leader);
                    errors.push(format!("{id} is not the leader"));
                }
                Ok(Outcome::Rejected(error)) => errors.push(error.to_string()),
                Ok(Outcome::Unavailable(why) | Outcome::Conflict(why)) => errors.push(why),
                Err(error) => errors.push(format!("{id}: {error}")),
            }
        }
        Err(errors.join("; "))
    }
}
