//! Keeps a deployer's DNS names from diverting the traffic of other stacks.
//!
//! A container resolves the names of all its networks, and prefers them to public ones. A name in a
//! shared network can therefore hide a public domain, or a name in another stack's private network.
//!
//! In a network that its stack does not own, a deployer may only use names with the stack's prefix,
//! because the cluster does not know every name that others rely on. In any network that others
//! have joined, its names must also differ from the names that the cluster does know.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use shoal_model::labels::stack_of;
use shoal_model::{Attachment, Network, NetworkId, Service, ServiceSpec, TaskSpec};

use super::stacks::{
    assigned_stacks, has_prefix, is_in, may_run, nested_stacks, other_assigned_stacks, stack_among,
};
use crate::store::State;

/// The template for a task's slot number.
pub const SLOT_TEMPLATE: &str = "{{.Task.Slot}}";
/// The templates that a hostname in a shared network may contain. A deployer cannot choose their
/// values freely.
const TEMPLATES: [&str; 5] = [SERVICE_TEMPLATE, SLOT_TEMPLATE, "{{.Task.ID}}", "{{.Node.ID}}", NODE_TEMPLATE];
const SERVICE_TEMPLATE: &str = "{{.Service.Name}}";
const NODE_TEMPLATE: &str = "{{.Node.Hostname}}";
/// Stands for the slot in an expanded hostname.
const ANY_SLOT: &str = "*";

/// Checks the names that `spec`, a service of `stack`, has in the networks that others use.
///
/// # Errors
/// Returns the field, the name and the reason why a deployer may not have it.
pub fn check(state: &State, stack: &str, spec: &ServiceSpec) -> Result<(), String> {
    let conflicts = Namespace::new(state, None).conflicts(&Revision::of(stack, spec, Source::Spec));
    match conflicts.into_iter().next().or_else(|| without_prefix(state, stack, spec)) {
        Some(Conflict { name, network, problem }) => Err(format!(
            "Spec.TaskTemplate.Networks: the name {name:.100} is not allowed in the shared network {network}, \
             because it {problem}"
        )),
        None => Ok(()),
    }
}

/// Returns the first alias or hostname in a network outside the stack that lacks the stack's prefix,
/// or has that of a nested stack.
fn without_prefix<'a>(state: &'a State, stack: &str, spec: &'a ServiceSpec) -> Option<Conflict<'a>> {
    let nested: BTreeSet<_> = nested_stacks(state, stack).collect();
    shared_names(state, stack, &spec.task).find_map(|(name, network)| {
        // Aliases are not templates, but one with braces has already been denied.
        let is_service = name.replace(' ', "").starts_with(SERVICE_TEMPLATE);
        let problem = if is_in(name, stack) || is_service {
            let other = nested.iter().find(|other| may_have_prefix(state, name, &spec.name, other))?;
            format!("can belong to the stack {other}")
        } else {
            format!("does not start with {stack}_")
        };
        Some(Conflict { name, network: &network.spec.name, problem })
    })
}

/// Returns the aliases and the hostname that a task has in networks outside `stack`.
pub fn shared_names<'a>(
    state: &'a State,
    stack: &str,
    task: &'a TaskSpec,
) -> impl Iterator<Item = (&'a str, &'a Network)> {
    let hostname = Some(task.container.hostname.as_str()).filter(|it| !it.is_empty());
    let networks = task.networks.iter().filter_map(|it| Some((&it.aliases, &**state.network(it.network)?)));
    networks.filter(move |(_, network)| stack_of(&network.spec.labels) != Some(stack)).flat_map(
        move |(aliases, network)| {
            aliases.iter().map(String::as_str).chain(hostname).map(move |it| (it, network))
        },
    )
}

/// Returns whether an alias or hostname of `service` can expand to a name with the prefix of `stack`.
#[must_use]
pub fn may_have_prefix(state: &State, name: &str, service: &str, stack: &str) -> bool {
    let lowercase = stack.to_lowercase();
    expand(state, name, service).iter().any(|name| {
        let slot = name.split_once(ANY_SLOT).and_then(|(start, _)| lowercase.strip_prefix(start));
        has_prefix(name, stack) || slot.is_some_and(|rest| rest.starts_with(|it: char| it.is_ascii_digit()))
    })
}

