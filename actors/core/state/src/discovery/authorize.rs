//! Checks requests to the key-value store against the caller's grants, and filters results. The
//! catalog has its own rules, which depend on the state.

use std::sync::Arc;

use shoal_model::grants::Access;

use super::{Body, Mutation, Operation, Query, RequestError};
use crate::auth::{Caller, Denied, HIDDEN};
use crate::catalog::{Check, Instance};
use crate::kv::{self, Op};

/// Validates the operations of a transaction, and checks that the caller has a grant for each.
///
/// # Errors
/// Returns an error for the first operation that is invalid or not allowed.
pub fn authorize_ops(caller: &Caller, ops: &[Op]) -> Result<(), RequestError> {
    kv::validate_ops(ops)?;
    for op in ops {
        let access = if op.verb.is_write() { Access::Write } else { Access::Read };
        if op.verb.is_tree() {
            caller.require_tree(&op.key, access)?;
        } else {
            caller.require_key(&op.key, access)?;
        }
    }
    Ok(())
}

/// Checks that the caller may send an operation to a peer datacenter, which then applies the grants
/// that it exports. The result must pass through [`filter_remote`].
///
/// # Errors
/// Returns an error if the caller lacks a grant, or the operation works only locally.
pub fn authorize_remote(caller: &Caller, operation: &Operation) -> Result<(), RequestError> {
    if caller.node.is_none() {
        return Err(Denied::Forbidden("a peer cannot send requests to other datacenters".into()).into());
    }
    match operation {
        Operation::Read { query: Query::Key(key), .. } => Ok(caller.require_key(key, Access::Read)?),
        // The names are cut at the separator, so they cannot be filtered afterwards.
        Operation::Read { query: Query::Keys { prefix, .. }, .. } => {
            Ok(caller.require_tree(prefix, Access::Read)?)
        }
        Operation::Read {
            query: Query::Tree(_) | Query::Services { .. } | Query::Service(_) | Query::Checks,
            ..
        } => Ok(()),
        Operation::Write(Mutation::Key(op)) => authorize_ops(caller, std::slice::from_ref(op)),
        Operation::Write(Mutation::Transaction(ops)) => authorize_ops(caller, ops),
        _ => Err(RequestError::Invalid(
            "invalid dc: other datacenters support only keys, and queries for services and checks".into(),
        )),
    }
}

/// Removes the objects that the caller may not read from the result of a peer datacenter.
#[must_use]
pub fn filter_remote(caller: &Caller, body: Arc<Body>) -> Arc<Body> {
    let allows_service = |name: &str| caller.grants.allows_service(name, Access::Read);
    let allows_node = |name: &str| caller.grants.allows_node(name, Access::Read);
    let allows_check = |check: &Check| match check.service_name.as_str() {
        "" => allows_node(&check.node),
        service => allows_service(service),
    };
    let mut body = Arc::unwrap_or_clone(body);
    match &mut body {
        Body::None | Body::Names(_) => {}
        Body::Entries(entries) => entries.retain(|entry| caller.grants.allows_key(&entry.key, Access::Read)),
        Body::Services(services) => services.retain(|name, _| allows_service(name)),
        Body::Service(entries) => entries.retain(|entry| allows_service(&entry.instance.service.name)),
        Body::Checks(nodes) => nodes.retain_mut(|(_, checks)| {
            checks.retain(|check| allows_check(check));
            !checks.is_empty()
        }),
        Body::Sessions(_) | Body::Nodes(_) | Body::Node { .. } | Body::Status { .. } => body = Body::None,
    }
    hide_metadata(caller, &mut body);
    Arc::new(body)
}

/// Hides the values of service metadata from viewers and deployers without write access to the
/// service, because the values can come from environment variables.
pub(super) fn hide_metadata(caller: &Caller, body: &mut Body) {
    let hide = |instance: &mut Arc<Instance>| {
        let service = &instance.service;
        if !service.meta.is_empty() && !caller.grants.allows_service(&service.name, Access::Write) {
            Arc::make_mut(instance).service.meta.values_mut().for_each(|value| HIDDEN.clone_into(value));
        }
    };
    match body {
        _ if !caller.is_restricted_user => {}
        Body::Service(entries) => entries.iter_mut().map(|entry| &mut entry.instance).for_each(hide),
        Body::Node { instances, .. } => instances.iter_mut().for_each(hide),
        _ => {}
    }
}
