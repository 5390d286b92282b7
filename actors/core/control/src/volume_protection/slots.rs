//! Decides which steps of the leader's jobs run at the same time.
//!
//! Each [`Pool`] is divided between owners, so that one owner's slow work does not delay another's.
//! A job holds at most one slot at a time.
//!
//! restic deletes only while nothing else uses the repository. A deletion that simply queued for
//! this would make all backups wait for the longest upload, so it waits for a gap instead. Once it
//! is overdue, it makes one: see [`Slots::grant`].

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::time::Duration;

use shoal_model::fair::{FairQueue, Limits};
use shoal_model::{NodeId, ObjectId};
use shoal_state::protection::{Group, Wait};
use shoal_state::store::State;

/// Time after which a waiting deletion is overdue.
const DELETION_DELAY_MAX: Duration = Duration::from_secs(600);
/// A use of the repository is short until it has taken this fraction of a deletion's wait.
const SHORT_USE_DIVISOR: u32 = 20;

/// The party whose share of a pool a job uses.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Owner {
    /// The cluster's own backups, and the maintenance of the destination.
    Cluster,
    Administrators,
    Tenant(String),
}

impl Owner {
    /// Returns the owner of the work for a volume. A tenant that is only granted the volume can
    /// make that work slow too, so it is charged for it.
    #[must_use]
    pub fn of(state: &State, volume: &str) -> Self {
        let tenants = state.tenants();
        let mut services = state.volume(volume).into_iter().flat_map(|it| it.pins.keys());
        let user = services.find_map(|name| tenants.owner(ObjectId::Service(state.service_named(name)?.id)));
        tenants.reserving(volume).or(user).map_or(Self::Administrators, |it| Self::Tenant(it.name.clone()))
    }
}

/// The steps that count toward the same limits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Pool {
    Rounds {
        source: NodeId,
        target: NodeId,
    },
    /// Such a round mostly waits for its commands, so it takes no slot from those that only copy.
    RoundsWithCommands {
        source: NodeId,
        target: NodeId,
    },
    Measurements(NodeId),
    ReplicaChecks(NodeId),
    Images(NodeId),
    Drills(NodeId),
    /// Short reads of the repository.
    Listings,
    /// Uploads and verifications.
    Transfers,
    /// Excludes listings and transfers.
    Deletion,
}

impl Pool {
    /// Returns the pool of the rounds that update a group's replica on `target`.
    #[must_use]
    pub fn of_round(group: &Group<'_>, target: NodeId) -> Self {
        let source = group.source;
        if group.commands().is_ok_and(|commands| commands.is_empty()) {
            Self::Rounds { source, target }
        } else {
            Self::RoundsWithCommands { source, target }
        }
    }

    const fn limits(self) -> Limits {
        match self {
            Self::Rounds { .. } | Self::Measurements(_) | Self::ReplicaChecks(_) | Self::Images(_) => {
                Limits { each: 4, shared: 8, total: 32 }
            }
            Self::RoundsWithCommands { .. } => Limits { each: 16, shared: 32, total: 64 },
            // Each slot is a restic process in the leader's memory.
            Self::Listings => Limits { each: 1, shared: 2, total: 2 },
            // Each slot is another instance of a service, with all of its data.
            Self::Drills(_) => Limits { each: 1, shared: 2, total: 4 },
            Self::Transfers => Limits { each: 2, shared: 4, total: 8 },
            Self::Deletion => Limits { each: 1, shared: 1, total: 1 },
        }
    }

    const fn shares_repository(self) -> bool {
        matches!(self, Self::Listings | Self::Transfers)
    }
}

/// Identifies a request for a slot.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct SlotId(u64);

#[derive(Debug)]
struct Request {
    pool: Pool,
    owner: Owner,
    is_granted: bool,
    /// The time of the grant, or until then of the request.
    since: Duration,
}

/// The slots that jobs hold or wait for. Each `now` is the time on a monotonic clock.
#[derive(Debug, Default)]
pub struct Slots {
    last_id: SlotId,
    queues: BTreeMap<Pool, FairQueue<Owner, SlotId>>,
    requests: BTreeMap<SlotId, Request>,
}

impl Slots {
    /// Adds a request, and grants it if possible.
    pub fn request(&mut self, pool: Pool, owner: Owner, now: Duration) -> SlotId {
        self.last_id.0 += 1;
        let id = self.last_id;

        self.queues.entry(pool).or_insert_with(|| FairQueue::new(pool.limits())).push(owner.clone(), id, 1);
        self.requests.insert(id, Request { pool, owner, is_granted: false, since: now });
        self.grant(now);
        id
    }

    /// Releases a slot, or withdraws its request.
    pub fn release(&mut self, id: SlotId, now: Duration) {
        if let Some(Request { pool, owner, .. }) = self.requests.remove(&id)
            && let Some(queue) = self.queues.get_mut(&pool)
        {
            queue.remove(&owner, id);
        }

        self.queues.retain(|_, queue| !queue.is_empty());
        self.grant(now);
    }

    /// Returns the reason why a request waits, or `None` once it is granted.
    #[must_use]
    pub fn wait_of(&self, id: SlotId) -> Option<Wait> {
        let pool = self.requests.get(&id).filter(|request| !request.is_granted)?.pool;
        Some(match pool {
            Pool::Deletion => Wait::Transfers,
            _ if !pool.shares_repository() => Wait::Node,
            _ if self.deletions().any(|deletion| deletion.is_granted) => Wait::Deletion,
            _ => Wait::Transfers,
        })
    }

    /// Grants all requests that may start. Call it periodically while a deletion waits.
    ///
    /// While a deletion is overdue, a tenant's transfers no longer overlap, and nothing starts if
    /// all that runs is short compared to the deletion's wait. Overlapping uploads therefore cannot
    /// prevent a deletion, and one endless upload holds back no other owner.
    pub fn grant(&mut self, now: Duration) {
        let age = |request: &Request| now.saturating_sub(request.since);
        let waited = self.deletions().map(age).max().unwrap_or_default();
        let is_overdue = waited >= DELETION_DELAY_MAX;
        let is_closed = self.deletions().any(|deletion| deletion.is_granted)
            || is_overdue && self.repository_users().all(|user| age(user) < waited / SHORT_USE_DIVISOR);

        self.grant_if(now, |pool, owner, held| {
            if !pool.shares_repository() {
                return pool != Pool::Deletion;
            }
            let is_held_back = is_overdue && held > 0 && matches!(owner, Owner::Tenant(_));
            !is_closed && !is_held_back
        });

        if self.repository_users().next().is_none() {
            self.grant_if(now, |pool, _, _| pool == Pool::Deletion);
        }
    }

    fn grant_if(&mut self, now: Duration, is_eligible: impl Fn(Pool, &Owner, usize) -> bool) {
        for (pool, queue) in &mut self.queues {
            while let Some(id) = queue.grant(|owner, held| is_eligible(*pool, owner, held))
                && let Some(request) = self.requests.get_mut(&id)
            {
                request.is_granted = true;
                request.since = now;
            }
        }
    }

    fn deletions(&self) -> impl Iterator<Item = &Request> {
        self.requests.values().filter(|request| request.pool == Pool::Deletion)
    }

    fn repository_users(&self) -> impl Iterator<Item = &Request> {
        self.requests.values().filter(|request| request.is_granted && request.pool.shares_repository())
    }
}
