//! The part of a replica's node in a backup: it sends the manifest, and then responds to requests
//! for data.

use std::fs::File;
use std::io::{self, ErrorKind, Read};
use std::ops::Range;
use std::os::unix::fs::FileTypeExt as _;
use std::time::{Duration, Instant};

use shoal_state::storage::{DataReader, DataWriter};

use super::content::Content;
use super::manifest::{END, Item, KEEP_ALIVE, MAGIC};
use crate::id_map::IdMap;
use crate::volume_data::Root;
use crate::volume_data::archive::{export, extents_of, segments};
use crate::volume_data::entry::{at, invalid};
use crate::volume_data::pipe::{self, Pipe};
use crate::volume_data::record::take;
use crate::volume_data::tree::split;
use crate::volume_data::walk::{read_at, walk};

pub(super) const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(10);
/// The nice value for reading the whole replica. The kernel derives the I/O priority from it.
const NICE: i32 = 10;

/// The leader's request.
pub(super) enum Request {
    /// Asks for these bytes of the concatenated extents of all files. An empty range is a
    /// keep-alive.
    Read(Range<u64>),
    Done,
    /// Asks for a tar archive of everything, and ends the requests.
    Archive,
}

impl Request {
    pub(super) fn encode(&self) -> Vec<u8> {
        match self {
            Self::Read(range) => [&[0][..], &range.start.to_le_bytes(), &range.end.to_le_bytes()].concat(),
            Self::Done => vec![1],
            Self::Archive => vec![2],
        }
    }

    fn decode(input: &mut impl Read) -> io::Result<Self> {
        match take(input)? {
            [0] => Ok(Self::Read(u64::from_le_bytes(take(input)?)..u64::from_le_bytes(take(input)?))),
            [1] => Ok(Self::Done),
            [2] => Ok(Self::Archive),
            _ => Err(invalid("unknown request from the leader")),
        }
    }
}

/// Where the concatenated extents are.
#[derive(Default)]
struct Layout {
    paths: Vec<Vec<u8>>,
    extents: Vec<Extent>,
}

struct Extent {
    positions: Range<u64>,
    /// The index of its path.
    file: usize,
    offset: u64,
}

/// Serves the directory `root`, which `lock` keeps from changing, until the leader is done.
pub(in crate::volume_data) async fn serve(
    root: Root,
    ids: IdMap,
    lock: impl Send + 'static,
    reader: &mut dyn DataReader,
    writer: &mut dyn DataWriter,
) -> io::Result<()> {
    // The leader is silent until it has the manifest, so `reader` would time out.
    let listed = root.clone();
    let owners = ids.clone();
    let listing = pipe::run(None, Some(&mut *writer), move |pipe| {
        Ok((at_low_priority(|| send_manifest(&listed, &owners, pipe))?, lock))
    });
    let (layout, lock) = listing.await?;

    let responding = pipe::run(Some(reader), Some(writer), move |pipe| {
        let _lock = lock;
        loop {
            match Request::decode(pipe)? {
                Request::Read(range) => layout.send(&root, &range, pipe)?,
                Request::Archive => return export(&root, &ids, pipe),
                Request::Done => return Ok(()),
            }
        }
    });
    responding.await
}

/// Uses a new thread, because one from the pool may not be allowed to raise its priority again.
fn at_low_priority<T: Send>(work: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().spawn_scoped(scope, || {
            let _ = rustix::process::setpriority_process(None, NICE);
            work()
        })?;
        thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

/// Reads every file, so that damage is also found in those that the backup does not need.
fn send_manifest(root: &Root, ids: &IdMap, pipe: &mut Pipe) -> io::Result<Layout> {
    let mut layout = Layout::default();
    let mut data = Vec::new();
    let mut flushed_at = Instant::now();

    pipe.send(&MAGIC)?;
    walk(root, ids, |found| {
        if found.status.file_type().is_socket() {
            return Ok(());
        }
        let mut item = Item { entry: found.entry.clone(), content: 0, extents: Vec::new(), position: 0 };
        let Some(size) = item.size() else { return pipe.send(&item.encode()?) };

        let file = found.open()?;
        let mut content = Content::new(size);
        item.extents = extents_of(&file, size)?;
        for segment in item.extents.iter().flat_map(segments) {
            data.resize((segment.end - segment.start) as usize, 0);
            read_at(&file, &mut data, segment.start)?;
            content.add(segment.start, &data);

            pipe.check()?;
            if flushed_at.elapsed() > KEEP_ALIVE_INTERVAL {
                flushed_at = Instant::now();
                pipe.send(&[KEEP_ALIVE])?;
                pipe.flush()?;
            }
        }

        item.content = content.finish();
        layout.add(&item);
        pipe.send(&item.encode()?)
    })?;
    pipe.send(&[END])?;
    Ok(layout)
}

impl Layout {
    fn add(&mut self, item: &Item) {
        for extent in &item.extents {
            let start = self.extents.last().map_or(0, |last| last.positions.end);
            let positions = start..start + (extent.end - extent.start);
            self.extents.push(Extent { positions, file: self.paths.len(), offset: extent.start });
        }
        self.paths.push(item.entry.path.clone());
    }

    fn send(&self, root: &Root, range: &Range<u64>, pipe: &mut Pipe) -> io::Result<()> {
        let first = self.extents.partition_point(|it| it.positions.end <= range.start);
        let wanted = self.extents[first..].iter().take_while(|it| it.positions.start < range.end);

        for Extent { positions, file, offset } in wanted {
            let path = &self.paths[*file];
            let file = open(root, path).map_err(|error| at(path, &error))?;
            for segment in segments(&(positions.start.max(range.start)..positions.end.min(range.end))) {
                let mut data = vec![0; (segment.end - segment.start) as usize];
                read_at(&file, &mut data, offset + (segment.start - positions.start))?;
                pipe.send(&data)?;
            }
        }
        pipe.flush()
    }
}

/// Opens a regular file without following links, and keeps its access time if that is permitted.
pub(super) fn open(root: &Root, path: &[u8]) -> io::Result<File> {
    let handle = root.open()?.descendant(&split(path)?)?.ok_or(ErrorKind::NotFound)?;
    if !handle.0.metadata()?.is_file() {
        return Err(invalid("expected a regular file"));
    }
    handle.read()
}
