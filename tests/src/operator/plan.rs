//! The steps of one run, in the form in which they are saved.

use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use serde::{Deserialize, Serialize};

use super::project::Project;
use crate::life::SERVERS;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Plan {
    /// The number of hosts in the new cluster. The others of the four are spare.
    pub hosts: usize,
    /// Whether the earlier release creates the cluster and deploys the project, if its packages
    /// are available.
    #[serde(default)]
    pub starts_from_earlier_release: bool,
    pub project: Project,
    pub steps: Vec<Step>,
}

impl Plan {
    /// Reads a plan from a JSON file.
    pub fn load(path: &Path) -> Result<Self> {
        let context = || format!("failed to read the plan {}", path.display());
        let plan: Self =
            serde_json::from_slice(&std::fs::read(path).with_context(context)?).with_context(context)?;

        ensure!(
            SERVERS.contains(&plan.hosts),
            "invalid hosts {}: expected 1 to {}",
            plan.hosts,
            SERVERS.len()
        );
        Ok(plan)
    }

    pub fn save(&self, path: &Path) -> Result<()> {
        std::fs::write(path, serde_json::to_string_pretty(self)? + "\n")
            .with_context(|| format!("failed to write {}", path.display()))
    }

    /// Returns the plan without the step at `index`, and the plans in which that step has no fault
    /// or no second operation.
    pub fn simplifications(&self, index: usize) -> Vec<Self> {
        let Some(&step) = self.steps.get(index) else { return Vec::new() };
        let replacements = [None, Some(Step { fault: None, ..step }), Some(Step { meanwhile: None, ..step })];

        let changed = replacements.into_iter().filter(|replacement| *replacement != Some(step));
        changed
            .map(|replacement| {
                let mut plan = self.clone();
                plan.steps.splice(index..=index, replacement);
                plan
            })
            .collect()
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Step {
    pub operation: Operation,
    /// What a colleague starts at the same time. It may fail, and is not repeated.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub meanwhile: Option<Overlap>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fault: Option<Fault>,
}

impl From<Operation> for Step {
    fn from(operation: Operation) -> Self {
        Self { operation, meanwhile: None, fault: None }
    }
}

/// An operation that does not apply to the project or to the present hosts is skipped.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Operation {
    /// Runs no command, so that the fault meets a cluster at rest.
    Idle,
    Deploy(Edit),
    /// Deploys a faulty project, and then its correction.
    Mistake(Mistake),
    /// The application and the project change the same file. The deployment must be refused until it
    /// has this choice.
    Conflict(Choice),
    /// Returns to the successful release that lies this many before the last one.
    Rollback(usize),
    /// Starts a deployment, cancels it, and deploys again.
    Cancel,
    /// Removes the stack, but not its volumes, and deploys it again.
    Redeploy,
    /// Deploys a copy under another name, writes to it, and removes it with its volumes.
    Copy,
    /// Like `Copy`, for a preview.
    Preview,
    RotateSecret,
    /// Changes a variable with `shoal env`.
    SetVariable,
    /// A second person deploys from a checkout that is outdated at first, and has other variables.
    Colleague,
    Backup,
    Drill,
    /// Replaces the data with the backup that lies this many before the newest one.
    Restore(usize),
    /// Restores the newest backup, and returns to the data that this has set aside.
    UndoneRestore,
    /// Moves the data to the next host.
    Move,
    /// Disconnects the host of the data, promotes a replica, and reconnects the host.
    Failover,
    /// Drains a host with its volumes, and activates it again.
    Drain(Target),
    AddHost,
    RebootHost(Target),
    ReplaceHost(Target),
    RemoveHost(Target),
    /// Destroys a host, and replaces or removes its node.
    LoseHost(Target),
    Upgrade,
}

impl Operation {
    /// Returns the name of the variant, such as `reboot-host`.
    pub fn kind(self) -> String {
        variant_name(&self)
    }
}

/// Returns the name under which a variant of an enum is saved.
pub(super) fn variant_name(value: &impl Serialize) -> String {
    match serde_json::to_value(value) {
        Ok(serde_json::Value::String(name)) => name,
        Ok(serde_json::Value::Object(fields)) => fields.into_iter().map(|(name, _)| name).collect(),
        _ => String::new(),
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Edit {
    Nothing,
    Code,
    /// Changes a file that the application mounts read-only.
    Settings,
    Environment,
    /// Changes the code so that it needs a new migration.
    Schema,
    Replicas,
    HealthCheck,
    ServiceName,
    /// Changes from `shoal stack deploy` to `shoal deploy`.
    Dialect,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Mistake {
    CrashAtStart,
    /// The health check requests a path that does not exist.
    WrongHealthCheck,
    /// The published port and the route lead to a port on which nothing listens.
    WrongPort,
    /// The service that has the data names an image that does not exist.
    MissingImage,
    FailingMigration,
    /// The data's volume or directory has another name.
    RenamedVolume,
}

/// A value of `--conflicts`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Choice {
    Keep,
    Replace,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Overlap {
    Backup,
    Move,
    /// Restarts the tasks of the web service.
    Restart,
}

/// A member of the cluster, which is looked up when the step begins.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Target {
    /// The host of the data.
    Data,
    Leader,
    /// The member with this index, modulo the number of members.
    Member(usize),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Fault {
    pub kind: FaultKind,
    pub target: Target,
    /// Milliseconds from the start of the step's first command. If that ends earlier, the fault
    /// begins at its end.
    pub after_ms: u64,
    pub lasts_ms: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum FaultKind {
    DaemonCrash,
    EngineCrash,
    /// Suspends the whole host.
    Pause,
    /// Takes the host's link down.
    Disconnection,
    /// Separates the host from the other nodes. Visitors still reach both sides.
    Partition,
    /// Separates the host from only one other node.
    PartialPartition,
    /// Suspends the processes of the host's tasks. Their ports still accept connections.
    HungTasks,
    /// Ends the host, and discards the writes that it has not synced.
    PowerLoss,
    /// A power loss of all hosts. The target returns last.
    Blackout,
    FullDisk,
    BucketOutage,
    /// Kills the CLI.
    Interruption,
    /// Fails the CLI's SSH session with this number, counted from 1, before its command runs.
    SshRefusal(usize),
    /// Like `SshRefusal`, but the command runs, and its result is lost.
    SshCut(usize),
}

#[cfg(test)]
mod tests {
    use super::super::generate;
    use super::*;

    #[test]
    fn saved_plan_loads_unchanged() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("plan.json");

        for seed in 0..20 {
            generate(seed).save(&path).unwrap();
            assert_eq!(Plan::load(&path).unwrap(), generate(seed));
        }
    }

    #[test]
    fn simplifications_drop_the_step_or_one_of_its_parts() {
        let fault = Fault { kind: FaultKind::Pause, target: Target::Data, after_ms: 1, lasts_ms: 1 };
        let faulty = Step { fault: Some(fault), ..Operation::Move.into() };
        let plan = Plan { steps: vec![faulty, Operation::Backup.into()], ..generate(1) };

        let steps = |index| plan.simplifications(index).into_iter().map(|it| it.steps).collect::<Vec<_>>();

        assert_eq!(steps(0), [vec![plan.steps[1]], vec![Operation::Move.into(), plan.steps[1]]]);
        assert_eq!(steps(1), [vec![faulty]]);
        assert!(steps(2).is_empty());
    }
}
