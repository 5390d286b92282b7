//! Tests of the store and its search.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use proptest::collection::vec;
use proptest::prelude::*;
use shoal_agent::logs::{LogBatch, LogLine, LogPosition, LogQuery, LogSink as _, LogSource, LogStream};
use shoal_model::{TaskId, Timestamp};

use super::search::Search;
use super::{LogStore, Retention};

const DAY: Duration = Duration::from_hours(24);

fn open(dir: &Path, bytes: u64, now: Duration) -> Arc<LogStore> {
    let clock = Arc::new(move || Timestamp(0).plus(now));
    Arc::new(LogStore::new(dir.join("logs"), Retention { age: DAY, bytes }, clock))
}

fn source(task: u128, service: &str) -> LogSource {
    LogSource { task: TaskId::from_u128(task), service_name: service.into(), ..LogSource::default() }
}

fn store_line(store: &LogStore, source: &LogSource, at: u64, text: &str) {
    let line = LogLine { at, stream: LogStream::Stdout, text: text.into() };
    store.append(source, &[line], Some(LogPosition([(at, 1), (0, 0)])));
}

fn found(store: &Arc<LogStore>, query: LogQuery) -> Vec<String> {
    let (mut search, mut texts) = (Search::new(Arc::clone(store), query).unwrap(), Vec::new());
    loop {
        let batch = search.next_batch().unwrap();
        texts.extend(batch.lines.into_iter().map(|(_, line)| line.text));
        if batch.progress == LogBatch::END {
            return texts;
        }
    }
}

#[test]
fn search_of_lines_with_one_time_reads_few_blocks_ahead() {
    let (dir, web) = (tempfile::tempdir().unwrap(), source(1, "web"));
    let (store, piece) = (open(dir.path(), 1 << 30, DAY), "y".repeat(16 << 10));
    let at = DAY.as_nanos() as u64;
    // More than a search may hold.
    (0..5_000).for_each(|_| store_line(&store, &web, at, &piece));
    for newest_first in [false, true] {
        let query = LogQuery { newest_first, ..LogQuery::default() };
        let mut search = Search::new(Arc::clone(&store), query).unwrap();
        assert!(
            std::iter::repeat_with(|| search.next_batch().unwrap()).take(100).any(|it| !it.lines.is_empty())
        );
    }
}

#[test]
fn position_matches_the_stored_lines_wherever_a_crash_cuts_the_file() {
    let (dir, web) = (tempfile::tempdir().unwrap(), source(1, "web"));
    let store = open(dir.path(), 1 << 30, DAY);
    for at in 1..=3 {
        store_line(&store, &web, at, "text");
        store.flush(web.task);
    }
    let path = std::fs::read_dir(dir.path().join("logs")).unwrap().next().unwrap().unwrap().path();
    let (bytes, mut counts) = (std::fs::read(&path).unwrap(), Vec::new());
    for length in 0..=bytes.len() {
        std::fs::write(&path, &bytes[..length]).unwrap();
        let store = open(dir.path(), 1 << 30, DAY);
        counts.push(found(&store, LogQuery::default()).len() as u64);
        assert_eq!(Some(&store.position(&web, 0).0[0].0), counts.last());
    }
    counts.dedup();
    assert_eq!(counts, [0, 1, 2, 3]);
}

#[test]
fn noisy_service_displaces_only_its_own_lines_and_all_lines_expire() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path(), 1 << 20, DAY);
    store_line(&store, &source(1, "quiet"), 1, "kept");
    store.flush_all();
    for at in 2..100_000u64 {
        store_line(
            &store,
            &source(2, "noisy"),
            at,
            &format!("{:x}", u128::from(at).wrapping_pow(77) ^ 1 << 127),
        );
    }
    store.flush_all();
    let texts = found(&store, LogQuery::default());
    assert!(texts[0] == "kept" && (10_000..90_000).contains(&texts.len()), "{}", texts.len());
    assert!(store.stats().bytes <= 1 << 20);
    open(dir.path(), 1 << 20, DAY * 2).flush_all();
    assert_eq!(std::fs::read_dir(dir.path().join("logs")).unwrap().count(), 0);
}

