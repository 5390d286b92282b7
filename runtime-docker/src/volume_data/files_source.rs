//! Where the project files in copies and checkouts come from, and whom they belong to.

use bollard::Docker;
use shoal_model::{BoxFuture, TaskSpec};

use super::Labels;
use crate::call::Failure;
use crate::labels;

/// An upload of project files that is in the engine.
pub(crate) trait FilesSource: Send + Sync {
    /// Returns its ID in the engine.
    fn id(&self) -> &str;

    /// Has the engine copy the files into a volume, by creating a container with the volume's name.
    fn copy_into<'a>(&'a self, docker: &'a Docker, volume: &'a str) -> BoxFuture<'a, Result<(), Failure>>;
}

/// Returns the labels that name the tenant of a task. An administrator's task has none.
pub(super) fn owner_labels(spec: &TaskSpec) -> Labels {
    let Some(confinement) = &spec.confinement else { return Labels::new() };

    Labels::from([
        (labels::TENANT.to_owned(), confinement.tenant.clone()),
        (labels::TENANT_CREATED.to_owned(), confinement.tenant_created_at.0.to_string()),
    ])
}
