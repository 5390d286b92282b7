//! Carries out the departures of nodes on the leader.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use shoal_control::departures::{Circumstances, Decision, decide, stop};
use shoal_model::{Backoff, DepartureId, sanitize_text};
use shoal_state::departures::Departure;
use shoal_state::plan::Step;
use shoal_state::store::Command;
use tokio::time::{Instant, sleep};

use super::term::while_leading;
use crate::clock::Clock;
use crate::volumes::VolumeCaller;

/// The time between two decisions for a departure that waits.
const INTERVAL: Duration = Duration::from_millis(250);
const RETRY: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(5));

pub(crate) struct Drainer {
    pub(crate) caller: Arc<VolumeCaller>,
    pub(crate) clock: Clock,
}

impl Drainer {
    pub(crate) async fn run(self) {
        while_leading(&self.caller.raft, |term| self.run_term(term)).await;
    }

    async fn run_term(&self, term: u64) {
        let mut applied = self.caller.raft.applied();
        let (mut started, mut running) = (BTreeSet::new(), FuturesUnordered::new());

        loop {
            applied.borrow_and_update();
            for departure in self.caller.raft.state().departures().iter().filter(|it| it.is_running()) {
                if started.insert(departure.id) {
                    running.push(Box::pin(self.carry_out(term, departure.id)));
                }
            }

            tokio::select! {
                biased;
                Some(id) = running.next() => { started.remove(&id); }
                changed = applied.changed() => if changed.is_err() {
                    return;
                }
            }
        }
    }

    /// Returns `id` once that departure no longer runs.
    async fn carry_out(&self, term: u64, id: DepartureId) -> DepartureId {
        let (mut waited_for, mut waiting_since) = (String::new(), Instant::now());
        let mut backoff = RETRY;

        while let Some((departure, decision)) = self.next_decision(id) {
            let step = match decision {
                Decision::Commit { step, preflight: None } => step,
                Decision::Commit { step, preflight: Some(checks) } => {
                    match self.caller.preflight(checks).await {
                        Ok(()) => step,
                        Err(error) => self.stopping(&departure, sanitize_text(&error.to_string())),
                    }
                }
                Decision::Wait { reason, limit } => {
                    if reason != waited_for {
                        (waited_for, waiting_since) = (reason.clone(), Instant::now());
                    }
                    if waiting_since.elapsed() < limit {
                        sleep(INTERVAL).await;
                        continue;
                    }
                    self.stopping(&departure, reason)
                }
            };

            let command =
                Command { term: Some(term), at: (self.clock)(), expects: step.expects, writes: step.writes };
            match self.caller.raft.propose(command).await {
                Ok(_) => {
                    backoff.reset();
                    waited_for.clear();
                }
                Err(error) => {
                    tracing::info!(%error, "failed to commit a step of a node's departure; retrying");
                    sleep(backoff.next_delay()).await;
                }
            }
        }
        id
    }

    fn next_decision(&self, id: DepartureId) -> Option<(Arc<Departure>, Decision)> {
        let (raft, leader) = (&self.caller.raft, self.caller.node);
        let state = raft.state();
        let departure = state.departures().get(id).filter(|it| it.is_running())?;

        let reachable = raft.reachable().into_iter().chain([leader]).collect();
        let circumstances = Circumstances { now: (self.clock)(), reachable, leader: Some(leader) };
        let decision = decide(&state, departure, &circumstances, &mut *self.caller.rng.lock());
        Some((Arc::clone(departure), decision))
    }

    fn stopping(&self, departure: &Departure, reason: String) -> Step {
        tracing::warn!(%reason, "stopped taking a node out of service");
        Step { expects: Vec::new(), writes: stop(&self.caller.raft.state(), departure, reason) }
    }
}
