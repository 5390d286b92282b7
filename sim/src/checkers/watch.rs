//! All checkers that need the history of the simulated cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use shoal_core::model::TaskId;
use shoal_core::time_scale::TimeScale;

use super::duties::Duties;
use super::engine_outages::EngineOutages;
use super::leader_terms::{ANSWERED, CUT_OFF, Cut, DONE, LeaderTerms, is_cut_off, lost_quorum};
use super::policies::Policies;
use super::slots::Slots;
use super::verdicts::Verdicts;
use super::waiting::{PLACED_AFTER, Waiting};
use super::world_history::{Voters, WorldHistory, WorldSnapshot};

/// A manager that has been down for so long does not count when a voter is removed.
const GONE: Duration = Duration::from_secs(4);

#[derive(Default)]
pub struct Watch {
    history: WorldHistory,
    terms: LeaderTerms,
    verdicts: Verdicts,
    duties: Duties,
    engine_outages: EngineOutages,
    waiting: Waiting,
    slots: Slots,
    policies: Policies,
    /// Voters as each manager knows them.
    voters: BTreeMap<usize, Voters>,
    /// The voters of each leader at the last check.
    led: BTreeMap<usize, BTreeSet<usize>>,
}

impl Watch {
    #[must_use]
    pub fn new(time_scale: TimeScale) -> Self {
        Self {
            history: WorldHistory::new(time_scale),
            verdicts: Verdicts::new(time_scale),
            duties: Duties::new(time_scale),
            waiting: Waiting::new(time_scale),
            ..Self::default()
        }
    }

    /// Check the cluster; `running`: the tasks whose containers run, on any host.
    pub fn look(&mut self, snapshot: &WorldSnapshot<'_>, running: &[TaskId]) -> Vec<String> {
        self.history.look(snapshot);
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
            found.extend(self.terms.look(*host, leadership.term));
            let Some(state) = snapshot.states.get(host) else { continue };
            managers.insert(*host, (leadership.term, state.applied(), leadership.is_me));
            let voters = self.voters.entry(*host).or_default();
            voters.look(node, state);
            let is_cut = |time| is_cut_off(*host, &voters.now, &self.history, time);
            let alone = is_cut(CUT_OFF);
            let cut = || Cut { well: self.history.well(*host, DONE), for_long: alone };
            by_host.push((*host, leadership.term, is_cut(ANSWERED).then(cut)));
            self.slots.learn(state);
            found.extend(self.policies.look(state));
            if leadership.is_me {
                leaders.push((leadership.term, *host, state, alone));
            }
        }
        found.extend(self.terms.caught_up(&managers));
        for (host, term, cut) in by_host {
            found.extend(self.terms.isolated(host, term, cut));
        }
        // Of two leaders the one of the older term was replaced, and does not know it yet.
        leaders.sort_by_key(|(term, host, ..)| (*term, *host));
        for (_, host, _, alone) in &leaders {
            found.extend(self.leads(*host, *alone));
        }
        match leaders.last() {
            Some((term, host, state, _)) => {
                found.extend(self.verdicts.look((*host, *term), state, &self.history, snapshot.hosts));
                found.extend(self.duties.look(*host, *term, state));
                if self.history.well(*host, PLACED_AFTER) {
                    found.extend(self.waiting.look(*host, *term, state));
                } else {
                    self.waiting.nobody_leads();
                }
            }
            None => {
                self.duties.nobody_leads();
                self.waiting.nobody_leads();
                self.verdicts.nobody_leads();
            }
        }
        let state = leaders.last().map(|(_, _, state, _)| *state);
        found.extend(self.engine_outages.look(snapshot, &self.history, state, running));
        found.extend(self.slots.look(running));
        found
    }

    /// The retained vote of a removed voter is damaged: its term begins anew, and it votes for nobody.
    pub fn forgets(&mut self, host: usize) {
        self.terms.forget(host);
    }

    /// Check a host that believes to lead; `alone`: it is cut off from a majority of the voters.
    fn leads(&mut self, host: usize, alone: bool) -> Vec<String> {
        let mut found = Vec::new();
        let Some(voters) = self.voters.get(&host) else { return found };
        if alone && self.history.well(host, GONE) {
            let voters = &voters.now;
            found.push(format!("h{host} leads {voters:?}, and has heard no majority of them for long"));
        }
        // The removal of a voter needs a majority of the remaining ones, too.
        let remaining = &voters.next;
        if self.led.get(&host) != Some(remaining)
            && let Some(before) = self.led.insert(host, remaining.clone())
            && lost_quorum(&before, remaining, |voter| self.history.dead(voter, GONE))
        {
            found.push(format!(
                "h{host} took a seat: of {remaining:?} too few are there, before it was {before:?}"
            ));
        }
        found
    }
}
