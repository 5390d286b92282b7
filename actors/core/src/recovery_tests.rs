//! Tests of restores, which involve the state machine and the orchestrator.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use rand::SeedableRng as _;

use crate::apply::Restoration;
use crate::auth::{Token, TokenWrite};
use crate::backup::*;
use crate::model::*;
use crate::orchestrator::Orchestrator;
use crate::root_rotation::next_step;
use crate::root_rotation::tests::change;
use crate::storage::pin_change;
use crate::store::tests::service;
use crate::store::{Command, NewTask, State, Write};

const NOW: Timestamp = Timestamp(1_800_000_000_000);
/// The lost manager, two workers and the restored manager.
const NODES: [NodeId; 4] = [NodeId::from_u128(1), A, B, NodeId::from_u128(9)];
const A: NodeId = NodeId::from_u128(2);
const B: NodeId = NodeId::from_u128(3);
const DB: ServiceId = ServiceId::from_u128(1);

#[derive(Clone)]
struct World(State);

impl World {
    fn new() -> Self {
        let cluster = Cluster {
            meta: Meta::default(),
            id: ClusterId::from_u128(1),
            spec: ClusterSpec::default(),
            root_ca: RootCa::default(),
            tokens: JoinTokens::default(),
        };
        let mut world = Self(State::default());
        world.write(Write::Cluster(Box::new(cluster)));
        world.backup(BackupWrite::Key { key: BackupKey([1; 32]), replaces: false });
        world.join(NODES[0], Role::Manager);
        world.join(A, Role::Worker);
        world.join(B, Role::Worker);
        world
    }

    fn write(&mut self, write: Write) {
        let index = self.0.applied() + 1;
        let at = if self.0.recovery().is_some() { NOW } else { Timestamp(index) };
        self.0.apply(index, 1, Command { at, writes: vec![write], ..Command::default() }).unwrap();
    }

    fn backup(&mut self, write: BackupWrite) {
        self.write(Write::Backup(Box::new(write)));
    }

    fn join(&mut self, id: NodeId, role: Role) {
        let status = NodeStatus { state: NodeState::Ready, ..NodeStatus::default() };
        let spec = NodeSpec { role, ..NodeSpec::default() };
        self.write(Write::NodeCreate(Box::new(Node { id, spec, role, status, ..Node::default() })));
    }

    fn create(&mut self, id: u128, name: &str, change: impl FnOnce(&mut TaskSpec)) -> ServiceId {
        let mut service = service(id, name);
        change(Arc::make_mut(&mut service.spec.task));
        self.write(Write::ServiceCreate(Box::new(service)));
        ServiceId::from_u128(id)
    }

    /// Creates `db` with a volume, and runs task 1 on `A`.
    fn create_db(&mut self) {
        let mount = Mount {
            kind: MountKind::Volume,
            source: "data".into(),
            target: "/data".into(),
            ..Mount::default()
        };
        self.create(1, "db", |task| task.container.mounts.push(mount));
        self.pin(A);
        self.run(1, DB, A);
    }

    /// Creates a network and a service in it, and runs one task. All three get the ID `id`.
    fn deploy(&mut self, id: u128, node: NodeId) {
        let network = NetworkId::from_u128(id);
        let spec = NetworkSpec { name: "back".into(), ..NetworkSpec::default() };
        self.write(Write::NetworkCreate(Box::new(Network { id: network, spec, ..Network::default() })));
        let attachment = NetworkAttachment::new(network, Vec::new());
        let service = self.create(id, "web", |task| task.networks.push(attachment));
        self.run(id, service, node);
    }

    fn pin(&mut self, node: NodeId) {
        self.write(Write::VolumePin(Box::new(pin_change(&self.0, "db", "data", node))));
    }

    fn run(&mut self, id: u128, service: ServiceId, node: NodeId) {
        let id = TaskId::from_u128(id);
        self.write(Write::TaskCreate(new_task(id, service)));
        self.write(Write::TaskAssign { id, node, ports: Vec::new(), message: String::new(), at: NOW });
        self.write(Write::TaskStatus(id, TaskStatus { state: TaskState::Running, ..TaskStatus::default() }));
    }

    fn stop(&mut self, id: u128) {
        let id = TaskId::from_u128(id);
        self.write(Write::TaskDesired(id, TaskState::Shutdown));
        self.write(Write::TaskStatus(id, TaskStatus { state: TaskState::Shutdown, ..TaskStatus::default() }));
    }

