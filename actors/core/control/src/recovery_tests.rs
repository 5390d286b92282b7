//! Tests of restores, which involve the state machine and the orchestrator.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use rand::SeedableRng as _;
use shoal_model::*;
use shoal_state::apply::Restoration;
use shoal_state::auth::{Token, TokenWrite};
use shoal_state::backup::*;
use shoal_state::root_rotation::next_step;
use shoal_state::storage::pin_change;
use shoal_state::store::{Command, NewTask, State, Write};
use shoal_state::tenancy::Tenant;
use shoal_state::testkit::{Cluster, assign, cluster_record, root_change, service};

use crate::orchestrator::Orchestrator;

const NOW: Timestamp = Timestamp(1_800_000_000_000);
/// The lost manager, two workers and the restored manager.
const NODES: [NodeId; 4] = [NodeId::from_u128(1), A, B, NodeId::from_u128(9)];
const A: NodeId = NodeId::from_u128(2);
const B: NodeId = NodeId::from_u128(3);
const DB: ServiceId = ServiceId::from_u128(1);

/// Creates a cluster with one manager, two workers and a backup key.
fn new_cluster() -> Cluster {
    let mut cluster = Cluster::at(Timestamp(0));
    cluster.write_later(Write::Cluster(cluster_record(&[])));
    cluster.backup(BackupWrite::Key { key: BackupKey([1; 32]), replaces: false });
    cluster.join(NODES[0], Role::Manager);
    cluster.join(A, Role::Worker);
    cluster.join(B, Role::Worker);
    cluster
}

/// Steps before and after a restore.
trait Restores {
    /// Applies a write. Before a restore, the clock first advances by a millisecond.
    fn write_later(&mut self, write: Write);
    fn backup(&mut self, write: BackupWrite);
    fn join(&mut self, id: NodeId, role: Role);
    fn create_service(&mut self, id: u128, name: &str, change: impl FnOnce(&mut TaskSpec)) -> ServiceId;
    /// Creates `db` with a volume, and runs task 1 on `A`.
    fn create_db(&mut self);
    /// Creates a network and a service in it, and runs one task. All three get the ID `id`.
    fn deploy_stack(&mut self, id: u128, node: NodeId);
    fn pin(&mut self, node: NodeId);
    fn run(&mut self, id: u128, service: ServiceId, node: NodeId);
    fn stop(&mut self, id: u128);
    fn restored(&self) -> Self;
    /// Applies the report of a node whose checkpoint and containers are those of `lost`.
    fn report_from(&mut self, lost: &Self, node: NodeId);
    fn report_with(&mut self, node: NodeId, checkpoint: Option<Checkpoint>, running: BTreeSet<TaskId>);
    fn running_on(&self, node: NodeId) -> BTreeSet<TaskId>;
    fn finish(&mut self);
    /// Returns whether the orchestrator would create or stop a task.
    fn changes_tasks(&self) -> bool;
}

impl Restores for Cluster {
    fn write_later(&mut self, write: Write) {
        if self.state.recovery().is_none() {
            self.pass(Duration::from_millis(1));
        }
        self.write(write);
    }

    fn backup(&mut self, write: BackupWrite) {
        self.write_later(Write::Backup(Box::new(write)));
    }

    fn join(&mut self, id: NodeId, role: Role) {
        let status = NodeStatus { state: NodeState::Ready, ..NodeStatus::default() };
        let spec = NodeSpec { role, ..NodeSpec::default() };
        self.write_later(Write::NodeCreate(Box::new(Node { id, spec, role, status, ..Node::default() })));
    }

    fn create_service(&mut self, id: u128, name: &str, change: impl FnOnce(&mut TaskSpec)) -> ServiceId {
        let mut service = service(id, name);
        change(Arc::make_mut(&mut service.spec.task));
        self.write_later(Write::ServiceCreate(Box::new(service)));
        ServiceId::from_u128(id)
    }

    fn create_db(&mut self) {
        let mount = Mount {
            kind: MountKind::Volume,
            source: "data".into(),
            target: "/data".into(),
            ..Mount::default()
        };
        self.create_service(1, "db", |task| task.container.mounts.push(mount));
        self.pin(A);
        self.run(1, DB, A);
    }

