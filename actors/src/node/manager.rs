//! The manager role of a node: its components, and the owner that stops them.

use std::sync::Arc;

use actix::{Addr, Recipient};
use futures_util::future::join_all;
use shoal_model::NodeId;
use shoal_net::limits::ConcurrencyLimit;
use shoal_net::runtime::task_scope::Scope;
use shoal_raft::{RaftActor, RaftHandle, Stop};
use tokio::sync::watch;

use crate::api::EventStream;
use crate::attachments::AttachmentServer;
use crate::backup::offsite::OffsiteBackups;
use crate::backup::schedule::ManagerBackups;
use crate::containers::{ClusterContainers, RecordServer};
use crate::discovery::Server;
use crate::discovery::agent::Feed;
use crate::discovery::sessions::Sessions;
use crate::dispatcher::DispatcherActor;
use crate::identity::{CaServer, PeerCheck};
use crate::leader::StopActor;
use crate::leader::autoscaler::Waker;
use crate::leader::notifier::Notifications;
use crate::leader::recovery::ReportCollector;
use crate::name_watch::NameWatch;
use crate::peering::Peering;
use crate::state_check::StateCheck;
use crate::uploads::UploadKeeper;
use crate::volumes::VolumeCaller;

/// The components of one period as a manager. Only a request in progress may hold on to them.
pub(super) struct Manager {
    pub(super) raft: RaftHandle,
    pub(super) dispatcher: Addr<DispatcherActor>,
    pub(super) ca: CaServer,
    pub(super) peers: Arc<PeerCheck>,
    /// The connections with other datacenters.
    pub(super) peering: Peering,
    /// The sessions of the key-value store.
    pub(super) sessions: Arc<Sessions>,
    /// Serves the catalog and the key-value store.
    pub(super) discovery: Arc<Server>,
    pub(super) discovery_streams: Arc<ConcurrencyLimit<NodeId>>,
    /// Streams the catalog to nodes.
    pub(super) feed: Feed,
    /// Wakes services that are scaled to zero.
    pub(super) waker: Waker,
    /// `None` if the node contacts no public names, as in most simulations.
    pub(super) name_watch: Option<Arc<NameWatch>>,
    /// `None` if metrics are disabled.
    pub(super) notifications: Option<Arc<Notifications>>,
    pub(super) attachments: AttachmentServer,
    pub(super) containers: Arc<ClusterContainers>,
    pub(super) records: Arc<RecordServer>,
    pub(super) backups: Arc<ManagerBackups>,
    pub(super) volumes: Arc<VolumeCaller>,
    pub(super) offsite: Option<Arc<OffsiteBackups>>,
    pub(super) recovery: Arc<ReportCollector>,
    pub(super) uploads: Arc<UploadKeeper>,
    pub(super) state_check: Arc<StateCheck>,
    /// Closes when the role ends.
    pub(super) role: watch::Receiver<()>,
}

impl Manager {
    pub(super) fn events(&self) -> EventStream {
        EventStream::new(self.raft.events(), self.role.clone())
    }
}

/// The only owner of a manager's components. Dropping it stops the actors, Raft and the tasks, and
/// ends the event streams, even while requests still hold the [`Manager`].
pub(super) struct ManagerRole {
    pub(super) manager: Arc<Manager>,
    pub(super) actors: [Recipient<StopActor>; 5],
    pub(super) consensus: Addr<RaftActor>,
    /// Has all tasks of the role.
    pub(super) scope: Scope,
    /// The sender of [`Manager::role`].
    pub(super) _alive: watch::Sender<()>,
}

impl ManagerRole {
    /// Like dropping the role, but waits until the actors and then Raft have stopped.
    pub(super) async fn stop(self) {
        join_all(self.actors.iter().map(|actor| actor.send(StopActor))).await;
        let _ = self.consensus.send(Stop).await;
    }
}

impl Drop for ManagerRole {
    fn drop(&mut self) {
        // These messages have no effect after `stop`.
        self.actors.iter().for_each(|actor| actor.do_send(StopActor));
        self.consensus.do_send(Stop);
        self.scope.abort();
    }
}
