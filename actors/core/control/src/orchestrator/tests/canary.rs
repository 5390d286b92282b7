//! Tests of canary rollouts.

use shoal_model::{
    FailureAction, Promote, Promotion, RollbackCause, UpdateFailure, UpdateOrder, UpdateStatus,
};

use super::*;
use crate::orchestrator::{PromoteError, promote};

/// Returns a cluster with a fully running service that has image `a` and these labels.
pub(super) fn running(replicas: u64, labels: &[(&str, &str)], config: UpdateConfig) -> World {
    let mut world = World::new(3);
    world.replicated(replicas, spec("a"));
    world.change(S, |spec| {
        spec.update = Some(config);
        spec.labels = labels.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect();
    });
    world.settle();
    world
}

impl World {
    /// Updates the service's image with the same writes as the API.
    pub(super) fn deploy_revision(&mut self, image: &str) {
        let mut spec = self.state.service(S).unwrap().spec.clone();
        Arc::make_mut(&mut spec.task).container.image = image.into();
        self.try_commit(vec![], vec![Write::ServiceSpec(S, spec), Write::ServiceUpdate(S, None)]).unwrap();
    }

    pub(super) fn roll_back(&mut self) {
        let back = self.state.service(S).unwrap().previous_spec.clone().unwrap();
        let started = UpdateStatus::new(UpdateState::RollbackStarted(RollbackCause::User), self.now);
        self.try_commit(vec![], vec![Write::ServiceSpec(S, back), Write::ServiceUpdate(S, Some(started))])
            .unwrap();
    }

    pub(super) fn promote(&mut self, how: Promote) -> Result<(), PromoteError> {
        let writes = promote(&self.state, self.state.service(S).unwrap(), how)?;
        self.try_commit(vec![], writes).unwrap();
        Ok(())
    }

    /// Returns the number of healthy tasks that are meant to keep running, by image.
    pub(super) fn images(&self) -> BTreeMap<String, usize> {
        let mut images = BTreeMap::new();
        for task in
            self.live().iter().filter(|task| task.is_running_healthy() && task.desired == TaskState::Running)
        {
            *images.entry(task.spec.container.image.clone()).or_default() += 1;
        }
        images
    }

    /// Like `act`, but calls `inspect` after each orchestrator step and each round.
    pub(super) fn act_observed(&mut self, inspect: &mut dyn FnMut(&Self)) {
        for _ in 0..1_000 {
            let plan = self.decide();
            let mut any = !plan.is_empty();
            for step in plan.steps {
                self.try_commit(step.expects, step.writes).unwrap();
                inspect(self);
            }
            any |= self.schedule();
            any |= self.run_nodes();
            inspect(self);
            if !any {
                return;
            }
        }
        panic!("the cluster never became idle:\n{}", self.reasons.join("\n"));
    }

    /// Like `act_observed`, but also advances time until no timer is pending.
    pub(super) fn settle_observed(&mut self, inspect: &mut dyn FnMut(&Self)) {
        loop {
            self.act_observed(inspect);
            match self.wake_at {
                Some(at) => self.now = at.max(Timestamp(self.now.0 + 1)),
                None => return,
            }
        }
    }
}

pub(super) fn count(images: &[(&str, usize)]) -> BTreeMap<String, usize> {
    images.iter().map(|(image, count)| ((*image).to_owned(), *count)).collect()
}

fn awaits(step: u32, steps: u32) -> Option<UpdateState> {
    Some(UpdateState::AwaitsPromotion(Promotion::Step { step, steps }))
}

const STEPS: [(&str, &str); 1] = [("shoal.update.canary", "1,50%")];
const ONE_STEP: [(&str, &str); 1] = [("shoal.update.canary", "1")];

#[test]
fn canary_steps_wait_for_manual_promotion() {
    let mut world = running(4, &STEPS, UpdateConfig::default());
    assert_eq!(world.promote(Promote::Next), Err(PromoteError::NothingToPromote("s900".into())));
    let enough =
        &mut |world: &World| assert!(world.images().values().sum::<usize>() >= 4, "{:?}", world.images());
    world.deploy_revision("b");
    world.orchestrate();
    assert!(matches!(world.promote(Promote::Next), Err(PromoteError::NotReady { .. })));
    world.settle_observed(enough);
    assert_eq!((world.images(), world.update_state()), (count(&[("a", 4), ("b", 1)]), awaits(1, 2)));
    world.assert_converged();
    world.elect();
    assert!(world.decide().is_empty(), "expected a new leader to keep waiting for promotion");
    world.promote(Promote::Next).unwrap();
    assert_eq!(
        world.update_state(),
        Some(UpdateState::Updating),
        "expected promotion to resume the update immediately"
    );
    world.settle_observed(enough);
    assert_eq!((world.images(), world.update_state()), (count(&[("a", 4), ("b", 2)]), awaits(2, 2)));
    world.promote(Promote::Next).unwrap();
    world.settle_observed(enough);
    assert_eq!((world.images(), world.update_state()), (count(&[("b", 4)]), Some(UpdateState::Completed)));
    assert_eq!(world.state.rollout(S), None);
    world.assert_converged();
}

