//! Turns the names under which Compose's containers find each other into network aliases.

use std::collections::BTreeSet;

use serde_json::Value;

use super::error::{ComposeError, Result};
use super::fields::At;
use super::project::{Condition, Context, Draft};
use super::unsupported;
use crate::json::{edit_list, items, text};

const NETWORKS: &str = "TaskTemplate/Networks";
const DNS_LABEL_BYTES_MAX: usize = 63;

/// Adds aliases for container names and `links`. A link is also a dependency. `skipped` has the keys
/// of the services that are defined, but not in `services`.
pub(super) fn resolve(context: &mut Context<'_>, services: &mut [Draft], skipped: &BTreeSet<&str>) {
    for service in services.iter_mut() {
        let name = container_name(context.stack, service);
        if name.split('.').all(|label| label.len() <= DNS_LABEL_BYTES_MAX) {
            let networks = networks(service);
            add_alias(service, &name, &networks);
        }
    }

    for index in 0..services.len() {
        context.errors.extend(add_links(services, index, skipped));
    }
}

/// Returns the name that Compose gives to the service's first container.
pub(super) fn container_name(stack: &str, service: &Draft) -> String {
    let explicit = service.source.get("container_name").and_then(|node| node.as_text());
    explicit
        .filter(|name| !name.is_empty())
        .map_or_else(|| format!("{stack}-{}-1", service.key), str::to_owned)
}

fn add_links(services: &mut [Draft], from: usize, skipped: &BTreeSet<&str>) -> Vec<ComposeError> {
    let Some(links) = services[from].source.get("links").cloned() else { return Vec::new() };
    match At::new(services[from].location("links").path, &links).items() {
        Ok(links) => links.iter().filter_map(|at| add_link(services, from, at, skipped).err()).collect(),
        Err(error) => vec![error],
    }
}

fn add_link(services: &mut [Draft], from: usize, at: &At<'_>, skipped: &BTreeSet<&str>) -> Result<()> {
    let link = at.text()?;
    let (key, alias) = link.split_once(':').unwrap_or((link, link));
    if skipped.contains(key) {
        return Ok(());
    }
    let to = services.iter().position(|service| service.key == key);
    let to = to.ok_or_else(|| at.error(format!("service {key} is not defined")))?;

    // Compose connects such containers only on the default bridge, which does not span nodes.
    let shared = &networks(&services[from]) & &networks(&services[to]);
    if attachments(&services[from]).iter().any(|it| it["Target"] == "bridge") {
        return Err(at.error(unsupported::problem("remove network_mode from both services")));
    }

    // Only one container sees a link, but the whole network sees an alias.
    let is_rival = |other: &&Draft| other.key != key && has_alias(other, alias, &shared);
    if let Some(other) = services.iter().find(is_rival).filter(|_| alias != key) {
        let problem =
            format!("{alias} is also a name of service {}: use another alias or network", other.key);
        return Err(at.error(problem));
    }

    add_alias(&mut services[to], alias, &shared);
    services[from].needs.entry(key.to_owned()).or_insert(Condition::Started);
    Ok(())
}

fn attachments(service: &Draft) -> &[Value] {
    items(&service.spec["TaskTemplate"]["Networks"])
}

/// Returns the service's networks that have DNS names.
fn networks(service: &Draft) -> BTreeSet<String> {
    let named = attachments(service).iter().filter(|it| it.get("Aliases").is_some());
    named.map(|it| text(it, "/Target").to_owned()).collect()
}

fn has_alias(service: &Draft, alias: &str, networks: &BTreeSet<String>) -> bool {
    let attachments = attachments(service).iter().filter(|it| networks.contains(text(it, "/Target")));
    attachments.flat_map(|it| items(&it["Aliases"])).any(|known| known == alias)
}

fn add_alias(service: &mut Draft, alias: &str, networks: &BTreeSet<String>) {
    edit_list(&mut service.spec, NETWORKS, |attachments| {
        for attachment in attachments.iter_mut().filter(|it| networks.contains(text(it, "/Target"))) {
            if !items(&attachment["Aliases"]).iter().any(|known| known == alias) {
                edit_list(attachment, "Aliases", |aliases| aliases.push(alias.into()));
            }
        }
    });
}
