//! Changes to the registered objects of the catalog. [`plan`](super::plan()) has authorized them,
//! but the state may have changed since, so they are checked for consistency again.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{Catalog, CatalogNode, Check, CheckKind, CheckStatus, Instance, OUTPUT_BYTES_MAX, target_host};
use crate::tables::auth::Principal;

/// Maximum size of all registered objects.
const BYTES_MAX: usize = 64 << 20;
/// Maximum size of the objects that one client has created.
const OWNER_BYTES_MAX: usize = 32 << 20;
/// Estimated size of an object without its text, and of each of its strings.
const OBJECT_BYTES: usize = 512;
const STRING_BYTES: usize = 32;

/// A change to the catalog. Removing a missing object has no effect.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum CatalogWrite {
    /// Creates or replaces an external node.
    PutNode(Box<CatalogNode>),
    /// Removes an external node with its instances and checks.
    RemoveNode(String),
    PutInstance(Box<Instance>),
    RemoveInstance {
        node: String,
        id: String,
    },
    /// Creates or replaces a check. A check that the node already runs keeps its status.
    PutCheck(Box<Check>),
    RemoveCheck {
        node: String,
        id: String,
    },
    SetStatus {
        node: String,
        id: String,
        status: CheckStatus,
    },
    /// Raises the indexes of these services, because the instances that they fail over to have
    /// changed.
    RaiseIndexes(Vec<String>),
}

/// The reason that a [`CatalogWrite`] was rejected.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum CatalogError {
    #[error("Unknown node {0:?}")]
    UnknownNode(String),
    #[error("Unknown service ID {0:?}")]
    UnknownInstance(String),
    #[error("Unknown check ID {0:?}")]
    UnknownCheck(String),
    /// Holds the name or ID of a member or a managed instance.
    #[error("{0:?} is managed by the cluster, and cannot be changed through the catalog")]
    Managed(String),
    #[error("the catalog is full: it holds at most {} MiB, deregister unused entries", BYTES_MAX >> 20)]
    Full,
    #[error(
        "catalog quota exceeded: a client can register at most {} MiB, deregister unused entries",
        OWNER_BYTES_MAX >> 20
    )]
    OwnerFull,
}

impl CatalogWrite {
    fn owner(&self) -> Option<&Principal> {
        match self {
            Self::PutNode(node) => node.owner.as_ref(),
            Self::PutInstance(instance) => instance.owner.as_ref(),
            Self::PutCheck(check) => check.owner.as_ref(),
            _ => None,
        }
    }
}

impl Catalog {
    /// Applies a write, without setting indexes. After an error, the catalog must be discarded.
    pub(crate) fn apply(&mut self, write: CatalogWrite) -> Result<(), CatalogError> {
        let owner = write.owner().cloned();
        let owned =
            |it: &Self| owner.as_ref().and_then(|owner| it.bytes_by_owner.get(owner)).map_or(0, |it| *it);
        let (bytes_before, owned_before) = (self.bytes, owned(self));
        match write {
            CatalogWrite::PutNode(mut node) => {
                self.require_external(&node.name)?;
                // Instances and checks repeat the name, so it keeps its first spelling.
                if let Some(old) = self.node(&node.name) {
                    node.name.clone_from(&old.name);
                }
                self.put_node(CatalogNode { member: None, ..*node });
            }
            CatalogWrite::RemoveNode(name) => {
                self.require_external(&name)?;
                self.remove_node(&name);
            }
            CatalogWrite::PutInstance(instance) => {
                self.require_registered(&instance.node, &instance.service.id)?;
                let (node, id) = (self.node_name(&instance.node)?, &instance.service.id);
                let old = self.instance(&node, id);
                if old.is_some_and(|old| old.is_replaced_by(&instance.service.name, instance.owner.as_ref()))
                {
                    self.retain_checks(&node, id, |_| false);
                }
                // These checks may lead to the previous container, whose address will be reused.
                let holder = self.instance(&node, id).and_then(|old| old.registered_by);
                if holder.is_some() && holder != instance.registered_by {
                    self.retain_checks(&node, id, |check| target_host(&check.spec.kind).is_none());
                }
                self.put_instance(Instance { node, ..*instance });
            }
            CatalogWrite::RemoveInstance { node, id } => {
                self.require_registered(&node, &id)?;
                self.remove_instance(&node, &id);
            }
            CatalogWrite::PutCheck(check) => {
                let (node, instance) = (self.node_name(&check.node)?, &check.spec.service_id);
                if !instance.is_empty() && self.instance(&node, instance).is_none() {
                    return Err(CatalogError::UnknownInstance(instance.clone()));
                }
                self.require_registered(&node, instance)?;
                self.require_registered_check(&node, &check.spec.id)?;
                self.define_check(Check { node, ..*check });
            }
            CatalogWrite::RemoveCheck { node, id } => {
                self.require_registered_check(&node, &id)?;
                self.remove_check(&node, &id);
            }
            CatalogWrite::SetStatus { node, id, status } => {
                let check = self.check(&node, &id).filter(|check| check.spec.kind.is_run_by_node());
                let check = Check::clone(check.ok_or(CatalogError::UnknownCheck(id))?);
                self.put_check(Check { status, ..check });
            }
            CatalogWrite::RaiseIndexes(_) => {}
        }
        if owned(self) > owned_before.max(OWNER_BYTES_MAX) {
            return Err(CatalogError::OwnerFull);
        }
        if self.bytes > bytes_before.max(BYTES_MAX) { Err(CatalogError::Full) } else { Ok(()) }
    }

