//! The node's container engine as managers and other nodes reach it.

mod log_file;

use std::io;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::task::{Context, Poll, Waker};

use bytes::{Bytes, BytesMut};
use http_body_util::{BodyExt as _, Full, Limited, StreamBody};
use hyper::body::{Body, Frame, Incoming};
use hyper::client::conn::http1;
use hyper::header::{CONTENT_TYPE, HOST};
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use shoal_actors::engine::{EngineConnection, EngineDoor};
use shoal_core::task::BoxFuture;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, DuplexStream, ReadBuf};
use tokio::net::UnixStream;

use self::log_file::{Inspected, LogRequest};

/// Bytes of an archive that are on their way at once.
const BUFFER_BYTES: usize = 256 << 10;
/// Bytes of what an engine says to an archive: a line for each layer, and the error in the last.
const ANSWER_BYTES_MAX: usize = 1 << 20;

/// A Docker engine, by its unix socket.
pub(crate) struct DockerDoor(pub(crate) PathBuf);

impl EngineDoor for DockerDoor {
    fn open(&self) -> BoxFuture<'_, io::Result<EngineConnection>> {
        Box::pin(async {
            let engine = Way::Engine(UnixStream::connect(&self.0).await?);
            Ok(Box::new(Connection { way: engine, socket: self.0.clone(), is_new: true, reader: None })
                as EngineConnection)
        })
    }

    fn save_image<'a>(
        &'a self,
        engine: EngineConnection,
        image: &'a str,
    ) -> BoxFuture<'a, io::Result<Option<EngineConnection>>> {
        Box::pin(async move {
            let name = utf8_percent_encode(image, NON_ALPHANUMERIC);
            let empty = Full::new(Bytes::new());
            let answer = ask(engine, Method::GET, &format!("/images/{name}/get"), empty).await?;
            match answer.status() {
                StatusCode::OK => {}
                StatusCode::NOT_FOUND => return Ok(None),
                status => return Err(io::Error::other(format!("the engine answers {status}"))),
            }
            let (near, mut far) = tokio::io::duplex(BUFFER_BYTES);
            let mut body = answer.into_body();
            tokio::spawn(async move {
                while let Some(Ok(frame)) = body.frame().await {
                    let Ok(bytes) = frame.into_data() else { continue };
                    if far.write_all(&bytes).await.is_err() {
                        return;
                    }
                }
            });
            Ok(Some(Box::new(near) as EngineConnection))
        })
    }

    fn data_folder(&self) -> BoxFuture<'_, io::Result<Option<PathBuf>>> {
        #[derive(serde::Deserialize)]
        #[serde(rename_all = "PascalCase")]
        struct Info {
            docker_root_dir: PathBuf,
        }
        Box::pin(async { Ok(Some(get::<Info>(&self.0, "/info").await?.docker_root_dir)) })
    }

    fn load_images(&self, archive: EngineConnection) -> BoxFuture<'_, io::Result<()>> {
        Box::pin(async move {
            let frames = futures_util::stream::try_unfold(archive, |mut archive| async move {
                let mut bytes = BytesMut::with_capacity(BUFFER_BYTES);
                let read = archive.read_buf(&mut bytes).await?;
                Ok::<_, io::Error>((read > 0).then(|| (Frame::data(bytes.freeze()), archive)))
            });
            let body = StreamBody::new(Box::pin(frames));
            let answer = ask(self.open().await?, Method::POST, "/images/load?quiet=1", body).await?;
            let status = answer.status();
            let said = Limited::new(answer.into_body(), ANSWER_BYTES_MAX).collect().await;
            let said = said.map_err(io::Error::other)?.to_bytes();
            // An engine has begun its answer by the time that it finds a fault.
            let said = String::from_utf8_lossy(&said);
            if status == StatusCode::OK && !said.contains("\"errorDetail\"") {
                return Ok(());
            }
            Err(io::Error::other(format!("the engine answers {status}: {}", said.trim())))
        })
    }
}

/// Where a connection leads.
enum Way {
    Engine(UnixStream),
    /// To what reads a log on the engine's behalf.
    Log(DuplexStream),
}

/// A connection to the engine, which a request for a whole log turns to the log's file.
struct Connection {
    way: Way,
    socket: PathBuf,
    /// Whether nothing was sent yet.
    is_new: bool,
    /// Who waits for an answer before anything was asked.
    reader: Option<Waker>,
}

impl Connection {
    fn turn(&mut self, request: LogRequest, head: &[u8]) {
        let (near, far) = tokio::io::duplex(BUFFER_BYTES);
        if let Way::Engine(engine) = std::mem::replace(&mut self.way, Way::Log(near)) {
            let (socket, head) = (self.socket.clone(), head.to_vec());
            tokio::spawn(async move {
                if let Err(error) = read_log(&socket, request, engine, &head, far).await {
                    tracing::debug!(%error, "whoever read a log is gone");
                }
            });
        }
        // The answer comes from elsewhere than where it is waited for.
        if let Some(reader) = self.reader.take() {
            reader.wake();
        }
    }
}

/// Answer from the log's file, or let the engine do it.
async fn read_log(
    socket: &Path,
    request: LogRequest,
    mut engine: UnixStream,
    head: &[u8],
    mut to: DuplexStream,
) -> io::Result<()> {
    let path = format!("/containers/{}/json", request.container);
    let inspected = get::<Inspected>(socket, &path);
    if let Some(files) = inspected.await.ok().and_then(|inspected| inspected.files()) {
        return log_file::answer(request, files, to).await;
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
        match &mut self.way {
            Way::Engine(engine) => Pin::new(engine).poll_read(cx, buf),
            Way::Log(log) => Pin::new(log).poll_read(cx, buf),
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
        match &mut self.way {
            Way::Engine(engine) => Pin::new(engine).poll_write(cx, buf),
            Way::Log(log) => Pin::new(log).poll_write(cx, buf),
        }
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match &mut self.way {
            Way::Engine(engine) => Pin::new(engine).poll_flush(cx),
            Way::Log(log) => Pin::new(log).poll_flush(cx),
        }
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match &mut self.way {
            Way::Engine(engine) => Pin::new(engine).poll_shutdown(cx),
            Way::Log(log) => Pin::new(log).poll_shutdown(cx),
        }
    }
}

/// What an engine answers as JSON.
async fn get<T: serde::de::DeserializeOwned>(socket: &Path, path: &str) -> io::Result<T> {
    let connection = Box::new(UnixStream::connect(socket).await?);
    let answer = ask(connection, Method::GET, path, Full::new(Bytes::new())).await?;
    let said = Limited::new(answer.into_body(), ANSWER_BYTES_MAX).collect().await;
    Ok(serde_json::from_slice(&said.map_err(io::Error::other)?.to_bytes())?)
}

/// Ask an engine over this connection.
async fn ask<B>(
    connection: EngineConnection,
    method: Method,
    path: &str,
    body: B,
) -> io::Result<Response<Incoming>>
where
    B: Body<Data = Bytes> + Send + 'static,
    B::Error: Into<Box<dyn std::error::Error + Send + Sync>>,
{
    let (mut sender, driving) = http1::handshake(TokioIo::new(connection)).await.map_err(io::Error::other)?;
    tokio::spawn(async move {
        if let Err(error) = driving.await {
            tracing::debug!(%error, "a connection to an engine ended in an error");
        }
    });
    let request = Request::builder().method(method).uri(path).header(HOST, "docker");
    let request = request.header(CONTENT_TYPE, "application/x-tar").body(body).map_err(io::Error::other)?;
    sender.send_request(request).await.map_err(io::Error::other)
}
