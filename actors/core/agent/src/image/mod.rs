//! Image identity: which image a service revision runs, and how a node gets it.
//!
//! A manager resolves the image name once per revision and records the result as a
//! [`ResolvedImage`](shoal_model::ResolvedImage). Nodes then pull the image by digest, or receive
//! it from a peer by ID and verify its content. A worker never resolves a name for other nodes
//! unless the user selects it as the source.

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
