//! Orchestrator tests on a small simulated cluster, with a simple scheduler and nodes that follow
//! their assignments. The invariant checker runs after every command.

mod blue_green;
mod canary;
mod drain;
mod failure_policy;
mod global;
mod implicit_volumes;
mod jobs;
mod loss;
mod maintenance;
mod one_offs;
mod projects;
mod property;
mod rebalance;
mod replicated;
mod restart;
mod rolling_update;
mod rollout_property;
mod schedules;
mod single_host;
mod start_first;
mod task_networks;
mod volume_moves;
mod volume_protection;
mod volumes;
mod with_scheduler;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use rand::SeedableRng;
use rand_chacha::ChaCha8Rng;
use shoal_model::{
    Availability, Meta, Node, NodeId, NodeState, NodeStatus, ObjectId, RestartCondition, RestartPolicy,
    Service, ServiceId, ServiceMode, ServiceSpec, Slot, Task, TaskId, TaskSpec, TaskState, TaskStatus,
    Timestamp, UpdateConfig, UpdateState,
};
use shoal_state::plan::Plan;
use shoal_state::store::{ApplyError, Command, Event, Expect, State, Write};
use shoal_state::testkit::check::{check_transition, converged};
use shoal_state::testkit::{Cluster, Observer, data_mount, deref_to_cluster, node_id as n};

use super::Orchestrator;

const S: ServiceId = ServiceId::from_u128(900);

fn spec(image: &str) -> TaskSpec {
    let mut spec = TaskSpec::default();
    spec.container.image = image.into();
    spec
}

impl Observer for Orchestrator {
    fn follow(&mut self, state: &State, events: &[Event], _: Timestamp) {
        for event in events {
            self.observe(state, event);
        }
    }
}

/// Runs the orchestrator of a cluster, and simulates its scheduler and nodes.
struct World {
    cluster: Cluster<Orchestrator>,
    rng: ChaCha8Rng,
    /// Partitioned nodes. They send no reports, but their containers keep running.
    cut_off: BTreeSet<NodeId>,
    /// Images whose containers fail as soon as they start.
    broken: BTreeSet<String>,
    /// Images for which container creation fails.
    uncreatable: BTreeSet<String>,
    /// The containers that are actually running, with their nodes.
    containers: BTreeMap<TaskId, NodeId>,
    wake_at: Option<Timestamp>,
    /// Whether the real scheduler places tasks.
    uses_scheduler: bool,
}

deref_to_cluster!(World, Orchestrator);

impl World {
    fn new(nodes: u128) -> Self {
        let mut cluster = Cluster::at(Timestamp(1_000_000)).checked();
        (1..=nodes).for_each(|number| cluster.add_node(number));
        Self {
            cluster: cluster.observed_by(Orchestrator::new),
            rng: ChaCha8Rng::seed_from_u64(7),
            cut_off: BTreeSet::new(),
            broken: BTreeSet::new(),
            uncreatable: BTreeSet::new(),
            containers: BTreeMap::new(),
            wake_at: None,
            uses_scheduler: false,
        }
    }

    fn decide(&mut self) -> Plan {
        let plan = self.cluster.observer.decide(&self.cluster.state, self.cluster.now, &mut self.rng);
        self.wake_at = plan.wake_at;
        self.reasons.extend(plan.reasons.iter().cloned());
        for step in &plan.steps {
            assert!(!step.writes.is_empty() && step.writes.len() <= 256);
            let bytes: Option<usize> = step.writes.iter().map(Write::bytes_max).sum();
            assert!(bytes.is_none_or(|bytes| bytes <= 256 << 10), "{bytes:?}");
        }
        plan
    }

    /// Plans and commits until there is nothing left to do. Returns whether anything was committed.
    fn orchestrate(&mut self) -> bool {
        for pass in 0..100 {
            let plan = self.decide();
            if plan.is_empty() {
                return pass > 0;
            }
            self.commit_steps(plan.steps);
        }
        panic!("the orchestrator never became idle:\n{}", self.reasons.join("\n"));
    }

    /// Assigns each pending task to the least loaded node on which it violates no invariant, or
    /// runs the real scheduler if `uses_scheduler` is set. Returns whether anything was committed.
    fn schedule(&mut self) -> bool {
        if self.uses_scheduler {
            return self.run_scheduler();
        }
        let waiting: Vec<Arc<Task>> = self
            .state
            .tasks()
            .filter(|task| task.is_live() && task.status.state <= TaskState::Pending)
            .filter(|task| task.desired == TaskState::Running || task.start_after.is_none())
            .cloned()
            .collect();
        let mut any = false;
        for task in waiting {
            let mut nodes: Vec<(usize, NodeId)> = self
                .state
                .nodes()
                .filter(|node| task.node_id.is_none_or(|preset| preset == node.id))
                .map(|node| (self.state.tasks_of_node(node.id).filter(|t| t.is_live()).count(), node.id))
                .collect();
            nodes.sort();
            any |= nodes.into_iter().any(|(_, node)| self.try_assign(&task, node));
        }
        any
    }

