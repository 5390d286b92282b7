//! A node's log files. Each segment has the blocks of one service, and is deleted as a whole.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, OpenOptions};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, FileExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use shoal_agent::logs::{LogLine, LogPosition, LogQuery, LogSink, LogSource, LogStream};
use shoal_model::TaskId;
use shoal_model::fair::Shares;
use tokio::sync::Notify;

use super::block::{self, BLOCK_BYTES, Block};
use crate::clock::Clock;

/// Maximum time for which lines are only in memory. After a crash, they are read again.
const FLUSH_INTERVAL: Duration = Duration::from_secs(5);
const EXPIRY_INTERVAL: Duration = Duration::from_secs(600);
const SEGMENT_BYTES_MAX: u64 = 4 << 20;
/// The size that a smaller segment counts as, which bounds the number of files.
const SEGMENT_BYTES_MIN: u64 = 64 << 10;
/// A segment is closed when it has this fraction of the maximum size or age of all logs.
const SEGMENT_DIVISOR: u32 = 16;
/// The logs stop growing at this fraction of the disk space that would be free without them.
const FREE_SPACE_DIVISOR: u64 = 4;
/// Maximum number of tasks for which a gap is remembered.
const GAPS_MAX: usize = 1_000;
/// Uncompressed size after which a [`LogChunk`] ends.
const CHUNK_BYTES: usize = 512 << 10;
const EXTENSION: &str = "seg";

/// The limits of one node's logs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Retention {
    pub age: Duration,
    /// Compressed size in bytes.
    pub bytes: u64,
}

#[derive(Debug, Clone, Default)]
pub struct LogStats {
    /// Size of all segments.
    pub bytes: u64,
    pub stored_lines: u64,
    /// Lines that could not be written.
    pub dropped_lines: u64,
    pub forwarded_lines: u64,
    /// The cause, if the last write has failed.
    pub write_error: Option<String>,
    /// The cause, if the last attempt to forward lines has failed.
    pub forward_error: Option<String>,
}

/// Consecutive lines of one segment, for a forwarder.
#[derive(Debug)]
pub struct LogChunk {
    pub segment: u64,
    /// The offset at which the next chunk of this segment starts.
    pub end: u64,
    pub blocks: Vec<(LogSource, Vec<LogLine>)>,
}

#[derive(Debug, Clone, Default)]
pub(super) struct Segment {
    /// Empty for the administrators.
    tenant: String,
    service: String,
    pub(super) first: u64,
    pub(super) last: u64,
    /// The length of its complete blocks.
    pub(super) bytes: u64,
}

impl Segment {
    fn weight(&self) -> u64 {
        self.bytes.max(SEGMENT_BYTES_MIN)
    }
}

#[derive(Default)]
struct Files {
    is_loaded: bool,
    /// By ID, which increases with each new segment.
    segments: BTreeMap<u64, Segment>,
    last_id: u64,
    /// The segment to which each service's blocks are appended. A restart closes them all.
    open: BTreeMap<String, u64>,
    buffers: BTreeMap<TaskId, Block>,
    /// The number of dropped lines that no notice has reported yet.
    gaps: BTreeMap<TaskId, u64>,
}

/// The retained logs of one node. Except for [`Self::stats`], the methods may block on the disk.
pub struct LogStore {
    dir: PathBuf,
    retention: Retention,
    clock: Clock,
    files: Mutex<Files>,
    stats: Mutex<LogStats>,
    buffered: Notify,
}

impl LogStore {
    /// Creates a store in `dir`, which is read on first use and created by the first write.
    #[must_use]
    pub fn new(dir: PathBuf, retention: Retention, clock: Clock) -> Self {
        Self {
            dir,
            retention,
            clock,
            files: Mutex::default(),
            stats: Mutex::default(),
            buffered: Notify::new(),
        }
    }

    /// Writes the buffered lines and deletes expired segments, until it is cancelled.
    pub async fn run(self: Arc<Self>) {
        loop {
            self.flush_all();
            let _ = tokio::time::timeout(EXPIRY_INTERVAL, self.buffered.notified()).await;
            tokio::time::sleep(FLUSH_INTERVAL).await;
        }
    }

    #[must_use]
    pub fn stats(&self) -> LogStats {
        self.stats.lock().clone()
    }

    /// Records the number of lines that a forwarder has sent, or the cause of its failure.
    pub fn record_forwarded(&self, result: Result<u64, String>) {
        let mut stats = self.stats.lock();
        stats.forwarded_lines += result.as_ref().unwrap_or(&0);
        stats.forward_error = result.err();
    }

