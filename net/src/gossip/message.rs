//! Parses untrusted messages in chitchat's wire format, and writes their sanitized replacements.

use std::collections::BTreeMap;

use chitchat::{ChitchatId, Deserializable, Serializable as _};
use shoal_model::NodeId;
use zstd::bulk::Decompressor;

use super::check::Rejection;
use super::entry;

/// Maximum size of a chitchat message. Chitchat's datagram limit excludes the header, so the header
/// size is added here.
pub(super) const MESSAGE_BYTES_MAX: usize = 65_507 + HEAD_BYTES;
/// Size of the header: magic number, version and message kind.
const HEAD_BYTES: usize = 4;
const SYN: u8 = 0;
const SYN_ACK: u8 = 1;
const ACK: u8 = 2;
const BAD_CLUSTER: u8 = 3;

/// Size of the heartbeat and last garbage-collected version in a digest entry, which are skipped.
const UNREAD_BYTES: usize = 2 * 8;
/// Maximum accepted version, far enough from `u64::MAX` that chitchat cannot overflow. Reaching it
/// would take 9,000 years at 1,000 changes per second.
const VERSION_MAX: u64 = 1 << 48;
/// Limit on the decompressed size of a delta, which could otherwise reach gigabytes. The remainder
/// is skipped and arrives again in the next exchange.
const DELTA_BYTES_MAX: usize = 1 << 20;
/// Maximum number of entries in a delta. No node tracks more incarnations than fit in a digest.
const DELTA_ENTRIES_MAX: usize = 1_000;

/// Tags of the blocks in a delta.
const NO_MORE_BLOCKS: u8 = 0;
const COMPRESSED: u8 = 1;
const PLAIN: u8 = 2;

/// Tags of the operations within a block.
const NODE: u8 = 0;
const KEY_VALUE: u8 = 1;

/// The three messages of a gossip exchange. `Ack` carries no digest.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Syn,
    SynAck,
    Ack,
}

/// An unverified entry from a delta, with the incarnation that it claims to describe.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct DeltaEntry {
    pub(super) node: NodeId,
    pub(super) id: ChitchatId,
    pub(super) version: u64,
    pub(super) text: String,
}

/// A parsed but unverified gossip message.
#[derive(Debug)]
pub(super) struct Received {
    pub(super) kind: Kind,
    /// The digest: the incarnations that the sender claims to know, with their entry versions.
    pub(super) listed: BTreeMap<ChitchatId, u64>,
    pub(super) announced: Vec<DeltaEntry>,
}

impl Received {
    /// Parses a message, rejecting it if it belongs to a cluster other than `cluster`.
    pub(super) fn read(bytes: &[u8], cluster: &str) -> Result<Self, Rejection> {
        let (head, mut rest) = bytes.split_first_chunk::<HEAD_BYTES>().ok_or(Rejection::Malformed)?;
        if head[..HEAD_BYTES - 1] != HEAD {
            return Err(Rejection::Malformed);
        }
        let rest = &mut rest;
        let kind = match head[HEAD_BYTES - 1] {
            SYN => Kind::Syn,
            SYN_ACK => Kind::SynAck,
            ACK => Kind::Ack,
            BAD_CLUSTER => return Err(Rejection::OtherCluster),
            _ => return Err(Rejection::Malformed),
        };
        let mut listed = BTreeMap::new();
        if kind != Kind::Ack {
            for _ in 0..read::<u16>(rest)? {
                let id: ChitchatId = read(rest)?;
                split(rest, UNREAD_BYTES)?;
                listed.insert(id, read::<u64>(rest)?.min(VERSION_MAX));
            }
        }
        if kind == Kind::Syn && read::<String>(rest)? != cluster {
            return Err(Rejection::OtherCluster);
        }
        let announced = if kind == Kind::Syn { Vec::new() } else { announced(rest)? };
        Ok(Self { kind, listed, announced })
    }
}

/// Magic number and version.
const HEAD: [u8; HEAD_BYTES - 1] = [0x53, 0xb0, 0];

/// Encodes the message that chitchat gets instead of the received one. It has a digest of the (ID,
/// heartbeat, version) `entries` and no delta.
pub(super) fn write(kind: Kind, cluster: &str, entries: &[(&ChitchatId, u64, u64)]) -> Vec<u8> {
    let kind = if kind == Kind::Syn { SYN } else { SYN_ACK };
    let mut bytes = [&HEAD[..], &[kind]].concat();
    (entries.len() as u16).serialize(&mut bytes);
    for (id, heartbeat, version) in entries {
        id.serialize(&mut bytes);
        [*heartbeat, 0, *version].iter().for_each(|number| number.serialize(&mut bytes));
    }
    if kind == SYN {
        cluster.serialize(&mut bytes)
    } else {
        NO_MORE_BLOCKS.serialize(&mut bytes)
    }
    bytes
}

