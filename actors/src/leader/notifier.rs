//! Sends notifications. The leader fills the outboxes and delivers them, and every manager reports
//! the loss of the leader, which no outbox can.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use shoal_control::notify::{
    self, Attempt, Batch, Message, Notifier, Observation, Pace, is_wanted, notice, resolution,
};
use shoal_control::problems::{is_leader_loss_planned, problems, undecided_keys};
use shoal_model::problems::ProblemKind;
use shoal_model::time_scale::TimeScale;
use shoal_model::{Backoff, BoxFuture, NodeId, Timestamp, sanitize_text};
use shoal_net::runtime::task_scope::Scope;
use shoal_net::runtime::timer_slots;
use shoal_raft::RaftHandle;
use shoal_state::notifications::{
    Level, Notice, NotificationWrite, Outbox, OutboxChange, Subject, Target, labeled_service,
};
use shoal_state::store::{Command, State};
use tokio::time::{sleep, sleep_until, timeout};

use super::autoscaler::Destinations;
use super::term::while_leading;
use crate::clock::Clock;
use crate::logs::{ClusterLogs, last_lines};
use crate::metrics::Metrics;

const SEND_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of messages in flight. It exceeds the number of stored targets, which go first.
const SENDS_MAX: usize = 32;
/// Maximum number of events per message that get the last lines of their task.
const LOGS_MAX: usize = 3;
const QUORUM_RETRY: Backoff = Backoff::new(Duration::from_secs(2), Duration::from_secs(60));
/// Number of attempts to report the end of a quorum loss.
const QUORUM_ATTEMPTS_MAX: usize = 20;
const ERROR_CHARS_MAX: usize = 200;

/// Why a message was not delivered. It never contains the target's URL or secret.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SendError {
    #[error("the URL is invalid")]
    InvalidUrl,
    #[error("invalid value for the header {name}")]
    InvalidHeader { name: &'static str },
    #[error("invalid address {address:?}: {cause}")]
    InvalidAddress { address: String, cause: String },
    /// The request has failed, or the server has rejected it.
    #[error("{cause}")]
    Http { cause: String },
    /// The email could not be composed or submitted.
    #[error("{cause}")]
    Email { cause: String },
    #[error("no response within {} s", SEND_TIMEOUT.as_secs())]
    Timeout,
}

impl SendError {
    /// Returns the text for the state and the API. A server's part of it may be anything.
    pub(crate) fn summary(&self) -> String {
        format!("{:.ERROR_CHARS_MAX$}", sanitize_text(&self.to_string()))
    }
}

/// Delivers one message.
pub type SendMessage = Arc<
    dyn Fn(Arc<Target>, Message, Destinations) -> BoxFuture<'static, Result<(), SendError>> + Send + Sync,
>;

/// A message that is due.
struct Delivery {
    target: Arc<Target>,
    outbox: Arc<Outbox>,
    batch: Batch,
}

/// The end of a [`Delivery`].
struct Outcome {
    /// The target's name.
    target: String,
    attempt: Attempt,
}

/// The leader's memory for one term.
#[derive(Default)]
struct Term {
    notifier: Notifier,
    paces: BTreeMap<String, Pace>,
    /// The names of the targets to which a message is in flight.
    busy: BTreeSet<String>,
}

impl Term {
    /// Returns the messages that `sender` must send now, and marks their targets as busy.
    fn start_deliveries(&mut self, state: &State, sender: NodeId, now: Timestamp) -> Vec<Delivery> {
        let outboxes = &state.notifications().outboxes;
        self.paces.retain(|name, _| outboxes.contains_key(name));

        let mut deliveries = Vec::new();
        if outboxes.is_empty() {
            return deliveries;
        }

        for target in notify::targets(state) {
            let Some(outbox) = outboxes.get(&target.name) else { continue };
            let is_due = self.paces.entry(target.name.clone()).or_default().is_due(&target, outbox, now);
            // The number of labels has no limit, and their targets must not delay the others.
            let has_room = self.busy.len() < SENDS_MAX || labeled_service(&target.name).is_none();

            if is_due && has_room && self.busy.insert(target.name.clone()) {
                let batch = Batch::next(state, &target, outbox, sender, &self.notifier);
                deliveries.push(Delivery { target, outbox: Arc::clone(outbox), batch });
            }
        }

        deliveries
    }

