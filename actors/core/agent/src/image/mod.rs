//! Image identity: which image a service revision runs, and how a node gets it.
//!
//! A manager resolves the image name once per revision and records the result as a
//! [`ResolvedImage`](shoal_model::ResolvedImage). Nodes then pull the image by digest, or receive
//! it from a peer by ID and verify its content. A worker never resolves a name for other nodes
//! unless the user selects it as the source.

pub mod cleanup;
pub mod owners;
mod resolve;
mod store;
#[cfg(test)]
mod tests;
mod transfer;

pub use resolve::{
    LookupError, Refresh, Resolution, Source, SourceError, inherit, needs_resolution, record,
    resolve_without_registry, source_node,
};
pub use store::{
    ExportedImage, ImageCall, ImageExport, ImageStore, ImageUse, ImportError, UploadContent, UploadImport,
};
pub use transfer::{
    HOLDERS_MAX, ImageOffer, ImageOffers, ImageRequest, ImageSource, KnownLayer, PendingArchive, Step,
    TaskOffers, Transfer, TransferBudget, TransferLimits, is_holder_down, is_source_down, offer,
    offer_upload, shared_layers, steps,
};
