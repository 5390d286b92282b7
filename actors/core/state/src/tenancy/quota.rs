//! Measures what a tenant uses. The cost depends only on the size of that tenant.

use std::collections::BTreeMap;
use std::sync::Arc;

use shoal_model::ingress::{count_routes, traefik_bytes};
use shoal_model::labels::ProtectionPolicy;
use shoal_model::units::{format_size_floor, parse_size};
use shoal_model::version::ShoalVersion;
use shoal_model::{
    ObjectId, Service, ServiceId, ServiceMode, Task, TaskSpec, TaskState, Timestamp, has_latest_spec,
};

use super::error::Denial;
use super::preview::{check_count, stacks_of};
use super::volumes;
use crate::store::budget::{RECORD_BYTES, TASK_BYTES};
use crate::store::weight::weigh;
use crate::store::{ApplyError, State};
use crate::tables::releases::Releases;
use crate::tables::tenancy::{Quota, SLOT_TEMPLATE, Tenant};
use crate::tables::uploads::stored_bytes;

const NANOS_PER_CPU: f64 = 1e9;
/// The limit for CPU must be below this number of cores.
const CORES_MAX: f64 = 1e6;
/// The engine rejects a lower memory limit.
const TASK_MEMORY_BYTES_MIN: u64 = 6 << 20;
/// The size of Traefik's labels that counts as one route. Managers parse them after every change.
const TRAEFIK_BYTES_PER_ROUTE: usize = 1 << 10;

impl Quota {
    pub(super) const fn is_per_task(self) -> bool {
        matches!(self, Self::TaskMemory | Self::TaskPids)
    }

    /// Parses an amount: cores for CPU, a size such as `4g` for bytes, and otherwise a number.
    #[must_use]
    pub fn parse(self, text: &str) -> Option<u64> {
        match self {
            Self::Cpu => {
                let cores: f64 = text.parse().ok()?;
                (0.0..CORES_MAX).contains(&cores).then_some((cores * NANOS_PER_CPU) as u64)
            }
            Self::Memory | Self::State | Self::Uploads | Self::TotalMemory => parse_size(text),
            Self::TaskMemory => parse_size(text).filter(|bytes| *bytes >= TASK_MEMORY_BYTES_MIN),
            // The engine reads 0 as unlimited.
            Self::TaskPids => text.parse::<u32>().ok().filter(|count| *count > 0).map(u64::from),
            _ => text.parse::<u32>().ok().map(u64::from),
        }
    }

    #[must_use]
    pub fn format(self, amount: u64) -> String {
        match self {
            Self::Cpu => (amount as f64 / NANOS_PER_CPU).to_string(),
            Self::Memory | Self::State | Self::TaskMemory | Self::Uploads | Self::TotalMemory => {
                format_size_floor(amount)
            }
            _ => amount.to_string(),
        }
    }
}

/// An amount for each quota.
#[derive(Default)]
struct Amounts([u64; Quota::ALL.len()]);

impl Amounts {
    fn get(&self, quota: Quota) -> u64 {
        self.0[quota as usize]
    }

    /// Adds to an amount. For a limit of single tasks, keeps the maximum instead.
    fn add(&mut self, quota: Quota, amount: u64) {
        let old = self.get(quota);
        self.0[quota as usize] =
            if quota.is_per_task() { old.max(amount) } else { old.saturating_add(amount) };
    }

    fn raise_to(&mut self, quota: Quota, amount: u64) {
        self.0[quota as usize] = self.get(quota).max(amount);
    }

    fn add_tasks(&mut self, owner: Option<&Tenant>, spec: &TaskSpec, count: u64) {
        let reserved = &spec.resources.reservations;
        let limits = &spec.resources.limits;

        self.add(Quota::Tasks, count);
        self.add(Quota::Cpu, reserved.nano_cpus.saturating_mul(count));
        self.add(Quota::Memory, reserved.memory_bytes.saturating_mul(count));
        self.add(Quota::TotalMemory, memory_limit(owner, spec).saturating_mul(count));
        self.add(Quota::TaskMemory, limits.memory_bytes.max(reserved.memory_bytes));
        self.add(Quota::TaskPids, limits.pids);
    }
}

