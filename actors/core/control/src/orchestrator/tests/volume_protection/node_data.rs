//! Tests of the plans for the data of nodes that reboot or leave.

use shoal_model::labels::MIN_VERSION;
use shoal_model::problems::ProblemKind;
use shoal_model::{MovePhase, StampChange};

use super::*;
use crate::node_data::{Rescue, node_data};
use crate::volume_moves::{MoveAction, MoveJob, finish_job, next_action};
use crate::volume_protection::{Swap, pending_replicas};

const REPLICATED: [(&str, &str); 1] = [("volume.replicas", "1")];

fn rescues(world: &World, nodes: &[u128]) -> Vec<Rescue> {
    let nodes: Vec<_> = nodes.iter().copied().map(n).collect();
    node_data(&world.state, &nodes, world.now).into_iter().map(|data| data.rescue).collect()
}

pub(super) fn back_up(world: &mut World) {
    let (destination, key) = (Destination::default(), Default::default());
    world.write(ProtectionWrite::SetDestination { destination, key, verify_interval: seconds(999) }.into());

    let at = world.now;
    world.write(Work::Backup("data".into()).write(WorkChange::Succeeded { at, request: None }));
}

/// Moves the volume from node 1 to node 2, and returns the name of the copy that is left.
fn switch(world: &mut World) -> String {
    world.write(Write::Cluster(shoal_state::testkit::cluster_record(&[(MIN_VERSION.key, "0.5")])));

    let request = MoveRequest { name: Some("data"), source: None, target: Some(n(2)) };
    let planned =
        plan_moves(&world.cluster.state, request, world.cluster.now, &mut world.rng).unwrap().remove(0);
    let (id, retired) = (planned.id, planned.retired_name("data"));
    world.write(Write::VolumeMove(Box::new(MoveWrite::Start(planned))));

    loop {
        world.settle();
        let moving = Arc::clone(world.state.volume_move(id).unwrap());
        if moving.phase == MovePhase::Completed {
            return retired;
        }
        assert!(matches!(rescues(world, &[1])[..], [Rescue::InProgress(_)]), "{moving:?}");

        match next_action(&world.state, &moving, world.now) {
            MoveAction::Wait => panic!("the move is stuck: {moving:?}"),
            MoveAction::Commit(writes) => world.try_commit(Vec::new(), writes).unwrap(),
            MoveAction::Run(job) => {
                let copy = world.found(n(1), "data");
                match job {
                    MoveJob::Sync => world.report_copy(n(2), "data", copy),
                    MoveJob::Seal => world.restamp(n(1), "data", StampChange::Seal),
                    MoveJob::Retire => {
                        world.report_copy(n(1), "data", FoundCopy::Missing);
                        world.report_copy(n(1), &retired, FoundCopy::Unstamped);
                    }
                    MoveJob::Copy | MoveJob::Discard => {}
                }
                let write = finish_job(&world.state, &moving, job, Ok(()), world.now).unwrap();
                world.write(write);
            }
        }
    }
}

#[test]
fn volume_goes_to_its_replica_unless_that_node_leaves_too() {
    let world = protected(&REPLICATED);

    assert_eq!(rescues(&world, &[1]), [Rescue::Switch { target: n(2), retired: Default::default() }]);
    assert_eq!(rescues(&world, &[1, 2]), [Rescue::Move { target: n(3) }]);
    assert!(matches!(rescues(&world, &[1, 2, 3])[..], [Rescue::NeedsNode(_)]));
    assert!(rescues(&world, &[2, 3]).is_empty());
}

#[test]
fn data_of_a_cluster_container_is_named_when_its_node_leaves() {
    let mut world = protected(&REPLICATED);
    for write in shoal_state::testkit::catalog::new_container(7, 3, "db", Vec::new(), &[]).into_iter().take(2)
    {
        world.write(write);
    }

    let found = node_data(&world.state, &[n(3)], world.now);
    assert!(matches!(&found[..], [data] if data.name.contains("containers c7")), "{found:?}");
}

