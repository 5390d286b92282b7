//! Regression scenarios for cluster-wide failures that random runs rarely produce.

mod certificates;
mod interrupted_membership;
mod maintenance;
mod node_keys;
mod tenants;
mod volume_moves;
mod volume_replicas;

use std::cell::Cell;
use std::sync::Arc;
use std::time::Duration;

use shoal_actors::api::{LocalState, NodeApi as _};
use shoal_model::{
    EndpointSpec, NodeSpec, Role, Service, ServiceId, ServiceMode, ServiceSpec, TaskSpec, TaskState,
};
use shoal_net::pki::next_root::next_root;
use shoal_sim::attackers::imposter::Imposter;
use shoal_sim::checkers::healed;
use shoal_sim::faults::{Fault, ScheduledFault};
use shoal_sim::hooks::clock;
use shoal_sim::options::{Options, Profile};
use shoal_sim::report::trace::Trace;
use shoal_sim::runner::scale_test::{self, Size};
use shoal_sim::transport::fabric::Depth;
use shoal_sim::workload::client::Client;
use shoal_sim::workload::operations::Action;
use shoal_sim::world::World;
use shoal_state::store::{Command, State, Write};
use tokio::time::{Instant, sleep};

use crate::run;

const HOUR_MS: i64 = 3_600_000;

/// Creates a world with three managers, `hosts - 3` workers and no random faults.
fn world(hosts: usize, duration: Duration) -> World {
    let calm = Options::generated(1, Profile::Calm, Depth::Fast, duration);
    let cert_life = Duration::from_secs(90 * 24 * 3_600);
    World::new(Options { hosts, managers: 3, cert_life, ..calm }, Trace::new(false))
}

fn leader(world: &World) -> Option<usize> {
    let nodes = world.nodes.borrow();
    let leads = |raft: shoal_raft::RaftHandle| raft.leadership().borrow().is_me;
    nodes.iter().find(|(_, node)| node.raft().is_some_and(leads)).map(|(host, _)| *host)
}

async fn assert_recovers(world: &World) {
    let started_at = Instant::now();
    while let Some(problem) = healed(&world.hosts) {
        assert!(
            started_at.elapsed() < Duration::from_secs(120),
            "the cluster should recover within 120 s: {problem}"
        );
        sleep(Duration::from_millis(200)).await;
    }
}

#[test]
#[ignore = "long simulation"]
fn fake_manager_cannot_remove_nodes() {
    run(async || {
        let duration = Duration::from_secs(40);
        let mut world = world(4, duration);
        world.form().await.unwrap();
        let state = world.hosts[0].node().unwrap().state().unwrap();
        let imposter = Imposter::start(&world.fabric, 250, &state).unwrap().unwrap();
        sleep(Duration::from_secs(2)).await;
        // Without a quorum, the remaining nodes query every apparent manager, including the
        // imposter.
        let first = leader(&world).unwrap();
        let unplugged = [first, first % 3 + 1];
        let nodes = world.nodes.clone();
        let schedule =
            unplugged.map(|host| ScheduledFault { at: Duration::ZERO, duration, fault: Fault::Unplug(host) });
        let background = async {
            sleep(duration / 2).await;
            for (host, node) in nodes.borrow().iter().filter(|(host, _)| !unplugged.contains(host)) {
                assert_eq!(node.local().state, LocalState::Active, "h{host}: {}", node.local().error);
            }
        };
        let (formed, broken) = (Instant::now(), Cell::new(false));
        let (result, ()) = tokio::join!(world.run_scenario(&schedule, formed, &broken), background);
        result.unwrap();
        drop(imposter);
        assert_recovers(&world).await;
        world.end().await.unwrap();
    });
}

/// Changes the role of node h5 and waits until its certificate has the new role.
async fn change_role(world: &World, role: Role) {
    let leading = || leader(world).and_then(|host| world.hosts[host - 1].node());
    let leader = leading().unwrap();
    let state = leader.state().unwrap();
    let node = state.nodes().find(|node| node.hostname() == "h5").unwrap();
    let writes = vec![Write::NodeSpec(node.id, NodeSpec { role, ..node.spec.clone() })];
    leader.propose(Command { at: clock()(), writes, ..Command::default() }).await.unwrap();
    let started_at = Instant::now();
    let is_done = |state: State| state.node(node.id).is_some_and(|node| node.role == role);
    while !leading().and_then(|leader| leader.state().ok()).is_some_and(is_done) {
        assert!(started_at.elapsed() < Duration::from_secs(60), "h5 should become a {role} within 60 s");
        sleep(Duration::from_millis(100)).await;
    }
}

