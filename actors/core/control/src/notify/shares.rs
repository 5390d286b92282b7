//! Divides an outbox among the owners of its events.
//!
//! A full queue drops its oldest action, or else its oldest event, regardless of the owner. The
//! leader therefore defers events that would displace an event of the cluster or a node. It finds
//! the same problems again every second, so they follow once a message has freed capacity.

use std::collections::BTreeMap;

use shoal_model::problems::Problem;
use shoal_state::notifications::{Level, Notice, Outbox, QUEUE_MAX};
use shoal_state::store::State;

use super::owner::Owner;
use super::urgency;

/// Maximum number of unresolved warnings per target, for the infrastructure and for all other
/// owners together. Critical problems have twice the room, so that no flood of warnings hides them.
pub(super) const OPEN_MAX: usize = 200;
/// The part of a queue that the problems of services and containers may fill.
const QUEUED_MAX: usize = QUEUE_MAX / 2;
/// The room beyond these limits for owners that have fewer than [`FEW`] events.
const RESERVE: usize = 20;
const FEW: usize = 4;
/// Maximum number of undelivered events that one node reports about itself. They are never summarized,
/// so more would let a compromised worker fill the messages that precede the loss of another node.
const REPORTED_MAX: usize = 3;

/// Counts events by their owner.
#[derive(Default)]
struct Usage<'a> {
    by_owner: BTreeMap<Owner<'a>, usize>,
    total: usize,
}

impl<'a> Usage<'a> {
    fn add(&mut self, owner: Owner<'a>) {
        *self.by_owner.entry(owner).or_default() += 1;
        self.total += 1;
    }

    fn of(&self, owner: Owner<'a>) -> usize {
        self.by_owner.get(&owner).copied().unwrap_or_default()
    }

    /// Returns the number of events of services and containers.
    fn of_workloads(&self) -> usize {
        self.total - self.of(Owner::Infrastructure)
    }

    fn has_room(&self, owner: Owner<'a>, limit: usize) -> bool {
        match owner {
            Owner::Infrastructure => self.of(owner) < limit,
            _ if self.of(owner) < FEW => self.of_workloads() < limit + RESERVE,
            _ => self.of_workloads() < limit,
        }
    }
}

/// The occupancy of an outbox.
#[derive(Default)]
struct Shares<'a> {
    /// The unresolved problems.
    open: Usage<'a>,
    /// The undelivered problems and resolutions.
    problems: Usage<'a>,
    /// The undelivered actions.
    actions: Usage<'a>,
    /// The number of undelivered events that each node has reported, by its ID. A node chooses its name.
    reported: BTreeMap<String, usize>,
}

impl<'a> Shares<'a> {
    fn count_queued(&mut self, owner: Owner<'a>, notice: &Notice) {
        if let Some(node) = Problem::reporter_in(&notice.key) {
            *self.reported.entry(node.to_owned()).or_default() += 1;
        }

        if notice.level == Level::Info { self.actions.add(owner) } else { self.problems.add(owner) }
    }

    fn is_reporter_at_limit(&self, notice: &Notice) -> bool {
        let queued = Problem::reporter_in(&notice.key).and_then(|node| self.reported.get(node));
        queued.is_some_and(|count| *count >= REPORTED_MAX)
    }

    fn can_open(&self, owner: Owner<'a>, level: Level) -> bool {
        self.open.has_room(owner, if level == Level::Critical { 2 * OPEN_MAX } else { OPEN_MAX })
    }

    fn can_queue(&self, owner: Owner<'a>, level: Level) -> bool {
        if owner == Owner::Infrastructure {
            // Its events may displace each other, but not because others take up the room.
            return level == Level::Info
                || self.problems.total < QUEUE_MAX
                || self.problems.of_workloads() == 0;
        }

        let has_node_action = self.actions.of(Owner::Infrastructure) > 0;
        if has_node_action && self.problems.total + self.actions.total >= QUEUED_MAX + RESERVE {
            return false;
        }

        level == Level::Info || self.problems.total < QUEUE_MAX && self.problems.has_room(owner, QUEUED_MAX)
    }
}

/// Returns the `candidates` for which the outbox has room. Those of the cluster and its nodes come
/// first, and within each group the most urgent ones.
pub(super) fn admit(state: &State, outbox: &Outbox, mut candidates: Vec<Notice>) -> Vec<Notice> {
    if candidates.is_empty() {
        return candidates;
    }

    let owner_of = |notice: &Notice| Owner::of(state, &notice.subject);
    let mut shares = Shares::default();
    for notice in outbox.open.values() {
        shares.open.add(owner_of(notice));
    }
    for notice in outbox.queue.values() {
        shares.count_queued(owner_of(notice), notice);
    }

    candidates
        .sort_by_cached_key(|notice| (owner_of(notice) != Owner::Infrastructure, urgency(notice.level)));

    let mut admitted = Vec::new();
    for notice in candidates {
        if shares.is_reporter_at_limit(&notice) {
            continue;
        }

        let owner = owner_of(&notice);
        let opens = matches!(notice.level, Level::Critical | Level::Warning)
            && !outbox.open.contains_key(&notice.key);
        if !shares.can_queue(owner, notice.level) || opens && !shares.can_open(owner, notice.level) {
            continue;
        }

        if opens {
            shares.open.add(owner);
        }
        shares.count_queued(owner, &notice);
        admitted.push(notice);
    }

    admitted
}
