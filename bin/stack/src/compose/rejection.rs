//! Traces the node's rejection of a service spec back to a line of the stack file.

use shoal_api_types::{Mount, terms};
use shoal_model::labels::{NETWORK_OWNER, STATIC_ADDRESSES};

use super::error::ComposeError;
use super::fields::At;
use super::merge::compose_subject;
use super::project::Service;
use super::tree::Data;

/// Compose lists whose items have the same order in the file and in the spec.
const ORDER_PRESERVING_KEYS: [&str; 2] = ["deploy.placement.constraints", "dns"];
/// Labels, and the keys of a Compose service that they stand for.
const CONVERTED_KEYS: [(&str, &str); 2] =
    [(NETWORK_OWNER.key, "network_mode"), (STATIC_ADDRESSES.key, "networks")];

impl Service {
    /// Converts an API error message into an error with the file, line and key that caused it.
    pub(crate) fn rejection(&self, message: &str) -> ComposeError {
        self.rejection_in(self.spec.mounts(), message)
    }
}

impl<Spec> Service<Spec> {
    /// Implements [`Service::rejection`] for a spec with these mounts.
    pub(super) fn rejection_in(&self, mounts: &[Mount], message: &str) -> ComposeError {
        let (field, problem) = terms::split_field(message).unwrap_or_default();
        if field == "DependsOn" {
            return self.at_key("depends_on").error(problem);
        }
        let label = field.strip_prefix("Spec.Labels.");
        let converted =
            CONVERTED_KEYS.iter().find(|(it, key)| label == Some(it) && self.source.get(key).is_some());
        if let Some((_, key)) = converted {
            return self.at_key(key).error(problem);
        }
        if let Some(rest) = field.strip_prefix("PreStart") {
            let steps = self.at_key("pre_start");
            let index = rest.split('.').nth(1).and_then(|index| index.parse::<usize>().ok());
            let step = index.and_then(|index| steps.items().ok()?.into_iter().nth(index));
            return step.unwrap_or(steps).error(terms::reword(problem));
        }

        if field.is_empty() {
            // Port conflicts have Swarm's message, which names no field.
            let key = if message.contains("port '") { "ports" } else { "" };
            return descend(self.at(), key).0.error(terms::reword(message));
        }

        let key = terms::key(field);
        let (at, rest) = descend(self.at(), &key);
        let found = key.strip_suffix(rest).unwrap_or_default().trim_end_matches('.');
        let index = field.split('.').find_map(|index| index.parse::<usize>().ok());

        match index.and_then(|index| item(&at, found, index, mounts)) {
            Some(item) => item.error(problem),
            None if rest.is_empty() => at.error(problem),
            None => at.error(format!("{rest}: {problem}")),
        }
    }
}

/// Returns the item of the list at `keys` that has `index` in the spec.
fn item<'a>(list: &At<'a>, keys: &str, index: usize, mounts: &[Mount]) -> Option<At<'a>> {
    let mut items = list.items().ok()?.into_iter();
    if keys != "volumes" {
        return items.nth(index).filter(|_| ORDER_PRESERVING_KEYS.contains(&keys));
    }

    // Project mounts are added to the spec later, so the order differs.
    let target = mounts.get(index)?.target();
    items.rfind(|item| compose_subject(item.node, keys) == target.trim_end_matches('/'))
}

/// Follows `path` as far as the file has it, and returns the remainder.
fn descend<'a, 'p>(at: At<'a>, path: &'p str) -> (At<'a>, &'p str) {
    let node = at.node;
    let Data::Map(entries) = &node.data else { return (at, path) };

    // The key of a label contains dots.
    let found =
        [(path, ""), path.split_once('.').unwrap_or((path, ""))].into_iter().find_map(|(key, rest)| {
            let entry = entries.iter().find(|entry| entry.key == key)?;
            Some((At::new(format!("{}.{key}", at.path), &entry.value), rest))
        });
    found.map_or((at, path), |(child, rest)| descend(child, rest))
}
