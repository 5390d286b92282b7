//! Carries out a plan, and runs the commands of its steps.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::Write as _;
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context as _, Result};
use serde::{Deserialize, Serialize};

use super::cluster::Api;
use super::faults::Aimed;
use super::ledger::Ledger;
use super::plan::{Edit, Operation, Overlap, Plan, Step, Target};
use super::project::{Revision, SECRET, STACK};
use super::stage::Stage;
use super::violation::Rule;
use super::visitors::Visitors;
use super::{known, remedies};
use crate::life::{INSTALL, LAPTOP, logins};
use crate::protection::host_number;
use crate::sh::Output;

/// A command that is still running after this time hangs. A release may wait for its default progress
/// deadline of ten minutes, and then has to roll back.
const COMMAND_MAX: Duration = Duration::from_mins(15);
/// The pauses before the repetitions of a command that has failed.
const REPEAT_AFTER_SECONDS: [u64; 5] = [0, 5, 15, 30, 60];

#[derive(Debug, Default)]
pub struct Outcome {
    /// The steps that applied, including one that has failed.
    pub steps: Vec<Step>,
    /// The number of faults that began while a command ran.
    pub landed_faults: usize,
    pub was_upgraded: bool,
    pub finding: Option<Finding>,
}

/// The violation that ended a run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Finding {
    pub rule: Rule,
    /// The number of the step, counted from 1. The setup is 0, and the final checks follow the last.
    pub step: usize,
    pub message: String,
    /// The name under which the list of known failures has it.
    pub known: Option<String>,
}

/// Runs a plan on new hosts. `dir` receives the plan, a transcript and the hosts' logs.
///
/// # Errors
/// Returns an error if the stage cannot be reset or the files cannot be written. A violation is
/// part of the outcome.
pub fn run(stage: &Stage<'_>, plan: &Plan, dir: &Path) -> Result<Outcome> {
    std::fs::create_dir_all(dir)?;
    plan.save(&dir.join("plan.json"))?;

    let mut operator = Operator::new(stage, plan, File::create(dir.join("transcript.log"))?)?;
    let mut step = 0;

    if let Err(error) = operator.follow(plan, &mut step) {
        let (rule, message) = (Rule::of(&error), format!("{error:#}"));
        let known = known::name(&operator.outcome.steps, &message).map(str::to_owned);

        operator.note(&format!("{rule:?}: {message}"));
        operator.describe_cluster();
        operator.outcome.finding = Some(Finding { rule, step, message, known });
    }

    stage.site.lab.save_logs(dir)?;
    Ok(operator.outcome)
}

/// The state of a run. The modules next to this one add the operations and the checks.
pub(super) struct Operator<'a> {
    pub(super) stage: &'a Stage<'a>,
    pub(super) visitors: Visitors,
    /// The path of this run's notifications, and its directory in the bucket.
    pub(super) path: String,
    transcript: File,
    began: Instant,
    outcome: Outcome,

    /// The hosts that the commands have added and not removed.
    pub(super) members: BTreeSet<usize>,
    /// The member that the present step has disconnected or destroyed.
    pub(super) absent: Option<usize>,
    /// The revision that the last successful command has made live.
    pub(super) revision: Revision,
    /// The successful releases, by their numbers, oldest first.
    pub(super) releases: Vec<(u64, Revision)>,
    /// The content of the secret, unless a rollback has left it open.
    pub(super) secret: Option<String>,
    /// Whether `shoal env` has become the only way to change the variable.
    pub(super) ignores_env_file: bool,
    pub(super) ledger: Ledger,
    /// The backups since this time have data. The IDs are those that were restored and checked.
    pub(super) backups_since: SystemTime,
    pub(super) checked_backups: BTreeSet<String>,
    edits: u32,

    /// The present step, until its first command runs.
    pending: Option<Step>,
    /// Whether the present step has neither a fault nor a second operation.
    pub(super) is_undisturbed: bool,
}

