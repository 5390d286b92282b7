//! The way to container engines: managers reach that of any node, to show what its containers say, to run commands in them, and to pass
//! images on to nodes that lack them.

use std::io;

use shoal_core::task::BoxFuture;
use tokio::io::{AsyncRead, AsyncWrite};

/// Bytes both ways.
pub trait ByteStream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> ByteStream for T {}

/// A connection on which an engine answers HTTP.
pub type EngineConnection = Box<dyn ByteStream>;

/// This node's engine, and what can be asked of any.
pub trait EngineDoor: Send + Sync + 'static {
    fn open(&self) -> BoxFuture<'_, io::Result<EngineConnection>>;

    /// An image as an archive, from the engine that this connection leads to; none if that does not have it.
    fn save_image<'a>(
        &'a self,
        engine: EngineConnection,
        image: &'a str,
    ) -> BoxFuture<'a, io::Result<Option<EngineConnection>>>;

    /// Where the engine keeps containers and images; none if it has no folder of its own.
    fn data_folder(&self) -> BoxFuture<'_, io::Result<Option<std::path::PathBuf>>> {
        Box::pin(std::future::ready(Ok(None)))
    }

    /// Give this node's engine the images of an archive.
    fn load_images(&self, archive: EngineConnection) -> BoxFuture<'_, io::Result<()>>;
}
