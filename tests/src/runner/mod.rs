//! Runs end-to-end tests (scenarios) in parallel on several labs, and resets a lab after each
//! scenario. The output mimics Rust's test runner.
//!
//! libtest-mimic does not fit here: its thread pool cannot reserve a lab for light scenarios or run
//! a scenario alone, and it neither reports durations nor accepts several filters.

mod options;
mod scenario;

use parking_lot::{Mutex, MutexGuard};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::PathBuf;
use std::process::ExitCode;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow};
use clap::Parser as _;

use self::options::Options;
pub use self::scenario::{Frequency, Load, Run, Scenario, both, ours};
use crate::cluster::Peer;
use crate::lab::{Cgroups, Lab, Machine};
use crate::requirements::Missing;
use crate::{requirements, stats};

/// Number of hosts in each lab.
const HOSTS: usize = 5;
/// Number of scenarios in the summary of the slowest ones.
const SLOWEST: usize = 10;

/// Returns whether `SHOAL_LAB_LONG` is set, which enables the tests that are too slow for CI.
pub fn runs_long() -> bool {
    std::env::var_os("SHOAL_LAB_LONG").is_some()
}

/// Runs the scenarios selected on the command line. Without `--ignored` they are only reported as
/// ignored, because they take minutes and need root. With `--swarm` they run on Docker Swarm.
///
/// A scenario that lacks a requirement is reported as ignored, or fails if `CI` is set.
pub fn main(scenarios: &[Scenario]) -> ExitCode {
    let options = Options::parse();
    let names: Vec<_> = scenarios.iter().map(|scenario| scenario.name).collect();
    if let Some(filter) = options.unmatched_filter(&names) {
        eprintln!("invalid filter {filter:?}: expected part of a scenario name; --list shows the names");
        return ExitCode::from(2);
    }
    let wanted: Vec<_> = scenarios.iter().copied().filter(|scenario| options.wants(scenario.name)).collect();
    if options.list {
        wanted.iter().for_each(|scenario| println!("{}: test", scenario.name));
        return ExitCode::SUCCESS;
    }
    println!("\nrunning {} tests", wanted.len());
    let results = Results::default();
    let started = Instant::now();
    let due = scenario::due(scenarios, options.rotation);
    let should_run = |scenario: &Scenario| results.should_run(scenario, &options, &due);
    let runnable: Vec<_> = wanted.iter().copied().filter(should_run).collect();
    if !runnable.is_empty()
        && let Err(error) = run(runnable, &options, &results)
    {
        eprintln!("failed to set up the labs: {error:#}");
        return ExitCode::FAILURE;
    }
    results.print_summary(scenarios.len() - wanted.len(), started.elapsed())
}

/// Runs normal scenarios on the requested number of labs. Light scenarios run on any lab that
/// becomes free. If more than one lab was requested, they also get an extra lab. Exclusive
/// scenarios run last.
fn run(scenarios: Vec<Scenario>, options: &Options, results: &Results) -> Result<()> {
    let machine = Machine::take()?;
    let peer = if options.swarm { Peer::Swarm } else { Peer::Shoal };
    let queue = Mutex::new(scenarios);
    let work = |number: usize, loads: &[Load]| {
        let mut bench = Bench { machine: &machine, number, peer, lab: None };
        let take_next = |cgroups| scenario::take_next(&mut queue.lock(), loads, cgroups);
        while let Some(scenario) = take_next(bench.cgroups()) {
            bench.one(&scenario, results);
        }
    };
    thread::scope(|scope| {
        for number in 1..=options.labs {
            scope.spawn(move || work(number, &[Load::Normal, Load::Light]));
        }
        if options.labs > 1 {
            scope.spawn(|| work(options.labs + 1, &[Load::Light]));
        }
    });
    work(1, &[Load::Exclusive]);
    Ok(())
}

/// Results of the scenarios so far, shared between labs.
#[derive(Debug, Default)]
struct Results(Mutex<Counts>);