#[test]
fn automatic_canary_promotion_waits_for_watch_period_at_each_step() {
    let labels = [STEPS[0], ("shoal.update.promotion", "auto"), ("shoal.update.watch", "60s")];
    let mut world = running(4, &labels, UpdateConfig::default());
    world.deploy_revision("b");
    let started = world.now;
    let mut seen = BTreeSet::new();
    world.settle_observed(&mut |world| seen.extend([world.images().get("b").copied().unwrap_or_default()]));
    assert!(seen.is_superset(&BTreeSet::from([0, 1, 2, 4])), "{seen:?}");
    assert!(
        world.now.since(started) >= Duration::from_secs(120),
        "expected each canary step to be monitored for 60 s"
    );
    assert_eq!((world.images(), world.update_state()), (count(&[("b", 4)]), Some(UpdateState::Completed)));
    world.assert_converged();
}

#[test]
fn all_canary_steps_can_be_promoted_at_once() {
    let mut world = running(4, &STEPS, UpdateConfig::default());
    world.deploy_revision("b");
    world.settle();
    world.promote(Promote::All).unwrap();
    world.settle();
    assert_eq!((world.images(), world.update_state()), (count(&[("b", 4)]), Some(UpdateState::Completed)));
}

#[test]
fn canary_rollback_stops_only_canary_tasks() {
    let mut world = running(4, &STEPS, UpdateConfig::default());
    let before: BTreeSet<TaskId> = world.live().iter().map(|task| task.id).collect();
    world.deploy_revision("b");
    world.settle();
    // Scaling during the rollout is not a revision, so it survives the rollback.
    world.scale(S, 5);
    world.settle();
    assert_eq!(world.images(), count(&[("a", 5), ("b", 1)]));
    world.roll_back();
    world.orchestrate();
    assert_eq!(world.images(), count(&[("a", 5)]), "expected the canary to be stopped immediately");
    assert!(before.is_subset(&world.live().iter().map(|task| task.id).collect()));
    world.settle();
    assert_eq!(world.update_state(), Some(UpdateState::RollbackCompleted(RollbackCause::User)));
    assert_eq!((world.images(), world.state.rollout(S)), (count(&[("a", 5)]), None));
    world.assert_converged();
}

#[test]
fn canary_rollback_keeps_changes_made_after_the_update() {
    let mut world = running(4, &[STEPS[0], ("obsolete", "yes"), ("version", "a")], UpdateConfig::default());
    let mut expected = world.state.service(S).unwrap().spec.clone();
    world.change(S, |spec| {
        Arc::make_mut(&mut spec.task).container.image = "b".into();
        spec.labels.insert("version".into(), "b".into());
    });
    world.settle();
    let later = |spec: &mut ServiceSpec| {
        spec.labels.insert("team".into(), "web".into());
        spec.labels.remove("obsolete");
        spec.rollback = Some(UpdateConfig { parallelism: 3, ..UpdateConfig::default() });
    };
    world.change(S, later);
    world.settle();
    world.roll_back();
    later(&mut expected);
    assert_eq!(world.state.service(S).unwrap().spec, expected);
}

#[test]
fn failing_canary_pauses_or_rolls_back() {
    for (failure_action, ratio) in [(FailureAction::Pause, 500_000), (FailureAction::Rollback, 0)] {
        let config =
            UpdateConfig { failure_action, max_failure_millionths: ratio, ..UpdateConfig::default() };
        let mut world = running(4, &ONE_STEP, config);
        world.broken.insert("b".into());
        world.deploy_revision("b");
        world.settle_within(Duration::from_secs(60));
        assert_eq!(world.images(), count(&[("a", 4)]));
        match (failure_action, world.update_state()) {
            (FailureAction::Pause, Some(UpdateState::Paused(UpdateFailure::TaskFailed(_)))) => {
                world.broken.clear();
                world.deploy_revision("c");
                world.settle();
                assert_eq!(
                    world.images(),
                    count(&[("a", 4), ("c", 1)]),
                    "expected the corrected revision to start a new canary"
                );
            }
            (FailureAction::Rollback, Some(UpdateState::RollbackCompleted(RollbackCause::Failure(_)))) => {}
            other => panic!("{other:?}"),
        }
    }
}

