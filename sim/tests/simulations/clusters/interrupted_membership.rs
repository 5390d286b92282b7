//! Cuts the power of a host at every moment of an init, a join and a leave, and interrupts a
//! removal.

use std::sync::Arc;
use std::time::Duration;

use shoal_actors::api::{ApiError, LocalState, NodeApi as _};
use shoal_actors::node::Node;
use shoal_model::{Role, Service, ServiceId, ServiceMode, ServiceSpec, TaskSpec};
use shoal_sim::hooks::clock;
use shoal_sim::options::{Options, Profile};
use shoal_sim::report::trace::Trace;
use shoal_sim::transport::fabric::Depth;
use shoal_sim::world::{World, joining};
use shoal_state::store::{Command, Write};
use tokio::time::{sleep, timeout};

use crate::{init_options, run};

/// The time of each durable write. It is also the distance between two power cuts.
const SYNC: Duration = Duration::from_millis(2);

#[derive(Debug, Clone, Copy)]
enum Change {
    Init,
    Join(Role),
    Leave,
}

fn node(world: &World, host: usize) -> Node {
    world.hosts[host - 1].node().unwrap().clone()
}

impl Change {
    /// Starts two hosts. The second one makes the change.
    async fn prepare(self, seed: u64) -> World {
        let calm = Options::generated(seed, Profile::Calm, Depth::Fast, Duration::ZERO);
        let options = Options { hosts: 2, files: true, power_cuts: true, sync: (SYNC, SYNC), ..calm };
        let mut world = World::new(options, Trace::new(false));
        for host in &mut world.hosts {
            host.start().await.unwrap();
        }

        match self {
            Self::Init => {}
            Self::Join(_) => _ = node(&world, 1).init(init_options()).await.unwrap(),
            Self::Leave => _ = node(&world, 2).init(init_options()).await.unwrap(),
        }
        world
    }

    async fn make(self, world: &World) -> Result<(), ApiError> {
        let changing = node(world, 2);
        match self {
            Self::Init => changing.init(init_options()).await.map(drop),
            Self::Leave => changing.leave(true).await,
            Self::Join(role) => {
                let tokens = node(world, 1).state()?.cluster().unwrap().tokens.clone();
                let token = if role == Role::Manager { tokens.manager } else { tokens.worker };
                changing.join(joining(1, &token)).await.map(drop)
            }
        }
    }

    /// Returns whether the change had finished before the power cut.
    async fn interrupt_and_repeat(self, seed: u64, after: Duration) -> bool {
        let mut world = self.prepare(seed).await;
        let finished = timeout(after, self.make(&world)).await.map(Result::unwrap).is_ok();

        world.hosts[1].kill().await;
        world.hosts[1].start().await.unwrap();
        sleep(Duration::from_secs(3)).await;

        let is_member = node(&world, 2).local().state == LocalState::Active;
        let has_effect = is_member != matches!(self, Self::Leave);
        assert!(
            has_effect || !finished,
            "{self:?} was acknowledged, and lost in a power cut after {after:?}"
        );
        if !has_effect {
            self.make(&world).await.unwrap();
        }

        if matches!(self, Self::Leave) {
            Self::Init.make(&world).await.unwrap();
        }
        self.assert_works(&world, after).await;
        world.end().await.unwrap();
        finished
    }

    async fn assert_works(self, world: &World, after: Duration) {
        let (manager, nodes) = if matches!(self, Self::Join(_)) { (1, 2) } else { (2, 1) };
        sleep(Duration::from_secs(1)).await;
        node(world, manager).propose(Command::default()).await.unwrap();

        let state = node(world, manager).state().unwrap();
        let ready = state.nodes().filter(|node| node.status.is_connected()).count();
        assert!(state.cluster().is_some(), "no cluster after a power cut {after:?} into {self:?}");
        assert_eq!((state.nodes().len(), ready), (nodes, nodes), "after a power cut {after:?} into {self:?}");
    }

    fn interrupt_at_every_moment(self) {
        let finishes = |step: &u32| {
            let step = *step;
            run(async move || self.interrupt_and_repeat(step.into(), SYNC * step).await)
        };

        let steps = (0..1_000).find(finishes);
        assert!(steps > Some(5), "{self:?} should finish after several writes, but took {steps:?}");
    }
}

