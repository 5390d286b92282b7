//! The declaration of a scenario, and the choice of the next one for a lab.

use anyhow::Result;

use crate::cluster::Peer;
use crate::lab::{Cgroups, Lab};

/// The number of commits after which the rotation has run every long scenario.
const ROTATION_PARTS: usize = 16;

/// The body of a scenario. It receives a clean lab.
pub type Run = fn(&mut Lab, Peer) -> Result<()>;

#[derive(Debug, Clone, Copy)]
pub struct Scenario {
    /// Test name, used for filtering and in the output.
    pub name: &'static str,
    /// Whether the scenario can also run on Docker Swarm.
    pub both: bool,
    pub load: Load,
    pub frequency: Frequency,
    pub cgroups: Cgroups,
    pub run: Run,
}

/// A scenario's resource usage, which determines the scenarios that may run in parallel with it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Load {
    Normal,
    /// The scenario uses a small cluster and mostly waits, so it may run on an additional lab.
    Light,
    /// The scenario needs all CPUs or measures time, so it runs alone.
    Exclusive,
}

/// How often CI runs a scenario. The pre-release suite runs all of them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Frequency {
    Always,
    /// For one of every few commits.
    Rotating,
    /// Never, because the scenario takes many minutes or needs another build.
    BeforeRelease,
}

/// Defines a scenario that runs only on Shoal.
#[must_use]
pub const fn ours(name: &'static str, run: Run) -> Scenario {
    Scenario {
        name,
        both: false,
        load: Load::Normal,
        frequency: Frequency::Always,
        cgroups: Cgroups::V2,
        run,
    }
}

/// Defines a scenario that can also run on Docker Swarm.
#[must_use]
pub const fn both(name: &'static str, run: Run) -> Scenario {
    Scenario { both: true, ..ours(name, run) }
}

impl Scenario {
    #[must_use]
    pub const fn alone(self) -> Self {
        Self { load: Load::Exclusive, ..self }
    }

    #[must_use]
    pub const fn light(self) -> Self {
        Self { load: Load::Light, ..self }
    }

    #[must_use]
    pub const fn long(self) -> Self {
        Self { frequency: Frequency::Rotating, ..self }
    }

    #[must_use]
    pub const fn before_release(self) -> Self {
        Self { frequency: Frequency::BeforeRelease, ..self }
    }

    /// Marks a scenario that limits or measures the memory, CPU time or processes of containers.
    #[must_use]
    pub const fn with_controllers(self) -> Self {
        Self { cgroups: Cgroups::WithControllers, ..self }
    }
}

/// Returns the names of the long scenarios that run for the commit with this `number`.
///
/// They are dealt out in turn, because neighbors in the list have similar durations and subjects.
pub(super) fn rotation(scenarios: &[Scenario], number: usize) -> Vec<&'static str> {
    let long = scenarios.iter().filter(|scenario| scenario.frequency == Frequency::Rotating);
    long.skip(number % ROTATION_PARTS).step_by(ROTATION_PARTS).map(|scenario| scenario.name).collect()
}

/// Removes and returns the next queued scenario whose load is in `loads`.
///
/// Prefers loads that are listed earlier, and then scenarios that need the lab's present `cgroups`,
/// because changing them takes a new lab.
pub(super) fn take_next(queue: &mut Vec<Scenario>, loads: &[Load], cgroups: Cgroups) -> Option<Scenario> {
    let rank = |(index, scenario): (usize, &Scenario)| {
        let load = loads.iter().position(|load| *load == scenario.load)?;
        Some((load, scenario.cgroups != cgroups, index))
    };

    let (_, _, index) = queue.iter().enumerate().filter_map(rank).min()?;
    Some(queue.remove(index))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn named(name: impl ToString) -> Scenario {
        ours(name.to_string().leak(), |_, _| Ok(()))
    }

    #[test]
    fn consecutive_commits_run_every_long_scenario_once() {
        let long: Vec<_> = (100..150).map(|number| named(number).long()).collect();
        let scenarios = [&[named("always")], &long[..], &[named("soak").before_release()]].concat();

        for first in [0, 7, 1_000] {
            let parts = (first..first + ROTATION_PARTS).map(|number| rotation(&scenarios, number));
            let parts: Vec<_> = parts.collect();
            assert!(parts.iter().all(|part| matches!(part.len(), 3 | 4)), "uneven parts: {parts:?}");

            let mut names = parts.concat();
            names.sort_unstable();
            assert_eq!(names, long.iter().map(|scenario| scenario.name).collect::<Vec<_>>());
        }
    }

    #[test]
    fn lab_takes_scenarios_by_load_and_then_by_its_cgroups() {
        let mut queue = vec![
            named("light").light(),
            named("limits").with_controllers(),
            named("alone").alone(),
            named("plain"),
        ];

        let next = || take_next(&mut queue, &[Load::Normal, Load::Light], Cgroups::V2);
        let order: Vec<_> = std::iter::from_fn(next).map(|scenario| scenario.name).collect();

        assert_eq!(order, ["plain", "limits", "light"]);
        assert_eq!(queue.len(), 1);
    }
}
