//! Access to container engines. Managers connect to any node's engine to read logs, run commands in
//! containers, forward connections to them, and transfer images to nodes that lack them.

mod forward;
mod relay;
pub(crate) mod watch;

pub(crate) use relay::Engines;
pub use shoal_wire::v1::ForwardRequest;

use std::io;

use shoal_model::{BoxFuture, Digest, EngineImage, NodeId};
use tokio::io::{AsyncRead, AsyncWrite};

/// A bidirectional byte stream.
pub trait ByteStream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> ByteStream for T {}

/// A connection to an engine's HTTP API, or to a port of one of its containers.
pub type EngineConnection = Box<dyn ByteStream>;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InspectedImage {
    pub image: EngineImage,
    /// Creation time in seconds since the Unix epoch, or 0 if it is unknown.
    pub created: i64,
    /// The digests of the uncompressed layers, starting with the base.
    pub layers: Vec<Digest>,
}

/// Connects to this node's engine, and runs image requests on a connection to any engine.
pub trait EngineConnector: Send + Sync + 'static {
    fn open(&self) -> BoxFuture<'_, io::Result<EngineConnection>>;

    /// Connects to a TCP port of a container on this node.
    fn connect_port(&self, _request: ForwardRequest) -> BoxFuture<'_, io::Result<EngineConnection>> {
        Box::pin(async { Err(io::Error::other("its node does not run tasks in containers")) })
    }

    /// Looks up an image on `engine`, which is a connection to the engine of `node`.
    fn inspect_image<'a>(
        &'a self,
        engine: EngineConnection,
        node: NodeId,
        name: &'a str,
    ) -> BoxFuture<'a, io::Result<Option<InspectedImage>>>;

    /// Returns the engine's data directory, or `None` if it has none.
    fn data_root(&self) -> BoxFuture<'_, io::Result<Option<std::path::PathBuf>>> {
        Box::pin(std::future::ready(Ok(None)))
    }
}
