//! Creates and changes tenants. These are the only operations that look at the whole cluster.

use std::collections::BTreeSet;
use std::sync::Arc;

use shoal_model::ingress::{Declaration, traefik_hosts};
use shoal_model::labels::{STACK_LABEL, stack_of};
use shoal_model::one_off::{self, Purpose};
use shoal_model::release::Release;
use shoal_model::{ObjectId, Service, ServiceSpec, Timestamp};

use super::check::{Check, Problem};
use super::objects::{Described, describe, objects};
use super::profile::content_grant;
use super::{check_release, check_service, confine, usage, volumes};
use crate::releases::ReleaseWrite;
use crate::store::{State, Write};
use crate::tables::stacks::Stacks;
use crate::tables::tenancy::{Quota, Tenant, TenantGrant, matches};

/// The options of `service update` that only the Docker CLI has.
const DOCKER_OPTIONS: [&str; 3] = ["--oom-score-adj", "--sysctl-rm", "--ulimit-rm"];

/// Something that prevents the creation or change of a tenant.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Obstacle {
    /// The object and its problem.
    pub problem: String,
    /// The grant that would remove the obstacle.
    pub grant: Option<TenantGrant>,
    /// What to do instead, if no grant would.
    pub remedy: String,
}

impl Obstacle {
    fn new(subject: &str, problem: Problem, remedy: String) -> Self {
        Self { problem: format!("{subject}: {}", problem.text), grant: problem.grant, remedy }
    }
}

/// Returns the grant with which a tenant can use a network, secret or config.
fn grant_for(state: &State, object: ObjectId) -> Option<TenantGrant> {
    match object {
        ObjectId::Network(id) => Some(TenantGrant::Network(state.network(id)?.spec.name.clone())),
        ObjectId::Content(id) => Some(content_grant(&state.content(id)?.spec)),
        _ => None,
    }
}

/// Returns the stacks of a new or changed tenant that it does not have in `state`. The tenant of
/// previews adopts nothing.
fn gained_stacks<'a>(state: &'a State, tenant: &'a Tenant) -> impl Iterator<Item = &'a String> {
    let old = state.tenants.get(&tenant.name);
    let adopted = tenant.stacks.iter().filter(move |_| tenant.previews.is_none());
    adopted.filter(move |stack| old.is_none_or(|old| !old.stacks.contains(*stack)))
}

fn is_releasing(state: &State, stack: &str) -> bool {
    state.releases.unfinished().any(|release| release.stack == stack)
}

/// Returns the writes that precede an adoption while managers of 0.4 may apply it. They remove the
/// releases of the gained stacks. A release in progress stays, and is an obstacle.
pub(crate) fn history_removals(state: &State, tenant: &Tenant) -> Vec<Write> {
    gained_stacks(state, tenant)
        .filter(|_| state.needs < Stacks::SINCE)
        .filter(|stack| state.releases.latest(stack).is_some() && !is_releasing(state, stack))
        .map(|stack| ReleaseWrite::RemoveAll { stack: stack.clone() }.into())
        .collect()
}

/// Returns whether the owner of a release's stack could have made it, including its `pre_start`
/// commands.
pub(crate) fn is_allowed(state: &State, release: &Release) -> bool {
    let mut commands = release.services.iter().flat_map(|it| it.pre_start.iter().map(move |step| (it, step)));

    check_release(state, None, release).is_ok()
        && commands.all(|(service, command)| {
            let mut job = one_off::derive(service.id, &service.spec, Purpose::PreStart, command).spec;
            confine(state, None, &mut job);
            check_service(state, None, None, &job).is_ok()
        })
}

fn release_obstacles(state: &State, tenant: &Tenant) -> Vec<Obstacle> {
    let obstacle = |stack| Obstacle {
        problem: format!("stack {stack} has a release in progress"),
        grant: None,
        remedy: format!("wait for it to finish, or run `shoal stack cancel {stack}`"),
    };

    gained_stacks(state, tenant).filter(|stack| is_releasing(state, stack)).map(obstacle).collect()
}