    /// Returns the oldest lines after the `offsets` of their segments, and removes the offsets of
    /// deleted segments.
    pub fn read_after(&self, offsets: &mut BTreeMap<u64, u64>) -> Option<LogChunk> {
        let files = self.files();
        offsets.retain(|id, _| files.segments.contains_key(id));
        let unread = |(id, it): (&u64, &Segment)| (*id, offsets.get(id).copied().unwrap_or(0)..it.bytes);
        let (segment, range) = files.segments.iter().map(unread).find(|(_, range)| !range.is_empty())?;
        drop(files);
        let (path, mut bytes) = (self.path(segment), 0);
        let mut chunk = LogChunk { segment, end: range.end, blocks: Vec::new() };
        for (header, range) in block::headers(&path, range) {
            let body = block::read_body(&path, &range);
            let line = |(at, stream, text): (_, _, std::ops::Range<usize>)| LogLine {
                at,
                stream,
                text: String::from_utf8_lossy(&body[text]).into_owned(),
            };
            chunk.blocks.push((header.source, block::lines(&body).map(line).collect()));
            bytes += body.len();
            if bytes >= CHUNK_BYTES {
                chunk.end = range.end;
                break;
            }
        }
        Some(chunk)
    }

    /// Returns the segments and the unwritten blocks that can have results for `query`.
    pub(super) fn candidates(&self, query: &LogQuery) -> (Vec<(u64, Segment)>, Vec<Block>) {
        let files = self.files();
        let segments = files
            .segments
            .iter()
            .map(|(id, it)| (*id, it))
            .filter(|(_, it)| query.admits_service(&it.service) && query.admits_times(it.first, it.last));
        let blocks = files.buffers.values().filter(|it| query.admits_source(&it.header.source));
        (segments.map(|(id, it)| (id, it.clone())).collect(), blocks.cloned().collect())
    }

    pub(super) fn path(&self, segment: u64) -> PathBuf {
        self.dir.join(format!("{segment}.{EXTENSION}"))
    }

    pub(super) fn flush_all(&self) {
        let mut files = self.files();
        for block in std::mem::take(&mut files.buffers).into_values() {
            self.write(&mut files, block);
        }
        self.evict(&mut files, self.retention.bytes);
    }

    /// Returns the time before which lines have expired.
    fn oldest_time(&self) -> u64 {
        (self.clock)().minus(self.retention.age).0.saturating_mul(1_000_000)
    }

    fn files(&self) -> MutexGuard<'_, Files> {
        let mut files = self.files.lock();
        if !std::mem::replace(&mut files.is_loaded, true) {
            let paths = fs::read_dir(&self.dir).into_iter().flatten().flatten().map(|entry| entry.path());
            files.segments = paths.filter_map(|path| load(&path)).collect();
            // A forwarder remembers IDs, so they must not repeat after all segments were deleted.
            files.last_id = files.segments.keys().copied().fold((self.clock)().0, u64::max);
        }
        files
    }

    fn write(&self, files: &mut Files, mut block: Block) {
        let (task, lines) = (block.header.source.task, block.lines);
        let gap = files.gaps.remove(&task);
        if let Some(count) = gap {
            let text = format!("{count} earlier lines were dropped, because they could not be stored");
            block.push(&LogLine { at: block.header.first, stream: LogStream::Notice, text });
        }
        let used: u64 = files.segments.values().map(Segment::weight).sum();
        let result = self.append_block(files, &block);
        let mut stats = self.stats.lock();
        match &result {
            Ok(()) => stats.stored_lines += lines,
            Err(error) => {
                if stats.write_error.is_none() {
                    tracing::warn!(%error, "failed to store logs; dropping lines until a write succeeds");
                }
                stats.dropped_lines += lines;
                if files.gaps.len() < GAPS_MAX {
                    files.gaps.insert(task, gap.unwrap_or(0) + lines);
                }
            }
        }
        stats.write_error = result.err().map(|error| error.to_string());
        drop(stats);
        // A disk that something else has filled does not shrink the logs, which may show the cause.
        let free =
            rustix::fs::statvfs(&self.dir).map_or(u64::MAX, |it| it.f_bavail.saturating_mul(it.f_frsize));
        self.evict(files, self.retention.bytes.min(used.max(used.saturating_add(free) / FREE_SPACE_DIVISOR)));
    }

    fn append_block(&self, files: &mut Files, block: &Block) -> io::Result<()> {
        let (bytes, header) = (block.encode()?, &block.header);
        let service = &header.source.service_name;
        let tenant = &header.source.tenant;
        let bytes_max = SEGMENT_BYTES_MAX.min(self.retention.bytes / u64::from(SEGMENT_DIVISOR));
        let has_room = |it: &Segment| {
            let span = Duration::from_nanos(header.last.saturating_sub(it.first));
            it.tenant == *tenant && it.bytes < bytes_max && span < self.retention.age / SEGMENT_DIVISOR
        };
        // After a failed write, the segment stays closed.
        let open = files.open.remove(service).filter(|id| files.segments.get(id).is_some_and(has_room));
        let id = open.unwrap_or_else(|| {
            files.last_id += 1;
            files.last_id
        });
        if open.is_none() {
            fs::DirBuilder::new().recursive(true).mode(0o700).create(&self.dir)?;
        }
        let file =
            OpenOptions::new().write(true).create_new(open.is_none()).mode(0o600).open(self.path(id))?;
        let new = || Segment {
            tenant: tenant.clone(),
            service: service.clone(),
            first: header.first,
            last: header.last,
            bytes: 0,
        };
        let segment = files.segments.entry(id).or_insert_with(new);
        file.write_all_at(&bytes, segment.bytes)?;
        segment.bytes += bytes.len() as u64;
        (segment.first, segment.last) = (segment.first.min(header.first), segment.last.max(header.last));
        files.open.insert(service.clone(), id);
        Ok(())
    }

    fn evict(&self, files: &mut Files, bytes_max: u64) {
        for id in obsolete(&files.segments, self.oldest_time(), bytes_max) {
            match fs::remove_file(self.path(id)) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => {
                    tracing::debug!(%error, "failed to delete a log segment");
                }
                _ => drop(files.segments.remove(&id)),
            }
        }
        let Files { open, segments, .. } = files;
        open.retain(|_, id| segments.contains_key(id));
        self.stats.lock().bytes = segments.values().map(|it| it.bytes).sum();
    }
}

