//! Keeps a deployer's DNS names from diverting the traffic of other stacks.
//!
//! A container resolves the names of all its networks, and prefers them to public ones. A name in a
//! shared network can therefore hide a public domain, or a name in another stack's private network.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use shoal_core::auth::stack_of;
use shoal_core::model::{Network, NetworkId, Service, ServiceSpec, TaskSpec};
use shoal_core::store::State;

use super::specs::{Checked, SLOT_TEMPLATE, Scope, other_assigned_stacks, stack_among};

/// The templates that a hostname in a shared network may contain. A deployer cannot choose their
/// values freely.
const TEMPLATES: [&str; 5] = [SERVICE_TEMPLATE, SLOT_TEMPLATE, "{{.Task.ID}}", "{{.Node.ID}}", NODE_TEMPLATE];
const SERVICE_TEMPLATE: &str = "{{.Service.Name}}";
const NODE_TEMPLATE: &str = "{{.Node.Hostname}}";
/// Stands for the slot in an expanded hostname.
const ANY_SLOT: &str = "*";

/// Checks the names that `spec` has in the networks that other stacks use.
pub(super) fn check(scope: &Scope<'_>, spec: &ServiceSpec) -> Checked {
    let mut names = Namespace::new(scope.state, scope.state.services().map(|service| &service.spec));
    match names.conflicts(&Revision::of(scope.stack, spec, Source::Spec)).first() {
        Some(Conflict { name, network, problem }) => Err(format!(
            "Spec.TaskTemplate.Networks: the name {name:.100} is not allowed in the shared network {network}, \
             because it {problem}"
        )),
        None => Ok(()),
    }
}

/// Rejects `spec` if a deployer of another stack has taken a name that [`check`] would have denied,
/// had `spec` existed first.
pub(super) fn check_not_claimed(state: &State, old: Option<&Service>, spec: &ServiceSpec) -> Checked {
    let stacks = other_assigned_stacks(state, spec);
    let has_same_names = |old: &Service| {
        old.spec.task.networks == spec.task.networks
            && old.spec.task.container.hostname == spec.task.container.hostname
    };
    if stacks.is_empty() || old.is_some_and(has_same_names) {
        return Ok(());
    }
    let specs = || state.services().map(|service| &service.spec);
    let mut before = Namespace::new(state, specs());
    let mut after = Namespace::new(state, specs().filter(|it| it.name != spec.name).chain([spec]));
    for revision in revisions(state, &stacks) {
        let mut new = after.conflicts(&revision);
        if !new.is_empty() {
            new = &new - &before.conflicts(&revision);
        }
        let Some(Conflict { name, network, problem }) = new.first() else { continue };
        let (relation, remedy) = match revision.source {
            Source::Spec => ("has", "remove that service, or choose another name"),
            Source::RollbackTarget => ("can roll back to", "update or remove that service"),
            Source::Task => ("still has a task with", "wait until that task has stopped"),
        };
        return Err(format!(
            "Spec.TaskTemplate.Networks: service {}, which a deployer controls, {relation} the name \
             {name:.100} in network {network}, and that name {problem}: {remedy}",
            revision.service
        ));
    }
    Ok(())
}

/// A version of a deployer's service whose names resolve, or can resolve without another check.
struct Revision<'a> {
    stack: &'a str,
    service: &'a str,
    task: &'a TaskSpec,
    source: Source,
}

#[derive(Clone, Copy, PartialEq)]
enum Source {
    Spec,
    RollbackTarget,
    /// A task that has not stopped yet. Its hostname resolves even if its service has been removed.
    Task,
}

impl<'a> Revision<'a> {
    fn of(stack: &'a str, spec: &'a ServiceSpec, source: Source) -> Self {
        Self { stack, service: &spec.name, task: &spec.task, source }
    }
}

