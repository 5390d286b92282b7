//! Reads and writes the two ring buffers of one series.

use std::fs::File;
use std::io;
use std::ops::RangeInclusive;
use std::os::unix::fs::FileExt;

use shoal_agent::metrics::{Sample, Subject};
use shoal_model::Timestamp;

use super::layout::{COARSE, FINE, FINE_PER_COARSE, Ring, SLOT_BYTES, decode_slot, encode_slot};
use super::summary::merge;

/// Maximum number of slots per read (64 KiB). The limit keeps a worker's memory use low, while a
/// month of history still takes only about ten reads.
const SLOTS_PER_READ: u64 = 1024;

/// The rings of the series at index `position` in the file.
pub(super) struct Rings<'a> {
    pub(super) file: &'a File,
    pub(super) position: usize,
    pub(super) subject: Subject,
}

impl Rings<'_> {
    /// Writes a sample and updates its 5-minute aggregate. The aggregate is computed from the file
    /// on every write, so a restart does not lose a partial aggregate. It also means that a task
    /// that ran for one minute is still visible a month later.
    pub(super) fn write(&self, at: Timestamp, sample: &Sample) -> io::Result<()> {
        self.write_slot(&FINE, FINE.step(at), sample)?;
        let coarse = COARSE.step(at);
        let (first, mut samples) = (coarse * FINE_PER_COARSE, Vec::new());
        self.read(&FINE, first..=first + FINE_PER_COARSE - 1, |_, sample| samples.push(sample))?;
        self.write_slot(&COARSE, coarse, &merge(&samples))
    }

    fn write_slot(&self, ring: &Ring, step: u64, sample: &Sample) -> io::Result<()> {
        self.file.write_all_at(&encode_slot(self.subject, step, sample), ring.offset(self.position, step))
    }

    /// Calls `each` for every step that has a sample, in order.
    pub(super) fn read(
        &self,
        ring: &Ring,
        steps: RangeInclusive<u64>,
        mut each: impl FnMut(u64, Sample),
    ) -> io::Result<()> {
        let (mut step, last) = steps.into_inner();
        let mut bytes = Vec::new();
        while step <= last {
            let until_end = ring.slots - step % ring.slots;
            let count = (last - step + 1).min(until_end).min(SLOTS_PER_READ);
            bytes.resize(count as usize * SLOT_BYTES, 0);
            self.file.read_exact_at(&mut bytes, ring.offset(self.position, step))?;
            for (slot, step) in bytes.as_chunks::<SLOT_BYTES>().0.iter().zip(step..) {
                if let Some(sample) = decode_slot(self.subject, step, slot) {
                    each(step, sample);
                }
            }
            step += count;
        }
        Ok(())
    }
}
