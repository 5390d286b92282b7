//! Interprets `network_mode: service:NAME` across the services of a project.

use std::collections::BTreeSet;

use shoal_model::labels::NETWORK_OWNER;

use super::defaults::is_global;
use super::project::{Condition, Context, Draft};
use crate::json::object;

/// Makes each such service depend on the one that has the network. `skipped` has the keys of the
/// services that are defined, but not in `services`.
pub(super) fn resolve(context: &mut Context<'_>, services: &mut [Draft], skipped: &BTreeSet<&str>) {
    for index in 0..services.len() {
        let service = &services[index];
        let Some(key) = owner_key(service) else { continue };
        // An invalid service has an error of its own.
        if skipped.contains(key) && !context.errors.is_empty() {
            continue;
        }

        match owner(services, key).map(|owner| (owner.key.clone(), owner.name.clone())) {
            Ok((key, name)) => {
                let service = &mut services[index];
                service.needs.entry(key).or_insert(Condition::Started);
                object(&mut service.spec, "Labels").insert(NETWORK_OWNER.key.to_owned(), name.into());
            }
            Err(problem) => context.errors.push(service.at_key("network_mode").error(problem)),
        }
    }
}

fn owner_key(service: &Draft) -> Option<&str> {
    service.spec["Labels"].get(NETWORK_OWNER.key)?;
    service.source.get("network_mode")?.as_text()?.strip_prefix("service:")
}

/// Returns the service with the network that `key` has, which can be that of another one.
fn owner<'a>(services: &'a [Draft], mut key: &'a str) -> Result<&'a Draft, String> {
    for _ in services {
        let Some(service) = services.iter().find(|it| it.key == key) else {
            return Err(format!("service {key} is not defined, or not in an active profile"));
        };

        match owner_key(service) {
            Some(next) => key = next,
            None if is_global(&service.spec) => {
                return Err(format!("service {key} is global: use the replicated mode for it"));
            }
            None => return Ok(service),
        }
    }
    Err(format!("service {key} would use its own network: remove its network_mode"))
}
