//! Task runner tests with an in-memory runtime and virtual time.

pub(crate) mod fake;
mod guards;
mod property;
mod scenarios;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use shoal_model::{ServiceId, Slot, Task, TaskId, TaskSpec, TaskState, TaskStatus, Timestamp};

use self::fake::Fake;
use super::{Clock, Limits, MemoryTaskStore, Reports, TaskRunnerHandle};

pub(crate) fn task(number: u128) -> Task {
    Task {
        status: TaskStatus { state: TaskState::Assigned, ..TaskStatus::default() },
        ..Task::new(
            TaskId::from_u128(number),
            ServiceId::from_u128(1),
            "web",
            Slot::Replica(u64::try_from(number).unwrap()),
            Arc::new(TaskSpec::default()),
        )
    }
}

fn id(number: u128) -> TaskId {
    TaskId::from_u128(number)
}

fn tasks(numbers: impl IntoIterator<Item = u128>) -> Vec<Arc<Task>> {
    numbers.into_iter().map(|number| Arc::new(task(number))).collect()
}

fn desired(number: u128, state: TaskState) -> Vec<Arc<Task>> {
    vec![Arc::new(Task { desired: state, ..task(number) })]
}

fn virtual_clock() -> Clock {
    let begin = tokio::time::Instant::now();
    Arc::new(move || Timestamp(1_000_000).plus(begin.elapsed()))
}

/// Test node whose store and containers survive restarts of the runner.
struct Node {
    fake: Fake,
    store: MemoryTaskStore,
    limits: Limits,
    runner: TaskRunnerHandle,
    reports: Reports,
    /// Latest reported status of each task.
    reported: BTreeMap<TaskId, TaskStatus>,
}

impl Node {
    fn new() -> Self {
        Self::with(Limits::default())
    }

    fn with(limits: Limits) -> Self {
        let (fake, store) = (Fake::default(), MemoryTaskStore::default());
        let runner = Self::runner(&fake, &store, limits);
        let reports = runner.reports();
        Self { fake, store, limits, runner, reports, reported: BTreeMap::new() }
    }

    fn runner(fake: &Fake, store: &MemoryTaskStore, limits: Limits) -> TaskRunnerHandle {
        TaskRunnerHandle::start(Arc::new(fake.clone()), Arc::new(store.clone()), virtual_clock(), limits)
    }

    async fn restart(&mut self) {
        self.runner.shutdown().await;
        self.fake.world().calls.clear();
        self.runner = Self::runner(&self.fake, &self.store, self.limits);
        self.reports = self.runner.reports();
    }

    fn take_reports(&mut self) {
        while let Some(batch) = self.reports.take(100) {
            self.runner.ack(batch.mark);
            for (id, status) in batch.reports {
                let before = self.reported.insert(id, status.clone());
                let forward = before.as_ref().is_none_or(|before| before.state <= status.state);
                assert!(forward, "task {id} should not move back from {before:?} to {status:?}");
            }
        }
    }

    fn state(&self, number: u128) -> TaskState {
        self.reported.get(&id(number)).map_or(TaskState::New, |status| status.state)
    }

    fn status(&self, number: u128) -> TaskStatus {
        self.reported.get(&id(number)).cloned().unwrap_or_default()
    }

    /// Advances time until `holds` returns `true`. Panics after one hour.
    async fn until(&mut self, what: &str, holds: impl Fn(&Self) -> bool) {
        for _ in 0..360_000 {
            self.take_reports();
            if holds(self) {
                return;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        panic!(
            "timed out waiting until {what}; reported {:?}, calls {:?}",
            self.reported,
            self.fake.world().calls
        );
    }

    async fn until_state(&mut self, number: u128, state: TaskState) {
        self.until(&format!("task {number} is {state:?}"), |node| node.state(number) == state).await;
    }

    /// Advances time while collecting reports.
    async fn pass(&mut self, seconds: u64) {
        for _ in 0..seconds * 10 {
            tokio::time::sleep(Duration::from_millis(100)).await;
            self.take_reports();
        }
    }
}

/// Runs a test on an actix system with virtual time.
fn run(scenario: impl Future<Output = ()>) {
    let system = actix::System::with_tokio_rt(|| {
        tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build().unwrap()
    });
    system.block_on(scenario);
}
