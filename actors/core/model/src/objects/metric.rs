//! The kinds of metrics and alerts.

use serde::{Deserialize, Serialize};

/// A kind of metric. The variant order is part of the file and wire formats, so add new ones at the
/// end.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Metric {
    /// CPU usage in cores, such as 1.5.
    Cpu,
    /// Memory usage in bytes, excluding reclaimable memory.
    Memory,
    /// Used fraction (0 to 1) of the fullest disk that the node or its containers write to.
    Disk,
    /// Open client connections.
    Connections,
    /// Requests per second for HTTP/1, and new connections per second for other protocols.
    Requests,
    /// Mean time to the first byte of a response, in seconds.
    Latency,
    /// Connections per second that no task accepted.
    Refused,
    /// Bytes per second received from clients.
    Received,
    /// Bytes per second sent to clients.
    Sent,
    /// Number of tasks that exited on their own since the previous sample.
    Restarts,
    /// HTTP/1 responses per second.
    Responses,
    /// HTTP/1 responses per second with a status of 500 or above.
    Errors,
}

impl Metric {
    pub const ALL: [Self; 12] = [
        Self::Cpu,
        Self::Memory,
        Self::Disk,
        Self::Connections,
        Self::Requests,
        Self::Latency,
        Self::Refused,
        Self::Received,
        Self::Sent,
        Self::Restarts,
        Self::Responses,
        Self::Errors,
    ];

    /// Returns the name used in JSON, options and labels.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Cpu => "cpu",
            Self::Memory => "memory",
            Self::Disk => "disk",
            Self::Connections => "connections",
            Self::Requests => "requests",
            Self::Latency => "latency",
            Self::Refused => "refused",
            Self::Received => "received",
            Self::Sent => "sent",
            Self::Restarts => "restarts",
            Self::Responses => "responses",
            Self::Errors => "errors",
        }
    }
}

/// The kind of problem that an alert reports.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum AlertKind {
    /// Memory usage is growing and will reach the limit within a week.
    Memory,
    /// The disk will be full within a week.
    Disk,
    /// Tasks keep restarting more than three times an hour.
    Restarts,
    /// Connections have been refused for at least 6 minutes.
    Refused,
}

impl AlertKind {
    pub const ALL: [Self; 4] = [Self::Memory, Self::Disk, Self::Restarts, Self::Refused];

    /// Returns the metric that this kind of alert is based on.
    #[must_use]
    pub const fn metric(self) -> Metric {
        match self {
            Self::Memory => Metric::Memory,
            Self::Disk => Metric::Disk,
            Self::Restarts => Metric::Restarts,
            Self::Refused => Metric::Refused,
        }
    }
}