fn revisions<'a>(state: &'a State, stacks: &BTreeSet<&'a str>) -> Vec<Revision<'a>> {
    let mut found = Vec::new();
    for service in state.services() {
        let Some(stack) = stack_of(&service.spec.labels).filter(|it| stacks.contains(it)) else { continue };
        found.push(Revision::of(stack, &service.spec, Source::Spec));
        found.extend(service.previous_spec.iter().map(|it| Revision::of(stack, it, Source::RollbackTarget)));
    }
    let mut seen = BTreeSet::new();
    for task in state.tasks().filter(|it| it.occupies_node() && !it.spec.container.hostname.is_empty()) {
        if seen.insert((task.service_id, Arc::as_ptr(&task.spec)))
            && let Some(stack) = stack_among(state, task, stacks)
        {
            found.push(Revision {
                stack,
                service: &task.service_name,
                task: &task.spec,
                source: Source::Task,
            });
        }
    }
    found
}

/// A name that a deployer may not have in a network.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Conflict<'a> {
    name: &'a str,
    network: &'a str,
    problem: String,
}

/// The names of a set of services.
struct Namespace<'a> {
    state: &'a State,
    services: Vec<&'a ServiceSpec>,
    /// Cached results of [`Reserved::find`], by stack and network.
    reserved: BTreeMap<(&'a str, NetworkId), Option<Reserved<'a>>>,
}

impl<'a> Namespace<'a> {
    fn new(state: &'a State, services: impl Iterator<Item = &'a ServiceSpec>) -> Self {
        Self { state, services: services.collect(), reserved: BTreeMap::new() }
    }

    /// Returns the names of `revision` that could divert the traffic of services outside its stack.
    fn conflicts(&mut self, revision: &Revision<'a>) -> BTreeSet<Conflict<'a>> {
        let mut found = BTreeSet::new();
        for attachment in &revision.task.networks {
            let Some(network) = self.state.network(attachment.network) else { continue };
            let find = || Reserved::find(self.state, &self.services, revision.stack, network);
            let Some(reserved) = self.reserved.entry((revision.stack, network.id)).or_insert_with(find)
            else {
                continue;
            };
            let mut report = |name, problem: Option<String>| {
                found.extend(problem.map(|problem| Conflict { name, network: &network.spec.name, problem }));
            };
            let hostname = revision.task.container.hostname.as_str();
            report(hostname, reserved.hostname_problem(self.state, hostname, revision.service));
            if revision.source != Source::Task {
                for name in attachment.aliases.iter().map(String::as_str).chain([revision.service]) {
                    report(name, reserved.name_problem(name));
                }
            }
        }
        found
    }
}

/// The lowercase names that a stack may not have in one network, with the services that have them.
#[derive(Default)]
struct Reserved<'a> {
    names: BTreeMap<String, &'a str>,
    /// Hostnames that contain [`ANY_SLOT`].
    patterns: BTreeMap<String, &'a str>,
}

