//! Decides how long a task's connections may delay its stop signal.
//!
//! Draining never closes a connection. Those that are still open afterwards belong to the
//! application, which closes them during its stop grace period.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::Options;

/// Default for connections whose requests cannot be seen. It is short because they may never end.
const CONNECTIONS_DEFAULT: Duration = Duration::from_secs(10);
/// The limits for requests and for other connections while the service is down. Swarm waits two
/// seconds before it sends the stop signal, so the outage is not longer than there.
const DURING_OUTAGE: (Duration, Duration) = (Duration::from_secs(2), Duration::from_secs(1));

/// The connections that a draining task still has.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OpenConnections {
    /// Plain HTTP/1 connections, which leave the task after their current request.
    pub requests: u32,
    /// Connections and UDP flows of all protocols, including those in `requests`.
    pub all: u32,
}

impl OpenConnections {
    /// Returns whether a task that has been draining for `elapsed` should get its stop signal.
    #[must_use]
    pub fn are_drained(self, options: &Options, elapsed: Duration) -> bool {
        let (requests, others) = match (options.is_replacing, options.is_drain_set) {
            (true, true) => (options.drain, DURING_OUTAGE.1),
            (true, false) => DURING_OUTAGE,
            (false, true) => (options.drain, options.drain),
            (false, false) => (options.drain, CONNECTIONS_DEFAULT),
        };
        let is_over = |open: u32, limit: Duration| open == 0 || elapsed >= limit.min(options.drain);
        is_over(self.requests, requests) && is_over(self.all, others)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const REQUEST: OpenConnections = OpenConnections { requests: 1, all: 1 };
    const SESSION: OpenConnections = OpenConnections { requests: 0, all: 1 };

    fn seconds(open: OpenConnections, options: &Options) -> u64 {
        (0..).find(|seconds| open.are_drained(options, Duration::from_secs(*seconds))).unwrap()
    }

    #[test]
    fn task_without_connections_stops_at_once() {
        assert_eq!(seconds(OpenConnections::default(), &Options::default()), 0);
    }

    #[test]
    fn requests_get_longer_than_sessions() {
        assert_eq!((seconds(REQUEST, &Options::default()), seconds(SESSION, &Options::default())), (60, 10));
    }

    #[test]
    fn last_task_does_not_prolong_the_outage() {
        let options = Options { is_replacing: true, ..Options::default() };
        assert_eq!((seconds(REQUEST, &options), seconds(SESSION, &options)), (2, 1));
    }

    #[test]
    fn label_extends_sessions_only_while_other_tasks_serve() {
        let options = Options { drain: Duration::from_secs(300), is_drain_set: true, ..Options::default() };
        assert_eq!((seconds(REQUEST, &options), seconds(SESSION, &options)), (300, 300));
        let options = Options { is_replacing: true, ..options };
        assert_eq!((seconds(REQUEST, &options), seconds(SESSION, &options)), (300, 1));
        let options = Options { drain: Duration::ZERO, ..options };
        assert_eq!((seconds(REQUEST, &options), seconds(SESSION, &options)), (0, 0));
    }
}
