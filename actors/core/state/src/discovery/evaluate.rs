//! Evaluates queries against the state, and plans the creation and removal of sessions.

use std::cell::OnceCell;
use std::collections::BTreeMap;
use std::sync::Arc;

use imbl::OrdMap;
use imbl::ordmap::DiffItem;
use shoal_model::grants::Access;
use shoal_model::{Node, NodeId};

use super::{Body, Query, RequestError, filter_remote};
use crate::auth::{Caller, Denied};
use crate::catalog::{self, CatalogNode, Check, Health, Instance, ServiceEntry};
use crate::kv::{self, Entry, KvWrite, Op, Session, SessionId, SessionSpec, Verb};
use crate::peering::{self, Import, Imports};
use crate::store::State;

/// Maximum estimated size of the keys and values in a result. It fits into one message.
const RESULT_BYTES_MAX: usize = 15 << 20;
/// Maximum estimated size of other results. They repeat a node and its checks for each instance, so
/// they can be far larger than the catalog.
const CATALOG_RESULT_BYTES_MAX: usize = 64 << 20;
/// Estimated size of an entry without its key and value.
const ENTRY_BYTES: usize = 64;
/// Estimated size of a node, instance, check or session without its text.
const OBJECT_BYTES: usize = 256;

/// The result of a query.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct QueryResult {
    /// The discovery index at which the result last changed.
    pub index: u64,
    pub body: Arc<Body>,
    /// The peer datacenter whose instances the result contains, after a failover.
    pub failover: Option<String>,
}

/// Everything that a manager needs to evaluate queries.
#[derive(Clone, Copy)]
pub struct Sources<'a> {
    pub state: &'a State,
    pub imports: &'a Imports,
    pub leader: Option<NodeId>,
}

/// Returns the part of a query's result that the caller may read.
///
/// # Errors
/// Returns an error if the caller may not read the requested key, or the result is too large.
pub fn evaluate(sources: Sources<'_>, caller: &Caller, query: &Query) -> Result<QueryResult, RequestError> {
    let (state, kv) = (sources.state, sources.state.kv());
    let is_readable = |entry: &&Arc<Entry>| caller.grants.allows_key(&entry.key, Access::Read);
    let tree_index = |prefix: &str| kv.tree_index(prefix, |key| caller.grants.allows_key(key, Access::Read));
    let is_visible = |session: &&Arc<Session>| {
        session.is_usable_by(&caller.principal) || caller.grants.allows_node(&session.spec.node, Access::Read)
    };
    let (index, mut body) = match query {
        Query::Key(key) => {
            caller.require_key(key, Access::Read)?;
            (kv.key_index(key), Body::Entries(kv.entry(key).cloned().into_iter().collect()))
        }
        Query::Tree(prefix) => {
            (tree_index(prefix), Body::Entries(kv.tree(prefix).filter(is_readable).cloned().collect()))
        }
        Query::Keys { prefix, separator } => {
            let names = kv::key_names(kv.tree(prefix).filter(is_readable), prefix, separator);
            (tree_index(prefix), Body::Names(names))
        }
        Query::Session(id) => {
            let session = kv.session(*id).filter(is_visible);
            (kv.session_index(*id), Body::Sessions(session.cloned().into_iter().collect()))
        }
        Query::Sessions { node } => {
            let is_on_node = |it: &&Arc<Session>| {
                node.as_ref().is_none_or(|node| node.eq_ignore_ascii_case(&it.spec.node))
            };
            let sessions = kv.sessions().filter(is_on_node).filter(is_visible);
            (kv.sessions_index(), Body::Sessions(sessions.cloned().collect()))
        }
        Query::Datacenters => (state.discovery_index(), datacenters(state)),
        Query::Status => (state.discovery_index(), status(state, sources.leader)),
        Query::ServiceWithFailover(name) => return service_with_failover(sources, caller, name),
        // The index would reveal whether the service exists.
        Query::Service(name) if !caller.grants.allows_service(name, Access::Read) => {
            (1, Body::Service(Vec::new()))
        }
        Query::Nodes | Query::Node(_) | Query::Services { .. } | Query::Service(_) | Query::Checks => {
            catalog::read(state, caller, query).unwrap_or((1, Body::None))
        }
    };
    super::authorize::hide_metadata(caller, &mut body);
    if matches!(body, Body::Entries(_) | Body::Names(_)) {
        check_size(body.bytes())?;
    } else if body.bytes() > CATALOG_RESULT_BYTES_MAX {
        let limit = CATALOG_RESULT_BYTES_MAX >> 20;
        return Err(RequestError::TooLarge(format!(
            "the result exceeds {limit} MiB: deregister unused entries"
        )));
    }
    Ok(QueryResult { index: index.max(1), body: Arc::new(body), failover: None })
}

