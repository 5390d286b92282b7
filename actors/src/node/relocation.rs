//! Follows changes of this node's address and of the managers' addresses.

use std::net::SocketAddr;
use std::sync::{Arc, Weak};

use futures_util::future::join_all;
use shoal_model::NodeId;
use shoal_model::node_address::NodeAddress;
use shoal_net::InterfaceChanges;
use shoal_net::runtime::timer_slots;
use shoal_wire::v1::ManagerAddr;

use super::address::{PORT_DEFAULT, choose, is_local, resolve, route_source};
use super::locked_start::Found;
use super::{Member, Node, internal};
use crate::api::{ApiError, LocalState};
use crate::files::Saved;

/// A node's current and previous address.
#[derive(Debug, Clone, Copy)]
pub(super) struct Location {
    pub(super) current: NodeAddress,
    pub(super) previous: Option<NodeAddress>,
}

impl Location {
    /// Returns the previously advertised address if the node has moved or is a clone.
    pub(super) fn moved_from(self) -> Option<SocketAddr> {
        self.previous.filter(|previous| *previous != self.current).map(|previous| previous.advertised)
    }

    /// Returns whether the host has lost its current address or regained an earlier one.
    fn may_be_outdated(self) -> bool {
        let NodeAddress { local, lost, .. } = self.current;
        let earlier = lost.or_else(|| self.previous?.local).filter(|ip| Some(*ip) != local);
        !local.is_some_and(is_local) || earlier.is_some_and(is_local)
    }
}

impl Node {
    pub(super) fn locate(&self, saved: &Saved, previous: Option<NodeAddress>) -> Result<Location, ApiError> {
        // The daemon's flag overrides the address given at init or join, which may be outdated.
        let configured = self.0.advertise.as_deref().or(saved.advertise.as_deref());
        let listen = *self.0.listen.lock();
        let current = if listen.ip().is_unspecified() {
            let mut managers = saved.managers.iter().filter_map(|manager| manager.addr.parse().ok());
            let towards = managers.find(|addr| route_source(*addr).is_some());
            let wanted = match (choose(configured, listen, towards), previous) {
                // Keep the previous address if no address can be detected. Even without a route to
                // the managers, the node must keep managing its containers.
                (Err(_), Some(current)) if configured.is_none() => return Ok(Location { current, previous }),
                (wanted, _) => wanted?,
            };
            NodeAddress::select(wanted, is_local(wanted.ip()), towards.and_then(route_source), previous)
        } else {
            let wanted = choose(configured, listen, None)?;
            NodeAddress::select(wanted, wanted.ip() == listen.ip(), Some(listen.ip()), previous)
        };
        Ok(Location { current, previous })
    }

    /// Starts the background tasks that confirm, store and monitor a member's address.
    pub(super) fn track_address(&self, member: &Arc<Member>, location: Location) {
        if location.previous != Some(location.current) {
            member.scope.spawn(Member::publish_address(Arc::downgrade(member), location));
        }
        // Watch for address changes only when listening on all addresses. A socket that is bound to
        // one address cannot receive on another address.
        if self.0.listen.lock().ip().is_unspecified() {
            member.scope.spawn(self.clone().watch_address(Arc::downgrade(member), location));
        }
    }

    async fn watch_address(self, member: Weak<Member>, location: Location) {
        let (mut candidate, changes) = (None, InterfaceChanges::subscribe().ok());
        let address = loop {
            tokio::time::sleep_until(timer_slots::next_second(self.0.time_scale)).await;
            let before = candidate.take();
            if !location.may_be_outdated() {
                if let Some(changes) = &changes {
                    changes.changed().await;
                }
                continue;
            }
            let Some(saved) = member.upgrade().map(|member| member.stored.saved.lock().clone()) else {
                return;
            };
            // Run on a blocking thread, because resolving a configured host name needs a blocking
            // DNS lookup.
            let node = self.clone();
            let found =
                tokio::task::spawn_blocking(move || node.locate(&saved, Some(location.current))).await;
            let Ok(Ok(Location { current: found, .. })) = found else { continue };
            // Accept a new address only once two checks in a row have found it. An interface is
            // reconfigured in several steps, so the first result may be temporary.
            if before == Some(found) {
                break found;
            }
            candidate = Some(found).filter(|found| found.local.is_some() && *found != location.current);
        };
        let node = self.clone();
        self.spawn_on_actor_thread(async move {
            if let Err(error) = node.relocate(member, address).await {
                node.0
                    .resumption
                    .fail(format!("failed to switch to address {}: {error}", address.advertised));
            }
        });
    }

    /// Restarts gossip, Raft and the session at a new address. Containers keep running.
    async fn relocate(&self, member: Weak<Member>, current: NodeAddress) -> Result<(), ApiError> {
        let _guard = self.0.lifecycle.lock().await;
        let Some(member) = member.upgrade().filter(|member| !member.is_stopped()) else { return Ok(()) };
        tracing::warn!(from = %member.addr(), to = %current.advertised, "node address changed; reconnecting");
        member.announce_stop().await;
        self.set_status(LocalState::Pending, "");
        self.take_member();
        member.stop().await;
        self.0.endpoint.set_credentials(None);
        let saved = member.stored.saved.lock().clone();
        let (tasks, unlock_key) = (member.runtime.store.clone(), member.stored.lock.unlock_key());
        drop(member);
        let Found::Opened(opened) = self.find_identity(unlock_key.as_ref()).await? else {
            return Err(internal("the node identity is missing or locked"));
        };
        let location = Location { current, previous: self.0.data.address().await };
        self.resume_at(location, *opened, saved, tasks, false).await
    }
}

impl Member {
    /// Verifies and stores manager addresses given by an operator. Needs no leader.
    pub(super) async fn set_manager_addresses(
        &self,
        addrs: &[SocketAddr],
    ) -> Result<Vec<(NodeId, SocketAddr)>, ApiError> {
        let identify = |addr: SocketAddr| async move {
            let id = self.node.endpoint().identify_manager(addr).await;
            id.map(|id| (id, addr)).map_err(|error| {
                ApiError::NotReady(format!(
                    "failed to connect to a manager of this cluster at {addr}: {error}. No address \
                     was saved; correct or omit {addr} and try again"
                ))
            })
        };
        let found = join_all(addrs.iter().copied().map(identify)).await;
        let found = found.into_iter().collect::<Result<Vec<_>, _>>()?;
        let mut managers = self.addresses.managers();
        for (node_id, addr) in &found {
            managers.retain(|manager| manager.node_id != *node_id);
            managers.push(ManagerAddr { node_id: *node_id, addr: addr.to_string() });
            self.membership.contact(*addr);
        }
        self.addresses.set_managers(&managers);
        self.stored.saved.lock().managers = self.addresses.managers();
        let _writing = self.stored.writing.lock().await;
        self.stored.save().await.map_err(internal)?;
        Ok(found)
    }
}

pub(super) async fn resolve_all(remotes: Vec<String>) -> Result<Vec<SocketAddr>, ApiError> {
    let resolved = tokio::task::spawn_blocking(move || {
        remotes.iter().map(|remote| resolve(remote, PORT_DEFAULT)).collect()
    });
    resolved.await.map_err(internal)?
}
