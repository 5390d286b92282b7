//! Audit records for users who send their token to a listener of the Consul API. The Docker API
//! records the requests that arrive through it.

use crate::auth::{AuditKind, AuditRecord, Claim};
use crate::catalog::CatalogWrite;
use crate::kv::KvWrite;
use crate::model::Timestamp;
use crate::store::{State, Write};

/// Returns the record of a request, or `None` if the client has not presented a user's token.
pub fn audit_record(
    state: &State,
    claim: &Claim,
    kind: AuditKind,
    at: Timestamp,
    description: impl FnOnce() -> String,
) -> Option<AuditRecord> {
    let (user, node) = claim.presented_user(state)?;
    let node = state.node(node).map(|node| node.name().to_owned()).unwrap_or_default();
    let (user, object) = (user.name.clone(), "Consul API".to_owned());
    Some(AuditRecord { at, user, node, kind, object, description: description() }.truncated())
}

/// Describes writes to the key-value store and the catalog by their names, without any values.
#[must_use]
pub fn describe_writes(writes: &[Write]) -> String {
    let describe = |write: &Write| match write {
        Write::Kv(KvWrite::Transaction { ops, .. }) => {
            let keys = ops.iter().filter(|op| op.verb.is_write());
            keys.map(|op| format!("changed key {:?}", op.key)).collect()
        }
        Write::Kv(KvWrite::SessionCreate { .. }) => vec!["created a session".to_owned()],
        Write::Kv(KvWrite::SessionEnd(_)) => vec!["ended a session".to_owned()],
        Write::Catalog(write) => Vec::from_iter(describe_catalog(write)),
        _ => Vec::new(),
    };
    writes.iter().flat_map(describe).collect::<Vec<_>>().join(", ")
}

fn describe_catalog(write: &CatalogWrite) -> Option<String> {
    Some(match write {
        CatalogWrite::PutNode(node) => format!("registered node {:?}", node.name),
        CatalogWrite::RemoveNode(name) => format!("deregistered node {name:?}"),
        CatalogWrite::PutInstance(instance) => format!("registered instance {:?}", instance.service.id),
        CatalogWrite::RemoveInstance { id, .. } => format!("deregistered instance {id:?}"),
        CatalogWrite::PutCheck(check) => format!("registered check {:?}", check.spec.id),
        CatalogWrite::RemoveCheck { id, .. } => format!("deregistered check {id:?}"),
        CatalogWrite::SetStatus { id, .. } => format!("updated check {id:?}"),
        CatalogWrite::RaiseIndexes(_) => return None,
    })
}
