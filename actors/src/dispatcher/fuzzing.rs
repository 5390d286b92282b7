//! Fuzzing entry point that feeds the leader with input from a worker's session.

use shoal_control::dispatcher::compromised_worker::Leader;
use shoal_model::version::ShoalVersion;
use shoal_wire::codec;
use shoal_wire::v1::{FromNode, SessionRequest};

use super::convert::incoming;

/// Feeds the leader a worker's frames, each with a two-byte length prefix, and asserts that other
/// nodes and their tasks are unchanged.
pub fn session(mut data: &[u8]) {
    let mut leader = Leader::default();
    while let Some((len, rest)) = data.split_first_chunk() {
        let (frame, rest) = rest.split_at(rest.len().min(u16::from_le_bytes(*len).into()));
        if let Ok(message) = FromNode::decode(frame, ShoalVersion::CURRENT) {
            incoming(message, |_, _, _| true).into_iter().for_each(|it| leader.receive(it));
        } else if let Ok(request) = codec::decode::<SessionRequest>(frame, ShoalVersion::CURRENT) {
            leader.open(request.description);
        }
        data = rest;
    }
    leader.assert_others_unchanged();
}
