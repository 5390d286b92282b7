//! The outcome of a forecast, as data.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::model::{NodeId, ServiceId, Slot, UpdateState};
use crate::store::{ObjectId, State};

/// What becomes of an object.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fate {
    Created,
    /// What users ask of it changes.
    Changed,
    Removed,
    /// It stays as it is.
    Kept,
}

/// What becomes of a slot's task.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum TaskChange {
    Start {
        on: NodeId,
    },
    Stop {
        /// None if it never found a node.
        on: Option<NodeId>,
    },
    /// Another task takes its place on the same node.
    Replace {
        on: NodeId,
    },
    Move {
        from: NodeId,
        to: NodeId,
    },
    /// No node takes it.
    Wait {
        /// Where the slot's task ran before.
        from: Option<NodeId>,
        why: String,
    },
    /// It stays on a node that is drained or down.
    Stay {
        on: NodeId,
        why: String,
    },
}

/// Tasks that are made together.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Wave {
    /// So long after the change, by the service's own rules alone: starts and stops take no time here.
    pub after: Duration,
    pub slots: Vec<Slot>,
}

/// How many of a service's tasks run and shall go on.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct RunningCounts {
    pub before: u32,
    /// At the lowest point between the two.
    pub least: u32,
    pub after: u32,
}

/// What becomes of a service and its tasks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServiceForecast {
    pub id: ServiceId,
    pub name: String,
    pub fate: Fate,
    /// Slots whose task changes, or stays although its node is drained or down.
    pub tasks: BTreeMap<Slot, TaskChange>,
    /// The volumes that pin the tasks of those slots to their nodes.
    pub volumes: BTreeMap<Slot, Vec<String>>,
    pub waves: Vec<Wave>,
    pub running: RunningCounts,
    /// How its update ends, if that is not as it shall.
    pub trouble: Option<UpdateState>,
    /// Tasks that are still to be replaced where the forecast ends.
    pub to_follow: usize,
}

impl ServiceForecast {
    /// Whether as many tasks go the same ways: which of them does is left to chance.
    pub(super) fn is_like(&self, other: &Self) -> bool {
        let ways = |service: &Self| {
            let mut ways: Vec<TaskChange> = service.tasks.values().cloned().collect();
            ways.sort();
            ways
        };
        let is_troubled = |service: &Self| service.trouble.is_some();
        self.fate == other.fate && is_troubled(self) == is_troubled(other) && ways(self) == ways(other)
    }
}

/// What a change would do.
#[derive(Debug, Clone, PartialEq)]
pub struct Forecast {
    /// The objects that it writes on.
    pub objects: BTreeMap<ObjectId, Fate>,
    /// The services that it concerns, by name.
    pub services: Vec<ServiceForecast>,
    /// Until the last task has changed, by the rules of the services alone (delays between waves, time that tasks are watched).
    pub lasts: Duration,
    /// Whether it goes on until nothing moves any more. Large updates in small waves are followed for some waves only.
    pub is_whole: bool,
    /// If too few managers would be left to decide on anything: how many, and of how many.
    pub minority: Option<(usize, usize)>,
    /// The state right after the change, before anybody acts on it.
    pub planned: State,
}

impl Forecast {
    /// Whether anything would be other than it is.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.services.is_empty() && self.objects.values().all(|fate| *fate == Fate::Kept)
    }
}
