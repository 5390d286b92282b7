//! The format in which a source sends passes and rounds. Numbers are little-endian, and byte
//! strings have a length prefix.

use std::collections::BTreeMap;
use std::io::{self, Read};
use std::time::Duration;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use shoal_model::fields::InfoSince;
use shoal_model::version::ShoalVersion;
use shoal_model::{Timestamp, VolumeStamp};
use shoal_state::protection::Consistency;
use shoal_state::storage::VolumeError;

use super::entry::{Attributes, Entry, Kind, PATH_BYTES_MAX, XATTR_BYTES_MAX, invalid};

/// Maximum size of the data in one record, and the unit of a target's listing.
pub(super) const SEGMENT_BYTES: usize = 64 << 10;
/// The unit in which changes are detected. It is part of the digest's definition.
pub(super) const BLOCK_BYTES: usize = 16 << 10;
const TEXT_BYTES_MAX: usize = 64 << 10;
/// The first version that reads [`Record::Run`].
pub(super) const RUNS_SINCE: ShoalVersion = ShoalVersion::new(0, 4);

/// A BLAKE3 digest.
pub(super) type Digest = [u8; 32];

/// How an entry relates to the target's copy from the previous pass.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Change {
    Unchanged = 0,
    Replaced = 1,
    /// A regular file of which only the changed segments follow.
    Patched = 2,
}

/// The properties of a volume that are not among its files.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Header {
    pub(super) labels: BTreeMap<String, String>,
    pub(super) stamp: Option<VolumeStamp>,
}

/// The files of a volume, as one pass has found them.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Summary {
    /// The number of the pass, or 0 if there was none.
    pub(super) pass: u64,
    /// The fingerprint of all entries.
    pub(super) listing: u128,
    /// The disk space that the files use.
    pub(super) bytes: u64,
    /// The digest of the entries and their content. A source of 0.3 has none.
    #[serde(default)]
    pub(super) digest: Option<Digest>,
}

/// How the source has taken the recovery point of a round.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Capture {
    pub(super) at: Timestamp,
    pub(super) pause: Duration,
    /// Whether the files are the same as before the round, so that its passes need not be applied.
    pub(super) is_unchanged: bool,
    #[serde(default, with = "InfoSince::<4>")]
    pub(super) consistency: Consistency,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Record {
    Begin(Header),
    Entry(Change, Entry),
    /// A segment of the preceding file, with the fingerprint of its offset and data.
    Data {
        offset: u64,
        fingerprint: u128,
        data: Vec<u8>,
    },
    Hole {
        offset: u64,
        length: u64,
    },
    /// Follows the last entry.
    End(Summary),
    /// The source's result. An error can follow any record.
    Result(Result<(), VolumeError>),
    /// Shows that the source is still reading data that the target already has.
    KeepAlive,
    /// Responds to the target's pass number. It is `None` if the source knows that pass. Otherwise
    /// it has the size of the volume, and the target has to send a listing.
    Base(Option<u64>),
    /// Precedes each pass of a round, with the position of its volume.
    Volume(u64),
    /// Follows the last pass of a round.
    Captured(Capture),
    /// Stands for the unchanged entries of one directory from the path `first` to `last_name`. None
    /// of them is a directory.
    Run {
        first: Vec<u8>,
        last_name: Vec<u8>,
    },
}

fn put_bytes(out: &mut Vec<u8>, bytes: &[u8]) {
    out.extend((bytes.len() as u64).to_le_bytes());
    out.extend_from_slice(bytes);
}

fn put_json(out: &mut Vec<u8>, tag: u8, value: &impl Serialize) -> io::Result<()> {
    out.push(tag);
    put_bytes(out, &serde_json::to_vec(value)?);
    Ok(())
}

/// Encodes everything but the access time, which reading can change.
pub(super) fn put_entry(out: &mut Vec<u8>, Entry { path, kind, attributes }: &Entry) {
    let (tag, size, link): (u8, u64, &[u8]) = match kind {
        Kind::Directory => (0, 0, &[]),
        Kind::File { size } => (1, *size, &[]),
        Kind::Symlink(target) => (2, 0, target),
        Kind::HardLink(first) => (3, 0, first),
        Kind::Fifo => (4, 0, &[]),
        Kind::Socket => (5, 0, &[]),
        Kind::Whiteout => (6, 0, &[]),
    };
    put_bytes(out, path);
    out.push(tag);
    out.extend(size.to_le_bytes());
    put_bytes(out, link);
    out.extend([attributes.mode, attributes.uid, attributes.gid].into_iter().flat_map(u32::to_le_bytes));
    out.extend(attributes.modified.to_le_bytes());
    for (name, value) in &attributes.xattrs {
        put_bytes(out, name);
        put_bytes(out, value);
    }
    put_bytes(out, &[]);
}

