//! Access to this node's container engine on behalf of managers and other nodes.

mod images;
mod log_file;
mod ports;

use std::io;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::task::{Context, Poll, Waker};

use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use shoal_actors::engine::{EngineConnection, EngineConnector, ForwardRequest, InspectedImage};
use shoal_model::{BoxFuture, NodeId};
use shoal_runtime_docker::raw::Request;
use shoal_runtime_docker::socket::connect_engine;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _, DuplexStream, ReadBuf};
use tokio::net::UnixStream;

use self::log_file::{Inspected, LogRequest};

/// Size of the buffer between a log file and its reader.
const BUFFER_BYTES: usize = 256 << 10;

/// A Docker engine, reached through its Unix socket.
pub(crate) struct DockerConnector(pub(crate) PathBuf);

impl EngineConnector for DockerConnector {
    fn open(&self) -> BoxFuture<'_, io::Result<EngineConnection>> {
        Box::pin(async {
            let engine = ConnectionTarget::Engine(connect_engine(&self.0).await?);
            Ok(Box::new(Connection { target: engine, socket: self.0.clone(), is_new: true, reader: None })
                as EngineConnection)
        })
    }

    fn connect_port(&self, request: ForwardRequest) -> BoxFuture<'_, io::Result<EngineConnection>> {
        Box::pin(async move {
            let path =
                format!("/containers/{}/json", utf8_percent_encode(&request.container, NON_ALPHANUMERIC));
            let container: ports::Container = fetch(&self.0, Request::get(&path)).await?;
            Ok(Box::new(container.connect(&request).await?) as EngineConnection)
        })
    }

    fn inspect_image<'a>(
        &'a self,
        engine: EngineConnection,
        node: NodeId,
        name: &'a str,
    ) -> BoxFuture<'a, io::Result<Option<InspectedImage>>> {
        Box::pin(images::inspect(engine, node, name))
    }

    fn data_root(&self) -> BoxFuture<'_, io::Result<Option<PathBuf>>> {
        #[derive(serde::Deserialize)]
        #[serde(rename_all = "PascalCase")]
        struct Info {
            docker_root_dir: PathBuf,
        }
        Box::pin(async { Ok(Some(fetch::<Info>(&self.0, Request::get("/info")).await?.docker_root_dir)) })
    }
}

/// The target of a `Connection`.
enum ConnectionTarget {
    Engine(UnixStream),
    /// A pipe to the task that serves a log request in place of the engine.
    Log(DuplexStream),
}

/// A connection to the engine. A request for a container's entire log is served from its log files
/// instead.
struct Connection {
    target: ConnectionTarget,
    socket: PathBuf,
    /// Whether nothing has been written yet.
    is_new: bool,
    /// Waker of a read that started before the first write.
    reader: Option<Waker>,
}

impl Connection {
    fn turn(&mut self, request: LogRequest, head: &[u8]) {
        let (near, far) = tokio::io::duplex(BUFFER_BYTES);
        if let ConnectionTarget::Engine(engine) =
            std::mem::replace(&mut self.target, ConnectionTarget::Log(near))
        {
            let (socket, head) = (self.socket.clone(), head.to_vec());
            tokio::spawn(async move {
                if let Err(error) = read_log(&socket, request, engine, &head, far).await {
                    tracing::debug!(%error, "log stream ended with an error");
                }
            });
        }
        // A pending read is registered with the old stream, so wake it to poll the new one.
        if let Some(reader) = self.reader.take() {
            reader.wake();
        }
    }
}

/// Serves a log request from the log files, or forwards it to the engine if that is not possible.
async fn read_log(
    socket: &Path,
    request: LogRequest,
    mut engine: UnixStream,
    head: &[u8],
    mut to: DuplexStream,
) -> io::Result<()> {
    let path = format!("/containers/{}/json", request.container);
    let inspected = fetch::<Inspected>(socket, Request::get(&path));
    if let Some(files) = inspected.await.ok().and_then(|inspected| inspected.files()) {
        return log_file::respond(request, files, to).await;
    }
    engine.write_all(head).await?;
    tokio::io::copy_bidirectional(&mut to, &mut engine).await.map(drop)
}

impl AsyncRead for Connection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.is_new {
            self.reader = Some(cx.waker().clone());
        }
        match &mut self.target {
            ConnectionTarget::Engine(engine) => Pin::new(engine).poll_read(cx, buf),
            ConnectionTarget::Log(log) => Pin::new(log).poll_read(cx, buf),
        }
    }
}

impl AsyncWrite for Connection {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        if std::mem::take(&mut self.is_new)
            && let Some(request) = LogRequest::read(buf)
        {
            self.turn(request, buf);
            return Poll::Ready(Ok(buf.len()));
        }
        match &mut self.target {
            ConnectionTarget::Engine(engine) => Pin::new(engine).poll_write(cx, buf),
            ConnectionTarget::Log(log) => Pin::new(log).poll_write(cx, buf),
        }
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match &mut self.target {
            ConnectionTarget::Engine(engine) => Pin::new(engine).poll_flush(cx),
            ConnectionTarget::Log(log) => Pin::new(log).poll_flush(cx),
        }
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match &mut self.target {
            ConnectionTarget::Engine(engine) => Pin::new(engine).poll_shutdown(cx),
            ConnectionTarget::Log(log) => Pin::new(log).poll_shutdown(cx),
        }
    }
}

/// Sends a request to the local engine and parses the JSON response.
pub(crate) async fn fetch<T: serde::de::DeserializeOwned>(
    socket: &Path,
    request: Request<'_>,
) -> io::Result<T> {
    let response = request.send(socket).await.map_err(io::Error::other)?;
    response.json().ok_or_else(|| io::Error::other("the engine sent an invalid response"))
}
