//! The generic actor for leader-only reconcilers. It watches the state, runs the reconciler,
//! proposes its plan and sets its timer. The decision logic is in `shoal-control`.

use std::collections::VecDeque;
use std::time::Duration;

use actix::prelude::*;
use futures_util::StreamExt as _;
use rand::Rng;
use rand_chacha::ChaCha12Rng;
use shoal_faults::{Bug, is_injected};
use shoal_model::{Backoff, Timestamp};
use shoal_state::plan::{Plan, Step};
use shoal_state::store::{Command, Event, State};
use tokio::sync::broadcast;

use crate::clock::Clock;
use crate::metrics::definitions::LeaderMetrics;
use shoal_raft::{ProposeError, RaftHandle};

/// Steps without preconditions are batched into one command until the command has this many writes
/// or would exceed `COMMAND_BYTES`.
const COMMAND_WRITES_MAX: usize = 512;
const COMMAND_BYTES: usize = 256 << 10;
/// Maximum number of concurrent proposals.
const COMMANDS_IN_FLIGHT_MAX: usize = 64;
/// Backoff before reconciling again from fresh state after a failed proposal.
const RETRY: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(2));
/// Maximum time between reconciliations, even if nothing changes.
const WAKE_AFTER_MAX: Duration = Duration::from_secs(30);

/// A control loop that runs only on the leader.
pub trait Reconciler: Sized + Unpin + 'static {
    /// Name used in logs and metrics.
    const NAME: &'static str;
    /// The handles through which the reconciler reads something other than the state.
    type Inputs: Unpin;
    /// Builds the reconciler without any history. `since` is the start of the leader's term.
    fn from_state(state: &State, since: Timestamp, inputs: &Self::Inputs) -> Self;
    /// Processes a committed change.
    fn observe(&mut self, state: &State, event: &Event);
    /// Returns the plan to execute now.
    fn decide(&mut self, state: &State, now: Timestamp, rng: &mut dyn Rng) -> Plan;
}

struct Leading<D> {
    term: u64,
    since: Timestamp,
    reconciler: D,
    busy: bool,
    timer: Option<SpawnHandle>,
    proposing: Option<SpawnHandle>,
    failures: u32,
    generation: u64,
}

/// Runs a [`Reconciler`]. It is idle until it receives `SetLeading` with a term.
pub struct LeaderActor<D: Reconciler> {
    raft: RaftHandle,
    clock: Clock,
    rng: ChaCha12Rng,
    metrics: LeaderMetrics,
    inputs: D::Inputs,
    leading: Option<Leading<D>>,
    generation: u64,
}

impl<D: Reconciler> LeaderActor<D> {
    #[must_use]
    pub fn new(
        raft: RaftHandle,
        clock: Clock,
        rng: ChaCha12Rng,
        metrics: LeaderMetrics,
        inputs: D::Inputs,
    ) -> Self {
        Self { raft, clock, rng, metrics, inputs, leading: None, generation: 0 }
    }

    fn rebuild(&mut self) {
        if let Some(leading) = &mut self.leading {
            leading.reconciler = D::from_state(&self.raft.state(), leading.since, &self.inputs);
        }
    }

    fn reconcile(&mut self, ctx: &mut Context<Self>) {
        let Some(leading) = &mut self.leading else { return };
        if leading.busy {
            return;
        }
        if let Some(timer) = leading.timer.take() {
            ctx.cancel_future(timer);
        }
        let now = (self.clock)();
        let state = self.raft.state();
        let started_at = tokio::time::Instant::now();
        let plan = leading.reconciler.decide(&state, now, &mut self.rng);
        self.metrics.decided(started_at.elapsed(), &plan);
        for reason in &plan.reasons {
            tracing::debug!(reconciler = D::NAME, reason, "reconciler made a decision");
        }
        if plan.is_empty() {
            let after = plan.wake_at.map_or(WAKE_AFTER_MAX, |at| at.since(now)).min(WAKE_AFTER_MAX);
            leading.timer = Some(ctx.run_later(after.max(Duration::from_millis(1)), |actor, ctx| {
                if let Some(leading) = &mut actor.leading {
                    leading.timer = None;
                }
                actor.reconcile(ctx);
            }));
            return;
        }
        leading.busy = !is_injected(Bug::PlansWhileProposing);
        let generation = leading.generation;
        let commands = commands(plan.steps, leading.term, now);
        let raft = self.raft.clone();
        let work = async move { propose_all(&raft, commands).await };
        let proposing = ctx.spawn(
            work.into_actor(self).map(move |failed, actor, ctx| actor.proposed(generation, failed, ctx)),
        );
        if let Some(leading) = &mut self.leading {
            leading.proposing = Some(proposing);
        }
    }

