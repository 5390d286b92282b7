//! Engine health probe. Uses the socket directly instead of the bollard client, to distinguish a
//! refused connection from other errors.

use std::io::{self, ErrorKind};
use std::sync::atomic::{AtomicU32, Ordering};

use shoal_core::task::EngineProbe;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixStream;

/// Every Nth probe requests `/version` instead of `/_ping`. That also checks containerd, but costs
/// more because the engine starts processes to respond.
const VERSION_EVERY: u32 = 7;
const RESPONSE_BYTES_MAX: u64 = 16 << 10;

#[derive(Default)]
pub(crate) struct Prober {
    /// Number of successful probes, which selects `/version` or `/_ping`. A failed probe is not
    /// counted, so the next probe repeats its request.
    successes: AtomicU32,
}

impl Prober {
    pub(crate) async fn probe(&self, socket: &str) -> EngineProbe {
        let is_full = self.successes.load(Ordering::Relaxed).is_multiple_of(VERSION_EVERY);
        match get(socket, if is_full { "/version" } else { "/_ping" }).await {
            // A 4xx status may come from an authorization plugin of a working engine.
            Ok(Some(200..500)) => {
                self.successes.fetch_add(1, Ordering::Relaxed);
                EngineProbe::Responded
            }
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::ConnectionRefused) => {
                EngineProbe::Refused
            }
            _ => EngineProbe::Pending,
        }
    }
}

/// Sends a GET request to the engine. Returns the response status, or `None` if the response is
/// malformed.
async fn get(socket: &str, path: &str) -> io::Result<Option<u16>> {
    let mut engine = UnixStream::connect(socket).await?;
    engine.write_all(format!("GET {path} HTTP/1.0\r\nHost: docker\r\n\r\n").as_bytes()).await?;
    let mut bytes = Vec::new();
    engine.take(RESPONSE_BYTES_MAX).read_to_end(&mut bytes).await?;
    let mut headers = [httparse::EMPTY_HEADER; 64];
    let mut response = httparse::Response::new(&mut headers);
    Ok(response.parse(&bytes).ok().and(response.code))
}
