//! Tests the plan for replicas and backups together with the orchestrator and the scheduler.

mod departures;
mod drills;
mod image_updates;
mod node_data;
mod removal;
mod restores;

use shoal_model::{FoundCopy, Mount, MountKind, MoveWrite, VolumeId, VolumeStamp};
use shoal_state::protection::{
    Consistency, Destination, Failure, Group, LastSnapshot, ProtectionChange, ProtectionWrite, RecoveryPoint,
    TakeoverData, TakeoverError, Work, WorkChange, fork, loss_with_node, problems, promote, promotion,
    replace, resume_backups, revert, unprotected_volumes,
};
use shoal_state::storage::{PinRequest, Replacement, ReplicaUse, data_fault, pin};

use super::with_scheduler::*;
use super::*;
use crate::readiness::unfinished_work;
use crate::volume_moves::{MoveRequest, plan_moves};
use crate::volume_protection::{
    BackupPlan, Circumstances, Job, REPLACE_DELAY, Snapshot, SourceDigests, Writer, backup_standbys,
    content_mark, plan, plan_backup, plan_preflight,
};

const AUTOMATIC: [(&str, &str); 3] =
    [("volume.replicas", "1"), ("failure.at-most-one", "true"), ("volume.replicas.promote-max-age", "2m")];

/// Runs the service on node 1, and completes its replicas.
fn protected(labels: &[(&str, &str)]) -> World {
    let mut world = World::scheduled(3);
    (2..=3).for_each(|node| world.availability(n(node), Availability::Pause));
    world.replicated(1, with_volume("data"));
    labels.iter().for_each(|(key, value)| world.set_label(&format!("shoal.{key}"), value));
    world.settle();
    (2..=3).for_each(|node| world.availability(n(node), Availability::Active));
    world.run_jobs();
    world
}

impl World {
    /// Commits the plan's steps, and returns the jobs that are due.
    fn due_jobs(&mut self) -> Vec<Job> {
        loop {
            let (now, leading_since) = (self.now, Timestamp(0));
            let plan = plan(&self.state, Circumstances { now, leading_since, cluster_backup_at: None });
            if plan.steps.is_empty() {
                return plan
                    .jobs
                    .into_iter()
                    .filter(|it| it.due_at.is_some_and(|at| at <= now))
                    .map(|it| it.job)
                    .collect();
            }
            plan.steps.into_iter().for_each(|step| self.try_commit(step.expects, step.writes).unwrap());
            self.act();
        }
    }

    fn replicated_write(&self, target: NodeId) -> Write {
        self.point_write(target, |_| {})
    }

    fn point_write(&self, target: NodeId, change: impl FnOnce(&mut RecoveryPoint)) -> Write {
        let group = Group::of(&self.state, "data").unwrap();
        let (stamp, pause) = (group.stamp_of("data").unwrap(), Duration::ZERO);
        let mut point = RecoveryPoint {
            stamp,
            at: self.now,
            content: 1,
            has_files: true,
            bytes: 1,
            pause,
            consistency: Consistency::Unknown,
            kept_at: None,
        };
        change(&mut point);
        ProtectionChange::Replicated { source: group.source, target, point }.of("data")
    }

    /// Lets the nodes carry out all jobs that change copies.
    fn run_jobs(&mut self) {
        for _ in 0..4 {
            for job in self.due_jobs() {
                match job {
                    Job::Replicate { target, .. } => {
                        let write = self.replicated_write(target);
                        self.write(write);
                    }
                    Job::TakeOver { volume, node, .. } => {
                        let stamp = self.state.protection().takeover(&volume).unwrap().stamp;
                        self.report_copy(node, &volume, FoundCopy::Stamped(stamp));
                    }
                    Job::Supersede { volume, node } => self.report_copy(node, &volume, FoundCopy::Missing),
                    Job::RemoveReplica { volume, node, .. } => {
                        self.write(ProtectionChange::RemoveReplica(node).of(&volume))
                    }
                    _ => {}
                }
            }
            self.act();
        }
    }

