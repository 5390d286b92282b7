//! `sim shrink`: reduces a failing run to the events needed to reproduce it.
//!
//! Removing an event changes all later random numbers, so a failure that depends on a race can
//! disappear even though its causes remain. Each candidate is therefore also tried in other
//! "worlds", which keep the events and their times but use different random seeds.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use shoal_sim::runner::plan::Plan;

use crate::cli;
use crate::jobs;
use crate::outcome::{EXIT_NOT_RECOVERED, Outcome};

/// Number of worlds in which each candidate is tried, increasing with each round.
const WORLDS: [u64; 4] = [1, 4, 16, 64];
/// Shrinking stops after a round that leaves at most this many events.
const ENOUGH: usize = 2;
/// Window lengths in seconds. Each candidate keeps only the events in one such window before the
/// failure.
const WINDOWS_S: [u64; 5] = [3, 8, 15, 30, 60];

struct FailingPlan {
    plan: Plan,
    outcome: Outcome,
}

/// Runs candidate plans in child processes, within a budget of runs.
struct CandidateRunner<'a> {
    dir: &'a Path,
    jobs: usize,
    left: u64,
    done: u64,
    wanted: String,
    extra: Vec<String>,
}

impl CandidateRunner<'_> {
    fn args(&self, plan: &Plan, at: usize) -> anyhow::Result<Vec<String>> {
        let mut args = jobs::replay_args(plan, &self.dir.join(format!("try-{at}.json")))?;
        args.extend(self.extra.iter().cloned());
        Ok(args)
    }

    /// Returns the first plan that fails with the wanted signature. Tries every plan with its
    /// original seed before trying other seeds. After a match, stops the runs that started later.
    fn first(&mut self, plans: &[Plan], worlds: u64) -> anyhow::Result<Option<FailingPlan>> {
        let plans = (0..worlds).flat_map(|world| plans.iter().map(move |plan| plan.with_seed_offset(world)));
        let mut next = plans.enumerate();
        let (mut open, mut tried, mut best) = (Vec::new(), BTreeMap::new(), None::<(usize, FailingPlan)>);
        loop {
            let more = best.is_none() && self.left > 0 && open.len() < self.jobs;
            if let Some((at, plan)) = more.then(|| next.next()).flatten() {
                open.push(jobs::start(at, &self.args(&plan, at)?)?);
                tried.insert(at, plan);
                (self.left, self.done) = (self.left - 1, self.done + 1);
                continue;
            }
            let Some(ended) = jobs::any(&mut open)? else { return Ok(best.map(|(_, failing)| failing)) };
            let Some(plan) = tried.remove(&ended.tag) else { continue };
            let sooner = best.as_ref().is_none_or(|(best, _)| ended.tag < *best);
            if sooner && ended.outcome.shape() == self.wanted {
                best = Some((ended.tag, FailingPlan { plan, outcome: ended.outcome }));
            }
            if best.as_ref().is_some_and(|(best, _)| open.iter().all(|job| job.tag > *best)) {
                jobs::stop(&mut open);
            }
        }
    }

    /// Replaces `failing` with the first plan that reproduces the failure. Returns whether any plan
    /// reproduced it.
    fn take(&mut self, failing: &mut FailingPlan, plans: &[Plan], worlds: u64) -> anyhow::Result<bool> {
        let Some(found) = self.first(plans, worlds)? else { return Ok(false) };
        if found.plan.len() < failing.plan.len() {
            eprintln!("{} events remain after {} runs", found.plan.len(), self.done);
        }
        *failing = found;
        Ok(true)
    }
}

/// Runs `sim shrink`.
pub(crate) fn run(args: &cli::Shrink) -> anyhow::Result<ExitCode> {
    let dir = tempfile::tempdir().context("failed to create a directory for the candidate plans")?;
    let whole = args.source.plan()?;
    let started_at = Instant::now();
    let mut extra = Vec::new();
    if let Some(bug) = args.source.kind.bug {
        extra.extend(["--bug".to_owned(), bug.name().to_owned()]);
    }
    let mut tries = CandidateRunner {
        dir: dir.path(),
        jobs: jobs::count(args.jobs),
        left: args.runs,
        done: 0,
        wanted: String::new(),
        extra,
    };
    let outcome = once(&mut tries, &whole)?;
    if outcome.code == 0 {
        bail!("nothing to shrink, because this run does not fail: {}", args.source.again());
    }
    tries.wanted = outcome.shape();
    println!("seed {}: {} {:?}", outcome.seed, outcome.status(), outcome.found.first());
    let mut failing = FailingPlan { plan: whole.clone(), outcome };
    for worlds in WORLDS {
        reduce(&mut tries, &mut failing, worlds)?;
        if tries.left == 0 {
            eprintln!("reached the maximum number of runs; raise it with --runs");
        }
        if tries.left == 0 || failing.plan.len() <= ENOUGH {
            break;
        }
    }
    let plan = failing.plan;
    plan.write(&args.output)?;
    println!(
        "{} of {} events remain ({:.1} %), {} of {} hosts; {} runs in {:.0} s",
        plan.len(),
        whole.len(),
        plan.len() as f64 * 100.0 / whole.len().max(1) as f64,
        plan.options.hosts,
        whole.options.hosts,
        tries.done,
        started_at.elapsed().as_secs_f64(),
    );
    println!("{:?}", failing.outcome.found.first());
    println!("to reproduce: sim replay {}", args.output.display());
    Ok(ExitCode::SUCCESS)
}

