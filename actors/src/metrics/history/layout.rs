//! Layout and encoding of the metrics history file. This module does no I/O.
//!
//! ```text
//! file    header 64 KiB | series of 900 KiB, as many as were ever needed at once
//! header  magic with version 8, zeros 24 | one entry per series
//! entry   subject 20 | time of the newest sample 8 | checksum 4
//! series  5,760 slots of 15 seconds (one day) | 8,640 slots of 5 minutes (30 days)
//! slot    step 4 | 14 values of 4, spare after the last metric | checksum 4
//! ```
//!
//! Sizes are in bytes and numbers are little-endian. Slots are padded to 64 bytes so that no slot
//! crosses a disk page boundary. The padding also leaves room to add a metric without changing the
//! format.

use shoal_agent::metrics::{SAMPLE_INTERVAL, Sample, Subject};
use shoal_model::checksum::fnv1a;
use shoal_model::{Metric, NodeId, ServiceId, TaskId, Timestamp};

/// File signature. The last byte is the format version, and files of other versions are replaced.
const MAGIC: &[u8; 8] = b"SHOALHI1";
const ENTRY_BYTES: usize = 32;
const VALUES: usize = 14;
pub(super) const HEAD_BYTES: usize = 64 << 10;
pub(super) const SLOT_BYTES: usize = 64;
const SERIES_BYTES: u64 = (FINE.slots + COARSE.slots) * SLOT_BYTES as u64;
/// Maximum number of series that fit in the header.
pub(super) const SERIES_MAX: usize = HEAD_BYTES / ENTRY_BYTES - 1;
/// Number of fine slots per coarse slot. The fine slots of one coarse slot are contiguous, because
/// the fine ring's size is a multiple of this.
pub(super) const FINE_PER_COARSE: u64 = COARSE.step_ms / FINE.step_ms;

const _: () = assert!(
    SAMPLE_INTERVAL.as_millis() as u64 == FINE.step_ms,
    "changing the sample interval requires a new format version"
);
const _: () = assert!(Metric::ALL.len() <= VALUES, "larger slots require a new format version");
const _: () = assert!(FINE.slots.is_multiple_of(FINE_PER_COARSE));

/// A ring buffer with one sample per time step. The step number determines the slot, so each step
/// overwrites the sample from one lap earlier.
pub(super) struct Ring {
    pub(super) step_ms: u64,
    pub(super) slots: u64,
    /// Number of slots that precede this ring within a series.
    before: u64,
}

pub(super) const FINE: Ring = Ring { step_ms: 15_000, slots: 5_760, before: 0 };
pub(super) const COARSE: Ring = Ring { step_ms: 300_000, slots: 8_640, before: FINE.slots };

impl Ring {
    pub(super) const fn step(&self, at: Timestamp) -> u64 {
        at.0 / self.step_ms
    }

    pub(super) const fn begin_of(&self, step: u64) -> Timestamp {
        Timestamp(step.saturating_mul(self.step_ms))
    }

    /// Returns the file offset of a step's slot in the series at index `position`.
    pub(super) const fn offset(&self, position: usize, step: u64) -> u64 {
        let slot = self.before + step % self.slots;
        HEAD_BYTES as u64 + position as u64 * SERIES_BYTES + slot * SLOT_BYTES as u64
    }
}

/// Returns the length of a file with this number of series.
pub(super) const fn file_bytes(series: usize) -> u64 {
    // The header is written together with the first series.
    if series == 0 { 0 } else { HEAD_BYTES as u64 + series as u64 * SERIES_BYTES }
}

/// Returns the number of series in a file of this length, including a truncated last one.
pub(super) const fn series_count(file_bytes: u64) -> usize {
    file_bytes.saturating_sub(HEAD_BYTES as u64).div_ceil(SERIES_BYTES) as usize
}

/// A series' entry in the file header.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Series {
    pub(super) subject: Subject,
    pub(super) newest: Timestamp,
}

/// Encodes the file header. `None` marks an index whose entry was corrupt.
pub(super) fn encode_head(series: &[Option<Series>]) -> Vec<u8> {
    let mut head = MAGIC.to_vec();
    head.resize(ENTRY_BYTES, 0);
    for series in series {
        let begin = head.len();
        if let Some(Series { subject, newest }) = series {
            head.extend(encode_subject(*subject));
            head.extend(newest.0.to_le_bytes());
            head.extend(fnv1a(&head[begin..]).to_le_bytes());
        }
        head.resize(begin + ENTRY_BYTES, 0);
    }
    head
}

/// Decodes the first `count` header entries. Returns `None` if the magic or version does not match.
pub(super) fn decode_head(head: &[u8], count: usize) -> Option<Vec<Option<Series>>> {
    let entries = head.as_chunks().0.iter().skip(1).take(count);
    head.starts_with(MAGIC).then(|| entries.map(decode_series).collect())
}

fn decode_series(entry: &[u8; ENTRY_BYTES]) -> Option<Series> {
    let (content, found) = entry.split_last_chunk()?;
    let (subject, newest) = content.split_last_chunk()?;
    let subject = decode_subject(subject)?;
    let newest = Timestamp(u64::from_le_bytes(*newest));
    (fnv1a(content) == u32::from_le_bytes(*found)).then_some(Series { subject, newest })
}