    fn force_promotion(&mut self) {
        let step = promote(&self.state, &promotion(&self.state, "data", None, true).unwrap(), self.now);
        self.commit_steps([step]);
    }

    fn fail_takeover(&mut self, volume: &str) {
        let failure = Failure { message: "in use".into(), is_disk_fault: false };
        self.write(Work::Takeover(volume.into()).write(WorkChange::Failed(failure)));
        self.due_jobs();
    }

    fn replicas(&self) -> Vec<u128> {
        self.state.protection().of("data").replicas.keys().map(|node| node.as_u128()).collect()
    }

    fn standbys(&self) -> Vec<NodeId> {
        backup_standbys(&self.state, &Group::of(&self.state, "data").unwrap())
    }

    fn home(&self) -> u128 {
        Group::of(&self.state, "data").unwrap().source.as_u128()
    }

    /// Returns how the next round would treat the replica on a node.
    fn use_of_replica(&self, node: u128) -> ReplicaUse {
        let group = Group::of(&self.state, "data").unwrap();
        let point = group.point_on(n(node)).map(|point| point.stamp);
        group.round(n(node)).unwrap().volumes[0].check_target(FoundCopy::Missing, point).unwrap()
    }

    fn alert_texts(&self) -> String {
        Vec::from_iter(problems(&self.state, self.now).into_iter().map(|problem| problem.cause)).join("\n")
    }
}

#[test]
fn replica_is_promoted_after_the_lease_and_the_old_source_becomes_a_replica() {
    let mut world = protected(&AUTOMATIC);
    let late_round = world.replicated_write(n(2));
    world.availability(n(3), Availability::Drain);
    world.node_state(n(1), NodeState::Down);
    world.wait(seconds(29));
    world.run_jobs();
    assert_eq!(world.home(), 1);
    world.wait(seconds(3));
    world.run_jobs();
    assert_eq!((world.placement(S), world.replicas()), (vec![2], Vec::new()));
    assert!(world.try_write(late_round).is_err());
    world.node_state(n(1), NodeState::Ready);
    world.run_jobs();
    assert_eq!((world.found(n(1), "data"), world.replicas()), (FoundCopy::Missing, vec![1]));
}

#[test]
fn pause_is_a_problem_from_half_of_its_limit() {
    let mut world = protected(&[("volume.replicas", "1")]);
    let last = Group::of(&world.state, "data").unwrap().point_on(n(2)).unwrap();

    for (millis, is_reported) in [(499, false), (500, true)] {
        let point = RecoveryPoint { pause: Duration::from_millis(millis), ..last };
        world.write(ProtectionChange::Replicated { source: n(1), target: n(2), point }.of("data"));
        assert_eq!(world.alert_texts().contains("needed a pause"), is_reported);
    }

    world.set_label("shoal.volume.pause", "5s");
    assert_eq!(world.alert_texts(), "");
}

#[test]
fn old_replica_is_promoted_only_by_a_user() {
    let mut world = protected(&AUTOMATIC);
    assert!(matches!(promotion(&world.state, "data", None, false), Err(TakeoverError::SourceWorks { .. })));
    world.wait(seconds(200));
    assert!(world.alert_texts().contains("is 3 min old"), "{}", world.alert_texts());
    world.node_state(n(1), NodeState::Down);
    world.wait(seconds(100));
    world.run_jobs();
    assert_eq!(world.home(), 1);
    let step = promote(&world.state, &promotion(&world.state, "data", None, false).unwrap(), world.now);
    world.commit_steps([step]);
    world.run_jobs();
    assert_eq!(world.placement(S), [2]);
}

