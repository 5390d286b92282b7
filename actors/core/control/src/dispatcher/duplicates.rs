//! Distinguishes a node that has moved from a second host that uses the same identity.
//!
//! Both request a session from a new source address. A node uses one session at a time, so the
//! request comes from a duplicate if the existing session keeps sending messages.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use shoal_model::{NodeId, Timestamp};

use super::{Dispatcher, Hello, SessionError, message_interval};

/// Number of messages, at least `PROOF_SPACING` apart, that prove the existing session is alive. A
/// single burst could just be delayed traffic.
const PROOFS: u32 = 3;
const PROOF_SPACING: Duration = Duration::from_secs(1);
/// Time after which a contender (a host that requested a session for an already connected node) is
/// forgotten unless it retries.
const EXPIRY: Duration = Duration::from_secs(15);
const CONTENDERS_MAX: usize = 8;

#[derive(Debug)]
pub(super) struct Contender {
    requested_at: Timestamp,
    proven_at: Timestamp,
    proofs: u32,
}

pub(super) type Contenders = BTreeMap<SocketAddr, Contender>;

impl Dispatcher {
    /// Checks that a session request does not displace a live session of another host.
    pub(super) fn check_duplicate(
        &mut self,
        node: NodeId,
        hello: &Hello,
        now: Timestamp,
    ) -> Result<(), SessionError> {
        let Some(open) = self.sessions.get_mut(&node) else { return Ok(()) };
        let Some(source) = hello.source.filter(|_| hello.source != open.source) else { return Ok(()) };
        let interval = message_interval(open.period, self.time_scale);
        if now.since(open.last_message_at) > interval.saturating_mul(5) / 2 {
            return Ok(());
        }
        open.contenders.retain(|_, it| now.since(it.requested_at) < self.time_scale.of(EXPIRY));
        if open.contenders.len() >= CONTENDERS_MAX && !open.contenders.contains_key(&source) {
            return Err(SessionError::Contested(node));
        }
        let contender = open.contenders.entry(source).or_insert(Contender {
            requested_at: now,
            proven_at: now,
            proofs: 0,
        });
        contender.requested_at = now;
        if open.last_message_at.since(contender.proven_at) >= PROOF_SPACING {
            contender.proven_at = open.last_message_at;
            contender.proofs = contender.proofs.saturating_add(1);
        }
        match open.source.filter(|_| contender.proofs >= PROOFS) {
            Some(original) => Err(SessionError::Duplicate { node, original }),
            None => Err(SessionError::Contested(node)),
        }
    }
}