fn once(tries: &mut CandidateRunner<'_>, plan: &Plan) -> anyhow::Result<Outcome> {
    let mut open = vec![jobs::start((), &tries.args(plan, 0)?)?];
    tries.done += 1;
    jobs::any(&mut open)?.map(|ended| ended.outcome).context("the run produced no result")
}

/// Applies all reduction passes, trying each candidate in `worlds` worlds.
fn reduce(tries: &mut CandidateRunner<'_>, failing: &mut FailingPlan, worlds: u64) -> anyhow::Result<()> {
    trim_time(tries, failing, worlds)?;
    classes(tries, failing, worlds)?;
    fewer(tries, failing, worlds)?;
    trim_time(tries, failing, worlds)?;
    reduce_hosts(tries, failing, worlds)
}

/// Removes events after the failure and long before it.
fn trim_time(tries: &mut CandidateRunner<'_>, failing: &mut FailingPlan, worlds: u64) -> anyhow::Result<()> {
    // Skip this pass if the cluster did not recover. Such a failure is reported long after its
    // cause, so its time does not show which events matter.
    if failing.outcome.code == EXIT_NOT_RECOVERED {
        return Ok(());
    }
    let until = Duration::from_secs_f64(failing.outcome.virtual_s);
    if until < failing.plan.options.chaos {
        let mut shorter = failing.plan.between(Duration::ZERO, until);
        shorter.options.chaos = until;
        tries.take(failing, &[shorter], worlds)?;
    }
    let windows = WINDOWS_S.iter().map(|seconds| {
        let seconds = failing.plan.options.time_scale.of(Duration::from_secs(*seconds));
        failing.plan.between(until.saturating_sub(seconds), until)
    });
    let mut shorter: Vec<Plan> = windows.filter(|plan| plan.len() < failing.plan.len()).collect();
    shorter.dedup();
    tries.take(failing, &shorter, worlds).map(drop)
}

/// Tries removing all events of one kind at a time.
fn classes(tries: &mut CandidateRunner<'_>, failing: &mut FailingPlan, worlds: u64) -> anyhow::Result<()> {
    let kinds = failing.plan.kinds();
    let faults: BTreeSet<&str> = kinds[..failing.plan.faults.len()].iter().map(|kind| &**kind).collect();
    let operations: BTreeSet<&str> = kinds[failing.plan.faults.len()..].iter().map(|kind| &**kind).collect();
    let mut groups = vec![operations.clone(), faults.clone()];
    groups.extend(operations.iter().chain(&faults).map(|kind| BTreeSet::from([*kind])));
    for group in groups {
        let kinds = failing.plan.kinds();
        let without = failing.plan.only(|at| !group.contains(&*kinds[at]));
        if without.len() < failing.plan.len() {
            tries.take(failing, &[without], worlds)?;
        }
    }
    Ok(())
}

/// Removes progressively smaller chunks of consecutive events while the failure persists (Zeller's
/// ddmin).
fn fewer(tries: &mut CandidateRunner<'_>, failing: &mut FailingPlan, worlds: u64) -> anyhow::Result<()> {
    let mut parts = 2;
    while failing.plan.len() > 1 && tries.left > 0 {
        let order = failing.plan.chronological_order();
        let size = order.len().div_ceil(parts);
        let without = |part: &[usize]| failing.plan.only(|at| !part.contains(&at));
        let candidates: Vec<Plan> = order.chunks(size).map(without).collect();
        if tries.take(failing, &candidates, worlds)? {
            parts = (parts - 1).max(2);
        } else if size == 1 {
            break;
        } else {
            parts = (parts * 2).min(order.len());
        }
    }
    if failing.plan.len() == 1 {
        let nothing = failing.plan.only(|_| false);
        tries.take(failing, &[nothing], worlds)?;
    }
    Ok(())
}

/// Reduces the number of hosts while the failure persists.
fn reduce_hosts(
    tries: &mut CandidateRunner<'_>,
    failing: &mut FailingPlan,
    worlds: u64,
) -> anyhow::Result<()> {
    loop {
        let named = failing.plan.faults.iter().flat_map(|scheduled| scheduled.fault.hosts()).max();
        let mut reduce_hosts = failing.plan.clone();
        reduce_hosts.options.hosts -= 1;
        reduce_hosts.options.managers = reduce_hosts.options.managers.min(reduce_hosts.options.hosts);
        let allowed = reduce_hosts.options.hosts >= named.unwrap_or_default().max(3);
        if !allowed || !tries.take(failing, &[reduce_hosts], worlds)? {
            return Ok(());
        }
    }
}