#[test]
fn inconsistent_replica_is_promoted_only_by_force() {
    for (consistency, pause, needs_force, is_automatic) in [
        (Consistency::Inconsistent, "1s", true, false),
        (Consistency::Unknown, "off", true, false),
        (Consistency::Consistent, "off", false, false),
        (Consistency::Unknown, "1s", false, true),
    ] {
        let mut world = protected(&AUTOMATIC);
        world.set_label("shoal.volume.pause", pause);
        let round = world.point_write(n(2), |point| point.consistency = consistency);
        world.write(round);
        assert_eq!(world.alert_texts().contains("not promoted automatically"), pause == "off");

        world.node_state(n(1), NodeState::Down);
        assert_eq!(promotion(&world.state, "data", None, false).is_err(), needs_force);
        assert!(promotion(&world.state, "data", None, true).is_ok());

        world.wait(seconds(40));
        world.run_jobs();
        assert_eq!(world.home() == 2, is_automatic, "{consistency:?} {pause}");
    }
}

#[test]
fn replica_is_not_promoted_while_its_node_does_not_find_it() {
    let mut world = protected(&AUTOMATIC);
    world.node_state(n(1), NodeState::Down);
    assert!(world.due_jobs().contains(&Job::CheckReplica { volume: "data".into(), node: n(2) }));
    for (is_found, home) in [(false, 1), (true, 2)] {
        world.write(ProtectionChange::Checked { node: n(2), is_found }.of("data"));
        assert_eq!(promotion(&world.state, "data", None, false).is_ok(), is_found);
        world.wait(seconds(40));
        world.run_jobs();
        assert_eq!(world.home(), home);
    }
}

#[test]
fn promotion_keeps_a_newer_replica_and_updates_an_older_one() {
    for (promoted, other, expected) in [(2, 3, ReplicaUse::SetAside), (3, 2, ReplicaUse::Update)] {
        let mut world = protected(&[("volume.replicas", "2")]);
        world.wait(seconds(5));
        let newer = world.replicated_write(n(3));
        world.write(newer);
        let chosen = promotion(&world.state, "data", world.state.node(n(promoted)).map(AsRef::as_ref), true);
        let step = promote(&world.state, &chosen.unwrap(), world.now);
        world.commit_steps([step]);
        let stamp = world.state.protection().takeover("data").unwrap().stamp;
        world.report_copy(n(promoted), "data", FoundCopy::Stamped(stamp));
        world.due_jobs();
        assert_eq!(world.use_of_replica(other), expected);
    }
}

#[test]
fn replica_survives_a_missing_source_and_an_empty_start() {
    let mut world = protected(&[("volume.replicas", "1")]);
    world.report_copy(n(1), "data", FoundCopy::Missing);
    world.set_label("shoal.volume.replicas", "0");
    world.wait(seconds(120));
    assert_eq!(world.due_jobs(), [Job::CheckReplica { volume: "data".into(), node: n(2) }]);
    let node = world.state.node(n(3)).unwrap();
    let request = PinRequest { volume: "data", node, service: None, allow_empty: true, force: true };
    let step = pin(&world.state, request, world.now).unwrap();
    world.commit_steps([step]);
    world.settle();
    assert_eq!(world.use_of_replica(2), ReplicaUse::SetAside);
    assert!(world.due_jobs().contains(&Job::RemoveReplica {
        volume: "data".into(),
        node: n(2),
        keeps_data: true
    }));
}

#[test]
fn missing_volume_names_the_nodes_with_its_data_instead_of_an_empty_start() {
    let mut world = protected(&[("volume.replicas", "1")]);
    let data = world.found(n(1), "data");
    world.report_copy(n(1), "data", FoundCopy::Missing);

    let unrelated = FoundCopy::Stamped(VolumeStamp::new(VolumeId::from_u128(77)));
    for (found, first) in [(unrelated, "Node h2 has a replica"), (data, "Node h3 has the data")] {
        world.report_copy(n(3), "data", found);
        let text = data_fault(&world.state, "data", n(1)).unwrap().to_string();
        assert!(text.starts_with(&format!("volume data on node h1 is missing. {first}")), "{text}");
        assert!(!text.contains("--allow-empty"), "{text}");
    }
}

