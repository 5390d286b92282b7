//! Property tests of canary and blue-green rollouts under random user actions, faults and leader
//! changes. Without faults, serving capacity must never drop. Under blue-green, only one revision
//! may receive traffic at a time.

use proptest::prelude::*;
use shoal_model::{FailureAction, Promote, UpdateOrder};

use super::canary::running;
use super::property::default_config;
use super::*;

const REPLICAS: u64 = 3;

#[derive(Debug, Clone)]
enum Op {
    Deploy(u8),
    Back,
    Promote(bool),
    Label(u8),
    Elect,
    Decide {
        /// Number of the plan's steps that are committed.
        steps: usize,
    },
    Schedule,
    RunNodes,
    Pass(u64),
    Fail(usize),
    Lose(u128),
    Return,
    Scale(u64),
}

/// Generates user and leader actions. With `faults`, also generates task failures, node loss and
/// scaling.
fn act(faults: bool) -> BoxedStrategy<Op> {
    let calm = prop_oneof![
        2 => (0..4u8).prop_map(Op::Deploy),
        1 => Just(Op::Back),
        2 => any::<bool>().prop_map(Op::Promote),
        1 => any::<u8>().prop_map(Op::Label),
        1 => Just(Op::Elect),
        8 => (0..4usize).prop_map(|steps| Op::Decide { steps }),
        6 => Just(Op::Schedule),
        9 => Just(Op::RunNodes),
        4 => (0..9u64).prop_map(Op::Pass),
    ];
    if !faults {
        return calm.boxed();
    }
    prop_oneof![
        9 => calm,
        1 => (0..9usize).prop_map(Op::Fail),
        1 => (1..=3u128).prop_map(Op::Lose),
        1 => Just(Op::Return),
        1 => (0..6u64).prop_map(Op::Scale),
    ]
    .boxed()
}

impl World {
    fn apply_rollout_op(&mut self, act: &Op) {
        self.pass(Duration::from_millis(100));
        match *act {
            Op::Deploy(image) => self.deploy_revision(&format!("v{image}")),
            Op::Back if self.state.service(S).unwrap().previous_spec.is_some() => self.roll_back(),
            Op::Back => {}
            Op::Promote(all) => drop(self.promote(if all { Promote::All } else { Promote::Next })),
            Op::Label(value) => {
                self.change(S, |spec| drop(spec.labels.insert("a".into(), value.to_string())))
            }
            Op::Elect => self.elect(),
            Op::Decide { steps } => {
                for step in self.decide().steps.into_iter().take(steps) {
                    let _refused = self.try_commit(step.expects, step.writes);
                    self.check_invariants();
                }
            }
            Op::Schedule => {
                self.schedule();
            }
            Op::RunNodes => {
                self.run_nodes();
            }
            Op::Pass(seconds) => self.pass(Duration::from_secs(seconds)),
            Op::Fail(pick) => {
                let running: Vec<_> =
                    self.live().into_iter().filter(|task| task.is_running_healthy()).collect();
                if let Some(task) =
                    running.get(pick).filter(|task| !self.cut_off.contains(&task.node_id.unwrap()))
                {
                    self.report(task.id, TaskState::Failed);
                }
            }
            Op::Lose(node) => {
                self.cut_off.insert(n(node));
                self.node_state(n(node), NodeState::Down);
            }
            Op::Return => {
                for node in std::mem::take(&mut self.cut_off) {
                    self.node_state(node, NodeState::Ready);
                }
            }
            Op::Scale(replicas) => self.scale(S, replicas),
        }
        self.check_invariants();
    }

    /// Asserts that only one revision receives traffic under blue-green. Runs after every command.
    fn check_invariants(&self) {
        let service = self.state.service(S).unwrap();
        if service.spec.labels.get("shoal.update.strategy").is_some_and(|strategy| strategy == "blue-green") {
            let traffic = self.traffic();
            assert!(
                traffic.len() <= 1,
                "two revisions receive traffic: {traffic:?}\n{}",
                self.reasons.join("\n")
            );
        }
    }
}

fn config() -> UpdateConfig {
    UpdateConfig {
        order: UpdateOrder::StartFirst,
        failure_action: FailureAction::Rollback,
        ..UpdateConfig::default()
    }
}

fn world(blue_green: bool, automatic: bool) -> World {
    let strategy = if blue_green { "blue-green" } else { "canary" };
    let promotion = if automatic { "auto" } else { "manual" };
    let labels = [
        ("shoal.update.strategy", strategy),
        ("shoal.update.promotion", promotion),
        ("shoal.update.keep", "20s"),
    ];
    let mut world = running(REPLICAS, &labels, config());
    world.change(S, |spec| spec.rollback = Some(config()));
    // Write the spec again, so that the previous spec also has the rollback config.
    world.change(S, |_| {});
    world.settle();
    world
}

proptest! {
    #![proptest_config(default_config())]

    #[test]
    fn serving_capacity_never_drops_during_rollout(
        blue_green: bool,
        automatic: bool,
        ops in proptest::collection::vec(act(false), 1..120),
    ) {
        let mut world = world(blue_green, automatic);
        for act in &ops {
            world.apply_rollout_op(act);
            let traffic = world.traffic();
            prop_assert!(
                traffic.values().sum::<usize>() as u64 >= REPLICAS,
                "too few tasks receive traffic: {:?} after operation {:?}\nreasons:\n{}",
                traffic, act, world.reasons.join("\n")
            );
        }
    }

    #[test]
    fn rollout_converges_after_faults_and_promotion(
        blue_green: bool,
        automatic: bool,
        ops in proptest::collection::vec(act(true), 1..100),
    ) {
        let mut world = world(blue_green, automatic);
        ops.iter().for_each(|act| world.apply_rollout_op(act));
        world.apply_rollout_op(&Op::Return);
        world.settle();
        world.assert_converged();
        while world.promote(Promote::Next).is_ok() {
            world.settle();
            world.assert_converged();
        }
        let is_paused = world.update_state().is_some_and(|state| state.is_paused());
        if !is_paused {
            prop_assert_eq!(world.state.rollout(S), None);
            let images = world.images();
            let replicas = world.state.service(S).unwrap().spec.mode.slots().unwrap();
            prop_assert_eq!(images.values().sum::<usize>() as u64, replicas, "{:?}", images);
            prop_assert!(images.len() <= 1, "{:?}", images);
        }
        world.elect();
        prop_assert!(world.decide().is_empty(), "expected a new leader to have nothing to do");
    }
}