#[test]
fn retired_copy_is_deleted_only_once_a_good_replica_supersedes_it() {
    let mut world = protected(&REPLICATED);
    world.availability(n(3), Availability::Drain);
    let retired = switch(&mut world);
    assert!(matches!(rescues(&world, &[1])[..], [Rescue::Optional(_)]));
    assert_eq!(rescues(&world, &[2]), [Rescue::Move { target: n(1) }]);
    assert_eq!(pending_replicas(&world.state, world.now).len(), 1);

    world.wait(seconds(1));
    world.run_jobs();
    assert!(pending_replicas(&world.state, world.now).is_empty());
    assert_eq!(rescues(&world, &[2]), [Rescue::Switch { target: n(1), retired: [(retired, n(1))].into() }]);

    let emptied = world.point_write(n(1), |point| point.has_files = false);
    world.write(emptied);
    assert_eq!(rescues(&world, &[2]), [Rescue::Switch { target: n(1), retired: Default::default() }]);
}

/// Gives node 1 a disk of 1,000 bytes, of which `copy` takes `bytes`.
fn measure(world: &mut World, copy: &str, bytes: u64) {
    let mut description = world.state.node(n(1)).unwrap().description.clone().unwrap();
    description.engine.volume_disk_bytes = 1000;

    world.write(Write::NodeDescription(n(1), description));
    world.write(ProtectionChange::Measured(bytes).of(copy));
}

/// Returns whether the copies of node 1 are deleted, and whether they are reported.
fn limit_copies(world: &mut World) -> (bool, bool) {
    let is_deleted = world.due_jobs().iter().any(|job| matches!(job, Job::DeleteCopy { .. }));

    let found = crate::problems::problems(&world.state, None, &Default::default(), None, world.now);
    (is_deleted, found.iter().any(|it| it.kind == ProblemKind::CopiesLarge))
}

#[test]
fn large_copy_is_reported_until_a_recovery_point_makes_it_redundant() {
    let mut world = protected(&REPLICATED);
    world.availability(n(3), Availability::Drain);
    let retired = switch(&mut world);

    measure(&mut world, &retired, 0);
    assert!(world.due_jobs().contains(&Job::Measure { volume: retired.clone(), node: n(1) }));

    measure(&mut world, &retired, 300);
    assert_eq!(limit_copies(&mut world), (false, true));

    world.run_jobs();
    assert_eq!(limit_copies(&mut world), (true, false));

    measure(&mut world, &retired, 200);
    assert_eq!(limit_copies(&mut world), (false, false));
}

#[test]
fn copy_is_only_reported_after_a_failover_that_may_lack_its_writes() {
    let mut world = protected(&REPLICATED);
    world.availability(n(3), Availability::Drain);
    let retired = switch(&mut world);
    world.run_jobs();

    world.node_state(n(2), NodeState::Down);
    world.force_promotion();
    world.run_jobs();
    world.node_state(n(2), NodeState::Ready);
    world.settle();
    world.run_jobs();
    assert_eq!((world.home(), world.replicas()), (1, vec![2]));

    measure(&mut world, &retired, 300);
    assert_eq!(limit_copies(&mut world), (false, true));
}

#[test]
fn dead_node_is_not_recovered_from_data_that_is_older_than_its_last_move() {
    let mut world = protected(&[("volume.backup", "daily")]);
    back_up(&mut world);
    world.wait(seconds(60));
    let retired = switch(&mut world);
    world.node_state(n(2), NodeState::Down);

    let [Rescue::Impossible(reason)] = &rescues(&world, &[2])[..] else { panic!("the backup is restored") };
    assert!(reason.contains(&format!("shoal volume restore data {retired} --replace --node")), "{reason}");
    assert!(Swap::to_copy(&world.state, "data", &retired, Some(n(1))).is_ok());

    back_up(&mut world);
    assert!(matches!(rescues(&world, &[2])[..], [Rescue::Restore { .. }]));
}

