//! Creates and changes tenants. These are the only operations that look at the whole cluster.

use std::collections::BTreeSet;
use std::sync::Arc;

use shoal_model::ingress::{Declaration, traefik_hosts};
use shoal_model::labels::{Labels, STACK_LABEL, stack_of};
use shoal_model::{ContentKind, ObjectId, Service, ServiceSpec, Timestamp};

use super::profile::{Check, Problem, is_external, volume_sources};
use super::{confine, usage};
use crate::store::State;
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

/// Returns the kind, name and labels of an object that can have an owner.
pub(super) fn describe(state: &State, object: ObjectId) -> Option<(String, &str, &Labels)> {
    match object {
        ObjectId::Service(id) => {
            state.service(id).map(|it| ("service".into(), &*it.spec.name, &it.spec.labels))
        }
        ObjectId::Network(id) => {
            state.network(id).map(|it| ("network".into(), &*it.spec.name, &it.spec.labels))
        }
        ObjectId::Content(id) => {
            state.content(id).map(|it| (it.spec.kind.to_string(), &*it.spec.name, &it.spec.labels))
        }
        _ => None,
    }
}

fn objects(state: &State) -> impl Iterator<Item = ObjectId> {
    (state.services.keys().map(|id| ObjectId::Service(*id)))
        .chain(state.networks.keys().map(|id| ObjectId::Network(*id)))
        .chain(state.contents.keys().map(|id| ObjectId::Content(*id)))
}

/// Returns the grant with which a tenant can use a network, secret or config.
fn grant_for(state: &State, object: ObjectId) -> Option<TenantGrant> {
    let ObjectId::Content(id) = object else {
        return describe(state, object)
            .filter(|it| it.0 == "network")
            .map(|it| TenantGrant::Network(it.1.into()));
    };
    let spec = &state.content(id)?.spec;
    let name = spec.version().0.to_owned();
    Some(if spec.kind == ContentKind::Secret { TenantGrant::Secret(name) } else { TenantGrant::Config(name) })
}

/// Completes a new or changed tenant for the stacks that it gains. Their ports, host names and
/// volumes become grants, as do the objects with their prefix that they use. Quotas that are not
/// set start above the current use.
#[must_use]
pub fn adopt(state: &State, mut tenant: Tenant) -> Tenant {
    let old = state.tenants.get(&tenant.name).map(|old| old.stacks.clone()).unwrap_or_default();
    let gained = Tenant { stacks: &tenant.stacks - &old, ..Tenant::default() };
    let is_gained =
        |it: &&Arc<Service>| stack_of(&it.spec.labels).is_some_and(|it| gained.stacks.contains(it));
    for ServiceSpec { labels, task, endpoint, .. } in state.services().filter(is_gained).map(|it| &it.spec) {
        let ports = endpoint.ports.iter().map(|port| format!("port:{}", port.published_port));
        let routers = Declaration::of(labels, None).routers;
        let hosts = traefik_hosts(labels).chain(traefik_hosts(&task.container.labels)).map(|(_, host)| host);
        let hosts = hosts.chain(routers.iter().flat_map(|router| router.rule.hosts()));
        let volumes = volume_sources(task)
            .map(|it| &*it.source)
            .filter(|it| gained.has_name(it) && !is_external(state, it));
        let texts = ports
            .chain(hosts.map(|host| format!("host:{host}")))
            .chain(volumes.map(|it| format!("volume:{it}")));
        tenant.grants.extend(texts.filter_map(|text| text.parse().ok()));
        let used = task.container.grants.iter().map(|it| ObjectId::Content(it.content));
        let used = used.chain(task.networks.iter().map(|it| ObjectId::Network(it.network)));
        let is_unlabeled = |it: &ObjectId| {
            describe(state, *it).is_some_and(|it| gained.has_name(it.1) && stack_of(it.2).is_none())
        };
        tenant.grants.extend(used.filter(is_unlabeled).filter_map(|object| grant_for(state, object)));
    }
    if !gained.stacks.is_empty() {
        let mut after = state.clone();
        register(&mut after, tenant.clone());
        for (quota, used) in usage(&after, &tenant, Timestamp(0)) {
            let wanted = if quota.is_per_task() { used } else { used.saturating_mul(2) };
            if wanted > quota.default_limit() && quota != Quota::Changes {
                tenant.limits.entry(quota).or_insert(wanted);
            }
        }
    }
    tenant
}

