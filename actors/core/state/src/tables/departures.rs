//! The procedures that take nodes out of service. The leader carries them out.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use imbl::OrdMap;
use serde::{Deserialize, Serialize};
use shoal_model::version::ShoalVersion;
use shoal_model::{DepartureId, MoveId, NodeId, Role, Timestamp};

use crate::difference::Difference;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum DeparturePurpose {
    Removal,
    /// A removal that waits neither for a node whose state is unclear, nor for new replicas.
    ForcedRemoval,
    /// Only the volumes that have a replica move, during the node's maintenance window.
    Reboot,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum DeparturePhase {
    /// Nothing happens until a client has added the node's replacement.
    AwaitingSuccessor,
    Running,
    /// It cannot continue for this reason, and waits for a new confirmation.
    Stopped(String),
    /// The cluster has done its part. A client deletes the record after its work on the hosts.
    Completed,
}

/// The properties of a node that clients need after its removal.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DepartingNode {
    pub id: NodeId,
    pub hostname: String,
    /// The advertised IP address.
    pub addr: String,
    /// The role before the departure, which its replacement gets.
    pub former_role: Role,
    /// The SSH address through which a client uninstalls Shoal. `None` leaves the host as it is.
    pub ssh_address: Option<String>,
    /// Whether a remaining node uses the same engine, which keeps the volumes.
    pub shares_engine: bool,
}

/// Data that an administrator has agreed to lose.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConfirmedLoss {
    pub node: NodeId,
    pub volumes: BTreeSet<String>,
    /// Identifies data that is not in a volume.
    pub name: String,
    /// The time of the last writes that a recovery may lose. `None` gives up all of the data.
    pub writes: Option<Duration>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Departure {
    pub id: DepartureId,
    pub purpose: DeparturePurpose,
    pub phase: DeparturePhase,
    pub nodes: Vec<DepartingNode>,
    pub confirmed: Vec<ConfirmedLoss>,
    /// The volumes whose move or recovery it has started, with their nodes. None is started twice.
    pub attempted: BTreeSet<(NodeId, String)>,
    /// The moves that it has started, including those before it was confirmed again.
    pub moves: BTreeSet<MoveId>,
    /// The epoch of the cluster's last recovery at the request. A state from a backup can show a
    /// departure that has long ended.
    pub epoch: Option<u64>,
    pub requested_at: Timestamp,
}

impl Departure {
    #[must_use]
    pub fn has_node(&self, id: NodeId) -> bool {
        self.nodes.iter().any(|node| node.id == id)
    }

    #[must_use]
    pub const fn is_running(&self) -> bool {
        matches!(self.phase, DeparturePhase::Running)
    }

    #[must_use]
    pub const fn removes(&self) -> bool {
        !matches!(self.purpose, DeparturePurpose::Reboot)
    }
}

/// A change to the departures. New variants must be appended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum DepartureWrite {
    /// Adds a departure, which takes the place of any other with one of its nodes.
    Start(Departure),
    /// Records a step of the leader. Rejected unless the departure is running, so that every step in the
    /// same command is covered by its confirmation.
    Advance {
        id: DepartureId,
        phase: DeparturePhase,
        attempt: Option<Attempt>,
    },
    Remove(DepartureId),
}

/// The start of the move or the recovery of a group of volumes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attempt {
    pub node: NodeId,
    pub volumes: BTreeSet<String>,
    pub moving: Option<MoveId>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Departures(OrdMap<DepartureId, Arc<Departure>>);

impl Departures {
    /// The first version that stores departures.
    pub const SINCE: ShoalVersion = ShoalVersion::new(0, 5);
    /// Maximum number of departures that no longer run, and that no client has deleted.
    const IDLE_MAX: usize = 256;

    pub fn iter(&self) -> impl Iterator<Item = &Arc<Departure>> {
        self.0.values()
    }

    #[must_use]
    pub fn get(&self, id: DepartureId) -> Option<&Arc<Departure>> {
        self.0.get(&id)
    }

    pub(crate) fn put(&mut self, departure: Arc<Departure>) {
        self.0.insert(departure.id, departure);
    }

    /// Returns `false` if the write is rejected.
    pub(crate) fn apply(&mut self, write: DepartureWrite, now: Timestamp) -> bool {
        match write {
            DepartureWrite::Start(departure) => self.start(Departure { requested_at: now, ..departure }),
            DepartureWrite::Advance { id, phase, attempt } => {
                let Some(departure) = self.0.get_mut(&id).filter(|it| it.is_running()) else { return false };
                let departure = Arc::make_mut(departure);

                departure.phase = phase;
                if let Some(Attempt { node, volumes, moving }) = attempt {
                    departure.attempted.extend(volumes.into_iter().map(|volume| (node, volume)));
                    departure.moves.extend(moving);
                }
            }
            DepartureWrite::Remove(id) => _ = self.0.remove(&id),
        }
        true
    }

    fn start(&mut self, mut new: Departure) {
        let replaced: Vec<_> =
            self.iter().filter(|old| new.nodes.iter().any(|node| old.has_node(node.id))).cloned().collect();

        for old in replaced {
            // The earlier one may have demoted a node.
            let demoted = old.nodes.iter().filter(|it| old.removes() && it.former_role == Role::Manager);
            for former in demoted {
                new.nodes
                    .iter_mut()
                    .filter(|it| it.id == former.id)
                    .for_each(|it| it.former_role = Role::Manager);
            }
            new.moves.extend(&old.moves);
            self.0.remove(&old.id);
        }
        self.put(Arc::new(new));

        let mut idle: Vec<_> =
            self.iter().filter(|it| !it.is_running()).map(|it| (it.requested_at, it.id)).collect();
        idle.sort_unstable();
        for (_, id) in idle.iter().rev().skip(Self::IDLE_MAX) {
            self.0.remove(id);
        }
    }

    /// Returns the records that are missing or different in `other`.
    pub(crate) fn records_not_in<'a>(&'a self, other: &'a Self) -> Difference<'a, Arc<Departure>> {
        let mut list = Difference::new();
        list.map(&self.0, &other.0, |_, it| it.clone());
        list
    }
}