/// Returns how much memory a task can use. An adopted one counts as if it were isolated already.
fn memory_limit(owner: Option<&Tenant>, spec: &TaskSpec) -> u64 {
    match (spec.resources.limits.memory_bytes, &spec.confinement) {
        (0, Some(confinement)) => confinement.memory_bytes,
        (0, None) => owner.map_or(0, |tenant| tenant.limit(Quota::TaskMemory)),
        (bytes, _) => bytes,
    }
}

/// Returns what an object's spec asks for.
fn requested(state: &State, object: ObjectId) -> Amounts {
    let mut amounts = Amounts::default();

    match object {
        ObjectId::Service(id) => {
            let Some(service) = state.service(id) else { return amounts };
            add_service(&mut amounts, state, service);
        }
        ObjectId::Content(id) => {
            let Some(content) = state.content(id) else { return amounts };
            amounts.add(Quota::State, weigh(content));
        }
        ObjectId::Network(id) => {
            let Some(network) = state.network(id) else { return amounts };
            amounts.add(Quota::Networks, 1);
            amounts.add(Quota::State, weigh(network));
        }
        _ => return amounts,
    }

    amounts.add(Quota::State, RECORD_BYTES);
    amounts
}

/// Adds the quota usage of a service and its tasks to `amounts`, which must be empty.
fn add_service(amounts: &mut Amounts, state: &State, service: &Service) {
    let spec = &service.spec;
    let slots = spec.mode.slots().unwrap_or_else(|| state.nodes().len() as u64);
    let slots = spec.settings().scale().map_or(slots, |scale| scale.max.max(slots));

    let running = concurrent_tasks(state, service, slots);
    let owner = state.tenants.owner(ObjectId::Service(service.id));
    amounts.add_tasks(owner, &spec.task, running);
    for old in kept_revisions(state, service) {
        let reserved = &old.resources.reservations;
        amounts.raise_to(Quota::Cpu, reserved.nano_cpus.saturating_mul(running));
        amounts.raise_to(Quota::TotalMemory, memory_limit(owner, old).saturating_mul(running));
        amounts.raise_to(Quota::Memory, reserved.memory_bytes.saturating_mul(running));
    }
    // A service without tasks still has addresses and a history.
    amounts.raise_to(Quota::Tasks, 1);

    let copies = ProtectionPolicy::of(&spec.labels).map_or(0, |policy| policy.copies() as u64);
    for mount in volumes::named_mounts(&spec.task) {
        // Project files have no replicas.
        let copies = if mount.files.is_some() { 0 } else { copies };
        let names = if mount.source.contains(SLOT_TEMPLATE) { slots } else { 1 };
        let recorded = volumes::recorded(state, &mount.source);
        let existing: u64 = recorded.map(|(name, _)| with_replicas(state, name)).sum();
        amounts.add(Quota::Volumes, names.saturating_mul(1 + copies).saturating_sub(existing));
    }

    amounts.add(Quota::Ports, spec.endpoint.ports.len() as u64);
    amounts.add(Quota::Routes, count_routes(&spec.labels) as u64);
    // All managers must accept the same writes, and those of 0.4 count only the routes.
    if state.needs() >= ShoalVersion::new(0, 5) {
        amounts.raise_to(Quota::Routes, (traefik_bytes(&spec.labels) / TRAEFIK_BYTES_PER_ROUTE) as u64);
    }
    amounts.add(Quota::State, slots.saturating_mul(TASK_BYTES + weigh(&spec.task.networks)));
    amounts.add(Quota::State, weigh(spec));
}

/// Returns how many of a service's `slots` can still have a task at the same time.
fn concurrent_tasks(state: &State, service: &Service, slots: u64) -> u64 {
    let spec = &service.spec;
    let is_done =
        |task: &&Arc<Task>| task.status.state == TaskState::Complete && has_latest_spec(service, task);

    let runs_once = spec.mode.is_job() && !spec.is_scheduled();
    let done = if runs_once { state.tasks_of_service(service.id).filter(is_done).count() } else { 0 };
    let left = slots.saturating_sub(done as u64);

    match spec.mode {
        ServiceMode::ReplicatedJob { concurrent, .. } if concurrent > 0 => concurrent.min(left),
        _ => left,
    }
}

/// Counts a volume and its replicas.
fn with_replicas(state: &State, volume: &str) -> u64 {
    1 + state.protection.volumes.get(volume).map_or(0, |record| record.replicas.len() as u64)
}

