//! Tests of blue-green rollouts and their rollbacks.

use shoal_model::{FailureAction, Promote, Promotion, RollbackCause, UpdateFailure};
use shoal_state::traffic::receives_traffic;

use super::canary::{count, running};
use super::*;

const MANUAL: [(&str, &str); 2] = [("shoal.update.strategy", "blue-green"), ("shoal.update.keep", "600s")];

fn automatic() -> Vec<(&'static str, &'static str)> {
    [&MANUAL[..], &[("shoal.update.promotion", "auto")]].concat()
}

impl World {
    /// Returns the number of tasks that receive traffic, by image.
    pub(super) fn traffic(&self) -> BTreeMap<String, usize> {
        let mut images = BTreeMap::new();
        for task in self.tasks() {
            let node = task.node_id.and_then(|id| self.state.node(id));
            if node.is_some_and(|node| receives_traffic(&self.state, &task, node)) {
                *images.entry(task.spec.container.image.clone()).or_default() += 1;
            }
        }
        images
    }

    fn settle_on_one_revision(&mut self, tasks: usize) {
        self.settle_observed(&mut |world| {
            let traffic = world.traffic();
            assert!(traffic.len() == 1 && traffic.values().all(|count| *count >= tasks), "{traffic:?}");
        });
    }
}

#[test]
fn traffic_switches_atomically_once_all_new_tasks_run() {
    let mut world = running(4, &automatic(), UpdateConfig::default());
    world.deploy_revision("b");
    let mut whole = 0;
    world.act_observed(&mut |world| {
        assert_eq!(
            world.traffic(),
            count(&[("a", 4)]),
            "expected traffic to stay on the old tasks while the new ones are monitored"
        );
        whole = whole.max(world.images().len());
    });
    assert_eq!((whole, world.images()), (2, count(&[("a", 4), ("b", 4)])));
    world.elect();
    world.pass(Duration::from_secs(5));
    world.act_observed(&mut |world| assert_eq!(world.traffic().len(), 1, "{:?}", world.traffic()));
    assert_eq!(world.traffic(), count(&[("b", 4)]));
    assert_eq!(
        world.images(),
        count(&[("a", 4), ("b", 4)]),
        "expected the old tasks to be kept after the traffic switch"
    );
    world.pass(Duration::from_secs(5));
    world.act();
    assert_eq!(world.update_state(), Some(UpdateState::Completed));
    world.settle_on_one_revision(4);
    assert_eq!((world.images(), world.state.rollout(S)), (count(&[("b", 4)]), None));
    world.assert_converged();
}

#[test]
fn traffic_switch_waits_for_manual_promotion() {
    let mut world = running(3, &MANUAL, UpdateConfig::default());
    world.deploy_revision("b");
    world.settle_on_one_revision(3);
    assert_eq!(world.update_state(), Some(UpdateState::AwaitsPromotion(Promotion::Switch)));
    assert_eq!((world.traffic(), world.images()), (count(&[("a", 3)]), count(&[("a", 3), ("b", 3)])));
    world.assert_converged();
    // Scaling does not start a new rollout.
    world.scale(S, 4);
    world.settle_on_one_revision(3);
    assert_eq!((world.traffic(), world.images()), (count(&[("a", 4)]), count(&[("a", 4), ("b", 4)])));
    world.promote(Promote::Next).unwrap();
    world.orchestrate();
    assert_eq!(
        world.traffic(),
        count(&[("b", 4)]),
        "expected traffic to switch to the new tasks immediately"
    );
}

#[test]
fn rollback_returns_traffic_to_old_tasks_immediately() {
    let mut world = running(3, &automatic(), UpdateConfig::default());
    let before: BTreeSet<TaskId> = world.live().iter().map(|task| task.id).collect();
    world.deploy_revision("b");
    world.settle_within(Duration::from_secs(60));
    assert_eq!((world.traffic(), world.update_state()), (count(&[("b", 3)]), Some(UpdateState::Completed)));
    world.roll_back();
    assert_eq!(world.traffic(), count(&[("b", 3)]));
    world.orchestrate();
    assert_eq!((world.traffic(), world.images()), (count(&[("a", 3)]), count(&[("a", 3)])));
    assert_eq!(world.live().iter().map(|task| task.id).collect::<BTreeSet<_>>(), before);
    world.settle_on_one_revision(3);
    assert_eq!(world.update_state(), Some(UpdateState::RollbackCompleted(RollbackCause::User)));
    assert_eq!(world.state.rollout(S), None);
    world.assert_converged();
    // Rolling back again deploys `b` like any other revision.
    world.roll_back();
    world.settle_on_one_revision(3);
    assert_eq!(world.traffic(), count(&[("b", 3)]));
}

