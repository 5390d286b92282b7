//! Tests the recovery point before an image update.

use shoal_model::{Digest, ImageUpdatePhase, ResolvedImage};
use shoal_state::storage::CopyCause;

use super::*;
use crate::image_updates::{due_lookups, update_of};
use crate::volume_protection::outdated_points;

fn outdated(label: (&str, &str)) -> World {
    let mut world = protected(&[label, ("image.update", "apply")]);
    world.store_restores();
    world.change_task(S, |task| {
        task.container.image = "db".into();
        task.container.resolved_image = Some(ResolvedImage::Registry(Digest([1; 32])));
    });
    world.settle();
    world.write(Write::ServiceUpdate(S, None));

    advance(&mut world);
    find_digest(&mut world);
    world
}

fn find_digest(world: &mut World) {
    world.now = world.now.plus(seconds(86_400));
    let (state, now) = (world.state.clone(), world.now);
    let steps = due_lookups(&state, now)[0].record(&state, &Ok(Digest([2; 32])), now);
    world.commit_steps(steps);
}

/// Returns the phase of the update, or `None` once the service has the new image.
fn advance(world: &mut World) -> Option<ImageUpdatePhase> {
    let mut rng = ChaCha8Rng::seed_from_u64(1);
    let steps = crate::image_updates::decide(&world.state, world.now, &mut rng).steps;
    world.commit_steps(steps);

    update_of(world.state.service(S).unwrap()).map(|update| update.phase.clone())
}

#[test]
fn image_update_waits_for_a_kept_copy_of_a_replica() {
    let mut world = outdated(("volume.replicas", "1"));
    assert_eq!(advance(&mut world), Some(ImageUpdatePhase::Pending));

    world.run_jobs();
    assert_eq!(advance(&mut world), Some(ImageUpdatePhase::Pending));
    let keeping = Job::KeepPoint { volumes: ["data".to_owned()].into(), node: n(2) };
    assert!(world.due_jobs().contains(&keeping));

    let at = world.now;
    world.write(Work::KeptPoint("data".into()).write(WorkChange::Succeeded { at, request: Some(at) }));
    assert!(!world.due_jobs().contains(&keeping));
    assert_eq!(advance(&mut world), None);
}

#[test]
fn node_keeps_the_points_of_the_last_two_image_updates() {
    let mut world = protected(&[("volume.replicas", "1")]);
    let name = |day: u64| CopyCause::ImageUpdate.name("data", Timestamp(day * 86_400_000));
    for (node, day) in [(2, 1), (2, 2), (3, 3), (2, 4)] {
        world.report_copy(n(node), &name(day), FoundCopy::Unstamped);
    }

    assert_eq!(outdated_points(&world.state, "data", n(2), &name(4)), [name(1)]);
}

#[test]
fn image_update_needs_a_successful_backup() {
    let mut world = outdated(("volume.backup", "daily"));
    assert!(matches!(advance(&mut world), Some(ImageUpdatePhase::Failed(_))));

    let (destination, key) = (Destination::default(), Default::default());
    world.write(ProtectionWrite::SetDestination { destination, key, verify_interval: seconds(999) }.into());
    find_digest(&mut world);
    assert_eq!(advance(&mut world), Some(ImageUpdatePhase::Pending));

    let failure = Failure { message: "full".into(), is_disk_fault: false };
    world.write(Work::Backup("data".into()).write(WorkChange::Failed(failure)));
    assert!(matches!(advance(&mut world), Some(ImageUpdatePhase::Failed(_))));

    find_digest(&mut world);
    assert_eq!(advance(&mut world), Some(ImageUpdatePhase::Pending));

    let at = world.now;
    world.write(Work::Backup("data".into()).write(WorkChange::Succeeded { at, request: Some(at) }));
    assert_eq!(advance(&mut world), Some(ImageUpdatePhase::Pending));
    assert_eq!(world.state.protection().of("data").kept_point.succeeded_at, Some(at));
    assert_eq!(advance(&mut world), None);
}
