//! Serves a container's log directly from the files of the `json-file` driver. The engine takes
//! several microseconds per line and sends each line separately, so the logs of many containers
//! would keep the host busy for minutes.
//!
//! All other cases are left to the engine: other drivers, TTYs, compressed or inaccessible files.

use std::borrow::Cow;
use std::fs::File;
use std::io::{self, BufRead, BufReader, Read as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use bytes::{Bytes, BytesMut};
use serde::Deserialize;
use tokio::io::AsyncWriteExt as _;
use tokio::sync::mpsc;

use shoal_api_types::frames;

const DRIVER: &str = "json-file";
/// Size of the file read buffer.
const READ_BYTES: usize = 256 << 10;
/// Target size of a response chunk.
const PART_BYTES: usize = 64 << 10;
/// Maximum number of chunks queued for a slow reader.
const QUEUE: usize = 4;
/// Maximum line length in the file. Engines split lines at 16 KiB, and JSON escaping can turn each
/// byte into six.
const LINE_BYTES_MAX: u64 = 256 << 10;
/// Maximum number of rotated log files per container.
const FILES_MAX: usize = 100;
const HEAD: &[u8] =
    b"HTTP/1.1 200 OK\r\nContent-Type: application/vnd.docker.raw-stream\r\nConnection: close\r\n\r\n";

/// A request for a container's entire log, without `follow`, `tail` or `since`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct LogRequest {
    /// Container ID or name, still percent-encoded.
    pub(super) container: String,
    streams: Vec<&'static str>,
    has_timestamps: bool,
}

impl LogRequest {
    /// Parses the first bytes of a connection. Returns `None` if they are not a supported log
    /// request.
    pub(super) fn read(bytes: &[u8]) -> Option<Self> {
        let line = bytes.split(|byte| *byte == b'\r').next()?;
        let address =
            std::str::from_utf8(line).ok()?.strip_prefix("GET /containers/")?.strip_suffix(" HTTP/1.1")?;
        // Require a complete request head with nothing after it.
        if !bytes.ends_with(b"\r\n\r\n") {
            return None;
        }
        let (container, query) = address.split_once("/logs?")?;
        let mut wanted = Self { container: container.to_owned(), streams: Vec::new(), has_timestamps: false };
        for pair in query.split('&') {
            match pair {
                "stdout=1" => wanted.streams.push("stdout"),
                "stderr=1" => wanted.streams.push("stderr"),
                "timestamps=1" => wanted.has_timestamps = true,
                "stdout=0" | "stderr=0" | "timestamps=0" | "follow=0" | "details=0" => {}
                _ => return None,
            }
        }
        (!container.contains('/')).then_some(wanted)
    }

    /// Converts one line of the file into a Docker log frame. Returns `false` if it is invalid
    /// JSON.
    fn line(&self, line: &[u8], out: &mut BytesMut) -> bool {
        let Ok(entry) = serde_json::from_slice::<Entry<'_>>(line) else { return false };
        if !self.streams.contains(&&*entry.stream) {
            return true;
        }
        let stream = if entry.stream == "stderr" { 2 } else { 1 };
        let text = entry.log.as_bytes();
        if self.has_timestamps {
            frames::put(stream, &[entry.time.as_bytes(), b" ", text], out);
        } else {
            frames::put(stream, &[text], out);
        }
        true
    }
}

#[derive(Deserialize)]
struct Entry<'a> {
    #[serde(borrow, default)]
    log: Cow<'a, str>,
    #[serde(borrow, default)]
    stream: Cow<'a, str>,
    #[serde(borrow, default)]
    time: Cow<'a, str>,
}