#[test]
fn unusable_replica_is_removed_only_after_another_is_complete() {
    let faults: [fn(&mut World); 3] = [
        |world| world.availability(n(2), Availability::Drain),
        |world| {
            let failure = Failure { message: "full".into(), is_disk_fault: true };
            world.write(Work::Replica("data".into(), n(2)).write(WorkChange::Failed(failure)));
        },
        |world| {
            world.node_state(n(2), NodeState::Down);
            world.run_jobs();
            assert_eq!(world.replicas(), [2]);
            world.wait(REPLACE_DELAY);
        },
    ];
    for fault in faults {
        let mut world = protected(&[("volume.replicas", "1")]);
        fault(&mut world);
        assert!(!world.due_jobs().iter().any(|job| matches!(job, Job::RemoveReplica { .. })));
        assert_eq!(world.replicas(), [2, 3]);
        world.run_jobs();
        world.node_state(n(2), NodeState::Ready);
        world.run_jobs();
        assert_eq!(world.replicas().len(), 1);
    }
}

#[test]
fn newest_replica_is_never_removed_in_favor_of_an_older_one() {
    let mut world = protected(&[("volume.replicas", "1")]);
    world.node_state(n(2), NodeState::Down);
    world.wait(REPLACE_DELAY);
    world.run_jobs();
    world.availability(n(3), Availability::Drain);
    world.node_state(n(2), NodeState::Ready);
    assert!(!world.due_jobs().iter().any(|job| matches!(job, Job::RemoveReplica { .. })));
    world.availability(n(3), Availability::Active);
    world.run_jobs();
    assert_eq!(world.replicas(), [3]);
}

#[test]
fn replica_with_the_last_files_is_kept_when_an_empty_one_replaces_it() {
    let mut world = protected(&[("volume.replicas", "1")]);
    world.availability(n(2), Availability::Drain);
    world.due_jobs();
    world.wait(seconds(1));
    let round = world.point_write(n(3), |point| point.has_files = false);
    world.write(round);

    let removal = Job::RemoveReplica { volume: "data".into(), node: n(2), keeps_data: true };
    assert!(world.due_jobs().contains(&removal));
}

#[test]
fn emptied_volume_is_reported_until_its_kept_files_are_removed() {
    let mut world = protected(&[("volume.replicas", "1")]);
    let round = world.point_write(n(2), |point| point.kept_at = Some(Timestamp(0)));
    world.write(round);

    let kept = "data.emptied-19700101-000000";
    world.report_copy(n(2), kept, FoundCopy::Unstamped);
    assert!(world.alert_texts().contains(&format!("node h2 keeps them as volume {kept}")));
    world.report_copy(n(2), kept, FoundCopy::Missing);
    assert_eq!(world.alert_texts(), "");
}

#[test]
fn move_prefers_the_replica_and_does_not_prevent_a_promotion() {
    let mut world = protected(&AUTOMATIC);
    let request = MoveRequest { name: Some("data"), source: None, target: None };
    let moving =
        plan_moves(&world.cluster.state, request, world.cluster.now, &mut world.rng).unwrap().remove(0);
    assert_eq!(moving.target, n(2));
    world.write(Write::VolumeMove(Box::new(MoveWrite::Start(moving))));
    world.node_state(n(1), NodeState::Down);
    world.wait(seconds(40));
    world.run_jobs();
    assert_eq!(world.placement(S), [2]);
}

#[test]
fn restore_waits_for_the_task_to_stop_and_restarts_it() {
    let mut world = protected(&[]);
    let (old, restored) = (world.live_ids(), [("data".to_owned(), "restored".to_owned())].into());
    let step = replace(&world.state, restored, n(1), VolumeId::from_u128(9), world.now);
    world.commit_steps([step]);
    assert!(!world.due_jobs().iter().any(|job| matches!(job, Job::TakeOver { .. })));
    world.act();
    assert!(world.placement(S).is_empty());
    world.run_jobs();
    assert!(world.placement(S) == [1] && world.live_ids() != old);
}

