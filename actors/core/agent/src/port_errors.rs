//! Published ports that nodes cannot serve. Nodes send them to the managers with their metrics.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};
use shoal_model::{NodeId, PortMode, Protocol, ServiceId, sanitize_text};
use shoal_state::store::State;

/// The name under which the ports of the HTTP ingress are listed. No service can have it.
pub const INGRESS_NAME: &str = "(ingress)";
/// Maximum number of services in a node's report.
pub const SERVICES_MAX: usize = 64;
/// Maximum length of a cause or a service name in a report.
const TEXT_BYTES_MAX: usize = 256;
/// Maximum number of further nodes that a problem names.
const NAMES_MAX: usize = 3;

/// The ports of one service that a node cannot serve.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PortError {
    pub service: String,
    /// The protocol of the first port.
    pub protocol: Protocol,
    /// The first port.
    pub port: u16,
    /// The number of further ports.
    pub more: u16,
    /// Why the first port is not served.
    pub cause: String,
}

impl PortError {
    /// Merges the errors of each service into one, and limits the size of the result.
    #[must_use]
    pub fn summarize(errors: impl IntoIterator<Item = Self>) -> Vec<Self> {
        let mut merged: BTreeMap<String, Self> = BTreeMap::new();
        for mut error in errors.into_iter().filter(|error| error.service.len() <= TEXT_BYTES_MAX) {
            if let Some(first) = merged.get_mut(&error.service) {
                first.more = first.more.saturating_add(error.more).saturating_add(1);
            } else if merged.len() < SERVICES_MAX {
                let cause = &error.cause[..error.cause.floor_char_boundary(TEXT_BYTES_MAX)];
                error.cause = sanitize_text(cause);
                merged.insert(error.service.clone(), error);
            }
        }
        merged.into_values().collect()
    }

    /// Names the ports, as in `port 80/tcp` or `port 80/tcp and 9 more`.
    #[must_use]
    pub fn ports(&self) -> String {
        let protocol = match self.protocol {
            Protocol::Tcp => "tcp",
            Protocol::Udp => "udp",
            Protocol::Sctp => "sctp",
        };
        match self.more {
            0 => format!("port {}/{protocol}", self.port),
            more => format!("port {}/{protocol} and {more} more", self.port),
        }
    }
}

/// The ports of one service that are not served on some nodes. `Display` formats the message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PortProblem {
    /// The name of the first node, and its report.
    node: String,
    error: PortError,
    /// The names of the further nodes.
    others: Vec<String>,
}

impl PortProblem {
    /// Groups the nodes' reports by service. It ignores those of nodes that are down, and those
    /// about a port that the service does not publish.
    pub(crate) fn collect<'a>(
        state: &State,
        reports: impl Iterator<Item = (NodeId, &'a PortError)>,
    ) -> BTreeMap<ServiceId, Self> {
        let mut problems: BTreeMap<ServiceId, Self> = BTreeMap::new();
        for (node, error) in reports {
            let Some(node) = state.node(node).filter(|node| !node.is_down()) else { continue };
            let Some(service) = state.service_named(&error.service) else { continue };
            let mut ports = service.spec.endpoint.ports_in(PortMode::Ingress);
            if !ports.any(|port| (port.protocol, port.published_port) == (error.protocol, error.port)) {
                continue;
            }
            let node = sanitize_text(node.name());
            if let Some(problem) = problems.get_mut(&service.id) {
                problem.others.push(node);
            } else {
                problems.insert(service.id, Self { node, error: error.clone(), others: Vec::new() });
            }
        }
        problems
    }

    /// Returns whether every node that is not down is affected.
    #[must_use]
    pub fn is_everywhere(&self, state: &State) -> bool {
        self.others.len() + 1 >= state.nodes().filter(|node| !node.is_down()).count()
    }
}

impl fmt::Display for PortProblem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "cannot serve {} on node {}: {}", self.error.ports(), self.node, self.error.cause)?;
        let (named, rest) = self.others.split_at(self.others.len().min(NAMES_MAX));
        match (named.join(", "), rest.len()) {
            (names, _) if names.is_empty() => Ok(()),
            (names, 0) => write!(f, " (also affected: {names})"),
            (names, rest) => write!(f, " (also affected: {names} and {rest} more)"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn error(service: &str, port: u16, cause: &str) -> PortError {
        PortError { service: service.into(), port, cause: cause.into(), ..PortError::default() }
    }

    #[test]
    fn port_range_on_many_nodes_is_one_short_message() {
        let errors = PortError::summarize((1000..4000).map(|port| error("web", port, "in use")));
        assert_eq!(PortError::summarize(errors.clone()), errors);
        let others = (2..=9).map(|number| format!("h{number}")).collect();
        assert_eq!(
            PortProblem { node: "h1".into(), error: errors[0].clone(), others }.to_string(),
            "cannot serve port 1000/tcp and 2999 more on node h1: in use (also affected: h2, h3, h4 and 5 more)"
        );
    }

    #[test]
    fn report_is_bounded_and_has_no_control_characters() {
        let cause = "\u{1b}é".repeat(1000);
        let errors = PortError::summarize((0..500).map(|port| error(&format!("s{port}"), port, &cause)));
        assert_eq!(errors.len(), SERVICES_MAX);
        assert!(errors.iter().all(|it| it.cause.len() <= TEXT_BYTES_MAX && !it.cause.contains('\u{1b}')));
    }
}
