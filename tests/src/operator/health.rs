//! Checks the rules that hold after every step.

use std::collections::BTreeSet;
use std::thread;
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Result, ensure};

use super::cluster::Problem;
use super::ledger::describe_missing;
use super::plan::{Edit, FaultKind, Operation, Step};
use super::project::{SIDECAR, STACK, Store};
use super::releases::OWN_CHECKOUT;
use super::run::Operator;
use super::violation::Rule;
use super::visitors::{self, PORTS, Response, Visit};
use crate::life::{LAPTOP, until};
use crate::sh::ensure_contains;
use crate::wait;

const POLL: Duration = Duration::from_secs(1);
/// The time that the cluster has to recover by itself, and again after each round of remedies.
const RECOVERY_MAX: Duration = Duration::from_secs(75);
const REMEDY_ROUNDS: usize = 2;
/// The period whose requests must all have succeeded. It includes some to each task.
const OBSERVATION: Duration = Duration::from_secs(3);

/// The state before a step, for [`Operator::check_availability`].
pub(super) struct Before {
    time: SystemTime,
    was_highly_available: bool,
    notifications: usize,
    /// The start of the process that has the data, if it must keep running.
    started: Option<String>,
}

/// Why the site is not healthy.
#[derive(Debug)]
pub(super) enum Symptom {
    Outage(String),
    WrongPage(String),
    /// The site works, but the cluster reports a critical problem.
    Alarm,
}