/// Completes a new or changed tenant for the stacks that it gains. Their ports, host names and
/// volumes become grants, as do the objects with their prefix that they use. Quotas that are not
/// set start above the current use.
///
/// A new tenant puts no memory limit on a service that has none. An existing one keeps its limits
/// for single tasks, because they also restrict its other stacks.
#[must_use]
pub fn adopt(state: &State, mut tenant: Tenant) -> Tenant {
    let gained = Tenant { stacks: gained_stacks(state, &tenant).cloned().collect(), ..Tenant::default() };
    if gained.stacks.is_empty() {
        return tenant;
    }

    let mut unlimited_bytes = 0;
    for service in state.services() {
        if stack_of(&service.spec.labels).is_some_and(|stack| gained.stacks.contains(stack)) {
            if service.spec.task.resources.limits.memory_bytes == 0 {
                unlimited_bytes = largest_node_bytes(state);
            }
            tenant.grants.extend(grants_in_use(state, &gained, &service.spec));
        }
    }

    let exists = state.tenants.get(&tenant.name).is_some();
    let mut after = state.clone();
    register(&mut after, tenant.clone());
    for (quota, used) in usage(&after, &tenant, Timestamp(0)) {
        let limit = match quota {
            _ if quota.is_per_task() && exists => continue,
            Quota::TaskMemory => used.max(unlimited_bytes),
            _ if quota.is_per_task() => used,
            _ => used.saturating_mul(2),
        };
        if limit > quota.default_limit() && quota != Quota::Changes {
            tenant.limits.entry(quota).or_insert(limit);
        }
    }

    tenant
}

fn largest_node_bytes(state: &State) -> u64 {
    state
        .nodes
        .values()
        .filter_map(|node| Some(node.description.as_ref()?.resources.memory_bytes))
        .max()
        .unwrap_or(0)
}

/// Returns the grants that a service gets when it is adopted. `gained` has only the new stacks.
fn grants_in_use(state: &State, gained: &Tenant, spec: &ServiceSpec) -> Vec<TenantGrant> {
    let ServiceSpec { labels, task, endpoint, .. } = spec;

    let mut texts = Vec::new();
    for port in &endpoint.ports {
        texts.push(format!("port:{}", port.published_port));
    }
    for (_, host) in traefik_hosts(labels).chain(traefik_hosts(&task.container.labels)) {
        texts.push(format!("host:{host}"));
    }
    for router in Declaration::of(labels, None).routers {
        for host in router.rule.hosts() {
            texts.push(format!("host:{host}"));
        }
    }
    for mount in volumes::named_mounts(task) {
        if gained.has_name(&mount.source) && !volumes::is_external(state, &mount.source) {
            texts.push(format!("volume:{}", mount.source));
        }
    }
    // Parsing omits the values that no grant can have.
    let mut grants: Vec<TenantGrant> = texts.iter().filter_map(|text| text.parse().ok()).collect();

    let contents = task.container.grants.iter().map(|it| ObjectId::Content(it.content));
    let networks = task.networks.iter().map(|it| ObjectId::Network(it.network));
    for object in contents.chain(networks) {
        let Some(Described { name, labels, .. }) = describe(state, object) else { continue };
        if gained.has_name(name) && stack_of(labels).is_none() {
            grants.extend(grant_for(state, object));
        }
    }

    grants
}

/// Stores a tenant and the owners of its objects, or removes a tenant without stacks. Discards the
/// rollback targets that its profile does not allow.
///
/// Returns the obstacles. If there are any, the state is invalid and must be discarded.
pub fn register(state: &mut State, tenant: Tenant) -> Vec<Obstacle> {
    let overlaps = overlaps(state, &tenant);
    if !overlaps.is_empty() {
        return overlaps;
    }

    let before = state.clone();
    state.tenants.put(Arc::new(tenant.clone()));
    let taken = taken_preview_names(&before, state, &tenant);
    if !taken.is_empty() {
        return taken;
    }

    assign_objects(state, &before, &tenant);

    if tenant.stacks.is_empty() {
        // Its services must not be able to prevent this.
        remove(state, &before, &tenant.name);
        return Vec::new();
    }

    discard_denied_rollbacks(state, &tenant.name);

    let known = find_obstacles(&before, &tenant);
    let new = find_obstacles(state, &tenant).into_iter().filter(|it| !known.contains(it));
    new.chain(release_obstacles(&before, &tenant)).collect()
}

