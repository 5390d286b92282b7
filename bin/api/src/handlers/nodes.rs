//! `/nodes`

use std::sync::Arc;

use hyper::StatusCode;
use shoal_model::{Node, NodeId, NodeSpec, NodeState, ObjectId, Role};
use shoal_state::store::{Expect, State, Write};
use shoal_state::voters;

use crate::context::Context;
use crate::convert::{NodeView, RootView, node_json, node_spec};
use crate::http::body::{self, HttpResponse};
use crate::http::decode::decode_update;
use crate::http::error::HttpError;
use crate::http::query::Query;
use crate::lookup::pick;
use shoal_api_types as types;

const FILTERS: [&str; 6] = ["id", "label", "node.label", "membership", "name", "role"];
/// Maximum number of attempts to commit a node update.
const UPDATE_ATTEMPTS_MAX: usize = 5;

/// Cluster-wide context needed to serialize nodes.
struct Views {
    leader: Option<NodeId>,
    reachable: Vec<NodeId>,
    own: Option<NodeId>,
    root: RootView,
}

impl Views {
    fn of(context: &Context, state: &State) -> Self {
        Self {
            leader: context.api.leader(),
            reachable: context.api.reachable_managers(),
            own: context.api.local().node_id,
            root: RootView::of(state),
        }
    }

    fn json(&self, node: &Node) -> types::Node {
        node_json(
            node,
            &NodeView {
                is_leader: self.leader == Some(node.id),
                is_reachable: self.reachable.contains(&node.id) || self.own == Some(node.id),
                tls: self.root.of_node(node.id),
                blocks_rotation: self.root.waits_for(node),
            },
        )
    }
}

/// Finds a node by ID, name or ID prefix. `self` refers to the local node.
///
/// # Errors
/// 404 if nothing matches, 400 if `wanted` is ambiguous.
pub fn resolve(context: &Context, state: &State, wanted: &str) -> Result<Arc<Node>, HttpError> {
    let own = if wanted == "self" { context.api.local().node_id } else { None };
    if let Some(node) = own.and_then(|id| state.node(id)) {
        return Ok(Arc::clone(node));
    }

    // A host that has joined again keeps its name. Any new node can claim the name of a lost one, so it must
    // also be reachable at the same address.
    let is_succeeded = |old: &Node| {
        let addr = |node: &Node| node.description.as_ref().map(|it| it.addr.clone());
        let is_successor = |new: &Arc<Node>| {
            (new.hostname(), addr(new)) == (old.hostname(), addr(old))
                && new.meta.created_at > old.meta.created_at
                && new.status.state == NodeState::Ready
        };
        old.is_down() && state.nodes().any(is_successor)
    };
    pick("node", wanted, state.nodes(), |n| n.id.to_string(), |n| is_named(n, wanted) && !is_succeeded(n))
        .cloned()
}

fn is_named(node: &Node, name: &str) -> bool {
    node.hostname() == name || node.name() == name
}

/// `GET /nodes`
pub(crate) async fn list(context: &Context, query: &Query) -> Result<HttpResponse, HttpError> {
    let filters = query.filters(&FILTERS)?;
    for role in filters.values("role") {
        if !matches!(role, "manager" | "worker") {
            return Err(HttpError::invalid(format!(
                "invalid role filter '{role}': expected manager or worker"
            )));
        }
    }
    for membership in filters.values("membership") {
        if !matches!(membership, "accepted" | "pending") {
            return Err(HttpError::invalid(format!(
                "invalid membership filter '{membership}': expected accepted or pending"
            )));
        }
    }
    let snapshot = context.read().await?;
    let views = Views::of(context, &snapshot.state);
    let nodes: Vec<_> = snapshot
        .state
        .nodes()
        .filter(|node| {
            let engine = node.description.as_ref().map(|d| &d.engine.labels);
            filters.any("id", |prefix| node.id.to_string().starts_with(prefix))
                && filters.any("name", |prefix| {
                    node.name().starts_with(prefix) || node.hostname().starts_with(prefix)
                })
                && engine.map_or_else(|| !filters.has("label"), |labels| filters.labels("label", labels))
                && filters.labels("node.label", &node.spec.labels)
                && filters.any("role", |role| node.spec.role.to_string() == role)
                && filters.any("membership", |membership| membership == "accepted")
        })
        .cloned()
        .collect();
    Ok(snapshot.mark(body::list(nodes.into_iter().map(move |node| views.json(&node)))))
}

/// `GET /nodes/{id}`
pub(crate) async fn inspect(context: &Context, id: &str) -> Result<HttpResponse, HttpError> {
    let snapshot = context.read().await?;
    let node = resolve(context, &snapshot.state, id)?;
    let json = Views::of(context, &snapshot.state).json(&node);
    Ok(snapshot.mark(body::json(StatusCode::OK, &json)))
}

