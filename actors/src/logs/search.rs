//! Searches one node's logs in the order of time. A segment or a block is read only when the results
//! have reached its first line, so the first results of a large search arrive at once.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use memchr::memmem::Finder;
use regex_lite::{Regex, RegexBuilder};
use shoal_agent::logs::{LogBatch, LogLine, LogQuery, LogSource};
use tokio::time::Instant;

use super::block::{self, Header};
use super::store::LogStore;

/// Size after which a batch ends.
const BATCH_BYTES: usize = 64 << 10;
/// Time after which a batch ends, so that the manager sees the progress of a search without results.
const BATCH_TIME: Duration = Duration::from_millis(50);
const LINE_OVERHEAD_BYTES: usize = 32;
/// Memory for the lines of the blocks that overlap in time, which are usually one per task.
const QUEUED_BYTES_MAX: usize = 64 << 20;
const QUEUED_LINE_BYTES: usize = size_of::<((u64, Place), Item)>();
/// Limits the time that one line can take.
const REGEX_BYTES_MAX: usize = 16 << 10;

/// Compiles the regular expression of a search. An empty one gives `None`.
///
/// # Errors
/// Returns the cause if it is invalid or too complex.
pub fn compile_regex(pattern: &str) -> Result<Option<Regex>, String> {
    let compile =
        || RegexBuilder::new(pattern).size_limit(REGEX_BYTES_MAX).build().map_err(|it| it.to_string());
    (!pattern.is_empty()).then(compile).transpose()
}

enum Item {
    /// Has the length of the segment.
    Segment(u64),
    Block(Box<LogSource>, Range<u64>),
    Line(Arc<LogSource>, LogLine),
}

/// The segment, the block's offset in it, and the line's offset in the block.
type Place = [u64; 3];

pub(super) struct Search {
    store: Arc<LogStore>,
    query: LogQuery,
    text: Finder<'static>,
    regex: Option<Regex>,
    /// By rank.
    queue: BTreeMap<(u64, Place), Item>,
    /// The memory that the lines in `queue` use.
    queued_bytes: usize,
}

impl Search {
    pub(super) fn new(store: Arc<LogStore>, query: LogQuery) -> Result<Self, String> {
        let (segments, blocks) = store.candidates(&query);
        let text = Finder::new(&query.text.to_ascii_lowercase()).into_owned();
        let mut search = Self {
            regex: compile_regex(&query.regex)?,
            store,
            query,
            text,
            queue: BTreeMap::new(),
            queued_bytes: 0,
        };
        for (id, segment) in segments {
            search.add((segment.first, segment.last), [id, 0, 0], Item::Segment(segment.bytes));
        }
        for (number, block) in (0..).zip(blocks) {
            search.add_lines(block.header.source, &block.body, [u64::MAX, number, 0]);
        }
        Ok(search)
    }

    pub(super) fn next_batch(&mut self) -> Result<LogBatch, String> {
        let (mut batch, mut bytes, started) = (LogBatch::default(), 0, Instant::now());
        let mut indexes = BTreeMap::new();
        while bytes < BATCH_BYTES
            && let Some(((_, place), item)) = self.queue.pop_first()
        {
            let segment = self.in_order(place)[0];
            match item {
                Item::Line(source, line) => {
                    bytes += line.text.len() + LINE_OVERHEAD_BYTES;
                    self.queued_bytes -= line.text.len() + QUEUED_LINE_BYTES;
                    let index = *indexes.entry(source.task).or_insert_with(|| {
                        bytes += size_of::<LogSource>() + 4 * source.name.len();
                        batch.sources.push(LogSource::clone(&source));
                        batch.sources.len() as u32 - 1
                    });
                    batch.lines.push((index, line));
                    continue;
                }
                Item::Segment(length) => self.add_blocks(segment, length),
                Item::Block(source, range) => {
                    let body = block::read_body(&self.store.path(segment), &range);
                    self.add_lines(*source, &body, [segment, range.start, 0]);
                }
            }
            if self.queued_bytes > QUEUED_BYTES_MAX {
                return Err("too many lines overlap in time: select a service, a task or a text".to_owned());
            }
            if started.elapsed() >= BATCH_TIME {
                break;
            }
        }
        batch.progress = self.queue.first_key_value().map_or(LogBatch::END, |(key, _)| key.0);
        Ok(batch)
    }

    /// Reverses the order of places for a search that starts with the newest line. It is its own inverse.
    fn in_order(&self, place: Place) -> Place {
        if self.query.newest_first { place.map(|part| !part) } else { place }
    }

    fn add(&mut self, (first, last): (u64, u64), place: Place, item: Item) {
        let rank = self.query.rank(first).min(self.query.rank(last));
        if let Item::Line(_, line) = &item {
            self.queued_bytes += line.text.len() + QUEUED_LINE_BYTES;
        }
        self.queue.insert((rank, self.in_order(place)), item);
    }

    fn add_blocks(&mut self, segment: u64, length: u64) {
        for (Header { source, first, last, .. }, range) in
            block::headers(&self.store.path(segment), 0..length)
        {
            if self.query.admits_times(first, last) && self.query.admits_source(&source) {
                self.add((first, last), [segment, range.start, 0], Item::Block(Box::new(source), range));
            }
        }
    }

    fn add_lines(&mut self, source: LogSource, body: &[u8], [segment, offset, _]: Place) {
        let lowercase = (!self.query.text.is_empty()).then(|| body.to_ascii_lowercase());
        if lowercase.as_ref().is_some_and(|body| self.text.find(body).is_none()) {
            return;
        }
        let source = Arc::new(source);
        for (at, stream, range) in block::lines(body) {
            let lacks_text =
                lowercase.as_ref().is_some_and(|body| self.text.find(&body[range.clone()]).is_none());
            if lacks_text || !self.query.admits_line(at, stream) {
                continue;
            }
            let (place, text) =
                ([segment, offset, range.start as u64], String::from_utf8_lossy(&body[range]));
            if self.regex.as_ref().is_none_or(|regex| regex.is_match(&text)) {
                let line = LogLine { at, stream, text: text.into_owned() };
                self.add((at, at), place, Item::Line(Arc::clone(&source), line));
            }
        }
    }
}