    fn finish_delivery(&mut self, Outcome { target, attempt }: Outcome, now: Timestamp) {
        self.busy.remove(&target);
        self.paces.entry(target).or_default().record(attempt, now);
    }
}

pub(crate) struct Notifications {
    pub(crate) node: NodeId,
    pub(crate) raft: RaftHandle,
    pub(crate) clock: Clock,
    pub(crate) node_metrics: Arc<Metrics>,
    pub(crate) logs: Arc<ClusterLogs>,
    pub(crate) send: SendMessage,
    pub(crate) time_scale: TimeScale,
}

impl Notifications {
    pub(crate) fn start(self: &Arc<Self>, scope: &Scope) {
        let this = Arc::clone(self);
        scope.spawn(async move { while_leading(&this.raft, |term| this.lead(term)).await });
        scope.spawn(Arc::clone(self).watch_quorum(scope.clone()));
    }

    /// Sends a test message to a target, which need not be stored.
    pub(crate) async fn test(&self, target: Arc<Target>) -> Result<(), SendError> {
        let text = format!("this is a test of the notification target {}", target.name);
        let test = notice(String::new(), Level::Info, Subject::Cluster, &text, (self.clock)());
        self.send_direct(&target, None, &[test]).await
    }

    async fn lead(&self, term: u64) {
        let mut memory = Term::default();
        let mut sending = FuturesUnordered::new();

        loop {
            let now = (self.clock)();
            let state = self.raft.state();
            let writes = memory.notifier.decide(&state, || self.observe(&state, now), now);
            join_all(writes.into_iter().map(|write| self.commit(term, write))).await;

            for delivery in memory.start_deliveries(&self.raft.state(), self.node, now) {
                sending.push(self.deliver(term, delivery));
            }

            let next = timer_slots::next_second(self.time_scale);
            loop {
                tokio::select! {
                    biased;
                    Some(outcome) = sending.next() => memory.finish_delivery(outcome, (self.clock)()),
                    () = sleep_until(next) => break,
                }
            }
        }
    }

    fn observe(&self, state: &State, now: Timestamp) -> Observation {
        let cache = self.node_metrics.cache(now);
        let own = Some(self.node);
        Observation {
            problems: problems(state, own, &cache, own, now),
            undecided_keys: undecided_keys(state, &cache),
        }
    }

    async fn commit(&self, term: u64, write: NotificationWrite) -> bool {
        let command =
            Command { term: Some(term), at: (self.clock)(), expects: Vec::new(), writes: vec![write.into()] };
        let result = self.raft.propose(command).await;
        result.inspect_err(|error| tracing::debug!(%error, "failed to update an outbox")).is_ok()
    }

    /// Sends a message, and commits the result.
    async fn deliver(&self, term: u64, Delivery { target, outbox, batch }: Delivery) -> Outcome {
        let delivered = Attempt::Delivered { has_infrastructure: batch.has_infrastructure() };
        let Batch { mut message, last } = batch;

        // A filter may have rejected the previous attempt because of what a container has printed.
        if outbox.error.is_none() {
            self.add_logs(&mut message).await;
        }

        // If this process was suspended or cut off, another leader may have sent the message.
        if !self.raft.confirm_leadership(term).await {
            return Outcome { target: target.name.clone(), attempt: Attempt::Failed };
        }

        let attempt = match self.send(&target, message).await {
            Ok(()) => {
                let is_committed =
                    self.commit(term, outbox.write(&target.name, OutboxChange::Delivered(last))).await;
                if is_committed { delivered } else { Attempt::Failed }
            }
            Err(error) => {
                let error = error.summary();
                if outbox.error.as_ref() != Some(&error) {
                    tracing::warn!(name = target.name, error, "failed to send a notification; retrying");
                    self.commit(term, outbox.write(&target.name, OutboxChange::Failed(error))).await;
                }
                Attempt::Failed
            }
        };

        Outcome { target: target.name.clone(), attempt }
    }