    fn deploy_stack(&mut self, id: u128, node: NodeId) {
        let network = NetworkId::from_u128(id);
        let spec = NetworkSpec { name: "back".into(), ..NetworkSpec::default() };
        self.write_later(Write::NetworkCreate(Box::new(Network { id: network, spec, ..Network::default() })));
        let attachment = NetworkAttachment::new(network, Vec::new());
        let service = self.create_service(id, "web", |task| task.networks.push(attachment));
        self.run(id, service, node);
    }

    fn pin(&mut self, node: NodeId) {
        self.write_later(Write::VolumePin(Box::new(pin_change(&self.state, "db", "data", node))));
    }

    fn run(&mut self, id: u128, service: ServiceId, node: NodeId) {
        let id = TaskId::from_u128(id);
        self.write_later(Write::TaskCreate(new_task(id, service)));
        self.write_later(assign(id, node, NOW));
        self.write_later(Write::TaskStatus(
            id,
            TaskStatus { state: TaskState::Running, ..TaskStatus::default() },
        ));
    }

    fn stop(&mut self, id: u128) {
        let id = TaskId::from_u128(id);
        self.write_later(Write::TaskDesired(id, TaskState::Shutdown));
        self.write_later(Write::TaskStatus(
            id,
            TaskStatus { state: TaskState::Shutdown, ..TaskStatus::default() },
        ));
    }

    fn restored(&self) -> Self {
        let restoration = Restoration {
            epoch: epoch(&self.state, NOW),
            backup_at: Timestamp(self.state.applied()),
            now: NOW,
            node: NODES[3],
            hostname: "new".into(),
            addr: "192.0.2.9:2377".into(),
            key: [9; 32],
            tokens: JoinTokens { worker: "w".into(), manager: "m".into() },
            next_tokens: None,
        };
        let mut restored = Self::at(NOW);
        restored.state = self.state.clone().restored(restoration).unwrap();
        restored
    }

    fn report_from(&mut self, lost: &Self, node: NodeId) {
        self.report_with(node, Checkpoint::of(&lost.state, node), lost.running_on(node));
    }

    fn report_with(&mut self, node: NodeId, checkpoint: Option<Checkpoint>, running: BTreeSet<TaskId>) {
        report_writes(&self.state, node, checkpoint, running)
            .into_iter()
            .for_each(|write| self.backup(write));
    }

    fn running_on(&self, node: NodeId) -> BTreeSet<TaskId> {
        self.state.tasks_of_node(node).filter(|task| task.is_live()).map(|task| task.id).collect()
    }

    fn finish(&mut self) {
        self.backup(BackupWrite::Collected);
        releases(&self.state).into_iter().for_each(|write| self.backup(write));
    }

