//! Chitchat's transport. Every message is checked before chitchat receives it.

use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use async_trait::async_trait;
use chitchat::transport::{Socket, Transport};
use chitchat::{Chitchat, ChitchatId, ChitchatMessage, Serializable as _};
use shoal_model::Role;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

use super::check::{Rejection, Rules, take};
use super::hub::{Hub, ReceivedMessage};
use super::message::{DeltaEntry, Received};
use super::pace::Pace;
use super::{View, entry};
use crate::limits::LogLimit;
use crate::pki::identity::Credentials;
use crate::transport::stats::count;

/// Minimum interval between log messages about a full digest. Without this limit, every gossip
/// message would trigger a log message while the digest is full.
const FULL_DIGEST_LOG_INTERVAL: Duration = Duration::from_secs(3600);

/// The chitchat state, shared with chitchat's server task.
pub(super) type Shared = Arc<tokio::sync::Mutex<Chitchat>>;

/// The queue of received messages that await validation.
pub(super) struct Incoming {
    queue: mpsc::Receiver<ReceivedMessage>,
    /// The dequeued message. It is stored here so that it is not lost if the future that processes
    /// it is cancelled.
    next: Option<ReceivedMessage>,
    /// Chitchat's state. It is `None` until chitchat has started, because chitchat opens its
    /// transport before its state is available.
    chitchat: watch::Receiver<Option<Shared>>,
}

impl Incoming {
    pub(super) fn new(
        queue: mpsc::Receiver<ReceivedMessage>,
        chitchat: watch::Receiver<Option<Shared>>,
    ) -> Self {
        Self { queue, next: None, chitchat }
    }

    /// Returns the next sanitized message for chitchat, with the sender's address.
    ///
    /// Merges verified entries into chitchat's state, and calls `rejected` for each message that is
    /// partly or fully rejected. This method must be cancel safe, because chitchat's server drops
    /// the future on every gossip round.
    pub(super) async fn next(
        &mut self,
        rules: &Rules<'_>,
        mut rejected: impl FnMut(SocketAddr, Rejection) + Send,
    ) -> anyhow::Result<(SocketAddr, ChitchatMessage)> {
        loop {
            if self.next.is_none() {
                self.next = Some(self.queue.recv().await.context("gossip has stopped")?);
            }
            let chitchat = self.chitchat.wait_for(Option::is_some).await?.clone();
            let chitchat = chitchat.context("gossip has not started")?;
            let mut chitchat = chitchat.lock().await;
            let datagram = self.next.take().context("no message")?;
            let (message, rejection) = match Received::read(&datagram.bytes, chitchat.cluster_id()) {
                Ok(received) => take(&received, datagram.from, &mut chitchat, rules),
                Err(rejection) => (None, Some(rejection)),
            };
            if let Some(rejection) = rejection {
                rejected(datagram.addr, rejection);
            }
            if let Some(message) = message {
                return Ok((datagram.addr, message));
            }
        }
    }
}

/// Cache of the incarnations whose certificates were verified against the current roots. It avoids
/// a check for every entry and is cleared when the roots change.
#[derive(Default)]
struct Verified {
    roots: Vec<u8>,
    incarnations: BTreeSet<ChitchatId>,
}

/// Maximum number of cached incarnations. The cache is cleared when full.
const VERIFIED_MAX: usize = 4_096;

impl Verified {
    fn has(&mut self, own: &Credentials, id: &ChitchatId) -> bool {
        if self.roots != own.root() || self.incarnations.len() >= VERIFIED_MAX {
            *self = Self { roots: own.root().to_vec(), incarnations: BTreeSet::new() };
        }
        self.incarnations.contains(id)
    }
}

/// A chitchat transport that can only be opened once.
pub(super) struct HubTransport(Mutex<Option<HubSocket>>);

impl HubTransport {
    pub(super) fn new(hub: Arc<Hub>, incoming: Incoming, view: Arc<Mutex<View>>, pace: Pace) -> Self {
        let (rejections, verified) = (Rejections::default(), Mutex::default());
        Self(Mutex::new(Some(HubSocket { hub, incoming, view, pace, rejections, verified })))
    }
}

/// The socket through which chitchat sends and receives messages.
struct HubSocket {
    hub: Arc<Hub>,
    incoming: Incoming,
    view: Arc<Mutex<View>>,
    pace: Pace,
    rejections: Rejections,
    verified: Mutex<Verified>,
}

struct Rejections {
    rejected: LogLimit,
    full: LogLimit,
}

impl Default for Rejections {
    fn default() -> Self {
        Self { rejected: LogLimit::default(), full: LogLimit::new(FULL_DIGEST_LOG_INTERVAL) }
    }
}

impl Rejections {
    fn log(&self, addr: SocketAddr, rejection: Rejection) {
        if rejection == Rejection::Full {
            if self.full.should_log().is_some() {
                tracing::error!(%rejection, "gossip cannot accept more members");
            }
        } else if let Some(messages) = self.rejected.should_log() {
            tracing::warn!(%addr, %rejection, messages, "rejected gossip message");
        }
    }
}

#[async_trait]
impl Transport for HubTransport {
    async fn open(&self, _: SocketAddr) -> anyhow::Result<Box<dyn Socket>> {
        let taken = self.0.lock().take();
        Ok(Box::new(taken.context("the gossip transport is already open")?))
    }
}

#[async_trait]
impl Socket for HubSocket {
    async fn send(&mut self, to: SocketAddr, message: ChitchatMessage) -> anyhow::Result<()> {
        if matches!(message, ChitchatMessage::Syn { .. }) && !self.hub.requested.lock().remove(&to) {
            let (view, role) =
                (self.view.lock().clone(), self.hub.inner.identity().map_or(Role::Worker, |it| it.role));
            if !self.pace.allows(role, &view, to, self.hub.links_to(to), Instant::now()) {
                return Ok(());
            }
            if let Some(member) = view.iter().find(|member| member.addr == to && member.alive) {
                self.hub.suspects.contacted(member.node_id);
            }
        }
        self.hub.send(to, message.serialize_to_vec().into());
        Ok(())
    }

    async fn recv(&mut self) -> anyhow::Result<(SocketAddr, ChitchatMessage)> {
        let Self { hub, incoming, rejections, verified, .. } = self;
        let state = &hub.inner;
        let is_genuine = |announced: &DeltaEntry, before: Option<&str>| {
            let Some(own) = state.credentials() else { return false };
            let before = before.filter(|_| verified.lock().has(&own, &announced.id));
            let is_genuine = entry::is_genuine(
                &own,
                &announced.id,
                announced.version,
                &announced.text,
                before,
                (state.clock)(),
            );
            if is_genuine {
                verified.lock().incarnations.insert(announced.id.clone());
            }
            is_genuine
        };
        let rules = Rules { is_removed: &|node| state.is_banned(node), is_genuine: &is_genuine };
        let rejected = |addr, rejection| {
            count(&state.counters.gossip_rejected_total);
            rejections.log(addr, rejection);
        };
        incoming.next(&rules, rejected).await
    }
}
