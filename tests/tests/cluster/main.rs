//! Scenarios on whole clusters of real hosts: `cargo test -p shoal-tests --test cluster -- --ignored [NAME…]`.
//!
//! They run on two labs of five hosts (see `--test-threads`), plus one for light scenarios. A lab is
//! reset after each scenario. With `--swarm`, those that use only Docker features run on Docker
//! Swarm, which validates their expectations.

mod authority;
mod away;
mod clients;
mod conditions;
mod corruption;
mod database;
mod disks;
mod drain;
mod engines;
mod faults;
mod form;
mod health;
mod hoarders;
mod intruders;
mod jobs;
mod leaderless;
mod leaders;
mod locks;
mod loss;
mod members;
mod mesh;
mod metrics;
mod networks;
mod package;
mod page;
mod placement;
mod plans;
mod ports;
mod proxies;
mod quorum;
mod refusals;
mod releases;
mod replacement;
mod restarts;
mod rollouts;
mod runtime;
mod scaling;
mod schedules;
mod services;
mod slips;
mod stacks;
mod strangers;
mod streams;
mod traces;
mod up;
mod upgrades;
mod volumes;

use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Result, ensure};
use shoal_tests::runner::{self, Load, Scenario};
use shoal_tests::wait;

/// How many hosts the lab has.
const HOSTS: usize = 5;
/// Long enough for a few dozen containers to start on a busy machine.
const START_MAX: Duration = Duration::from_secs(60);
/// How long stopping a task of the tests may take: its grace of a second, and an engine that stops a few dozen on a busy machine.
const STOP_MAX: Duration = Duration::from_secs(20);

fn main() -> ExitCode {
    // Those with the longest scenarios first, so that at the end no lab waits long for another.
    let upgrades = upgrades::scenarios();
    let scenarios = [
        &upgrades,
        database::SCENARIOS,
        proxies::SCENARIOS,
        releases::SCENARIOS,
        rollouts::SCENARIOS,
        scaling::SCENARIOS,
        replacement::SCENARIOS,
        volumes::SCENARIOS,
        traces::SCENARIOS,
        streams::SCENARIOS,
        leaders::SCENARIOS,
        loss::SCENARIOS,
        networks::SCENARIOS,
        engines::SCENARIOS,
        mesh::SCENARIOS,
        faults::SCENARIOS,
        drain::SCENARIOS,
        away::SCENARIOS,
        leaderless::SCENARIOS,
        corruption::SCENARIOS,
        quorum::SCENARIOS,
        disks::SCENARIOS,
        restarts::SCENARIOS,
        authority::SCENARIOS,
        members::SCENARIOS,
        conditions::SCENARIOS,
        health::SCENARIOS,
        ports::SCENARIOS,
        package::SCENARIOS,
        page::SCENARIOS,
        up::SCENARIOS,
        stacks::SCENARIOS,
        clients::SCENARIOS,
        jobs::SCENARIOS,
        schedules::SCENARIOS,
        locks::SCENARIOS,
        form::SCENARIOS,
        services::SCENARIOS,
        placement::SCENARIOS,
        plans::SCENARIOS,
        runtime::SCENARIOS,
        refusals::SCENARIOS,
        slips::SCENARIOS,
        strangers::SCENARIOS,
        intruders::SCENARIOS,
        hoarders::SCENARIOS,
        metrics::SCENARIOS,
    ]
    .concat();
    runner::main(&scenarios, HOSTS)
}

/// For Shoal alone.
const fn ours(name: &'static str, run: runner::Run) -> Scenario {
    Scenario { name, both: false, load: Load::Normal, run }
}

/// For the peer, too.
const fn both(name: &'static str, run: runner::Run) -> Scenario {
    Scenario { name, both: true, load: Load::Normal, run }
}

/// Retries until `attempt` succeeds, for at most [`START_MAX`].
fn eventually<T>(what: &str, attempt: impl FnMut() -> Result<T>) -> Result<T> {
    Ok(wait::until(what, START_MAX, Duration::from_millis(100), attempt)?.0)
}

/// Fails with the whole text. Upper and lower case are the same.
fn ensure_contains(text: &str, expected: &str) -> Result<()> {
    ensure!(text.to_lowercase().contains(&expected.to_lowercase()), "expected {expected:?} in: {text}");
    Ok(())
}