impl<'a> Operator<'a> {
    fn new(stage: &'a Stage<'a>, plan: &Plan, transcript: File) -> Result<Self> {
        let number = stage.reset().context("failed to reset the hosts")?;

        Ok(Self {
            stage,
            visitors: Visitors::start(stage.site.lab.host(LAPTOP))?,
            path: format!("/run-{number}-"),
            transcript,
            began: Instant::now(),
            outcome: Outcome::default(),
            members: (1..=plan.hosts).collect(),
            absent: None,
            revision: Revision::first(plan.project),
            releases: Vec::new(),
            secret: None,
            ignores_env_file: false,
            ledger: Ledger::default(),
            backups_since: SystemTime::now(),
            checked_backups: BTreeSet::new(),
            edits: 0,
            pending: None,
            is_undisturbed: true,
        })
    }

    fn follow(&mut self, plan: &Plan, number: &mut usize) -> Result<()> {
        self.install(plan)?;

        for &step in &plan.steps {
            *number += 1;
            if self.applies(step.operation)? {
                self.note(&format!("== step {number}: {}", serde_json::to_string(&step)?));
                self.outcome.steps.push(step);
                self.take(step)?;
            }
        }

        *number += 1;
        self.note("== final checks");
        self.check_backups()?;
        self.check_leftovers()
    }

    fn install(&mut self, plan: &Plan) -> Result<()> {
        let Stage { site, bucket, receiver, earlier_packages, .. } = self.stage;
        let earlier = earlier_packages.as_ref().filter(|_| plan.starts_from_earlier_release);
        self.outcome.was_upgraded = earlier.is_some();

        self.stage.use_cli(if earlier.is_some() { "earlier" } else { "current" })?;
        let packages = earlier.map_or_else(
            || INSTALL.to_owned(),
            |packages| format!("--package '{}' --allow-unsigned --yes", packages.display()),
        );
        let hosts = logins(&Vec::from_iter(self.members.clone()));
        self.insist(&format!("env -u SHOAL_CONTEXT shoal cluster create {packages} {hosts}"))?;

        // The previous release does not flush the installed files to disk.
        for &host in self.members.iter().filter(|_| earlier.is_some()) {
            site.on(host, "sync --file-system /etc")?;
        }

        // The backup key must not reach the transcript.
        site.run("shoal backup key")?;
        let path = self.path.clone();
        for command in [
            format!("shoal backup destination set {}{path}bucket {}", bucket.url, bucket.flags),
            format!("shoal notify add operator --webhook {}{path}events", receiver.url),
            "shoal ingress enable --nodes all --acme-directory ''".to_owned(),
            format!("echo 0 | shoal secret create {SECRET} -"),
        ] {
            self.insist(&command)?;
        }
        self.secret = plan.project.has_secret.then(|| "0".to_owned());

        self.visitors.set_hosts(&self.members);
        self.deploy(Edit::Nothing)?;
        self.await_health()?;

        self.backups_since = SystemTime::now();
        for volume in self.api().volumes()? {
            self.insist(&format!("shoal volume backup {}", volume.name))?;
        }
        Ok(())
    }

    fn applies(&self, operation: Operation) -> Result<bool> {
        let (members, has_spare) = (self.members.len(), !self.spare_hosts().is_empty());
        // A removal can leave three members with two managers, and warns that it needs both.
        let survives_a_loss = || self.api().overview().map(|overview| overview.managers() > 2);

        let has_prerequisites = match operation {
            Operation::Rollback(_) => self.releases.len() > 1,
            Operation::SetVariable => self.has_only_compose_releases(),
            Operation::Backup | Operation::Drill | Operation::Restore(_) | Operation::UndoneRestore => {
                self.data_volume()?.is_some()
            }
            Operation::Move => members > 1 && self.data_volume()?.is_some(),
            Operation::Failover => survives_a_loss()? && self.data_volume()?.is_some(),
            Operation::Drain(_) => members > 1,
            Operation::AddHost | Operation::ReplaceHost(_) => has_spare,
            Operation::RemoveHost(_) => members > 2,
            Operation::LoseHost(_) => survives_a_loss()?,
            _ => true,
        };
        Ok(has_prerequisites && self.revision.project.supports(operation))
    }