#[test]
fn restore_that_fails_for_one_volume_is_reverted_for_all() {
    let mut task = with_volume("data");
    task.container.mounts.push(Mount { target: "/log".into(), ..data_mount(MountKind::Volume, "log") });
    let mut world = World::scheduled(1);
    world.replicated(1, task);
    world.settle();
    let log = world.found(n(1), "log");

    let restored = ["data", "log"].map(|name| (name.to_owned(), format!("{name}.restored"))).into();
    let step = replace(&world.state, restored, n(1), VolumeId::from_u128(9), world.now);
    world.commit_steps([step]);
    let first = world.state.protection().takeover("data").unwrap().clone();
    world.report_copy(n(1), "data", FoundCopy::Stamped(first.stamp));
    world.due_jobs();
    world.fail_takeover("log");

    // The replaced volume is renamed back, and the other only gets a new stamp.
    let back = |name| world.state.protection().takeover(name).unwrap();
    let is_in_place = |name, found| back(name).reclaim().unwrap().apply(found, first.stamp.id).is_some();
    assert_eq!(back("data").data, TakeoverData::Restored(first.replaced_name.clone()));
    assert!(is_in_place("log", log) && !is_in_place("data", FoundCopy::Stamped(first.stamp)));
    assert_eq!(revert(&world.state, "data", "again", world.now), None);

    world.run_jobs();
    assert_eq!(world.placement(S), [1]);
    assert_eq!(world.state.protection().of("data").reverted.as_deref(), Some("in use"));
}

#[test]
fn failed_promotion_returns_to_the_source_and_keeps_the_lineage() {
    let faults: [fn(&mut World); 2] =
        [|world| world.fail_takeover("data"), |world| world.node_state(n(2), NodeState::Down)];
    for fault in faults {
        let mut world = protected(&[("volume.replicas", "1")]);
        world.force_promotion();
        fault(&mut world);
        world.wait(seconds(31));
        world.run_jobs();

        assert_eq!(world.placement(S), [1]);
        assert_eq!(world.use_of_replica(2), ReplicaUse::Update);
    }
}

#[test]
fn repeated_promotion_continues_the_first() {
    let mut world = protected(&[("volume.replicas", "1")]);
    world.node_state(n(1), NodeState::Down);
    world.force_promotion();
    let first = world.state.protection().takeover("data").cloned().unwrap();

    world.force_promotion();
    assert_eq!(world.state.protection().takeover("data"), Some(&first));

    world.run_jobs();
    assert_eq!(world.placement(S), [2]);
}

#[test]
fn failed_takeover_does_not_return_to_a_volume_without_its_data() {
    let mut world = protected(&[("volume.replicas", "1")]);
    let stamp = world.found(n(1), "data").stamp().unwrap();
    world.report_copy(n(1), "data", FoundCopy::Stamped(VolumeStamp { sequence: 0, ..stamp }));
    world.force_promotion();
    world.fail_takeover("data");
    assert_eq!(world.home(), 2);
}

#[test]
fn preflight_checks_the_start_of_a_task_only_if_it_would_be_stopped() {
    let mut task = with_volume("data");
    let config = Mount { target: "/conf".into(), read_only: true, ..data_mount(MountKind::Bind, "/etc/app") };
    task.container.mounts.push(config);
    task.placement.constraints.push("node.hostname!=h3".parse().unwrap());
    let mut world = World::scheduled(3);
    world.availability(n(2), Availability::Pause);
    world.replicated(1, task);
    world.settle();

    let planned = |world: &World, node| {
        let replacement = Replacement { volume: "data".into(), replica: None, accepts_inconsistent: false };
        let plan =
            plan_preflight(&world.state, world.state.node(n(node)).unwrap(), vec![replacement], world.now);
        plan.map(|plan| (plan.checks.host_paths.len(), plan.images.len()))
    };
    assert_eq!(planned(&world, 1), Ok((0, 0)));
    assert_eq!(planned(&world, 2), Ok((1, 1)));
    assert!(matches!(planned(&world, 3), Err(TakeoverError::Unschedulable { .. })));

    world.node_state(n(1), NodeState::Down);
    assert_eq!(planned(&world, 2), Ok((0, 0)));
}

