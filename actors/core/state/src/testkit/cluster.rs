//! A cluster state with a virtual clock.

use std::sync::Arc;
use std::time::Duration;

use shoal_model::{
    Availability, NodeId, NodeState, NodeStatus, ServiceId, ServiceMode, ServiceSpec, TaskId, TaskSpec,
    TaskState, TaskStatus, Timestamp,
};

use super::objects::{create_node, node, service};
use crate::plan::Step;
use crate::store::{Applied, ApplyError, Command, Event, Expect, State, Write};
use crate::testkit::check::{Violation, check, check_transition};

/// The Raft term of all commands.
const TERM: u64 = 1;

/// A component under test that follows the changes of a [`Cluster`].
pub trait Observer {
    /// Receives the events of one command, and the state after it.
    fn follow(&mut self, state: &State, events: &[Event], now: Timestamp);
}

impl Observer for () {
    fn follow(&mut self, _: &State, _: &[Event], _: Timestamp) {}
}

/// A cluster state, a clock that moves only when the test moves it, and an optional observer.
#[derive(Debug, Clone)]
pub struct Cluster<O = ()> {
    /// Changes that are made directly to this field are neither observed nor checked.
    pub state: State,
    pub now: Timestamp,
    pub observer: O,
    /// Explanations of earlier decisions, which are printed if an invariant is violated.
    pub reasons: Vec<String>,
    /// Selects the violations that fail the test. With `None`, the checker does not run.
    is_fatal: Option<fn(&Violation) -> bool>,
    /// The number that [`Self::next_id`] returned last.
    pub last_id: u128,
}

impl Cluster {
    /// Creates an empty cluster whose clock shows `now`.
    #[must_use]
    pub fn at(now: Timestamp) -> Self {
        Self { state: State::default(), now, observer: (), reasons: Vec::new(), is_fatal: None, last_id: 0 }
    }

    /// Attaches the observer that `start` creates from the current state and time.
    pub fn observed_by<O: Observer>(self, start: impl FnOnce(&State, Timestamp) -> O) -> Cluster<O> {
        let Self { state, now, observer: (), reasons, is_fatal, last_id } = self;
        Cluster { observer: start(&state, now), state, now, reasons, is_fatal, last_id }
    }
}

impl<O: Observer> Cluster<O> {
    /// Checks all invariants after every command.
    #[must_use]
    pub fn checked(self) -> Self {
        self.checked_for(|_| true)
    }

    /// Checks the invariants after every command, and panics on the selected violations.
    #[must_use]
    pub fn checked_for(self, is_fatal: fn(&Violation) -> bool) -> Self {
        Self { is_fatal: Some(is_fatal), ..self }
    }

    pub fn pass(&mut self, time: Duration) {
        self.now = self.now.plus(time);
    }

    /// Returns a new number for an ID, starting from 1.
    pub fn next_id(&mut self) -> u128 {
        self.last_id += 1;
        self.last_id
    }

    /// Applies a command that already has its time and term.
    #[track_caller]
    pub fn apply(&mut self, command: Command) -> Result<Applied, ApplyError> {
        let checker = self.is_fatal.map(|is_fatal| (is_fatal, self.state.clone()));
        let applied = self.state.apply(self.state.applied() + 1, TERM, command)?;
        self.observer.follow(&self.state, &applied.events, self.now);
        if let Some((is_fatal, before)) = checker {
            let mut violations = [check_transition(&before, &self.state), check(&self.state)].concat();
            violations.retain(is_fatal);
            assert!(
                violations.is_empty(),
                "invariants violated: {violations:#?}\nreasons:\n{}",
                self.reasons.join("\n")
            );
        }
        Ok(applied)
    }

    /// Applies the writes atomically at the current time, if the preconditions hold.
    #[track_caller]
    pub fn try_commit(&mut self, expects: Vec<Expect>, writes: Vec<Write>) -> Result<(), ApplyError> {
        self.apply(Command { term: Some(TERM), at: self.now, expects, writes }).map(drop)
    }

    #[track_caller]
    pub fn commit_steps(&mut self, steps: impl IntoIterator<Item = Step>) {
        for step in steps {
            self.try_commit(step.expects, step.writes).unwrap();
        }
    }

    #[track_caller]
    pub fn try_write(&mut self, write: Write) -> Result<(), ApplyError> {
        self.try_commit(Vec::new(), vec![write])
    }

    #[track_caller]
    pub fn write(&mut self, write: Write) {
        self.try_write(write).unwrap();
    }

    /// Applies the writes in one command.
    #[track_caller]
    pub fn write_all(&mut self, writes: Vec<Write>) {
        self.try_commit(Vec::new(), writes).unwrap();
    }

    /// Adds a [`node`] that is ready since the current time.
    pub fn add_node(&mut self, number: u128) {
        let mut node = node(number);
        node.status.since = self.now;
        self.write(create_node(node));
    }

    pub fn node_state(&mut self, id: NodeId, state: NodeState) {
        self.write(Write::NodeStatus(id, NodeStatus { state, since: self.now, ..NodeStatus::default() }));
    }

    pub fn availability(&mut self, id: NodeId, availability: Availability) {
        let mut spec = self.state.node(id).unwrap().spec.clone();
        spec.availability = availability;
        self.write(Write::NodeSpec(id, spec));
    }

    /// Sets a label of a node.
    pub fn label(&mut self, id: NodeId, key: &str, value: &str) {
        let mut spec = self.state.node(id).unwrap().spec.clone();
        spec.labels.insert(key.into(), value.into());
        self.write(Write::NodeSpec(id, spec));
    }

    /// Creates the service `sN`, where N is its ID.
    pub fn create(&mut self, id: ServiceId, mode: ServiceMode, task: TaskSpec) {
        let mut service = service(id.as_u128(), &format!("s{}", id.as_u128()));
        (service.spec.mode, service.spec.task) = (mode, Arc::new(task));
        self.write(Write::ServiceCreate(Box::new(service)));
    }

    /// Updates the spec of a service.
    pub fn change(&mut self, id: ServiceId, change: impl FnOnce(&mut ServiceSpec)) {
        let mut spec = self.state.service(id).unwrap().spec.clone();
        change(&mut spec);
        self.write(Write::ServiceSpec(id, spec));
    }

    /// Updates the task template of a service.
    pub fn change_task(&mut self, id: ServiceId, change: impl FnOnce(&mut TaskSpec)) {
        self.change(id, |spec| change(Arc::make_mut(&mut spec.task)));
    }

    pub fn scale(&mut self, id: ServiceId, replicas: u64) {
        self.change(id, |spec| spec.mode = ServiceMode::Replicated { replicas });
    }

    /// Reports the state of a task, as its node would.
    pub fn report(&mut self, id: TaskId, state: TaskState) {
        let status =
            TaskStatus { state, at: self.now, message: state.as_str().into(), ..TaskStatus::default() };
        self.write(Write::TaskStatus(id, status));
    }
}