#[derive(Debug, Default)]
struct Counts {
    ignored: usize,
    passed: usize,
    failed: Vec<(&'static str, String)>,
    times: Vec<(Duration, &'static str)>,
}

impl Results {
    fn counts(&self) -> MutexGuard<'_, Counts> {
        self.0.lock()
    }

    /// Returns whether a scenario should run. If not, reports and counts it. `due` has the
    /// scenarios that run without `SHOAL_LAB_LONG`.
    fn should_run(&self, scenario: &Scenario, options: &Options, due: &[&str]) -> bool {
        let name = scenario.name;
        let is_due = due.contains(&name) || runs_long();

        if !options.ignored {
            self.ignore(name, "end-to-end scenario: run with --ignored");
        } else if !is_due && scenario.frequency == Frequency::Regular {
            self.ignore(name, "rotating scenario: run without --rotation");
        } else if !is_due {
            self.ignore(name, "long scenario: set SHOAL_LAB_LONG=1");
        } else if options.swarm && !scenario.both {
            self.ignore(name, "uses features that Docker Swarm lacks");
        } else if let Some(missing) = requirements::missing() {
            self.cannot_run(name, &missing);
        } else {
            return true;
        }
        false
    }

    fn ignore(&self, name: &str, reason: &str) {
        println!("test {name} ... ignored, {reason}");
        self.counts().ignored += 1;
    }

    /// Reports a scenario that lacks a requirement. CI must run every scenario that it selects.
    fn cannot_run(&self, name: &'static str, missing: &str) {
        let reason = format!("needs {missing}");
        if std::env::var_os("CI").is_none() {
            return self.ignore(name, &reason);
        }

        println!("test {name} ... FAILED, {reason}");
        self.counts().failed.push((name, reason));
    }

    fn print_summary(&self, filtered: usize, took: Duration) -> ExitCode {
        let mut counts = self.counts();
        if !counts.failed.is_empty() {
            println!("\nfailures:");
            for (name, error) in &counts.failed {
                println!("\n---- {name} ----\n{error}");
            }
        }
        counts.times.sort_unstable_by(|one, other| other.cmp(one));
        if !counts.times.is_empty() {
            println!("\nslowest:");
        }
        for (took, name) in counts.times.iter().take(SLOWEST) {
            println!("  {:>6.1} s  {name}", took.as_secs_f64());
        }
        let word = if counts.failed.is_empty() { "ok" } else { "FAILED" };
        println!(
            "\ntest result: {word}. {} passed; {} failed; {} ignored; 0 measured; {filtered} filtered out; finished in {:.2}s\n",
            counts.passed,
            counts.failed.len(),
            counts.ignored,
            took.as_secs_f64()
        );
        if counts.failed.is_empty() { ExitCode::SUCCESS } else { ExitCode::from(101) }
    }
}

/// Runs scenarios sequentially on one lab, which it starts on first use.
struct Bench<'run> {
    machine: &'run Machine,
    number: usize,
    peer: Peer,
    lab: Option<Lab>,
}

impl Bench<'_> {
    fn cgroups(&self) -> Cgroups {
        self.lab.as_ref().map(Lab::cgroups).unwrap_or_default()
    }

    fn one(&mut self, scenario: &Scenario, results: &Results) {
        let name = scenario.name;
        println!("test {name} ... started on lab {}", self.number);
        let started = Instant::now();
        let result = self.attempt(scenario);
        let took = started.elapsed();
        let seconds = stats::seconds(took);
        match result {
            Ok(()) => {
                println!("test {name} ... ok ({seconds})");
                results.counts().passed += 1;
            }
            Err(error) if error.is::<Missing>() => results.cannot_run(name, &error.to_string()),
            Err(error) => {
                let logs = self.save_logs(name);
                println!("test {name} ... FAILED ({seconds})\n{error:#}\n{logs}");
                results.counts().failed.push((name, format!("{error:#}\n{logs}")));
            }
        }
        results.counts().times.push((took, name));
        self.clear();
    }

    fn attempt(&mut self, scenario: &Scenario) -> Result<()> {
        self.lab.take_if(|lab| lab.cgroups() != scenario.cgroups);
        if self.lab.is_none() {
            let lab = self.lab.insert(self.machine.lab(self.number, HOSTS, scenario.cgroups)?);
            let info = lab.host(1).engine().get("/info")?;
            println!(
                "lab {}: engine {}, storage {}, cgroup {}",
                self.number, info["ServerVersion"], info["Driver"], info["CgroupVersion"]
            );
        }

        let lab = self.lab.as_mut().ok_or_else(|| anyhow!("the lab is not running"))?;
        catch_unwind(AssertUnwindSafe(|| (scenario.run)(lab, self.peer))).unwrap_or_else(|panic| {
            let text = panic
                .downcast_ref::<String>()
                .cloned()
                .or_else(|| panic.downcast_ref::<&str>().map(|text| (*text).to_owned()));
            Err(anyhow!("panicked: {}", text.unwrap_or_default()))
        })
    }

    /// Resets the lab for the next scenario, or discards it if it cannot be reset.
    fn clear(&mut self) {
        self.lab.take_if(|lab| !lab.is_reusable());
        if let Some(lab) = &mut self.lab
            && let Err(error) = lab.reset()
        {
            println!("failed to reset lab {} ({error:#}); discarding it", self.number);
            self.lab = None;
        }
    }

    fn save_logs(&mut self, name: &str) -> String {
        let Some(lab) = &mut self.lab else { return "no logs, because the lab is not running".to_owned() };
        let mut lines = lab.exited_nodes();
        let dir = logs_dir().join(name);
        lines.push(match lab.save_logs(&dir) {
            Ok(()) => format!("logs: {}", dir.display()),
            Err(error) => format!("failed to save the logs: {error:#}"),
        });
        lines.join("\n")
    }
}

/// Returns the directory for the logs of failed scenarios, inside Cargo's target directory.
fn logs_dir() -> PathBuf {
    let beside = crate::lab::profile_dir().ok().and_then(|dir| dir.parent().map(PathBuf::from));
    beside.unwrap_or_else(std::env::temp_dir).join("lab-logs")
}
