//! Checks labels against the registry, and suggests corrections for unknown keys.

use super::registry::{RESERVED_PREFIXES, SYNONYMS};
use super::{CONSUL_HOST, DOMAIN_ALIASES, Entry, GRANTS, LABEL_PREFIX, LabelError, Labels, REGISTRY, Scope};
use crate::objects::{NetworkSpec, ServiceSpec};

/// Maximum number of edits by which a typo differs from the intended key.
const TYPO_EDITS_MAX: usize = 2;

/// Validates the labels of a node.
///
/// # Errors
/// Returns an error if a value is invalid, or a key looks like a setting but would have no effect.
pub fn validate_node(labels: &Labels) -> Result<(), LabelError> {
    validate(Scope::Node, labels)
}

/// Validates the labels of the cluster that differ from `before`. A value that another version
/// accepted must not block other changes.
///
/// # Errors
/// Returns an error if a value is invalid, or a key looks like a setting but would have no effect.
pub fn validate_cluster(labels: &Labels, before: &Labels) -> Result<(), LabelError> {
    validate(Scope::Cluster, labels.iter().filter(|(key, value)| before.get(*key) != Some(*value)))
}

/// Validates the labels of a new network.
///
/// # Errors
/// Returns an error if a value is invalid, or a key looks like a setting but would have no effect.
pub fn validate_network(labels: &Labels) -> Result<(), LabelError> {
    validate(Scope::Network, labels)?;
    if CONSUL_HOST.is_set(labels) && GRANTS.stored(labels).is_none_or(|grants| grants.0.is_empty()) {
        return Err(CONSUL_HOST.error(format!("has no effect without grants: also set {}", GRANTS.key)));
    }
    Ok(())
}

/// Validates the labels of a cluster container.
///
/// # Errors
/// Returns an error if a value is invalid, or a key looks like a setting but would have no effect.
pub fn validate_cluster_container(labels: &Labels) -> Result<(), LabelError> {
    validate(Scope::ClusterContainer, labels)
}

/// Returns a warning for a `shoal.*` container label that has no effect. It is not an error,
/// because Swarm accepts any label and an existing service may already have it.
#[must_use]
pub fn container_label_warning(spec: &ServiceSpec) -> Option<String> {
    let mut keys = spec.task.container.labels.keys();
    let key = keys.find(|key| key.starts_with(LABEL_PREFIX) && find(Scope::Container, key).is_none())?;
    let known: Vec<&str> = Entry::settable(Scope::Container).map(|entry| entry.key).collect();
    Some(format!(
        "container label {key} has no effect: expected one of {}. Other settings are service labels \
         (--label, or `deploy.labels` in a stack file)",
        known.join(", ")
    ))
}

/// Checks each key and value on its own. Services reject every unknown `shoal.*` key, because a
/// typo could, for example, make a scheduled job run immediately.
pub(super) fn validate<'a>(
    scope: Scope,
    labels: impl IntoIterator<Item = (&'a String, &'a String)>,
) -> Result<(), LabelError> {
    for (key, text) in labels.into_iter().filter(|(key, _)| key.starts_with(LABEL_PREFIX)) {
        if let Some(entry) = find(scope, key) {
            (entry.check)(text).map_err(|error| LabelError::new(key, error.problem))?;
        } else if scope == Scope::Service || is_reserved(key) || typo_of(scope, key).is_some_and(is_reserved)
        {
            return Err(LabelError::new(key, explain_unknown(scope, key)));
        }
    }
    Ok(())
}

fn find(scope: Scope, key: &str) -> Option<&'static Entry> {
    Entry::settable(scope).find(|entry| entry.matches(key))
}

fn is_reserved(key: &str) -> bool {
    RESERVED_PREFIXES.iter().any(|prefix| key.starts_with(prefix))
}

/// Explains why `key` is not valid in `scope`.
fn explain_unknown(scope: Scope, key: &str) -> String {
    if find(Scope::Container, key).is_some() {
        return "this is a container label: use --container-label, or `labels` in a stack file".into();
    }
    if let Some(entry) = REGISTRY.iter().find(|entry| entry.matches(key)) {
        let scopes: Vec<String> = entry.scopes.iter().map(Scope::to_string).collect();
        return format!("only supported on {}", scopes.join(" and "));
    }
    let synonym = SYNONYMS.iter().find(|(guess, _)| *guess == key).map(|(_, intended)| *intended);
    if let Some(intended) = synonym.or_else(|| typo_of(scope, key)) {
        return format!("unknown label: did you mean {intended}?");
    }
    let siblings = Entry::settable(scope).map(|entry| entry.key).filter(|known| group(known) == group(key));
    match siblings.collect::<Vec<_>>().join(", ") {
        list if list.is_empty() => "unknown label: run `shoal labels` to list all labels".into(),
        list => format!("unknown label: expected one of {list}"),
    }
}

/// Returns the part of a key that follows the common prefix, up to the next dot.
fn group(key: &str) -> Option<&str> {
    key.split('.').nth(1)
}

/// Returns the label that `key` is probably a misspelling of.
fn typo_of(scope: Scope, key: &str) -> Option<&'static str> {
    // Short names tolerate fewer edits. Comparing lengths first bounds the cost for long keys.
    let edits_max = TYPO_EDITS_MAX.min(key.len().saturating_sub(LABEL_PREFIX.len()) / 3);
    Entry::settable(scope)
        .filter(|entry| entry.key.len().abs_diff(key.len()) <= edits_max)
        .map(|entry| (strsim::osa_distance(entry.key, key), entry.key))
        .filter(|(edits, _)| *edits <= edits_max)
        .min()
        .map(|(_, known)| known)
}

/// Returns whether containers in the network may have aliases that contain a dot.
#[must_use]
pub fn allows_domain_aliases(network: &NetworkSpec) -> bool {
    DOMAIN_ALIASES.stored_or_default(&network.labels)
}