#[test]
fn interrupted_init_can_be_repeated() {
    Change::Init.interrupt_at_every_moment();
}

#[test]
fn interrupted_join_of_a_worker_adds_one_node() {
    Change::Join(Role::Worker).interrupt_at_every_moment();
}

#[test]
#[ignore = "long simulation"]
fn interrupted_join_of_a_manager_adds_one_node() {
    Change::Join(Role::Manager).interrupt_at_every_moment();
}

#[test]
fn interrupted_leave_can_be_repeated() {
    Change::Leave.interrupt_at_every_moment();
}

#[test]
fn joins_that_reach_no_manager_do_not_delay_a_stop() {
    run(async || {
        let mut world = Change::Join(Role::Worker).prepare(1).await;
        let token = node(&world, 1).state().unwrap().cluster().unwrap().tokens.worker.clone();
        world.hosts[0].kill().await;

        for _ in 0..30 {
            let (node, options) = (node(&world, 2), joining(1, &token));
            actix_rt::spawn(async move { node.join(options).await });
        }
        sleep(Duration::from_secs(1)).await;

        world.hosts[1].stop().await.unwrap();
    });
}

fn global_service() -> Service {
    let mut task = TaskSpec::default();
    task.container.image = "web:1".into();

    let spec = ServiceSpec {
        name: "web".into(),
        labels: Default::default(),
        mode: ServiceMode::Global,
        task: Arc::new(task),
        update: None,
        rollback: None,
        endpoint: Default::default(),
    };
    Service::new(ServiceId::from_u128(1), spec)
}

async fn write(world: &World, write: Write) {
    let command = Command { at: clock()(), writes: vec![write], ..Command::default() };
    node(world, 1).propose(command).await.unwrap();
    sleep(Duration::from_secs(10)).await;
}

/// Starts a manager and a worker, each with one task.
async fn cluster_with_tasks() -> World {
    let join = Change::Join(Role::Worker);
    let world = join.prepare(1).await;
    join.make(&world).await.unwrap();

    write(&world, Write::ServiceCreate(Box::new(global_service()))).await;
    world
}

async fn remove_worker(world: &World) {
    write(world, Write::NodeRemove(node(world, 2).local().node_id.unwrap())).await;
    assert_eq!(node(world, 2).local().state, LocalState::Error);
}

#[test]
fn removed_node_ends_its_tasks_after_a_restart_of_its_daemon() {
    run(async || {
        let mut world = cluster_with_tasks().await;
        world.hosts[1].engine.set_hung(true);
        remove_worker(&world).await;

        world.hosts[1].stop().await.unwrap();
        world.hosts[1].engine.set_hung(false);
        sleep(Duration::from_secs(10)).await;
        assert_eq!(world.hosts[1].engine.running().len(), 1);

        world.hosts[1].start().await.unwrap();
        sleep(Duration::from_secs(30)).await;
        assert_eq!(world.hosts[1].engine.all(), []);

        node(&world, 2).leave(false).await.unwrap();
        world.end().await.unwrap();
    });
}

#[test]
fn leave_fails_until_its_containers_are_removed() {
    for (is_removed, restarts) in [(false, false), (false, true), (true, false), (true, true)] {
        run(async move || {
            let mut world = cluster_with_tasks().await;
            world.hosts[1].engine.set_dead(true);
            if is_removed {
                remove_worker(&world).await;
            }

            let error = node(&world, 2).leave(false).await.unwrap_err().to_string();
            assert!(error.contains("1 of them did not stop"), "{error}");

            if restarts {
                world.hosts[1].kill().await;
                world.hosts[1].start().await.unwrap();
            }
            assert_eq!(node(&world, 2).local().state, LocalState::Error);

            world.hosts[1].engine.set_dead(false);
            node(&world, 2).leave(false).await.unwrap();
            assert_eq!(world.hosts[1].engine.all(), []);
            world.end().await.unwrap();
        });
    }
}

#[test]
fn forced_leave_succeeds_without_an_engine() {
    run(async || {
        let world = cluster_with_tasks().await;
        world.hosts[1].engine.set_dead(true);

        node(&world, 2).leave(true).await.unwrap();
        assert_eq!(node(&world, 2).local().state, LocalState::Inactive);
    });
}
