use std::collections::BTreeMap;
use std::fs;
use std::ops::Range;
use std::path::PathBuf;

use proptest::prelude::*;
use shoal_model::{NodeId, ServiceId, TaskId};
use tempfile::TempDir;

use super::*;
use crate::released::released;

const MINUTE: u64 = 60_000;
const DAY: u64 = 24 * 60 * MINUTE;
/// A time at which both rings have wrapped around many times.
const NOW: u64 = 20_000 * DAY + 7_000;
const NODE: Subject = Subject::Node(NodeId::from_u128(1));

fn task(number: u128) -> Subject {
    Subject::Task(TaskId::from_u128(number))
}

fn file() -> (TempDir, PathBuf) {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("metrics");
    (dir, path)
}

fn write(history: &mut History, subject: Subject, at: u64, cpu: f32) -> usize {
    let sample = Sample::default().with(Metric::Cpu, cpu).with(Metric::Restarts, 1.0);
    history.write(Timestamp(at), &[(subject, sample)]).unwrap()
}

/// Returns the time and mean of each CPU point.
fn cpu(history: &History, subject: Subject, times: Range<u64>) -> Vec<(u64, f32)> {
    let (from, to) = (Timestamp(times.start), Timestamp(times.end));
    let points = history.read(subject, Metric::Cpu, from, to, usize::MAX).unwrap();
    points.into_iter().map(|point| (point.at.0, point.mean)).collect()
}

#[test]
fn history_survives_reopening() {
    let (_dir, path) = file();
    let mut history = History::open(&path, 9).unwrap();
    write(&mut history, NODE, NOW, 0.5);
    write(&mut history, task(1), NOW + 15_000, 0.25);
    let history = History::open(&path, 9).unwrap();
    assert_eq!(cpu(&history, NODE, NOW..NOW), [(NOW - 7_000, 0.5)]);
    assert_eq!(history.subjects(), [(NODE, Timestamp(NOW)), (task(1), Timestamp(NOW + 15_000))].into());
    assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
}

#[test]
fn released_history_is_read() {
    let (_dir, path) = file();
    let values = [(NODE, 0.5), (Subject::Service(ServiceId::from_u128(2)), 1.5), (task(3), 2.5)];
    let mut history = History::open(&path, 9).unwrap();
    for (subject, value) in values {
        write(&mut history, subject, NOW, value);
    }
    // The file is almost all zeros.
    let current = zstd::encode_all(fs::read(&path).unwrap().as_slice(), 1).unwrap();
    for recorded in released("records/metrics-history.zst", &current) {
        fs::write(&path, zstd::decode_all(recorded.as_slice()).unwrap()).unwrap();
        let history = History::open(&path, 9).unwrap();
        for (subject, value) in values {
            assert_eq!(cpu(&history, subject, NOW..NOW), [(NOW - 7_000, value)]);
            assert_eq!(cpu(&history, subject, 0..u64::MAX), [(NOW - 7_000, value)]);
        }
    }
}

#[test]
fn gaps_are_not_interpolated() {
    let (_dir, path) = file();
    let mut history = History::open(&path, 9).unwrap();
    write(&mut history, NODE, NOW, 1.0);
    write(&mut history, NODE, NOW + 60 * MINUTE, 3.0);
    let begin = NOW - 7_000;
    assert_eq!(cpu(&history, NODE, NOW..u64::MAX), [(begin, 1.0), (begin + 60 * MINUTE, 3.0)]);
    assert_eq!(cpu(&history, NODE, 0..u64::MAX), [(begin, 1.0), (begin + 60 * MINUTE, 3.0)]);
    let memory = history.read(NODE, Metric::Memory, Timestamp(0), Timestamp(NOW + DAY), 400).unwrap();
    assert_eq!(memory, [], "a metric that was never measured should have no points");
}

#[test]
fn merged_points_report_min_mean_max_and_total_restarts() {
    let (_dir, path) = file();
    let mut history = History::open(&path, 9).unwrap();
    for step in 0..40 {
        write(&mut history, NODE, NOW + step * 15_000, step as f32);
    }
    let read = |metric, from, points_max| {
        let points = history.read(NODE, metric, Timestamp(from), Timestamp(u64::MAX), points_max).unwrap();
        points.into_iter().map(|point| (point.low, point.mean, point.high)).collect::<Vec<_>>()
    };
    assert_eq!(read(Metric::Cpu, NOW, 3), [(0.0, 9.5, 19.0), (20.0, 29.5, 39.0)]);
    assert_eq!(read(Metric::Restarts, NOW, 3), [(20.0, 20.0, 20.0); 2]);
    assert_eq!(
        read(Metric::Cpu, 0, usize::MAX),
        [(9.5, 9.5, 9.5), (29.5, 29.5, 29.5)],
        "a range longer than a day should have five-minute points"
    );
}

