//! Sends the same specs and operations to Docker Swarm and to Shoal, and compares whether they are
//! accepted, what is stored, how the containers are configured, and what they observe.
//!
//! `cases.txt` has the inputs and the allowed differences, which must match the tables in
//! `docs/reference/swarm-differences.md`.

mod cases;
mod observations;
mod pair;
mod side;

use std::collections::BTreeSet;

use anyhow::{Context as _, Result, ensure};
use shoal_tests::cluster::{Cluster, Peer};
use shoal_tests::lab::{Engine, Lab};
use shoal_tests::markdown::repository;
use shoal_tests::runner::Scenario;
use shoal_tests::seeds;

use self::cases::Cases;
use self::pair::Pair;
use self::side::Side;
use super::{eventually, ours};

pub(crate) const SCENARIOS: &[Scenario] = &[
    ours("swarm_differential_cases", each_case).with_controllers().core(),
    ours("swarm_differential_sequences", sequences).long().with_controllers(),
    ours("swarm_differential_observations", observed).light(),
    ours("swarm_differential_generic_resources", generic_resources).long(),
];

const PAGE: &str = "docs/reference/swarm-differences.md";

/// Starts Swarm on host 1 and Shoal on host 2.
fn start(lab: &mut Lab) -> Result<Pair> {
    let mut side = |name, peer, host| {
        let mut cluster = Cluster::new(lab, peer);
        cluster.start(host)?;
        cluster.init(host)?;
        cluster.await_ready(host, 1)?;
        Side::new(name, cluster.api(host), cluster.lab.host(host).engine())
    };
    Pair::new(side("Swarm", Peer::Swarm, 1)?, side("Shoal", Peer::Shoal, 2)?)
}

fn each_case(lab: &mut Lab, _: Peer) -> Result<()> {
    let page = std::fs::read_to_string(repository().join(PAGE))?;
    let first_cells = page.lines().filter_map(|line| line.strip_prefix("| `")?.split_once('`'));
    let documented: BTreeSet<_> =
        first_cells.filter_map(|(id, rest)| rest.starts_with(" |").then_some(id)).collect();
    let used = Cases::parse()?.differences();
    let unmatched: Vec<_> = documented.symmetric_difference(&used).collect();
    ensure!(unmatched.is_empty(), "expected these IDs both in cases.txt and in {PAGE}: {unmatched:?}");
    // Starting a container for each case takes minutes.
    let replicas = u64::from(shoal_tests::runner::runs_long());
    let pair = start(lab)?;
    pair.check_cases(replicas)?;
    pair.check_job_reruns()
}

fn sequences(lab: &mut Lab, _: Peer) -> Result<()> {
    let pair = start(lab)?;
    seeds::from_env("SHOAL_SWARM_SEEDS")?
        .try_for_each(|seed| pair.check_seed(seed).with_context(|| format!("SHOAL_SWARM_SEEDS={seed}")))
}

fn observed(lab: &mut Lab, _: Peer) -> Result<()> {
    start(lab)?;
    observations::check(lab, [(Peer::Swarm, 1), (Peer::Shoal, 2)])
}

fn generic_resources(lab: &mut Lab, _: Peer) -> Result<()> {
    lab.discard_after_use();
    let generic_resources = ["gpu=A", "gpu=B", "ssd=3"].map(str::to_owned).into();
    let engine = Engine { generic_resources, ..Engine::from_env()? };
    for host in [1, 2] {
        lab.host_mut(host).upgrade_engine(engine.clone())?;
    }
    let pair = start(lab)?;
    eventually("the nodes to report their resources", || {
        let nodes = pair.both(|side| side.get("/nodes"))?;
        ensure!([&nodes.0, &nodes.1].iter().all(|it| it.to_string().contains("ssd")), "{nodes:?}");
        Ok(())
    })?;
    pair.check_generic_resources()
}
