//! Files with data that the managers can send again: a SHA-256 checksum followed by the content.

use std::io;

use ring::digest::{SHA256, SHA256_OUTPUT_LEN, digest};
use serde::Serialize;
use serde::de::DeserializeOwned;
use shoal_raft::disk::Disk;
use shoal_raft::disk::corrupt::quarantine_on;
use shoal_wire::tagged;

/// Maximum average write rate of a cache. Each write replaces the whole file.
pub(crate) const SAVE_BYTES_PER_SECOND: f64 = 512.0 * 1024.0;

/// Returns the content, or `None` if the file is unusable. A corrupt file gets the suffix
/// `.corrupt`.
pub(crate) async fn load<T: DeserializeOwned>(disk: &dyn Disk, file: &str) -> Option<T> {
    let bytes = match disk.read(file).await {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return None,
        Err(error) => {
            tracing::warn!(%error, file, "failed to read a cache");
            return None;
        }
    };
    let cause = match decode(&bytes) {
        Ok(content) => return Some(content),
        Err(cause) => cause,
    };
    if let Err(error) = quarantine_on(disk, file, bytes, &cause).await {
        tracing::warn!(%error, file, "failed to move a corrupt cache aside");
    }
    None
}

/// Replaces the file and returns the size of its content in bytes.
pub(crate) async fn save(disk: &dyn Disk, file: &str, content: impl Serialize) -> io::Result<usize> {
    let content = tagged::encode_oldest(&content).map_err(io::Error::other)?;
    disk.replace(file, [digest(&SHA256, &content).as_ref(), &content].concat()).await?;
    Ok(content.len())
}

fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, String> {
    let (checksum, content) = bytes.split_at_checked(SHA256_OUTPUT_LEN).ok_or("file is truncated")?;
    if digest(&SHA256, content).as_ref() != checksum {
        return Err("checksum mismatch".into());
    }
    tagged::decode(content).map_err(|error| error.to_string())
}
