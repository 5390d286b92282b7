//! Reads the files of a replica on another node, and checks them against the manifest.

use std::collections::VecDeque;
use std::io::{self, ErrorKind};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use shoal_state::storage::{DataReader, DataWriter};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, timeout};

use super::FilesError;
use super::content::Content;
use super::manifest::Manifest;
use super::serve::{KEEP_ALIVE_INTERVAL, Request};
use crate::volume_data::archive::{END_OF_ARCHIVE, write_entry};
use crate::volume_data::entry::invalid;
use crate::volume_data::pipe;

const WINDOW_BYTES_MAX: u64 = 4 << 20;
const WINDOWS_MAX: usize = 4;
/// restic reads two files at a time, so sequential reads can skip a small file at first.
const GAP_BYTES_MAX: u64 = 32 << 10;

enum Message {
    Fetch { range: Range<u64>, reply: oneshot::Sender<Vec<u8>> },
    Failed(io::Error),
}

/// A part of the concatenated extents of all files.
struct Window {
    range: Range<u64>,
    data: Vec<u8>,
}

/// The files of a replica. Reading them blocks, and needs a running [`Fetcher`].
pub struct RemoteFiles {
    pub(super) manifest: Arc<Manifest>,
    messages: mpsc::Sender<Message>,
    /// The most recently used one is last.
    windows: Mutex<VecDeque<Window>>,
    is_used: Arc<AtomicBool>,
}

/// Passes the requests of [`RemoteFiles`] to the replica's node.
pub struct Fetcher {
    messages: mpsc::Receiver<Message>,
    is_used: Arc<AtomicBool>,
}

/// The progress of reading one file from its start to its end.
pub(super) struct OpenFile {
    index: usize,
    pub(super) offset: u64,
    /// The first extent that has not been read completely.
    extent: usize,
    position: u64,
    content: Content,
}

impl RemoteFiles {
    /// Returns the files of the node that has just sent `manifest`.
    #[must_use]
    pub fn new(manifest: Arc<Manifest>) -> (Arc<Self>, Fetcher) {
        let (sender, receiver) = mpsc::channel(1);
        let is_used = Arc::default();
        let fetcher = Fetcher { messages: receiver, is_used: Arc::clone(&is_used) };
        (Arc::new(Self { manifest, messages: sender, windows: Mutex::default(), is_used }), fetcher)
    }

    /// Shows that the backup makes progress.
    pub(super) fn touch(&self) {
        self.is_used.store(true, Ordering::Relaxed);
    }

    /// Ends the [`Fetcher`] with this error.
    pub(super) fn fail(&self, error: io::Error) {
        let _ = self.messages.blocking_send(Message::Failed(error));
    }

    pub(super) fn open(&self, index: usize) -> OpenFile {
        let item = &self.manifest.items[index];
        let content = Content::new(item.size().unwrap_or(0));
        OpenFile { index, offset: 0, extent: 0, position: item.position, content }
    }

    /// Returns the next bytes of a file. The last ones are returned only if all were right.
    pub(super) fn read(&self, file: &mut OpenFile, length: u64) -> io::Result<Vec<u8>> {
        let item = &self.manifest.items[file.index];
        let size = item.size().unwrap_or(0);
        let end = size.min(file.offset + length);
        let mut data = vec![0; (end - file.offset) as usize];
        self.touch();

        while let Some(extent) = item.extents.get(file.extent).filter(|it| it.start < end) {
            let start = extent.start.max(file.offset);
            let piece =
                &mut data[(start - file.offset) as usize..(extent.end.min(end) - file.offset) as usize];
            self.read_piece(file, start, piece)?;
            if extent.end > end {
                break;
            }
            file.extent += 1;
        }

        file.offset = end;
        if end == size {
            file.content.require(item.content)?;
        }
        Ok(data)
    }

    /// Reads the next bytes that are not in a hole. They are at `offset` in the file.
    fn read_piece(&self, file: &mut OpenFile, offset: u64, piece: &mut [u8]) -> io::Result<()> {
        let mut windows = self.windows.lock();
        let mut filled = 0;
        while filled < piece.len() {
            let missing = piece.len() - filled;
            let window = self.take_window(&mut windows, file.position..file.position + missing as u64)?;
            let available = &window.data[(file.position - window.range.start) as usize..];
            let count = missing.min(available.len());
            piece[filled..filled + count].copy_from_slice(&available[..count]);
            filled += count;
            file.position += count as u64;
            windows.push_back(window);
        }

        file.content.add(offset, piece);
        Ok(())
    }

