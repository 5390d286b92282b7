//! Metrics history for the last day and the last month, stored on the node's disk in one bounded
//! file of ring buffers.
//!
//! Writes are not synced, so a power loss costs about the last 30 seconds. Torn slots read as
//! missing, never as wrong values.

mod layout;
mod rings;
mod summary;
#[cfg(test)]
mod tests;

use std::fs::{File, OpenOptions, Permissions};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt, PermissionsExt};
use std::path::Path;

use shoal_agent::metrics::{Point, Sample, Subject};
use shoal_model::{Metric, Timestamp};

use layout::{COARSE, FINE, HEAD_BYTES, SERIES_MAX, Series};
use rings::Rings;
use summary::Summary;

const DAY_MS: u64 = 86_400_000;
/// A series written within this time is never evicted, because its subject is probably still
/// running.
const EVICTION_GRACE_MS: u64 = 10 * 60 * 1000;

/// The metrics history file. Each call blocks for a few small reads and writes.
#[derive(Debug)]
pub struct History {
    file: File,
    /// Series by their index in the file. `None` marks a corrupt entry.
    series: Vec<Option<Series>>,
    series_max: usize,
}

impl History {
    /// Opens or creates the file. It holds at most `series_max` series (capped at 2,047) of up to
    /// 900 KiB each. A file with an invalid header or another version is replaced by an empty one.
    /// A truncated file keeps its remaining data.
    ///
    /// # Errors
    /// Returns an error if the directory is missing or the file cannot be opened or read.
    pub fn open(path: &Path, series_max: usize) -> io::Result<Self> {
        let series_max = series_max.min(SERIES_MAX);
        let file =
            OpenOptions::new().read(true).write(true).create(true).truncate(false).mode(0o600).open(path)?;
        file.set_permissions(Permissions::from_mode(0o600))?;
        let len = file.metadata()?.len();
        let mut head = vec![0; len.min(HEAD_BYTES as u64) as usize];
        file.read_exact_at(&mut head, 0)?;
        let series = layout::decode_head(&head, layout::series_count(len).min(series_max));
        if series.is_none() && len > 0 {
            shoal_raft::disk::corrupt::quarantine(path, "invalid metrics history header")?;
            return Self::open(path, series_max);
        }
        let series = series.unwrap_or_default();
        file.set_len(layout::file_bytes(series.len()))?;
        Ok(Self { file, series, series_max })
    }

    /// Stores one sample per subject for time `at`. If the file is full, a new subject evicts the
    /// least recently written series, unless that series was written within 10 minutes. Returns the
    /// number of samples dropped for lack of space.
    ///
    /// Each 15-second step keeps only its last sample. Callers should take samples in the middle of
    /// a step (at 7 s, 22 s and so on). Near a step boundary, a late timer would put two samples in
    /// one step and none in the next.
    ///
    /// # Errors
    /// Returns the first I/O error, such as a full disk. The other samples are still written, and
    /// later calls may succeed.
    pub fn write(&mut self, at: Timestamp, samples: &[(Subject, Sample)]) -> io::Result<usize> {
        // After the node was suspended, all series look old enough to evict. Write existing
        // subjects first so that new subjects do not evict their series.
        let (known, new): (Vec<&(Subject, Sample)>, Vec<_>) =
            samples.iter().partition(|(subject, _)| self.find(*subject).is_some());
        let (mut rejected, mut done) = (0, Ok(()));
        for (subject, sample) in known.into_iter().chain(new) {
            let Some(position) = self.series_index_for(*subject, at) else {
                rejected += 1;
                continue;
            };
            let written = self.write_at(position, *subject, at, sample);
            done = done.and(written);
        }
        let head = self.file.write_all_at(&layout::encode_head(&self.series), 0);
        done.and(head).map(|()| rejected)
    }

