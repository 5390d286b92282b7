//! The Git sources, and the results that they have reported.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use imbl::OrdMap;
use serde::{Deserialize, Serialize};
use shoal_model::version::ShoalVersion;
use shoal_model::{NodeId, Timestamp, preview};

use crate::difference::Difference;

/// The time without a successful poll after which a source is stalled.
const STALL_TIME: Duration = Duration::from_secs(300);

/// Describes a service that deploys a stack from Git. Only that service's secrets have credentials.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Source {
    /// For previews, this is their parent.
    pub stack: String,
    pub url: String,
    /// For previews, this is a pattern.
    pub branch: String,
    pub is_previews: bool,
    /// Whether it only tries the URL and the credentials, without the right to deploy the stack.
    pub is_check: bool,
    pub is_administrator: bool,
    pub build_node: Option<NodeId>,
    pub webhook_host: Option<String>,
    /// SHA-256 digest of the only token that may report its polls.
    pub token: [u8; 32],
    /// Set by `apply`.
    pub status: SourceStatus,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SourceStatus {
    /// Changes when the source is replaced or resumed, which invalidates earlier reports.
    pub generation: u64,
    pub created_at: Timestamp,
    pub is_suspended: bool,
    /// The time of the last successful poll.
    pub polled_at: Option<Timestamp>,
    /// Why the last poll failed.
    pub error: Option<String>,
    pub branches: Branches,
}

/// The last commit that a source has processed, by branch.
pub type Branches = BTreeMap<String, CommitResult>;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CommitResult {
    pub commit: String,
    /// Why it did not become a release.
    pub error: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum SourceWrite {
    /// Creates or replaces a source, with an empty status.
    Put(Box<Source>),
    Remove {
        name: String,
    },
    /// Ends a suspension and discards the results, so that each branch is deployed again.
    Resume {
        name: String,
    },
    /// Records a poll. Ignored unless `generation` is current.
    Report {
        name: String,
        generation: u64,
        error: Option<String>,
        branches: Option<Branches>,
    },
}

impl Source {
    #[must_use]
    pub fn name(&self) -> String {
        let name = if self.is_previews { preview::tenant_name(&self.stack) } else { self.stack.clone() };
        if self.is_check { format!("{name}-check") } else { name }
    }

    /// Returns the stack of its service. Its tenant and its user have the same name.
    #[must_use]
    pub fn own_stack(&self) -> String {
        format!("source-{}", self.name())
    }

    #[must_use]
    pub fn service_name(&self) -> String {
        format!("{}_runner", self.own_stack())
    }

    /// Returns the stack whose deployers can see the source. Its user is one of them. That of a check
    /// stays empty.
    #[must_use]
    pub fn target(&self) -> String {
        if self.is_check { format!("{}.user", self.own_stack()) } else { self.name() }
    }

    /// Returns whether it submits the releases of [`Self::stack`] itself.
    #[must_use]
    pub const fn deploys_stack(&self) -> bool {
        !self.is_previews && !self.is_check
    }

    #[must_use]
    pub fn is_stalled(&self, now: Timestamp) -> bool {
        now.since(self.status.polled_at.unwrap_or(self.status.created_at)) >= STALL_TIME
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Sources {
    by_name: OrdMap<String, Arc<Source>>,
}

impl Sources {
    /// The first version that has sources.
    pub const SINCE: ShoalVersion = ShoalVersion::new(0, 4);

    /// Returns all sources, ordered by name.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = &Arc<Source>> {
        self.by_name.values()
    }

    #[must_use]
    pub fn get(&self, name: &str) -> Option<&Arc<Source>> {
        self.by_name.get(name)
    }

    /// Returns the source that submits the releases of a stack.
    #[must_use]
    pub fn of_stack(&self, stack: &str) -> Option<&Arc<Source>> {
        self.get(stack).filter(|source| source.deploys_stack())
    }

    pub(crate) fn put(&mut self, source: Arc<Source>) {
        self.by_name.insert(source.name(), source);
    }

    pub(crate) fn apply(&mut self, write: SourceWrite, index: u64, at: Timestamp) {
        match write {
            SourceWrite::Put(mut source) => {
                source.status = SourceStatus { generation: index, created_at: at, ..SourceStatus::default() };
                self.put(Arc::from(source));
            }
            SourceWrite::Remove { name } => _ = self.by_name.remove(&name),
            SourceWrite::Resume { name } => {
                let Some(status) = self.status_mut(&name) else { return };

                status.generation = index;
                status.is_suspended = false;
                status.branches.clear();
            }
            SourceWrite::Report { name, generation, error, branches } => {
                let Some(status) = self.status_mut(&name).filter(|it| it.generation == generation) else {
                    return;
                };

                if error.is_none() {
                    status.polled_at = Some(at);
                }
                status.error = error;
                if let Some(branches) = branches {
                    status.branches = branches;
                }
            }
        }
    }

    /// Suspends the source of a stack, if it has one.
    pub(crate) fn suspend(&mut self, stack: &str) {
        if self.of_stack(stack).is_some()
            && let Some(status) = self.status_mut(stack)
        {
            status.is_suspended = true;
        }
    }

    /// Makes the source of a stack deploy its commit again, if it has one.
    pub(crate) fn deploy_again(&mut self, stack: &str, index: u64) {
        if self.of_stack(stack).is_some()
            && let Some(status) = self.status_mut(stack)
        {
            status.generation = index;
            status.branches.clear();
        }
    }

    fn status_mut(&mut self, name: &str) -> Option<&mut SourceStatus> {
        self.by_name.get_mut(name).map(|source| &mut Arc::make_mut(source).status)
    }

    pub(crate) fn records_not_in<'a>(&'a self, other: &'a Self) -> Difference<'a, Arc<Source>> {
        let Self { by_name } = self;

        let mut list = Difference::new();
        list.map(by_name, &other.by_name, |_, source| Arc::clone(source));
        list
    }
}