/// The fields of a container inspect response that are needed to read its log files.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct Inspected {
    log_path: String,
    config: Config,
    host_config: HostConfig,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct Config {
    tty: bool,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct HostConfig {
    log_config: LogConfig,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct LogConfig {
    #[serde(rename = "Type")]
    kind: String,
}

impl Inspected {
    /// Opens the container's log files, oldest first. Returns `None` if the engine must serve the
    /// log.
    pub(super) fn files(&self) -> Option<Vec<File>> {
        if self.config.tty || self.host_config.log_config.kind != DRIVER || self.log_path.is_empty() {
            return None;
        }
        let mut files = vec![File::open(&self.log_path).ok()?];
        loop {
            let older = format!("{}.{}", self.log_path, files.len());
            if files.len() > FILES_MAX || Path::new(&format!("{older}.gz")).exists() {
                return None;
            }
            match File::open(older) {
                Ok(file) => files.push(file),
                Err(error) if error.kind() == io::ErrorKind::NotFound => break,
                Err(_) => return None,
            }
        }
        files.reverse();
        // If the log was rotated in the meantime, the same file was opened twice.
        let numbers: Result<std::collections::BTreeSet<u64>, _> =
            files.iter().map(|file| file.metadata().map(|data| data.ino())).collect();
        (numbers.ok()?.len() == files.len()).then_some(files)
    }
}

/// Writes an HTTP response with the contents of the log files.
pub(super) async fn respond(
    request: LogRequest,
    files: Vec<File>,
    mut to: impl tokio::io::AsyncWrite + Unpin,
) -> io::Result<()> {
    let (parts, mut queue) = mpsc::channel::<Bytes>(QUEUE);
    let reading = tokio::task::spawn_blocking(move || {
        for file in files {
            read(&request, BufReader::with_capacity(READ_BYTES, file), &parts)?;
        }
        io::Result::Ok(())
    });
    to.write_all(HEAD).await?;
    while let Some(part) = queue.recv().await {
        to.write_all(&part).await?;
    }
    reading.await.map_err(io::Error::other)??;
    to.shutdown().await
}

fn read(request: &LogRequest, mut file: impl BufRead, parts: &mpsc::Sender<Bytes>) -> io::Result<()> {
    let (mut line, mut out) = (Vec::new(), BytesMut::with_capacity(PART_BYTES * 2));
    loop {
        line.clear();
        let is_complete =
            file.by_ref().take(LINE_BYTES_MAX).read_until(b'\n', &mut line)? > 0 && line.ends_with(b"\n");
        // An incomplete line ends the file, as the engine may still be writing it. Corrupt lines,
        // as left by a full disk, are skipped.
        if is_complete && !request.line(&line, &mut out) {
            tracing::debug!("skipping container log line with invalid JSON");
        }
        if !is_complete || out.len() >= PART_BYTES {
            let part = out.split().freeze();
            if !part.is_empty() && parts.blocking_send(part).is_err() {
                return Err(io::ErrorKind::BrokenPipe.into());
            }
            out.reserve(PART_BYTES * 2);
        }
        if !is_complete {
            return Ok(());
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const RAW_REQUEST: &str = "GET /containers/web.1/logs?stdout=1&stderr=1&follow=0&timestamps=0&details=0 HTTP/1.1\r\nhost: docker\r\n\r\n";

    fn request() -> LogRequest {
        LogRequest::read(RAW_REQUEST.as_bytes()).unwrap()
    }

    #[test]
    fn only_requests_for_entire_log_are_intercepted() {
        assert_eq!(request().container, "web.1");
        for other in [
            RAW_REQUEST.replace("follow=0", "follow=1"),
            RAW_REQUEST.replace("details=0", "details=1"),
            RAW_REQUEST.replace("details=0", "details=0&tail=5"),
            RAW_REQUEST.replace("web.1/logs", "a/b/logs"),
            RAW_REQUEST.replace("GET", "POST"),
            RAW_REQUEST.replace("\r\n\r\n", "\r\n"),
            RAW_REQUEST.replace("/logs", "/json"),
        ] {
            assert_eq!(LogRequest::read(other.as_bytes()), None, "{other}");
        }
    }

    #[tokio::test]
    async fn log_files_are_served_as_frames_oldest_first() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("c-json.log").display().to_string();
        let line = |text: &str, stream: &str| {
            format!("{{\"log\":\"{text}\\n\",\"stream\":\"{stream}\",\"time\":\"T\"}}\n")
        };
        std::fs::write(format!("{path}.1"), line("old", "stdout")).unwrap();
        let now =
            [&line(r"a \u00e9", "stderr"), "{broken\n", &line("b", "stdout"), "{\"log\":\"half"].concat();
        std::fs::write(&path, now).unwrap();
        let host_config = HostConfig { log_config: LogConfig { kind: DRIVER.into() } };
        let inspected = Inspected { log_path: path.clone(), host_config, ..Inspected::default() };
        let mut out = Vec::new();
        respond(request(), inspected.files().unwrap(), &mut out).await.unwrap();
        let mut wanted = BytesMut::from(HEAD);
        for (stream, text) in [(1, "old\n"), (2, "a é\n"), (1, "b\n")] {
            frames::put(stream, &[text.as_bytes()], &mut wanted);
        }
        assert_eq!(out, wanted);
        std::fs::write(format!("{path}.2.gz"), "").unwrap();
        assert!(inspected.files().is_none(), "compressed files are the engine's");
    }

    proptest! {
        #[test]
        fn arbitrary_request_or_line_does_not_panic(bytes: Vec<u8>) {
            let _ = LogRequest::read(&bytes);
            let _ = LogRequest::read(&[b"GET /containers/", &bytes[..], b" HTTP/1.1\r\n\r\n"].concat());
            let _ = request().line(&bytes, &mut BytesMut::new());
        }
    }
}
