//! Image identity: which image a service revision runs, and how a node gets it.
//!
//! A manager resolves the image name once per revision and records the result as a
//! [`ResolvedImage`]. Nodes then pull the image by digest, or receive it from a peer by ID and
//! verify its content. A worker never resolves a name for other nodes unless the user selects it as
//! the source.

pub mod cleanup;
mod resolve;
#[cfg(test)]
mod tests;
mod transfer;

pub use resolve::{
    LookupError, Refresh, Resolution, Source, SourceError, inherit, needs_resolution, record,
    resolve_without_registry, source_node,
};
pub use transfer::{
    HOLDERS_MAX, ImageArchive, ImageOffer, ImageRequest, ImageSource, Step, Transfer, TransferBudget,
    TransferLimits, is_source_down, offer, steps,
};

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::model::{Reference, ResolvedImage, Task, TaskSpec};

/// Rewrites tasks for a node that runs version 0.1, which cannot decode a recorded image. This is
/// done per node, so a worker that claims an old version affects only itself.
pub fn downgrade(tasks: &mut [Arc<Task>]) {
    // Tasks that share a spec must still share it, or it would be sent once per task.
    let mut rewritten: BTreeMap<*const TaskSpec, (Arc<TaskSpec>, Arc<TaskSpec>)> = BTreeMap::new();
    for task in tasks {
        let Some(image) = task.spec.container.options.image else { continue };
        let (_, spec) = rewritten.entry(Arc::as_ptr(&task.spec)).or_insert_with(|| {
            let mut spec = TaskSpec::clone(&task.spec);
            spec.container.options.image = None;
            if let ResolvedImage::Registry(digest) = image {
                spec.container.image = Reference::parse(&spec.container.image).pinned(digest);
            }
            // Keep the original spec alive, so that its pointer stays a unique key in `rewritten`.
            (Arc::clone(&task.spec), Arc::new(spec))
        });
        Arc::make_mut(task).spec = Arc::clone(spec);
    }
}
