//! Sends images of the local engine, without the layers that the receiver has.

use std::collections::BTreeMap;
use std::io::{self, Read as _, Write as _};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bollard::Docker;
use bollard::query_parameters::ExportImageOptions;
use futures_util::StreamExt as _;
use parking_lot::Mutex;
use shoal_agent::image::{ExportedImage, ImageExport};
use shoal_image_archive::{SavedImage, Stream};
use shoal_model::BoxFuture;
use shoal_state::storage::{DataReader, StreamError};
use tokio::sync::{OnceCell, mpsc};
use tokio::task::spawn_blocking;

use super::compression::{CHUNK_BYTES, Compressed};
use super::transfer::engine_directory;
use crate::call::Failure;

const QUEUE_CHUNKS: usize = 8;
/// The classic image store writes the whole archive to disk before it responds.
const SAVE_TIMEOUT: Duration = Duration::from_secs(3600);

type Chunks = mpsc::Receiver<Result<Vec<u8>, String>>;

#[derive(Default)]
pub(super) struct Exports {
    /// The temporary files of running exports, by image ID. All nodes ask at about the same time.
    saved: Mutex<BTreeMap<String, Weak<OnceCell<SavedImage>>>>,
}

impl Exports {
    /// `id` is the image's ID in this engine.
    pub(super) async fn open(
        &self,
        docker: &Docker,
        id: String,
        export: ImageExport,
    ) -> io::Result<Box<dyn DataReader>> {
        let mut rest = match export {
            ImageExport { image: ExportedImage::Engine(_), omit: 0, .. } => save(docker, id),
            _ => self.pack(docker, id, export).await?,
        };
        let first = rest.recv().await.transpose().map_err(io::Error::other)?;

        Queued { first, rest }.into_archive(export.compress)
    }

    async fn pack(&self, docker: &Docker, id: String, export: ImageExport) -> io::Result<Chunks> {
        let shared = self.shared(&id);
        let image = shared.get_or_try_init(|| Box::pin(save_to_file(docker, id))).await?.clone();

        let (sender, chunks) = mpsc::channel(QUEUE_CHUNKS);
        spawn_blocking(move || {
            let _shared = shared;
            let stream = match export.image {
                ExportedImage::Upload(_) => image.pack_upload(export.omit as usize),
                ExportedImage::Engine(_) => image.pack_verbatim(export.omit as usize),
            };
            if let Err(error) = stream.and_then(|stream| send(stream, &sender)) {
                drop(sender.blocking_send(Err(error.to_string())));
            }
        });
        Ok(chunks)
    }

    fn shared(&self, id: &str) -> Arc<OnceCell<SavedImage>> {
        let mut saved = self.saved.lock();
        saved.retain(|_, image| image.strong_count() > 0);

        let image = saved.get(id).and_then(Weak::upgrade).unwrap_or_default();
        saved.insert(id.to_owned(), Arc::downgrade(&image));
        image
    }
}

/// Reads a blocking stream on its own thread.
pub(super) fn from_stream(stream: Stream, compress: bool) -> io::Result<Box<dyn DataReader>> {
    let (sender, rest) = mpsc::channel(QUEUE_CHUNKS);
    spawn_blocking(move || {
        if let Err(error) = send(stream, &sender) {
            drop(sender.blocking_send(Err(error.to_string())));
        }
    });
    Queued { first: None, rest }.into_archive(compress)
}

fn send(mut stream: Stream, sender: &mpsc::Sender<Result<Vec<u8>, String>>) -> io::Result<()> {
    loop {
        let mut chunk = Vec::with_capacity(CHUNK_BYTES);
        (&mut stream).take(CHUNK_BYTES as u64).read_to_end(&mut chunk)?;
        if chunk.is_empty() || sender.blocking_send(Ok(chunk)).is_err() {
            return Ok(());
        }
    }
}

/// Returns the output of `docker save`.
fn save(docker: &Docker, id: String) -> Chunks {
    let docker = docker.clone().with_timeout(SAVE_TIMEOUT);
    let (sender, chunks) = mpsc::channel(QUEUE_CHUNKS);
    tokio::spawn(async move {
        let mut archive =
            Box::pin(docker.export_image(&id, None::<ExportImageOptions>).take_until(sender.closed()));
        while let Some(chunk) = archive.next().await {
            let chunk = chunk.map(Vec::from).map_err(|error| Failure::Engine(error).message());
            drop(sender.send(chunk).await);
        }
    });
    chunks
}

async fn save_to_file(docker: &Docker, id: String) -> io::Result<SavedImage> {
    let directory = engine_directory(docker).await;
    let mut chunks = save(docker, id);

    let write = move || {
        let on_engine_disk = directory.and_then(|it| tempfile::tempfile_in(it).ok());
        let mut file = on_engine_disk.map_or_else(shoal_image_archive::temporary_file, Ok)?;
        let disk = rustix::fs::fstatvfs(&file)?;
        let free = disk.f_bavail.saturating_mul(disk.f_frsize);

        let mut written = 0;
        while let Some(chunk) = chunks.blocking_recv() {
            let chunk = chunk.map_err(io::Error::other)?;
            written += chunk.len() as u64;
            if written > free / 2 {
                return Err(io::Error::other("a temporary copy needs more than half of the free disk space"));
            }
            file.write_all(&chunk)?;
        }
        SavedImage::open(file)
    };
    spawn_blocking(write).await?
}

struct Queued {
    first: Option<Vec<u8>>,
    rest: Chunks,
}

impl Queued {
    fn into_archive(self, compress: bool) -> io::Result<Box<dyn DataReader>> {
        let archive = Box::new(self);
        if compress { Ok(Box::new(Compressed::new(archive)?)) } else { Ok(archive) }
    }
}

impl DataReader for Queued {
    fn read(&mut self) -> BoxFuture<'_, Result<Option<Vec<u8>>, StreamError>> {
        Box::pin(async {
            match self.first.take() {
                Some(first) => Ok(Some(first)),
                None => self.rest.recv().await.transpose().map_err(StreamError::Broken),
            }
        })
    }
}
