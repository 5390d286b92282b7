//! Keeps a deployer's DNS names from diverting the traffic of other stacks.
//!
//! A container resolves the names of all its networks, and prefers them to public ones. A name in a
//! shared network can therefore hide a public domain, or a name in another stack's private network.

use std::collections::BTreeSet;

use shoal_core::model::{NetworkAttachment, NetworkId, Service, ServiceSpec};

use super::specs::{Checked, Scope};

/// The templates that a hostname in a shared network may contain. A deployer cannot choose their
/// values freely.
const TEMPLATES: [&str; 5] =
    ["{{.Service.Name}}", "{{.Task.Slot}}", "{{.Task.ID}}", "{{.Node.ID}}", "{{.Node.Hostname}}"];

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
        for name in aliases.iter().chain([hostname, &spec.name]) {
            if let Some(problem) = conflict(name, *network, &visible, &foreign) {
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

/// `visible` has the other networks of the foreign services in `network`.
fn conflict(
    name: &str,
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
    let is_same = |other: &String| other.eq_ignore_ascii_case(name);
    let has_alias_in = |service: &Service, is_wanted: &dyn Fn(NetworkId) -> bool| {
        service.spec.task.networks.iter().any(|it| is_wanted(it.network) && it.aliases.iter().any(is_same))
    };
    // Many stacks have the alias `web` in a proxy's network, so none of them can rely on it there.
    let is_hidden = |service: &Service| {
        has_alias_in(service, &|id| visible.contains(&id)) && !has_alias_in(service, &|id| id == network)
    };
    let other = foreign.iter().find(|service| is_same(&service.spec.name) || is_hidden(service))?;
    Some(format!("would hide another stack's service {}", other.spec.name))
}