impl<'a> Reserved<'a> {
    /// Returns `None` if `network` is private to `stack`.
    fn find(state: &State, services: &[&'a ServiceSpec], stack: &str, network: &Network) -> Option<Self> {
        let foreign = || services.iter().filter(|it| stack_of(&it.labels) != Some(stack));
        let is_own = stack_of(&network.spec.labels) == Some(stack);
        let neighbors: Vec<_> = foreign().filter(|it| networks(it).any(|id| id == network.id)).collect();
        if is_own && neighbors.is_empty() {
            return None;
        }
        // A proxy that joins the networks of several stacks sees `db` in many of them, so it
        // must use full names there.
        let is_guest = |service: &ServiceSpec, id: NetworkId| {
            let owner = state.network(id).and_then(|it| stack_of(&it.spec.labels));
            is_own && owner.is_some() && owner != stack_of(&service.labels)
        };
        let visible: BTreeSet<NetworkId> = neighbors
            .iter()
            .flat_map(|it| networks(it).filter(|id| *id != network.id && !is_guest(it, *id)))
            .collect();
        let mut reserved = Self::default();
        for service in foreign() {
            reserved.add(state, service, network.id, &visible);
        }
        Some(reserved)
    }

    /// Adds the names that `service` has in the `visible` networks, and its full name.
    fn add(
        &mut self,
        state: &State,
        service: &'a ServiceSpec,
        shared: NetworkId,
        visible: &BTreeSet<NetworkId>,
    ) {
        let aliases = |is_wanted: &dyn Fn(NetworkId) -> bool| -> BTreeSet<String> {
            let attachments = service.task.networks.iter().filter(|it| is_wanted(it.network));
            attachments.flat_map(|it| &it.aliases).map(|alias| alias.to_lowercase()).collect()
        };
        self.names.insert(service.name.to_lowercase(), &service.name);
        if !networks(service).any(|id| visible.contains(&id)) {
            return;
        }
        let mut private = aliases(&|id| visible.contains(&id));
        // Many stacks name their containers after the node, so none of them can rely on that name.
        let hostname = &service.task.container.hostname;
        if hostname.replace(' ', "") != NODE_TEMPLATE {
            private.extend(expand(state, hostname, &service.name));
        }
        // Likewise, many stacks have the alias `web` in a proxy's network.
        for name in &private - &aliases(&|id| id == shared) {
            let names = if name.contains(ANY_SLOT) { &mut self.patterns } else { &mut self.names };
            names.insert(name, &service.name);
        }
    }

    fn name_problem(&self, name: &str) -> Option<String> {
        if name.contains('.') {
            return Some("contains a dot".to_owned());
        }
        let name = name.to_lowercase();
        let numbered = || self.patterns.iter().find(|(pattern, _)| matches(pattern, &name)).map(|it| it.1);
        self.names.get(&name).or_else(numbered).map(|other| hides(other))
    }

    fn hostname_problem(&self, state: &State, hostname: &str, service: &str) -> Option<String> {
        let literal = TEMPLATES.iter().fold(hostname.replace(' ', ""), |name, it| name.replace(it, "0"));
        if literal.contains('{') {
            return Some(format!("has a template other than {}", TEMPLATES.join(", ")));
        }
        if literal.contains('.') {
            return Some("contains a dot".to_owned());
        }
        expand(state, hostname, service).iter().find_map(|own| {
            let is_hidden = |(other, _): &(&String, _)| {
                matches(own, &other.replace(ANY_SLOT, "1")) || matches(other, &own.replace(ANY_SLOT, "1"))
            };
            let start = own.split(ANY_SLOT).next().unwrap_or_default();
            let similar = self.names.range(start.to_owned()..).take_while(|it| it.0.starts_with(start));
            similar.chain(&self.patterns).find(is_hidden).map(|(_, other)| hides(other))
        })
    }
}

fn hides(service: &str) -> String {
    format!("would hide another stack's service {service}")
}

fn networks(service: &ServiceSpec) -> impl Iterator<Item = NetworkId> {
    service.task.networks.iter().map(|attachment| attachment.network)
}

/// Returns the lowercase names that a hostname can expand to, with [`ANY_SLOT`] for the slot. IDs
/// are left unexpanded, because they are random.
fn expand(state: &State, hostname: &str, service: &str) -> Vec<String> {
    let name = hostname.replace(' ', "").replace(SERVICE_TEMPLATE, service).replace(SLOT_TEMPLATE, ANY_SLOT);
    let nodes = state.nodes().filter_map(|node| node.description.as_ref());
    if name.is_empty() {
        Vec::new()
    } else if name.contains(NODE_TEMPLATE) {
        nodes.map(|node| name.replace(NODE_TEMPLATE, &node.hostname).to_lowercase()).collect()
    } else {
        vec![name.to_lowercase()]
    }
}

/// Returns whether the expanded hostname `pattern` can be `name`.
fn matches(pattern: &str, name: &str) -> bool {
    match (pattern.split_once(ANY_SLOT), pattern.rsplit_once(ANY_SLOT)) {
        (Some((start, _)), Some((_, end))) => {
            let slot = name.strip_prefix(start).and_then(|rest| rest.strip_suffix(end));
            slot.is_some_and(|slot| slot.starts_with(|first: char| first.is_ascii_digit()))
        }
        _ => pattern == name,
    }
}
