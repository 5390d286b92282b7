//! The declaration of a scenario, and the choice of the next one for a lab.

use std::cmp::Reverse;

use anyhow::Result;

use crate::cluster::Peer;
use crate::lab::{Cgroups, Lab};

/// The number of commits after which the rotation has run every regular scenario.
const REGULAR_PARTS: usize = 8;
/// The same for the long scenarios.
const LONG_PARTS: usize = 24;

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

impl Load {
    /// Estimates how much a scenario adds to the duration of a run, relative to the other loads.
    const fn cost(self) -> usize {
        match self {
            Self::Light => 1,
            Self::Normal => 2,
            Self::Exclusive => 8,
        }
    }
}

/// How often CI runs a scenario. The pre-release suite runs all of them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Frequency {
    /// For every commit.
    Core,
    /// For one commit in `REGULAR_PARTS`.
    Regular,
    /// For one commit in `LONG_PARTS`.
    Long,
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
        frequency: Frequency::Regular,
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

    /// Marks a scenario that CI runs for every commit.
    #[must_use]
    pub const fn core(self) -> Self {
        Self { frequency: Frequency::Core, ..self }
    }

    #[must_use]
    pub const fn long(self) -> Self {
        Self { frequency: Frequency::Long, ..self }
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

/// Returns the names of the scenarios to run for the commit with the number `rotation`. Without a
/// number, these are all core and regular scenarios.
pub(super) fn due(scenarios: &[Scenario], rotation: Option<usize>) -> Vec<&'static str> {
    let with = |frequency: Frequency| -> Vec<Scenario> {
        scenarios.iter().copied().filter(|scenario| scenario.frequency == frequency).collect()
    };

    let mut selected = with(Frequency::Core);
    if let Some(number) = rotation {
        for (frequency, count) in [(Frequency::Regular, REGULAR_PARTS), (Frequency::Long, LONG_PARTS)] {
            selected.extend(split(with(frequency), count).swap_remove(number % count));
        }
    } else {
        selected.extend(with(Frequency::Regular));
    }

    selected.iter().map(|scenario| scenario.name).collect()
}

/// Splits scenarios into `count` parts of about the same cost.
///
/// The sort is stable, so neighbors, which have similar durations and subjects, are spread out.
fn split(mut scenarios: Vec<Scenario>, count: usize) -> Vec<Vec<Scenario>> {
    scenarios.sort_by_key(|scenario| Reverse(scenario.load.cost()));

    let mut parts: Vec<Vec<Scenario>> = vec![Vec::new(); count];
    for scenario in scenarios {
        if let Some(cheapest) = parts.iter_mut().min_by_key(|part| total_cost(part)) {
            cheapest.push(scenario);
        }
    }
    parts
}

fn total_cost(scenarios: &[Scenario]) -> usize {
    scenarios.iter().map(|scenario| scenario.load.cost()).sum()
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
    fn consecutive_commits_run_each_scenario_at_its_frequency() {
        let mut scenarios = vec![named("core").core(), named("soak").before_release()];
        scenarios.extend((100..120).map(named));
        scenarios.extend((200..250).map(|number| named(number).long()));

        for first in [0, 7, 1_000] {
            let commits = first..first + LONG_PARTS;
            let names: Vec<_> = commits.flat_map(|number| due(&scenarios, Some(number))).collect();

            for scenario in &scenarios {
                let expected = match scenario.frequency {
                    Frequency::Core => LONG_PARTS,
                    Frequency::Regular => LONG_PARTS / REGULAR_PARTS,
                    Frequency::Long => 1,
                    Frequency::BeforeRelease => 0,
                };
                let runs = names.iter().filter(|name| **name == scenario.name).count();
                assert_eq!(runs, expected, "{}", scenario.name);
            }
        }
    }

    #[test]
    fn core_and_regular_scenarios_run_without_a_rotation() {
        let scenarios =
            [named("core").core(), named("regular"), named("long").long(), named("soak").before_release()];

        assert_eq!(due(&scenarios, None), ["core", "regular"]);
    }

    #[test]
    fn part_with_an_exclusive_scenario_gets_fewer_others() {
        let mut scenarios: Vec<_> = (0..6).map(named).collect();
        scenarios.push(named("alone").alone());

        let parts = split(scenarios, 2);

        assert_eq!((parts[0].len(), parts[1].len()), (2, 5));
        assert_eq!(total_cost(&parts[0]), total_cost(&parts[1]));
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
