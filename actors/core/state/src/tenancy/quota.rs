//! Measures what a tenant uses. The cost depends only on the size of that tenant.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use shoal_model::ingress::count_routes;
use shoal_model::labels::ProtectionPolicy;
use shoal_model::units::{format_size_floor, parse_size};
use shoal_model::{
    ObjectId, Service, ServiceId, ServiceMode, Task, TaskSpec, TaskState, Timestamp, has_latest_spec,
};

use super::profile::{recorded, volume_sources, volumes_from};
use crate::store::budget::{RECORD_BYTES, TASK_BYTES};
use crate::store::weight::weigh;
use crate::store::{ApplyError, State};
use crate::tables::tenancy::{Quota, SLOT_TEMPLATE, Tenant};

const NANOS_PER_CPU: f64 = 1e9;

impl Quota {
    pub(super) const fn is_per_task(self) -> bool {
        matches!(self, Self::TaskMemory | Self::TaskPids)
    }

    /// Parses an amount: cores for CPU, a size such as `4g` for bytes, and otherwise a number.
    #[must_use]
    pub fn parse(self, text: &str) -> Option<u64> {
        match self {
            Self::Cpu => text
                .parse()
                .ok()
                .filter(|it| (0.0..1e6).contains(it))
                .map(|it: f64| (it * NANOS_PER_CPU) as u64),
            Self::Memory | Self::State => parse_size(text),
            // The engine rejects less memory, and reads 0 as unlimited.
            Self::TaskMemory => parse_size(text).filter(|bytes| *bytes >= 6 << 20),
            _ => text.parse::<u32>().ok().filter(|it| *it > 0 || self != Self::TaskPids).map(u64::from),
        }
    }

    #[must_use]
    pub fn format(self, amount: u64) -> String {
        match self {
            Self::Cpu => (amount as f64 / NANOS_PER_CPU).to_string(),
            Self::Memory | Self::State | Self::TaskMemory => format_size_floor(amount),
            _ => amount.to_string(),
        }
    }
}

#[derive(Default)]
struct Amounts([u64; Quota::ALL.len()]);

impl Amounts {
    fn get(&self, quota: Quota) -> u64 {
        self.0[quota as usize]
    }

    fn add(&mut self, quota: Quota, amount: u64) {
        let old = self.get(quota);
        self.0[quota as usize] =
            if quota.is_per_task() { old.max(amount) } else { old.saturating_add(amount) };
    }

    fn add_tasks(&mut self, spec: &TaskSpec, count: u64) {
        let (reserved, limits) = (&spec.resources.reservations, &spec.resources.limits);
        self.add(Quota::Tasks, count);
        self.add(Quota::Cpu, reserved.nano_cpus.saturating_mul(count));
        self.add(Quota::Memory, reserved.memory_bytes.saturating_mul(count));
        self.add(Quota::TaskMemory, limits.memory_bytes.max(reserved.memory_bytes));
        self.add(Quota::TaskPids, limits.pids);
    }
}

/// Returns what an object's spec asks for.
fn requested(state: &State, object: ObjectId) -> Amounts {
    let mut amounts = Amounts::default();
    let bytes = match object {
        ObjectId::Service(id) => state.service(id).map(|it| add_service(&mut amounts, state, it)),
        ObjectId::Content(id) => state.content(id).map(weigh),
        ObjectId::Network(id) => state.network(id).map(weigh).inspect(|_| amounts.add(Quota::Networks, 1)),
        _ => None,
    };
    amounts.add(Quota::State, bytes.map_or(0, |bytes| bytes.saturating_add(RECORD_BYTES)));
    amounts
}

/// Returns the size of the spec and its tasks.
fn add_service(amounts: &mut Amounts, state: &State, service: &Service) -> u64 {
    let spec = &service.spec;
    let slots = spec.mode.slots().unwrap_or_else(|| state.nodes().len() as u64);
    let slots = spec.settings().scale().map_or(slots, |scale| scale.max.max(slots));
    let is_done =
        |task: &&Arc<Task>| task.status.state == TaskState::Complete && has_latest_spec(service, task);
    let done = (spec.mode.is_job() && !spec.is_scheduled())
        .then(|| state.tasks_of_service(service.id).filter(is_done));
    let left = slots.saturating_sub(done.map_or(0, Iterator::count) as u64);
    let running = match spec.mode {
        ServiceMode::ReplicatedJob { concurrent, .. } if concurrent > 0 => concurrent.min(left),
        _ => left,
    };
    amounts.add_tasks(&spec.task, running);
    for old in kept_revisions(state, service) {
        let reserved = &old.resources.reservations;
        for (quota, each) in [(Quota::Cpu, reserved.nano_cpus), (Quota::Memory, reserved.memory_bytes)] {
            amounts.add(quota, each.saturating_mul(running).saturating_sub(amounts.get(quota)));
        }
    }
    // A service without tasks still has addresses and a history.
    amounts.add(Quota::Tasks, u64::from(running == 0));
    let copies = ProtectionPolicy::of(&spec.labels).map_or(0, |policy| policy.copies() as u64);
    for mount in volume_sources(&spec.task) {
        let wanted = if mount.source.contains(SLOT_TEMPLATE) { slots } else { 1 };
        let existing: usize =
            recorded(state, &mount.source).map(|(name, _)| with_replicas(state, name)).sum();
        amounts.add(Quota::Volumes, wanted.saturating_mul(1 + copies).saturating_sub(existing as u64));
    }
    amounts.add(Quota::Ports, spec.endpoint.ports.len() as u64);
    amounts.add(Quota::Routes, count_routes(&spec.labels) as u64);
    slots.saturating_mul(TASK_BYTES + weigh(&spec.task.networks)).saturating_add(weigh(spec))
}