/// Indexes a segment file. One without a readable block is empty, and is deleted by the next eviction.
fn load(path: &Path) -> Option<(u64, Segment)> {
    let id = path.file_name()?.to_str()?.strip_suffix(EXTENSION)?.strip_suffix('.')?.parse().ok()?;
    let mut segment = Segment { first: u64::MAX, ..Segment::default() };
    for (header, range) in block::headers(path, 0..fs::metadata(path).ok()?.len()) {
        (segment.first, segment.last) = (segment.first.min(header.first), segment.last.max(header.last));
        (segment.service, segment.bytes) = (header.source.service_name, range.end);
        segment.tenant = header.source.tenant;
    }
    Some((id, segment))
}

/// Returns the segments that have expired, and others until the rest fits into `bytes_max`: the
/// oldest of the largest service of the largest owner.
fn obsolete(segments: &BTreeMap<u64, Segment>, oldest_time: u64, bytes_max: u64) -> BTreeSet<u64> {
    let (expired, kept): (Vec<_>, Vec<_>) =
        segments.iter().partition(|(_, it)| it.last < oldest_time || it.bytes == 0);
    let mut found = BTreeSet::from_iter(expired.into_iter().map(|(id, _)| *id));
    let mut bytes: u64 = kept.iter().map(|(_, it)| it.weight()).sum();
    if bytes <= bytes_max {
        return found;
    }

    let mut owners = BTreeMap::<&str, Shares<&str, u64>>::new();
    for (id, segment) in kept {
        let services = owners.entry(&segment.tenant).or_default();
        services.insert_amount(&segment.service, segment.weight() as usize, *id);
    }

    while bytes > bytes_max
        && let Some(largest) = owners.values_mut().max_by_key(|services| services.total())
        && let Some(id) = largest.evict(1)
    {
        bytes -= segments[&id].weight();
        found.insert(id);
    }
    found
}

impl LogSink for LogStore {
    fn position(&self, source: &LogSource, created_at: u64) -> LogPosition {
        let files = self.files();
        let buffered = files.buffers.get(&source.task).and_then(|block| block.header.position);
        let is_candidate = |it: &Segment| it.service == source.service_name && it.last >= created_at;
        let last_in = |(id, segment): (&u64, &Segment)| {
            let headers = block::headers(&self.path(*id), 0..segment.bytes).map(|(header, _)| header);
            headers.filter(|header| header.source.task == source.task).filter_map(|it| it.position).last()
        };
        let stored = || files.segments.iter().rev().filter(|(_, it)| is_candidate(it)).find_map(last_in);
        buffered.or_else(stored).unwrap_or_default()
    }

    fn append(&self, source: &LogSource, lines: &[LogLine], position: Option<LogPosition>) {
        let (mut files, oldest_time) = (self.files(), self.oldest_time());
        let mut block = files.buffers.remove(&source.task).unwrap_or_else(|| {
            self.buffered.notify_one();
            Block::new(source.clone())
        });
        lines.iter().filter(|line| line.at >= oldest_time).for_each(|line| block.push(line));
        block.header.position = position.or(block.header.position);
        if block.body.len() >= BLOCK_BYTES {
            self.write(&mut files, block);
        } else if block.lines > 0 {
            files.buffers.insert(source.task, block);
        }
    }

    fn flush(&self, task: TaskId) {
        let mut files = self.files();
        if let Some(block) = files.buffers.remove(&task) {
            self.write(&mut files, block);
        }
    }
}