#[test]
fn retired_copy_counts_while_the_current_one_is_unavailable() {
    let mut world = protected(&[]);
    switch(&mut world);
    world.node_state(n(2), NodeState::Down);

    for node in [1, 2] {
        assert!(matches!(rescues(&world, &[node])[..], [Rescue::Impossible(_)]), "{node}");
    }
}

#[test]
fn dead_node_and_its_replica_are_needed_until_the_promotion_has_ended() {
    let mut world = protected(&REPLICATED);
    world.node_state(n(1), NodeState::Down);
    assert!(matches!(rescues(&world, &[1])[..], [Rescue::Promote { target, .. }] if target == n(2)));
    assert!(matches!(rescues(&world, &[2])[..], [Rescue::Impossible(_)]));

    world.force_promotion();
    assert!(matches!(rescues(&world, &[1])[..], [Rescue::InProgress(_)]));

    world.run_jobs();
    assert!(rescues(&world, &[1]).is_empty());
}

#[test]
fn backup_is_restored_only_if_no_replica_is_newer() {
    for is_replica_newer in [false, true] {
        let mut world = protected(&REPLICATED);
        back_up(&mut world);

        if is_replica_newer {
            world.wait(seconds(5));
            let round = world.replicated_write(n(2));
            world.write(round);
        }
        (1..=2).for_each(|node| world.node_state(n(node), NodeState::Down));

        let restores =
            matches!(rescues(&world, &[1])[0], Rescue::Restore { target, .. } if target == Some(n(3)));
        assert_eq!(restores, !is_replica_newer);
    }
}

#[test]
fn unused_volume_is_a_loss_even_if_another_node_has_its_name() {
    let mut world = protected(&[]);
    (2..=3).for_each(|node| world.report_copy(n(node), "old", FoundCopy::Unstamped));

    assert!(matches!(rescues(&world, &[3])[..], [Rescue::Impossible(_)]));
}

#[test]
fn overdue_replica_is_pending_only_while_a_node_can_take_it() {
    let mut world = protected(&REPLICATED);
    world.wait(seconds(200));
    assert_eq!(pending_replicas(&world.state, world.now)[0].node, n(2));

    (2..=3).for_each(|node| world.availability(n(node), Availability::Drain));
    assert!(pending_replicas(&world.state, world.now).is_empty());
}

#[test]
fn set_aside_copy_is_a_loss_only_while_its_volume_is_unavailable() {
    for word in ["replaced", "replica", "failed", "restored", "preupdate"] {
        let mut world = protected(&[]);
        world.report_copy(n(2), &format!("data.{word}-20260102-030405"), FoundCopy::Unstamped);
        assert!(matches!(rescues(&world, &[2])[..], [Rescue::Optional(_)]), "{word}");

        world.node_state(n(1), NodeState::Down);
        assert!(matches!(rescues(&world, &[2])[..], [Rescue::Impossible(_)]), "{word}");
    }
}

#[test]
fn last_files_of_an_emptied_volume_are_a_loss() {
    let mut world = protected(&[]);
    world.report_copy(n(2), "data.emptied-20260102-030405", FoundCopy::Unstamped);

    assert!(matches!(rescues(&world, &[2])[..], [Rescue::Impossible(_)]));
}

#[test]
fn replica_can_be_promoted_after_its_source_was_removed() {
    let mut world = protected(&REPLICATED);
    world.node_state(n(1), NodeState::Down);
    world.write(Write::NodeRemove(n(1)));
    world.settle();

    assert_eq!(promotion(&world.state, "data", None, false).unwrap().node.id, n(2));
}

#[test]
fn suggested_commands_omit_a_volume_name_with_shell_syntax() {
    let mut world = protected(&[]);
    world.report_copy(n(3), "$(id)", FoundCopy::Unstamped);

    assert!(matches!(&rescues(&world, &[3])[..], [Rescue::Impossible(text)] if !text.contains("$(id)")));
}
