//! End-to-end scenarios on lab clusters: `cargo test -p shoal-tests --test cluster -- --ignored
//! [NAME…]`.
//!
//! They run on two labs of five hosts (see `--test-threads`), plus one for light scenarios. A lab
//! is reset after each scenario. With `--swarm`, the scenarios that use only Docker features run on
//! Docker Swarm instead. This confirms that they expect the same behavior as Swarm has.

mod autolock;
mod backups;
mod balancing;
mod catalog;
mod cleanup;
mod clients;
mod conditions;
mod connections;
mod corruption;
mod daemon_downtime;
mod dashboard;
mod dashboard_stacks;
mod datacenters;
mod deploy;
mod differential;
mod disks;
mod docs;
mod doctor;
mod drain;
mod engines;
mod faults;
mod floods;
mod form;
mod handover;
mod health;
mod host_engines;
mod host_networks;
mod images;
mod ingress;
mod jobs;
mod leaderless;
mod leaders;
mod life;
mod logs;
mod loss;
mod members;
mod mesh;
mod metrics;
mod migration;
mod network_attachments;
mod network_dns;
mod network_options;
mod networks;
mod notifications;
mod one_host;
mod one_offs;
mod package;
mod placement;
mod plans;
mod port_forward;
mod ports;
mod postgres_ha;
mod provisioning;
mod proxies;
mod quorum;
mod rejections;
mod releases;
mod remote;
mod replacement;
mod restarts;
mod returning_hosts;
mod role_cycles;
mod roles;
mod rolling_updates;
mod rollouts;
mod runtime;
mod scale;
mod scaling;
mod schedules;
mod search;
mod services;
mod stacks;
mod streams;
mod tenants;
mod traefik;
mod up;
mod upgrades;
mod user_errors;
mod volume_moves;
mod volume_protection;
mod volumes;
mod vpn;

use std::process::ExitCode;
use std::time::Duration;

use anyhow::Result;
use shoal_tests::runner::{self, both, ours};
use shoal_tests::sh::ensure_contains;
use shoal_tests::wait::{self, START_MAX};

/// Timeout for stopping tasks. Engines that share a busy machine can all stall for tens of seconds.
/// It is below the interval of the sweep for orphaned containers, which would hide a missed stop.
const STOP_MAX: Duration = Duration::from_secs(50);
/// Timeout for a proxy that was told to exit. An idle one would exit by itself after a minute.
const PROXY_EXIT_MAX: Duration = wait::TIMEOUT_MIN;

fn main() -> ExitCode {
    // Start the longest scenarios first, so that the labs finish at about the same time.
    let scenarios = [
        &upgrades::scenarios(),
        life::SCENARIOS,
        postgres_ha::SCENARIOS,
        volume_protection::SCENARIOS,
        traefik::SCENARIOS,
        ingress::SCENARIOS,
        migration::SCENARIOS,
        deploy::SCENARIOS,
        releases::SCENARIOS,
        port_forward::SCENARIOS,
        one_host::SCENARIOS,
        proxies::SCENARIOS,
        rolling_updates::SCENARIOS,
        roles::SCENARIOS,
        tenants::SCENARIOS,
        role_cycles::SCENARIOS,
        rollouts::SCENARIOS,
        scaling::SCENARIOS,
        replacement::SCENARIOS,
        volumes::SCENARIOS,
        volume_moves::SCENARIOS,
        cleanup::SCENARIOS,
        streams::SCENARIOS,
        leaders::SCENARIOS,
        notifications::SCENARIOS,
        logs::SCENARIOS,
        loss::SCENARIOS,
        connections::SCENARIOS,
        host_engines::SCENARIOS,
        host_networks::SCENARIOS,
        networks::SCENARIOS,
        network_dns::SCENARIOS,
        network_attachments::SCENARIOS,
        network_options::SCENARIOS,
        engines::SCENARIOS,
        images::SCENARIOS,
        mesh::SCENARIOS,
        faults::SCENARIOS,
        drain::SCENARIOS,
        daemon_downtime::SCENARIOS,
        balancing::SCENARIOS,
        leaderless::SCENARIOS,
        corruption::SCENARIOS,
        quorum::SCENARIOS,
        backups::SCENARIOS,
        disks::SCENARIOS,
        restarts::SCENARIOS,
        handover::SCENARIOS,
        datacenters::SCENARIOS,
        catalog::SCENARIOS,
        members::SCENARIOS,
        conditions::SCENARIOS,
        doctor::SCENARIOS,
        health::SCENARIOS,
        ports::SCENARIOS,
        package::SCENARIOS,
        provisioning::SCENARIOS,
        vpn::SCENARIOS,
        returning_hosts::SCENARIOS,
        dashboard::SCENARIOS,
        dashboard_stacks::SCENARIOS,
        up::SCENARIOS,
        docs::SCENARIOS,
        stacks::SCENARIOS,
        clients::SCENARIOS,
        remote::SCENARIOS,
        differential::SCENARIOS,
        jobs::SCENARIOS,
        one_offs::SCENARIOS,
        schedules::SCENARIOS,
        autolock::SCENARIOS,
        form::SCENARIOS,
        search::SCENARIOS,
        services::SCENARIOS,
        placement::SCENARIOS,
        plans::SCENARIOS,
        runtime::SCENARIOS,
        rejections::SCENARIOS,
        user_errors::SCENARIOS,
        floods::SCENARIOS,
        metrics::SCENARIOS,
        scale::SCENARIOS,
    ]
    .concat();
    runner::main(&scenarios)
}

/// Retries until `attempt` succeeds, for at most [`START_MAX`].
fn eventually<T>(what: &str, attempt: impl FnMut() -> Result<T>) -> Result<T> {
    Ok(wait::until(what, START_MAX, Duration::from_millis(100), attempt)?.0)
}