/// Stores a tenant and the owners of its objects, or removes a tenant without stacks. Discards the
/// rollback targets that its profile does not allow.
///
/// Returns the obstacles. If there are any, the state is invalid and must be discarded.
pub fn register(state: &mut State, tenant: Tenant) -> Vec<Obstacle> {
    let mut obstacles = overlaps(state, &tenant);
    if !obstacles.is_empty() {
        return obstacles;
    }
    let before = state.clone();
    let was_owned = |object| before.tenants.owner(object).is_some_and(|it| it.name == tenant.name);
    state.tenants.put(Arc::new(tenant.clone()));
    let gone = before.tenants.objects(&tenant.name).filter(|it| describe(&before, *it).is_none());
    gone.filter(|_| tenant.stacks.is_empty()).for_each(|object| state.tenants.set_owner(object, None));
    for object in objects(&before).filter(|it| was_owned(*it) || before.tenants.owner(*it).is_none()) {
        let Some((_, name, labels)) = describe(&before, object) else { continue };
        let is_granted = || grant_for(&before, object).is_some_and(|grant| tenant.grants.contains(&grant));
        let has_prefix = state.tenants.reserving(name).is_some_and(|it| it.name == tenant.name);
        let is_owned = stack_of(labels).map_or_else(
            || has_prefix && (was_owned(object) || is_granted()),
            |it| tenant.stacks.contains(it),
        );
        state.tenants.set_owner(object, is_owned.then(|| tenant.name.clone()));
    }
    if tenant.stacks.is_empty() {
        state.tenants.remove(&tenant.name);
        // Its services must not be able to prevent this.
        return obstacles;
    }
    for object in state.tenants.clone().objects(&tenant.name) {
        let ObjectId::Service(id) = object else { continue };
        let Some(service) = before.service(id).filter(|_| state.rollout(id).is_none()) else { continue };
        if service.previous_spec.as_ref().is_some_and(|spec| !check_revision(state, service, spec).is_empty())
        {
            state.services.insert(id, Arc::new(Service { previous_spec: None, ..Service::clone(service) }));
        }
    }
    let known = find_obstacles(&before, &tenant);
    obstacles.extend(find_obstacles(state, &tenant).into_iter().filter(|it| !known.contains(it)));
    obstacles
}

/// Returns the names and ports that another tenant has too.
fn overlaps(state: &State, tenant: &Tenant) -> Vec<Obstacle> {
    let mut found = Vec::new();
    for other in state.tenants.iter().filter(|other| other.name != tenant.name) {
        let overlaps = |own: &String| other.names().any(|it| matches(own, &it) || matches(&it, own));
        let ports = tenant.grants.intersection(&other.grants).filter(|it| matches!(it, TenantGrant::Port(_)));
        found.extend(tenant.names().filter(overlaps).chain(ports.map(ToString::to_string)).map(|claim| {
            Obstacle {
                problem: format!("{claim} overlaps with what tenant {} has reserved", other.name),
                grant: None,
                remedy: format!("choose another one, or see `shoal tenant inspect {}`", other.name),
            }
        }));
    }
    found
}

fn check_revision(state: &State, service: &Service, spec: &ServiceSpec) -> Vec<Problem> {
    let mut spec = spec.clone();
    confine(state, Some(service), &mut spec);
    Check::run(state, state.tenants.owner(ObjectId::Service(service.id)), |it| {
        it.service(Some(service), &spec)
    })
}

