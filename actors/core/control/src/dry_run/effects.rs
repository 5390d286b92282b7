//! Result types of a dry run.

use std::collections::BTreeMap;
use std::time::Duration;

use shoal_model::{NodeId, ObjectId, ServiceId, Slot, UpdateState};
use shoal_state::store::State;

/// The predicted outcome for an object.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ObjectChange {
    Created,
    /// The object's spec or state changes.
    Changed,
    Removed,
    /// The object is unchanged.
    Unchanged,
}

/// The predicted change to a slot's task, or to a cluster container.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum TaskChange {
    Start {
        on: NodeId,
    },
    Stop {
        /// `None` if the task was never assigned to a node.
        on: Option<NodeId>,
    },
    /// A new task replaces the old one on the same node.
    Replace {
        on: NodeId,
    },
    Move {
        from: NodeId,
        to: NodeId,
    },
    /// The task stays pending because no node is suitable.
    Wait {
        /// The node that ran the slot's previous task.
        from: Option<NodeId>,
        why: String,
    },
    /// The task stays on a node that is drained or down.
    Stay {
        on: NodeId,
        why: String,
    },
}

/// A batch of tasks that are created together.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Wave {
    /// Time since the change. Includes only configured delays, because simulated tasks start and
    /// stop instantly.
    pub after: Duration,
    pub slots: Vec<Slot>,
}

/// A service's number of running tasks before, during and after a change.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct RunningCounts {
    pub before: u32,
    /// The minimum during the change.
    pub least: u32,
    pub after: u32,
}

/// The predicted outcome for a service and its tasks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServicePrediction {
    pub id: ServiceId,
    pub name: String,
    pub object_change: ObjectChange,
    /// Slots whose task changes, or stays although its node is drained or down.
    pub tasks: BTreeMap<Slot, TaskChange>,
    /// For the slots in `tasks`, the volumes that pin each task to its node.
    pub volumes: BTreeMap<Slot, Vec<String>>,
    pub waves: Vec<Wave>,
    pub running: RunningCounts,
    /// The final update state, if the update pauses, fails or awaits promotion.
    pub update_problem: Option<UpdateState>,
    /// Number of tasks still to be replaced when the simulation was cut off.
    pub remaining_tasks: usize,
}

impl ServicePrediction {
    /// Returns whether both predictions have the same task changes. Ignores slots, because which
    /// task moves is random.
    pub(super) fn has_same_task_changes(&self, other: &Self) -> bool {
        let ways = |service: &Self| {
            let mut ways: Vec<TaskChange> = service.tasks.values().cloned().collect();
            ways.sort();
            ways
        };
        let has_update_problem = |service: &Self| service.update_problem.is_some();
        self.object_change == other.object_change
            && has_update_problem(self) == has_update_problem(other)
            && ways(self) == ways(other)
    }
}

/// The predicted effects of a change.
#[derive(Debug, Clone, PartialEq)]
pub struct Prediction {
    /// The outcome for each object that the change writes.
    pub objects: BTreeMap<ObjectId, ObjectChange>,
    /// Affected services, sorted by name.
    pub services: Vec<ServicePrediction>,
    /// The cluster containers, by name, that are rescheduled, stay on a lost node or are removed
    /// with their node.
    pub containers: BTreeMap<String, TaskChange>,
    /// Time until the last change in `services` and `containers`, counting only configured delays
    /// and monitor periods.
    pub duration: Duration,
    /// Whether the simulation ran to completion. Large updates with small batches are cut off.
    pub is_complete: bool,
    /// The number of live managers and of all managers, if the cluster would lose quorum.
    pub minority: Option<(usize, usize)>,
    /// The state right after the change, before the orchestrator and scheduler react to it.
    pub planned: State,
}

impl Prediction {
    /// Returns whether the change has no effect.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.services.is_empty()
            && self.containers.is_empty()
            && self.objects.values().all(|object_change| *object_change == ObjectChange::Unchanged)
    }
}