#[test]
fn tenant_does_not_interfere_with_retained_logs() {
    let dir = tempfile::tempdir().unwrap();
    // Each line has its own segment, and the owners of earlier ones are read from their files.
    let write = |tenant: &str, service: &str, at: u64| {
        let store = open(dir.path(), 1 << 20, DAY);
        store_line(&store, &LogSource { tenant: tenant.into(), ..source(at.into(), service) }, at, service);
        store.flush_all();
        found(&store, LogQuery::default())
    };

    let mut before = Vec::new();
    for at in 1..=4 {
        write("", "blog", 2 * at);
        before = write("wiki", "wiki_web", 2 * at + 1);
    }
    assert_eq!(before.len(), 8);

    for at in 10..50 {
        let texts = write("shop", &format!("shop_{at}"), at);
        assert!(texts.starts_with(&before) && texts.len() <= 16, "{texts:?}");
    }
}

#[test]
fn lines_that_cannot_be_written_are_counted_and_marked() {
    let (dir, web) = (tempfile::tempdir().unwrap(), source(1, "web"));
    let store = open(dir.path(), 1 << 30, DAY);
    std::fs::write(dir.path().join("logs"), "").unwrap();
    store_line(&store, &web, 1, "lost");
    store.flush_all();
    assert!(store.stats().dropped_lines == 1 && store.stats().write_error.is_some());
    std::fs::remove_file(dir.path().join("logs")).unwrap();
    store_line(&store, &web, 2, "kept");
    store.flush_all();
    let texts = found(&store, LogQuery::default());
    assert!(texts.len() == 2 && texts[1].starts_with("1 earlier lines were dropped"), "{texts:?}");
    assert_eq!(store.stats().write_error, None);
}

#[test]
fn forwarder_reads_each_written_line_once() {
    let dir = tempfile::tempdir().unwrap();
    let (store, mut offsets, mut times) = (open(dir.path(), 1 << 30, DAY), BTreeMap::new(), Vec::new());
    for round in 0..3 {
        (0..20_000)
            .for_each(|at| store_line(&store, &source(1, "web"), round * 20_000 + at, &"x".repeat(50)));
        store.flush_all();
        while let Some(chunk) = store.read_after(&mut offsets) {
            times.extend(chunk.blocks.iter().flat_map(|(_, lines)| lines).map(|line| line.at));
            offsets.insert(chunk.segment, chunk.end);
        }
    }
    assert!(times.into_iter().eq(0..60_000));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn search_returns_the_matching_lines_in_order(
        writes in vec((0..3u128, "[aAb]{0,3}", any::<bool>()), 0..40),
        text in "[aB]{0,2}", regex in "(\\^b)?", since in 0..10u64, until in 20..50u64, newest_first: bool,
    ) {
        let dir = tempfile::tempdir().unwrap();
        let (store, mut expected) = (open(dir.path(), 1 << 30, DAY), Vec::new());
        for (at, (task, word, flushes)) in (0..).zip(&writes) {
            let (source, line) = (source(*task, if *task == 0 { "db" } else { "web" }), format!("{word} {at}"));
            store_line(&store, &source, at, &line);
            if *flushes {
                store.flush(source.task);
            }
            let has_text = word.to_lowercase().contains(&text.to_lowercase());
            if has_text && (regex.is_empty() || word.starts_with('b')) && (since..until).contains(&at) {
                expected.push(line);
            }
        }
        if newest_first {
            expected.reverse();
        }
        let query = LogQuery { text, regex, since, until: Some(until), newest_first, ..LogQuery::default() };
        prop_assert_eq!(found(&store, query), expected);
    }
}
