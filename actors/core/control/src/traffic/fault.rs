//! The ways in which a route can fail its visitors.

use std::fmt;
use std::net::SocketAddr;

use shoal_model::TaskId;

/// Why a route fails its visitors.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TrafficFault {
    /// A task accepts no connections on the route's port.
    NotListening { task: TaskId, task_name: String, port: u16, listeners: Vec<SocketAddr> },
    /// Requests keep arriving, and none succeeds.
    NoSuccess,
    /// Most responses are errors.
    MostlyErrors { percent: u64 },
    /// The new tasks return more errors than the old ones, which may have had no requests.
    MoreErrors { percent: u64, percent_before: Option<u64> },
    /// The new tasks answer only with 4xx, also to requests that the old ones have served.
    Rejections { status: u16 },
}

impl TrafficFault {
    /// Returns the task that shows the fault.
    #[must_use]
    pub const fn task(&self) -> Option<TaskId> {
        match self {
            Self::NotListening { task, .. } => Some(*task),
            _ => None,
        }
    }
}

impl fmt::Display for TrafficFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NotListening { task_name, port, listeners, .. } => {
                let list = Vec::from_iter(listeners.iter().map(ToString::to_string)).join(", ");
                write!(f, "task {task_name} ")?;

                if listeners.is_empty() {
                    write!(
                        f,
                        "does not listen on port {port}, or on any other port; if it starts slowly, \
                         add a health check or set the label shoal.progress-deadline"
                    )
                } else if listeners.iter().any(|addr| addr.port() == *port) {
                    write!(f, "listens on {list}, but loopback is unreachable; listen on 0.0.0.0:{port}")
                } else {
                    write!(f, "does not listen on port {port}; it listens on {list}")
                }
            }
            Self::NoSuccess => {
                f.write_str("every request fails with a server error (5xx) or gets no response")
            }
            Self::Rejections { status } => write!(
                f,
                "the new tasks reject every request, with status {status} for some that the old tasks have \
                 served; if that is intended, deploy with --accept-4xx"
            ),
            Self::MostlyErrors { percent } => {
                write!(f, "{percent}% of the responses are server errors (5xx)")
            }
            Self::MoreErrors { percent, percent_before } => {
                write!(f, "{percent}% of the requests to the new tasks failed")?;
                percent_before.map_or(Ok(()), |before| write!(f, ", compared with {before}% before"))
            }
        }
    }
}
