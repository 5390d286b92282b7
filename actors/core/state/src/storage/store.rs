//! The interface through which a node reads and writes the data of its local volumes.

use serde::{Deserialize, Serialize};
use shoal_model::labels::Labels;
use shoal_model::{BoxFuture, FoundCopy, MoveId, StampChange, Task};

/// The failure of an operation on a volume's data. Each variant has the complete message.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum VolumeError {
    #[error("{0}")]
    NotFound(String),
    /// The volume already exists, is in use or has an unsupported driver.
    #[error("{0}")]
    Conflict(String),
    /// The received data is malformed, or differs from the original.
    #[error("{0}")]
    Invalid(String),
    /// A file system operation failed, for example because the disk is full.
    #[error("{0}")]
    Disk(String),
    /// The engine or the other node did not respond. The operation may succeed later.
    #[error("{0}")]
    Unavailable(String),
}

impl VolumeError {
    /// Prefixes the message with `context`.
    pub fn add_context(&mut self, context: &str) {
        let (Self::NotFound(message)
        | Self::Conflict(message)
        | Self::Invalid(message)
        | Self::Disk(message)
        | Self::Unavailable(message)) = self;
        *message = format!("{context}: {message}");
    }
}

/// The failure of a [`DataReader`] or a [`DataWriter`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum StreamError {
    #[error("the transfer timed out")]
    TimedOut,
    #[error("the receiver has stopped reading")]
    ReceiverStopped,
    /// The connection, file or node at the other end has failed with this message.
    #[error("{0}")]
    Broken(String),
}

impl StreamError {
    #[must_use]
    pub fn broken(cause: impl std::fmt::Display) -> Self {
        Self::Broken(cause.to_string())
    }
}

/// A stream of untrusted bytes.
pub trait DataReader: Send {
    /// Returns the next bytes, or `None` at the end.
    fn read(&mut self) -> BoxFuture<'_, Result<Option<Vec<u8>>, StreamError>>;
}

/// A reader that passes the size of each part to `count`.
pub struct CountedReader<F> {
    pub reader: Box<dyn DataReader>,
    pub count: F,
}

impl<F: Fn(u64) + Send> DataReader for CountedReader<F> {
    fn read(&mut self) -> BoxFuture<'_, Result<Option<Vec<u8>>, StreamError>> {
        Box::pin(async move {
            let part = self.reader.read().await?;
            (self.count)(part.as_ref().map_or(0, Vec::len) as u64);
            Ok(part)
        })
    }
}

pub trait DataWriter: Send {
    /// Writes `bytes`, and waits while the receiver is busy.
    fn write(&mut self, bytes: Vec<u8>) -> BoxFuture<'_, Result<(), StreamError>>;
}

/// One pass of copying one volume. Each pass transfers the changes since the previous one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopyPass {
    pub id: MoveId,
    pub volume: String,
    /// Whether the tasks have stopped. The pass then fails if anything uses or changes the volume,
    /// or if the copy differs from the original afterwards.
    pub is_final: bool,
}

/// Whether the engine's volume with some name belongs to a given stack, according to its label.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum CopyOwner {
    /// The engine has no such volume. Implicit volumes and project files have other names there.
    Absent,
    Stack,
    Other,
}

pub type VolumeFuture<'a> = BoxFuture<'a, Result<(), VolumeError>>;

/// The local volumes of a node. Dropping a future cancels its operation.
///
/// Received data is staged under another name until it is complete. Only [`Self::delete`] destroys
/// the data of any other volume.
pub trait VolumeStore: Send + Sync + 'static {
    /// Returns what this node has under a volume's name.
    fn inspect<'a>(&'a self, volume: &'a str) -> BoxFuture<'a, Result<FoundCopy, VolumeError>>;

    /// Returns whether a volume belongs to `stack`. A store without labels cannot confirm that.
    fn owner<'a>(
        &'a self,
        _volume: &'a str,
        _stack: &'a str,
    ) -> BoxFuture<'a, Result<CopyOwner, VolumeError>> {
        Box::pin(std::future::ready(Ok(CopyOwner::Other)))
    }

    /// Changes a volume's stamp atomically and durably, and returns what the node had before. A
    /// volume whose directory the daemon cannot access stays without a stamp.
    fn restamp<'a>(
        &'a self,
        volume: &'a str,
        change: StampChange,
    ) -> BoxFuture<'a, Result<FoundCopy, VolumeError>>;

    /// Makes the names of a task's implicit volumes refer to the data that its container mounts.
    /// Succeeds if they already do, or if the runtime reports no mounts.
    fn link<'a>(&'a self, _task: &'a Task) -> VolumeFuture<'a> {
        Box::pin(std::future::ready(Ok(())))
    }

    /// Sends a volume and its stamp to the node that calls [`Self::receive`].
    fn send<'a>(
        &'a self,
        pass: &'a CopyPass,
        reader: &'a mut dyn DataReader,
        writer: &'a mut dyn DataWriter,
    ) -> VolumeFuture<'a>;

    /// Updates the staged copy of a volume and makes it durable. Fails if the volume exists.
    fn receive<'a>(
        &'a self,
        pass: &'a CopyPass,
        reader: &'a mut dyn DataReader,
        writer: &'a mut dyn DataWriter,
    ) -> VolumeFuture<'a>;

    /// Turns a staged copy into the volume. Fails if the volume exists, or if the last pass was not
    /// a successful final one.
    fn publish<'a>(&'a self, id: MoveId, volume: &'a str) -> VolumeFuture<'a>;

    /// Deletes a staged copy, if there is one. A copy that this move has already published is renamed
    /// instead, and a [`VolumeError::Conflict`] reports its new name.
    fn discard<'a>(&'a self, id: MoveId, volume: &'a str) -> VolumeFuture<'a>;

    /// Renames a volume that has been moved, and removes its stamp and the exited task containers
    /// that mount it. Succeeds if that has already happened.
    fn retire<'a>(&'a self, volume: &'a str, new_name: &'a str) -> VolumeFuture<'a>;

    /// Deletes a volume, and the exited task containers that mount it. Succeeds if it does not exist.
    /// Fails if any other container mounts it.
    fn delete<'a>(&'a self, volume: &'a str) -> VolumeFuture<'a>;

    /// Writes a volume as a tar archive. Unless `is_live` is set, fails if the volume is in use.
    fn export<'a>(
        &'a self,
        volume: &'a str,
        is_live: bool,
        writer: &'a mut dyn DataWriter,
    ) -> VolumeFuture<'a>;

    /// Creates a volume from a tar archive. `id` must be new. After a failure or a crash, the volume
    /// has all of the data or does not exist.
    fn import<'a>(
        &'a self,
        id: MoveId,
        volume: &'a str,
        labels: Labels,
        reader: &'a mut dyn DataReader,
    ) -> VolumeFuture<'a>;
}