/// Finds existing objects with names that a new tenant of previews reserves. They would be exposed
/// to the previews, and be deleted with one of them.
fn taken_preview_names(before: &State, after: &State, tenant: &Tenant) -> Vec<Obstacle> {
    if tenant.previews.is_none() || before.tenants.get(&tenant.name).is_some() {
        return Vec::new();
    }

    let mut taken = BTreeSet::new();
    for Described { kind, name, labels } in objects(before).filter_map(|object| describe(before, object)) {
        let is_reserved = after.tenants.reserving(name).is_some_and(|it| it.name == tenant.name);
        if is_reserved || stack_of(labels).is_some_and(|stack| tenant.has_stack(stack)) {
            taken.insert((kind, name));
        }
    }
    let deployed = before.releases.stacks().filter(|stack| tenant.has_stack(stack));
    let recorded = before.stacks.iter().map(|it| it.name.as_str()).filter(|stack| tenant.has_stack(stack));
    taken.extend(deployed.chain(recorded).map(|stack| ("stack", stack)));
    taken.extend(volumes::with_prefix_of(before, tenant).into_iter().map(|name| ("volume", name)));

    let obstacle = |(kind, name): (&str, &str)| Obstacle {
        problem: format!("{kind} {name} has a name that the previews need"),
        grant: None,
        remedy: format!(
            "if it is not needed, run `shoal {kind} rm {}{name}`",
            if kind == "stack" { "--volumes " } else { "" }
        ),
    };
    let upload =
        before.uploads.iter().find(|upload| tenant.has_stack(&upload.stack)).map(|upload| Obstacle {
            problem: format!("stack {} has uploaded images", upload.stack),
            grant: None,
            remedy: "remove the stack, and wait until its uploads have expired".to_owned(),
        });
    taken.into_iter().map(obstacle).chain(upload).collect()
}

/// Decides for each object of the tenant or the administrators which of them owns it from now on.
fn assign_objects(state: &mut State, before: &State, tenant: &Tenant) {
    for object in objects(before) {
        let old_owner = before.tenants.owner(object);
        if old_owner.is_some_and(|owner| owner.name != tenant.name) {
            continue;
        }
        let Some(Described { name, labels, .. }) = describe(before, object) else { continue };

        let is_owned = match stack_of(labels) {
            Some(stack) => tenant.has_stack(stack),
            None => {
                let has_prefix = state.tenants.reserving(name).is_some_and(|it| it.name == tenant.name);
                let is_granted = || grant_for(before, object).is_some_and(|it| tenant.grants.contains(&it));
                has_prefix && (old_owner.is_some() || is_granted())
            }
        };
        state.tenants.set_owner(object, is_owned.then(|| tenant.name.clone()));
    }
}

/// Removes a tenant, and its ownership of the removed services that still have tasks.
fn remove(state: &mut State, before: &State, tenant: &str) {
    for object in before.tenants.objects(tenant) {
        if describe(before, object).is_none() {
            state.tenants.set_owner(object, None);
        }
    }

    state.tenants.remove(tenant);
}

/// Removes the previous specs that the tenant's profile does not allow, except during a rollout.
fn discard_denied_rollbacks(state: &mut State, tenant: &str) {
    let tenants = state.tenants.clone();
    for object in tenants.objects(tenant) {
        let ObjectId::Service(id) = object else { continue };
        let Some(service) = state.service(id) else { continue };
        let Some(previous) = &service.previous_spec else { continue };

        if state.rollout(id).is_none() && !check_revision(state, service, previous).is_empty() {
            let service = Service { previous_spec: None, ..Service::clone(service) };
            state.services.insert(id, Arc::new(service));
        }
    }
}

fn reserved_names(tenant: &Tenant) -> impl Iterator<Item = String> {
    tenant.names().chain(tenant.preview_prefix().map(|prefix| format!("{prefix}*")))
}

/// Returns the names and ports that another tenant has too.
fn overlaps(state: &State, tenant: &Tenant) -> Vec<Obstacle> {
    let mut found = Vec::new();

    for other in state.tenants.iter().filter(|other| other.name != tenant.name) {
        let is_shared = |own: &String| reserved_names(other).any(|it| matches(own, &it) || matches(&it, own));
        let names = reserved_names(tenant).filter(is_shared);
        let ports = tenant.grants.intersection(&other.grants).filter(|it| matches!(it, TenantGrant::Port(_)));

        for claim in names.chain(ports.map(ToString::to_string)) {
            found.push(Obstacle {
                problem: format!("{claim} overlaps with what tenant {} has reserved", other.name),
                grant: None,
                remedy: format!("choose another one, or see `shoal tenant inspect {}`", other.name),
            });
        }
    }

    found
}

fn check_revision(state: &State, service: &Service, spec: &ServiceSpec) -> Vec<Problem> {
    let mut spec = spec.clone();
    confine(state, Some(service), &mut spec);

    let owner = state.tenants.owner(ObjectId::Service(service.id));
    Check::run(state, owner, |check| check.service(Some(service), &spec))
}

