//! Validates received gossip messages, without doing I/O.
//!
//! Chitchat trusts its peers. It asserts on their messages, and a failed assertion aborts the
//! process. It also stores every member and key that it receives, and accepts any claim that a node
//! is alive. Since any worker can send arbitrary bytes, chitchat never sees a raw message. Instead,
//! this module inserts an entry directly into chitchat's state if the node it describes signed it.
//! Chitchat then gets a rebuilt message that only lists the entries that the sender has.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};

use chitchat::{
    Chitchat, ChitchatId, ChitchatMessage, DeletionStatus, Deserializable as _, Serializable as _,
    VersionedValue,
};
use shoal_model::{NodeId, Role};

use super::entry;
use super::message::{self, DeltaEntry, Kind, Received};
use super::neighbours::Neighbourhood;

/// Maximum size of a digest that chitchat may write. The delta gets the rest of the message.
/// Chitchat asserts that at least 100 bytes remain for the delta. Leaving a few thousand bytes lets
/// changes spread quickly.
pub(super) const DIGEST_BYTES_MAX: usize = 65_507 - 1 - 4_096;
/// Size of the entry count that starts a digest.
const DIGEST_HEAD_BYTES: usize = 2;
/// Size of the heartbeat, last garbage-collected version and maximum version that follow an entry's
/// ID.
const ENTRY_TAIL_BYTES: usize = 3 * 8;
/// Maximum number of tracked incarnations per node, so that a crash-looping node cannot fill the
/// digest.
pub(super) const INCARNATIONS_MAX: usize = 16;
/// Number of invalid entries after which the rest of a message is skipped, since each check takes
/// about 0.2 ms. Honest nodes only relay verified entries, but clock skew can make them disagree
/// about a certificate.
const FORGED_MAX: usize = 4;

/// The reason for rejecting a message or part of it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(super) enum Rejection {
    /// The message is not in chitchat's format, or has content that Shoal nodes never send.
    #[error("malformed message")]
    Malformed,
    /// The sender belongs to another cluster.
    #[error("the sender belongs to another cluster")]
    OtherCluster,
    /// An entry lacks a valid signature from the node that it describes.
    #[error("an entry is not signed by its node")]
    Forged,
    /// An entry for this node's current incarnation is newer than the local one.
    #[error("the message modifies the receiving node's own entry")]
    OwnEntry,
    /// A node restarted too often within the retention period for dead incarnations.
    #[error("a node was started more than {INCARNATIONS_MAX} times in a few minutes")]
    Restarts,
    /// The digest cannot hold another incarnation.
    #[error(
        "the digest is full ({DIGEST_BYTES_MAX} bytes, about 930 incarnations): too many managers, \
         or too many restarts within a few minutes"
    )]
    Full,
}

/// The checks that validation needs in addition to chitchat's state.
pub(super) struct Rules<'a> {
    pub(super) is_removed: &'a (dyn Fn(NodeId) -> bool + Sync),
    /// Verifies an entry's signature. The second argument is the text of the node's previous entry.
    pub(super) is_genuine: &'a (dyn Fn(&DeltaEntry, Option<&str>) -> bool + Sync),
}

/// Merges the verified entries of a message into chitchat's state.
///
/// Returns the rebuilt message for chitchat to respond to, if any, and the first reason for
/// rejecting an entry. Known and outdated entries are normal and do not count as rejections.
pub(super) fn take(
    received: &Received,
    from: NodeId,
    chitchat: &mut Chitchat,
    rules: &Rules<'_>,
) -> (Option<ChitchatMessage>, Option<Rejection>) {
    let (mut rejected, mut forged) = (None, 0);
    let mut returned = Vec::new();
    let mut neighbours = neighbourhood(chitchat);
    // Only verify each node's newest entry. A check takes about 0.2 ms, and a node can sign any
    // number of versions.
    let mut newest: BTreeMap<&ChitchatId, u64> = BTreeMap::new();
    for announced in &received.announced {
        let version = newest.entry(&announced.id).or_default();
        *version = announced.version.max(*version);
    }
    let is_newest = |announced: &&DeltaEntry| newest.get(&announced.id) == Some(&announced.version);
    for announced in received.announced.iter().filter(is_newest) {
        match is_news(announced, chitchat, &neighbours, rules) {
            Ok(true) => {
                let (status, value) = (DeletionStatus::Set, announced.text.clone());
                let value = VersionedValue { value, version: announced.version, status };
                let entry = [(entry::KEY.to_owned(), value)];
                chitchat.reset_node_state_if_update(&announced.id, entry.into_iter(), announced.version, 0);
                if chitchat.node_state(&announced.id).is_none() {
                    returned.push((&announced.id, announced.version, 0));
                }
                neighbours.add(&announced.id.node_id);
            }
            Ok(false) => {}
            Err(rejection) => {
                rejected = rejected.or(Some(rejection));
                forged += usize::from(rejection == Rejection::Forged);
                if forged == FORGED_MAX {
                    break;
                }
            }
        }
    }
    if received.kind == Kind::Ack {
        return (None, rejected);
    }
    let mut entries = sender_digest(received, from, chitchat);
    // Chitchat only recreates a node that it has deleted if it sees a newer heartbeat.
    entries.extend(returned);
    let bytes = message::write(received.kind, chitchat.cluster_id(), &entries);
    (ChitchatMessage::deserialize(&mut &bytes[..]).ok(), rejected)
}