    fn node_name(&self, name: &str) -> Result<String, CatalogError> {
        self.node(name).map(|node| node.name.clone()).ok_or_else(|| CatalogError::UnknownNode(name.into()))
    }

    fn require_external(&self, name: &str) -> Result<(), CatalogError> {
        let is_member = self.node(name).is_some_and(|node| node.member.is_some());
        if is_member { Err(CatalogError::Managed(name.into())) } else { Ok(()) }
    }

    fn require_registered(&self, node: &str, id: &str) -> Result<(), CatalogError> {
        let is_managed = self.instance(node, id).is_some_and(|instance| instance.is_managed())
            || id == super::MANAGER_SERVICE && self.require_external(node).is_err();
        if is_managed { Err(CatalogError::Managed(id.into())) } else { Ok(()) }
    }

    fn require_registered_check(&self, node: &str, id: &str) -> Result<(), CatalogError> {
        match self.check(node, id) {
            None => Ok(()),
            Some(_) if id == super::SERF_HEALTH => self.require_external(node),
            Some(check) if check.is_derived() => Err(CatalogError::Managed(id.into())),
            Some(check) => self.require_registered(node, &check.spec.service_id),
        }
    }
}

fn size<'a>(strings: impl IntoIterator<Item = &'a String>) -> usize {
    strings.into_iter().map(|text| STRING_BYTES + text.len()).sum()
}

fn map_size(map: &BTreeMap<String, String>) -> usize {
    size(map.keys().chain(map.values()))
}

impl CatalogNode {
    pub(crate) fn quota_bytes(&self) -> usize {
        if self.member.is_some() { 0 } else { OBJECT_BYTES + self.text_bytes() }
    }

    pub(crate) fn text_bytes(&self) -> usize {
        size([&self.name, &self.address]) + map_size(&self.tagged_addresses) + map_size(&self.meta)
    }
}

impl Instance {
    pub(crate) fn quota_bytes(&self) -> usize {
        if self.is_managed() { 0 } else { OBJECT_BYTES + self.text_bytes() }
    }

    pub(crate) fn text_bytes(&self) -> usize {
        let service = &self.service;
        let addresses = service.tagged_addresses.iter().flat_map(|(tag, it)| [tag, &it.address]);
        let names = [&self.node, &service.id, &service.name, &service.address];
        size(names.into_iter().chain(&service.tags).chain(addresses)) + map_size(&service.meta)
    }
}

impl Check {
    pub(crate) fn quota_bytes(&self) -> usize {
        if self.is_derived() {
            return 0;
        }
        let definition = match &self.spec.kind {
            CheckKind::Http { request, .. } => {
                let headers = request.headers.iter().map(|(name, value)| size([name]) + value.0.len());
                size([&request.url, &request.tls_server_name]) + request.body.0.len() + headers.sum::<usize>()
            }
            CheckKind::Tcp { address, .. } => address.len(),
            _ => 0,
        };
        // The largest output is reserved, so that a full catalog still accepts results.
        let unused = OUTPUT_BYTES_MAX.saturating_sub(self.status.output.len());
        let reserved = if self.spec.kind.is_run_by_node() { unused } else { 0 };
        OBJECT_BYTES + self.text_bytes() + definition + reserved
    }

    /// Returns the size of the text that clients can read.
    pub(crate) fn text_bytes(&self) -> usize {
        let names = [&self.node, &self.spec.id, &self.spec.name, &self.spec.notes, &self.spec.service_id];
        size(names.into_iter().chain(&self.service_tags)) + self.status.output.len()
    }
}