pub(super) fn take<const N: usize>(input: &mut impl Read) -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    input.read_exact(&mut bytes).map(|()| bytes)
}

fn take_number(input: &mut impl Read) -> io::Result<u64> {
    take(input).map(u64::from_le_bytes)
}

fn take_bytes(input: &mut impl Read, most: usize) -> io::Result<Vec<u8>> {
    let length = usize::try_from(take_number(input)?).ok().filter(|length| *length <= most);
    let mut bytes = vec![0; length.ok_or_else(|| invalid("a field from the source is too long"))?];
    input.read_exact(&mut bytes).map(|()| bytes)
}

fn take_json<T: DeserializeOwned>(input: &mut impl Read) -> io::Result<T> {
    Ok(serde_json::from_slice(&take_bytes(input, TEXT_BYTES_MAX)?)?)
}

fn take_entry(input: &mut impl Read) -> io::Result<Entry> {
    let path = take_bytes(input, PATH_BYTES_MAX)?;
    let ([tag], size, link) = (take(input)?, take_number(input)?, take_bytes(input, PATH_BYTES_MAX)?);
    let kind = match tag {
        0 => Kind::Directory,
        1 => Kind::File { size },
        2 => Kind::Symlink(link),
        3 => Kind::HardLink(link),
        4 => Kind::Fifo,
        5 => Kind::Socket,
        6 => Kind::Whiteout,
        _ => return Err(invalid("unknown entry type from the source")),
    };
    let mut number = || take(input).map(u32::from_le_bytes);
    let (mode, uid, gid) = (number()?, number()?, number()?);
    let modified = i128::from_le_bytes(take(input)?);
    let (mut xattrs, mut left) = (BTreeMap::new(), XATTR_BYTES_MAX);
    loop {
        let name = take_bytes(input, left)?;
        if name.is_empty() {
            break;
        }
        let value = take_bytes(input, left - name.len())?;
        left -= name.len() + value.len();
        xattrs.insert(name, value);
    }
    let accessed = i128::from_le_bytes(take(input)?);
    Ok(Entry { path, kind, attributes: Attributes { mode, uid, gid, modified, accessed, xattrs } })
}

impl Record {
    pub(super) fn encode(&self) -> io::Result<Vec<u8>> {
        let mut out = Vec::new();
        match self {
            Self::Entry(change, entry) => {
                out.push(*change as u8);
                put_entry(&mut out, entry);
                out.extend(entry.attributes.accessed.to_le_bytes());
            }
            Self::Data { offset, fingerprint, data } => {
                out.push(3);
                out.extend(offset.to_le_bytes());
                out.extend(fingerprint.to_le_bytes());
                put_bytes(&mut out, data);
            }
            Self::Hole { offset, length } => {
                out.push(4);
                out.extend(offset.to_le_bytes());
                out.extend(length.to_le_bytes());
            }
            Self::End(summary) => put_json(&mut out, 5, summary)?,
            Self::Begin(header) => put_json(&mut out, 6, header)?,
            Self::Result(result) => put_json(&mut out, 7, result)?,
            Self::KeepAlive => out.push(8),
            Self::Base(size) => put_json(&mut out, 9, size)?,
            Self::Volume(position) => put_json(&mut out, 10, position)?,
            Self::Captured(capture) => put_json(&mut out, 11, capture)?,
            Self::Run { first, last_name } => {
                out.push(12);
                put_bytes(&mut out, first);
                put_bytes(&mut out, last_name);
            }
        }
        Ok(out)
    }

    pub(super) fn decode(input: &mut impl Read) -> io::Result<Self> {
        let [tag] = take(input)?;
        Ok(match tag {
            0 => Self::Entry(Change::Unchanged, take_entry(input)?),
            1 => Self::Entry(Change::Replaced, take_entry(input)?),
            2 => Self::Entry(Change::Patched, take_entry(input)?),
            3 => Self::Data {
                offset: take_number(input)?,
                fingerprint: u128::from_le_bytes(take(input)?),
                data: take_bytes(input, SEGMENT_BYTES)?,
            },
            4 => Self::Hole { offset: take_number(input)?, length: take_number(input)? },
            5 => Self::End(take_json(input)?),
            6 => Self::Begin(take_json(input)?),
            7 => Self::Result(take_json(input)?),
            8 => Self::KeepAlive,
            9 => Self::Base(take_json(input)?),
            10 => Self::Volume(take_json(input)?),
            11 => Self::Captured(take_json(input)?),
            12 => Self::Run {
                first: take_bytes(input, PATH_BYTES_MAX)?,
                last_name: take_bytes(input, PATH_BYTES_MAX)?,
            },
            _ => return Err(invalid("unknown record type from the source")),
        })
    }
}
