//! Conversions between core's dispatcher messages and the wire types.

use std::time::Duration;

use bytes::Bytes;
use shoal_agent::mesh::Routes;
use shoal_control::dispatcher::{Incoming, Message};
use shoal_model::NodeId;
use shoal_wire::codec;
use shoal_wire::v1::{
    FromNode, LivenessChallenge, ManagerAddr, NodeSignature, SessionReply, TaskUpdate, ToNode,
};

use super::parts::split;

/// A message for a node.
#[derive(Debug, Clone)]
pub(super) enum Outgoing {
    /// A batch of the node's tasks.
    Tasks(TaskUpdate),
    /// Routes, encoded once and shared by all nodes.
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

/// Encodes routes. Returns `None` if they cannot be sent, in which case nodes keep their current
/// routes.
pub(super) fn routes(routes: &Routes) -> Option<Outgoing> {
    match codec::encode(routes) {
        Ok(body) => Some(Outgoing::Routes(body.into())),
        Err(error) => {
            tracing::error!(%error, "failed to send routes: the service has too many task addresses");
            None
        }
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