    /// Returns a window with the start of `wanted`. Windows double in size while the reads are
    /// sequential, so that small files do not take one round trip each.
    fn take_window(&self, windows: &mut VecDeque<Window>, wanted: Range<u64>) -> io::Result<Window> {
        let cached = windows.iter().position(|it| it.range.contains(&wanted.start));
        if let Some(window) = cached.and_then(|index| windows.remove(index)) {
            return Ok(window);
        }

        let precedes = |it: &&Window| {
            let gap_max = GAP_BYTES_MAX.min(it.data.len() as u64);
            wanted.start.checked_sub(it.range.end).is_some_and(|gap| gap <= gap_max)
        };
        let range = match windows.iter().filter(precedes).max_by_key(|it| it.range.end) {
            Some(Window { range, data }) => {
                let ahead = range.end.saturating_add(WINDOW_BYTES_MAX.min(2 * data.len() as u64));
                let next =
                    windows.iter().map(|it| it.range.start).filter(|start| *start > wanted.start).min();
                range.end..ahead.max(wanted.end).min(next.unwrap_or(self.manifest.data_bytes))
            }
            None => wanted,
        };
        if windows.len() == WINDOWS_MAX {
            windows.pop_front();
        }

        let (reply, data) = oneshot::channel();
        let _ = self.messages.blocking_send(Message::Fetch { range: range.clone(), reply });
        Ok(Window { range, data: data.blocking_recv().map_err(|_| ErrorKind::BrokenPipe)? })
    }

    /// Writes all files as a tar archive.
    ///
    /// # Errors
    /// [`FilesError::Differs`] if a file does not match the manifest.
    pub async fn write_archive(self: Arc<Self>, writer: &mut dyn DataWriter) -> Result<(), FilesError> {
        let writing = pipe::run(None, Some(writer), move |pipe| {
            for (index, item) in self.manifest.items.iter().enumerate() {
                let mut file = self.open(index);
                self.touch();
                write_entry(&item.entry, &item.extents, pipe, |_, offset, data| {
                    self.read_piece(&mut file, offset, data)
                })?;
                if item.size().is_some() {
                    file.content.require(item.content)?;
                }
            }
            pipe.send(&END_OF_ARCHIVE)
        });
        Ok(writing.await?)
    }
}

impl Fetcher {
    /// Runs until a read fails, or until the files have not been used for `idle_max`.
    pub async fn run(
        &mut self,
        reader: &mut dyn DataReader,
        writer: &mut dyn DataWriter,
        idle_max: Duration,
    ) -> FilesError {
        let mut used_at = Instant::now();
        loop {
            let result = match timeout(KEEP_ALIVE_INTERVAL, self.messages.recv()).await {
                Ok(Some(Message::Fetch { range, reply })) => {
                    used_at = Instant::now();
                    fetch(range, reader, writer).await.map(|data| _ = reply.send(data))
                }
                Ok(Some(Message::Failed(error))) => Err(error),
                Ok(None) => std::future::pending().await,
                Err(_) if used_at.elapsed() > idle_max => Err(ErrorKind::TimedOut.into()),
                Err(_) => fetch(0..0, reader, writer).await.map(drop),
            };
            if let Err(error) = result {
                return error.into();
            }

            if self.is_used.swap(false, Ordering::Relaxed) {
                used_at = Instant::now();
            }
        }
    }

    /// Lets the node release the replica.
    pub async fn finish(self, writer: &mut dyn DataWriter) {
        // A node that is lost now has already sent everything.
        let _ = writer.write(Request::Done.encode()).await;
    }
}

/// Has the node send a tar archive, after [`FilesError::TooManyFiles`].
pub async fn request_archive(writer: &mut dyn DataWriter) {
    // If the node has stopped reading, its response has the cause.
    let _ = writer.write(Request::Archive.encode()).await;
}

async fn fetch(
    range: Range<u64>,
    reader: &mut dyn DataReader,
    writer: &mut dyn DataWriter,
) -> io::Result<Vec<u8>> {
    let length = (range.end - range.start) as usize;
    // If the node has stopped reading, its response has the cause.
    let _ = writer.write(Request::Read(range).encode()).await;

    let mut data = Vec::with_capacity(length);
    while data.len() < length {
        data.extend(reader.read().await.map_err(io::Error::other)?.ok_or(ErrorKind::UnexpectedEof)?);
    }
    if data.len() == length { Ok(data) } else { Err(invalid("the node sent more data than requested")) }
}