/// Reads the next value.
fn read<T: Deserializable>(bytes: &mut &[u8]) -> Result<T, Rejection> {
    T::deserialize(bytes).map_err(|_| Rejection::Malformed)
}

/// Splits off the next `len` bytes.
fn split<'a>(bytes: &mut &'a [u8], len: usize) -> Result<&'a [u8], Rejection> {
    let (first, rest) = bytes.split_at_checked(len).ok_or(Rejection::Malformed)?;
    *bytes = rest;
    Ok(first)
}

/// Reads the ID of an incarnation.
fn incarnation(bytes: &mut &[u8]) -> Result<(NodeId, ChitchatId), Rejection> {
    let id: ChitchatId = read(bytes)?;
    let node: NodeId = id.node_id.parse().map_err(|_| Rejection::Malformed)?;
    // Require the canonical form, so that a node cannot appear under several IDs.
    if node.to_string() == *id.node_id { Ok((node, id)) } else { Err(Rejection::Malformed) }
}

fn text<'a>(rest: &mut &'a [u8]) -> Result<&'a str, Rejection> {
    let len = read::<u16>(rest)?;
    str::from_utf8(split(rest, usize::from(len))?).map_err(|_| Rejection::Malformed)
}

/// Reads the entries of a delta.
fn announced(rest: &mut &[u8]) -> Result<Vec<DeltaEntry>, Rejection> {
    let (bytes, whole) = unpack(rest)?;
    let (mut announced, mut of, mut rest) = (Vec::new(), None, &bytes[..]);
    while !rest.is_empty() {
        if announced.len() > DELTA_ENTRIES_MAX {
            return Err(Rejection::Malformed);
        }
        match operation(&mut rest, &mut of) {
            Ok(next) => announced.extend(next),
            // The size limit truncated the last operation.
            Err(Rejection::Malformed) if !whole => break,
            Err(rejection) => return Err(rejection),
        }
    }
    Ok(announced)
}

/// Decompresses a delta's blocks. Returns the bytes and whether they are complete.
fn unpack(rest: &mut &[u8]) -> Result<(Vec<u8>, bool), Rejection> {
    let mut decompressor = Decompressor::new().map_err(|_| Rejection::Malformed)?;
    let (mut bytes, mut buffer, mut whole) = (Vec::new(), vec![0; usize::from(u16::MAX)], true);
    loop {
        let kind = read::<u8>(rest)?;
        if kind == NO_MORE_BLOCKS {
            return Ok((bytes, whole));
        }
        let len = read::<u16>(rest)?;
        let block = split(rest, usize::from(len))?;
        whole &= bytes.len() < DELTA_BYTES_MAX;
        match kind {
            COMPRESSED | PLAIN if !whole => {}
            COMPRESSED => {
                let len = decompressor.decompress_to_buffer(block, &mut buffer[..]);
                bytes.extend_from_slice(&buffer[..len.map_err(|_| Rejection::Malformed)?]);
            }
            PLAIN => bytes.extend_from_slice(block),
            _ => return Err(Rejection::Malformed),
        }
    }
}

/// Reads one operation: a node header, which sets `of`, or that node's entry. Only one entry may
/// follow each header.
fn operation(
    rest: &mut &[u8],
    of: &mut Option<(NodeId, ChitchatId)>,
) -> Result<Option<DeltaEntry>, Rejection> {
    match read::<u8>(rest)? {
        NODE => {
            *of = Some(incarnation(rest)?);
            // Skip the last garbage-collected version and the version at which the delta starts.
            split(rest, 2 * 8)?;
            Ok(None)
        }
        KEY_VALUE => {
            let (key, value) = (text(rest)?, text(rest)?);
            let (version, status): (u64, u8) = (read(rest)?, read(rest)?);
            let (node, id) = of.take().ok_or(Rejection::Malformed)?;
            let is_entry = key == entry::KEY && status == 0 && (1..=VERSION_MAX).contains(&version);
            if !is_entry || value.len() > entry::TEXT_BYTES_MAX {
                return Err(Rejection::Malformed);
            }
            Ok(Some(DeltaEntry { node, id, version, text: value.to_owned() }))
        }
        _ => Err(Rejection::Malformed),
    }
}
