//! Test harness: an API server for each test and a minimal HTTP client. The tests of the dashboard
//! and of the daemon also include this file and the fake node.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use serde_json::Value;
use shoal_api::{ApiListener, EngineProxy, ListenAddr, ServeOptions, serve};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::sync::watch;
use tokio::task::JoinHandle;

use super::fake::Fake;

/// A running API server. It stops when dropped.
pub(super) struct Server {
    pub(super) dir: tempfile::TempDir,
    pub(super) stop: watch::Sender<bool>,
    pub(super) done: JoinHandle<()>,
}

#[derive(Debug)]
pub(super) struct Reply {
    pub(super) status: u16,
    pub(super) head: String,
    pub(super) body: Vec<u8>,
}

impl Reply {
    pub(super) fn json(&self) -> Value {
        serde_json::from_slice(&self.body)
            .unwrap_or_else(|e| panic!("{e}: {}", String::from_utf8_lossy(&self.body)))
    }

    pub(super) fn message(&self) -> String {
        self.json()["message"].as_str().unwrap_or_default().to_owned()
    }

    pub(super) fn header(&self, name: &str) -> Option<String> {
        self.head.lines().find_map(|line| {
            let (key, value) = line.split_once(':')?;
            key.eq_ignore_ascii_case(name).then(|| value.trim().to_owned())
        })
    }
}

impl Server {
    pub(super) async fn start(fake: &Arc<Fake>, engine: Option<&Path>) -> Self {
        Self::with(fake, engine, ServeOptions { grace: Duration::from_millis(300), ..Default::default() })
            .await
    }

    pub(super) async fn with(fake: &Arc<Fake>, engine: Option<&Path>, options: ServeOptions) -> Self {
        Self::listening(fake, engine, options, |listener| listener).await
    }

    pub(super) async fn listening(
        fake: &Arc<Fake>,
        engine: Option<&Path>,
        options: ServeOptions,
        restrict: fn(ApiListener) -> ApiListener,
    ) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let addr = ListenAddr::Unix(dir.path().join("api.sock"));
        let listener = restrict(ApiListener::bind(&addr, None).await.unwrap());
        let (stop, stopped) = watch::channel(false);
        let engine = EngineProxy { socket: engine.map(Path::to_owned) };
        let done = tokio::spawn(serve(vec![listener], fake.clone(), engine, options, stopped));
        Self { dir, stop, done }
    }

    pub(super) fn socket(&self) -> PathBuf {
        self.dir.path().join("api.sock")
    }

    pub(super) async fn connect(&self) -> UnixStream {
        UnixStream::connect(self.socket()).await.unwrap()
    }

    /// Sends one request and reads the whole response.
    pub(super) async fn call(&self, method: &str, path: &str, body: &str) -> Reply {
        self.request_with(method, path, "", body).await
    }

    pub(super) async fn request_with(&self, method: &str, path: &str, headers: &str, body: &str) -> Reply {
        let mut stream = self.connect().await;
        let length = body.len();
        let request = format!(
            "{method} {path} HTTP/1.1\r\nHost: docker\r\nConnection: close\r\n{headers}Content-Length: {length}\r\n\r\n{body}"
        );
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut raw = Vec::new();
        tokio::time::timeout(Duration::from_secs(20), stream.read_to_end(&mut raw)).await.unwrap().unwrap();
        reply(&raw)
    }
}

/// Parses a raw HTTP response.
pub(super) fn reply(raw: &[u8]) -> Reply {
    let at = raw.windows(4).position(|w| w == b"\r\n\r\n").expect("the response has no complete headers");
    let head = String::from_utf8(raw[..at].to_vec()).unwrap();
    let status = head.split(' ').nth(1).unwrap().parse().unwrap();
    let mut body = raw[at + 4..].to_vec();
    if head.to_ascii_lowercase().contains("transfer-encoding: chunked") {
        body = unchunk(&body);
    }
    Reply { status, head, body }
}

fn unchunk(mut raw: &[u8]) -> Vec<u8> {
    let mut body = Vec::new();
    while let Some(end) = raw.windows(2).position(|w| w == b"\r\n") {
        let size = usize::from_str_radix(std::str::from_utf8(&raw[..end]).unwrap(), 16).unwrap();
        if size == 0 {
            break;
        }
        body.extend_from_slice(&raw[end + 2..end + 2 + size]);
        raw = &raw[end + 4 + size..];
    }
    body
}

/// Percent-encodes a JSON filter for use in a query string.
pub(super) fn filters(json: &str) -> String {
    json.bytes().map(|b| format!("%{b:02X}")).collect()
}
