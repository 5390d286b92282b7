//! Splits a node's assignments into messages that fit into a frame.

use std::sync::Arc;

use shoal_control::dispatcher::Assignments;
use shoal_model::{BundleBuilder, Task, TaskId};
use shoal_wire::codec;
use shoal_wire::v1::{TaskUpdate, UpdateScope};

/// Size in bytes above which no more tasks are added to a message. A single task can be several
/// hundred kilobytes.
const PART_BYTES: usize = 1 << 20;

/// Splits assignments into messages. Returns at least one message, even if there are no tasks.
pub(super) fn split(assignments: Assignments) -> Vec<TaskUpdate> {
    match assignments {
        Assignments::Complete { tasks, .. } => {
            let mut parts = cut(&tasks, UpdateScope::Part);
            if let Some(last) = parts.last_mut() {
                last.extent = UpdateScope::LastPart;
            }
            parts
        }
        Assignments::Incremental { changed, removed, .. } => {
            let mut parts = cut(&changed, UpdateScope::Changes);
            if let Some(first) = parts.first_mut() {
                first.removed = removed;
            }
            parts
        }
    }
}

/// Splits tasks into messages of about `PART_BYTES`. Returns at least one message.
fn cut(tasks: &[Arc<Task>], extent: UpdateScope) -> Vec<TaskUpdate> {
    let mut parts = Vec::new();
    let mut open = BundleBuilder::default();
    let mut bytes = 0;
    let part = |open: BundleBuilder| TaskUpdate {
        extent,
        tasks: open.finish().without_notations(),
        removed: Vec::<TaskId>::new(),
    };
    for task in tasks {
        if bytes >= PART_BYTES {
            parts.push(part(std::mem::take(&mut open)));
            bytes = 0;
        }
        bytes += size(&(&task.ports, &task.networks, &task.status));
        if !open.has(&task.spec) {
            bytes += size(&task.spec);
        }
        open.add(task);
    }
    parts.push(part(open));
    parts
}

fn size<T: serde::Serialize>(value: &T) -> usize {
    // Encoding errors surface later, when the whole message is encoded.
    codec::size(value).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use shoal_model::{FieldOverride, TaskSpec, TaskStatus};

    use super::*;
    use crate::task_runner::tests::task;

    fn with(number: u128, spec: &Arc<TaskSpec>) -> Arc<Task> {
        Arc::new(Task { spec: Arc::clone(spec), ..task(number) })
    }

    fn large(byte: char) -> Arc<TaskSpec> {
        let mut spec = TaskSpec::default();
        spec.container.env = vec![format!("X={}", byte.to_string().repeat(300_000))];
        Arc::new(spec)
    }

    fn opened(parts: &[TaskUpdate]) -> Vec<Task> {
        parts.iter().flat_map(|part| part.tasks.clone().open().unwrap()).collect()
    }

    #[test]
    fn original_formatting_of_spec_fields_is_not_sent_to_nodes() {
        let mut spec = TaskSpec::default();
        let field = FieldOverride { pointer: "/a".into(), rendered: None, written: "null".into() };
        spec.notation.overrides.push(field);
        let parts = split(Assignments::Complete { sequence: 1, tasks: vec![with(1, &Arc::new(spec))] });
        assert!(opened(&parts)[0].spec.notation.is_empty());
    }

    #[test]
    fn shared_task_spec_is_sent_once() {
        let spec = large('x');
        let tasks: Vec<_> = (0..1_000).map(|number| with(number, &spec)).collect();
        let parts = split(Assignments::Complete { sequence: 1, tasks: tasks.clone() });
        assert_eq!((parts.len(), parts[0].extent), (1, UpdateScope::LastPart));
        assert!(size(&parts[0]) < 700_000);
        assert_eq!(opened(&parts).into_iter().map(Arc::new).collect::<Vec<_>>(), tasks);
    }

    #[test]
    fn large_assignment_is_split_into_parts() {
        let tasks: Vec<_> = (0..100).map(|number| with(number, &large('y'))).collect();
        let parts = split(Assignments::Complete { sequence: 1, tasks: tasks.clone() });
        assert!(parts.len() > 20 && parts.iter().all(|part| size(part) < codec::MESSAGE_BYTES_MAX / 8));
        let (last, others) = parts.split_last().unwrap();
        assert!(
            last.extent == UpdateScope::LastPart
                && others.iter().all(|part| part.extent == UpdateScope::Part)
        );
        assert_eq!(opened(&parts).len(), tasks.len());
    }

    #[test]
    fn empty_assignment_yields_one_message() {
        let parts = split(Assignments::Complete { sequence: 1, tasks: Vec::new() });
        assert_eq!((parts.len(), parts[0].extent, parts[0].tasks.len()), (1, UpdateScope::LastPart, 0));
    }

    #[test]
    fn task_errors_count_towards_message_size() {
        let status = TaskStatus { error: "e".repeat(4_000), ..TaskStatus::default() };
        let tasks =
            (0..1_000).map(|number| Arc::new(Task { status: status.clone(), ..task(number) })).collect();
        let removed = vec![TaskId::from_u128(7)];
        let parts = split(Assignments::Incremental { sequence: 2, changed: tasks, removed: removed.clone() });
        assert!(parts.len() > 3 && parts.iter().all(|part| part.extent == UpdateScope::Changes));
        assert_eq!((&parts[0].removed, parts[1].removed.len()), (&removed, 0));
    }
}