#[test]
fn samples_older_than_a_day_have_five_minute_resolution() {
    let (_dir, path) = file();
    let mut history = History::open(&path, 9).unwrap();
    write(&mut history, NODE, NOW, 1.0);
    // A day later the first slot is overwritten, while the next one still holds its old sample.
    write(&mut history, NODE, NOW + 15_000, 5.0);
    write(&mut history, NODE, NOW + DAY, 2.0);
    let begin = NOW - 7_000;
    assert_eq!(cpu(&history, NODE, NOW + MINUTE..NOW + 2 * DAY), [(begin + DAY, 2.0)]);
    assert_eq!(cpu(&history, NODE, NOW - DAY..NOW + 2 * DAY), [(begin, 3.0), (begin + DAY, 2.0)]);
    write(&mut history, NODE, NOW + 31 * DAY, 4.0);
    assert_eq!(cpu(&history, NODE, 0..u64::MAX), [(begin + 31 * DAY, 4.0)]);
}

#[test]
fn invalid_history_file_is_replaced() {
    let (dir, path) = file();
    for content in [b"something else".repeat(99_999), vec![0; 1 << 20], b"SHOALHI0".to_vec(), vec![]] {
        fs::write(&path, content).unwrap();
        let mut history = History::open(&path, 9).unwrap();
        assert_eq!((history.subjects(), fs::metadata(&path).unwrap().len()), (BTreeMap::new(), 0));
        write(&mut history, NODE, NOW, 1.0);
        assert_eq!(cpu(&History::open(&path, 9).unwrap(), NODE, NOW..NOW).len(), 1);
    }
    let missing = History::open(&dir.path().join("missing/metrics"), 9).unwrap_err();
    assert_eq!(missing.kind(), io::ErrorKind::NotFound);
}

#[test]
fn truncated_file_keeps_remaining_series() {
    let (_dir, path) = file();
    let mut history = History::open(&path, 9).unwrap();
    write(&mut history, task(1), NOW, 1.0);
    write(&mut history, task(2), NOW, 2.0);
    for (len, left) in [(layout::file_bytes(1) + 9, [1, 0]), (HEAD_BYTES as u64 + 9, [0, 0]), (50, [0, 0])] {
        OpenOptions::new().write(true).open(&path).unwrap().set_len(len).unwrap();
        let mut history = History::open(&path, 9).unwrap();
        assert_eq!([1, 2].map(|number| cpu(&history, task(number), NOW..NOW).len()), left, "{len} bytes");
        write(&mut history, task(3), NOW, 3.0);
        assert_eq!(cpu(&history, task(3), NOW..NOW).len(), 1);
    }
}

#[test]
fn least_recently_written_series_is_evicted_when_the_file_is_full() {
    let (_dir, path) = file();
    let mut history = History::open(&path, 2).unwrap();
    write(&mut history, task(1), NOW, 1.0);
    write(&mut history, task(2), NOW + 9 * MINUTE, 2.0);
    assert_eq!(
        write(&mut history, task(3), NOW + 10 * MINUTE, 3.0),
        1,
        "the sample should be dropped while both series are recent"
    );
    assert_eq!(write(&mut history, task(3), NOW + 11 * MINUTE, 3.0), 0);
    assert_eq!(history.subjects().into_keys().collect::<Vec<_>>(), [task(2), task(3)]);
    assert_eq!(
        cpu(&history, task(3), NOW..NOW + DAY).len(),
        1,
        "a reused series should have no samples of the evicted task"
    );
    assert_eq!(fs::metadata(&path).unwrap().len(), layout::file_bytes(2));
    // Reopening with a lower limit keeps the series at the start of the file, where task 3 replaced
    // task 1.
    assert_eq!(History::open(&path, 1).unwrap().subjects().into_keys().collect::<Vec<_>>(), [task(3)]);
}

