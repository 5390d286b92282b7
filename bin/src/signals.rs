//! The signals that stop the daemon and the relay.

use tokio::signal::unix::{Signal, SignalKind, signal};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum StopReason {
    /// SIGTERM. Supervisors also send it for a restart, so another daemon may follow.
    Restart,
    /// SIGINT.
    Stop,
    /// The node has failed. The exit code is non-zero, since a restart may help.
    Failure,
}

pub(crate) struct Signals {
    term: Signal,
    int: Signal,
}

impl Signals {
    pub(crate) fn new() -> std::io::Result<Self> {
        Ok(Self { term: signal(SignalKind::terminate())?, int: signal(SignalKind::interrupt())? })
    }

    pub(crate) async fn requested(&mut self) -> StopReason {
        tokio::select! {
            biased;
            _ = self.int.recv() => StopReason::Stop,
            _ = self.term.recv() => StopReason::Restart,
        }
    }
}
