//! What the next version would contain if it added a reason to the removal of a node, following
//! `docs/internals/formats.md`.

use shoal_model::version::ShoalVersion;
use shoal_model::{NodeId, Timestamp};
use shoal_state::store::{self, Command, Expect, Readers, Requirement};
use shoal_wire::codec;

pub(super) const VERSION: ShoalVersion = ShoalVersion::from_number(ShoalVersion::CURRENT.number() + 1);

/// The tag of the appended variant `NodeRemoveV2(NodeId, String)`. An enum cannot be extended from
/// outside, so this module writes the tag itself.
const NODE_REMOVE_V2: u32 = 250;

/// The fields of a [`Command`] up to its first write: term, time, preconditions and number of
/// writes.
type Head = (Option<u64>, Timestamp, Vec<Expect>, usize);

/// A write as the next version handles it in memory.
#[derive(Debug, Clone, PartialEq, Eq)]
#[expect(clippy::large_enum_variant, reason = "the type exists only in tests")]
pub(super) enum Write {
    NodeRemove { id: NodeId, reason: Option<String> },
    Unchanged(store::Write),
}

/// The conversion of released records.
impl From<store::Write> for Write {
    fn from(released: store::Write) -> Self {
        match released {
            store::Write::NodeRemove(id) => Self::NodeRemove { id, reason: None },
            other => Self::Unchanged(other),
        }
    }
}

impl Write {
    pub(super) fn requirement(&self) -> Option<Requirement> {
        let requirement =
            Requirement { subject: "a reason for a removal", since: VERSION, readers: Readers::Managers };
        matches!(self, Self::NodeRemove { reason: Some(_), .. }).then_some(requirement)
    }

    /// Encodes a command with this write, in the oldest variant that can hold it.
    pub(super) fn encode(&self) -> Vec<u8> {
        let released = match self {
            Self::NodeRemove { id, reason: Some(reason) } => {
                let head: Head = (None, Timestamp::default(), Vec::new(), 1);
                return codec::encode(&(head, NODE_REMOVE_V2, id, reason)).unwrap();
            }
            Self::NodeRemove { id, reason: None } => store::Write::NodeRemove(*id),
            Self::Unchanged(write) => write.clone(),
        };
        codec::encode(&Command { writes: vec![released], ..Command::default() }).unwrap()
    }

    /// Decodes a command with one write, of either version.
    pub(super) fn decode(command: &[u8]) -> Self {
        let (_, tag): (Head, u32) = codec::decode_prefix(command).unwrap();
        if tag == NODE_REMOVE_V2 {
            let (_, _, id, reason): (Head, u32, NodeId, String) = codec::decode(command).unwrap();
            return Self::NodeRemove { id, reason: Some(reason) };
        }
        codec::decode::<Command>(command).unwrap().writes.remove(0).into()
    }
}