#[test]
fn new_subjects_do_not_evict_active_ones_after_pause() {
    let (_dir, path) = file();
    let mut history = History::open(&path, 2).unwrap();
    write(&mut history, task(1), NOW, 1.0);
    write(&mut history, task(2), NOW, 1.0);
    let samples = [4, 3, 2].map(|number| (task(number), Sample::default()));
    assert_eq!(history.write(Timestamp(NOW + DAY), &samples).unwrap(), 1);
    assert_eq!(history.subjects().into_keys().collect::<Vec<_>>(), [task(2), task(4)]);
}

#[test]
fn series_with_future_timestamp_can_be_evicted() {
    let (_dir, path) = file();
    let mut history = History::open(&path, 1).unwrap();
    write(&mut history, task(1), u64::MAX, 1.0);
    assert_eq!(write(&mut history, task(2), NOW, 2.0), 0);
    write(&mut history, task(2), NOW + 30 * DAY + MINUTE, 2.0);
    write(&mut history, task(2), NOW + 15_000, 3.0);
    assert_eq!(
        cpu(&history, task(2), NOW..NOW + DAY).len(),
        2,
        "both samples should be readable after the clock jumps back"
    );
}

#[test]
fn writes_recover_after_disk_error() {
    let (_dir, path) = file();
    let mut history = History::open(&path, 9).unwrap();
    write(&mut history, NODE, NOW, 1.0);
    let writable = std::mem::replace(&mut history.file, File::open(&path).unwrap());
    let samples = [NODE, task(1)].map(|subject| (subject, Sample::default().with(Metric::Cpu, 2.0)));
    history.write(Timestamp(NOW + 15_000), &samples).unwrap_err();
    history.file = writable;
    history.write(Timestamp(NOW + 30_000), &samples).unwrap();
    assert_eq!(cpu(&history, NODE, NOW..NOW + DAY), [(NOW - 7_000, 1.0), (NOW + 23_000, 2.0)]);
    assert_eq!(cpu(&History::open(&path, 9).unwrap(), task(1), NOW..NOW + DAY).len(), 1);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn values_are_read_back_as_written_within_the_retention_period(
        writes in prop::collection::vec((prop_oneof![9 => 1u64..5, 1 => 1u64..9000], 0f32..9.0), 1..80),
        window in (0u64..9000, 0u64..9000),
    ) {
        let (_dir, path) = file();
        let mut history = History::open(&path, 2).unwrap();
        let (mut step, mut written) = (NOW / 15_000, BTreeMap::new());
        for (steps, value) in writes {
            step += steps;
            write(&mut history, NODE, step * 15_000 + 7_000, value);
            written.insert(step, value);
        }
        let (from, to) = (step - window.0.min(5_760), step - window.0.min(5_760) + window.1);
        // The newest sample has overwritten the one from a day earlier.
        let kept = written.iter().filter(|(at, _)| **at >= from.max(step - 5_759) && **at <= to);
        let expected: Vec<_> = kept.map(|(at, value)| (at * 15_000, *value)).collect();
        prop_assert_eq!(cpu(&history, NODE, from * 15_000..to * 15_000), expected);

        let (begin, end) = (Timestamp(0), Timestamp(u64::MAX));
        let month = written.range((step / 20 - 8_639) * 20..).count() as f32;
        for points_max in [0, 1, 2, 3, 50, 400, usize::MAX] {
            let points = history.read(NODE, Metric::Restarts, begin, end, points_max).unwrap();
            prop_assert!(points.len() <= points_max.max(2), "{} points > {points_max}", points.len());
            prop_assert_eq!(points.iter().map(|point| point.mean).sum::<f32>(), month);
        }
    }

    #[test]
    fn only_written_values_are_returned_even_when_the_clock_jumps(
        times in prop::collection::vec(prop_oneof![any::<u64>(), NOW..NOW + 3 * DAY], 1..40),
        values in any::<[f32; 40]>(),
        (from, to) in any::<(u64, u64)>(),
    ) {
        let (_dir, path) = file();
        let mut history = History::open(&path, 2).unwrap();
        let mut written = BTreeMap::new();
        for (at, value) in times.into_iter().zip(values) {
            write(&mut history, NODE, at, value);
            written.insert(at / 15_000 * 15_000, value);
            for point in cpu(&history, NODE, at.saturating_sub(DAY)..u64::MAX) {
                prop_assert_eq!(written.get(&point.0), Some(&point.1));
            }
            cpu(&history, NODE, from..to);
        }
    }
}