#[test]
fn rollback_recreates_missing_old_tasks_before_switching() {
    let mut world = running(3, &automatic(), UpdateConfig::default());
    world.deploy_revision("b");
    world.settle_within(Duration::from_secs(60));
    let one = world.live().into_iter().find(|task| task.spec.container.image == "a").unwrap();
    world.report(one.id, TaskState::Failed);
    world.act();
    assert_eq!(
        world.images(),
        count(&[("a", 2), ("b", 3)]),
        "expected a failed old task not to be replaced after the traffic switch"
    );
    world.roll_back();
    world.settle_on_one_revision(3);
    assert_eq!((world.traffic(), world.images()), (count(&[("a", 3)]), count(&[("a", 3)])));
    // Repeat with a rollback after all old tasks have been stopped.
    world.deploy_revision("b");
    world.settle_on_one_revision(3);
    world.roll_back();
    world.settle_on_one_revision(3);
    assert_eq!(world.traffic(), count(&[("a", 3)]));
    world.assert_converged();
}

#[test]
fn rollback_before_switch_stops_new_tasks() {
    let mut world = running(3, &MANUAL, UpdateConfig::default());
    world.deploy_revision("b");
    world.settle();
    world.roll_back();
    world.orchestrate();
    assert_eq!((world.traffic(), world.images()), (count(&[("a", 3)]), count(&[("a", 3)])));
    world.settle_on_one_revision(3);
    assert_eq!(world.update_state(), Some(UpdateState::RollbackCompleted(RollbackCause::User)));
    world.assert_converged();
}

#[test]
fn failing_blue_green_revision_never_receives_traffic() {
    for failure_action in [FailureAction::Pause, FailureAction::Continue, FailureAction::Rollback] {
        let mut world = running(3, &automatic(), UpdateConfig { failure_action, ..UpdateConfig::default() });
        world.broken.insert("b".into());
        world.deploy_revision("b");
        for _ in 0..20 {
            world.act_observed(&mut |world| assert_eq!(world.traffic(), count(&[("a", 3)])));
            world.pass(Duration::from_secs(7));
        }
        let is_rolling_back = matches!(world.update_state(), Some(UpdateState::RollbackCompleted(_)));
        let is_paused = matches!(world.update_state(), Some(UpdateState::Paused(_)));
        let expected = failure_action == FailureAction::Rollback;
        assert_eq!((is_rolling_back, is_paused), (expected, !expected), "{:?}", world.update_state());
    }
}

#[test]
fn failure_after_switch_returns_traffic_to_old_tasks() {
    let config = UpdateConfig { failure_action: FailureAction::Rollback, ..UpdateConfig::default() };
    let mut world = running(3, &automatic(), config);
    world.deploy_revision("b");
    world.act();
    world.pass(Duration::from_secs(5));
    world.act();
    assert_eq!(world.traffic(), count(&[("b", 3)]));
    let one = world.live().into_iter().find(|task| task.spec.container.image == "b").unwrap();
    world.report(one.id, TaskState::Failed);
    world.orchestrate();
    assert_eq!(world.traffic(), count(&[("a", 3)]));
    world.settle();
    assert!(matches!(world.update_state(), Some(UpdateState::RollbackCompleted(RollbackCause::Failure(_)))));
}

#[test]
fn blue_green_update_without_capacity_reports_pending_task_and_pauses() {
    let mut world = World::new(1);
    let mut task = spec("a");
    task.resources.reservations.memory_bytes = 3 << 30;
    world.replicated(2, task);
    world.change(S, |spec| {
        spec.labels = automatic().iter().map(|(key, value)| ((*key).into(), (*value).into())).collect();
        spec.labels.insert("shoal.progress-deadline".into(), "100s".into());
    });
    world.settle();
    world.deploy_revision("b");
    world.act();
    let status = world.state.service(S).unwrap().update.clone().unwrap();
    assert_eq!((status.state, status.unplaced.is_some()), (UpdateState::Updating, true));
    world.settle();
    assert!(matches!(world.update_state(), Some(UpdateState::Paused(UpdateFailure::NoNode { .. }))));
    assert_eq!(world.traffic(), count(&[("a", 2)]));
}

#[test]
fn blue_green_runs_at_most_two_revisions_at_once() {
    let mut world = running(3, &automatic(), UpdateConfig::default());
    world.deploy_revision("b");
    world.settle_within(Duration::from_secs(60));
    assert_eq!(world.images().len(), 2);
    world.deploy_revision("c");
    world.settle_observed(&mut |world| {
        assert!(world.images().len() <= 2 && world.traffic().len() == 1, "{:?}", world.images());
    });
    assert_eq!(world.traffic(), count(&[("c", 3)]));
    world.assert_converged();
}
