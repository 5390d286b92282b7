//! Makes one manager's `apply` differ from that of the others. An injected bug affects the whole
//! process, so this test has its own.
#![allow(clippy::unwrap_used)]

use std::time::Duration;

use shoal_actors::api::NodeApi as _;
use shoal_actors::node::Node;
use shoal_agent::problems::StateFindings;
use shoal_faults::Bug;
use shoal_model::{NodeSpec, Role};
use shoal_sim::hooks::{self, clock};
use shoal_sim::options::{Options, Profile};
use shoal_sim::report::trace::Trace;
use shoal_sim::transport::fabric::Depth;
use shoal_sim::world::World;
use shoal_state::store::{Command, Write};
use shoal_state::testkit::service;
use tokio::time::sleep;

/// Long enough for a manager to catch up, and to make its first comparison.
const SETTLE: Duration = Duration::from_secs(20);

fn node(world: &World, host: usize) -> &Node {
    world.hosts[host - 1].node().unwrap()
}

fn findings(world: &World) -> [StateFindings; 3] {
    [1, 2, 3].map(|host| node(world, host).state_findings().unwrap())
}

async fn write(world: &World, write: Write) {
    node(world, 1)
        .propose(Command { at: clock()(), writes: vec![write], ..Command::default() })
        .await
        .unwrap();
    sleep(Duration::from_secs(1)).await;
}

/// With the bug, h3 gives all commands that it applies at once the time of the first.
async fn diverge(world: &mut World) {
    world.hosts[2].stop().await.unwrap();
    for (id, name) in [(1, "web"), (2, "api")] {
        write(world, Write::ServiceCreate(Box::new(service(id, name)))).await;
    }

    sleep(SETTLE).await;
    shoal_faults::set(Some(Bug::ApplyDependsOnBatching)).unwrap();
    world.hosts[2].start().await.unwrap();
    while node(world, 3).state().unwrap().services().len() < 2 {
        sleep(Duration::from_millis(1)).await;
    }
    shoal_faults::set(None).unwrap();
}

async fn follow_remedy(world: &World) {
    let id = node(world, 3).local().node_id.unwrap();

    for role in [Role::Worker, Role::Manager] {
        write(world, Write::NodeSpec(id, NodeSpec { role, ..NodeSpec::default() })).await;
        sleep(SETTLE).await;
    }
}

async fn scenario() {
    let calm = Options::generated(1, Profile::Calm, Depth::Fast, Duration::ZERO);
    let options = Options { hosts: 3, managers: 3, snapshots: (10_000, 500), ..calm };
    let mut world = World::new(options, Trace::new(false));
    world.form().await.unwrap();

    sleep(SETTLE).await;
    assert!(findings(&world).iter().all(|it| it.compared_at > 0 && it.mismatch.is_none()));

    diverge(&mut world).await;
    sleep(SETTLE).await;
    let [first, second, third] = findings(&world).map(|findings| findings.mismatch);
    let third = third.expect("h3 should report a mismatch");
    assert_eq!((first, second), (None, None));
    assert!(third.is_outvoted && third.tables.contains("services"), "{third:?}");

    follow_remedy(&world).await;
    assert!(findings(&world).iter().all(|it| it.compared_at > third.index && it.mismatch.is_none()));
    world.end().await.unwrap();
}

#[test]
fn diverged_manager_reports_itself_until_it_has_rejoined() {
    let result = hooks::pinned(1, || hooks::in_virtual_time(scenario()));
    result.unwrap_or_else(|panic| std::panic::resume_unwind(panic));
}
