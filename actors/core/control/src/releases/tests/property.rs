//! Random dependencies, failures, elections and cancellations.

use proptest::prelude::*;

use super::*;

/// A service: the earlier services that it needs, as bits, and whether it has a migration.
type Shape = (u8, bool);

fn needs(shapes: &[Shape], at: usize) -> impl Iterator<Item = usize> {
    (0..at).filter(move |other| shapes[at].0 & (1 << other) != 0)
}

fn entries(shapes: &[Shape], version: u32, broken: Option<usize>) -> Vec<Entry> {
    let entry = |at: usize| {
        let image = if broken == Some(at) { "bad".to_owned() } else { format!("s{at}:{version}") };
        let entry = app(&format!("s{at}"), &image).rolls_back();
        let entry = needs(shapes, at).fold(entry, |entry, other| entry.after(&format!("s{other}")));
        if shapes[at].1 { entry.pre_start(&format!("m{at}")) } else { entry }
    };
    (0..shapes.len()).rev().map(entry).collect()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn release_is_ordered_and_ends_with_one_version(
        shapes in prop::collection::vec(any::<Shape>(), 1..5),
        broken in prop::option::of(0..5usize),
        ticks in 0..30usize,
        cancels in any::<bool>(),
        orchestrator_lag in 0..3u32,
    ) {
        let mut world = World { orchestrator_lag, ..World::running(&entries(&shapes, 1, None)) };
        world.submit(&entries(&shapes, 2, broken));

        (0..ticks).for_each(|_| world.tick(SECOND));
        world.term_start = world.now;
        world.cluster.observer = Orchestrator::new(&world.state, world.now);
        if cancels {
            world.cancel();
        }

        let has_succeeded = world.settle() == ReleasePhase::Succeeded;
        prop_assert!(cancels || has_succeeded == broken.is_none_or(|at| at >= shapes.len()));

        world.run_for(120 * SECOND);
        let version = if has_succeeded { 2 } else { 1 };
        let expected = Vec::from_iter((0..shapes.len()).map(|at| format!("s{at}:{version}")));
        prop_assert_eq!(world.images(), expected);

        for (at, (_, has_migration)) in shapes.iter().enumerate() {
            let (migration, image) = (format!("m{at}"), format!("s{at}:2"));
            prop_assert!(world.started.iter().filter(|it| **it == migration).count() <= 1);

            let Some(position) = world.started.iter().position(|it| *it == image) else { continue };
            let dependencies = needs(&shapes, at).map(|other| format!("s{other}:2"));
            for earlier in dependencies.chain(has_migration.then_some(migration)) {
                prop_assert!(world.started[..position].contains(&earlier));
            }
        }
    }
}
