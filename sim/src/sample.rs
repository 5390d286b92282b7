//! A sample task whose fields callers override as needed.

use shoal_model::{NodeId, ServiceId, Slot, Task, TaskId, TaskStatus};

/// Returns a task for slot 1 of service 1, assigned to node 1, whose desired state is `Running`.
pub(crate) fn task(number: u128) -> Task {
    Task {
        meta: Default::default(),
        node_id: Some(NodeId::from_u128(1)),
        spec_version: 0,
        status: TaskStatus::default(),
        ..Task::new(
            TaskId::from_u128(number),
            ServiceId::from_u128(1),
            "s",
            Slot::Replica(1),
            Default::default(),
        )
    }
}
