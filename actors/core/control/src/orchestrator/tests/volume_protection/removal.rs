//! Tests of the plans for removing volumes and stacks.

use shoal_model::VolumeScope;
use shoal_model::labels::STACK_LABEL;
use shoal_state::storage::{RemovalError, plan_removal, plan_stack_removal, stack_leftovers};

use super::*;

fn without_service() -> World {
    let mut world = protected(&[("volume.replicas", "1")]);
    world.write(Write::ServiceRemove(S));
    world.settle();
    world
}

fn stack_with(source: &str, replicas: u64, is_external: bool) -> World {
    let mut task = with_volume(source);
    if !is_external {
        task.container.mounts[0].volume_labels.insert(STACK_LABEL.into(), "shop".into());
    }

    let mut world = World::scheduled(2);
    world.replicated(replicas, task);
    world.set_label(STACK_LABEL, "shop");
    world.settle();
    world
}

fn deleted_with_stack(world: &World) -> Vec<String> {
    plan_stack_removal(&world.state, "shop", &[]).unwrap().removals.into_iter().map(|it| it.volume).collect()
}

#[test]
fn service_without_tasks_keeps_all_but_spare_copies() {
    let mut world = protected(&[]);
    world.scale(S, 0);
    world.settle();
    let of_shared_engine = world.found(n(1), "data");
    world.report_copy(n(2), "data", of_shared_engine);
    world.report_copy(n(3), "data", FoundCopy::Unstamped);
    let removal = |node| plan_removal(&world.state, "data", node);

    assert!(matches!(removal(None), Err(RemovalError::InUse { .. })));
    for node in [1, 2] {
        assert!(matches!(removal(Some(n(node))), Err(RemovalError::Current { .. })));
    }
    let spare = removal(Some(n(3))).unwrap();
    assert_eq!(spare.copies, [(n(3), None)].into());
    assert!(spare.final_writes(&world.state).is_empty());
}

#[test]
fn removal_needs_every_node_with_data() {
    for (down, is_possible) in [(1, false), (2, false), (3, true)] {
        let mut world = without_service();
        world.node_state(n(down), NodeState::Down);
        assert_eq!(plan_removal(&world.state, "data", None).is_ok(), is_possible, "{down}");
    }
}

#[test]
fn confirmation_covers_later_writes_but_no_other_data() {
    let stamp = without_service().found(n(1), "data").stamp().unwrap();
    let confirmation = |node, stamp| {
        let mut world = without_service();
        world.report_copy(n(node), "data", FoundCopy::Stamped(stamp));
        plan_removal(&world.state, "data", None).unwrap().confirmation()
    };

    let given = confirmation(1, stamp);
    assert_eq!(confirmation(1, VolumeStamp { sequence: 99, ..stamp }), given);
    assert_ne!(confirmation(1, stamp.next_generation()), given);
    assert_ne!(confirmation(3, stamp), given);
}

#[test]
fn interrupted_removal_is_completed_and_leaves_no_record() {
    let mut world = without_service();
    world.report_copy(n(1), "data", FoundCopy::Missing);
    let removal = plan_removal(&world.state, "data", None).unwrap();
    assert_eq!(removal.replicas, [n(2)].into());

    world.write(ProtectionChange::RemoveReplica(n(2)).of("data"));
    let writes = removal.final_writes(&world.state);
    world.try_commit(Vec::new(), writes).unwrap();
    assert!(world.state.volume("data").is_none() && world.state.protection().volumes.is_empty());
}

#[test]
fn stack_takes_the_volumes_of_its_slots_but_no_similar_names() {
    let mut world = stack_with("shop_{{.Task.Slot}}", 2, false);
    world.report_copy(n(1), "shop_eu_data", FoundCopy::Unstamped);
    world.scale(S, 1);
    world.settle();
    assert_eq!(deleted_with_stack(&world), ["shop_1", "shop_2"]);
}

#[test]
fn stack_spares_external_and_shared_volumes_and_those_of_others() {
    assert!(deleted_with_stack(&stack_with("shop_data", 1, true)).is_empty());

    let mut world = stack_with("shop_data", 1, false);
    world.report_volume(n(2), "shop_data", VolumeScope::Shared);
    assert!(deleted_with_stack(&world).is_empty());

    let mut world = stack_with("shop_data", 1, false);
    let other = ServiceId::from_u128(77);
    world.create(other, ServiceMode::Replicated { replicas: 1 }, with_volume("shop_data"));
    world.settle();
    assert!(deleted_with_stack(&world).is_empty());
    world.write(Write::ServiceRemove(other));
    world.settle();
    assert!(deleted_with_stack(&world).is_empty());
}

#[test]
fn removed_stack_takes_only_labeled_volumes_that_its_services_have_used() {
    let mut world = World::scheduled(1);
    let copy = shoal_model::VolumeCopy {
        scope: VolumeScope::Local,
        stamp: None,
        created_by: Some("shop_db".into()),
    };
    let added = vec![("shop_data".into(), copy.clone()), ("shop_external".into(), copy)];
    world.write(Write::NodeVolumes { node: n(1), added, removed: Vec::new() });
    world.report_copy(n(1), "shop_data.replaced-1", FoundCopy::Unstamped);
    assert_eq!(stack_leftovers(&world.state, "shop"), ["shop_data", "shop_external"]);

    let plan = plan_stack_removal(&world.state, "shop", &["shop_data"]).unwrap();
    assert_eq!(Vec::from_iter(plan.removals.into_iter().map(|it| it.volume)), ["shop_data"]);
    assert_eq!(plan.kept.len(), 2);
}

#[test]
fn set_aside_copies_go_only_with_their_volume() {
    const COPY: &str = "shop_data.replaced-20260102-030405";

    for (is_external, expected) in [(false, &["shop_data", COPY][..]), (true, &[])] {
        let mut world = stack_with("shop_data", 1, is_external);
        world.report_copy(n(2), COPY, FoundCopy::Unstamped);
        assert_eq!(deleted_with_stack(&world), expected);
    }

    let mut world = stack_with("shop_data", 1, false);
    world.report_copy(n(2), COPY, FoundCopy::Unstamped);
    world.create(ServiceId::from_u128(77), ServiceMode::Replicated { replicas: 0 }, with_volume(COPY));
    assert_eq!(deleted_with_stack(&world), ["shop_data"]);
}