/// Returns this node's set of gossip neighbors.
pub(super) fn neighbourhood(chitchat: &Chitchat) -> Neighbourhood {
    let known = chitchat.node_states().keys().map(|id| &*id.node_id);
    Neighbourhood::new(&chitchat.self_chitchat_id().node_id, known)
}

/// Rebuilds the sender's digest as (ID, heartbeat, the sender's version). It covers each local
/// entry that the sender has listed or does not need. Workers outside the sender's neighborhood are
/// marked as up to date, so that chitchat does not send them.
///
/// The heartbeat is set to the locally known version, because a node only counts as alive while it
/// signs new versions.
fn sender_digest<'a>(
    received: &Received,
    from: NodeId,
    chitchat: &'a Chitchat,
) -> Vec<(&'a ChitchatId, u64, u64)> {
    let neighbours = Neighbourhood::new(&from.to_string(), received.listed.keys().map(|id| &*id.node_id));
    let known = chitchat.node_states().iter().filter_map(|(id, state)| {
        let version = state.max_version();
        let is_manager = || state.get(entry::KEY).and_then(entry::role) == Some(Role::Manager);
        let is_desired = neighbours.holds(&id.node_id) || is_manager();
        let theirs = if is_desired { received.listed.get(id).copied() } else { Some(version) };
        Some((id, version, theirs?))
    });
    known.collect()
}

/// Returns whether an entry is new, relevant and valid, and should therefore be stored.
fn is_news(
    announced: &DeltaEntry,
    chitchat: &Chitchat,
    neighbours: &Neighbourhood,
    rules: &Rules<'_>,
) -> Result<bool, Rejection> {
    let own = chitchat.self_chitchat_id();
    let state = chitchat.node_state(&announced.id);
    let known = state.map_or(0, |state| state.max_version());
    if announced.id == *own && announced.version > known {
        return Err(Rejection::OwnEntry);
    }
    let is_kept =
        neighbours.holds(&announced.id.node_id) || entry::role(&announced.text) == Some(Role::Manager);
    // True for this node's own earlier incarnations, which are not stored.
    let is_own_old_incarnation = announced.id.node_id == own.node_id;
    if announced.version <= known || is_own_old_incarnation || !is_kept || (rules.is_removed)(announced.node)
    {
        return Ok(false);
    }
    if is_superseded(&announced.id, chitchat) {
        return Ok(false);
    }
    if state.is_none() {
        check_capacity(&announced.id, chitchat)?;
    }
    let before = state.and_then(|state| state.get(entry::KEY));
    if (rules.is_genuine)(announced, before) { Ok(true) } else { Err(Rejection::Forged) }
}

/// Returns the other known incarnations of the same node.
fn others<'a>(id: &'a ChitchatId, chitchat: &'a Chitchat) -> impl Iterator<Item = &'a ChitchatId> {
    let first = ChitchatId::new(id.node_id.clone(), 0, SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0)));
    let known = chitchat.node_states().range(first..).map(|(known, _)| known);
    known.take_while(|other| other.node_id == id.node_id).filter(move |other| *other != id)
}

/// Returns whether `id` is superseded by an equal or newer incarnation. Storing a superseded
/// incarnation would only waste digest space.
fn is_superseded(id: &ChitchatId, chitchat: &Chitchat) -> bool {
    others(id, chitchat).any(|other| other.generation_id >= id.generation_id)
}

/// Checks that the per-node limit and the digest size allow another incarnation.
fn check_capacity(id: &ChitchatId, chitchat: &Chitchat) -> Result<(), Rejection> {
    if others(id, chitchat).count() >= INCARNATIONS_MAX {
        return Err(Rejection::Restarts);
    }
    let bytes = chitchat.node_states().keys().map(entry_bytes).sum::<usize>();
    if DIGEST_HEAD_BYTES + bytes + entry_bytes(id) > DIGEST_BYTES_MAX { Err(Rejection::Full) } else { Ok(()) }
}

fn entry_bytes(id: &ChitchatId) -> usize {
    id.serialized_len() + ENTRY_TAIL_BYTES
}
