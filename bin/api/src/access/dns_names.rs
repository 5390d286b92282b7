//! Keeps a deployer's DNS names from diverting the traffic of other stacks.
//!
//! A container resolves the names of all its networks, and prefers them to public ones. A name in a
//! shared network can therefore hide a public domain, or a name in another stack's private network.

use std::collections::BTreeSet;

use shoal_core::model::{NetworkAttachment, NetworkId, Service, ServiceSpec};
use shoal_core::store::State;

use super::specs::{Checked, SLOT_TEMPLATE, Scope};

/// The templates that a hostname in a shared network may contain. A deployer cannot choose their
/// values freely.
const TEMPLATES: [&str; 5] = [SERVICE_TEMPLATE, SLOT_TEMPLATE, "{{.Task.ID}}", "{{.Node.ID}}", NODE_TEMPLATE];
const SERVICE_TEMPLATE: &str = "{{.Service.Name}}";
const NODE_TEMPLATE: &str = "{{.Node.Hostname}}";

/// Checks the names that `spec` has in the networks that other stacks use.
pub(super) fn check(scope: &Scope<'_>, spec: &ServiceSpec) -> Checked {
    let foreign: Vec<&Service> =
        scope.state.services().filter(|it| !scope.owns(&it.spec.labels)).map(AsRef::as_ref).collect();
    for NetworkAttachment { network, aliases } in &spec.task.networks {
        let Some(shared) = scope.state.network(*network) else { continue };
        let neighbors = foreign.iter().filter(|it| networks(it).any(|id| id == *network));
        let mut visible: BTreeSet<NetworkId> = neighbors.flat_map(|it| networks(it)).collect();
        if visible.is_empty() && scope.owns(&shared.spec.labels) {
            continue;
        }
        visible.remove(network);
        let hostname = &spec.task.container.hostname;
        for name in aliases.iter().chain([hostname, &spec.name]).filter(|name| !name.is_empty()) {
            let is_same = matcher(scope.state, name, &spec.name);
            if let Some(problem) = conflict(name, &is_same, *network, &visible, &foreign) {
                return Err(format!(
                    "Spec.TaskTemplate.Networks: the name {name:.100} is not allowed in the shared network {}, \
                     because it {problem}",
                    shared.spec.name
                ));
            }
        }
    }
    Ok(())
}

fn networks(service: &Service) -> impl Iterator<Item = NetworkId> {
    service.spec.task.networks.iter().map(|attachment| attachment.network)
}

/// Returns a function that checks whether `name` can expand to another name. IDs are left
/// unexpanded, because they are random.
fn matcher(state: &State, name: &str, service: &str) -> impl Fn(&String) -> bool + use<> {
    let name = name.replace(' ', "").replace(SERVICE_TEMPLATE, service);
    let hostnames = state.nodes().filter_map(|node| node.description.as_ref()).map(|it| it.hostname.as_str());
    let expanded: Vec<String> = match name.contains(NODE_TEMPLATE) {
        true => hostnames.map(|hostname| name.replace(NODE_TEMPLATE, hostname)).collect(),
        false => vec![name],
    };
    let patterns: Vec<String> =
        expanded.iter().map(|name| name.replace(SLOT_TEMPLATE, "*").to_ascii_lowercase()).collect();
    move |other| {
        let other = other.to_ascii_lowercase();
        patterns.iter().any(|pattern| match (pattern.split_once('*'), pattern.rsplit_once('*')) {
            (Some((start, _)), Some((_, end))) => {
                let slot = other.strip_prefix(start).and_then(|rest| rest.strip_suffix(end));
                slot.is_some_and(|slot| slot.starts_with(|first: char| first.is_ascii_digit()))
            }
            _ => *pattern == other,
        })
    }
}

/// `visible` has the other networks of the foreign services in `network`.
fn conflict(
    name: &str,
    is_same: &impl Fn(&String) -> bool,
    network: NetworkId,
    visible: &BTreeSet<NetworkId>,
    foreign: &[&Service],
) -> Option<String> {
    let literal = TEMPLATES.iter().fold(name.replace(' ', ""), |name, template| name.replace(template, "0"));
    if literal.contains('{') {
        return Some(format!("has a template other than {}", TEMPLATES.join(", ")));
    }
    if literal.contains('.') {
        return Some("contains a dot".to_owned());
    }
    let has_alias_in = |service: &Service, is_wanted: &dyn Fn(NetworkId) -> bool| {
        service.spec.task.networks.iter().any(|it| is_wanted(it.network) && it.aliases.iter().any(is_same))
    };
    // Many stacks have the alias `web` in a proxy's network, so none of them can rely on it there.
    let is_hidden = |service: &Service| {
        let hostname = &service.spec.task.container.hostname;
        let has_hostname =
            !hostname.contains('{') && is_same(hostname) && networks(service).any(|id| visible.contains(&id));
        (has_hostname || has_alias_in(service, &|id| visible.contains(&id)))
            && !has_alias_in(service, &|id| id == network)
    };
    let other = foreign.iter().find(|service| is_same(&service.spec.name) || is_hidden(service))?;
    Some(format!("would hide another stack's service {}", other.spec.name))
}
