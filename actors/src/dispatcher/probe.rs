//! Looking for a node that the leader does not hear: its questions, and the answers that others bring back.

use std::net::SocketAddr;
use std::time::Duration;

use ring::hmac;
use shoal_core::model::NodeId;
use shoal_net::{Endpoint, Peer};
use shoal_wire::v1::{FromNode, LifeQuestion, NodeSignature};
use shoal_wire::{Kind, codec};

/// Makes the leader's questions. Nobody else knows one before it is asked, so that no answer can be had in advance.
#[derive(Debug, Clone)]
pub(super) struct Questions {
    key: hmac::Key,
}

impl Questions {
    pub(super) fn new(secret: &[u8; 32]) -> Self {
        Self { key: hmac::Key::new(hmac::HMAC_SHA256, secret) }
    }

    /// The question of this number about a node, in one term of leadership.
    pub(super) fn question(&self, term: u64, number: u64, node: NodeId) -> LifeQuestion {
        let words = [&term.to_be_bytes()[..], &number.to_be_bytes(), &node.as_u128().to_be_bytes()].concat();
        let tag = hmac::sign(&self.key, &words);
        tag.as_ref().first_chunk().copied().unwrap_or_default()
    }
}

/// What a manager wants to know of another node.
pub(super) struct Asked {
    pub(super) number: u64,
    pub(super) node: NodeId,
    pub(super) addr: String,
    pub(super) question: LifeQuestion,
    pub(super) within: Duration,
}

/// Ask the node, and report what it said.
pub(super) async fn ask(endpoint: Endpoint, asked: Asked) -> FromNode {
    let Asked { number, node, addr, question, within } = asked;
    let proof = match addr.parse::<SocketAddr>() {
        Ok(addr) => {
            let peer = Peer { node_id: Some(node), addr };
            let answer = endpoint.call(&peer, Kind::Probe, question.to_vec(), within).await;
            answer.ok().and_then(|body| codec::decode::<NodeSignature>(&body).ok())
        }
        Err(_) => None,
    };
    FromNode::Probed { number, node, proof }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_question_is_another() {
        let questions = Questions::new(&[1; 32]);
        let ask = |term, number, node| questions.question(term, number, NodeId::from_u128(node));
        let all = [ask(1, 1, 1), ask(2, 1, 1), ask(1, 2, 1), ask(1, 1, 2)];
        assert_eq!(all.iter().collect::<std::collections::BTreeSet<_>>().len(), 4);
        assert_eq!(ask(1, 1, 1), all[0]);
        assert_ne!(Questions::new(&[2; 32]).question(1, 1, NodeId::from_u128(1)), all[0]);
    }
}