    fn take(&mut self, step: Step) -> Result<()> {
        let before = self.observe_availability(step)?;
        self.pending = Some(step);
        self.is_undisturbed = step.fault.is_none() && step.meanwhile.is_none();

        match step.operation {
            Operation::Idle => self.attempt("true").map(drop),
            Operation::Deploy(edit) => self.deploy(edit),
            Operation::Mistake(mistake) => self.deploy_mistake(mistake),
            Operation::Conflict(choice) => self.deploy_conflict(choice),
            Operation::Rollback(distance) => self.roll_back(distance),
            Operation::Cancel => self.cancel(),
            Operation::Redeploy => self.redeploy(),
            Operation::Copy => self.deploy_copy(),
            Operation::Preview => self.deploy_preview(),
            Operation::RotateSecret => self.rotate_secret(),
            Operation::SetVariable => self.set_variable(),
            Operation::Colleague => self.deploy_as_colleague(),
            Operation::Backup => self.back_up(),
            Operation::Drill => self.drill(),
            Operation::Restore(distance) => self.restore(distance),
            Operation::UndoneRestore => self.restore_and_undo(),
            Operation::Move => self.move_data(),
            Operation::Failover => self.fail_over(),
            Operation::Drain(target) => self.drain(self.host(target)?),
            Operation::AddHost => self.add_hosts(),
            Operation::RebootHost(target) => self.reboot_host(self.host(target)?),
            Operation::ReplaceHost(target) => self.replace_host(self.host(target)?),
            Operation::RemoveHost(target) => self.remove_host(self.host(target)?),
            Operation::LoseHost(target) => self.lose_host(self.host(target)?),
            Operation::Upgrade => self.upgrade(),
        }?;

        self.await_health()?;
        self.check_data()?;
        self.check_sidecar()?;
        self.check_availability(step, &before)
    }

    /// Returns the members that have not been disconnected or destroyed on purpose.
    pub(super) fn present(&self) -> BTreeSet<usize> {
        self.members.iter().copied().filter(|&host| Some(host) != self.absent).collect()
    }

