//! Serves the logs of plain-process tasks through Docker's logs endpoint, so that logs are read the
//! same way for every runtime.

use std::convert::Infallible;
use std::fs::File;
use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt as _, Full, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use shoal_actors::engine::{EngineConnection, EngineConnector, InspectedImage};
use shoal_model::{BoxFuture, NodeId, TaskId};
use tokio::sync::mpsc;

use shoal_api_types::frames;

const BUFFER_BYTES: usize = 64 << 10;
/// Maximum number of bytes read from the end of each log file.
const READ_BYTES_MAX: u64 = 32 << 20;
/// Longer lines are split into several frames, as the Docker engine does.
const LINE_BYTES_MAX: usize = 16 << 10;
/// Interval for polling a followed file.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
const STREAMS: [(u8, &str, &str); 2] = [(1, "stdout", "stdout.log"), (2, "stderr", "stderr.log")];

/// A minimal engine API that serves logs from the process runtime's directory.
pub(crate) struct ProcessConnector(pub(crate) PathBuf);

impl EngineConnector for ProcessConnector {
    fn open(&self) -> BoxFuture<'_, io::Result<EngineConnection>> {
        let (near, far) = tokio::io::duplex(BUFFER_BYTES);
        let dir = self.0.clone();
        tokio::spawn(async move {
            let response = service_fn(move |request| {
                let response = response(&dir, &request);
                async { Ok::<_, Infallible>(response) }
            });
            if let Err(error) = http1::Builder::new().serve_connection(TokioIo::new(far), response).await {
                tracing::debug!(%error, "log client disconnected");
            }
        });
        Box::pin(async { Ok(Box::new(near) as EngineConnection) })
    }

    fn inspect_image<'a>(
        &'a self,
        _: EngineConnection,
        _: NodeId,
        _: &'a str,
    ) -> BoxFuture<'a, io::Result<Option<InspectedImage>>> {
        Box::pin(async { Ok(None) })
    }
}

type HttpResponse = Response<UnsyncBoxBody<Bytes, Infallible>>;

fn rejected(status: StatusCode, why: &str) -> HttpResponse {
    let text = serde_json::json!({ "message": why }).to_string();
    let mut response = Response::new(Full::new(Bytes::from(text)).boxed_unsync());
    *response.status_mut() = status;
    response
}

/// Handles `GET /containers/{name}/logs`, the only supported endpoint.
fn response(dir: &Path, request: &Request<Incoming>) -> HttpResponse {
    let segments: Vec<&str> = request.uri().path().split('/').skip(1).collect();
    let ["containers", name, "logs"] = segments[..] else {
        return rejected(
            StatusCode::NOT_IMPLEMENTED,
            "this node runs tasks as plain processes: only their logs are available",
        );
    };
    // A container name ends with the task ID.
    let task = percent_encoding::percent_decode_str(name).decode_utf8_lossy();
    let task: Option<TaskId> = task.rsplit('.').next().and_then(|id| id.parse().ok());
    let dir = task.map(|task| dir.join(task.to_string())).filter(|dir| dir.is_dir());
    let Some(dir) = dir else {
        return rejected(StatusCode::NOT_FOUND, &format!("No such container: {name}"));
    };
    let query = request.uri().query().unwrap_or_default();
    let get = |wanted: &str| {
        query.split('&').filter_map(|pair| pair.split_once('=')).find(|(key, _)| *key == wanted)
    };
    let is_set = |name: &str| get(name).is_some_and(|(_, value)| value == "1");
    if is_set("timestamps") || get("since").is_some() || get("until").is_some() {
        return rejected(
            StatusCode::BAD_REQUEST,
            "logs of plain processes have no timestamps: omit the timestamps, since and until \
             options",
        );
    }
    let tail = get("tail").and_then(|(_, value)| value.parse().ok());
    let streams: Vec<_> = STREAMS.into_iter().filter(|(_, name, _)| is_set(name)).collect();
    let mut logs: Vec<Followed> =
        streams.iter().map(|(stream, _, file)| Followed::new(*stream, dir.join(file))).collect();
    let follows = is_set("follow");
    let (parts, queue) = mpsc::channel::<Bytes>(16);
    tokio::task::spawn_blocking(move || {
        let mut first = BytesMut::new();
        for log in &mut logs {
            log.begin(tail, &mut first);
        }
        if parts.blocking_send(first.freeze()).is_err() {
            return;
        }
        while follows && dir.is_dir() && !parts.is_closed() {
            std::thread::sleep(POLL_INTERVAL);
            let mut more = BytesMut::new();
            logs.iter_mut().for_each(|log| log.read_more(&mut more));
            if !more.is_empty() && parts.blocking_send(more.freeze()).is_err() {
                return;
            }
        }
    });
    let frames = futures_util::stream::unfold(queue, |mut queue| async {
        let part = queue.recv().await?;
        Some((Ok::<_, Infallible>(Frame::data(part)), queue))
    });
    Response::new(StreamBody::new(frames).boxed_unsync())
}