    fn restored(&self) -> Self {
        let restoration = Restoration {
            epoch: epoch(&self.0, NOW),
            backup_at: Timestamp(self.0.applied()),
            now: NOW,
            node: NODES[3],
            hostname: "new".into(),
            addr: "192.0.2.9:2377".into(),
            key: [9; 32],
            tokens: JoinTokens { worker: "w".into(), manager: "m".into() },
            next_tokens: None,
        };
        Self(self.0.clone().restored(restoration).unwrap())
    }

    /// Applies the report of a node whose checkpoint and containers are those of `lost`.
    fn report(&mut self, lost: &Self, node: NodeId) {
        self.report_with(node, Checkpoint::of(&lost.0, node), lost.running_on(node));
    }

    fn report_with(&mut self, node: NodeId, checkpoint: Option<Checkpoint>, running: BTreeSet<TaskId>) {
        report_writes(&self.0, node, checkpoint, running).into_iter().for_each(|write| self.backup(write));
    }

    fn running_on(&self, node: NodeId) -> BTreeSet<TaskId> {
        self.0.tasks_of_node(node).filter(|task| task.is_live()).map(|task| task.id).collect()
    }

    fn finish(&mut self) {
        self.backup(BackupWrite::Collected);
        releases(&self.0).into_iter().for_each(|write| self.backup(write));
    }

    /// Returns whether the orchestrator would create or stop a task.
    fn changes_tasks(&self) -> bool {
        let mut rng = rand_chacha::ChaCha12Rng::seed_from_u64(1);
        let plan = Orchestrator::new(&self.0, NOW).decide(&self.0, NOW, &mut rng);
        let is_live = |id: &TaskId| self.0.task(*id).is_some_and(|task| task.is_live());
        plan.steps.iter().flat_map(|step| &step.writes).any(|write| match write {
            Write::TaskDesired(id, _) => is_live(id),
            write => matches!(write, Write::TaskCreate(_)),
        })
    }
}

fn new_task(id: TaskId, service: ServiceId) -> NewTask {
    NewTask::new(id, service, Slot::Replica(1))
}

#[test]
fn restored_state_has_one_manager_and_higher_indexes() {
    let mut lost = World::new();
    lost.create_db();
    let restored = lost.restored().0;
    let first = NOW.0 * 1000;
    assert_eq!(restored.applied(), first);
    assert!(restored.discovery_index() >= first && restored.kv().key_index("absent") == first);
    assert_eq!(restored.catalog().index(&crate::catalog::CatalogTopic::Services), first);
    assert_eq!(restored.service(DB).unwrap().meta.spec_version, first);
    assert!(restored.nodes().filter(|it| it.spec.role == Role::Manager).map(|it| it.id).eq([NODES[3]]));
    assert!(NODES.iter().all(|node| restored.is_suspended(*node)) && restored.is_held(DB));
    assert_eq!(restored.cluster().unwrap().tokens.worker, "w");
    assert!(epoch(&restored, Timestamp(1)) > first, "a slow clock should not lower the index");
    let copy = State::from_records(restored.records()).unwrap();
    assert_eq!((copy.recovery(), copy.backup_key()), (restored.recovery(), restored.backup_key()));
}

#[test]
fn database_that_moved_after_the_backup_stays_on_its_new_node() {
    let mut lost = World::new();
    lost.create_db();
    let backup = lost.clone();
    lost.stop(1);
    lost.pin(B);
    lost.run(2, DB, B);
    for order in [[A, B], [B, A]] {
        let mut world = backup.restored();
        order.into_iter().for_each(|node| world.report(&lost, node));
        world.finish();
        assert_eq!(world.0.volume_pin("data", "db").unwrap().node, B);
        assert_eq!(world.running_on(B), lost.running_on(B));
        assert!(!world.0.is_held(DB) && world.running_on(A).is_empty() && !world.changes_tasks());
    }
}

#[test]
fn database_is_held_until_its_new_node_reports() {
    let mut lost = World::new();
    lost.create_db();
    let mut world = lost.restored();
    lost.stop(1);
    lost.pin(B);
    lost.run(2, DB, B);
    // Without a checkpoint, nothing shows that the data on this node is outdated.
    world.report_with(A, None, BTreeSet::new());
    world.finish();
    assert!(world.0.is_held(DB) && world.running_on(A).is_empty() && !world.changes_tasks());
    let create = vec![Write::TaskCreate(new_task(TaskId::from_u128(7), DB))];
    assert!(world.0.clone().apply(u64::MAX, 1, Command { writes: create, ..Command::default() }).is_err());
    let mut resumed = world.clone();
    resumed.backup(BackupWrite::Release(DB));
    assert!(resumed.changes_tasks());

    world.report(&lost, B);
    assert_eq!(releases(&world.0), [BackupWrite::Release(DB)]);
}

