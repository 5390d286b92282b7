//! The rule for each route. Administrators may send every request, and other roles only those that
//! a rule allows. The rules of Shoal's own operations come from their declarations.

use shoal_api_types::v1::{Access, operations};
use shoal_state::auth::Permission::{self, Administer, Deploy, View};

/// The permission that a request needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Rule {
    /// Needs no credentials.
    Public,
    Needs(Permission),
    /// Needs [`Administer`], and is audited because the response has confidential data.
    Confidential,
    /// Needs [`View`]. The response comes from an engine, so it must be redacted.
    Redacted,
    /// Needs [`View`]. The response comes from an engine, and has objects of all owners.
    Filtered,
    /// Needs [`View`] of the whole cluster.
    Unfiltered,
    /// Needs [`Administer`]. Others get 404, because `docker inspect` tries every kind of object.
    Hidden,
    /// Needs [`View`]. The stream comes from an engine, so it must be filtered.
    Events,
    /// Needs [`Deploy`], and applies only to cluster networks, never to those of an engine.
    ClusterNetwork,
    /// Needs [`View`]. A deployer's request goes directly to the container of one of its tasks.
    Container,
    /// A new exec instance, which needs [`Deploy`].
    Exec,
    /// An existing exec instance, which only the user who created it may use.
    OwnExec,
    /// The streams of a container. A deployer may use only those of its tenant's `shoal run`.
    Attach,
}

impl From<Access> for Rule {
    fn from(access: Access) -> Self {
        match access {
            Access::View => Self::Needs(View),
            Access::ViewCluster => Self::Unfiltered,
            Access::Deploy => Self::Needs(Deploy),
            Access::Administer => Self::Needs(Administer),
            Access::Confidential => Self::Confidential,
        }
    }
}

/// Returns the rule for a request. `segments` is the decoded path without the API version.
pub(crate) fn rule(method: &str, segments: &[&str]) -> Option<Rule> {
    match segments {
        // The manager checks each Consul request against the user's grants.
        ["shoal", "v1", "consul", ..] => Some(Rule::Needs(View)),
        ["shoal", ..] => operations::find(method, segments).map(|operation| operation.access.into()),
        ["ui", rest @ ..] => Some(dashboard_rule(method, rest)),
        _ => docker_rule(method, segments),
    }
}

/// The dashboard sends its changes through the API, where they are checked like any others.
fn dashboard_rule(method: &str, segments: &[&str]) -> Rule {
    let is_asset = |name: &str| matches!(name.rsplit_once('.'), Some((_, "css" | "js" | "svg")));
    match (method, segments) {
        ("GET" | "POST", ["login"]) => Rule::Public,
        ("GET", [name]) if is_asset(name) => Rule::Public,
        _ => Rule::Needs(View),
    }
}

fn docker_rule(method: &str, segments: &[&str]) -> Option<Rule> {
    Some(match (method, segments) {
        ("GET" | "HEAD", ["_ping"])
        | ("GET", ["version" | "swarm"])
        | ("GET", ["nodes" | "services" | "tasks" | "secrets" | "configs"])
        | ("GET", ["nodes" | "services" | "tasks" | "secrets" | "configs", _])
        | ("GET", ["services" | "tasks", _, "logs"]) => Rule::Needs(View),
        ("GET", ["info" | "networks"] | ["networks", _] | ["containers", "json"]) => Rule::Filtered,
        ("GET", ["events"]) => Rule::Events,
        ("GET", ["volumes"] | ["volumes", _]) => Rule::Redacted,
        ("GET", ["containers", _, "json" | "logs" | "stats"]) => Rule::Container,
        ("GET", ["images" | "plugins", _, .., "json"]) => Rule::Hidden,

        // The Docker CLI resolves image tags with this request, as a service update does.
        ("GET", ["distribution", .., "json"])
        | ("POST", ["services" | "secrets" | "configs", "create"])
        | ("POST", ["services" | "secrets" | "configs", _, "update"])
        | ("DELETE", ["services" | "secrets" | "configs", _]) => Rule::Needs(Deploy),
        ("POST", ["networks", "create"]) | ("DELETE", ["networks", _]) => Rule::ClusterNetwork,
        ("POST", ["containers", _, "exec"]) => Rule::Exec,
        ("POST", ["containers", _, "attach" | "resize"]) => Rule::Attach,
        ("POST", ["exec", _, "start" | "resize"]) | ("GET", ["exec", _, "json"]) => Rule::OwnExec,

        ("GET", ["swarm", "unlockkey"]) => Rule::Confidential,
        ("POST", ["swarm", "init" | "join" | "leave" | "update" | "unlock"])
        | ("POST", ["nodes", _, "update"])
        | ("DELETE", ["nodes" | "volumes", _])
        | ("POST", ["networks", "prune"] | ["networks", _, "connect" | "disconnect"])
        | ("POST", ["containers", "create"] | ["containers", _, "rename"]) => Rule::Needs(Administer),
        _ => return None,
    })
}

/// Returns whether a request may change something that belongs in the audit log.
pub(crate) fn is_change(method: &str, segments: &[&str]) -> bool {
    if let Some(operation) = operations::find(method, segments) {
        return operation.is_change;
    }

    let has_no_lasting_effect = matches!(
        segments,
        ["ui" | "exec" | "auth" | "session" | "grpc", ..] | ["containers", .., "wait" | "resize"]
    );
    !matches!(method, "GET" | "HEAD" | "OPTIONS") && !has_no_lasting_effect
}

/// Returns whether a request can change a host or disclose confidential data without a commit,
/// which would fail on a manager that has missed a revocation.
pub(crate) fn needs_quorum(method: &str, segments: &[&str]) -> bool {
    if let Some(operation) = operations::find(method, segments) {
        return operation.needs_quorum;
    }

    match (method, segments) {
        // `GET /swarm` returns the join tokens.
        (_, ["containers", .., "archive" | "export" | "ws"] | ["images", .., "get"] | ["swarm"]) => true,
        ("GET" | "HEAD" | "OPTIONS", _) => rule(method, segments) == Some(Rule::Confidential),
        (_, ["ui", ..] | ["shoal", "v1", "consul", ..] | [.., "resize"]) => false,
        _ => !records_own_changes(segments),
    }
}

/// Returns whether the handler records all of its changes. Without a record, it changed nothing.
pub(crate) fn records_own_changes(segments: &[&str]) -> bool {
    matches!(segments, ["services" | "secrets" | "configs" | "nodes", ..])
}