/// `POST /nodes/{id}/update?version`
pub(crate) async fn update(
    context: &Context,
    id: &str,
    query: &Query,
    bytes: &[u8],
) -> Result<HttpResponse, HttpError> {
    let version = query.version("node")?;
    let spec = node_spec(decode_update(bytes, "Spec")?)?;
    for _ in 0..UPDATE_ATTEMPTS_MAX {
        let (node, expects) = check_update(context, id, version, &spec).await?;
        match context.propose(expects, vec![Write::NodeSpec(node, spec.clone())]).await {
            // A demotion also conflicts with changes to other managers, which the client cannot
            // know about. The next attempt repeats the quorum check.
            Err(error) if error == HttpError::out_of_sequence() => {}
            result => return result.map(|_| body::empty(StatusCode::OK)),
        }
    }
    Err(HttpError::out_of_sequence())
}

/// Checks an update against the current state. Returns the node's ID and the preconditions.
async fn check_update(
    context: &Context,
    id: &str,
    version: u64,
    spec: &NodeSpec,
) -> Result<(NodeId, Vec<Expect>), HttpError> {
    let snapshot = context.read().await?;
    let node = resolve(context, &snapshot.state, id)?;
    if node.meta.spec_version != version {
        return Err(HttpError::out_of_sequence());
    }
    let mut expects = vec![Expect::SpecVersion(ObjectId::Node(node.id), version)];
    if node.spec.role == Role::Manager && spec.role == Role::Worker {
        check_demotion(context, &snapshot.state, &node)?;
        expects.extend(voters::demotion_preconditions(&snapshot.state, node.id));
    }
    Ok((node.id, expects))
}

/// Rejects a demotion that would remove the last manager or lose quorum.
fn check_demotion(context: &Context, state: &State, node: &Node) -> Result<(), HttpError> {
    if voters::other_managers(state, node.id).next().is_none() {
        return Err(HttpError::invalid(
            "rpc error: code = FailedPrecondition desc = attempting to demote the last manager of the swarm: \
             promote another node first",
        ));
    }
    if node.manager.is_none() {
        // The node is promoted but not yet a voter, so demoting it cannot affect quorum.
        return Ok(());
    }
    let reachable = context.api.reachable_managers();
    let own = context.api.local().node_id;
    let voters: Vec<_> =
        state.nodes().filter(|other| other.manager.is_some() && other.id != node.id).collect();
    let up = voters.iter().filter(|v| reachable.contains(&v.id) || own == Some(v.id)).count();
    if !voters::keeps_quorum(voters.len(), up) {
        let quorum = voters.len() / 2 + 1;
        return Err(HttpError::invalid(format!(
            "rpc error: code = FailedPrecondition desc = can't remove node from raft: this would \
             result in a loss of quorum: of the {} remaining managers, {up} can be reached and \
             {quorum} are needed; restore the unreachable managers first, or demote them instead",
            voters.len()
        )));
    }
    Ok(())
}

/// `DELETE /nodes/{id}?force`
pub(crate) async fn remove(context: &Context, id: &str, query: &Query) -> Result<HttpResponse, HttpError> {
    let snapshot = context.read().await?;
    let node = resolve(context, &snapshot.state, id)?;
    // A user can mean either entry of a host that has joined again.
    if snapshot.state.nodes().filter(|other| is_named(other, id)).count() > 1 {
        return Err(HttpError::invalid(format!("node {id} is ambiguous: use an ID from `docker node ls`")));
    }

    let reject = |reason: String| {
        Err(HttpError::invalid(format!(
            "rpc error: code = FailedPrecondition desc = node {} {reason}",
            node.id
        )))
    };
    if node.spec.role == Role::Manager {
        return reject(
            "is a cluster manager and is a member of the raft cluster. It must be demoted to worker before \
             removal"
                .to_owned(),
        );
    }
    if node.manager.is_some() {
        return reject(
            "is still being demoted and remains a Raft voter until that completes: try again shortly"
                .to_owned(),
        );
    }
    if node.status.state != NodeState::Down && !query.flag("force") {
        return reject(
            "is not down and can't be removed: stop it or make it leave the swarm first, or use \
             --force"
                .to_owned(),
        );
    }
    let unchanged = Expect::SpecVersion(ObjectId::Node(node.id), node.meta.spec_version);
    context.propose(vec![unchanged], vec![Write::NodeRemove(node.id)]).await?;
    Ok(body::empty(StatusCode::OK))
}