/// Returns the earlier task specs that a canary or blue-green rollout can run with the current
/// number of replicas.
fn kept_revisions<'a>(state: &'a State, service: &'a Service) -> Vec<&'a TaskSpec> {
    let has_rollout = state.rollout(service.id).is_some();
    if !has_rollout && service.spec.settings().rollout().is_rolling() {
        return Vec::new();
    }

    let old = state.tasks_of_service(service.id).filter(|it| it.is_live() && it.spec != service.spec.task);
    let mut specs: Vec<_> = old.map(|task| &*task.spec).collect();

    if let Some(previous) = &service.previous_spec
        && (has_rollout || !specs.is_empty())
    {
        specs.push(&previous.task);
    }
    specs
}

/// Returns the tasks of a service that take resources of a node that is up.
fn holding_tasks(state: &State, id: ServiceId) -> impl Iterator<Item = &Arc<Task>> {
    state.tasks_of_service(id).filter(|task| task.occupies_node() && !state.is_on_down_node(task))
}

/// Returns what a service's tasks hold, which includes earlier revisions and stopping tasks.
fn held(state: &State, id: ServiceId) -> Amounts {
    let mut amounts = Amounts::default();
    let owner = state.tenants.owner(ObjectId::Service(id));
    for task in holding_tasks(state, id) {
        amounts.add_tasks(owner, &task.spec, 1);
    }

    for (_, group) in state.task_specs.range((id, 0)..=(id, u64::MAX)) {
        for spec in group.specs() {
            amounts.add(Quota::State, weigh(spec));
        }
    }
    if let Some(service) = state.service(id) {
        amounts.add(Quota::State, weigh(&service.previous_spec));
    }
    for (_, spec) in state.revisions(id) {
        amounts.add(Quota::State, weigh(spec));
    }

    amounts
}

/// Returns the size of the releases of a tenant's stacks.
fn release_bytes(state: &State, tenant: &Tenant) -> u64 {
    let mut own = Releases::default();
    for stack in &stacks_of(state, tenant) {
        own.copy_stack(&state.releases, stack);
    }

    own.records_not_in(&Releases::default()).into_iter().map(|record| RECORD_BYTES + weigh(&record)).sum()
}

/// Returns the size of the settings and variables of a tenant's stacks.
fn record_bytes(state: &State, tenant: &Tenant) -> u64 {
    let records = tenant.stacks.iter().filter_map(|stack| state.stacks.get(stack));
    records.map(|record| RECORD_BYTES + weigh(record)).sum()
}

/// Returns the usage of a tenant's uploads. The tenant has no influence on their holders.
fn uploaded(state: &State, tenant: &Tenant) -> Amounts {
    let stacks = stacks_of(state, tenant);
    let uploads = || stacks.iter().flat_map(|stack| state.uploads.of_stack(stack));

    let mut amounts = Amounts::default();
    amounts.add(Quota::Uploads, stored_bytes(uploads()));
    amounts.add(Quota::State, uploads().map(|upload| RECORD_BYTES + weigh(&upload.layers)).sum());
    amounts
}

fn total(state: &State, tenant: &Tenant) -> Amounts {
    let mut total = uploaded(state, tenant);

    // Volumes outlive their services, which count only those that do not exist yet.
    for name in volumes::with_prefix_of(state, tenant) {
        total.add(Quota::Volumes, with_replicas(state, name));
    }

    for object in state.tenants.objects(&tenant.name) {
        let requested = requested(state, object);
        let held = if let ObjectId::Service(id) = object { held(state, id) } else { Amounts::default() };
        for quota in Quota::ALL {
            total.add(quota, requested.get(quota).max(held.get(quota)));
        }
    }

    total.add(Quota::State, release_bytes(state, tenant));
    total.add(Quota::State, record_bytes(state, tenant));
    total
}

/// Returns how much of each quota a tenant uses.
#[must_use]
pub fn usage(state: &State, tenant: &Tenant, now: Timestamp) -> BTreeMap<Quota, u64> {
    let mut total = total(state, tenant);
    total.add(Quota::Changes, state.audit_log.recent_of(&tenant.name, now));

    Quota::ALL
        .into_iter()
        .filter(|quota| tenant.has_quota(*quota))
        .map(|quota| (quota, total.get(quota)))
        .collect()
}

fn exceeded(tenant: &Tenant, quota: Quota, used: u64, request: u64) -> ApplyError {
    let limit = tenant.limit(quota);
    Denial::QuotaExceeded { tenant: tenant.name.clone(), quota, limit, used, request }.into()
}