impl Operator<'_> {
    /// Waits until the nodes are ready, but leaves it to the next command to find out that they are not.
    pub(super) fn await_nodes(&self) {
        let are_ready = || {
            let overview = self.api().try_overview()?;
            let is_down = |host| overview.state_of(host).is_some_and(|state| !state.contains("ready"));

            ensure!(overview.leader.is_some() && !self.present().into_iter().any(is_down));
            Ok(())
        };
        wait::until("the nodes", RECOVERY_MAX, POLL, are_ready).ok();
    }

    /// Waits until every visitor gets the claimed revision and no problem is critical. If that does
    /// not happen by itself, it follows the remedies and deploys again.
    pub(super) fn await_health(&mut self) -> Result<()> {
        for round in 0..=REMEDY_ROUNDS {
            let Some((symptom, problems)) = self.observe_health(|symptom, _| symptom.is_none()) else {
                return Ok(());
            };
            self.note(&format!("not healthy: {symptom:?}, {problems:?}"));

            match &symptom {
                Symptom::WrongPage(page) => return Err(Rule::Truth.violated(page)),
                Symptom::Outage(cause) if problems.is_empty() => {
                    return Err(Rule::Truth.violated(format!("no problem reports the outage: {cause}")));
                }
                Symptom::Outage(cause) if round == REMEDY_ROUNDS => {
                    return Err(Rule::NoDeadEnd.violated(format!("the outage lasts: {cause}; {problems:?}")));
                }
                Symptom::Alarm if round == REMEDY_ROUNDS => {
                    return Err(Rule::Truth.violated(format!("the site works, but has {problems:?}")));
                }
                Symptom::Outage(_) | Symptom::Alarm => {}
            }

            for problem in &problems {
                self.run_remedies(&format!("{} {}", problem.message, problem.remedy))?;
            }
            if round > 0 {
                self.write_project(self.revision)?;
                self.execute(&self.revision.command(OWN_CHECKOUT))?;
            }
        }
        Ok(())
    }

    /// Observes the site until `is_acceptable` or the recovery time is over. In the second case,
    /// returns the last symptom, and the problems that are not mere notices.
    pub(super) fn observe_health(
        &self,
        is_acceptable: impl Fn(Option<&Symptom>, &[Problem]) -> bool,
    ) -> Option<(Symptom, Vec<Problem>)> {
        let (began, mut since) = (Instant::now(), SystemTime::now());
        thread::sleep(OBSERVATION);

        loop {
            let overview = self.api().try_overview();
            let has_api = overview.is_ok();
            let mut problems = overview.map(|overview| overview.problems).unwrap_or_default();
            problems.retain(|problem| problem.severity != "notice");

            let visits = self.visitors.since(since);
            let is_critical = problems.iter().any(|problem| problem.severity == "critical");
            // A host that is away is a critical problem.
            let is_alarmed = !has_api || is_critical && self.absent.is_none();
            let symptom = self.symptom(&visits).or_else(|| is_alarmed.then_some(Symptom::Alarm));

            if is_acceptable(symptom.as_ref(), &problems) {
                return None;
            }
            if began.elapsed() > RECOVERY_MAX {
                return symptom.map(|symptom| (symptom, problems));
            }

            let last_failure =
                visits.iter().filter(|it| self.fault_of(it).is_some()).map(|it| it.ended).max();
            since = last_failure.unwrap_or(since);
            thread::sleep(if last_failure.is_some() { OBSERVATION } else { POLL });
        }
    }

    fn symptom(&self, visits: &[Visit]) -> Option<Symptom> {
        if let Some(symptom) = visits.iter().rev().find_map(|visit| self.fault_of(visit)) {
            return Some(symptom);
        }

        let writes = visits.iter().filter(|visit| visit.row.is_some());
        let served: BTreeSet<_> = writes.map(|visit| (visit.host, visit.port)).collect();
        let mut addresses = self.present().into_iter().flat_map(|host| PORTS.map(|port| (host, port)));

        let (host, port) = addresses.find(|address| !served.contains(address))?;
        Some(Symptom::Outage(format!("h{host}:{port} has answered no write")))
    }

    fn fault_of(&self, visit: &Visit) -> Option<Symptom> {
        let (address, expected) = (format!("h{}:{}", visit.host, visit.port), self.revision.version());

        match &visit.response {
            _ if !self.present().contains(&visit.host) => None,
            Response::Page { version, .. } if *version != expected => {
                Some(Symptom::WrongPage(format!("{address} serves {version:?} instead of {expected:?}")))
            }
            Response::Page { secret, .. } if self.secret.as_ref().is_some_and(|it| it != secret) => {
                Some(Symptom::WrongPage(format!("{address} has the secret of edit {secret}")))
            }
            Response::Page { .. } => None,
            Response::Unreachable => Some(Symptom::Outage(format!("{address} accepts no connection"))),
            Response::Failed(error) => Some(Symptom::Outage(format!("{address}: {error}"))),
        }
    }

    /// Checks that no visitor gets an earlier revision, right after a command has reported success.
    /// A host that a fault has kept from the others may take longer to learn of it.
    pub(super) fn check_pages(&self) -> Result<()> {
        let now = SystemTime::now();
        thread::sleep(POLL * 2);

        for visit in self.visitors.since(now).iter().filter(|_| self.is_undisturbed) {
            if let Some(Symptom::WrongPage(page)) = self.fault_of(visit) {
                return Err(Rule::Truth.violated(format!("the command has succeeded, but {page}")));
            }
        }
        Ok(())
    }

    /// Requests a path of the application through each host.
    fn get_everywhere(&self, path: &str) -> Result<Vec<String>> {
        let laptop = self.stage.site.lab.host(LAPTOP);
        self.present().into_iter().map(|host| until(path, || visitors::get(laptop, host, path))).collect()
    }

    /// Returns the rows that the application lists, once for each host.
    pub(super) fn stored_rows(&self) -> Result<Vec<BTreeSet<u64>>> {
        let lists =
            self.get_everywhere("/list").map_err(|error| Rule::Data.violated(format!("{error:#}")))?;
        lists.iter().map(|list| parse_rows(list)).collect()
    }

    pub(super) fn check_data(&self) -> Result<()> {
        let required = self.ledger.required(&self.visitors.since(SystemTime::UNIX_EPOCH));

        for stored in self.stored_rows()? {
            if let Some(missing) = describe_missing(&required, &stored) {
                return Err(Rule::Data.violated(missing));
            }
        }
        self.note(&format!("healthy, with all {} rows", required.len()));
        Ok(())
    }

    /// Checks that the sidecar is in the network namespace of a current task of the web service.
    pub(super) fn check_sidecar(&self) -> Result<()> {
        if !self.revision.project.has_sidecar {
            return Ok(());
        }

        let request = format!("shoal exec {STACK}_{SIDECAR} wget -qO- http://127.0.0.1:8000/version");
        let reached = wait::until("the sidecar", RECOVERY_MAX, POLL * 3, || {
            ensure_contains(&self.execute(&request)?.text(), &self.revision.version())
        });
        reached.map(drop).map_err(|error| Rule::Truth.violated(format!("{error:#}")))
    }

    pub(super) fn observe_availability(&self, step: Step) -> Result<Before> {
        let project = self.revision.project;
        let has_one_process = project.store == Store::Postgres || project.replicas == 1;

        let is_harmless = |kind| {
            use FaultKind::{DaemonCrash, Disconnection, PartialPartition, Partition};
            matches!(kind, DaemonCrash | Disconnection | Partition | PartialPartition)
        };
        let keeps_running = has_one_process
            && matches!(step.operation, Operation::Idle | Operation::Backup | Operation::Upgrade)
            && step.meanwhile.is_none()
            && step.fault.is_none_or(|fault| is_harmless(fault.kind));

        // These commands start the replacement of a task before they stop it.
        let moves_tasks_first = matches!(
            step.operation,
            Operation::RebootHost(_) | Operation::ReplaceHost(_) | Operation::RemoveHost(_)
        );
        let keeps_a_task = project.replicas > 1 || moves_tasks_first;

        Ok(Before {
            time: SystemTime::now(),
            was_highly_available: project.can_move_without_outage() && keeps_a_task && self.members.len() > 2,
            notifications: self.critical_notifications().len(),
            started: if keeps_running { self.get_everywhere("/started")?.pop() } else { None },
        })
    }

    pub(super) fn check_availability(&self, step: Step, before: &Before) -> Result<()> {
        if before.started.is_some() && before.started != self.get_everywhere("/started")?.pop() {
            return Err(Rule::Availability.violated("the process that has the data was restarted"));
        }

        let is_planned = match step.operation {
            Operation::SetVariable | Operation::Colleague => true,
            Operation::Deploy(edit) => {
                !matches!(edit, Edit::ServiceName | Edit::HealthCheck | Edit::Replicas)
            }
            Operation::RotateSecret | Operation::Backup | Operation::Drill | Operation::Move => true,
            Operation::Copy | Operation::Preview | Operation::Drain(_) | Operation::Upgrade => true,
            Operation::AddHost | Operation::RebootHost(_) => true,
            Operation::ReplaceHost(_) | Operation::RemoveHost(_) => true,
            _ => false,
        };
        if !(is_planned && self.is_undisturbed && before.was_highly_available) {
            return Ok(());
        }

        // Writes fail while the database moves or its host reboots.
        let mut failed = self.visitors.since(before.time);
        failed.retain(|visit| visit.row.is_none() && matches!(visit.response, Response::Failed(_)));
        Rule::Availability
            .require(failed.is_empty(), || format!("{} requests failed: {:?}", failed.len(), failed[0]))?;

        // The database is down while its data moves, and a slow move is rightly reported.
        if matches!(
            step.operation,
            Operation::Move | Operation::Drain(_) | Operation::ReplaceHost(_) | Operation::RemoveHost(_)
        ) {
            return Ok(());
        }

        let sent = self.critical_notifications().split_off(before.notifications);
        Rule::Truth.require(sent.is_empty(), || format!("planned work sent critical notifications: {sent:?}"))
    }

    pub(super) fn critical_notifications(&self) -> Vec<String> {
        let requests = self.stage.receiver.requests(&format!("{}events", self.path));
        requests.into_iter().map(|it| it.body).filter(|body| body.contains(r#""Level":"critical""#)).collect()
    }
}

pub(super) fn parse_rows(text: &str) -> Result<BTreeSet<u64>> {
    let parse = |row: &str| row.parse().map_err(|_| Rule::Data.violated(format!("invalid row {row:?}")));
    text.split_whitespace().map(parse).collect()
}