/// Rejects `spec` if a deployer of another stack has taken a name that [`check`] would have denied,
/// had `spec` existed first.
///
/// # Errors
/// Returns the field, the deployer's service and the name.
pub fn check_not_claimed(state: &State, old: Option<&Service>, spec: &ServiceSpec) -> Result<(), String> {
    let stacks = other_assigned_stacks(state, spec);
    let has_same_names = |old: &Service| {
        old.spec.task.networks == spec.task.networks
            && old.spec.task.container.hostname == spec.task.container.hostname
    };
    if stacks.is_empty() || old.is_some_and(has_same_names) {
        return Ok(());
    }
    check_change(&stacks, Namespace::new(state, None), Namespace::new(state, Some(spec)))
        .map_err(|problem| format!("Spec.TaskTemplate.Networks: {problem}"))
}

/// Like [`check_not_claimed`], for a change to the networks or names of standalone containers.
pub fn check_containers(before: &State, after: &State) -> Result<(), String> {
    check_change(
        &assigned_stacks(before).collect(),
        Namespace::new(before, None),
        Namespace::new(after, None),
    )
}

/// Rejects a change after which a name of one of `stacks` has a new conflict.
fn check_change<'a>(
    stacks: &BTreeSet<&'a str>,
    mut before: Namespace<'a>,
    mut after: Namespace<'a>,
) -> Result<(), String> {
    for revision in revisions(before.state, stacks) {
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
            "service {}, which a deployer controls, {relation} the name {name:.100} in network {network}, \
             and that name {problem}: {remedy}",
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
    for task in state.tasks().filter(|it| may_run(state, it) && !it.spec.container.hostname.is_empty()) {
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

/// A service or a standalone container.
struct Member<'a> {
    name: &'a str,
    /// `None` for a container.
    spec: Option<&'a ServiceSpec>,
    /// Its networks, each with the aliases there.
    networks: Vec<(NetworkId, &'a [String])>,
}

impl<'a> Member<'a> {
    fn service(spec: &'a ServiceSpec) -> Self {
        let networks = spec.task.networks.iter().map(|it| (it.network, &it.aliases[..])).collect();
        Self { name: &spec.name, spec: Some(spec), networks }
    }

    fn container(attachment: &'a Attachment) -> Self {
        let networks = attachment.networks.iter().map(|it| (it.network.id, &it.aliases[..])).collect();
        Self { name: &attachment.name, spec: None, networks }
    }

    fn stack(&self) -> Option<&'a str> {
        stack_of(&self.spec?.labels)
    }

    fn network_ids(&self) -> impl Iterator<Item = NetworkId> {
        self.networks.iter().map(|(id, _)| *id)
    }

    /// Returns the lowercase aliases in the `visible` networks.
    fn aliases(&self, visible: &BTreeSet<NetworkId>) -> BTreeSet<String> {
        let selected = self.networks.iter().filter(|(id, _)| visible.contains(id));
        selected.flat_map(|(_, aliases)| *aliases).map(|alias| alias.to_lowercase()).collect()
    }

    /// Describes the problem with a name that this member has.
    fn hidden(&self) -> String {
        match self.spec {
            Some(_) => format!("would hide another stack's service {}", self.name),
            None => "would hide a standalone container".to_owned(),
        }
    }
}

/// The names of all services and standalone containers.
struct Namespace<'a> {
    state: &'a State,
    members: Vec<Member<'a>>,
    /// Cached results of [`Reserved::find`], by stack and network.
    reserved: BTreeMap<(&'a str, NetworkId), Option<Reserved>>,
}

impl<'a> Namespace<'a> {
    /// Includes the rollback targets, which can be restored without a check, and the spec `added`.
    fn new(state: &'a State, added: Option<&'a ServiceSpec>) -> Self {
        let specs = state.services().flat_map(|it| it.specs()).chain(added);
        let containers = state.attachments().map(|attachment| Member::container(attachment));
        Self {
            state,
            members: specs.map(Member::service).chain(containers).collect(),
            reserved: BTreeMap::new(),
        }
    }

    /// Returns the names of `revision` that could divert the traffic of services outside its stack.
    fn conflicts(&mut self, revision: &Revision<'a>) -> BTreeSet<Conflict<'a>> {
        let mut found = BTreeSet::new();
        for attachment in &revision.task.networks {
            let Some(network) = self.state.network(attachment.network) else { continue };
            let find = || Reserved::find(self.state, &self.members, revision.stack, network);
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

/// The lowercase names that a stack may not have in one network, each with the reason.
#[derive(Default)]
struct Reserved {
    names: BTreeMap<String, String>,
    /// Hostnames that contain [`ANY_SLOT`].
    patterns: BTreeMap<String, String>,
}

impl Reserved {
    /// Returns `None` if `network` is private to `stack`.
    fn find(state: &State, members: &[Member<'_>], stack: &str, network: &Network) -> Option<Self> {
        let foreign = || members.iter().filter(|it| it.stack() != Some(stack));
        let is_own = stack_of(&network.spec.labels) == Some(stack);
        let neighbors: Vec<_> = foreign().filter(|it| it.network_ids().any(|id| id == network.id)).collect();
        if is_own && neighbors.is_empty() {
            return None;
        }
        // A proxy that joins the networks of several stacks sees `db` in many of them, so it
        // must use full names there.
        let is_guest = |member: &Member<'_>, id: NetworkId| {
            let owner = state.network(id).and_then(|it| stack_of(&it.spec.labels));
            is_own && owner.is_some() && owner != member.stack()
        };
        let visible: BTreeSet<NetworkId> = neighbors
            .iter()
            .flat_map(|it| it.network_ids().filter(|id| !is_guest(it, *id)))
            .chain([network.id])
            .collect();
        let mut reserved = Self::default();
        for member in foreign() {
            match member.spec {
                Some(spec) => reserved.add_service(state, member, spec, &visible),
                None => reserved.add_container(member, &visible),
            }
        }
        // Every name also resolves with the network's name as a suffix.
        let suffix = format!(".{}", network.spec.name.to_lowercase());
        let short = |(name, problem): (&String, &String)| {
            Some((name.strip_suffix(&suffix)?.to_owned(), problem.clone()))
        };
        let short: Vec<_> = reserved.names.iter().filter_map(short).collect();
        reserved.names.extend(short);
        reserved.names.insert("tasks".to_owned(), format!("would hide tasks{suffix}"));
        Some(reserved)
    }

    /// Adds the names that a service has in the `visible` networks, and its full name.
    fn add_service(
        &mut self,
        state: &State,
        member: &Member<'_>,
        spec: &ServiceSpec,
        visible: &BTreeSet<NetworkId>,
    ) {
        self.names.insert(member.name.to_lowercase(), member.hidden());
        if !member.network_ids().any(|id| visible.contains(&id)) {
            return;
        }
        let mut names = member.aliases(visible);
        // Many stacks name their containers after the node, so none of them can rely on that name.
        let hostname = &spec.task.container.hostname;
        if hostname.replace(' ', "") != NODE_TEMPLATE {
            names.extend(expand(state, hostname, member.name));
        }
        for name in names {
            let reserved = if name.contains(ANY_SLOT) { &mut self.patterns } else { &mut self.names };
            reserved.insert(name, member.hidden());
        }
    }

    /// Adds the names that a container has in the `visible` networks.
    fn add_container(&mut self, member: &Member<'_>, visible: &BTreeSet<NetworkId>) {
        if member.network_ids().any(|id| visible.contains(&id)) {
            for name in member.aliases(visible).into_iter().chain([member.name.to_lowercase()]) {
                self.names.entry(name).or_insert_with(|| member.hidden());
            }
        }
    }

    fn name_problem(&self, name: &str) -> Option<String> {
        let lowercase = name.to_lowercase();
        let numbered = || self.patterns.iter().find(|(it, _)| matches(it, &lowercase)).map(|it| it.1);
        syntax_problem(name).or_else(|| self.names.get(&lowercase).or_else(numbered).cloned())
    }

    fn hostname_problem(&self, state: &State, hostname: &str, service: &str) -> Option<String> {
        let literal = TEMPLATES.iter().fold(hostname.replace(' ', ""), |name, it| name.replace(it, "0"));
        if literal.contains('{') {
            return Some(format!("has a template other than {}", TEMPLATES.join(", ")));
        }
        if let Some(problem) = syntax_problem(&literal) {
            return Some(problem);
        }
        expand(state, hostname, service).iter().find_map(|own| {
            let is_hidden = |(other, _): &(&String, _)| {
                matches(own, &other.replace(ANY_SLOT, "1")) || matches(other, &own.replace(ANY_SLOT, "1"))
            };
            let start = own.split(ANY_SLOT).next().unwrap_or_default();
            let similar = self.names.range(start.to_owned()..).take_while(|it| it.0.starts_with(start));
            similar.chain(&self.patterns).find(is_hidden).map(|(_, problem)| problem.clone())
        })
    }
}

/// Resolvers differ in how they fold the case of other characters. For example, the engine treats
/// U+0130 as `i`.
fn syntax_problem(name: &str) -> Option<String> {
    match name.chars().find(|it| !it.is_ascii_alphanumeric() && !matches!(it, '_' | '-'))? {
        '.' => Some("contains a dot".to_owned()),
        _ => Some("has characters other than ASCII letters, digits, _ and -".to_owned()),
    }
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
