//! The schedule, the placement and the problems of drills.

use shoal_state::protection::{DrillError, DrillOptions, DrillResult, drill_checks, request_drill};

use super::*;
use crate::volume_protection::{CheckError, plan_check};

const SCHEDULE: [(&str, &str); 2] = [("volume.drill.command", "true"), ("volume.drill", "daily")];

fn backed_up(labels: &[(&str, &str)]) -> World {
    let mut world = protected(&[&[("volume.backup", "weekly"), ("volume.replicas", "1")], labels].concat());
    let destination = Destination::default();
    world.write(
        ProtectionWrite::SetDestination {
            destination,
            key: Default::default(),
            verify_interval: seconds(999),
        }
        .into(),
    );
    back_up(&mut world);
    world
}

fn back_up(world: &mut World) {
    let at = world.now;
    world.write(Work::Backup("data".into()).write(WorkChange::Succeeded { at, request: None }));
}

/// Returns the time of the request.
fn request(world: &mut World) -> Option<Timestamp> {
    let options = DrillOptions { command: Some("check".into()), ..DrillOptions::default() };
    let writes = request_drill(&world.state, "data", options).unwrap();
    world.try_commit(Vec::new(), writes).unwrap();
    world.state.protection().of("data").drills.status.requested_at
}

fn finish(world: &mut World, requested_at: Option<Timestamp>, error: Option<&str>) {
    let failure = error.map(|message| Failure { message: message.into(), is_disk_fault: false });
    let result = DrillResult { requested_at, backup: "ab".into(), backup_at: world.now, failure };
    world.write(ProtectionChange::Drilled(result).of("data"));
}

fn due_on(world: &mut World) -> Option<NodeId> {
    world.due_jobs().into_iter().find_map(|job| if let Job::Drill { node, .. } = job { node } else { None })
}

#[test]
fn drill_needs_a_command_and_ends_only_with_the_result_of_its_request() {
    let mut world = backed_up(&[]);
    let error = request_drill(&world.state, "data", DrillOptions::default()).unwrap_err();
    assert_eq!(error, DrillError::NoCommand("data".into()));

    let first = request(&mut world);
    world.wait(seconds(1));
    let second = request(&mut world);
    finish(&mut world, first, None);
    assert_eq!(due_on(&mut world), Some(n(1)));

    finish(&mut world, second, None);
    assert_eq!(due_on(&mut world), None);
}

#[test]
fn drill_gives_the_data_only_to_a_node_that_has_it() {
    let mut world = backed_up(&[]);
    request(&mut world);

    world.node_state(n(1), NodeState::Down);
    assert_eq!(due_on(&mut world), Some(n(2)));
    world.node_state(n(2), NodeState::Down);
    assert_eq!(due_on(&mut world), None);
}

#[test]
fn scheduled_drill_does_not_finalize_an_upgrade() {
    let mut world = backed_up(&SCHEDULE);
    assert_eq!(due_on(&mut world), None);
    assert!(world.alert_texts().contains("is not scheduled until"));
}

#[test]
fn failed_or_overdue_drill_is_a_problem_without_the_output() {
    let mut world = backed_up(&SCHEDULE);
    finish(&mut world, None, Some("the command exited with code 1: password"));
    let alerts = world.alert_texts();
    assert!(alerts.contains("has failed for backup ab") && !alerts.contains("password"), "{alerts}");

    world.wait(seconds(3600));
    assert_eq!(due_on(&mut world), None);
    back_up(&mut world);
    assert_eq!(due_on(&mut world), Some(n(1)));

    finish(&mut world, None, None);
    assert!(!world.alert_texts().contains("drill"));
    world.wait(seconds(49 * 3600));
    assert_eq!(due_on(&mut world), Some(n(1)));
    assert!(world.alert_texts().contains("the drill of volume data is overdue"));
}

#[test]
fn drill_of_a_stopped_service_needs_all_of_its_volumes() {
    let mut world = backed_up(&SCHEDULE);
    world.scale(S, 0);
    world.settle();

    let group = Group::of(&world.state, "data").unwrap();
    let check_with = |volume: &str| {
        let scratch = [(volume.to_owned(), "scratch".to_owned())].into();
        let node = world.state.node(n(1)).unwrap();
        plan_check(&world.state, &group, node, &scratch, drill_checks(&group, None).remove(0))
    };
    assert_eq!(check_with("data").unwrap().task.spec.container.mounts[0].source, "scratch");
    assert_eq!(check_with("other"), Err(CheckError::NotInBackup("data".into())));
}
