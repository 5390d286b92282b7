//! The events recorded during a run: host state changes, messages, faults, container steps and
//! client operations.

use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Event {
    /// Virtual microseconds since the run began.
    pub at_us: u64,
    pub what: EventKind,
}

/// The type and details of an event. Hosts are numbered from 1. The trace hashes the `Debug`
/// output, so renaming a variant or field changes the hash of every run.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "snake_case")]
pub enum EventKind {
    /// A host's process started.
    Up { host: usize },
    /// A host's process exited.
    Down {
        host: usize,
        /// Whether the process was killed rather than stopped gracefully.
        killed: bool,
    },
    /// A host's process was paused or resumed.
    Held { host: usize, held: bool },
    /// A message from one host to another.
    Message {
        from: usize,
        to: usize,
        /// The message kind, or `packet` if the run simulates individual packets (`Depth::Full`).
        label: String,
        bytes: usize,
        /// Hash of the content, to distinguish messages of the same size.
        digest: u64,
        /// Arrival time, or `None` if the message was lost.
        arrived_us: Option<u64>,
    },
    /// A fault began.
    Fault {
        /// Matches the ID in the `Healed` event that ends the fault.
        id: u64,
        text: String,
        /// The affected hosts. Empty means all hosts.
        hosts: Vec<usize>,
    },
    /// A fault ended.
    Healed {
        /// ID of the corresponding `Fault` event.
        id: u64,
    },
    /// A host became the leader.
    Leads { host: usize, term: u64 },
    /// A host lost leadership.
    Follows { host: usize },
    /// A container changed its state.
    Task {
        host: usize,
        task: String,
        /// `prepared`, `started`, `healthy`, `unhealthy`, `exited`, `stopped` or `removed`.
        step: String,
    },
    /// A client operation completed.
    Operation {
        /// The host that received the request.
        host: usize,
        text: String,
        /// `done`, `refused` or `unknown`.
        answer: String,
    },
    /// A checker found an invariant violation.
    Broken { checker: String, text: String },
    /// A free-form note.
    Note {
        /// The related host, if any.
        host: Option<usize>,
        text: String,
    },
}

impl EventKind {
    #[must_use]
    pub fn hosts(&self) -> Vec<usize> {
        match self {
            Self::Message { from, to, .. } => vec![*from, *to],
            Self::Fault { hosts, .. } => hosts.clone(),
            Self::Note { host, .. } => host.iter().copied().collect(),
            Self::Healed { .. } | Self::Broken { .. } => Vec::new(),
            Self::Up { host }
            | Self::Down { host, .. }
            | Self::Held { host, .. }
            | Self::Leads { host, .. }
            | Self::Follows { host }
            | Self::Task { host, .. }
            | Self::Operation { host, .. } => vec![*host],
        }
    }
}
