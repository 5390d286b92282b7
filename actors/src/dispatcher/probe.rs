//! Indirect probes of a node that the leader cannot reach. Other nodes relay the leader's challenge
//! and return the signed response.

use std::net::SocketAddr;
use std::time::Duration;

use ring::hmac;
use shoal_model::NodeId;
use shoal_net::runtime::timer_slots;
use shoal_net::{CallError, Endpoint, Peer};
use shoal_wire::Kind;
use shoal_wire::v1::{FromNode, LivenessChallenge, NodeSignature};
use tokio::time::Instant;

/// Generates liveness challenges. They are unpredictable, so a response cannot be obtained in
/// advance.
#[derive(Debug, Clone)]
pub(super) struct Challenges {
    key: hmac::Key,
}

impl Challenges {
    pub(super) fn new(secret: &[u8; 32]) -> Self {
        Self { key: hmac::Key::new(hmac::HMAC_SHA256, secret) }
    }

    /// Derives the challenge for a probe number and node in one leadership term.
    pub(super) fn challenge(&self, term: u64, number: u64, node: NodeId) -> LivenessChallenge {
        let words = [&term.to_be_bytes()[..], &number.to_be_bytes(), &node.as_u128().to_be_bytes()].concat();
        let tag = hmac::sign(&self.key, &words);
        tag.as_ref().first_chunk().copied().unwrap_or_default()
    }
}

/// The leader's request to probe another node.
pub(super) struct ProbeRequest {
    pub(super) number: u64,
    pub(super) node: NodeId,
    pub(super) addr: String,
    pub(super) challenge: LivenessChallenge,
    pub(super) within: Duration,
}

/// Sends the challenge to the node and returns the report for the leader. Returns `None` if the probe
/// timed out while this node was slow itself.
pub(super) async fn probe_peer(endpoint: Endpoint, probe_request: ProbeRequest) -> Option<FromNode> {
    let ProbeRequest { number, node, addr, challenge, within } = probe_request;
    let deadline = Instant::now() + within;
    let probe = async {
        let peer = Peer { node_id: Some(node), addr: addr.parse::<SocketAddr>().ok()? };
        let call = || {
            let left = deadline.saturating_duration_since(Instant::now());
            endpoint.call(&peer, Kind::Probe, &challenge, left)
        };
        let response = match call().await {
            // A node that has restarted resets the connections that were made to its previous
            // process, so try the call once more.
            Err(CallError::Lost(_)) => call().await,
            response => response,
        };
        response.ok()?.decode::<NodeSignature>().ok()
    };
    let proof = probe.await;
    (proof.is_some() || timer_slots::is_punctual(deadline, within)).then_some(FromNode::Probed {
        number,
        node,
        proof,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn challenge_changes_when_any_of_its_inputs_changes() {
        let challenges = Challenges::new(&[1; 32]);
        let probe_peer = |term, number, node| challenges.challenge(term, number, NodeId::from_u128(node));
        let all = [probe_peer(1, 1, 1), probe_peer(2, 1, 1), probe_peer(1, 2, 1), probe_peer(1, 1, 2)];
        assert_eq!(all.iter().collect::<std::collections::BTreeSet<_>>().len(), 4);
        assert_eq!(probe_peer(1, 1, 1), all[0]);
        assert_ne!(Challenges::new(&[2; 32]).challenge(1, 1, NodeId::from_u128(1)), all[0]);
    }
}