/// Checks every object against its owner's profile.
fn find_obstacles(state: &State, tenant: &Tenant) -> BTreeSet<Obstacle> {
    let mut found = BTreeSet::new();

    for object in objects(state) {
        if let Some(obstacle) = identity_obstacle(state, tenant, object) {
            found.insert(obstacle);
        } else if let ObjectId::Service(id) = object
            && let Some(service) = state.service(id)
        {
            found.extend(service_obstacles(state, tenant, service));
        }
    }

    for container in state.containers() {
        let subject = format!("container {}", container.name);
        for problem in Check::run(state, None, |check| check.container(container)) {
            let remedy = container_remedy(&container.name, &problem);
            found.insert(Obstacle::new(&subject, problem, remedy));
        }
    }

    for attachment in state.attachments() {
        let node = state.node(attachment.node).map_or("", |node| node.name());
        let subject = format!("container {} on node {node}", attachment.name);
        for problem in Check::run(state, None, |check| check.attachment(attachment)) {
            let remedy = container_remedy(&attachment.name, &problem);
            found.insert(Obstacle::new(&subject, problem, remedy));
        }
    }

    found
}

/// Returns an obstacle if the name or the stack label of an object disagrees with its owner.
fn identity_obstacle(state: &State, tenant: &Tenant, object: ObjectId) -> Option<Obstacle> {
    let Described { kind, name, labels } = describe(state, object)?;
    let owner = state.tenants.owner(object);
    let mut problem =
        Check::run(state, owner, |check| check.identity("", name, labels)).into_iter().next()?;

    let labeled_stack = stack_of(labels);
    problem.grant = if labeled_stack.is_none() { grant_for(state, object) } else { None };

    let prefix_stack = tenant.stacks.iter().find(|stack| matches(&format!("{stack}_*"), name));
    let remedy = match (labeled_stack, prefix_stack) {
        (Some(other), _) => format!("add its stack with --stack {other}, or run `shoal stack rm {other}`"),
        (None, Some(stack)) => format!("shoal service update --label-add {STACK_LABEL}={stack} {name}"),
        (None, None) => format!("shoal {kind} rm {name}"),
    };

    Some(Obstacle::new(&format!("{kind} {name}"), problem, remedy))
}

/// Returns the problems of a service's spec or, if it has none, the first of an earlier revision.
fn service_obstacles(state: &State, tenant: &Tenant, service: &Service) -> Vec<Obstacle> {
    let name = &service.spec.name;
    let is_owned =
        state.tenants.owner(ObjectId::Service(service.id)).is_some_and(|it| it.name == tenant.name);

    let mut found = Vec::new();
    for problem in check_revision(state, service, &service.spec) {
        let remedy = service_remedy(name, &problem, is_owned);
        found.push(Obstacle::new(&format!("service {name}"), problem, remedy));
    }
    if !found.is_empty() {
        return found;
    }

    let earlier = earlier_revisions(state, service);
    if let Some(problem) = earlier.iter().flat_map(|spec| check_revision(state, service, spec)).next() {
        let remedy = format!("wait for its update to finish, or run `shoal service approve --all {name}`");
        found.push(Obstacle::new(&format!("an earlier revision of service {name}"), problem, remedy));
    }
    found
}

/// `is_owned` is whether the service belongs to the tenant that is being changed.
fn service_remedy(name: &str, problem: &Problem, is_owned: bool) -> String {
    let options = &problem.undo;

    if options.is_empty() {
        "remove the setting and deploy the stack, or move the service to another stack".into()
    } else if DOCKER_OPTIONS.iter().any(|option| options.starts_with(option)) {
        format!("docker service update {options} {name}")
    } else if is_owned {
        format!("shoal service update {options} {name}")
    } else {
        format!("leave that out of the tenant, or run: shoal service update {options} {name}")
    }
}

fn container_remedy(name: &str, problem: &Problem) -> String {
    match problem.undo.strip_prefix("--network-rm ").and_then(|rest| rest.split(' ').next()) {
        Some(network) => format!("docker network disconnect {network} {name}"),
        None => format!("rename the container {name}, or create it again without that setting"),
    }
}

/// Returns the other revisions of a service that have tasks, or can get them during a rollout.
fn earlier_revisions(state: &State, service: &Service) -> Vec<ServiceSpec> {
    let mut revisions = Vec::new();

    let mut seen = BTreeSet::new();
    for task in state.tasks_of_service(service.id) {
        let may_run = task.is_live() || task.occupies_node() && !state.is_on_down_node(task);
        if may_run && seen.insert(task.spec_version) {
            let mut spec = ServiceSpec { task: Arc::clone(&task.spec), ..service.spec.clone() };
            spec.endpoint.ports.extend(task.ports.iter().cloned());
            revisions.push(spec);
        }
    }

    if state.rollout(service.id).is_some() {
        revisions.extend(service.previous_spec.clone());
    }
    revisions
}