/// Checks every object against its owner's profile.
fn find_obstacles(state: &State, tenant: &Tenant) -> BTreeSet<Obstacle> {
    let mut found = BTreeSet::new();
    let mut add = |subject: &str, problems: Vec<Problem>, remedy: &dyn Fn(&Problem) -> String| {
        found.extend(problems.into_iter().map(|it| Obstacle {
            problem: format!("{subject}: {}", it.text),
            remedy: remedy(&it),
            grant: it.grant,
        }));
    };
    for object in objects(state) {
        let Some((kind, name, labels)) = describe(state, object) else { continue };
        let (subject, owner) = (format!("{kind} {name}"), state.tenants.owner(object));
        let mut identity = Check::run(state, owner, |check| check.identity("", name, labels));
        let stack = tenant.stacks.iter().find(|stack| matches(&format!("{stack}_*"), name));
        let remedy = match (stack_of(labels), stack) {
            (Some(other), _) => {
                format!("add its stack with --stack {other}, or run `shoal stack rm {other}`")
            }
            (None, Some(stack)) => format!("shoal service update --label-add {STACK_LABEL}={stack} {name}"),
            (None, None) => format!("shoal {kind} rm {name}"),
        };
        if !identity.is_empty() {
            identity.truncate(1);
            identity[0].grant = grant_for(state, object).filter(|_| stack_of(labels).is_none());
            add(&subject, identity, &|_| remedy.clone());
        } else if let ObjectId::Service(id) = object
            && let Some(service) = state.service(id)
        {
            let current = check_revision(state, service, &service.spec);
            let mut earlier =
                earlier_revisions(state, service).flat_map(|it| check_revision(state, service, &it));
            let earlier = Vec::from_iter(earlier.find(|_| current.is_empty()));
            add(&subject, current, &|problem| match problem.undo.as_str() {
                "" => "remove the setting and deploy the stack, or move the service to another stack".into(),
                options if DOCKER_OPTIONS.iter().any(|it| options.starts_with(it)) => {
                    format!("docker service update {options} {name}")
                }
                options if owner.is_none_or(|it| it.name != tenant.name) => {
                    format!("leave that out of the tenant, or run: shoal service update {options} {name}")
                }
                options => format!("shoal service update {options} {name}"),
            });
            let remedy =
                format!("wait for its update to finish, or run `shoal service promote --all {name}`");
            add(&format!("an earlier revision of {subject}"), earlier, &|_| remedy.clone());
        }
    }
    for container in state.containers() {
        let problems = Check::run(state, None, |check| check.container(container));
        add(&format!("container {}", container.name), problems, &|it| container_remedy(&container.name, it));
    }
    for attachment in state.attachments() {
        let problems = Check::run(state, None, |check| check.attachment(attachment));
        let node = state.node(attachment.node).map_or("", |node| node.name());
        add(&format!("container {} on node {node}", attachment.name), problems, &|it| {
            container_remedy(&attachment.name, it)
        });
    }
    found
}

fn container_remedy(name: &str, problem: &Problem) -> String {
    match problem.undo.strip_prefix("--network-rm ").and_then(|rest| rest.split(' ').next()) {
        Some(network) => format!("docker network disconnect {network} {name}"),
        None => format!("rename the container {name}, or create it again without that setting"),
    }
}

/// Returns the other revisions of a service that have tasks, or can get them during a rollout.
fn earlier_revisions(state: &State, service: &Service) -> impl Iterator<Item = ServiceSpec> {
    let mut seen = BTreeSet::new();
    let tasks = state.tasks_of_service(service.id).filter(move |task| {
        (task.is_live() || task.occupies_node() && !state.is_on_down_node(task))
            && seen.insert(task.spec_version)
    });
    let running = tasks.map(|task| {
        let mut spec = ServiceSpec { task: Arc::clone(&task.spec), ..service.spec.clone() };
        spec.endpoint.ports.extend(task.ports.iter().cloned());
        spec
    });
    running.chain(service.previous_spec.clone().filter(|_| state.rollout(service.id).is_some()))
}