    fn try_assign(&mut self, task: &Task, node: NodeId) -> bool {
        let write = Write::TaskAssign {
            id: task.id,
            node,
            ports: task.ports.clone(),
            message: "scheduler assigned task to node".into(),
            at: self.now,
        };
        let mut trial = self.state.clone();
        let index = trial.applied() + 1;
        let command = Command { at: self.now, writes: vec![write.clone()], ..Command::default() };
        trial.apply(index, 1, command).unwrap();
        if !check_transition(&self.state, &trial).is_empty() {
            return false;
        }
        self.write(write);
        true
    }

    /// Advances every task on each connected node by one state.
    fn run_nodes(&mut self) -> bool {
        let mut any = false;
        let nodes: Vec<NodeId> = self.state.nodes().map(|node| node.id).collect();
        for node in nodes.into_iter().filter(|node| !self.cut_off.contains(node)).collect::<Vec<_>>() {
            if self.state.node(node).is_some_and(|node| node.status.state == NodeState::Down) {
                continue;
            }
            let tasks: Vec<Arc<Task>> = self.state.tasks_of_node(node).cloned().collect();
            self.containers.retain(|id, at| {
                *at != node || tasks.iter().any(|task| task.id == *id && task.occupies_node())
            });
            for task in tasks {
                any |= self.run_task(node, &task);
            }
        }
        any
    }

    fn run_task(&mut self, node: NodeId, task: &Task) -> bool {
        if !task.occupies_node() {
            return false;
        }
        if task.desired > TaskState::Running {
            self.containers.remove(&task.id);
            self.report(task.id, TaskState::Shutdown);
            return true;
        }
        let next = match task.status.state {
            TaskState::Assigned => TaskState::Accepted,
            TaskState::Accepted => TaskState::Preparing,
            TaskState::Preparing if self.uncreatable.contains(&task.spec.container.image) => {
                let (state, error) = (TaskState::Rejected, "no such image".into());
                let status = TaskStatus { state, at: self.now, error, ..TaskStatus::default() };
                self.write(Write::TaskStatus(task.id, status));
                return true;
            }
            TaskState::Preparing => TaskState::Ready,
            TaskState::Ready if task.desired == TaskState::Running => TaskState::Starting,
            TaskState::Starting if self.broken.contains(&task.spec.container.image) => TaskState::Failed,
            TaskState::Starting => TaskState::Running,
            _ => return false,
        };
        if next == TaskState::Running {
            self.containers.insert(task.id, node);
            self.create_volumes(node, task);
        }
        self.report(task.id, next);
        true
    }

    /// Runs the orchestrator, scheduler and nodes until they are idle, without advancing time.
    fn act(&mut self) {
        for _ in 0..10_000 {
            let mut any = self.orchestrate();
            any |= self.schedule();
            any |= self.run_nodes();
            if !any {
                return;
            }
        }
        panic!("the cluster never became idle:\n{}", self.reasons.join("\n"));
    }

    /// Like `act`, but also advances time through all timers that fire within `limit`.
    fn settle_within(&mut self, limit: Duration) {
        let end = self.now.plus(limit);
        loop {
            self.act();
            match self.wake_at.filter(|at| *at <= end) {
                Some(at) => self.now = at.max(Timestamp(self.now.0 + 1)),
                None => return,
            }
        }
    }

    fn settle(&mut self) {
        self.settle_within(Duration::from_secs(3600));
        assert!(self.decide().is_empty());
    }

    fn elect(&mut self) {
        self.cluster.observer = Orchestrator::new(&self.state, self.now);
    }

    fn replicated(&mut self, replicas: u64, task: TaskSpec) {
        self.create(S, ServiceMode::Replicated { replicas }, task);
    }

    fn tasks(&self) -> Vec<Arc<Task>> {
        let mut tasks: Vec<_> = self.state.tasks_of_service(S).cloned().collect();
        tasks.sort_by_key(|task| (task.slot, task.meta.created_at, task.spec_version));
        tasks
    }

    fn live(&self) -> Vec<Arc<Task>> {
        self.tasks().into_iter().filter(|task| task.is_live()).collect()
    }

    fn in_slot(&self, number: u64) -> Vec<Arc<Task>> {
        self.tasks().into_iter().filter(|task| task.slot == Slot::Replica(number)).collect()
    }

    fn live_in(&self, number: u64) -> Arc<Task> {
        let live: Vec<_> = self.in_slot(number).into_iter().filter(|task| task.is_live()).collect();
        assert_eq!(live.len(), 1, "{live:#?}");
        Arc::clone(&live[0])
    }

    fn update_state(&self) -> Option<UpdateState> {
        self.state.service(S).unwrap().update.as_ref().map(|update| update.state.clone())
    }

    fn assert_converged(&self) {
        let missing = converged(&self.state);
        assert!(
            missing.is_empty(),
            "the cluster has not converged: {missing:#?}\nreasons:\n{}",
            self.reasons.join("\n")
        );
    }
}