#[test]
fn canary_failure_while_awaiting_promotion_rolls_back() {
    let config = UpdateConfig { failure_action: FailureAction::Rollback, ..UpdateConfig::default() };
    let mut world = running(3, &ONE_STEP, config);
    world.deploy_revision("b");
    world.settle();
    let canary = world.live().into_iter().find(|task| task.spec.container.image == "b").unwrap();
    world.pass(Duration::from_secs(3600));
    world.report(canary.id, TaskState::Failed);
    world.settle();
    assert!(matches!(world.update_state(), Some(UpdateState::RollbackCompleted(RollbackCause::Failure(_)))));
    assert_eq!(world.images(), count(&[("a", 3)]));
}

#[test]
fn replacement_tasks_use_old_revision_until_canary_is_promoted() {
    let mut world = running(4, &ONE_STEP, UpdateConfig::default());
    world.deploy_revision("b");
    world.settle();
    for task in world.live().into_iter().filter(|task| task.spec.container.image == "a").take(2) {
        world.report(task.id, TaskState::Failed);
    }
    world.cut_off.insert(n(1));
    world.node_state(n(1), NodeState::Down);
    world.scale(S, 6);
    world.settle();
    assert_eq!((world.images(), world.update_state()), (count(&[("a", 6), ("b", 1)]), awaits(1, 1)));
}

#[test]
fn rollout_survives_scaling_to_zero_and_back() {
    for strategy in [&ONE_STEP[..], &[("shoal.update.strategy", "blue-green")]] {
        let mut world = running(3, strategy, UpdateConfig::default());
        world.deploy_revision("b");
        world.settle();
        let (before, state) = (world.images(), world.update_state());
        world.scale(S, 0);
        world.settle();
        assert_eq!((world.images(), world.update_state()), (count(&[]), state.clone()));
        world.assert_converged();
        world.scale(S, 3);
        world.settle();
        assert_eq!((world.images(), world.update_state()), (before, state));
        world.promote(Promote::All).unwrap();
        world.settle();
        assert_eq!(world.update_state(), Some(UpdateState::Completed));
    }
}

#[test]
fn rollback_skips_canary_revision_that_was_never_promoted() {
    let mut world = running(3, &ONE_STEP, UpdateConfig::default());
    world.deploy_revision("b");
    world.settle();
    world.deploy_revision("c");
    world.settle();
    assert_eq!(world.images(), count(&[("a", 3), ("c", 1)]));
    world.roll_back();
    world.settle();
    assert_eq!(world.images(), count(&[("a", 3)]));
    // A revision that was rolled back before promotion is not a rollback target.
    assert_eq!(world.state.service(S).unwrap().previous_spec, None);
}

#[test]
fn promoted_canary_update_uses_start_first_even_if_stop_first_is_configured() {
    let config = UpdateConfig { order: UpdateOrder::StopFirst, parallelism: 2, ..UpdateConfig::default() };
    let mut world = running(5, &[ONE_STEP[0], ("shoal.update.promotion", "auto")], config);
    world.deploy_revision("b");
    world.settle_observed(&mut |world| assert!(world.images().values().sum::<usize>() >= 5));
    assert_eq!(world.images(), count(&[("b", 5)]));
}

#[test]
fn global_service_runs_canaries_on_subset_of_nodes() {
    let mut world = World::new(3);
    world.create(S, ServiceMode::Global, spec("a"));
    world.change(S, |spec| drop(spec.labels.insert("shoal.update.canary".into(), "25%".into())));
    world.settle();
    world.deploy_revision("b");
    world.settle();
    assert_eq!((world.images(), world.update_state()), (count(&[("a", 3), ("b", 1)]), awaits(1, 1)));
    world.add_node(4);
    world.settle();
    assert_eq!(
        world.images(),
        count(&[("a", 4), ("b", 1)]),
        "expected a new node to run the old revision until promotion"
    );
    world.promote(Promote::Next).unwrap();
    world.settle();
    assert_eq!(world.images(), count(&[("b", 4)]));
    world.assert_converged();
}

#[test]
fn canary_is_replaced_when_a_new_constraint_excludes_its_node() {
    let labels = [("shoal.update.canary", "1"), ("shoal.update.promotion", "manual")];
    let mut world = running(3, &labels, UpdateConfig::default());
    world.deploy_revision("b");
    world.settle();
    let canary = world.live().into_iter().find(|task| task.spec.container.image == "b").unwrap();
    let constraint = format!("node.id!={}", canary.node_id.unwrap());
    world.change_task(S, |task| task.placement.constraints.push(constraint.parse().unwrap()));
    world.settle();
    assert!(world.live().iter().all(|task| task.id != canary.id));
    assert!(world.update_state().unwrap().awaits_promotion());
}
