//! Conversions between core's dispatcher messages and the wire types.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use shoal_agent::mesh::Routes;
use shoal_control::dispatcher::{Incoming, Message};
use shoal_model::NodeId;
use shoal_model::version::ShoalVersion;
use shoal_net::limits::LogLimit;
use shoal_wire::codec;
use shoal_wire::v1::{
    FromNode, LivenessChallenge, ManagerAddr, NodeSignature, SessionReply, TaskUpdate, ToNode,
};
use shoal_wire::withhold::encode_readable;

use super::parts::split;

/// A message for a node.
#[derive(Debug, Clone)]
pub(super) enum Outgoing {
    /// A batch of the node's tasks.
    Tasks(TaskUpdate),
    /// Routes, encoded once and shared by all nodes of one version.
    Routes(Bytes),
    /// Any other message.
    Other(ToNode),
}

pub(super) fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

/// Converts a message for the wire. Large assignments are split into several messages.
pub(super) fn outgoing(
    message: Message,
    challenge: impl FnOnce(u64, NodeId) -> LivenessChallenge,
) -> Vec<Outgoing> {
    vec![Outgoing::Other(match message {
        Message::Tasks(tasks) => return split(tasks).into_iter().map(Outgoing::Tasks).collect(),
        Message::Heartbeat(period) => ToNode::Beat(millis(period)),
        Message::Ping => ToNode::Ping,
        Message::Acknowledged(number) => ToNode::Acknowledged(number),
        Message::Cluster { view, role } => {
            let managers = view.managers.iter().cloned();
            let managers = managers.map(|(node_id, addr)| ManagerAddr { node_id, addr }).collect();
            ToNode::Cluster { managers, role, removed: view.removed.clone() }
        }
        Message::NetworksRemoved(networks) => ToNode::NetworksRemoved(networks),
        Message::Probe { number, node, addr, within } => ToNode::Probe {
            number,
            node,
            addr,
            challenge: challenge(number, node),
            within_ms: millis(within),
        },
        Message::Renew => ToNode::Renew,
        Message::LeaseGranted(number) => ToNode::LeaseGranted(number),
        Message::Removed => ToNode::Reply(SessionReply::Removed),
    })]
}

/// A route update for several nodes. It is encoded once for each of their versions.
pub(super) struct SharedRoutes<'a> {
    routes: &'a Routes,
    encoded: BTreeMap<ShoalVersion, Option<Bytes>>,
}

impl<'a> SharedRoutes<'a> {
    pub(super) const fn new(routes: &'a Routes) -> Self {
        Self { routes, encoded: BTreeMap::new() }
    }

    /// Returns the message for a node of `version`. Returns `None` if it cannot be sent, in which
    /// case the node keeps its current routes.
    pub(super) fn message(&mut self, version: ShoalVersion, withheld: &LogLimit) -> Option<Outgoing> {
        let encode = || {
            let body = encode_readable(self.routes, version, codec::encode, |error| {
                if let Some(times) = withheld.should_log() {
                    tracing::warn!(%error, times, "withheld a route from the nodes of an older version");
                }
            });
            if let Err(error) = &body {
                tracing::error!(%error, "failed to send routes: the service has too many task addresses");
            }
            body.ok().map(Bytes::from)
        };
        self.encoded.entry(version).or_insert_with(encode).clone().map(Outgoing::Routes)
    }
}

/// Converts a message from the wire, unless it is only for the actor. `is_proven` verifies a node's
/// signature over the liveness challenge with the given number.
pub(super) fn incoming(
    message: FromNode,
    is_proven: impl FnOnce(u64, NodeId, &NodeSignature) -> bool,
) -> Option<Incoming> {
    Some(match message {
        FromNode::Beat => Incoming::Heartbeat,
        FromNode::Suspects(nodes) => Incoming::Suspects(nodes),
        FromNode::Reports { number, reports } => {
            let reports = reports.into_iter().map(|report| (report.task_id, report.status)).collect();
            Incoming::Reports { number, reports }
        }
        FromNode::Described(description) => Incoming::Described(description),
        FromNode::Engine(health) => Incoming::Engine(health),
        FromNode::Volumes(volumes) => Incoming::Volumes(volumes),
        FromNode::VolumeRemoved(name, copy) => Incoming::VolumeRemoved(name, copy),
        FromNode::RenewLease(number) => Incoming::RenewLease(number),
        FromNode::Leaving => Incoming::Leaving,
        FromNode::Trust(trust) => Incoming::Trust(trust),
        FromNode::NetworksCleared(networks) => Incoming::NetworksCleared(networks),
        FromNode::Probed { number, node, proof } => {
            let is_reachable = proof.is_some_and(|proof| is_proven(number, node, &proof));
            Incoming::Probed { number, node, is_reachable }
        }
        FromNode::Addresses(_) | FromNode::IngressApplied(_) => return None,
    })
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use shoal_agent::mesh::{Route, RouteOwner};
    use shoal_model::ServiceId;

    use super::*;

    fn route(number: u128) -> Route {
        Route {
            owner: RouteOwner::Service(ServiceId::from_u128(number)),
            name: format!("s{number}"),
            ports: Vec::new(),
            options: Default::default(),
            backends: Default::default(),
            networks: Vec::new(),
            others: Default::default(),
            stack: None,
            http: Default::default(),
            next_version_field: false,
        }
    }

    #[test]
    fn old_worker_gets_all_routes_except_those_with_a_new_field() {
        let plain = Arc::new(route(1));
        let extended = Arc::new(Route { next_version_field: true, ..route(2) });
        let routes = Routes::Complete(vec![Arc::clone(&plain), extended]);

        let mut shared = SharedRoutes::new(&routes);
        let mut received = |version| match shared.message(version, &LogLimit::default()) {
            Some(Outgoing::Routes(body)) => codec::decode::<Routes>(&body, version).unwrap(),
            other => panic!("expected routes: {other:?}"),
        };
        assert_eq!(received(ShoalVersion::NEXT), routes);
        assert_eq!(received(ShoalVersion::EARLIEST), Routes::Complete(vec![plain]));
    }
}
