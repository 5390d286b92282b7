//! Tests for tasks whose host access the cluster no longer allows, or whose tenant is over
//! its quota.

use std::sync::Arc;

use shoal_model::labels::ALLOW;
use shoal_model::{
    Cluster, ClusterId, ClusterSpec, EngineNetwork, JoinTokens, Meta, NodeId, RootCa, Service, ServiceSpec,
    Slot, Task, TaskId, TaskSpec, TaskState,
};
use shoal_state::store::{State, Write};
use shoal_state::tenancy::{Quota, Tenant};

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
        assert_eq!(
            shoal_state::tenancy::rollback_target(&state, state.service(web.id).unwrap()).is_some(),
            can_roll_back
        );
    }
}

#[test]
fn tasks_wait_while_the_stopping_ones_of_their_tenant_exceed_its_quota() {
    let spec = TaskSpec { engine_network: Some(EngineNetwork::None), ..TaskSpec::default() };
    let (mut state, mut web) = (State::default(), service(1, spec, None));
    web.spec.name = "shop_web".into();
    let limits = [(Quota::Tasks, 1)].into();
    let tenant = Tenant { name: "shop".into(), stacks: ["shop".into()].into(), limits, ..Tenant::default() };
    apply(&mut state, vec![Write::NodeCreate(node(1).into()), Write::Tenant(tenant.into())]);
    apply(&mut state, vec![Write::ServiceCreate(web.clone().into())]);
    let schedule = |state: &mut State, number| {
        for step in Scheduler::new(state).decide(state, NOW).steps {
            apply(state, step.writes);
        }
        state.task(TaskId::from_u128(number)).unwrap().status.state
    };
    for (number, expected) in [(1, TaskState::Assigned), (2, TaskState::Assigned), (3, TaskState::Pending)] {
        let earlier = state.tasks().map(|task| Write::TaskDesired(task.id, TaskState::Shutdown));
        let writes = earlier.chain([Write::TaskCreate(task(number, &web).into())]).collect();
        apply(&mut state, writes);
        assert_eq!(schedule(&mut state, number), expected);
    }
    apply(&mut state, vec![Write::TaskRemove(TaskId::from_u128(1))]);
    assert_eq!(schedule(&mut state, 3), TaskState::Assigned);
}