#[test]
fn volume_with_driver_options_does_not_stop_the_copies_of_the_others() {
    let options = [("device".to_owned(), "/dev/sdb".to_owned())].into();
    let volume_driver = Some(("local".to_owned(), options));
    let mut task = with_volume("data");
    task.container.mounts.push(Mount {
        target: "/disk".into(),
        volume_driver,
        ..data_mount(MountKind::Volume, "disk")
    });

    let mut world = World::scheduled(2);
    world.cut_off.insert(n(1));
    world.report_copy(n(1), "data", FoundCopy::Stamped(VolumeStamp::new(VolumeId::from_u128(5))));
    world.report_copy(n(1), "disk", FoundCopy::Unstamped);
    world.replicated(1, task);
    world.set_label("shoal.volume.replicas", "1");
    world.settle();
    world.run_jobs();

    assert_eq!(world.replicas(), [2]);
    assert!(matches!(promotion(&world.state, "data", None, true), Err(TakeoverError::LeavesVolume { .. })));
}

#[test]
fn ended_takeover_cannot_be_reverted() {
    let mut world = protected(&[("volume.replicas", "1")]);
    world.force_promotion();
    let late = revert(&world.state, "data", "late", world.now).unwrap();
    world.run_jobs();
    assert!(world.try_write(late).is_err());
}

#[test]
fn backup_uses_a_replica_or_else_a_local_copy() {
    for (replicas, standbys) in [("0", Vec::new()), ("1", vec![n(2)])] {
        let mut world = protected(&[("volume.backup", "daily"), ("volume.replicas", replicas)]);
        assert!(world.alert_texts().contains("no backup destination"));
        let (destination, key) = (Destination::default(), Default::default());
        world.write(
            ProtectionWrite::SetDestination { destination, key, verify_interval: seconds(999) }.into(),
        );
        let is_backup = |job: &Job| matches!(job, Job::BackUp { .. });
        assert!(world.due_jobs().iter().any(is_backup));
        let (at, request) = (world.now, world.state.protection().of("data").backups.requested_at);
        world.write(Work::Backup("data".into()).write(WorkChange::Succeeded { at, request }));
        assert!(!world.due_jobs().iter().any(is_backup));
        assert_eq!(world.standbys(), standbys);
        // The first backup may be from the service's setup, so it is repeated once.
        world.wait(seconds(600));
        assert!(world.due_jobs().iter().any(is_backup));
        let at = world.now;
        world.write(Work::Backup("data".into()).write(WorkChange::Succeeded { at, request: None }));
        world.wait(seconds(3600));
        assert!(!world.due_jobs().iter().any(is_backup));
        world.wait(seconds(48 * 3600));
        assert!(world.due_jobs().iter().any(is_backup));
        assert!(world.alert_texts().contains("the backup of volume data is 2 days old"));
    }
}

/// Returns a cluster whose volume has a replica, and a backup that is newer by `lead`.
fn backed_up(lead: Duration) -> World {
    let mut world = protected(&[("volume.backup", "daily"), ("volume.replicas", "1")]);
    let (destination, key) = (Destination::default(), Default::default());
    world.write(ProtectionWrite::SetDestination { destination, key, verify_interval: seconds(999) }.into());

    world.wait(lead);
    let at = world.now;
    world.write(Work::Backup("data".into()).write(WorkChange::Succeeded { at, request: None }));
    world
}

fn forced_promotion(world: &World) -> shoal_state::plan::Step {
    promote(&world.state, &promotion(&world.state, "data", None, true).unwrap(), world.now)
}