    fn proposed(&mut self, generation: u64, failed: Option<String>, ctx: &mut Context<Self>) {
        let Some(leading) = self.leading.as_mut().filter(|l| l.generation == generation) else { return };
        let Some(error) = failed else {
            leading.busy = false;
            leading.failures = 0;
            return self.reconcile(ctx);
        };
        // Stay busy until the retry, because the reconciler's tables may no longer match the state.
        leading.failures = leading.failures.saturating_add(1);
        let after = RETRY.delay_after(leading.failures);
        tracing::debug!(reconciler = D::NAME, error, ?after, "proposal failed; retrying reconciliation");
        self.metrics.failed();
        ctx.run_later(after, move |actor, ctx| actor.catch_up(generation, ctx));
    }

    /// Commits an empty command as a barrier and reconciles again once the barrier is applied. A
    /// timed-out proposal from this term may still commit. A plan made before that commit would
    /// repeat the same decision. Once the barrier is applied, that proposal has either been
    /// committed or never will be.
    fn catch_up(&mut self, generation: u64, ctx: &mut Context<Self>) {
        let Some(leading) = self.leading.as_ref().filter(|l| l.generation == generation) else { return };
        let barrier = Command { term: Some(leading.term), at: (self.clock)(), ..Command::default() };
        let raft = self.raft.clone();
        let work = async move { raft.propose(barrier).await };
        let proposing = ctx.spawn(work.into_actor(self).map(move |result, actor, ctx| {
            let Some(leading) = actor.leading.as_mut().filter(|l| l.generation == generation) else { return };
            if let Err(error) = result {
                return actor.proposed(generation, Some(error.to_string()), ctx);
            }
            leading.busy = false;
            if !is_injected(Bug::RejectedPlacementNotRetried) {
                actor.rebuild();
            }
            actor.reconcile(ctx);
        }));
        if let Some(leading) = &mut self.leading {
            leading.proposing = Some(proposing);
        }
    }

    /// Cancels this term's timer and proposals.
    fn step_down(&mut self, ctx: &mut Context<Self>) {
        let Some(old) = self.leading.take() else { return };
        let proposing = old.proposing.filter(|_| !is_injected(Bug::StaleTermAccepted));
        for handle in [old.timer, proposing].into_iter().flatten() {
            ctx.cancel_future(handle);
        }
    }
}

/// Batches steps without preconditions into commands. A step with preconditions gets its own
/// command, so that its rejection does not affect the other steps.
fn commands(steps: Vec<Step>, term: u64, at: Timestamp) -> VecDeque<Command> {
    let mut commands: VecDeque<Command> = VecDeque::new();
    // The command being filled, and its size in bytes.
    let mut open: Option<(Command, usize)> = None;
    let term = (!is_injected(Bug::DeposedLeaderKeepsRunning)).then_some(term);
    let fresh = || Command { term, at, ..Command::default() };
    for step in steps {
        // A write of unbounded size gets a command to itself.
        let more: usize = step.writes.iter().map(|write| write.bytes_max().unwrap_or(COMMAND_BYTES)).sum();
        let is_full = |(command, bytes): &(Command, usize)| {
            command.writes.len() >= COMMAND_WRITES_MAX || bytes + more > COMMAND_BYTES
        };
        if !step.expects.is_empty() || open.as_ref().is_some_and(is_full) {
            commands.extend(open.take().map(|(command, _)| command));
        }
        if step.expects.is_empty() {
            let (command, bytes) = open.get_or_insert_with(|| (fresh(), 0));
            command.writes.extend(step.writes);
            *bytes += more;
        } else {
            commands.push_back(Command { expects: step.expects, writes: step.writes, ..fresh() });
        }
    }
    commands.extend(open.map(|(command, _)| command));
    commands
}

