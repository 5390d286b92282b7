//! What the features that copy, restrict or restore a service do with each of its labels.
//!
//! No rule has a default, so a new label cannot be forgotten by one of them. Rules for values, and
//! for the labels of other programs, are with those features.

use super::{LABEL_PREFIX, REGISTRY, Scope};
use crate::version::ShoalVersion;

/// The rules of one label of services.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Rules {
    pub tenants: TenantRule,
    pub readers: ReaderRule,
    pub jobs: JobRule,
    pub copies: CopyRule,
    pub previews: PreviewRule,
    pub rollbacks: RollbackRule,
}

/// Whether a tenant's service may have the label. `apply` uses this rule, so changing it for an
/// existing label is a change of format.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TenantRule {
    /// It affects only the service itself.
    Allow,
    /// It needs a grant, because it sends requests from managers, preempts other tasks, or selects
    /// host addresses or other nodes' images.
    Grant,
    /// No grant could limit its values.
    Forbid,
}

/// The version that a cluster must run before a service can have the label.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReaderRule {
    Any,
    /// Older managers reject it for a tenant, so their state would diverge.
    Managers(ShoalVersion),
    /// Older nodes could not read the service's tasks or its route.
    Nodes(ShoalVersion),
}

/// Whether the jobs of `shoal run` and `pre_start` get the label from their service.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum JobRule {
    Keep,
    Omit,
}

/// Whether a copy of a project, such as staging, gets the label from the files. This includes
/// previews.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CopyRule {
    Keep,
    /// It claims a host name or an address, or writes backups.
    Omit,
    /// Only with a route of its own. It must not be omitted then, because it may restrict access.
    IfRouted,
    /// Only with backups or replicas of its own.
    IfProtected,
}

/// Whether a preview gets the label from the files.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PreviewRule {
    Keep,
    /// Only production needs the value in the files.
    Omit,
    /// Like `Omit`, and `apply` rejects it. Changing this is a change of format.
    Forbid,
}

/// What a rollback does with the label while the service has backups. Otherwise, it restores it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RollbackRule {
    Restore,
    /// The current value stays, because an earlier one could end or delete backups.
    Keep,
    /// The current value stays only if the earlier spec has no backups. It depends on the image.
    FillIn,
}

/// The type of each field of [`Rules`] under the field's name, for the registry's macro.
pub(super) mod fields {
    pub(in crate::labels) use super::{
        CopyRule as copies, JobRule as jobs, PreviewRule as previews, ReaderRule as readers,
        RollbackRule as rollbacks, TenantRule as tenants,
    };
}

impl Rules {
    /// Returns the rules of a service's label, or `None` if it is not one of Shoal's.
    #[must_use]
    pub fn of(key: &str) -> Option<Self> {
        if !key.starts_with(LABEL_PREFIX) {
            return None;
        }
        REGISTRY.iter().filter(|entry| entry.matches(key)).find_map(|entry| entry.rules)
    }

    /// Returns the declared rules. It runs at compile time, and fails the build unless exactly the
    /// labels of services have them.
    pub(super) const fn required_for(mut scopes: &[Scope], declared: &[Self]) -> Option<Self> {
        let mut is_for_services = false;
        while let [first, rest @ ..] = scopes {
            is_for_services |= matches!(first, Scope::Service);
            scopes = rest;
        }

        assert!(is_for_services != declared.is_empty(), "exactly the labels of services have rules");
        declared.first().copied()
    }
}
