//! The sending side of image transfers, which the CLI and the daemon share.
//!
//! A stream is a tar archive of blobs, usually compressed with zstd. The receiver ignores file
//! names, and identifies each blob by its digest. The sender may omit the leading layers that the
//! receiver already has.
//!
//! An *upload* consists of a configuration and uncompressed layers. The digest of such a layer is
//! the same in Docker's classic and containerd image stores, and its [`manifest`] can be derived.
//!
//! All functions block.

#![forbid(unsafe_code)]

mod blob;
mod saved;
#[cfg(test)]
mod tests;

use std::fs::File;
use std::io::{self, Read};

use shoal_model::{Digest, UploadLayer};

pub use self::blob::{Compression, Stream, digest, finish_digest};
pub use self::saved::SavedImage;

pub const OCI_MANIFEST: &str = "application/vnd.oci.image.manifest.v1+json";
const OCI_CONFIG: &str = "application/vnd.oci.image.config.v1+json";
const OCI_LAYER: &str = "application/vnd.oci.image.layer.v1.tar";
/// Faster than a gigabit link, with a window of 512 KiB.
pub const COMPRESSION_LEVEL: i32 = 1;

/// Returns the manifest of an image with uncompressed layers. Its digest is stored in the cluster,
/// so these bytes must never change.
#[must_use]
pub fn manifest(config: &[u8], layers: &[UploadLayer]) -> Vec<u8> {
    let descriptor = |kind: &str, digest: Digest, size: u64| {
        format!(r#"{{"mediaType":"{kind}","digest":"{digest}","size":{size}}}"#)
    };
    let config = descriptor(OCI_CONFIG, digest(config), config.len() as u64);
    let layers: Vec<_> = layers.iter().map(|layer| descriptor(OCI_LAYER, layer.digest, layer.size)).collect();
    let layers = layers.join(",");

    format!(r#"{{"schemaVersion":2,"mediaType":"{OCI_MANIFEST}","config":{config},"layers":[{layers}]}}"#)
        .into()
}

/// Compresses a stream while it is read.
///
/// # Errors
/// Fails if the compressor cannot be allocated.
pub fn compress(stream: impl Read + Send + 'static) -> io::Result<Stream> {
    Ok(Box::new(zstd::stream::read::Encoder::new(stream, COMPRESSION_LEVEL)?))
}

/// Returns a file without a name for an archive. Prefers `/var/tmp` to the default, because `/tmp`
/// is often in memory.
///
/// # Errors
/// Fails if no temporary directory is writable.
pub fn temporary_file() -> io::Result<File> {
    if cfg!(target_os = "linux") && std::env::var_os("TMPDIR").is_none() {
        return tempfile::tempfile_in("/var/tmp").or_else(|_| tempfile::tempfile());
    }
    tempfile::tempfile()
}
