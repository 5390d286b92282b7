//! Sends notifications. The leader fills the outboxes and delivers them, and every manager reports
//! the loss of the leader, which no outbox can.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use shoal_control::notify::{self, ANNOUNCE_AFTER, Message, Notifier, Pace, is_wanted, notice, resolution};
use shoal_control::problems::problems;
use shoal_model::time_scale::TimeScale;
use shoal_model::{Backoff, BoxFuture, NodeId};
use shoal_net::runtime::task_scope::Scope;
use shoal_net::runtime::timer_slots;
use shoal_raft::RaftHandle;
use shoal_state::notifications::{
    Level, Notice, NotificationWrite, Outbox, OutboxChange, SERVICE_TARGET, Subject, Target,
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

/// Delivers one message. The error must not contain the target's URL or secret.
pub type SendMessage =
    Arc<dyn Fn(Arc<Target>, Message, Destinations) -> BoxFuture<'static, Result<(), String>> + Send + Sync>;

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
    pub(crate) async fn test(&self, target: Arc<Target>) -> Result<(), String> {
        let text = format!("this is a test of the notification target {}", target.name);
        let test = notice(String::new(), Level::Info, Subject::Cluster, &text, (self.clock)());
        self.send_direct(&target, &[test]).await
    }

    async fn lead(&self, term: u64) {
        let (mut notifier, mut paces) = (Notifier::default(), BTreeMap::<String, Pace>::new());
        let (mut sending, mut busy) = (FuturesUnordered::new(), BTreeSet::new());
        loop {
            let (state, now) = (self.raft.state(), (self.clock)());
            let own = Some(self.node);
            let find = || problems(&state, own, &self.node_metrics.cache(now), own, now);
            join_all(notifier.decide(&state, find, now).into_iter().map(|write| self.commit(term, write)))
                .await;
            let state = self.raft.state();
            let outboxes = &state.notifications().outboxes;
            paces.retain(|name, _| outboxes.contains_key(name));
            for target in if outboxes.is_empty() { Vec::new() } else { notify::targets(&state) } {
                let Some(outbox) = outboxes.get(&target.name) else { continue };
                let is_due = paces.entry(target.name.clone()).or_default().is_due(&target, outbox, now);
                // The number of labels has no limit, and their targets must not delay the others.
                let has_room = busy.len() < SENDS_MAX || !target.name.starts_with(SERVICE_TARGET);
                if is_due && has_room && busy.insert(target.name.clone()) {
                    sending.push(self.deliver(term, state.clone(), target, Arc::clone(outbox)));
                }
            }
            let next = timer_slots::next_second(self.time_scale);
            loop {
                tokio::select! {
                    biased;
                    Some((name, is_success)) = sending.next() => {
                        busy.remove(&name);
                        paces.entry(name).or_default().record(is_success, (self.clock)());
                    }
                    () = sleep_until(next) => break,
                }
            }
        }
    }

    async fn commit(&self, term: u64, write: NotificationWrite) -> bool {
        let command =
            Command { term: Some(term), at: (self.clock)(), expects: Vec::new(), writes: vec![write.into()] };
        let result = self.raft.propose(command).await;
        result.inspect_err(|error| tracing::debug!(%error, "failed to update an outbox")).is_ok()
    }

    /// Sends the next message of an outbox. Returns the target's name, and whether it has succeeded.
    async fn deliver(
        &self,
        term: u64,
        state: State,
        target: Arc<Target>,
        outbox: Arc<Outbox>,
    ) -> (String, bool) {
        let (mut message, last) = Message::next(&state, &target, self.node, &outbox);
        let failures = message.items.iter_mut().filter_map(|item| Some((item.notice.task?, &mut item.log)));
        let mut reads = Vec::new();
        // A filter may have rejected the previous attempt because of what a container has printed.
        for (task, log) in failures.take(if outbox.error.is_some() { 0 } else { LOGS_MAX }) {
            let state = &state;
            reads.push(async move {
                *log = last_lines(task, |query| self.logs.search(state.clone(), query)).await
            });
        }
        join_all(reads).await;
        let write = |change| NotificationWrite::Outbox(target.name.clone(), outbox.id, change);
        let is_success = match self.send(&target, message).await {
            Ok(()) => self.commit(term, write(OutboxChange::Delivered(last))).await,
            Err(error) if outbox.error.as_ref() == Some(&error) => false,
            Err(error) => {
                tracing::warn!(name = target.name, error, "failed to send a notification; retrying");
                self.commit(term, write(OutboxChange::Failed(error))).await;
                false
            }
        };
        (target.name.clone(), is_success)
    }

    async fn send(&self, target: &Arc<Target>, message: Message) -> Result<(), String> {
        // Only administrators add targets, but a deployer may have set a label.
        let is_label = target.name.starts_with(SERVICE_TARGET);
        let destinations = if is_label { Destinations::of(&self.raft.state()) } else { Destinations::Any };
        let sent = timeout(SEND_TIMEOUT, (self.send)(Arc::clone(target), message, destinations)).await;
        let sent = sent.unwrap_or_else(|_| Err(format!("no response within {} s", SEND_TIMEOUT.as_secs())));
        sent.map_err(|error| format!("{:.ERROR_CHARS_MAX$}", shoal_model::sanitize_text(&error)))
    }

    async fn send_direct(&self, target: &Arc<Target>, notices: &[Notice]) -> Result<(), String> {
        let message = Message::direct(&self.raft.state(), target, self.node, notices);
        self.send(target, message).await
    }

    /// Waits until this manager knows a leader, or knows none. Never returns after Raft has stopped.
    async fn until_leader(&self, is_known: bool) {
        if self.raft.leadership().wait_for(|now| now.leader.is_some() == is_known).await.is_err() {
            std::future::pending::<()>().await;
        }
    }

    async fn watch_quorum(self: Arc<Self>, scope: Scope) {
        loop {
            self.until_leader(false).await;
            let at = (self.clock)();
            if timeout(self.time_scale.of(ANNOUNCE_AFTER), self.until_leader(true)).await.is_ok() {
                continue;
            }
            let state = self.raft.state();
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

    async fn report_quorum(self: Arc<Self>, target: Arc<Target>, lost: Notice) {
        let (mut unsent, mut backoff) = (vec![lost.clone()], QUORUM_RETRY);
        loop {
            if self.send_direct(&target, &unsent).await.is_ok() {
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
            let Err(error) = self.send_direct(&target, &unsent).await else { return };
            tracing::warn!(name = target.name, error, "failed to send a notification");
            sleep(backoff.next_delay()).await;
        }
    }
}