#[test]
#[ignore = "long simulation"]
fn cluster_tolerates_hours_of_clock_skew() {
    run(async || {
        let mut world = world(5, Duration::from_secs(15));
        for (host, hours) in world.hosts.iter().zip([2, 0, -1, 1, -2]) {
            host.clock.set_offset(hours * HOUR_MS);
        }
        world.form().await.unwrap();
        // The leader issues certificates. Kill the leader in each round, so that the next issuer
        // has a different clock.
        for role in [Role::Manager, Role::Worker, Role::Manager] {
            assert_recovers(&world).await;
            change_role(&world, role).await;
            let at = Duration::from_secs(1);
            let fault = Fault::Kill(leader(&world).unwrap());
            let scheduled = ScheduledFault { at, duration: Duration::from_secs(5), fault };
            world.run_scenario(&[scheduled], Instant::now(), &Cell::new(false)).await.unwrap();
        }
        assert_recovers(&world).await;
        world.end().await.unwrap();
    });
}

#[test]
#[ignore = "long simulation"]
fn managers_unlock_after_faults_during_key_rotation() {
    run(async || {
        let duration = Duration::from_secs(12);
        let mut world = world(5, duration);
        (world.options.power_cuts, world.options.files) = (true, true);
        world = World::new(world.options.clone(), Trace::new(false));
        world.form().await.unwrap();
        let client = Client::new(&world.options, Trace::new(false));
        world.unlock_keys = client.unlock_keys();
        for round in 0..12 {
            let first = leader(&world).unwrap();
            let asked = world.hosts[first % 3].node().unwrap().clone();
            let full = Fault::DiskFull(first % 3 + 1);
            let (at, duration) = (Duration::from_micros(700 * round), Duration::from_secs(4));
            let faults = match round % 4 {
                0 => vec![Fault::Kill(first)],
                1 => vec![Fault::Blackout([1, 2, 3].into())],
                2 => vec![full],
                _ => vec![full, Fault::Kill(first)],
            };
            let schedule: Vec<_> =
                faults.into_iter().map(|fault| ScheduledFault { at, duration, fault }).collect();
            // Every fourth round disables autolock, and the next one enables it again.
            let action = if round % 4 == 3 { Action::Unlock } else { Action::Lock };
            let formed = Instant::now();
            let changing = async {
                client.execute(&asked, &action).await;
            };
            let broken = Cell::new(false);
            let (result, ()) = tokio::join!(world.run_scenario(&schedule, formed, &broken), changing);
            result.unwrap();
            assert_recovers(&world).await;
        }
        assert!(world.unlock_keys.borrow().len() > 6);
        // Promotion locks a node's data, and demotion unlocks it.
        client.execute(&world.hosts[0].node().unwrap().clone(), &Action::Lock).await;
        for role in [Role::Manager, Role::Worker, Role::Manager] {
            change_role(&world, role).await;
            assert_recovers(&world).await;
        }
        world.restart_all().await.unwrap();
        assert_recovers(&world).await;
        world.end().await.unwrap();
    });
}

/// Starts a root CA rotation through the leader.
async fn replace_root(world: &World) {
    while leader(world).is_none() {
        sleep(Duration::from_millis(100)).await;
    }
    let leading = leader(world).and_then(|host| world.hosts[host - 1].node()).unwrap();
    let state = leading.state().unwrap();
    let cluster = state.cluster().unwrap();
    let change = next_root(&cluster.root_ca, cluster.id, None, clock()(), 0).unwrap();
    let writes = vec![Write::RootRotate(Box::new(change))];
    leading.propose(Command { at: clock()(), writes, ..Command::default() }).await.unwrap();
}

#[test]
#[ignore = "long simulation"]
fn root_rotation_reaches_all_nodes_despite_faults() {
    run(async || {
        let duration = Duration::from_secs(40);
        let calm = Options::generated(1, Profile::Calm, Depth::Fast, duration);
        let cert_life = Duration::from_secs(90 * 24 * 3_600);
        let options = Options { hosts: 6, managers: 3, cert_life, files: true, ..calm };
        let mut world = World::new(options, Trace::new(false));
        for (host, hours) in world.hosts.iter().zip([2, 0, -1, 1, -2, 0]) {
            host.clock.set_offset(hours * HOUR_MS);
        }
        world.form().await.unwrap();
        let root = |world: &World| {
            let state = world.hosts.iter().find_map(|host| host.node()?.state().ok()).unwrap();
            state.cluster().unwrap().clone()
        };
        let before = root(&world);
        for round in 0..2 {
            // Start two rotations in quick succession. The second rotation starts when some nodes
            // already have certificates from the first rotation.
            replace_root(&world).await;
            sleep(Duration::from_millis(250)).await;
            replace_root(&world).await;
            let (first, at) = (leader(&world).unwrap_or(1), Duration::from_millis(200));
            let scheduled =
                |seconds, fault| ScheduledFault { at, duration: Duration::from_secs(seconds), fault };
            let schedule = [
                scheduled(12, Fault::Kill(first)),
                scheduled(8, Fault::DiskFull(first % 3 + 1)),
                scheduled(10, Fault::Split([4, 5].into())),
                scheduled(if round == 0 { 1 } else { 20 }, Fault::Kill(6)),
            ];
            world.run_scenario(&schedule[round..], Instant::now(), &Cell::new(false)).await.unwrap();
        }
        assert_recovers(&world).await;
        let after = root(&world);
        assert!(before.root_ca != after.root_ca && before.tokens.worker != after.tokens.worker);
        world.end().await.unwrap();
    });
}