/// Evaluates a query that needs no credential, as in Consul. Returns `None` for all others.
#[must_use]
pub fn evaluate_public(state: &State, leader: Option<NodeId>, query: &Query) -> Option<QueryResult> {
    let body = match query {
        Query::Datacenters => datacenters(state),
        Query::Status => status(state, leader),
        _ => return None,
    };
    Some(QueryResult { index: state.discovery_index().max(1), body: Arc::new(body), failover: None })
}

fn datacenters(state: &State) -> Body {
    let names = [catalog::datacenter(state)].into_iter().chain(state.peers().names());
    Body::Names(names.map(str::to_owned).collect())
}

fn status(state: &State, leader: Option<NodeId>) -> Body {
    let address = |node: &Arc<Node>| Some(node.manager.as_ref()?.addr.clone());
    Body::Status {
        leader: leader.and_then(|leader| state.node(leader)).and_then(address),
        managers: state.nodes().filter_map(address).collect(),
    }
}

/// Returns the local instances if one of them passes. Otherwise returns those of the first failover
/// datacenter in which one passes. The index is always the local one, so that it never decreases.
/// See [`affected_failovers`] for how it follows the peers.
fn service_with_failover(
    sources: Sources<'_>,
    caller: &Caller,
    name: &str,
) -> Result<QueryResult, RequestError> {
    let local = evaluate(sources, caller, &Query::Service(name.to_owned()))?;
    // A peer has no node, and must not receive the instances of a third datacenter.
    if caller.node.is_none()
        || sources.imports.is_empty()
        || matches!(&*local.body, Body::Service(entries) if passes(entries))
    {
        return Ok(local);
    }
    let datacenters = Failovers::new(sources.state).of(name);
    let Some((datacenter, entries)) = peering::failover(sources.imports, &datacenters, name) else {
        return Ok(local);
    };
    let body = filter_remote(caller, Arc::new(Body::Service(entries.to_vec())));
    let is_readable = matches!(&*body, Body::Service(entries) if !entries.is_empty());
    Ok(if is_readable { QueryResult { body, failover: Some(datacenter.to_owned()), ..local } } else { local })
}

fn passes(entries: &[ServiceEntry]) -> bool {
    entries.iter().any(|entry| entry.health() == Health::Passing)
}

/// Returns the services whose result may differ because the import of `peer` has changed. Their
/// indexes must be raised. A service counts only while it has no passing local instance and lists
/// the peer, so other changes at a peer cause no writes.
#[must_use]
pub fn affected_failovers(state: &State, peer: &str, old: &Import, new: &Import) -> Vec<String> {
    let [old, new] = [old, new].map(|it| if it.is_alive { it.services.clone() } else { OrdMap::new() });
    let changed = old.diff(&new).map(|item| match item {
        DiffItem::Add(name, _) | DiffItem::Remove(name, _) | DiffItem::Update { new: (name, _), .. } => name,
    });
    let failovers = Failovers::new(state);
    let is_affected = |name: &&String| {
        !passes(&state.catalog().entries(name)) && failovers.of(name).iter().any(|it| it == peer)
    };
    changed.filter(is_affected).cloned().collect()
}

/// Looks up the failover datacenters of services. The labels of all services are read at most once.
struct Failovers<'a> {
    state: &'a State,
    labels: OnceCell<BTreeMap<String, Vec<String>>>,
}

impl<'a> Failovers<'a> {
    fn new(state: &'a State) -> Self {
        Self { state, labels: OnceCell::new() }
    }

    /// Ignores the case of `name`. A service without tasks has only its label.
    fn of(&self, name: &str) -> Vec<String> {
        let entries = self.state.catalog().entries(name);
        let of_instance = entries.iter().map(|entry| &entry.instance.failover).find(|list| !list.is_empty());
        let labels = || self.labels.get_or_init(|| catalog::failover_labels(self.state));
        of_instance.or_else(|| labels().get(&name.to_ascii_lowercase())).cloned().unwrap_or_default()
    }
}

