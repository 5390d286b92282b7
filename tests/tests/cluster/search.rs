//! Saved plans of the random operator, and a sample of the failures of durable steps. The program
//! `search` runs the full searches.

use anyhow::{Context as _, Result, bail, ensure};
use shoal_tests::cluster::Peer;
use shoal_tests::durability::{Bench, Failure, PROCEDURES};
use shoal_tests::lab::Lab;
use shoal_tests::markdown::repository;
use shoal_tests::operator::{self, Plan, Stage};
use shoal_tests::runner::Scenario;

use super::ours;

pub(crate) const SCENARIOS: &[Scenario] = &[
    ours("postgres_loses_no_row_under_faults", |lab, _| replay(lab, "postgres-under-faults")).core(),
    ours("ledger_survives_the_life_of_a_cluster", |lab, _| replay(lab, "life-of-a-cluster")).alone().long(),
    ours("procedures_outlive_their_client_and_leader", |lab, _| replay(lab, "interrupted-procedures")).long(),
    ours("host_reboots_again_after_a_power_loss", |lab, _| replay(lab, "reboot-after-power-loss")).long(),
    ours("moved_anonymous_volume_leaves_nothing", |lab, _| replay(lab, "anonymous-volume")).long(),
    ours("power_loss_at_a_durable_step_loses_nothing", power_losses).light().core(),
];

/// The procedures, and the numbers of the calls at which their hosts lose power. No procedure
/// makes a thousand, so that loss follows its end.
const SAMPLE: [(&str, &[usize]); 4] = [
    ("init", &[17, 35]),
    ("manager-leave", &[2, 6]),
    ("move-target", &[8, 1000]),
    ("volume-removal", &[1000]),
];

fn replay(lab: &mut Lab, name: &str) -> Result<()> {
    let plan = Plan::load(&repository().join(format!("tests/plans/{name}.json")))?;
    let dir = tempfile::tempdir()?;

    let outcome = operator::run(&Stage::prepare(lab)?, &plan, dir.path())?;
    if let Some(finding) = outcome.finding {
        bail!("{}\n{finding}", std::fs::read_to_string(dir.path().join("transcript.log"))?);
    }

    ensure!(outcome.steps == plan.steps, "only these steps applied: {:?}", outcome.steps);
    Ok(())
}

fn power_losses(lab: &mut Lab, _: Peer) -> Result<()> {
    let mut bench = Bench::new(lab)?;

    for (name, calls) in SAMPLE {
        let procedure = PROCEDURES.iter().find(|it| it.name == name).context("no such procedure")?;

        for &call in calls {
            let point = bench.run(procedure, Failure::PowerLoss, call)?;
            ensure!(point.violation.is_none(), "{name}, at call {call}, {point}");
        }
    }
    Ok(())
}