/// Returns a job scheduled daily at 02:30 Berlin time.
fn nightly() -> Service {
    let mut task = TaskSpec::default();
    task.container.image = "ends:0:1".into();
    let labels = [("shoal.schedule", "30 2 * * *"), ("shoal.schedule.zone", "Europe/Berlin")];
    let spec = ServiceSpec {
        name: "nightly".into(),
        labels: labels.map(|(key, value)| (key.to_owned(), value.to_owned())).into(),
        mode: ServiceMode::ReplicatedJob { completions: 2, concurrent: 2 },
        task: Arc::new(task),
        update: None,
        rollback: None,
        endpoint: EndpointSpec::default(),
    };
    Service::new(ServiceId::from_u128(1), spec)
}

#[test]
#[ignore = "long simulation"]
fn nightly_job_runs_once_across_dst_changes_and_faults() {
    // On 28 March 2027, 02:30 is skipped, so the job runs at 03:00 (01:00 UTC). On 31 October,
    // 02:30 occurs twice, at 00:30 and 01:30 UTC.
    for due in [1_806_195_600_000_i64, 1_824_942_600_000] {
        run(async move || {
            let mut world = world(5, Duration::from_secs(40));
            let ahead = due - 20_000 - i64::try_from(clock()().0).unwrap();
            let set_clocks = |world: &World, ahead: i64| {
                for (host, apart) in world.hosts.iter().zip([0, 400, -400, 200, -200]) {
                    host.clock.set_offset(ahead + apart);
                }
            };
            set_clocks(&world, ahead);
            world.form().await.unwrap();
            let left = due - i64::try_from(clock()().0).unwrap() - ahead;
            let at = Duration::from_millis(u64::try_from(left).unwrap());
            let first = leader(&world).unwrap();
            let writes = vec![Write::ServiceCreate(Box::new(nightly()))];
            let command = Command { at: clock()(), writes, ..Command::default() };
            world.hosts[first - 1].node().unwrap().propose(command).await.unwrap();

            let scheduled = |at, fault| ScheduledFault { at, duration: Duration::from_secs(6), fault };
            let schedule = [
                scheduled(at - Duration::from_secs(1), Fault::DiskFull(first % 3 + 1)),
                scheduled(at + Duration::from_millis(5), Fault::Kill(first)),
            ];
            world.run_scenario(&schedule, Instant::now(), &Cell::new(false)).await.unwrap();
            assert_recovers(&world).await;
            let is_done_once = |world: &World| {
                let state = world.hosts.iter().find_map(|host| host.node()?.state().ok()).unwrap();
                let status = state.schedule(ServiceId::from_u128(1)).unwrap();
                let done = state.tasks().filter(|task| task.status.state == TaskState::Complete).count();
                assert_eq!((status.started, status.skipped_count, done), (1, 0, 2), "{status:?}");
            };
            is_done_once(&world);
            // Advance the clocks to an hour after the job ran. In October, 02:30 occurs for the
            // second time at that point.
            let now = i64::try_from(clock()().0).unwrap() + ahead;
            set_clocks(&world, ahead + due + HOUR_MS - 5_000 - now);
            sleep(Duration::from_secs(20)).await;
            assert_recovers(&world).await;
            is_done_once(&world);
            world.end().await.unwrap();
        });
    }
}

/// Log entries and frames must not contain a copy of the spec for each task, because the copies
/// would make entries and frames exceed their size limits.
#[test]
#[ignore = "long simulation"]
fn service_with_large_spec_runs_thousands_of_tasks() {
    let size = Size { nodes: 12, tasks: 5_000, each: 5_000, environment: 10_000 };
    let metrics = run(move || scale_test::run(size)).unwrap();
    assert!(metrics.moved > 100, "expected more than 100 rescheduled tasks: {metrics:?}");
}
