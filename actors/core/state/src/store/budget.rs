//! The size of the state, and the budget that limits it.
//!
//! The size is computed from the state's [`Record`]s, so it covers everything that a snapshot has.
//! `apply` checks the budget, and all managers must agree on the result. A version that changes the
//! rules or constants here must keep the old ones until the cluster requires that version.

use std::collections::BTreeSet;

use imbl::OrdSet;
use shoal_model::labels::STATE_BUDGET;
use shoal_model::{ServiceId, ServiceSpec};

use super::weight::weigh;
use super::{ApplyError, Command, ContainerChange, Record, State, Write};
use crate::tables::catalog::CatalogWrite;
use crate::tables::kv::{KvWrite, Verb};
use crate::tables::releases::ReleaseWrite;
use crate::tables::stacks::StackWrite;
use crate::tables::uploads::UploadWrite;

/// The size of a record's numbers, allocations and index entries.
pub(crate) const RECORD_BYTES: u64 = 384;
/// The size that is reserved for a replica without a task, and for each of its networks.
pub(crate) const TASK_BYTES: u64 = 512;
const TASK_NETWORK_BYTES: u64 = 128;
/// The share of the budget from which the size is reported as a problem.
const ALERT_PERCENT: u64 = 80;

/// The size of the state and its budget, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StateUsage {
    /// An estimate of the memory that the state needs on each manager, including the tasks that
    /// services still lack. It is the same on all managers.
    pub size: u64,
    pub budget: u64,
}

impl StateUsage {
    /// Returns the size as a percentage of the budget, rounded down. It can exceed 100.
    #[must_use]
    pub fn percent(self) -> u64 {
        self.size.saturating_mul(100) / self.budget.max(1)
    }

    /// Returns whether the operator must be warned.
    #[must_use]
    pub fn is_nearly_full(self) -> bool {
        self.percent() >= ALERT_PERCENT
    }
}

/// How the budget applies to a command, from the most lenient rule to the strictest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Rule {
    /// Removals, the cluster's own work, and settings whose total size has another limit.
    Exempt,
    /// Changes that keep existing workloads running. They may grow the state to twice the budget.
    Reserve,
    /// May grow the state up to the budget.
    Budget,
    /// Adds replicas, so the state must be within the budget. Terminated tasks may hide the growth.
    ScaleUp,
}

/// The total of some records.
#[derive(Default)]
struct Sum {
    bytes: u64,
    /// The part of `bytes` that is history. It has its own limits, and grows even with removals.
    history: u64,
}

impl Sum {
    /// Adds up `records`, and collects the services whose number of missing tasks they affect.
    fn of(records: impl IntoIterator<Item = Record>, services: &mut BTreeSet<ServiceId>) -> Self {
        let mut sum = Self::default();
        for record in records {
            let bytes = RECORD_BYTES + weigh(&record);
            match &record {
                // These also change without a successful command.
                Record::Applied(_) | Record::Needs(_) => continue,
                Record::Changes(..) | Record::Revision(..) | Record::Audit(_) | Record::KeptAddress(..) => {
                    sum.history += bytes
                }
                Record::Service(service) => _ = services.insert(service.id),
                Record::Task(task) => _ = services.insert(task.spec_key().0),
                _ => {}
            }
            sum.bytes += bytes;
        }
        sum
    }
}

impl State {
    /// Returns the size of the state and its budget.
    #[must_use]
    pub fn usage(&self) -> StateUsage {
        let label = self.cluster.as_ref().and_then(|cluster| STATE_BUDGET.stored(&cluster.spec.labels));
        StateUsage { size: self.size, budget: label.unwrap_or_else(|| STATE_BUDGET.default_value()) }
    }

    /// Computes the size from all records, after a change that did not go through `apply`.
    pub(crate) fn measure(&mut self) {
        let mut services = BTreeSet::new();
        let records = Sum::of(self.all_records(), &mut services);
        self.size = records.bytes.saturating_add(self.reserved_for(&services));
    }