/// A reader for a task's stdout or stderr log file.
struct Followed {
    stream: u8,
    path: PathBuf,
    /// The inode of the file being read and the current offset.
    at: Option<(u64, u64)>,
    /// An incomplete last line.
    rest: Vec<u8>,
}

impl Followed {
    fn new(stream: u8, path: PathBuf) -> Self {
        Self { stream, path, at: None, rest: Vec::new() }
    }

    /// Emits the existing output, starting with the rotated file, limited to the last `tail` lines.
    fn begin(&mut self, tail: Option<usize>, out: &mut BytesMut) {
        let mut older = self.path.clone().into_os_string();
        older.push(".1");
        let mut text = read_from(Path::new(&older), 0).map(|(bytes, _)| bytes).unwrap_or_default();
        if let Ok((bytes, at)) = read_from(&self.path, 0) {
            text.extend(bytes);
            self.at = Some(at);
        }
        let lines: Vec<&[u8]> = text.split_inclusive(|byte| *byte == b'\n').collect();
        let from = tail.map_or(0, |tail| lines.len().saturating_sub(tail));
        lines[from..].iter().for_each(|line| emit(self.stream, line, out));
    }

    /// Emits the complete lines written since the last read.
    fn read_more(&mut self, out: &mut BytesMut) {
        let Ok(found) = std::fs::metadata(&self.path) else { return };
        let from = self.at.filter(|(inode, read)| *inode == found.ino() && *read <= found.len());
        let Ok((bytes, at)) = read_from(&self.path, from.map_or(0, |(_, read)| read)) else { return };
        self.at = Some(at);
        self.rest.extend(bytes);
        let end = self.rest.iter().rposition(|byte| *byte == b'\n').map(|at| at + 1);
        let end = end.or_else(|| (self.rest.len() > LINE_BYTES_MAX).then_some(self.rest.len()));
        let whole: Vec<u8> = self.rest.drain(..end.unwrap_or_default()).collect();
        whole.split_inclusive(|byte| *byte == b'\n').for_each(|line| emit(self.stream, line, out));
    }
}

/// Reads from offset `from`, skipping all but the last `READ_BYTES_MAX` bytes. Also returns the
/// file's inode and the new offset.
fn read_from(path: &Path, from: u64) -> io::Result<(Vec<u8>, (u64, u64))> {
    let mut file = File::open(path)?;
    let found = file.metadata()?;
    let from = from.max(found.len().saturating_sub(READ_BYTES_MAX));
    file.seek(SeekFrom::Start(from))?;
    let mut bytes = Vec::new();
    file.take(READ_BYTES_MAX).read_to_end(&mut bytes)?;
    let read = from + bytes.len() as u64;
    Ok((bytes, (found.ino(), read)))
}

fn emit(stream: u8, line: &[u8], out: &mut BytesMut) {
    line.chunks(LINE_BYTES_MAX).for_each(|part| frames::put(stream, &[part], out));
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;

    async fn request(dir: &Path, path: &str) -> String {
        let mut connection = ProcessConnector(dir.to_owned()).open().await.unwrap();
        let request = format!("GET {path} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n");
        connection.write_all(request.as_bytes()).await.unwrap();
        let mut response = Vec::new();
        connection.read_to_end(&mut response).await.unwrap();
        String::from_utf8_lossy(&response).into_owned()
    }

    #[tokio::test]
    async fn process_logs_are_served_in_engine_format() {
        let dir = tempfile::tempdir().unwrap();
        let id = TaskId::from_u128(7);
        let own = dir.path().join(id.to_string());
        std::fs::create_dir(&own).unwrap();
        for (name, text) in
            [("stdout.log.1", "one\n"), ("stdout.log", "two\nthree\n"), ("stderr.log", "bad\n")]
        {
            std::fs::write(own.join(name), text).unwrap();
        }
        let path = format!("/containers/web%2E1%2E{id}/logs?stdout=1&stderr=1&follow=0&timestamps=0");
        let all = request(dir.path(), &path).await;
        assert!(all.starts_with("HTTP/1.1 200") && all.contains("one\n") && all.contains("bad\n"), "{all}");
        let last = request(dir.path(), &format!("{path}&tail=1")).await;
        assert!(!last.contains("two") && last.contains("three\n") && last.contains("bad\n"), "{last}");
        assert!(request(dir.path(), "/containers/web.1.x/logs?stdout=1").await.starts_with("HTTP/1.1 404"));
        assert!(request(dir.path(), "/containers/json").await.starts_with("HTTP/1.1 501"));
        assert!(request(dir.path(), &format!("{path}&since=5")).await.starts_with("HTTP/1.1 400"));
        let mut log = Followed::new(1, own.join("stdout.log"));
        let mut out = BytesMut::new();
        log.begin(Some(0), &mut out);
        std::fs::write(own.join("stdout.log"), "two\nthree\nfour\nfi").unwrap();
        log.read_more(&mut out);
        assert_eq!(&out[8..], b"four\n");
    }
}