    pub(super) fn api(&self) -> Api<'a> {
        Api { site: &self.stage.site, hosts: self.present() }
    }

    /// Returns a number that no earlier edit has had.
    pub(super) fn next_edit(&mut self) -> u32 {
        self.edits += 1;
        self.edits
    }

    fn host(&self, target: Target) -> Result<usize> {
        let present = Vec::from_iter(self.present());

        let found = match target {
            Target::Data => self.data_host()?,
            Target::Leader => self.api().overview()?.leader.as_deref().and_then(host_number),
            Target::Member(index) => present.get(index % present.len()).copied(),
        };
        found
            .filter(|host| present.contains(host))
            .or_else(|| present.first().copied())
            .context("no host is left")
    }

    /// Adds a line to the transcript.
    pub(super) fn note(&self, text: &str) {
        let time = jiff::Timestamp::from_second(unix_seconds()).unwrap_or_default();
        writeln!(&self.transcript, "[{time} {:4} s] {text}", self.began.elapsed().as_secs()).ok();
    }

    fn describe_cluster(&self) {
        let commands = ["doctor", "node ls", "service ls", "volume ls", "volume moves", "volume replicas"];
        let about_stack =
            ["stack ps --no-trunc", "stack history"].map(|command| format!("{command} {STACK}"));

        for command in commands.into_iter().chain(about_stack.iter().map(String::as_str)) {
            self.execute(&format!("timeout 20 shoal {command}")).ok();
        }

        for host in self.present() {
            let units = self.stage.site.on(host, "systemctl status --no-pager 'shoal-*' docker || true");
            self.note(&format!(
                "the units of h{host}: {}",
                units.unwrap_or_else(|error| format!("{error:#}"))
            ));
        }
    }

    /// Runs a script on the laptop. Its standard output includes its errors.
    pub(super) fn execute(&self, script: &str) -> Result<Output> {
        self.note(&format!("$ {script}"));

        let limit = COMMAND_MAX.as_secs();
        let guarded = format!(
            "timeout --signal KILL {limit} bash -e -o pipefail -c '{}' 2>&1",
            script.replace('\'', r"'\''")
        );
        let output = self.stage.site.try_run(&guarded, COMMAND_MAX * 2)?;

        self.note(&format!("exit code {:?} after {:.1?}\n{}", output.code, output.took, output.text()));
        Rule::NoDeadEnd
            .require(output.took < COMMAND_MAX, || format!("`{script}` hangs: {}", last_lines(&output)))?;
        Ok(output)
    }

    /// Runs a script once. The first one of a step meets that step's fault and second operation.
    pub(super) fn attempt(&mut self, script: &str) -> Result<Output> {
        let Some(step) = self.pending.take() else { return self.execute(script) };
        let overlap = step.meanwhile.map(|overlap| self.overlap_script(overlap)).transpose()?.flatten();

        let commands = || {
            thread::scope(|scope| {
                let colleague = overlap.as_deref().map(|script| scope.spawn(|| self.execute(script)));
                let output = self.execute(script);

                colleague.and_then(|colleague| colleague.join().ok()).transpose().and(output)
            })
        };
        let Some(fault) = step.fault else { return commands() };

        let aimed = Aimed { fault, host: self.host(fault.target)?, present: self.present() };
        let (output, has_landed) = aimed.during(self.stage, commands)?;

        self.note(&format!(
            "the fault on h{} is over; it began during the command: {has_landed}",
            aimed.host
        ));
        self.outcome.landed_faults += usize::from(has_landed);
        output
    }

    fn overlap_script(&self, overlap: Overlap) -> Result<Option<String>> {
        let volume = self.data_volume()?;

        Ok(match overlap {
            Overlap::Backup => volume.map(|it| format!("shoal volume backup --timeout 3m {}", it.name)),
            Overlap::Move => volume.and_then(|volume| {
                Some(format!("shoal volume move --timeout 3m {} h{}", volume.name, self.next_host(&volume)?))
            }),
            Overlap::Restart => {
                Some(format!("shoal service update --force --timeout 3m {STACK}_{}", self.revision.web))
            }
        })
    }

    /// Runs a script until it succeeds, and returns the output of all attempts.
    pub(super) fn insist(&mut self, script: &str) -> Result<String> {
        self.insist_until(script, |_| Ok(false))
    }

    /// Like [`Self::insist`], but leaves the step's fault and second operation to the next command.
    pub(super) fn insist_undisturbed(&mut self, script: &str) -> Result<String> {
        let pending = self.pending.take();
        let printed = self.insist(script);

        self.pending = pending;
        printed
    }

    /// Like [`Self::insist`], for a command that fails if an interrupted attempt has done its work.
    pub(super) fn insist_until(
        &mut self,
        script: &str,
        is_done: impl Fn(&Self) -> Result<bool>,
    ) -> Result<String> {
        let mut output = self.attempt(script)?;
        let mut printed = output.text();

        for seconds in REPEAT_AFTER_SECONDS {
            if output.ok() {
                return Ok(printed);
            }

            self.await_nodes();
            if seconds > 0 {
                thread::sleep(Duration::from_secs(seconds));
                self.run_remedies(&output.text())?;
            }

            output = self.execute(script)?;
            printed = format!("{printed}\n{}", output.text());
            if !output.ok() && is_done(self)? {
                return Ok(printed);
            }
        }

        Rule::NoDeadEnd
            .require(output.ok(), || format!("`{script}` keeps failing: {}", last_lines(&output)))?;
        Ok(printed)
    }

    /// Runs the commands that a message recommends. They may fail.
    pub(super) fn run_remedies(&self, message: &str) -> Result<()> {
        for remedy in remedies::pasteable(message) {
            self.execute(&format!("cd app; timeout 180 {remedy}"))?;
        }
        Ok(())
    }
}

/// Returns the end of a command's output, where its error is.
pub(super) fn last_lines(output: &Output) -> String {
    let text = output.text();
    let lines: Vec<_> = text.lines().collect();

    lines[lines.len().saturating_sub(8)..].join("\n")
}

fn unix_seconds() -> i64 {
    SystemTime::UNIX_EPOCH.elapsed().map_or(0, |time| time.as_secs().cast_signed())
}
