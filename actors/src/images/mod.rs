//! Distributes images between the engines of the cluster. The decision logic is in
//! [`shoal_agent::image`].

mod cleanup;
mod export;
mod permits;
mod receive;
mod restore;
mod server;

pub(crate) use cleanup::remove_unused_images;
pub(crate) use receive::{ClusterImages, TransferStats};
pub(crate) use server::Images;
