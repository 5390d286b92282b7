//! Keeps a deployer's DNS names from diverting the traffic of other stacks.
//!
//! A container resolves the names of all its networks, and prefers them to public ones. A name in a
//! shared network can therefore hide a public domain, or a name in another stack's private network.

use std::collections::BTreeSet;

use shoal_core::auth::stack_of;
use shoal_core::model::{NetworkAttachment, NetworkId, Service, ServiceSpec};
use shoal_core::store::State;

use super::specs::{Checked, SLOT_TEMPLATE, Scope, assigned_stacks};

/// The templates that a hostname in a shared network may contain. A deployer cannot choose their
/// values freely.
const TEMPLATES: [&str; 5] = [SERVICE_TEMPLATE, SLOT_TEMPLATE, "{{.Task.ID}}", "{{.Node.ID}}", NODE_TEMPLATE];
const SERVICE_TEMPLATE: &str = "{{.Service.Name}}";
const NODE_TEMPLATE: &str = "{{.Node.Hostname}}";

/// Checks the names that `spec` has in the networks that other stacks use.
pub(super) fn check(scope: &Scope<'_>, spec: &ServiceSpec) -> Checked {
    let services: Vec<&ServiceSpec> = scope.state.services().map(|service| &service.spec).collect();
    match conflicts(scope.state, spec, &services).first() {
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
    let assigned: BTreeSet<&str> = assigned_stacks(state).collect();
    let has_same_names = |old: &Service| {
        old.spec.task.networks == spec.task.networks
            && old.spec.task.container.hostname == spec.task.container.hostname
    };
    if assigned.is_empty() || old.is_some_and(has_same_names) {
        return Ok(());
    }
    let before: Vec<&ServiceSpec> = state.services().map(|service| &service.spec).collect();
    let after: Vec<_> = before.iter().copied().filter(|it| it.name != spec.name).chain([spec]).collect();
    let is_other = |stack: &str| assigned.contains(stack) && stack_of(&spec.labels) != Some(stack);
    for other in state.services().filter(|it| stack_of(&it.spec.labels).is_some_and(is_other)) {
        let target = other.previous_spec.iter().map(|target| (target, "can roll back to"));
        for (revision, relation) in [(&other.spec, "has")].into_iter().chain(target) {
            let mut new = conflicts(state, revision, &after);
            if !new.is_empty() {
                let known = conflicts(state, revision, &before);
                new.retain(|conflict| !known.contains(conflict));
            }
            if let Some(Conflict { name, network, problem }) = new.first() {
                return Err(format!(
                    "Spec.TaskTemplate.Networks: service {}, which a deployer controls, {relation} the name \
                     {name:.100} in network {network}, and that name {problem}: rename or remove one of the \
                     services",
                    other.spec.name
                ));
            }
        }
    }
    Ok(())
}

/// A name that a deployer may not have in a network.
#[derive(PartialEq)]
struct Conflict<'a> {
    name: &'a str,
    network: &'a str,
    problem: String,
}

/// Returns the names of `spec` that could divert the traffic of those `services` that are outside
/// its stack.
fn conflicts<'a>(state: &'a State, spec: &'a ServiceSpec, services: &[&ServiceSpec]) -> Vec<Conflict<'a>> {
    let stack = stack_of(&spec.labels);
    let foreign: Vec<_> = services.iter().copied().filter(|it| stack_of(&it.labels) != stack).collect();
    let mut found = Vec::new();
    for NetworkAttachment { network, aliases } in &spec.task.networks {
        let Some(shared) = state.network(*network) else { continue };
        let neighbors = foreign.iter().filter(|it| networks(it).any(|id| id == *network));
        let mut visible: BTreeSet<NetworkId> = neighbors.flat_map(|it| networks(it)).collect();
        if visible.is_empty() && stack_of(&shared.spec.labels) == stack {
            continue;
        }
        visible.remove(network);
        let hostname = &spec.task.container.hostname;
        for name in aliases.iter().chain([hostname, &spec.name]).filter(|name| !name.is_empty()) {
            let problem = problem(state, (name, &spec.name), *network, &visible, &foreign);
            found.extend(problem.map(|problem| Conflict { name, network: &shared.spec.name, problem }));
        }
    }
    found
}

fn networks(service: &ServiceSpec) -> impl Iterator<Item = NetworkId> {
    service.task.networks.iter().map(|attachment| attachment.network)
}

/// The lowercase names that a name can expand to, with `*` for the slot. IDs are left unexpanded,
/// because they are random.
struct Expansions(Vec<String>);

impl Expansions {
    fn of(state: &State, name: &str, service: &str) -> Self {
        let name = name.replace(' ', "").replace(SERVICE_TEMPLATE, service).replace(SLOT_TEMPLATE, "*");
        let nodes = state.nodes().filter_map(|node| node.description.as_ref());
        Self(match name.contains(NODE_TEMPLATE) {
            true => nodes.map(|node| name.replace(NODE_TEMPLATE, &node.hostname).to_lowercase()).collect(),
            false => vec![name.to_lowercase()],
        })
    }

    fn contains(&self, other: &str) -> bool {
        let other = other.to_lowercase();
        self.0.iter().any(|pattern| match (pattern.split_once('*'), pattern.rsplit_once('*')) {
            (Some((start, _)), Some((_, end))) => {
                let slot = other.strip_prefix(start).and_then(|rest| rest.strip_suffix(end));
                slot.is_some_and(|slot| slot.starts_with(|first: char| first.is_ascii_digit()))
            }
            _ => *pattern == other,
        })
    }

    /// Returns whether either contains an example of the other.
    fn overlaps(&self, other: &Self) -> bool {
        let has_example =
            |all: &Self, of: &Self| of.0.first().is_some_and(|it| all.contains(&it.replace('*', "1")));
        has_example(self, other) || has_example(other, self)
    }
}

/// `visible` has the other networks of the foreign services in `network`.
fn problem(
    state: &State,
    (name, service): (&str, &str),
    network: NetworkId,
    visible: &BTreeSet<NetworkId>,
    foreign: &[&ServiceSpec],
) -> Option<String> {
    let literal = TEMPLATES.iter().fold(name.replace(' ', ""), |name, template| name.replace(template, "0"));
    if literal.contains('{') {
        return Some(format!("has a template other than {}", TEMPLATES.join(", ")));
    }
    if literal.contains('.') {
        return Some("contains a dot".to_owned());
    }
    let names = Expansions::of(state, name, service);
    let has_alias_in = |service: &ServiceSpec, is_wanted: &dyn Fn(NetworkId) -> bool| {
        let attachments = service.task.networks.iter().filter(|it| is_wanted(it.network));
        attachments.flat_map(|it| &it.aliases).any(|alias| names.contains(alias))
    };
    // Many stacks name their containers after the node, so none of them can rely on that name.
    let has_hostname = |service: &ServiceSpec| {
        let hostname = &service.task.container.hostname;
        !["", NODE_TEMPLATE].contains(&hostname.replace(' ', "").as_str())
            && networks(service).any(|id| visible.contains(&id))
            && names.overlaps(&Expansions::of(state, hostname, &service.name))
    };
    // Likewise, many stacks have the alias `web` in a proxy's network.
    let is_hidden = |service: &ServiceSpec| {
        (has_hostname(service) || has_alias_in(service, &|id| visible.contains(&id)))
            && !has_alias_in(service, &|id| id == network)
    };
    let other = foreign.iter().find(|service| names.contains(&service.name) || is_hidden(service))?;
    Some(format!("would hide another stack's service {}", other.name))
}
