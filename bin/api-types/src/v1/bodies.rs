//! Markers for the bodies of requests and responses that are not one JSON value of one type.

use std::marker::PhantomData;

/// A response that is sent while it is produced.
pub trait Streamed {}

/// Bytes of any length.
pub trait Binary {
    const MEDIA_TYPE: &'static str;
}

impl<T: Binary> Streamed for T {}

/// An encrypted backup of a cluster.
pub enum BackupBytes {}

impl Binary for BackupBytes {
    const MEDIA_TYPE: &'static str = "application/octet-stream";
}

/// The data of a volume, as a tar archive.
pub enum Archive {}

impl Binary for Archive {
    const MEDIA_TYPE: &'static str = "application/x-tar";
}

/// An image without the layers that the receiver has, compressed with Zstandard.
pub enum UploadBytes {}

impl Binary for UploadBytes {
    const MEDIA_TYPE: &'static str = "application/zstd";
}

/// JSON Lines, with one `T` on each line.
pub struct Lines<T>(PhantomData<T>);

impl<T> Streamed for Lines<T> {}

/// Either an `A` or a `B`, depending on the parameters of the request.
pub struct OneOf<A, B>(PhantomData<(A, B)>);

/// An empty response with status 201. Clients decode it from `null`.
#[derive(Debug, serde::Deserialize)]
pub struct Created;

/// A response with status 101, after which the connection carries raw bytes in both directions.
/// The request needs the headers `Connection: Upgrade` and `Upgrade: tcp`.
pub enum Tunnel {}