/// Counts a volume and its replicas.
fn with_replicas(state: &State, volume: &str) -> usize {
    1 + state.protection.volumes.get(volume).map_or(0, |record| record.replicas.len())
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
    let previous = service.previous_spec.as_ref().filter(|_| has_rollout || !specs.is_empty());
    specs.extend(previous.map(|it| &*it.task));
    specs
}

/// Returns what a service's tasks hold, which includes earlier revisions and stopping tasks.
fn held(state: &State, id: ServiceId) -> Amounts {
    let mut amounts = Amounts::default();
    let holding = state.tasks_of_service(id).filter(|it| it.occupies_node() && !state.is_on_down_node(it));
    holding.for_each(|task| amounts.add_tasks(&task.spec, 1));
    let specs = state.task_specs.range((id, 0)..=(id, u64::MAX)).flat_map(|(_, group)| group.specs());
    specs.for_each(|spec| amounts.add(Quota::State, weigh(spec)));
    amounts.add(Quota::State, state.service(id).map_or(0, |it| weigh(&it.previous_spec)));
    state.revisions(id).for_each(|(_, spec)| amounts.add(Quota::State, weigh(spec)));
    amounts
}

fn total(state: &State, tenant: &Tenant) -> Amounts {
    let mut total = Amounts::default();
    // Volumes outlive their services, which count only those that do not exist yet.
    let volumes = tenant.stacks.iter().flat_map(|stack| volumes_from(state, format!("{stack}_")));
    let names: BTreeSet<_> = volumes.map(|(name, _)| name).collect();
    total.add(Quota::Volumes, names.into_iter().map(|name| with_replicas(state, name) as u64).sum());
    for object in state.tenants.objects(&tenant.name) {
        let requested = requested(state, object);
        let held = if let ObjectId::Service(id) = object { held(state, id) } else { Amounts::default() };
        Quota::ALL.into_iter().for_each(|quota| total.add(quota, requested.get(quota).max(held.get(quota))));
    }
    total
}

/// Returns how much of each quota a tenant uses.
#[must_use]
pub fn usage(state: &State, tenant: &Tenant, now: Timestamp) -> BTreeMap<Quota, u64> {
    let mut total = total(state, tenant);
    total.add(Quota::Changes, state.audit_log.recent_of(&tenant.name, now));
    Quota::ALL.into_iter().map(|quota| (quota, total.get(quota))).collect()
}

fn exceeded(tenant: &Tenant, quota: Quota, used: u64, request: u64) -> ApplyError {
    let [limit, used, request] = [tenant.limit(quota), used, request].map(|amount| quota.format(amount));
    let (tenant, quota) = (&tenant.name, quota.name());
    ApplyError::Denied(format!(
        "quota {quota} of tenant {tenant} exceeded: the limit is {limit}, the usage is {used} and the request is \
         {request} (an administrator can run `shoal tenant update {tenant} --quota {quota}=LIMIT`)"
    ))
}

/// Rejects a change that asks for more of a quota than is left. A tenant above a limit can still
/// make other changes.
pub(crate) fn check_growth(before: &State, after: &State, tenant: &Tenant) -> Result<(), ApplyError> {
    let used = total(after, tenant);
    for quota in Quota::ALL.into_iter().filter(|quota| used.get(*quota) > tenant.limit(*quota)) {
        let mut growth = Amounts::default();
        for object in after.tenants.objects(&tenant.name) {
            let [old, new] = [before, after].map(|state| requested(state, object).get(quota));
            // A changed service may have replaced its new volumes with others.
            let old =
                if quota == Quota::Volumes && before.meta(object) != after.meta(object) { 0 } else { old };
            let is_per_task = quota.is_per_task();
            if new > old && (!is_per_task || new > tenant.limit(quota)) {
                growth.add(quota, if is_per_task { new } else { new - old });
            }
        }
        if growth.get(quota) > 0 {
            return Err(exceeded(tenant, quota, total(before, tenant).get(quota), growth.get(quota)));
        }
    }
    Ok(())
}

/// Returns whether the quotas of a cron job's owner allow a run next to `active` others. The job's
/// spec accounts for only one.
#[must_use]
pub fn allows_run(state: &State, job: ServiceId, active: usize) -> bool {
    let object = ObjectId::Service(job);
    let Some(tenant) = state.tenants.owner(object).filter(|_| active > 0) else { return true };
    let (used, run) = (total(state, tenant), requested(state, object));
    [Quota::Tasks, Quota::Cpu, Quota::Memory, Quota::State].into_iter().all(|quota| {
        used.get(quota).saturating_add(run.get(quota).saturating_mul(active as u64)) <= tenant.limit(quota)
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
        let holding =
            state.tasks_of_service(id).filter(|it| it.occupies_node() && !state.is_on_down_node(it));
        holding
            .filter(|it| !it.is_live() || it.is_unhealthy())
            .for_each(|it| stopping.add_tasks(&it.spec, 1));
    }
    [Quota::Tasks, Quota::Cpu, Quota::Memory].into_iter().any(|it| stopping.get(it) > tenant.limit(it))
}

/// Requires that the audit log has room for another action of a tenant's user.
///
/// # Errors
/// [`ApplyError::Denied`] with the limit and the usage.
pub fn check_changes(state: &State, tenant: &str, now: Timestamp) -> Result<(), ApplyError> {
    let used = state.audit_log.recent_of(tenant, now);
    let tenant = state.tenants.get(tenant).filter(|it| used >= it.limit(Quota::Changes));
    tenant.map_or(Ok(()), |tenant| Err(exceeded(tenant, Quota::Changes, used, 1)))
}