    /// Updates the size after a command has turned `before` into this state.
    ///
    /// # Errors
    /// Returns an error if `rule` does not allow the growth. The caller must discard this state.
    pub(crate) fn account(&mut self, before: &Self, rule: Rule) -> Result<(), ApplyError> {
        let mut services = BTreeSet::new();
        let mut added = Sum::of(self.records_not_in(before), &mut services);
        let mut removed = Sum::of(before.records_not_in(self), &mut services);
        added.bytes = added.bytes.saturating_add(self.reserved_for(&services));
        removed.bytes = removed.bytes.saturating_add(before.reserved_for(&services));
        self.size = before.size.saturating_add(added.bytes).saturating_sub(removed.bytes);

        let has_grown = added.bytes - added.history > removed.bytes - removed.history;
        let budgets = match rule {
            Rule::Reserve if has_grown => 2,
            Rule::Budget if has_grown => 1,
            Rule::ScaleUp => 1,
            Rule::Exempt | Rule::Reserve | Rule::Budget => return Ok(()),
        };
        let StateUsage { size, budget } = self.usage();
        if size > budget.saturating_mul(budgets) { Err(ApplyError::OverBudget(budget)) } else { Ok(()) }
    }

    /// Returns the size of the tasks that the services still lack. Counting them in advance lets
    /// the orchestrator always create tasks.
    fn reserved_for(&self, services: &BTreeSet<ServiceId>) -> u64 {
        let reserved = services.iter().filter_map(|id| {
            let spec = &self.services.get(id)?.spec;
            let tasks = self.tasks_by_service.get(id).map_or(0, OrdSet::len) as u64;
            let missing = spec.mode.slots()?.checked_sub(tasks)?;
            let networks = TASK_NETWORK_BYTES * spec.task.networks.len() as u64 + weigh(&spec.task.networks);
            Some(missing.saturating_mul(TASK_BYTES + networks + weigh(&spec.endpoint.host_ports())))
        });
        reserved.fold(0, u64::saturating_add)
    }

    /// Returns the strictest rule of a command's writes.
    pub(crate) fn budget_rule(&self, command: &Command) -> Rule {
        let is_from_leader = command.term.is_some() && !command.is_for_release();
        command.writes.iter().map(|write| self.rule_of(write, is_from_leader)).max().unwrap_or(Rule::Exempt)
    }

    fn rule_of(&self, write: &Write, is_from_leader: bool) -> Rule {
        // There is no catch-all arm, so that a new kind of write does not compile without a rule.
        match write {
            // An automatic rollback.
            Write::ServiceSpec(..) if is_from_leader => Rule::Exempt,
            Write::ServiceSpec(id, spec) => self.rule_of_update(*id, spec),
            Write::Scale(id, status) => {
                let replicas = self.services.get(id).and_then(|service| service.spec.mode.slots());
                if Some(status.to) > replicas { Rule::ScaleUp } else { Rule::Exempt }
            }
            Write::ServiceCreate(_)
            | Write::NetworkCreate(_)
            | Write::Attach { .. }
            | Write::ContentCreate(_)
            | Write::ContentLabels(..)
            | Write::ClusterVolumeCreate(_) => Rule::Budget,
            Write::Container(write) => rule_of_container(&write.change),
            Write::Release(write) => rule_of_release(write),
            Write::Stack(write) => rule_of_stack(write),
            Write::Upload(write) if matches!(**write, UploadWrite::Add(_)) => Rule::Budget,
            Write::Upload(_) => Rule::Exempt,
            Write::Kv(write) => rule_of_kv(write),
            Write::Catalog(write) => rule_of_catalog(write),
            Write::Cluster(_)
            | Write::NodeCreate(_)
            | Write::NodeSpec(..)
            | Write::NodeDescription(..)
            | Write::NodeStatus(..)
            | Write::NodeRole(..)
            | Write::NodeManager(..)
            | Write::NodeRemove(_)
            | Write::NodeTrust(..)
            | Write::NodeVolumes { .. }
            | Write::NodeKey { .. }
            | Write::NodeKeysReset
            | Write::ServiceUpdate(..)
            | Write::ServiceRemove(_)
            | Write::ImageCheck(..)
            | Write::NodeMaintenance(..)
            | Write::Departure(_)
            | Write::ServiceSpreading(..)
            | Write::Schedule { .. }
            | Write::Rollout(..)
            | Write::JobRerun(_)
            | Write::RunRenew { .. }
            | Write::TaskCreate(_)
            | Write::TaskAssign { .. }
            | Write::TaskDesired(..)
            | Write::TaskStatus(..)
            | Write::TaskStopped(..)
            | Write::TaskRemove(_)
            | Write::Preempt { .. }
            | Write::NetworkRemove(_)
            | Write::NetworkCleared { .. }
            | Write::AttachmentContainer { .. }
            | Write::AttachmentState { .. }
            | Write::Detach { .. }
            | Write::ContentRemove(_)
            | Write::ClusterVolumeRemove(_)
            | Write::VolumePin(_)
            | Write::VolumeMove(_)
            | Write::UnlockKey(_)
            | Write::RootRotate(_)
            | Write::RootReplace(_)
            | Write::RootRotationEnd
            | Write::RootKeyExposed
            | Write::Peer(_)
            | Write::Source(_)
            | Write::Token(_)
            | Write::RemoteApi(_)
            | Write::Backup(_)
            | Write::Audit(..)
            | Write::Ingress(_)
            | Write::Protection(_)
            | Write::Notification(_)
            | Write::Tenant(_) => Rule::Exempt,
        }
    }