#[test]
fn update_status_still_belongs_to_its_spec_after_a_restore() {
    let mut lost = World::new();
    lost.create_db();
    let is_current =
        |world: &World| world.0.service(DB).is_some_and(|it| it.meta.revision != it.meta.spec_version);
    let mut world = lost.restored();
    lost.write(Write::ServiceUpdate(DB, None));
    assert!(!is_current(&world) && is_current(&lost.restored()));
    world.report(&lost, A);
    assert!(is_current(&world));
}

#[test]
fn database_whose_container_has_exited_is_held() {
    let mut lost = World::new();
    lost.create_db();
    let mut world = lost.restored();
    world.report_with(A, Checkpoint::of(&lost.0, A), BTreeSet::new());
    world.finish();
    assert!(world.0.is_held(DB) && !world.0.is_suspended(A));
}

#[test]
fn late_checkpoint_does_not_undo_changes_after_the_restore() {
    let mut lost = World::new();
    lost.create_db();
    lost.deploy(5, B);
    let mut world = lost.restored();
    lost.stop(1);
    lost.pin(B);
    lost.run(2, DB, B);
    world.finish();
    world.pin(NODES[3]);
    world.write(Write::ServiceRemove(ServiceId::from_u128(5)));
    world.report(&lost, B);
    assert_eq!(world.0.volume_pin("data", "db").unwrap().node, NODES[3]);
    assert!(world.0.service_named("web").is_none());
}

#[test]
fn node_and_redeployed_stack_that_are_newer_than_the_backup_are_recovered() {
    let (mut lost, new) = (World::new(), NodeId::from_u128(4));
    lost.deploy(5, A);
    let mut world = lost.restored();
    lost.stop(5);
    lost.write(Write::ServiceRemove(ServiceId::from_u128(5)));
    lost.write(Write::NetworkRemove(NetworkId::from_u128(5)));
    lost.write(Write::NetworkCleared { network: NetworkId::from_u128(5), node: A });
    lost.join(new, Role::Manager);
    lost.deploy(6, new);
    world.report(&lost, new);
    world.report(&lost, A);
    world.finish();
    let [ours, theirs] = [&world, &lost].map(|it| it.0.service_named("web").unwrap());
    assert_eq!((ours.id, &ours.networks), (theirs.id, &theirs.networks));
    assert!(world.0.networks().map(|it| it.id).eq([NetworkId::from_u128(6)]));
    assert_eq!(
        world.0.free_addresses(NetworkId::from_u128(6)),
        lost.0.free_addresses(NetworkId::from_u128(6))
    );
    assert_eq!(world.0.node(new).unwrap().spec.role, Role::Worker);
    assert_eq!(world.running_on(new), lost.running_on(new));
    assert!(!world.0.is_suspended(new) && !world.0.is_held(ours.id) && !world.changes_tasks());
}

#[test]
fn revocations_after_the_backup_survive_the_restore() {
    let mut lost = World::new();
    let token = |name: &str, byte| {
        let (name, digest, created_at) = (name.into(), [byte; 32], Timestamp(1));
        let token = Token { name, digest, grants: Arc::default(), created_at, expires_at: None };
        Write::Token(TokenWrite::Create(Box::new(token)))
    };
    lost.write(token("kept", 1));
    lost.write(token("revoked", 2));
    let mut world = lost.restored();
    lost.write(Write::Token(TokenWrite::Remove("revoked".into())));
    lost.write(Write::NodeRemove(B));
    world.report(&lost, A);
    assert!(world.0.tokens().iter().map(|token| &token.name).eq(["kept"]));
    assert!(world.0.is_removed(B));
}

#[test]
fn node_with_unknown_containers_gets_no_session_until_it_is_confirmed() {
    let mut lost = World::new();
    let mut world = lost.restored();
    lost.deploy(5, B);
    // The checkpoint of another node proves nothing.
    world.report_with(A, Checkpoint::of(&lost.0, B), lost.running_on(B));
    world.finish();
    assert_eq!(world.0.recovery().unwrap().awaited(A), Some(Awaited::Confirmation(1)));
    assert_eq!((world.0.services().len(), world.0.tasks().len()), (0, 0));
    [A, B].into_iter().for_each(|node| world.backup(BackupWrite::Confirm(node)));
    assert!(!world.0.is_suspended(A) && world.0.is_suspended(B));
}

