//! Figures of the last day and the last month, on this node's own disk: one bounded file, whose old samples new ones overwrite.
//!
//! Nothing is synced: a power cut costs the last half minute. What it tore is missing afterwards, and never read as a figure.

mod layout;
mod rings;
mod summary;
#[cfg(test)]
mod tests;

use std::fs::{File, OpenOptions, Permissions};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt, PermissionsExt};
use std::path::Path;

use shoal_core::figures::{Figure, Point, Sample, Subject};
use shoal_core::model::Timestamp;

use layout::{COARSE, FINE, HEAD_BYTES, SERIES_MAX, Series};
use rings::Rings;
use summary::Summary;

const DAY_MS: u64 = 86_400_000;
/// What was written within this time keeps its place: it probably still runs.
const KEPT_MS: u64 = 10 * 60 * 1000;

/// The file. Its calls block, each for a few small reads and writes.
#[derive(Debug)]
pub struct History {
    file: File,
    /// By their places. None is one whose entry was damaged.
    series: Vec<Option<Series>>,
    series_max: usize,
}

impl History {
    /// Open the file or make it. Each series takes up to 900 KiB, `series_max` of them at most (2,047 if it is more). What is no
    /// history of this version is replaced by an empty one; of one that was cut off the rest is kept.
    ///
    /// # Errors
    /// If the folder is missing, or the file cannot be opened or read.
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
            crate::disk::corrupt::set_aside(path, "invalid metrics history header")?;
            return Self::open(path, series_max);
        }
        let series = series.unwrap_or_default();
        file.set_len(layout::file_bytes(series.len()))?;
        Ok(Self { file, series, series_max })
    }

    /// Keep what was measured at one time, of all subjects at once. Returns how many were refused, as all places belong to others that
    /// were written within 10 minutes; else the one that was written longest ago gives way.
    ///
    /// A step of 15 seconds has one sample, the last one. Measure in the middle of steps, at 7 s, 22 s and so on after the full minute:
    /// near their ends a late timer puts two samples into one step and none into the next.
    ///
    /// # Errors
    /// The disk's first; it may be full. All the rest is written nevertheless, and later calls try anew.
    pub fn write(&mut self, at: Timestamp, samples: &[(Subject, Sample)]) -> io::Result<usize> {
        // After a pause of the node all series look old: those that go on are written first, lest newcomers take their places.
        let (known, new): (Vec<&(Subject, Sample)>, Vec<_>) =
            samples.iter().partition(|(subject, _)| self.find(*subject).is_some());
        let (mut refused, mut done) = (0, Ok(()));
        for (subject, sample) in known.into_iter().chain(new) {
            let Some(place) = self.place_for(*subject, at) else {
                refused += 1;
                continue;
            };
            let written = self.write_at(place, *subject, at, sample);
            done = done.and(written);
        }
        let head = self.file.write_all_at(&layout::encode_head(&self.series), 0);
        done.and(head).map(|()| refused)
    }

    fn write_at(&mut self, place: usize, subject: Subject, at: Timestamp, sample: &Sample) -> io::Result<()> {
        if place == self.series.len() {
            self.file.set_len(layout::file_bytes(place + 1))?;
            self.series.push(None);
        }
        self.series[place] = Some(Series { subject, newest: at });
        Rings { file: &self.file, place, subject }.write(at, sample)
    }

    fn find(&self, subject: Subject) -> Option<(usize, Timestamp)> {
        let mut places = self.series.iter().enumerate();
        places.find_map(|(place, series)| {
            series.filter(|series| series.subject == subject).map(|series| (place, series.newest))
        })
    }

    /// Its own place, a new one, or the one that was written longest ago.
    fn place_for(&self, subject: Subject, at: Timestamp) -> Option<usize> {
        if let Some((place, _)) = self.find(subject) {
            return Some(place);
        }
        if self.series.len() < self.series_max {
            return Some(self.series.len());
        }
        // What seems to be written far ahead is old, too: the clock was wrong then.
        let age =
            |place: &usize| self.series[*place].map_or(u64::MAX, |series| series.newest.0.abs_diff(at.0));
        (0..self.series.len()).max_by_key(age).filter(|place| age(place) > KEPT_MS)
    }

    /// A figure from one time to another, in at most `points_max` steps of equal length (2 if it is less). Steps without a sample are
    /// left out. The first may begin a little before `from`.
    ///
    /// The last day before the subject's newest sample is there by 15 seconds, the last 30 days by 5 minutes. What begins earlier than
    /// the first is made of the second: low and high are then those of the values that five minutes have.
    ///
    /// # Errors
    /// If the file cannot be read.
    pub fn read(
        &self,
        subject: Subject,
        figure: Figure,
        from: Timestamp,
        to: Timestamp,
        points_max: usize,
    ) -> io::Result<Vec<Point>> {
        let Some((place, newest)) = self.find(subject) else { return Ok(Vec::new()) };
        // Who asks for the last day may do so a moment before the newest sample.
        let day_ms = FINE.slots * FINE.step_ms + COARSE.step_ms;
        let ring = if newest.0.saturating_sub(from.0) <= day_ms { FINE } else { COARSE };
        let last = ring.step(newest.min(to));
        let first = ring.step(from).max((ring.step(newest) + 1).saturating_sub(ring.slots));
        // Points begin at multiples of their length, so that a plot that moves on keeps its shape. That may take one point more.
        let least = (last + 1).saturating_sub(first).div_ceil(points_max.max(2) as u64 - 1).max(1);
        // So many go into a day, or are days: people read times such as 14:05 and 14:10.
        let is_round = |length: &u64| {
            let ms = length * ring.step_ms;
            DAY_MS.is_multiple_of(ms) || ms.is_multiple_of(DAY_MS)
        };
        let length = (least..).find(is_round).unwrap_or(least);
        let mut points: Vec<(u64, Summary)> = Vec::new();
        Rings { file: &self.file, place, subject }.read(&ring, first..=last, |step, sample| {
            let Some(value) = sample.get(figure).map(Summary::of) else { return };
            match points.last_mut() {
                Some((point, summary)) if *point == step / length => *summary = summary.and(value),
                _ => points.push((step / length, value)),
            }
        })?;
        let point = |(point, summary): (u64, Summary)| summary.point(figure, ring.begin_of(point * length));
        Ok(points.into_iter().map(point).collect())
    }

    /// All that the file has something of, removed objects too, with the time of the newest sample.
    #[cfg(test)]
    fn subjects(&self) -> std::collections::BTreeMap<Subject, Timestamp> {
        self.series.iter().flatten().map(|series| (series.subject, series.newest)).collect()
    }
}