    fn write_at(
        &mut self,
        position: usize,
        subject: Subject,
        at: Timestamp,
        sample: &Sample,
    ) -> io::Result<()> {
        if position == self.series.len() {
            self.file.set_len(layout::file_bytes(position + 1))?;
            self.series.push(None);
        }
        self.series[position] = Some(Series { subject, newest: at });
        Rings { file: &self.file, position, subject }.write(at, sample)
    }

    fn find(&self, subject: Subject) -> Option<(usize, Timestamp)> {
        let mut positions = self.series.iter().enumerate();
        positions.find_map(|(position, series)| {
            series.filter(|series| series.subject == subject).map(|series| (position, series.newest))
        })
    }

    /// Returns the index of the subject's series. For a new subject, returns an unused index or the
    /// index of the least recently written series, or `None` if all series are still in use.
    fn series_index_for(&self, subject: Subject, at: Timestamp) -> Option<usize> {
        if let Some((position, _)) = self.find(subject) {
            return Some(position);
        }
        if self.series.len() < self.series_max {
            return Some(self.series.len());
        }
        // A timestamp far in the future also counts as old, because it must have been written while
        // the clock was wrong.
        let age = |position: &usize| {
            self.series[*position].map_or(u64::MAX, |series| series.newest.0.abs_diff(at.0))
        };
        (0..self.series.len()).max_by_key(age).filter(|position| age(position) > EVICTION_GRACE_MS)
    }

    /// Reads a metric between `from` and `to` as at most `points_max` (minimum 2) points of equal
    /// duration. Points without samples are omitted, and the first point may begin slightly before
    /// `from`.
    ///
    /// The resolution is 15 seconds for the 24 hours up to the subject's newest sample, and 5
    /// minutes for the last 30 days. A range that starts before those 24 hours is read entirely at
    /// 5 minutes, so its lows and highs are those of the 5-minute values.
    ///
    /// # Errors
    /// Returns an error if the file cannot be read.
    pub fn read(
        &self,
        subject: Subject,
        metric: Metric,
        from: Timestamp,
        to: Timestamp,
        points_max: usize,
    ) -> io::Result<Vec<Point>> {
        let Some((position, newest)) = self.find(subject) else { return Ok(Vec::new()) };
        // Add some slack, because a query for the last day may be built just before the newest
        // sample is written. That query then starts slightly more than a day before the newest
        // sample.
        let day_ms = FINE.slots * FINE.step_ms + COARSE.step_ms;
        let ring = if newest.0.saturating_sub(from.0) <= day_ms { FINE } else { COARSE };
        let last = ring.step(newest.min(to));
        let first = ring.step(from).max((ring.step(newest) + 1).saturating_sub(ring.slots));
        // Align points to multiples of their duration so that a scrolling chart keeps its shape.
        // The alignment may need one extra point, so leave room for that point.
        let least = (last + 1).saturating_sub(first).div_ceil(points_max.max(2) as u64 - 1).max(1);
        // Use a duration that divides a day evenly or is a whole number of days, to get round times
        // such as 14:05 and 14:10.
        let is_round = |length: &u64| {
            let ms = length * ring.step_ms;
            DAY_MS.is_multiple_of(ms) || ms.is_multiple_of(DAY_MS)
        };
        let length = (least..).find(is_round).unwrap_or(least);
        let mut points: Vec<(u64, Summary)> = Vec::new();
        Rings { file: &self.file, position, subject }.read(&ring, first..=last, |step, sample| {
            let Some(value) = sample.get(metric).map(Summary::of) else { return };
            match points.last_mut() {
                Some((point, summary)) if *point == step / length => *summary = summary.and(value),
                _ => points.push((step / length, value)),
            }
        })?;
        let point = |(point, summary): (u64, Summary)| summary.point(metric, ring.begin_of(point * length));
        Ok(points.into_iter().map(point).collect())
    }

    /// Returns every subject in the file, including removed objects, with the time of its newest
    /// sample.
    #[cfg(test)]
    fn subjects(&self) -> std::collections::BTreeMap<Subject, Timestamp> {
        self.series.iter().flatten().map(|series| (series.subject, series.newest)).collect()
    }
}