#[test]
fn promoted_restored_and_pinned_data_is_backed_up_at_once() {
    let changes: [fn(&World) -> shoal_state::plan::Step; 3] = [
        forced_promotion,
        |world| {
            let restored = [("data".to_owned(), "restored".to_owned())].into();
            replace(&world.state, restored, n(1), VolumeId::from_u128(9), world.now)
        },
        |world| {
            let node = world.state.node(n(3)).unwrap();
            let request = PinRequest { volume: "data", node, service: None, allow_empty: true, force: true };
            pin(&world.state, request, world.now).unwrap()
        },
    ];
    for (index, change) in changes.into_iter().enumerate() {
        let mut world = backed_up(Duration::ZERO);
        let is_due = |world: &mut World| world.due_jobs().iter().any(|job| matches!(job, Job::BackUp { .. }));
        assert!(!is_due(&mut world));

        let step = change(&world);
        world.commit_steps([step]);
        world.settle();
        world.run_jobs();
        assert!(is_due(&mut world), "change {index}");
    }
}

#[test]
fn promotion_of_a_replica_that_is_older_than_the_backup_starts_a_new_lineage() {
    for (lead, continues) in [(0, true), (5, false)] {
        let mut world = backed_up(seconds(lead));
        let first = |world: &World| world.state.protection().of("data").lineage.unwrap().first;
        let before = first(&world);

        let step = forced_promotion(&world);
        world.commit_steps([step]);
        assert_eq!(first(&world) == before, continues);
    }
}

#[test]
fn forked_cluster_is_another_writer_and_reports_its_lack_of_backups_until_the_takeover() {
    let mut world = backed_up(Duration::ZERO);
    let original = Writer::of(&world.state);
    assert_eq!(fork(&world.state), None, "a cluster of version 0.3 must keep its minimum version");

    world.write(ProtectionWrite::Forked.into());
    let forked = Writer::of(&world.state);
    assert!(forked.id != original.id && original.owns_unclaimed && !forked.owns_unclaimed);
    assert!(world.alert_texts().contains("volume data is not backed up"));

    let writes = resume_backups(&world.state);
    world.try_commit(Vec::new(), writes).unwrap();
    assert_eq!(world.alert_texts(), "");
    assert!(world.due_jobs().iter().any(|job| matches!(job, Job::BackUp { .. })));
}

#[test]
fn backup_starts_without_its_standby_and_keeps_the_local_copy_until_it_ends() {
    let mut world = protected(&[("volume.backup", "daily"), ("volume.replicas", "1")]);
    let (destination, key) = Default::default();
    world.write(ProtectionWrite::SetDestination { destination, key, verify_interval: seconds(999) }.into());
    world.node_state(n(2), NodeState::Down);
    let backup = world.due_jobs().into_iter().find(|job| matches!(job, Job::BackUp { .. })).unwrap();
    assert!(world.standbys().is_empty());

    world.write(ProtectionChange::ResetReplica(n(1)).of("data"));
    world.node_state(n(2), NodeState::Ready);
    world.run_jobs();
    assert!(world.due_jobs().contains(&backup));
    assert_eq!(world.replicas(), [1, 2]);

    let (at, request) = (world.now, world.state.protection().of("data").backups.requested_at);
    world.write(Work::Backup("data".into()).write(WorkChange::Succeeded { at, request }));
    world.run_jobs();
    assert_eq!(world.replicas(), [2]);
}