#[test]
fn only_node_without_a_working_cluster_follows_a_restore() {
    let (day, mut world) = (Duration::from_secs(86_400), World::new());
    assert!(follows_restored_cluster(LEADERLESS_MIN, day, None, false));
    assert!(!follows_restored_cluster(LEADERLESS_MIN / 2, Duration::ZERO, None, false));
    assert!(follows_restored_cluster(Duration::ZERO, Duration::ZERO, Some(&world.0), false));
    for (node, follows) in [(A, false), (B, true)] {
        world.write(Write::NodeStatus(node, NodeStatus { state: NodeState::Down, ..NodeStatus::default() }));
        assert_eq!(follows_restored_cluster(Duration::ZERO, day, Some(&world.0), false), follows);
    }
    world.write(Write::RootKeyExposed);
    for uptime in [Duration::ZERO, day] {
        assert!(!follows_restored_cluster(Duration::ZERO, uptime, Some(&world.0), false));
    }
    assert!(follows_restored_cluster(LEADERLESS_MIN, day, Some(&world.0), false));
}

#[test]
fn old_ca_key_does_not_fence_a_working_cluster_during_a_rotation() {
    let mut world = World::new();
    world.write(Write::RootKeyExposed);
    world.write(change(1, Some(2)));
    assert!(!follows_restored_cluster(Duration::ZERO, Duration::ZERO, Some(&world.0), false));
    for state in [None, Some(&world.0)] {
        let follows = |leaderless| follows_restored_cluster(leaderless, leaderless, state, true);
        assert!(!follows(LEADERLESS_MIN) && follows(LEADERLESS_MIN_OLD_ROOT));
    }
}

#[test]
fn start_and_end_of_a_ca_rotation_each_start_a_backup() {
    let mut world = World::new();
    let before = Credentials::of(&world.0);
    world.write(change(1, Some(2)));
    let during = Credentials::of(&world.0);
    for _ in 0..2 {
        let wanted = world.0.root_rotation().unwrap().wanted();
        NODES[..3].iter().for_each(|node| world.write(Write::NodeTrust(*node, wanted.clone())));
        world.write(next_step(&world.0).unwrap());
    }
    assert!(before != during && during != Credentials::of(&world.0));
}

#[test]
fn backup_key_is_exposed_from_a_demotion_until_it_is_replaced() {
    let mut world = World::new();
    world.write(Write::RootKeyExposed);
    world.write(change(1, Some(2)));
    world.backup(BackupWrite::Key { key: BackupKey([2; 32]), replaces: false });
    assert!(State::from_records(world.0.records()).unwrap().backup_key_exposed().is_some());
    world.backup(BackupWrite::Key { key: BackupKey([2; 32]), replaces: true });
    assert_eq!(world.0.backup_key_exposed(), None);
}

#[test]
fn node_that_joined_after_the_backup_is_awaited_once_another_node_reports() {
    let (mut lost, new) = (World::new(), NodeId::from_u128(4));
    let mut world = lost.restored();
    lost.join(new, Role::Worker);
    lost.write(Write::NodeSpec(new, NodeSpec { name: Some("late".into()), ..NodeSpec::default() }));
    lost.deploy(5, new);
    world.report(&lost, A);
    world.finish();
    assert!(world.0.awaited_nodes().any(|awaited| awaited == (new, Awaited::Report)));
    world.report(&lost, new);
    world.report(&lost, B);
    assert!(!world.0.is_suspended(new) && world.0.node(new).unwrap().name() == "late");
    assert_eq!(world.running_on(new), lost.running_on(new));
}

#[test]
fn manager_of_a_cluster_without_backups_never_follows_a_restore() {
    assert!(!follows_restored_cluster(LEADERLESS_MIN, Duration::ZERO, Some(&State::default()), false));
}

#[test]
fn second_restore_keeps_the_containers_of_a_node_that_missed_the_first() {
    let mut lost = World::new();
    let mut first = lost.restored();
    lost.deploy(5, B);
    first.report(&lost, A);
    first.finish();
    let mut second = first.restored();
    second.report(&lost, B);
    assert_eq!(second.0.recovery().unwrap().awaited(B), Some(Awaited::Confirmation(1)));
}

#[test]
fn retention_removes_only_the_oldest_own_automatic_backups() {
    let name = |index, node, is_automatic| BackupName { index, created_at: NOW, node, is_automatic };
    let names = [name(4, A, true), name(1, A, false), name(2, B, true), name(3, A, true), name(5, A, true)];
    assert_eq!(expired(&names, A, 2), [name(3, A, true)]);
    assert_eq!(expired(&names, A, 0).len(), 2);
    assert!(names.iter().all(|name| name.to_string().parse() == Ok(*name)), "{}", names[0]);
    assert!(format!("../{}", names[0]).parse::<BackupName>().is_err());
}
