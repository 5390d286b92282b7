//! Tests for tasks whose host access the cluster no longer allows.

use std::sync::Arc;

use shoal_model::labels::ALLOW;
use shoal_model::{
    Cluster, ClusterId, ClusterSpec, JoinTokens, Meta, NodeId, RootCa, Service, ServiceSpec, Slot, Task,
    TaskSpec, TaskState,
};
use shoal_state::store::{State, Write};

use super::cluster::{NOW, apply, node, service, task};
use crate::scheduler::Scheduler;

fn allow(permissions: &str) -> Write {
    Write::Cluster(Box::new(Cluster {
        meta: Meta::default(),
        id: ClusterId::from_u128(1),
        spec: ClusterSpec {
            labels: [(ALLOW.key.into(), permissions.into())].into(),
            ..ClusterSpec::default()
        },
        root_ca: RootCa::default(),
        tokens: JoinTokens::default(),
    }))
}

fn with_host_pid() -> (State, Service) {
    let mut spec = TaskSpec::default();
    spec.container.labels.insert("shoal.pid".into(), "host".into());
    let (mut state, web) = (State::default(), service(1, spec, None));
    let writes = vec![Write::NodeCreate(Box::new(node(1))), Write::ServiceCreate(Box::new(web.clone()))];
    apply(&mut state, writes);
    (state, web)
}

#[test]
fn tasks_wait_until_their_host_access_is_allowed() {
    let (mut state, web) = with_host_pid();
    let node = NodeId::from_u128(1);
    let global = Task { slot: Slot::Node(node), node_id: Some(node), ..task(2, &web) };
    apply(&mut state, [task(1, &web), global].map(|task| Write::TaskCreate(task.into())).into());
    let mut scheduler = Scheduler::new(&state);
    for (permissions, expected) in [("ipc", TaskState::Pending), ("ipc,pid", TaskState::Assigned)] {
        apply(&mut state, vec![allow(permissions)]);
        for step in scheduler.decide(&state, NOW).steps {
            apply(&mut state, step.writes);
        }
        for task in state.tasks() {
            assert_eq!(task.status.state, expected);
            assert_eq!(task.status.message.contains("--allow pid"), expected == TaskState::Pending);
        }
    }
}

#[test]
fn automatic_rollback_does_not_restore_withdrawn_host_access() {
    let (mut state, web) = with_host_pid();
    let plain = ServiceSpec { task: Arc::default(), ..web.spec };
    apply(&mut state, vec![Write::ServiceSpec(web.id, plain)]);
    for (permissions, can_roll_back) in [("pid", true), ("", false)] {
        apply(&mut state, vec![allow(permissions)]);
        assert_eq!(state.previous_revision(state.service(web.id).unwrap()).is_some(), can_roll_back);
    }
}