    /// Even an update to a smaller spec can grow the state, because the previous one is kept.
    fn rule_of_update(&self, id: ServiceId, new: &ServiceSpec) -> Rule {
        let Some(old) = self.services.get(&id).map(|service| &service.spec) else { return Rule::Budget };
        let (before, after) = (old.mode.slots(), new.mode.slots());
        // The spec may still grow, because a client can write the same tasks in a longer notation.
        let scales_down = after < before && new.task == old.task;
        if after > before {
            Rule::ScaleUp
        } else if scales_down && weigh(new) <= weigh(old) {
            Rule::Exempt
        } else if scales_down || weigh(new) <= weigh(old) {
            Rule::Reserve
        } else {
            Rule::Budget
        }
    }
}

/// A rollback may use the reserve, so that a release can always be undone.
fn rule_of_release(write: &ReleaseWrite) -> Rule {
    match write {
        ReleaseWrite::Submit(release) if !release.origin.is_rollback() => Rule::Budget,
        ReleaseWrite::Submit(_) => Rule::Reserve,
        ReleaseWrite::Progress(_)
        | ReleaseWrite::DataRestored(_)
        | ReleaseWrite::Cancel { .. }
        | ReleaseWrite::RemoveAll { .. }
        | ReleaseWrite::RemovePreview { .. } => Rule::Exempt,
    }
}

/// The release of the same command has the rule for its variables.
const fn rule_of_stack(write: &StackWrite) -> Rule {
    match write {
        StackWrite::Variables { release: None, .. } => Rule::Budget,
        StackWrite::Variables { .. } | StackWrite::Convert { .. } | StackWrite::Remove { .. } => Rule::Exempt,
    }
}

fn rule_of_container(change: &ContainerChange) -> Rule {
    match change {
        ContainerChange::Create(_) => Rule::Budget,
        ContainerChange::Assign(_)
        | ContainerChange::Wait(_)
        | ContainerChange::Renew
        | ContainerChange::Created(_)
        | ContainerChange::Report(..)
        | ContainerChange::Rename(_)
        | ContainerChange::Spec(_)
        | ContainerChange::Remove
        | ContainerChange::Abandon
        | ContainerChange::Reschedule(_)
        | ContainerChange::Cleared => Rule::Exempt,
    }
}

/// Sessions and locks may use the reserve, so that applications can still elect a leader.
fn rule_of_kv(write: &KvWrite) -> Rule {
    let rule_of_verb = |verb: &Verb| match verb {
        Verb::Set(_) | Verb::Cas(..) => Rule::Budget,
        Verb::Lock(..) | Verb::Unlock(..) => Rule::Reserve,
        Verb::Get
        | Verb::GetTree
        | Verb::CheckIndex(_)
        | Verb::CheckSession(_)
        | Verb::CheckNotExists
        | Verb::Delete
        | Verb::DeleteTree
        | Verb::DeleteCas(_) => Rule::Exempt,
    };
    match write {
        KvWrite::Transaction { ops, .. } => {
            ops.iter().map(|op| rule_of_verb(&op.verb)).max().unwrap_or(Rule::Exempt)
        }
        KvWrite::SessionCreate { .. } => Rule::Reserve,
        KvWrite::SessionEnd(_) | KvWrite::LockDelayEnd(_) => Rule::Exempt,
    }
}

/// A task that replaces another registers itself and its checks again, so it may use the reserve.
fn rule_of_catalog(write: &CatalogWrite) -> Rule {
    match write {
        CatalogWrite::PutInstance(instance) if instance.workload().is_some() => Rule::Reserve,
        CatalogWrite::PutNode(_) | CatalogWrite::PutInstance(_) => Rule::Budget,
        CatalogWrite::PutCheck(_) => Rule::Reserve,
        CatalogWrite::RemoveNode(_)
        | CatalogWrite::RemoveInstance { .. }
        | CatalogWrite::RemoveCheck { .. }
        | CatalogWrite::SetStatus { .. }
        | CatalogWrite::RaiseIndexes(_) => Rule::Exempt,
    }
}
