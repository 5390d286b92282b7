//! Turns a seed into a plan.
//!
//! Each plan uses a random subset of the operations and of the faults, so that rare pairs meet
//! often. See "Swarm Testing" by Groce et al. (ISSTA 2012).

use rand::seq::{IndexedRandom as _, SliceRandom as _};
use rand::{RngExt as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;

use super::plan::{Choice, Edit, Fault, FaultKind, Mistake, Operation, Overlap, Plan, Step, Target};
use super::project::{Dialect, Mount, Project, Store};

const STEPS: usize = 10;
/// The numbers of kinds that a plan uses, apart from deployments.
const OPERATION_KINDS: usize = 5;
const FAULT_KINDS: usize = 4;

/// Returns the plan of a seed. Those of odd seeds start from the earlier release.
pub fn generate(seed: u64) -> Plan {
    let mut dice = Dice(ChaCha8Rng::seed_from_u64(seed));
    let starts_from_earlier_release = seed % 2 == 1;
    let hosts = dice.pick(&[1, 3, 3, 3, 3, 4]);

    let mut project = dice.project();
    project.has_volume_replicas &= hosts > 1;
    // Version 0.4 refuses `network_mode: service:NAME`.
    project.has_sidecar &= !starts_from_earlier_release;

    let mut kinds: Vec<_> = dice.operations(&project).iter().map(|it| it.kind()).collect();
    kinds.shuffle(&mut dice.0);
    kinds.truncate(OPERATION_KINDS);
    kinds.push(Operation::Deploy(Edit::Code).kind());

    let mut faults = dice.fault_kinds();
    faults.shuffle(&mut dice.0);
    faults.truncate(FAULT_KINDS);

    // The faults of the earlier release cannot be fixed any more, so it only deploys the project.
    let mut operations = Vec::new();
    if starts_from_earlier_release {
        operations.push(Operation::Upgrade);
    }
    if hosts == 1 {
        operations.push(Operation::AddHost);
    }
    while operations.len() < STEPS {
        let mut enabled = dice.operations(&project);
        enabled.retain(|operation| kinds.contains(&operation.kind()));
        operations.extend(enabled.choose(&mut dice.0));
    }

    let steps = operations.into_iter().map(|operation| dice.step(operation, &faults)).collect();
    Plan { hosts, starts_from_earlier_release, project, steps }
}

struct Dice(ChaCha8Rng);

impl Dice {
    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.0.random_range(0..choices.len())]
    }

    fn project(&mut self) -> Project {
        let dialect = if self.0.random_ratio(1, 6) { Dialect::Stack } else { Dialect::Compose };
        let store = if self.0.random() {
            Store::Postgres
        } else {
            self.pick(&[Store::Sqlite, Store::SqliteWal, Store::Files])
        };
        let is_postgres = store == Store::Postgres;

        let mut mounts = vec![Mount::Named];
        if dialect == Dialect::Compose {
            mounts.extend([Mount::Directory, Mount::Anonymous]);
            mounts.extend((!is_postgres).then_some(Mount::Project));
        }
        let mount = self.pick(&mounts);

        let mut project = Project {
            dialect,
            store,
            mount,
            replicas: self.pick(&[1, 1, 2, 3]),
            has_health_check: self.0.random_ratio(2, 3),
            has_migration: is_postgres && dialect == Dialect::Compose && self.0.random(),
            has_uploads: mount != Mount::Project && self.0.random_ratio(1, 3),
            has_secret: self.0.random(),
            has_volume_replicas: self.0.random(),
            has_sidecar: dialect == Dialect::Compose && self.0.random_ratio(1, 4),
        };
        if !project.can_scale() {
            project.replicas = 1;
        }
        project
    }

    /// Returns one operation of each kind that applies to the project.
    fn operations(&mut self, project: &Project) -> Vec<Operation> {
        let mut edits = vec![Edit::Nothing, Edit::Code, Edit::Code, Edit::Settings, Edit::Environment];
        edits.extend([Edit::Schema, Edit::Schema, Edit::Replicas, Edit::HealthCheck, Edit::ServiceName]);
        edits.push(Edit::Dialect);
        edits.retain(|&edit| project.supports(Operation::Deploy(edit)));

        let mut mistakes = vec![Mistake::CrashAtStart, Mistake::WrongHealthCheck, Mistake::WrongPort];
        mistakes.extend([Mistake::MissingImage, Mistake::FailingMigration, Mistake::RenamedVolume]);
        mistakes.retain(|&mistake| project.supports(Operation::Mistake(mistake)));

        let mut operations = vec![
            Operation::Idle,
            Operation::Deploy(self.pick(&edits)),
            Operation::Mistake(self.pick(&mistakes)),
            Operation::Conflict(self.pick(&[Choice::Keep, Choice::Replace])),
            Operation::Rollback(self.pick(&[1, 1, 2])),
            Operation::Cancel,
            Operation::Redeploy,
            Operation::Copy,
            Operation::Preview,
            Operation::RotateSecret,
            Operation::SetVariable,
            Operation::Colleague,
            Operation::Backup,
            Operation::Drill,
            Operation::Restore(self.pick(&[0, 0, 1])),
            Operation::UndoneRestore,
            Operation::Move,
            Operation::Failover,
            Operation::Drain(self.target()),
            Operation::AddHost,
            Operation::RebootHost(self.target()),
            Operation::ReplaceHost(self.target()),
            Operation::RemoveHost(self.target()),
            Operation::LoseHost(self.target()),
        ];
        operations.retain(|&operation| project.supports(operation));
        operations
    }

    fn target(&mut self) -> Target {
        let member = Target::Member(self.0.random_range(0..4));
        self.pick(&[Target::Data, Target::Data, Target::Leader, member])
    }

    fn fault_kinds(&mut self) -> Vec<FaultKind> {
        vec![
            FaultKind::DaemonCrash,
            FaultKind::EngineCrash,
            FaultKind::Pause,
            FaultKind::Disconnection,
            FaultKind::Partition,
            FaultKind::PartialPartition,
            FaultKind::HungTasks,
            FaultKind::PowerLoss,
            FaultKind::Blackout,
            FaultKind::FullDisk,
            FaultKind::BucketOutage,
            FaultKind::Interruption,
            FaultKind::SshCut(self.0.random_range(1..=6)),
        ]
    }

    fn step(&mut self, operation: Operation, faults: &[FaultKind]) -> Step {
        let overlap = self.pick(&[Overlap::Backup, Overlap::Move, Overlap::Restart]);
        let has_overlap = operation != Operation::Upgrade && self.0.random_ratio(1, 6);

        let kind = self.pick(faults);
        let lasts_ms = self.0.random_range(match kind {
            // The longer ones outlast the default delay after which tasks are replaced.
            FaultKind::Partition | FaultKind::BucketOutage | FaultKind::FullDisk => 3_000..25_000,
            FaultKind::PartialPartition | FaultKind::HungTasks => 3_000..25_000,
            FaultKind::Pause | FaultKind::Disconnection => 300..12_000,
            _ => 0..3_000,
        });
        let after_ms = self.0.random_range(0..=typical_ms(operation));
        let fault = Fault { kind, target: self.target(), after_ms, lasts_ms };
        let has_fault = operation == Operation::Idle || self.0.random_ratio(3, 5);

        Step { operation, meanwhile: has_overlap.then_some(overlap), fault: has_fault.then_some(fault) }
    }
}