#[test]
fn upload_is_skipped_only_for_unchanged_data_whose_backup_still_exists() {
    let mut world = protected(&[("volume.backup", "daily"), ("volume.replicas", "1")]);
    let listed = [Snapshot { id: "abcd".into(), ..Snapshot::default() }];
    let is_skipped = |world: &World, listed: &[Snapshot], is_requested| {
        let group = Group::of(&world.state, "data").unwrap();
        let plan =
            plan_backup(world.state.protection(), &group, n(2), listed, &SourceDigests::new(), is_requested)
                .unwrap();
        matches!(plan, BackupPlan::Unchanged(_))
    };
    assert!(!is_skipped(&world, &listed, false));

    world.write(
        ProtectionChange::BackedUp(LastSnapshot { id: "ab".into(), content: 1, is_empty: false }).of("data"),
    );
    assert!(is_skipped(&world, &listed, false));
    assert!(!is_skipped(&world, &listed, true));
    assert!(!is_skipped(&world, &[], false));

    world.write(
        ProtectionChange::BackedUp(LastSnapshot { id: "ab".into(), content: 2, is_empty: false }).of("data"),
    );
    assert!(!is_skipped(&world, &listed, false));
}

#[test]
fn upload_is_skipped_only_if_the_source_confirms_the_standby() {
    let mut world = protected(&[("volume.backup", "daily"), ("volume.replicas", "1")]);
    let listed = [Snapshot { id: "abcd".into(), ..Snapshot::default() }];
    let content = content_mark(1, Some([7; 32]));
    world.write(
        ProtectionChange::BackedUp(LastSnapshot { id: "ab".into(), content, is_empty: false }).of("data"),
    );

    let group = Group::of(&world.state, "data").unwrap();
    for (digest, is_skipped) in [(Some([7; 32]), true), (Some([8; 32]), false), (None, false)] {
        let digests = SourceDigests::from([("data".to_owned(), digest)]);
        let plan = plan_backup(world.state.protection(), &group, n(2), &listed, &digests, false).unwrap();
        assert_eq!(matches!(plan, BackupPlan::Unchanged(_)), is_skipped, "{digest:?}");
    }
}

#[test]
fn failed_retention_is_a_problem_until_it_succeeds() {
    let mut world = protected(&[]);
    let (destination, key) = Default::default();
    world.write(ProtectionWrite::SetDestination { destination, key, verify_interval: seconds(999) }.into());

    let failure = Failure { message: "access denied".into(), is_disk_fault: false };
    world.write(Work::Retention.write(WorkChange::Failed(failure)));
    assert_eq!(world.alert_texts(), "the retention of backups has failed: access denied");

    let at = world.now;
    world.write(Work::Retention.write(WorkChange::Succeeded { at, request: None }));
    assert_eq!(world.alert_texts(), "");
}

#[test]
fn loss_of_a_node_names_the_newest_remaining_copy() {
    let loss = |world: &World, lost: &[u128]| {
        loss_with_node(&world.state, "data", &lost.iter().copied().map(n).collect(), world.now)
            .unwrap_or_default()
    };
    assert_eq!(unprotected_volumes(&protected(&[]).state), ["data"]);
    let mut world = protected(&AUTOMATIC);
    world.wait(seconds(30));
    assert!(loss(&world, &[1]).contains("last 30 s") && loss(&world, &[1]).contains("automatically"));
    assert!(loss(&world, &[1, 2]).contains("all data") && loss(&world, &[2]).is_empty());
}

#[test]
fn due_backup_is_awaited_on_its_source_and_standby() {
    let mut world = backed_up(seconds(3600));
    assert!(unfinished_work(&world.state, n(1), world.now).is_empty());

    world.write(Work::Backup("data".into()).write(WorkChange::Requested));
    assert_eq!([1, 2, 3].map(|node| unfinished_work(&world.state, n(node), world.now).len()), [1, 1, 0]);
}

#[test]
fn replica_is_promoted_only_after_the_maintenance_of_its_source() {
    let mut world = protected(&AUTOMATIC);
    let window = shoal_model::Maintenance { started_at: world.now, until: world.now.plus(seconds(900)) };
    world.write(Write::NodeMaintenance(n(1), Some(window)));

    world.node_state(n(1), NodeState::Down);
    world.wait(seconds(40));
    world.run_jobs();
    assert_eq!(world.home(), 1);

    world.write(Write::NodeMaintenance(n(1), None));
    world.run_jobs();
    assert_eq!(world.home(), 2);
}
