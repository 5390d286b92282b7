//! Tests for at-most-one leases and the volume guard.

use shoal_agent::task::{Action, RunState};
use shoal_model::{Mount, MountKind};

use super::*;

fn leased(number: u128) -> Arc<Task> {
    let mut task = task(number);
    Arc::make_mut(&mut task.spec).lease = Some(Duration::from_secs(15));
    Arc::new(task)
}

fn writer(number: u128, volume: &str, desired: TaskState) -> Arc<Task> {
    let mut task = Task { desired, ..task(number) };
    Arc::make_mut(&mut task.spec).container.mounts.push(Mount {
        kind: MountKind::Volume,
        source: volume.into(),
        target: "/data".into(),
        ..Mount::default()
    });
    Arc::new(task)
}

impl Node {
    fn runs(&self, number: u128) -> bool {
        matches!(self.fake.state(id(number)), Some(RunState::Running { .. }))
    }

    async fn renew(&self) {
        self.runner.lease_granted(self.runner.lease_request().await).await.unwrap();
    }

    async fn needs_lease(&self) -> bool {
        tokio::time::timeout(Duration::from_millis(1), self.runner.lease_request()).await.is_ok()
    }

    async fn start_leased(&mut self) {
        self.runner.change(vec![leased(1)], vec![]).await.unwrap();
        self.renew().await;
        self.until_state(1, TaskState::Running).await;
    }

    /// Runs task 1 on the volume `data`. Its stop hangs for more than a minute.
    async fn with_slow_writer() -> Self {
        let mut node = Self::new();
        node.runner.set_complete(vec![writer(1, "data", TaskState::Running)]).await.unwrap();
        node.until_state(1, TaskState::Running).await;
        node.fake.alter(|world| world.hang_stops = true);
        node
    }

    /// Asserts that task 2 starts only after task 1 has stopped, and that its status contains
    /// `message` while it waits.
    async fn assert_replacement_waits(&mut self, message: &str) {
        self.pass(30).await;
        assert!(self.runs(1) && !self.runs(2));
        assert!(self.status(2).message.contains(message), "{:?}", self.status(2));
        self.fake.alter(|world| (world.hang_stops, world.fail_removals) = (false, false));
        self.until("the replacement task is running", |node| node.runs(2)).await;
        assert!(!self.runs(1));
    }
}

#[test]
fn leased_task_does_not_start_without_a_valid_lease() {
    run(async {
        let mut node = Node::new();
        node.runner.set_complete(tasks([2])).await.unwrap();
        assert!(!node.needs_lease().await);
        node.runner.set_complete(vec![leased(1)]).await.unwrap();
        let stale = node.runner.lease_request().await;
        node.pass(20).await;
        node.runner.lease_granted(stale).await.unwrap();
        node.pass(20).await;
        assert_eq!(node.state(1), TaskState::Ready);
        assert_eq!(node.status(1).message, "waiting for a lease from the leader");
        node.renew().await;
        node.until_state(1, TaskState::Running).await;
    });
}

#[test]
fn task_fails_when_its_lease_expires() {
    run(async {
        let mut node = Node::new();
        node.fake.alter(|world| world.hang_drains = true);
        node.start_leased().await;
        for _ in 0..3 {
            node.renew().await;
            node.pass(14).await;
        }
        assert!(node.runs(1));
        node.pass(2).await;
        assert!(!node.runs(1) && !node.fake.calls_of(id(1)).contains(&Action::Drain));
        assert_eq!(node.state(1), TaskState::Failed);
        assert!(node.status(1).error.starts_with("lease expired"));
        assert_eq!(node.runner.stats().leases_expired_total, 1);
        assert!(!node.needs_lease().await);
    });
}

#[test]
fn task_stops_when_its_lease_expires_even_if_draining_and_other_stops_hang() {
    run(async {
        let mut node = Node::with(Limits { stops: 1, ..Limits::default() });
        node.runner.change(tasks([2]), vec![]).await.unwrap();
        node.until_state(2, TaskState::Running).await;
        node.fake.alter(|world| (world.hang_drains, world.hang_stops) = (true, true));
        node.start_leased().await;
        let stopping = Arc::new(Task { desired: TaskState::Shutdown, ..Task::clone(&leased(1)) });
        node.runner.change(vec![stopping], vec![id(2)]).await.unwrap();
        node.pass(5).await;
        assert_eq!(node.fake.calls_of(id(1)).last(), Some(&Action::Drain));
        node.fake.alter(|world| world.hang_stops = false);
        node.pass(11).await;
        assert!(!node.runs(1) && node.runs(2));
        assert_eq!(node.state(1), TaskState::Shutdown);
    });
}

#[test]
fn restarted_daemon_has_three_seconds_to_renew_its_lease() {
    run(async {
        let mut node = Node::new();
        node.start_leased().await;
        node.restart().await;
        node.pass(2).await;
        node.renew().await;
        node.pass(10).await;
        assert!(node.runs(1));
        node.restart().await;
        node.pass(4).await;
        assert_eq!(node.state(1), TaskState::Failed);
    });
}

#[test]
fn task_waits_until_removed_task_stops_writing_to_its_volume() {
    run(async {
        let mut node = Node::with_slow_writer().await;
        let new = vec![writer(2, "data", TaskState::Running), writer(3, "other", TaskState::Running)];
        node.runner.change(new, vec![id(1)]).await.unwrap();
        node.pass(5).await;
        assert!(node.runs(3));
        node.assert_replacement_waits(&format!("task {} to stop writing to volume data", task(1).name()))
            .await;
    });
}

#[test]
fn volume_guard_does_not_depend_on_the_order_of_assignments() {
    run(async {
        let mut node = Node::with_slow_writer().await;
        node.runner.change(vec![writer(2, "data", TaskState::Ready)], vec![]).await.unwrap();
        node.until_state(2, TaskState::Ready).await;
        let all = vec![writer(2, "data", TaskState::Running), writer(1, "data", TaskState::Shutdown)];
        node.runner.set_complete(all).await.unwrap();
        node.assert_replacement_waits("to stop writing").await;
    });
}

#[test]
fn tasks_that_should_both_run_may_write_to_the_same_volume() {
    run(async {
        let mut node = Node::with_slow_writer().await;
        node.runner.change(vec![writer(2, "data", TaskState::Running)], vec![]).await.unwrap();
        node.until_state(2, TaskState::Running).await;
        assert!(node.runs(1));
    });
}

#[test]
fn volume_guard_holds_across_a_daemon_restart() {
    run(async {
        let mut node = Node::with_slow_writer().await;
        let new = vec![writer(2, "data", TaskState::Running)];
        node.runner.set_complete(new.clone()).await.unwrap();
        node.pass(5).await;
        node.restart().await;
        node.pass(5).await;
        node.runner.set_complete(new).await.unwrap();
        node.assert_replacement_waits("to stop writing").await;
    });
}

#[test]
fn volume_writer_waits_until_orphaned_containers_are_removed() {
    run(async {
        let mut node = Node::with_slow_writer().await;
        node.fake.alter(|world| world.fail_removals = true);
        node.store = MemoryTaskStore::default();
        node.restart().await;
        let all = vec![writer(2, "data", TaskState::Running), Arc::new(task(3))];
        node.runner.set_complete(all).await.unwrap();
        node.until_state(3, TaskState::Running).await;
        node.assert_replacement_waits("orphaned containers").await;
    });
}