/// Rejects a change that asks for more of a quota than is left. A tenant above a limit can still
/// make other changes.
pub(crate) fn check_growth(before: &State, after: &State, tenant: &Tenant) -> Result<(), ApplyError> {
    check_count(before, after, tenant)?;
    let used = total(after, tenant);

    for quota in Quota::ALL {
        if used.get(quota) <= tenant.limit(quota) {
            continue;
        }

        let request = growth(before, after, tenant, quota);
        if request > 0 {
            return Err(exceeded(tenant, quota, total(before, tenant).get(quota), request));
        }
    }
    Ok(())
}

/// Returns how much more of a quota the tenant's objects ask for in `after`. For a limit of single
/// tasks, returns the largest raised value that exceeds it.
fn growth(before: &State, after: &State, tenant: &Tenant, quota: Quota) -> u64 {
    let mut growth = Amounts::default();

    for object in after.tenants.objects(&tenant.name) {
        // A changed service may have replaced its new volumes with others.
        let is_replaced = quota == Quota::Volumes && before.meta(object) != after.meta(object);
        let old = if is_replaced { 0 } else { requested(before, object).get(quota) };
        let new = requested(after, object).get(quota);

        if !quota.is_per_task() {
            growth.add(quota, new.saturating_sub(old));
        } else if new > old && new > tenant.limit(quota) {
            growth.add(quota, new);
        }
    }

    // The progress of an accepted release is not a request.
    let latest = |state: &State, stack: &str| state.releases.latest(stack).map(|release| release.id);
    if stacks_of(after, tenant).iter().any(|stack| latest(before, stack) != latest(after, stack)) {
        growth.add(Quota::State, release_bytes(after, tenant).saturating_sub(release_bytes(before, tenant)));
    }

    let variable_bytes = |state: &State| -> u64 {
        tenant.stacks.iter().filter_map(|it| state.stacks.get(it)).map(|it| weigh(&it.variables)).sum()
    };
    growth.add(Quota::State, variable_bytes(after).saturating_sub(variable_bytes(before)));

    growth.add(quota, uploaded(after, tenant).get(quota).saturating_sub(uploaded(before, tenant).get(quota)));
    growth.get(quota)
}

/// Returns whether the quotas of a cron job's owner allow a run next to `active` others. The job's
/// spec accounts for only one.
#[must_use]
pub fn allows_run(state: &State, job: ServiceId, active: usize) -> bool {
    let object = ObjectId::Service(job);
    let Some(tenant) = state.tenants.owner(object) else { return true };
    if active == 0 {
        return true;
    }

    let used = total(state, tenant);
    let run = requested(state, object);
    [Quota::Tasks, Quota::Cpu, Quota::Memory, Quota::TotalMemory, Quota::State].into_iter().all(|quota| {
        let additional = run.get(quota).saturating_mul(active as u64);
        used.get(quota).saturating_add(additional) <= tenant.limit(quota)
    })
}

/// Returns whether the stopping tasks of a service's owner hold a whole quota. Replacing tasks with
/// a long grace period would otherwise multiply them.
#[must_use]
pub fn has_too_many_stopping_tasks(state: &State, service: ServiceId) -> bool {
    let Some(tenant) = state.tenants.owner(ObjectId::Service(service)) else { return false };

    let mut stopping = Amounts::default();
    for object in state.tenants.objects(&tenant.name) {
        let ObjectId::Service(id) = object else { continue };
        for task in holding_tasks(state, id) {
            if !task.is_live() || task.is_unhealthy() {
                stopping.add_tasks(Some(tenant), &task.spec, 1);
            }
        }
    }

    [Quota::Tasks, Quota::Cpu, Quota::Memory, Quota::TotalMemory]
        .into_iter()
        .any(|it| stopping.get(it) > tenant.limit(it))
}

/// Requires that the audit log has room for another action of a tenant's user.
///
/// # Errors
/// [`ApplyError::Denied`] with the limit and the usage.
pub fn check_changes(state: &State, tenant: &str, now: Timestamp) -> Result<(), ApplyError> {
    let Some(tenant) = state.tenants.get(tenant) else { return Ok(()) };

    let used = state.audit_log.recent_of(&tenant.name, now);
    if used >= tenant.limit(Quota::Changes) {
        return Err(exceeded(tenant, Quota::Changes, used, 1));
    }
    Ok(())
}