/// Estimates the size of the values that a transaction reads from this state, in bytes.
///
/// # Errors
/// Returns an error if it exceeds the limit for a result.
pub fn transaction_bytes(state: &State, ops: &[Op]) -> Result<usize, RequestError> {
    ops.iter().enumerate().try_fold(0, |bytes, (position, op)| {
        // A read also returns the values that earlier operations have written.
        let earlier = ops[..position].iter().filter(|earlier| op.covers(&earlier.key));
        let written: usize = earlier.map(|earlier| earlier.verb.value_bytes()).sum();
        let read = match op.verb {
            Verb::Get => written + state.kv().entry(&op.key).map_or(0, entry_bytes),
            Verb::GetTree => written + state.kv().tree(&op.key).map(entry_bytes).sum::<usize>(),
            _ => 0,
        };
        check_size(bytes + read)
    })
}

fn entry_bytes(entry: &Arc<Entry>) -> usize {
    ENTRY_BYTES + entry.key.len() + entry.value.bytes.0.len()
}

fn check_size(bytes: usize) -> Result<usize, RequestError> {
    if bytes > RESULT_BYTES_MAX {
        let limit = RESULT_BYTES_MAX >> 20;
        return Err(RequestError::TooLarge(format!("the result exceeds {limit} MiB: use a longer prefix")));
    }
    Ok(bytes)
}

/// Returns the write that creates a session for the caller.
///
/// # Errors
/// Returns an error if the settings are invalid, or the caller may not write any key.
pub fn plan_session(
    state: &State,
    caller: &Caller,
    id: SessionId,
    mut spec: SessionSpec,
) -> Result<KvWrite, RequestError> {
    if caller.grants.keys(Access::Write).next().is_none() {
        return Err(Denied::Forbidden("creating a session requires write access to a key".into()).into());
    }
    if spec.node.is_empty()
        && let Some(node) = caller.node.and_then(|node| state.catalog().member(node))
    {
        spec.node.clone_from(&node.name);
    }
    kv::validate_session(state, &spec)?;
    Ok(KvWrite::SessionCreate { id, spec: Box::new(spec), owner: caller.principal.clone() })
}

/// Returns the write that destroys a session, or `None` if it does not exist.
///
/// # Errors
/// Returns an error if the session belongs to another principal.
pub fn plan_session_end(state: &State, caller: &Caller, id: SessionId) -> Result<Option<KvWrite>, Denied> {
    match state.kv().session(id) {
        None => Ok(None),
        Some(session) if session.is_usable_by(&caller.principal) => Ok(Some(KvWrite::SessionEnd(id))),
        Some(_) => Err(Denied::Forbidden("the session belongs to another client".into())),
    }
}

impl Body {
    /// Estimates the encoded size in bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        let node = |it: &Arc<CatalogNode>| OBJECT_BYTES + it.text_bytes();
        let instance = |it: &Arc<Instance>| OBJECT_BYTES + it.text_bytes();
        let check = |it: &Arc<Check>| OBJECT_BYTES + it.text_bytes();
        let all = |checks: &[Arc<Check>]| checks.iter().map(check).sum::<usize>();
        let texts = |texts: &[String]| texts.iter().map(|text| text.len() + 4).sum::<usize>();
        match self {
            Self::None | Self::Status { .. } => 0,
            Self::Entries(entries) => entries.iter().map(entry_bytes).sum(),
            Self::Names(names) => texts(names),
            Self::Sessions(sessions) => {
                sessions.iter().map(|it| OBJECT_BYTES + it.spec.name.len() + texts(&it.spec.checks)).sum()
            }
            Self::Nodes(nodes) => nodes.iter().map(node).sum(),
            Self::Node { node: own, instances, checks } => {
                own.iter().map(node).chain(instances.iter().map(instance)).sum::<usize>() + all(checks)
            }
            Self::Services(services) => services.iter().map(|(name, tags)| name.len() + texts(tags)).sum(),
            Self::Service(entries) => {
                entries.iter().map(|it| node(&it.node) + instance(&it.instance) + all(&it.checks)).sum()
            }
            Self::Checks(checks) => checks.iter().map(|it| node(&it.0) + all(&it.1)).sum(),
        }
    }
}
