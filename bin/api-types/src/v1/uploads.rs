//! Types for uploading images and project files to a stack.

use super::responses;
use crate::{UploadRef, object};

object! {
    /// An image that a client is about to upload.
    #[cfg_attr(test, derive(utoipa::ToSchema))]
    UploadQuery {
        /// The digest of the image's configuration, if the client knows it.
        #[serde(rename = "ID")]
        id: String,
        /// The digests of the uncompressed layers, starting with the base.
        layers: Vec<String>,
    }
}

object! {
    /// A build in the engine of a node.
    #[cfg_attr(test, derive(utoipa::ToSchema))]
    BuildQuery {
        /// The node's name or ID. A Git source always gets its own build node.
        node: String,
        /// Whether the build has started. It then needs less space, and the node removes nothing.
        is_running: bool,
    }
}

responses! {
    /// The parts of an image that a client has to send.
    pub struct UploadStatus {
        /// Set if the stack already has the image, so that nothing has to be sent.
        pub upload: Option<Upload>,
        /// The number of leading layers that an upload to this manager may omit.
        pub known_layers: u32,
        /// The ID of the upload that has these layers, or empty.
        pub base: String,
    }

    /// An image or project files that a stack has received.
    pub struct Upload {
        /// The value for `UploadedImage` in a container spec, or for `Files.Upload` in a mount.
        pub image: UploadRef,
        /// The image's architecture, such as `amd64`.
        pub architecture: String,
        /// The size of all layers in bytes, without compression.
        pub size: u64,
        /// The number of managers that have a copy.
        pub copies: u32,
    }
}
