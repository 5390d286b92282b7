//! Engine health probe. Uses the socket directly instead of the bollard client, to distinguish a
//! refused connection from other errors.

use std::io::ErrorKind;
use std::sync::atomic::{AtomicU32, Ordering};

use shoal_agent::task::EngineProbe;

use crate::raw::{Error, Request, Response};

/// Every Nth probe requests `/version` instead of `/_ping`. That also checks containerd, but costs
/// more because the engine starts processes to respond.
const VERSION_EVERY: u32 = 7;

#[derive(Default)]
pub(crate) struct Prober {
    /// Number of successful probes, which selects `/version` or `/_ping`. A failed probe is not
    /// counted, so the next probe repeats its request.
    successes: AtomicU32,
}

impl Prober {
    pub(crate) async fn probe(&self, socket: &str) -> EngineProbe {
        let is_full = self.successes.load(Ordering::Relaxed).is_multiple_of(VERSION_EVERY);
        // The caller decides how long the engine may take.
        let request = Request { timeout: None, ..Request::get(if is_full { "/version" } else { "/_ping" }) };
        match request.send(socket).await {
            // A 4xx status may come from an authorization plugin of a working engine.
            Ok(Response { status: 200..500, .. }) => {
                self.successes.fetch_add(1, Ordering::Relaxed);
                EngineProbe::Responded
            }
            Err(Error::Connect(error))
                if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::ConnectionRefused) =>
            {
                EngineProbe::Refused
            }
            _ => EngineProbe::Pending,
        }
    }
}