/// Returns how long the first command of an operation takes on an idle machine, so that a fault
/// usually begins while it runs.
fn typical_ms(operation: Operation) -> u64 {
    match operation {
        Operation::Idle => 0,
        Operation::Deploy(Edit::Nothing) | Operation::Backup => 1_500,
        Operation::Redeploy | Operation::Cancel | Operation::Failover | Operation::Drill => 3_000,
        Operation::UndoneRestore => 6_000,
        Operation::Restore(_) | Operation::Move | Operation::Drain(_) | Operation::RotateSecret => 6_000,
        Operation::Deploy(_) | Operation::Mistake(_) | Operation::Rollback(_) => 10_000,
        Operation::SetVariable | Operation::Colleague | Operation::Conflict(_) => 10_000,
        Operation::Copy | Operation::Preview | Operation::LoseHost(_) => 10_000,
        Operation::AddHost | Operation::RemoveHost(_) => 15_000,
        Operation::RebootHost(_) | Operation::ReplaceHost(_) | Operation::Upgrade => 30_000,
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn plans_contain_only_operations_that_their_project_supports() {
        for plan in (0..200).map(generate) {
            assert!(plan.steps.iter().all(|step| plan.project.supports(step.operation)), "{plan:?}");
        }
    }

    #[test]
    fn every_pair_of_operations_follows_each_other_in_some_plan() {
        let mut pairs = BTreeSet::new();
        for plan in (0..10_000).map(generate) {
            pairs.extend(plan.steps.windows(2).map(|pair| [0, 1].map(|at| pair[at].operation.kind())));
        }
        pairs.retain(|[first, _]| *first != Operation::Upgrade.kind());

        // A preview needs a project without a secret, so it never meets a rotation.
        assert_eq!(pairs.len(), 24 * 24 - 2);
    }
}
