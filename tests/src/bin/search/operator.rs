//! The commands that run the random operator.

use std::path::{Path, PathBuf};
use std::time::Instant;

use anyhow::{Context as _, Result};
use clap::Args;
use parking_lot::Mutex;
use shoal_tests::life::LAPTOP;
use shoal_tests::operator::{self, Outcome, Plan, SessionSweep, Stage, Summary};

use crate::progress::{Saved, on_labs};
use crate::{Common, End};

#[derive(Args)]
pub(crate) struct Search {
    #[command(flatten)]
    common: Common,
    /// First seed, unless the summary has a later one
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Total number of operations at which the search is finished
    #[arg(long, default_value_t = 200)]
    operations: usize,
}

impl Search {
    pub(crate) fn run(&self) -> Result<End> {
        let (dir, deadline) = (self.common.dir.join("operator"), self.common.deadline());
        let summary = Saved::<Summary>::open(dir.join("summary.json"))?;

        let take_seed = |summary: &mut Summary| {
            let seed = summary.next_seed.max(self.seed);
            let is_needed = summary.operations() < self.operations && Instant::now() < deadline;

            summary.next_seed = seed + u64::from(is_needed);
            is_needed.then_some(seed)
        };
        on_stages(self.common.jobs, |stage| {
            while let Some(seed) = summary.update(take_seed)? {
                let began = Instant::now();
                let outcome = run_plan(stage, &operator::generate(seed), &dir.join(seed.to_string()))?;
                summary.update(|summary| summary.add(seed, outcome, began.elapsed()))?;
            }
            Ok(())
        })?;

        let summary = summary.into_inner();
        println!("{summary}");
        Ok(End::new(summary.new_findings(), summary.operations() >= self.operations))
    }
}

#[derive(Args)]
pub(crate) struct Replay {
    #[command(flatten)]
    common: Common,
    #[arg(required = true)]
    plans: Vec<PathBuf>,
}

impl Replay {
    pub(crate) fn run(&self) -> Result<End> {
        let plans: Vec<_> = self.plans.iter().map(|path| Plan::load(path)).collect::<Result<_>>()?;
        let (queue, violations) = (Mutex::new((1..).zip(plans)), Mutex::new(0));
        let next = || queue.lock().next();

        on_stages(self.common.jobs, |stage| {
            while let Some((number, plan)) = next() {
                let outcome = run_plan(stage, &plan, &self.common.dir.join(format!("replay/{number}")))?;
                *violations.lock() += usize::from(outcome.finding.is_some());
            }
            Ok(())
        })?;
        Ok(End::new(violations.into_inner(), true))
    }
}

#[derive(Args)]
pub(crate) struct Reduce {
    #[command(flatten)]
    common: Common,
    /// The plan. Each smaller one that still fails is saved in its place
    plan: PathBuf,
}

impl Reduce {
    pub(crate) fn run(&self) -> Result<End> {
        let (dir, deadline) = (self.common.dir.join("reduce"), self.common.deadline());

        on_stages(1, |stage| {
            let mut plan = Plan::load(&self.plan)?;
            let finding = run_plan(stage, &plan, &dir)?.finding.context("the plan passes")?;
            plan.steps.truncate(finding.step);
            plan.save(&self.plan)?;

            for index in (0..plan.steps.len()).rev() {
                for smaller in
                    plan.simplifications(index).into_iter().take_while(|_| Instant::now() < deadline)
                {
                    if run_plan(stage, &smaller, &dir)?.finding.is_some_and(|it| it.rule == finding.rule) {
                        smaller.save(&self.plan)?;
                        plan = smaller;
                        break;
                    }
                }
            }
            Ok(())
        })?;
        Ok(End::new(0, Instant::now() < deadline))
    }
}

#[derive(Args)]
pub(crate) struct Sessions {
    #[command(flatten)]
    common: Common,
}

impl Sessions {
    pub(crate) fn run(&self) -> Result<End> {
        let (dir, deadline) = (self.common.dir.join("sessions"), self.common.deadline());
        let sweep = Saved::<SessionSweep>::open(dir.join("summary.json"))?;

        on_stages(self.common.jobs, |stage| {
            while let Some((name, plan)) =
                sweep.update(|it| (Instant::now() < deadline).then(|| it.take_plan()))?.flatten()
            {
                let outcome = run_plan(stage, &plan, &dir.join(&name))?;
                sweep.update(|sweep| sweep.add(&name, &plan, &outcome))?;
            }
            Ok(())
        })?;

        let sweep = sweep.into_inner();
        println!("{sweep}");
        Ok(End::new(sweep.violations(), sweep.is_complete()))
    }
}

fn on_stages(jobs: usize, work: impl Fn(&Stage<'_>) -> Result<()> + Sync) -> Result<()> {
    on_labs(jobs, LAPTOP, |lab| work(&Stage::prepare(lab)?))
}

fn run_plan(stage: &Stage<'_>, plan: &Plan, dir: &Path) -> Result<Outcome> {
    let outcome = operator::run(stage, plan, dir)?;

    match &outcome.finding {
        Some(finding) => println!("{}: {finding}", dir.display()),
        None => println!("{}: {} operations passed", dir.display(), outcome.steps.len()),
    }
    Ok(outcome)
}
