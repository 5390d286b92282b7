//! Runs scenarios on labs side by side, each on a lab as new, with the output of Rust's own test runner.

mod options;

use parking_lot::{Mutex, MutexGuard};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::PathBuf;
use std::process::ExitCode;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow};

use self::options::Options;
use crate::cluster::Peer;
use crate::lab::{Lab, Machine};
use crate::requirements::Missing;
use crate::{requirements, stats};

/// A scenario's steps, on a lab as new.
pub type Run = fn(&mut Lab, Peer) -> Result<()>;

/// How many scenarios are listed as the slowest.
const SLOWEST: usize = 10;

#[derive(Debug, Clone, Copy)]
pub struct Scenario {
    /// Its name: a sentence.
    pub name: &'static str,
    /// Whether the peer can do it, too (the rest asks for what only Shoal has).
    pub both: bool,
    pub load: Load,
    pub run: Run,
}

/// Decides which other scenarios may run at the same time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Load {
    Normal,
    /// Mostly waits, on a small cluster. May run on an additional lab.
    Light,
    /// Needs all CPUs, or measures time.
    Exclusive,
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
}

/// Run what the command line asks for, on labs of `hosts`. Without `--ignored` nothing is run, only named: a lab takes minutes
/// and the machine's root. With `--swarm` the scenarios are run on the peer.
pub fn main(scenarios: &[Scenario], hosts: usize) -> ExitCode {
    let options = match Options::parse(std::env::args().skip(1)) {
        Ok(options) => options,
        Err(error) => {
            eprintln!("{error}");
            return ExitCode::from(2);
        }
    };
    let wanted: Vec<_> = scenarios.iter().filter(|scenario| options.wants(scenario.name)).collect();
    if options.list {
        wanted.iter().for_each(|scenario| println!("{}: test", scenario.name));
        return ExitCode::SUCCESS;
    }
    println!("\nrunning {} tests", wanted.len());
    let results = Results::default();
    let begun = Instant::now();
    let runnable: Vec<_> =
        wanted.iter().copied().filter(|scenario| results.is_to_run(scenario, &options)).collect();
    if !runnable.is_empty()
        && let Err(error) = run(&runnable, hosts, &options, &results)
    {
        eprintln!("no labs: {error:#}");
        return ExitCode::FAILURE;
    }
    results.tell(scenarios.len() - wanted.len(), begun.elapsed())
}

/// Runs normal scenarios on the requested number of labs, and light ones on one more lab and on any
/// that has become free. Exclusive scenarios run last.
fn run(scenarios: &[&Scenario], hosts: usize, options: &Options, results: &Results) -> Result<()> {
    let machine = Machine::take()?;
    let peer = if options.swarm { Peer::Swarm } else { Peer::Shoal };
    let queue = Mutex::new(scenarios.to_vec());
    let work = |number: usize, loads: &[Load]| {
        let mut bench = Bench { machine: &machine, number, hosts, peer, lab: None };
        while let Some(scenario) = take_next(&queue, loads) {
            bench.one(scenario, results);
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

/// Removes the first scenario with the first of these loads that has any left.
fn take_next<'a>(queue: &Mutex<Vec<&'a Scenario>>, loads: &[Load]) -> Option<&'a Scenario> {
    let mut queue = queue.lock();
    let index = loads.iter().find_map(|load| queue.iter().position(|scenario| scenario.load == *load))?;
    Some(queue.remove(index))
}

/// How the scenarios ended so far.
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

    /// Whether a scenario can be run as things are; printed and counted if not.
    fn is_to_run(&self, scenario: &Scenario, options: &Options) -> bool {
        let name = scenario.name;
        let why = if !options.ignored {
            "ignored, a lab of real hosts: run with --ignored"
        } else if options.swarm && !scenario.both {
            "ignored, asks for what the peer does not have"
        } else if let Some(missing) = requirements::missing() {
            self.skip(name, &missing);
            return false;
        } else {
            return true;
        };
        println!("test {name} ... {why}");
        self.counts().ignored += 1;
        false
    }

    fn skip(&self, name: &str, missing: &str) {
        println!("skipped: {name} needs {missing}");
        self.counts().ignored += 1;
    }

    fn tell(&self, filtered: usize, took: Duration) -> ExitCode {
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

/// One of the labs that scenarios are run on, up once there is one to run.
struct Bench<'run> {
    machine: &'run Machine,
    number: usize,
    hosts: usize,
    peer: Peer,
    lab: Option<Lab>,
}

impl Bench<'_> {
    fn one(&mut self, scenario: &Scenario, results: &Results) {
        let name = scenario.name;
        println!("test {name} ... begins on lab {}", self.number);
        let begun = Instant::now();
        let result = self.attempt(scenario);
        let took = begun.elapsed();
        let seconds = stats::seconds(took);
        match result {
            Ok(()) => {
                println!("test {name} ... ok ({seconds})");
                results.counts().passed += 1;
            }
            Err(error) if error.is::<Missing>() => results.skip(name, &error.to_string()),
            Err(error) => {
                let logs = self.keep_logs(name);
                println!("test {name} ... FAILED ({seconds})\n{error:#}\n{logs}");
                results.counts().failed.push((name, format!("{error:#}\n{logs}")));
            }
        }
        results.counts().times.push((took, name));
        self.clear();
    }

    fn attempt(&mut self, scenario: &Scenario) -> Result<()> {
        if self.lab.is_none() {
            let lab = self.lab.insert(self.machine.lab(self.number, self.hosts)?);
            let info = lab.host(1).engine().get("/info")?;
            println!("lab {}: engine {}, storage {}", self.number, info["ServerVersion"], info["Driver"]);
        }
        let lab = self.lab.as_mut().ok_or_else(|| anyhow!("no lab"))?;
        catch_unwind(AssertUnwindSafe(|| (scenario.run)(lab, self.peer))).unwrap_or_else(|panic| {
            let text = panic
                .downcast_ref::<String>()
                .cloned()
                .or_else(|| panic.downcast_ref::<&str>().map(|text| (*text).to_owned()));
            Err(anyhow!("panicked: {}", text.unwrap_or_default()))
        })
    }

    /// Make the lab as new for the next one; take it down if that fails.
    fn clear(&mut self) {
        self.lab.take_if(|lab| !lab.is_reusable());
        if let Some(lab) = &mut self.lab
            && let Err(error) = lab.reset()
        {
            println!("lab {} could not be cleared ({error:#}): it is taken down", self.number);
            self.lab = None;
        }
    }

    fn keep_logs(&mut self, name: &str) -> String {
        let Some(lab) = &mut self.lab else { return "no lab, no logs".to_owned() };
        let mut lines = lab.ended_nodes();
        let folder = logs_folder().join(name);
        lines.push(match lab.keep_logs(&folder) {
            Ok(()) => format!("logs: {}", folder.display()),
            Err(error) => format!("the logs could not be kept: {error:#}"),
        });
        lines.join("\n")
    }
}

/// Where logs of failed scenarios are kept: beside what cargo builds.
fn logs_folder() -> PathBuf {
    let beside = std::env::current_exe().ok().and_then(|exe| exe.ancestors().nth(3).map(PathBuf::from));
    beside.unwrap_or_else(std::env::temp_dir).join("lab-logs")
}
