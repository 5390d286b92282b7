//! Fails each SSH session of the commands that manage hosts, in turn.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde::{Deserialize, Serialize};

use super::plan::{Fault, FaultKind, Operation, Plan, Step, Target, variant_name};
use super::project::{Dialect, Mount, Project, Store};
use super::run::Outcome;

/// The host that the CLI is connected to. The number of sessions depends on the host, so a series
/// with changing hosts would skip some.
const HOST: Target = Target::Member(0);
const OPERATIONS: [Operation; 5] = [
    Operation::AddHost,
    Operation::RemoveHost(HOST),
    Operation::ReplaceHost(HOST),
    Operation::RebootHost(HOST),
    Operation::Upgrade,
];
const FAULTS: [fn(usize) -> FaultKind; 2] = [FaultKind::SshCut, FaultKind::SshRefusal];

const PROJECT: Project = Project {
    dialect: Dialect::Stack,
    store: Store::Files,
    mount: Mount::Named,
    replicas: 1,
    has_health_check: false,
    has_migration: false,
    has_uploads: false,
    has_secret: false,
    has_volume_replicas: false,
    has_sidecar: false,
};

/// The progress of the sweep, which may consist of many runs of the program.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct SessionSweep {
    /// The last session whose plan has ended, by the kinds of operation and fault.
    finished: BTreeMap<String, usize>,
    /// The series that have a running plan. It is not saved, so a later run repeats such a plan.
    #[serde(skip)]
    running: BTreeSet<String>,
    /// The series whose command has ended before it opened that session.
    complete: BTreeSet<String>,
    violations: Vec<String>,
}

impl SessionSweep {
    /// Returns the next plan of a series that has no running one, and a name for it.
    pub fn take_plan(&mut self) -> Option<(String, Plan)> {
        let (operation, fault) = all_series().find(|&(operation, fault)| {
            !self.is_done(operation, fault(0)) && !self.running.contains(&series_name(operation, fault(0)))
        })?;
        let series = series_name(operation, fault(0));

        let session = self.finished.get(&series).map_or(1, |last| last + 1);
        self.running.insert(series.clone());

        let fault = Fault { kind: fault(session), target: HOST, after_ms: 0, lasts_ms: 0 };
        let plan = Plan {
            hosts: 3,
            starts_from_earlier_release: operation == Operation::Upgrade,
            project: PROJECT,
            steps: vec![Step { operation, meanwhile: None, fault: Some(fault) }],
        };
        Some((format!("{series}-{session}"), plan))
    }

    pub fn add(&mut self, name: &str, plan: &Plan, outcome: &Outcome) {
        if let Some(finding) = &outcome.finding {
            self.violations.push(format!("{name}: {finding}"));
        }

        for series in plan.steps.iter().filter_map(|step| Some(series_name(step.operation, step.fault?.kind)))
        {
            self.running.remove(&series);
            *self.finished.entry(series.clone()).or_default() += 1;

            if outcome.finding.is_none() && outcome.landed_faults == 0 {
                self.complete.insert(series);
            }
        }
    }

    pub fn violations(&self) -> usize {
        self.violations.len()
    }

    pub fn is_complete(&self) -> bool {
        all_series().all(|(operation, fault)| self.is_done(operation, fault(0)))
    }

    fn is_done(&self, operation: Operation, fault: FaultKind) -> bool {
        self.complete.contains(&series_name(operation, fault))
    }
}

fn all_series() -> impl Iterator<Item = (Operation, fn(usize) -> FaultKind)> {
    FAULTS.into_iter().flat_map(|fault| OPERATIONS.map(|operation| (operation, fault)))
}

fn series_name(operation: Operation, fault: FaultKind) -> String {
    format!("{}-{}", operation.kind(), variant_name(&fault))
}

impl fmt::Display for SessionSweep {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let sessions: usize = self.finished.values().sum();

        writeln!(
            f,
            "{sessions} sessions; {} of {} series are complete",
            self.complete.len(),
            all_series().count()
        )?;
        self.violations.iter().try_for_each(|violation| writeln!(f, "{violation}"))?;
        write!(f, "{} violations", self.violations())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resumed_sweep_repeats_the_plans_that_were_running() {
        let mut sweep = SessionSweep::default();
        let (ended, plan) = sweep.take_plan().unwrap();
        let (interrupted, _) = sweep.take_plan().unwrap();
        sweep.add(&ended, &plan, &Outcome { landed_faults: 1, ..Outcome::default() });

        let mut resumed: SessionSweep =
            serde_json::from_value(serde_json::to_value(&sweep).unwrap()).unwrap();

        assert_eq!(resumed.take_plan().unwrap().0, ended.replace("-1", "-2"));
        assert_eq!(resumed.take_plan().unwrap().0, interrupted);
    }
}
