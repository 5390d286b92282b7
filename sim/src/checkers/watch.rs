//! Runs the checkers that depend on the history of the simulated cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use shoal_model::TaskId;
use shoal_model::time_scale::TimeScale;

use super::engine_outages::EngineOutages;
use super::evictions::EvictionChecker;
use super::failure_detection::FailureDetectionChecker;
use super::leader_terms::{CUT_OFF, Cut, DONE, LATE_RESPONSE_WINDOW, LeaderTerms, is_cut_off, lost_quorum};
use super::policies::Policies;
use super::slots::Slots;
use super::waiting::{SCHEDULING_DEADLINE, Waiting};
use super::world_history::{Voters, WorldHistory, WorldSnapshot};

/// A manager that has been down this long does not count toward the quorum for removing a voter.
const GONE: Duration = Duration::from_secs(4);

#[derive(Default)]
pub struct Watch {
    history: WorldHistory,
    terms: LeaderTerms,
    verdicts: FailureDetectionChecker,
    evictions: EvictionChecker,
    engine_outages: EngineOutages,
    waiting: Waiting,
    slots: Slots,
    policies: Policies,
    /// Each manager's view of the voters.
    voters: BTreeMap<usize, Voters>,
    /// The voters of each leader at the last check.
    led: BTreeMap<usize, BTreeSet<usize>>,
}

impl Watch {
    #[must_use]
    pub fn new(time_scale: TimeScale) -> Self {
        Self {
            history: WorldHistory::new(time_scale),
            verdicts: FailureDetectionChecker::new(time_scale),
            evictions: EvictionChecker::new(time_scale),
            waiting: Waiting::new(time_scale),
            ..Self::default()
        }
    }

    /// Runs all checks. `running` lists the tasks with a running container on any host.
    pub fn observe(
        &mut self,
        snapshot: &WorldSnapshot<'_>,
        malicious_hosts: &[usize],
        running: &[TaskId],
    ) -> Vec<String> {
        self.history.observe(snapshot);
        self.history.record_attacks(malicious_hosts);
        let mut found = Vec::new();
        let mut leaders = Vec::new();
        let (mut managers, mut by_host) = (BTreeMap::new(), Vec::new());
        for (host, node) in snapshot.nodes.iter().filter(|(host, _)| **host <= snapshot.hosts) {
            let Some(raft) = node.raft() else {
                self.terms.forget(*host);
                self.voters.remove(host);
                self.led.remove(host);
                continue;
            };
            let leadership = raft.leadership().borrow().clone();
            found.extend(self.terms.observe(*host, leadership.term));
            let Some(state) = snapshot.states.get(host) else { continue };
            managers.insert(*host, (leadership.term, state.applied(), leadership.is_me));
            let voters = self.voters.entry(*host).or_default();
            voters.observe(node, state);
            let is_cut = |time| is_cut_off(*host, &voters.now, &self.history, time);
            let alone = is_cut(CUT_OFF);
            let cut = || Cut { healthy: self.history.healthy(*host, DONE), is_prolonged: alone };
            by_host.push((*host, leadership.term, is_cut(LATE_RESPONSE_WINDOW).then(cut)));
            self.slots.learn(state);
            found.extend(self.policies.observe(state));
            if leadership.is_me {
                leaders.push((leadership.term, *host, state, alone));
            }
        }
        found.extend(self.terms.caught_up(&managers));
        for (host, term, cut) in by_host {
            found.extend(self.terms.isolated(host, term, cut));
        }
        // If there are two leaders, the one with the lower term has been deposed and has not
        // noticed yet.
        leaders.sort_by_key(|(term, host, ..)| (*term, *host));
        for (_, host, _, alone) in &leaders {
            found.extend(self.leads(*host, *alone));
        }
        match leaders.last() {
            Some((term, host, state, _)) => {
                let (voters, hosts) = (&self.voters.entry(*host).or_default().now, snapshot.hosts);
                found.extend(self.verdicts.observe((*host, *term), voters, state, &self.history, hosts));
                found.extend(self.evictions.observe(*host, *term, state));
                if self.history.healthy(*host, SCHEDULING_DEADLINE) {
                    found.extend(self.waiting.observe(*host, *term, state));
                } else {
                    self.waiting.on_no_leader();
                }
            }
            None => {
                self.evictions.on_no_leader();
                self.waiting.on_no_leader();
                self.verdicts.on_no_leader();
            }
        }
        let state = leaders.last().map(|(_, _, state, _)| *state);
        found.extend(self.engine_outages.observe(
            snapshot,
            &self.history,
            !malicious_hosts.is_empty(),
            state,
            running,
        ));
        found.extend(self.slots.observe(running));
        found
    }

    /// Forgets the term of a removed voter whose stored vote was corrupted. The host's term starts
    /// over, which is harmless because the host no longer votes.
    pub fn forgets(&mut self, host: usize) {
        self.terms.forget(host);
    }

    /// Checks a host that claims leadership. `alone` means that it is partitioned from a majority
    /// of the voters.
    fn leads(&mut self, host: usize, alone: bool) -> Vec<String> {
        let mut found = Vec::new();
        let Some(voters) = self.voters.get(&host) else { return found };
        if alone && self.history.healthy(host, GONE) {
            let voters = &voters.now;
            found.push(format!(
                "h{host} is still leader of {voters:?}, long after losing contact with the majority"
            ));
        }
        // Removing a voter also requires a majority of the remaining voters.
        let remaining = &voters.next;
        if self.led.get(&host) != Some(remaining)
            && let Some(before) = self.led.insert(host, remaining.clone())
            && lost_quorum(&before, remaining, |voter| self.history.dead(voter, GONE))
        {
            found.push(format!(
                "h{host} removed a voter, but too few of {remaining:?} are alive; the voters were {before:?}"
            ));
        }
        found
    }
}