    /// Adds the last lines of the failed tasks to the first events that have one.
    async fn add_logs(&self, message: &mut Message) {
        let state = &self.raft.state();

        let mut reads = Vec::new();
        for item in &mut message.items {
            let Some(task) = item.notice.task.filter(|_| reads.len() < LOGS_MAX) else { continue };
            reads.push(async move {
                item.log = last_lines(task, |query| self.logs.search(state.clone(), query)).await;
            });
        }

        join_all(reads).await;
    }

    async fn send(&self, target: &Arc<Target>, message: Message) -> Result<(), SendError> {
        // Only administrators add targets, but a deployer may have set a label.
        let is_label = labeled_service(&target.name).is_some();
        let destinations = if is_label { Destinations::of(&self.raft.state()) } else { Destinations::Any };

        let sending = (self.send)(Arc::clone(target), message, destinations);
        timeout(SEND_TIMEOUT, sending).await.unwrap_or(Err(SendError::Timeout))
    }

    async fn send_direct(
        &self,
        target: &Arc<Target>,
        kind: Option<ProblemKind>,
        notices: &[Notice],
    ) -> Result<(), SendError> {
        let message = Message::direct(&self.raft.state(), target, self.node, kind, notices);
        self.send(target, message).await
    }

    /// Waits until this manager knows a leader, or knows none. Never returns after Raft has stopped.
    async fn until_leader(&self, is_known: bool) {
        if self.raft.leadership().wait_for(|now| now.leader.is_some() == is_known).await.is_err() {
            std::future::pending::<()>().await;
        }
    }

    async fn watch_quorum(self: Arc<Self>, scope: Scope) {
        let delay = self.time_scale.of(ProblemKind::NoLeader.declaration().delay);

        loop {
            self.until_leader(false).await;
            let at = (self.clock)();
            if timeout(delay, self.until_leader(true)).await.is_ok() {
                continue;
            }

            let state = self.raft.state();
            if is_leader_loss_planned(&state, self.node, (self.clock)()) {
                continue;
            }

            let text = format!(
                "manager {} has no contact with a majority of the managers: tasks keep running, but if the \
                 quorum is lost, nothing is changed or replaced",
                state.node(self.node).map(|node| node.name()).unwrap_or_default()
            );
            let lost = notice(format!("{}-quorum", self.node), Level::Critical, Subject::Cluster, &text, at);

            for target in state.notifications().targets.values() {
                if is_wanted(target, lost.level, &lost.subject) {
                    scope.spawn(Arc::clone(&self).report_quorum(Arc::clone(target), lost.clone()));
                }
            }

            self.until_leader(true).await;
        }
    }

    /// Sends the loss of the quorum until the target accepts it, and then its resolution.
    async fn report_quorum(self: Arc<Self>, target: Arc<Target>, lost: Notice) {
        let kind = Some(ProblemKind::NoLeader);
        let mut unsent = vec![lost.clone()];
        let mut backoff = QUORUM_RETRY;

        loop {
            if self.send_direct(&target, kind, &unsent).await.is_ok() {
                unsent.clear();
                self.until_leader(true).await;
                break;
            }
            if timeout(backoff.next_delay(), self.until_leader(true)).await.is_ok() {
                break;
            }
        }

        unsent.push(resolution(&lost, (self.clock)()));
        backoff.reset();

        for _ in 0..QUORUM_ATTEMPTS_MAX {
            let Err(error) = self.send_direct(&target, kind, &unsent).await else { return };
            tracing::warn!(name = target.name, error = error.summary(), "failed to send a notification");
            sleep(backoff.next_delay()).await;
        }
    }
}