fn encode_subject(subject: Subject) -> [u8; 20] {
    let (kind, id) = match subject {
        Subject::Node(id) => (1, id.as_u128()),
        Subject::Service(id) => (2, id.as_u128()),
        Subject::Task(id) => (3, id.as_u128()),
    };
    let mut bytes = [0; 20];
    bytes[0] = kind;
    bytes[4..].copy_from_slice(&id.to_le_bytes());
    bytes
}

fn decode_subject(bytes: &[u8]) -> Option<Subject> {
    let id = u128::from_le_bytes(*bytes.last_chunk()?);
    match bytes.first()? {
        1 => Some(Subject::Node(NodeId::from_u128(id))),
        2 => Some(Subject::Service(ServiceId::from_u128(id))),
        3 => Some(Subject::Task(TaskId::from_u128(id))),
        _ => None,
    }
}

pub(super) fn encode_slot(subject: Subject, step: u64, sample: &Sample) -> [u8; SLOT_BYTES] {
    let mut slot = [0; SLOT_BYTES];
    let (content, found) = slot.split_at_mut(SLOT_BYTES - 4);
    // Only 32 bits of the step number are stored. They wrap after 2,041 years.
    content[..4].copy_from_slice(&(step as u32).to_le_bytes());
    // Fill the spare values with NaN, so that metrics added in later versions read as missing.
    let values = sample.values().iter().chain(std::iter::repeat(&f32::NAN));
    for (bytes, value) in content[4..].as_chunks_mut().0.iter_mut().zip(values) {
        *bytes = value.to_le_bytes();
    }
    found.copy_from_slice(&slot_check(subject, content).to_le_bytes());
    slot
}

/// Decodes a slot. Returns `None` if it is empty, torn, or belongs to another step or subject.
pub(super) fn decode_slot(subject: Subject, step: u64, slot: &[u8]) -> Option<Sample> {
    let (content, found) = slot.split_last_chunk()?;
    let (found_step, bytes) = content.split_first_chunk()?;
    if u32::from_le_bytes(*found_step) != step as u32
        || u32::from_le_bytes(*found) != slot_check(subject, content)
    {
        return None;
    }
    let mut values = *Sample::default().values();
    for (value, bytes) in values.iter_mut().zip(bytes.as_chunks().0) {
        *value = f32::from_le_bytes(*bytes);
    }
    Some(Sample::from_values(values))
}

/// Computes a slot's checksum. The checksum includes the subject. A series that is reused for
/// another subject therefore does not need to be cleared, because the old subject's slots fail the
/// check.
fn slot_check(subject: Subject, content: &[u8]) -> u32 {
    fnv1a(encode_subject(subject).iter().chain(content))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn subject() -> impl Strategy<Value = Subject> {
        (0..3, any::<u128>()).prop_map(|(kind, id)| match kind {
            0 => Subject::Node(NodeId::from_u128(id)),
            1 => Subject::Service(ServiceId::from_u128(id)),
            _ => Subject::Task(TaskId::from_u128(id)),
        })
    }

    fn series() -> impl Strategy<Value = Option<Series>> {
        let series = (subject(), any::<u64>());
        prop::option::of(series.prop_map(|(subject, at)| Series { subject, newest: Timestamp(at) }))
    }

    #[test]
    fn slot_never_crosses_page_boundary() {
        assert!(
            4096 % SLOT_BYTES == 0 && HEAD_BYTES.is_multiple_of(4096) && SERIES_BYTES.is_multiple_of(4096)
        );
    }

    proptest! {
        #[test]
        fn header_round_trips(series in prop::collection::vec(series(), 0..20)) {
            let head = encode_head(&series);
            prop_assert_eq!(series_count(file_bytes(series.len())), series.len());
            prop_assert_eq!(decode_head(&head, series.len()), Some(series));
        }

        #[test]
        fn corrupt_header_entry_does_not_affect_others(
            series in series(), at in ENTRY_BYTES..2 * ENTRY_BYTES, xor in 1u8..,
        ) {
            let mut head = encode_head(&[series, series]);
            head[at] ^= xor;
            prop_assert_eq!(decode_head(&head, 2), Some(vec![None, series]));
        }

        #[test]
        fn slot_decodes_only_for_its_subject_and_step(
            (subject, other) in (subject(), subject()),
            (step, later) in (any::<u32>(), 1u32..),
            values: [f32; Metric::ALL.len()],
        ) {
            let (step, sample) = (u64::from(step), Sample::from_values(values));
            let slot = encode_slot(subject, step, &sample);
            prop_assert_eq!(decode_slot(subject, step, &slot), Some(sample));
            prop_assert_eq!(decode_slot(subject, step + u64::from(later), &slot), None);
            prop_assert_eq!(decode_slot(other, step, &slot), None);
        }

        #[test]
        fn garbage_is_rejected_as_header_and_slot(
            bytes in prop::collection::vec(any::<u8>(), 0..200), subject in subject(),
        ) {
            prop_assert_eq!(decode_head(&bytes, 9), None);
            prop_assert_eq!(decode_slot(subject, 0, &bytes), None);
            prop_assert_eq!(decode_slot(subject, 0, &[0; SLOT_BYTES]), None);
        }

        #[test]
        fn slot_offset_stays_within_its_series(position in 0..SERIES_MAX, at: u64) {
            for ring in [FINE, COARSE] {
                let step = ring.step(Timestamp(at));
                let end = ring.offset(position, step) + SLOT_BYTES as u64;
                prop_assert!(end <= file_bytes(position + 1) && end > file_bytes(position + 1) - SERIES_BYTES);
                prop_assert!(ring.begin_of(step) <= Timestamp(at));
            }
        }
    }
}
