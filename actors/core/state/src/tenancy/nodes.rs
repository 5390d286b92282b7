//! Dedicates nodes to the tenants that have a grant for their label.
//!
//! The grants imply placement constraints. These are never stored in a spec, so no client can
//! remove them, and they follow each change of a grant.

use std::collections::BTreeSet;

use shoal_model::constraint::{Attribute, Constraint};
use shoal_model::{Node, Service};

use super::service_owner;
use crate::store::State;
use crate::tables::tenancy::{NodeLabel, Tenant};

/// Returns the constraints that apply to the workloads of `owner`, or of the administrators.
#[must_use]
pub fn owner_constraints(state: &State, owner: Option<&Tenant>) -> Vec<Constraint> {
    let labels: BTreeSet<&NodeLabel> = state.tenants.dedicated.iter().map(|(label, _)| label).collect();

    let constraint = |label: &NodeLabel| Constraint {
        attribute: Attribute::NodeLabel(label.key.clone()),
        equal: owner.is_some_and(|tenant| tenant.node_labels().any(|own| own == label)),
        value: label.value.clone(),
    };
    labels.into_iter().map(constraint).collect()
}

/// Returns the constraints that a service has in addition to those of its spec. The service need
/// not exist yet.
///
/// An administrator's service can use a dedicated node by requiring its ID or its label. A hostname
/// does not count, because a node chooses its own.
#[must_use]
pub fn implied_constraints(state: &State, service: &Service) -> Vec<Constraint> {
    if state.tenants.dedicated.is_empty() {
        return Vec::new();
    }

    let owner = service_owner(state, state.service(service.id).map(AsRef::as_ref), &service.spec);
    let mut implied = owner_constraints(state, owner);

    if owner.is_none() {
        for own in service.spec.task.placement.constraints.iter().filter(|it| it.equal) {
            let is_same =
                |it: &Constraint| it.attribute == own.attribute && it.value.eq_ignore_ascii_case(&own.value);
            implied.retain(|it| own.attribute != Attribute::NodeId && !is_same(it));
        }
    }
    implied
}

/// Returns whether `node` satisfies the service's own and implied constraints.
#[must_use]
pub fn meets_constraints(state: &State, service: &Service, node: &Node) -> bool {
    let implied = implied_constraints(state, service);
    service.spec.task.placement.constraints.iter().chain(&implied).all(|it| it.matches(node))
}
