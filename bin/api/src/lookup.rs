//! Finds objects by the IDs, names and ID prefixes that clients send.

use std::sync::Arc;

use shoal_model::{Network, Service};
use shoal_state::store::State;

use crate::http::error::HttpError;

/// Finds a cluster network by ID, name or ID prefix.
///
/// # Errors
/// 404 if nothing matches, 400 if `wanted` is ambiguous.
pub(crate) fn network(state: &State, wanted: &str) -> Result<Arc<Network>, HttpError> {
    pick("network", wanted, state.networks(), |n| n.id.to_string(), |n| n.spec.name == wanted).cloned()
}

/// Finds the service in which a command runs, by its name or full ID. An ID prefix could turn a typo
/// into a command in another service.
///
/// # Errors
/// 404 if nothing matches.
pub(crate) fn exact_service<'a>(state: &'a State, wanted: &str) -> Result<&'a Arc<Service>, HttpError> {
    let found =
        state.regular_services().find(|it| it.spec.name == wanted || Some(it.id) == wanted.parse().ok());
    found.ok_or_else(|| HttpError::not_found(format!("service {wanted} not found")))
}

/// Finds an object by full ID, then by name, then by unique ID prefix.
pub(crate) fn pick<T>(
    kind: &str,
    wanted: &str,
    objects: impl Iterator<Item = T>,
    id: impl Fn(&T) -> String,
    is_named: impl Fn(&T) -> bool,
) -> Result<T, HttpError> {
    let missing = || HttpError::not_found(format!("{kind} {wanted} not found"));
    if wanted.is_empty() {
        return Err(missing());
    }
    let (mut named, mut prefixed) = (Vec::new(), Vec::new());
    for object in objects {
        let id = id(&object);
        if id == wanted {
            return Ok(object);
        }
        if is_named(&object) {
            named.push(object);
        } else if id.starts_with(wanted) {
            prefixed.push(object);
        }
    }
    let mut found = if named.is_empty() { prefixed } else { named };
    match (found.pop(), found.len()) {
        (Some(one), 0) => Ok(one),
        (None, _) => Err(missing()),
        (Some(_), more) => Err(HttpError::invalid(format!(
            "{kind} {wanted} is ambiguous ({} matches found): use the full ID",
            more + 1
        ))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn picked(wanted: &str) -> Result<&'static str, String> {
        let objects = [("abc1", "web"), ("abd2", "db"), ("ab", "twin"), ("x9", "twin"), ("db9", "cache")];
        pick("service", wanted, objects.into_iter(), |o| o.0.to_owned(), |o| o.1 == wanted)
            .map(|o| o.0)
            .map_err(|e| e.message)
    }

    #[test]
    fn object_is_found_by_id_then_name_then_prefix() {
        assert_eq!(picked("ab"), Ok("ab"));
        assert_eq!(picked("db"), Ok("abd2"));
        assert_eq!(picked("abc"), Ok("abc1"));
        assert_eq!(picked("db9"), Ok("db9"));
        assert_eq!(picked("nope"), Err("service nope not found".into()));
        assert!(picked("a").unwrap_err().contains("ambiguous (3 matches found)"));
        assert!(picked("twin").unwrap_err().contains("ambiguous (2 matches found)"));
        assert!(picked("").is_err());
    }
}