    fn changes_tasks(&self) -> bool {
        let mut rng = rand_chacha::ChaCha12Rng::seed_from_u64(1);
        let plan = Orchestrator::new(&self.state, NOW).decide(&self.state, NOW, &mut rng);
        let is_live = |id: &TaskId| self.state.task(*id).is_some_and(|task| task.is_live());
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
    let mut lost = new_cluster();
    lost.create_db();
    let restored = lost.restored().state;
    let first = NOW.0 * 1000;
    assert_eq!(restored.applied(), first);
    assert!(restored.discovery_index() >= first && restored.kv().key_index("absent") == first);
    assert_eq!(restored.catalog().index(&shoal_state::catalog::CatalogTopic::Services), first);
    assert_eq!(restored.service(DB).unwrap().meta.spec_version, first);
    assert!(restored.nodes().filter(|it| it.spec.role == Role::Manager).map(|it| it.id).eq([NODES[3]]));
    assert!(NODES.iter().all(|node| restored.is_suspended(*node)) && restored.is_held(DB));
    assert_eq!(restored.cluster().unwrap().tokens.worker, "w");
    assert!(epoch(&restored, Timestamp(1)) > first, "a slow clock should not lower the index");
    let copy = State::from_records(restored.records()).unwrap();
    assert_eq!((copy.recovery(), copy.backup_key()), (restored.recovery(), restored.backup_key()));
}

#[test]
fn service_belongs_to_its_tenant_whether_the_backup_or_a_checkpoint_has_it() {
    let mut lost = new_cluster();
    let tenant = Tenant { name: "shop".into(), stacks: ["shop".into()].into(), ..Tenant::default() };
    lost.write_later(Write::Tenant(tenant.into()));
    let old = lost.create_service(1, "shop_old", |_| {});
    let backup = lost.clone();
    let [new, foreign] = [(2, "shop_new"), (3, "blog_new")].map(|(id, name)| {
        let service = lost.create_service(id, name, |_| {});
        lost.run(id, service, A);
        service
    });
    let mut cluster = backup.restored();
    cluster.report_from(&lost, A);
    assert!(cluster.state.service(foreign).is_some());
    assert!(cluster.state.tenants().objects("shop").eq([old, new].map(ObjectId::Service)));
}

#[test]
fn database_that_moved_after_the_backup_stays_on_its_new_node() {
    let mut lost = new_cluster();
    lost.create_db();
    let backup = lost.clone();
    lost.stop(1);
    lost.pin(B);
    lost.run(2, DB, B);
    for order in [[A, B], [B, A]] {
        let mut cluster = backup.restored();
        order.into_iter().for_each(|node| cluster.report_from(&lost, node));
        cluster.finish();
        assert_eq!(cluster.state.volume_pin("data", "db").unwrap().node, B);
        assert_eq!(cluster.running_on(B), lost.running_on(B));
        assert!(!cluster.state.is_held(DB) && cluster.running_on(A).is_empty() && !cluster.changes_tasks());
    }
}

#[test]
fn database_is_held_until_its_new_node_reports() {
    let mut lost = new_cluster();
    lost.create_db();
    let mut cluster = lost.restored();
    lost.stop(1);
    lost.pin(B);
    lost.run(2, DB, B);
    // Without a checkpoint, nothing shows that the data on this node is outdated.
    cluster.report_with(A, None, BTreeSet::new());
    cluster.finish();
    assert!(cluster.state.is_held(DB) && cluster.running_on(A).is_empty() && !cluster.changes_tasks());
    let create = vec![Write::TaskCreate(new_task(TaskId::from_u128(7), DB))];
    assert!(
        cluster.state.clone().apply(u64::MAX, 1, Command { writes: create, ..Command::default() }).is_err()
    );
    let mut resumed = cluster.clone();
    resumed.backup(BackupWrite::Release(DB));
    assert!(resumed.changes_tasks());

    cluster.report_from(&lost, B);
    assert_eq!(releases(&cluster.state), [BackupWrite::Release(DB)]);
}

#[test]
fn update_status_still_belongs_to_its_spec_after_a_restore() {
    let mut lost = new_cluster();
    lost.create_db();
    let is_current = |cluster: &Cluster| {
        cluster.state.service(DB).is_some_and(|it| it.meta.revision != it.meta.spec_version)
    };
    let mut cluster = lost.restored();
    lost.write_later(Write::ServiceUpdate(DB, None));
    assert!(!is_current(&cluster) && is_current(&lost.restored()));
    cluster.report_from(&lost, A);
    assert!(is_current(&cluster));
}

#[test]
fn database_whose_container_has_exited_is_held() {
    let mut lost = new_cluster();
    lost.create_db();
    let mut cluster = lost.restored();
    cluster.report_with(A, Checkpoint::of(&lost.state, A), BTreeSet::new());
    cluster.finish();
    assert!(cluster.state.is_held(DB) && !cluster.state.is_suspended(A));
}

#[test]
fn late_checkpoint_does_not_undo_changes_after_the_restore() {
    let mut lost = new_cluster();
    lost.create_db();
    lost.deploy_stack(5, B);
    let mut cluster = lost.restored();
    lost.stop(1);
    lost.pin(B);
    lost.run(2, DB, B);
    cluster.finish();
    cluster.pin(NODES[3]);
    cluster.write_later(Write::ServiceRemove(ServiceId::from_u128(5)));
    cluster.report_from(&lost, B);
    assert_eq!(cluster.state.volume_pin("data", "db").unwrap().node, NODES[3]);
    assert!(cluster.state.service_named("web").is_none());
}

#[test]
fn node_and_redeployed_stack_that_are_newer_than_the_backup_are_recovered() {
    let (mut lost, new) = (new_cluster(), NodeId::from_u128(4));
    lost.deploy_stack(5, A);
    let mut cluster = lost.restored();
    lost.stop(5);
    lost.write_later(Write::ServiceRemove(ServiceId::from_u128(5)));
    lost.write_later(Write::NetworkRemove(NetworkId::from_u128(5)));
    lost.write_later(Write::NetworkCleared { network: NetworkId::from_u128(5), node: A });
    lost.join(new, Role::Manager);
    lost.deploy_stack(6, new);
    cluster.report_from(&lost, new);
    cluster.report_from(&lost, A);
    cluster.finish();
    let [ours, theirs] = [&cluster, &lost].map(|it| it.state.service_named("web").unwrap());
    assert_eq!((ours.id, &ours.networks), (theirs.id, &theirs.networks));
    assert!(cluster.state.networks().map(|it| it.id).eq([NetworkId::from_u128(6)]));
    assert_eq!(
        cluster.state.free_addresses(NetworkId::from_u128(6)),
        lost.state.free_addresses(NetworkId::from_u128(6))
    );
    assert_eq!(cluster.state.node(new).unwrap().spec.role, Role::Worker);
    assert_eq!(cluster.running_on(new), lost.running_on(new));
    assert!(!cluster.state.is_suspended(new) && !cluster.state.is_held(ours.id) && !cluster.changes_tasks());
}

#[test]
fn revocations_after_the_backup_survive_the_restore() {
    let mut lost = new_cluster();
    let token = |name: &str, byte| {
        let (name, digest, created_at) = (name.into(), [byte; 32], Timestamp(1));
        let token = Token { name, digest, grants: Arc::default(), created_at, expires_at: None };
        Write::Token(TokenWrite::Create(Box::new(token)))
    };
    lost.write_later(token("kept", 1));
    lost.write_later(token("revoked", 2));
    let mut cluster = lost.restored();
    lost.write_later(Write::Token(TokenWrite::Remove("revoked".into())));
    lost.write_later(Write::NodeRemove(B));
    cluster.report_from(&lost, A);
    assert!(cluster.state.tokens().iter().map(|token| &token.name).eq(["kept"]));
    assert!(cluster.state.is_removed(B));
    let recovery = cluster.state.recovery().unwrap();
    assert!(recovery.checkpoint_index > 0 && recovery.dropped.len() == 2, "{recovery:?}");
}

#[test]
fn former_manager_is_promoted_on_return_unless_it_was_demoted_after_the_backup() {
    for is_demoted in [false, true] {
        let mut lost = new_cluster();
        let mut cluster = lost.restored();
        let role = if is_demoted { Role::Worker } else { Role::Manager };
        lost.write_later(Write::NodeSpec(NODES[0], NodeSpec { role, ..NodeSpec::default() }));
        [NODES[0], NODES[3], B].into_iter().for_each(|it| cluster.report_with(it, None, BTreeSet::new()));
        cluster.write_later(Write::NodeRole(NODES[0], Role::Worker));
        let ready = NodeStatus { state: NodeState::Ready, ..NodeStatus::default() };
        cluster.write_later(Write::NodeStatus(NODES[0], ready));
        cluster.finish();
        assert_eq!(cluster.state.node(NODES[0]).unwrap().spec.role, Role::Worker);
        cluster.report_from(&lost, A);
        cluster.finish();
        assert_eq!(cluster.state.node(NODES[0]).unwrap().spec.role, role);
        assert!(cluster.state.recovery().unwrap().former_managers.is_empty());
    }
}

#[test]
fn only_an_awaited_node_with_the_same_name_and_address_is_taken_over() {
    let mut lost = new_cluster();
    let description =
        NodeDescription { hostname: "a".into(), addr: "192.0.2.2:2377".into(), ..Default::default() };
    lost.write_later(Write::NodeDescription(A, description));
    let mut cluster = lost.restored();
    assert_eq!(former_identity(&lost.state, "a", "192.0.2.2:2377"), None);
    let found = [("a", "192.0.2.2:2377"), ("b", "192.0.2.2:2377"), ("a", "192.0.2.3:2377")]
        .map(|(hostname, addr)| former_identity(&cluster.state, hostname, addr));
    assert_eq!(found, [Some(A), None, None]);
    cluster.report_from(&lost, A);
    let late = BackupWrite::Rejoin { node: A, key: [7; 32], role: Role::Worker };
    assert!(cluster.try_commit(Vec::new(), vec![Write::Backup(Box::new(late))]).is_err());
}

#[test]
fn node_with_unknown_containers_gets_no_session_until_it_is_confirmed() {
    let mut lost = new_cluster();
    let mut cluster = lost.restored();
    lost.deploy_stack(5, B);
    // The checkpoint of another node proves nothing.
    cluster.report_with(A, Checkpoint::of(&lost.state, B), lost.running_on(B));
    cluster.finish();
    assert_eq!(cluster.state.recovery().unwrap().awaited(A), Some(Awaited::Confirmation(1)));
    assert_eq!((cluster.state.services().len(), cluster.state.tasks().len()), (0, 0));
    [A, B].into_iter().for_each(|node| cluster.backup(BackupWrite::Confirm(node)));
    assert!(!cluster.state.is_suspended(A) && cluster.state.is_suspended(B));
}

#[test]
fn start_and_end_of_a_ca_rotation_each_start_a_backup() {
    let mut cluster = new_cluster();
    let before = Credentials::of(&cluster.state);
    cluster.write_later(root_change(1, Some(2)));
    let during = Credentials::of(&cluster.state);
    for _ in 0..2 {
        let wanted = cluster.state.root_rotation().unwrap().wanted();
        NODES[..3].iter().for_each(|node| cluster.write_later(Write::NodeTrust(*node, wanted.clone())));
        cluster.write_later(next_step(&cluster.state).unwrap());
    }
    assert!(before != during && during != Credentials::of(&cluster.state));
}

#[test]
fn backup_key_is_exposed_from_a_demotion_until_it_is_replaced() {
    let mut cluster = new_cluster();
    cluster.write_later(Write::RootKeyExposed);
    cluster.write_later(root_change(1, Some(2)));
    cluster.backup(BackupWrite::Key { key: BackupKey([2; 32]), replaces: false });
    assert!(State::from_records(cluster.state.records()).unwrap().backup_key_exposed().is_some());
    cluster.backup(BackupWrite::Key { key: BackupKey([2; 32]), replaces: true });
    assert_eq!(cluster.state.backup_key_exposed(), None);
}

#[test]
fn node_that_joined_after_the_backup_is_awaited_once_another_node_reports() {
    let (mut lost, new) = (new_cluster(), NodeId::from_u128(4));
    let mut cluster = lost.restored();
    lost.join(new, Role::Worker);
    lost.write_later(Write::NodeSpec(new, NodeSpec { name: Some("late".into()), ..NodeSpec::default() }));
    lost.deploy_stack(5, new);
    cluster.report_from(&lost, A);
    cluster.finish();
    assert!(cluster.state.awaited_nodes().any(|awaited| awaited == (new, Awaited::Report)));
    cluster.report_from(&lost, new);
    cluster.report_from(&lost, B);
    assert!(!cluster.state.is_suspended(new) && cluster.state.node(new).unwrap().name() == "late");
    assert_eq!(cluster.running_on(new), lost.running_on(new));
}

#[test]
fn second_restore_keeps_the_containers_of_a_node_that_missed_the_first() {
    let mut lost = new_cluster();
    let mut first = lost.restored();
    lost.deploy_stack(5, B);
    first.report_from(&lost, A);
    first.finish();
    let mut second = first.restored();
    second.report_from(&lost, B);
    assert_eq!(second.state.recovery().unwrap().awaited(B), Some(Awaited::Confirmation(1)));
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