async fn propose_all(raft: &RaftHandle, commands: VecDeque<Command>) -> Option<String> {
    let results = futures_util::stream::iter(commands)
        .map(|command| raft.propose(command))
        .buffered(COMMANDS_IN_FLIGHT_MAX)
        .filter_map(|result| std::future::ready(result.err()));
    let mut results = std::pin::pin!(results);
    let mut failed = None;
    while let Some(error) = results.next().await {
        if matches!(error, ProposeError::TooLarge { .. }) {
            // A retry would be just as large, so log an error for the operator.
            tracing::error!(%error, "failed to commit reconciler decision");
        }
        failed.get_or_insert_with(|| error.to_string());
    }
    failed
}

impl<D: Reconciler> Actor for LeaderActor<D> {
    type Context = Context<Self>;
}

/// Notifies the actor that this node leads the given term, or no longer leads (`None`).
#[derive(Debug, Clone, Copy, Message)]
#[rtype(result = "()")]
pub struct SetLeading(pub Option<u64>);

impl<D: Reconciler> Handler<SetLeading> for LeaderActor<D> {
    type Result = ();

    fn handle(&mut self, SetLeading(term): SetLeading, ctx: &mut Context<Self>) {
        self.step_down(ctx);
        let Some(term) = term else { return };
        tracing::info!(reconciler = D::NAME, term, "reconciler started on the new leader");
        self.generation += 1;
        let since = (self.clock)();
        self.leading = Some(Leading {
            term,
            since,
            reconciler: D::from_state(&self.raft.state(), since, &self.inputs),
            busy: true,
            timer: None,
            proposing: None,
            failures: 0,
            generation: self.generation,
        });
        self.catch_up(self.generation, ctx);
    }
}

/// Stops the actor permanently.
#[derive(Debug, Clone, Copy, Message)]
#[rtype(result = "()")]
pub struct StopActor;

impl<D: Reconciler> Handler<StopActor> for LeaderActor<D> {
    type Result = ();

    fn handle(&mut self, _: StopActor, ctx: &mut Context<Self>) {
        self.step_down(ctx);
        ctx.stop();
    }
}

#[derive(Debug, Clone, Message)]
#[rtype(result = "()")]
pub enum Committed {
    Events(std::sync::Arc<[Event]>),
    /// Events were missed, so the state must be read again.
    Missed,
}

impl<D: Reconciler> Handler<Committed> for LeaderActor<D> {
    type Result = ();

    fn handle(&mut self, committed: Committed, ctx: &mut Context<Self>) {
        let Some(leading) = &mut self.leading else { return };
        match committed {
            Committed::Events(events) => {
                let state = self.raft.state();
                for event in events.iter() {
                    leading.reconciler.observe(&state, event);
                }
            }
            Committed::Missed => self.rebuild(),
        }
        self.reconcile(ctx);
    }
}

/// Forwards committed events to an actor until the actor or Raft stops.
pub async fn feed<A>(mut events: broadcast::Receiver<std::sync::Arc<[Event]>>, actor: Addr<A>)
where
    A: Actor<Context = Context<A>> + Handler<Committed>,
{
    loop {
        let message = match events.recv().await {
            // An empty batch signals that a snapshot was installed.
            Ok(batch) if batch.is_empty() => Committed::Missed,
            Ok(batch) => Committed::Events(batch),
            Err(broadcast::error::RecvError::Lagged(_)) => Committed::Missed,
            Err(broadcast::error::RecvError::Closed) => return,
        };
        if actor.send(message).await.is_err() {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use shoal_model::{ObjectId, TaskId};
    use shoal_state::store::{Expect, Write};

    use super::*;

    #[test]
    fn steps_with_preconditions_are_not_batched() {
        let free = || Step { expects: vec![], writes: vec![Write::TaskRemove(TaskId::from_u128(1))] };
        let tied = Step { expects: vec![Expect::Exists(ObjectId::Cluster)], ..free() };
        let commands = commands(vec![free(), free(), tied, free()], 3, Timestamp(1));
        assert_eq!(
            commands.iter().map(|c| (c.expects.len(), c.writes.len())).collect::<Vec<_>>(),
            [(0, 2), (1, 1), (0, 1)]
        );
        assert!(commands.iter().all(|c| c.term == Some(3)));
    }
}
