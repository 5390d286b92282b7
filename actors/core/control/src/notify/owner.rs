//! The owners among which an outbox and its messages are divided.

use shoal_state::notifications::Subject;
use shoal_state::store::State;

/// Whose event it is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Owner<'a> {
    /// The cluster and its nodes. Their events go first, and are never summarized.
    Infrastructure,
    /// The services of no tenant, and all cluster containers.
    Administrators,
    Tenant(&'a str),
}

impl<'a> Owner<'a> {
    pub(super) fn of(state: &'a State, subject: &Subject) -> Self {
        match subject {
            _ if is_infrastructure(subject) => Self::Infrastructure,
            // The name determines the owner even after the service was removed.
            Subject::Service(name, _) => state
                .tenants()
                .reserving(name)
                .map_or(Self::Administrators, |tenant| Self::Tenant(&tenant.name)),
            _ => Self::Administrators,
        }
    }
}

pub(super) const fn is_infrastructure(subject: &Subject) -> bool {
    match subject {
        Subject::Cluster | Subject::Node(_) => true,
        Subject::Service(..) | Subject::Container(_) => false,
    }
}
