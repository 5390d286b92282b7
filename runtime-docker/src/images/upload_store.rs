//! A manager's durable copies of uploads. They are outside the engine, where no prune reaches them.
//!
//! One directory has the configurations, uncompressed layers and manifests, named by their digests.
//! An upload is present if its manifest and all blobs are, so a crash cannot leave half of one.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, DirBuilder, File};
use std::io::{self, Cursor, ErrorKind, Read, Write as _};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use bytes::Bytes;
use parking_lot::Mutex;
use ring::digest::{Context, SHA256};
use serde_json::Value;
use shoal_agent::image::{KnownLayer, TransferLimits, UploadContent};
use shoal_image_archive::{Stream, digest, finish_digest, manifest};
use shoal_model::{Digest, UploadLayer, UploadRef};
use shoal_state::storage::DataReader;
use tempfile::TempDir;
use tokio::sync::mpsc;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use super::archive::{ArchiveFilter, BLOCK_BYTES, Wanted, padding, write_header};
use super::compression::{CHUNK_BYTES, Decompressed};
use super::transfer::{QUEUE_CHUNKS, TransferError, forward};
use crate::durable::sync_path;
use crate::volume_data::reserve::Reserve;

/// The subdirectory for files that are not verified yet.
const INCOMING: &str = "incoming";
const MANIFEST_SUFFIX: &str = ".manifest";
/// Raft's log is on the same disk, and would wait behind a larger flush.
const UNSYNCED_BYTES_MAX: usize = 16 << 20;

/// The functions that are not `async` block, and are called through [`Self::run`].
#[derive(Clone)]
pub(crate) struct UploadStore {
    directory: PathBuf,
    /// Keeps a removal from taking the blobs of an upload that is being added.
    changing: Arc<Mutex<()>>,
}

struct Manifest {
    config: UploadLayer,
    layers: Vec<UploadLayer>,
}

impl Manifest {
    fn parse(bytes: &[u8]) -> Option<Self> {
        let blob = |it: &Value| {
            Some(UploadLayer { digest: it["digest"].as_str()?.parse().ok()?, size: it["size"].as_u64()? })
        };

        let json: Value = serde_json::from_slice(bytes).ok()?;
        let layers = json["layers"].as_array()?.iter().map(blob).collect::<Option<_>>()?;
        Some(Self { config: blob(&json["config"])?, layers })
    }

    /// Returns the configuration, and the layers after the first `omit`.
    fn blobs(&self, omit: usize) -> impl Iterator<Item = UploadLayer> {
        std::iter::once(self.config).chain(self.layers.iter().copied().skip(omit))
    }
}

impl UploadStore {
    /// Discards interrupted transfers. The directory is created with the first upload.
    pub(crate) fn open(directory: PathBuf) -> Self {
        drop(fs::remove_dir_all(directory.join(INCOMING)));
        Self { directory, changing: Arc::default() }
    }

    pub(crate) fn directory(&self) -> &Path {
        &self.directory
    }

    pub(super) async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Self) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let store = self.clone();
        spawn_blocking(move || work(&store)).await?
    }

    fn blob_path(&self, blob: Digest) -> PathBuf {
        self.directory.join(blob.to_string())
    }

    fn manifest_path(&self, id: Digest) -> PathBuf {
        self.directory.join(format!("{id}{MANIFEST_SUFFIX}"))
    }

    /// Returns `None` if the manifest is missing or damaged.
    fn manifest(&self, id: Digest) -> io::Result<Option<Manifest>> {
        match fs::read(self.manifest_path(id)) {
            Ok(bytes) => Ok(Manifest::parse(&bytes).filter(|_| digest(&bytes) == id)),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    pub(super) fn has_blob(&self, blob: &KnownLayer) -> bool {
        fs::metadata(self.blob_path(blob.digest)).is_ok_and(|it| Some(it.len()) == blob.size)
    }

    fn find(&self, image: UploadRef) -> Option<Manifest> {
        let found = self.manifest(image.manifest).ok()??;
        let is_complete = found.blobs(0).all(|blob| self.has_blob(&KnownLayer::from(&blob)));
        (is_complete && found.config.digest == image.id).then_some(found)
    }

    /// Returns the layers of an upload, if it is present.
    pub(super) fn layers(&self, image: UploadRef) -> Option<Vec<UploadLayer>> {
        self.find(image).map(|found| found.layers)
    }

    /// Returns the archive of an upload without its first `omit` layers, if it is present.
    pub(super) fn read(&self, image: UploadRef, omit: usize) -> io::Result<Option<Stream>> {
        let Some(found) = self.find(image) else { return Ok(None) };

        let mut archive: Stream = Box::new(io::empty());
        let mut packed = BTreeSet::new();
        for (number, blob) in found.blobs(omit).filter(|blob| packed.insert(blob.digest)).enumerate() {
            let mut header = Vec::new();
            write_header(&mut header, &number.to_string(), blob.size).map_err(io::Error::other)?;

            let content = VerifiedBlob::open(self.blob_path(blob.digest), blob)?;
            archive =
                Box::new(archive.chain(Cursor::new(header)).chain(content).chain(zeros(padding(blob.size))));
        }
        Ok(Some(Box::new(archive.chain(zeros(2 * BLOCK_BYTES)))))
    }

    /// Verifies an archive, which may omit the `present` layers, and returns once it is durable.
    /// It fails before it takes the disk's [reserve](Reserve::UPLOAD).
    pub(super) async fn receive(
        &self,
        wanted: Wanted,
        limits: TransferLimits,
        present: &[KnownLayer],
        archive: Box<dyn DataReader>,
    ) -> Result<UploadContent, TransferError> {
        let staging = self.run(Self::stage).await?;

        let (sender, chunks) = mpsc::channel(QUEUE_CHUNKS);
        let input = ChunkReader { chunks, current: Bytes::new() };
        let unpacking = spawn_blocking(move || unpack(input, staging.path()).map(|()| staging));

        let mut filter = ArchiveFilter::new(wanted, std::env::consts::ARCH, limits.bytes, "blob".to_owned());
        let mut archive = Decompressed::new(archive);
        let forwarded = timeout(limits.total, forward(&mut archive, &mut filter, limits, &sender)).await;
        drop(sender);

        let unpacked = unpacking.await.map_err(io::Error::other)?;
        let verified = forwarded
            .map_err(|_| TransferError::Timeout)
            .flatten()
            .and_then(|()| Ok(filter.upload(present)?));

        // The removal of rejected files blocks too.
        let store = self.clone();
        let finish = move || match (verified, unpacked) {
            (Ok(content), Ok(staging)) => {
                store.commit(staging.path(), &filter, &content)?;
                Ok(content)
            }
            // The unpacking has stopped first, so it has the cause.
            (Ok(_) | Err(TransferError::Load(_)), Err(cause)) => Err(TransferError::Store(cause)),
            (Err(error), _) => Err(error),
        };
        spawn_blocking(finish).await.map_err(io::Error::other)?
    }

    /// Returns a directory for one transfer.
    fn stage(&self) -> io::Result<TempDir> {
        let incoming = self.directory.join(INCOMING);
        if !incoming.exists() {
            DirBuilder::new().recursive(true).mode(0o700).create(&incoming)?;
            sync_path(self.directory.join(".."))?;
        }
        tempfile::tempdir_in(&incoming)
    }

    /// Moves the files of a verified upload into the store. Other files of its archive stay behind.
    fn commit(&self, staging: &Path, filter: &ArchiveFilter, content: &UploadContent) -> io::Result<()> {
        let image = content.image;
        let blobs = content.layers.iter().map(|layer| layer.digest).chain([image.id]);
        let mut moves: BTreeMap<_, _> = blobs
            .filter_map(|blob| Some((staging.join(filter.file_of(blob)?), self.blob_path(blob))))
            .collect();

        let config = filter.bytes_of(image.id).map_err(io::Error::other)?;
        let draft = staging.join("manifest");
        fs::write(&draft, manifest(config, &content.layers))?;
        moves.insert(draft, self.manifest_path(image.manifest));
        moves.keys().try_for_each(sync_path)?;

        let _changing = self.changing.lock();
        moves.iter().try_for_each(|(from, to)| fs::rename(from, to))?;
        sync_path(&self.directory)?;

        self.find(image).map(drop).ok_or_else(|| io::Error::other("an omitted layer is gone: try again"))
    }

    /// Returns the digests of the files whose names end with `suffix`.
    fn list(&self, suffix: &str) -> io::Result<Vec<Digest>> {
        if !self.directory.try_exists()? {
            return Ok(Vec::new());
        }

        let entries = fs::read_dir(&self.directory)?.collect::<io::Result<Vec<_>>>()?;
        let names = entries.iter().map(|entry| entry.file_name());
        Ok(names.filter_map(|name| name.to_str()?.strip_suffix(suffix)?.parse().ok()).collect())
    }

    pub(super) fn manifests(&self) -> io::Result<Vec<Digest>> {
        self.list(MANIFEST_SUFFIX)
    }

    /// Removes the `unused` manifests unless they have arrived after `stored_until`, and then the
    /// blobs that no manifest names.
    pub(super) fn remove(&self, unused: &BTreeSet<Digest>, stored_until: SystemTime) -> io::Result<()> {
        let _changing = self.changing.lock();

        let mut needed = BTreeSet::new();
        for id in self.manifests()? {
            let path = self.manifest_path(id);
            if unused.contains(&id) && fs::metadata(&path)?.modified()? <= stored_until {
                fs::remove_file(path)?;
            } else if let Some(kept) = self.manifest(id)? {
                needed.extend(kept.blobs(0).map(|blob| blob.digest));
            }
        }

        let mut obsolete = self.list("")?.into_iter().filter(|blob| !needed.contains(blob));
        obsolete.try_for_each(|blob| fs::remove_file(self.blob_path(blob)))
    }
}

fn zeros(count: usize) -> impl Read {
    io::repeat(0).take(count as u64)
}

/// Unpacks the output of an [`ArchiveFilter`], which has only regular files with generated names.
fn unpack(input: impl Read, directory: &Path) -> io::Result<()> {
    let mut reserve = Reserve::UPLOAD;
    let mut buffer = vec![0; CHUNK_BYTES];

    let mut archive = tar::Archive::new(input);
    for entry in archive.entries()? {
        let mut entry = entry?;
        let mut file = File::create_new(directory.join(entry.path()?))?;
        reserve.require(&file, entry.size())?;

        let mut unsynced = 0;
        while let count @ 1.. = entry.read(&mut buffer)? {
            reserve.charge(&file, count as u64)?;
            file.write_all(&buffer[..count])?;

            unsynced += count;
            if unsynced >= UNSYNCED_BYTES_MAX {
                file.sync_data()?;
                unsynced = 0;
            }
        }
    }
    Ok(())
}

struct ChunkReader {
    chunks: mpsc::Receiver<Bytes>,
    current: Bytes,
}

impl Read for ChunkReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.current.is_empty() {
            let Some(chunk) = self.chunks.blocking_recv() else { return Ok(0) };
            self.current = chunk;
        }

        let count = buffer.len().min(self.current.len());
        buffer[..count].copy_from_slice(&self.current.split_to(count));
        Ok(count)
    }
}

/// Removes its file if that turns out to be damaged, so that the copy is replaced.
struct VerifiedBlob {
    path: PathBuf,
    content: io::Take<File>,
    expected: Digest,
    hash: Context,
}

impl VerifiedBlob {
    fn open(path: PathBuf, blob: UploadLayer) -> io::Result<Self> {
        let content = File::open(&path)?.take(blob.size);
        Ok(Self { path, content, expected: blob.digest, hash: Context::new(&SHA256) })
    }
}

impl Read for VerifiedBlob {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.content.read(buffer)?;
        self.hash.update(&buffer[..count]);

        if self.content.limit() == 0 && finish_digest(self.hash.clone()) != self.expected {
            tracing::warn!(file = %self.path.display(), "removing a damaged file of an upload");
            fs::remove_file(&self.path)?;
            return Err(io::Error::other("the stored copy is damaged"));
        }
        Ok(count)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use serde_json::json;

    use super::*;
    use crate::images::archive::write_file;
    use crate::images::export::from_stream;

    /// Stores an upload that has `layers`, from an archive with those in `sent`.
    async fn add(store: &UploadStore, layers: &[&str], sent: &[&str]) -> Result<UploadRef, TransferError> {
        let known = |it: &&str| KnownLayer { digest: digest(it.as_bytes()), size: Some(it.len() as u64) };
        let layers: Vec<_> = layers.iter().map(known).collect();
        let ids: Vec<_> = layers.iter().map(|layer| layer.digest.to_string()).collect();
        let config =
            json!({ "architecture": "arm64", "os": "linux", "rootfs": { "diff_ids": ids } }).to_string();

        let mut bytes = Vec::new();
        for file in [&[config.as_str()][..], sent].concat() {
            write_file(&mut bytes, "file", file.as_bytes()).unwrap();
        }

        let archive = from_stream(Box::new(Cursor::new(bytes)), true).unwrap();
        let wanted = Wanted::NewUpload(digest(config.as_bytes()));
        let limits = TransferLimits::for_upload(1 << 20);
        Ok(store.receive(wanted, limits, &layers[..1], archive).await?.image)
    }

    fn read_layers(store: &UploadStore, image: UploadRef, omit: usize) -> io::Result<Vec<String>> {
        let mut archive = tar::Archive::new(store.read(image, omit)?.ok_or(ErrorKind::NotFound)?);
        archive.entries()?.skip(1).map(|entry| io::read_to_string(entry?)).collect()
    }

    #[tokio::test]
    async fn removal_keeps_shared_layers_and_recent_uploads() {
        let directory = tempfile::tempdir().unwrap();
        let store = UploadStore::open(directory.path().join("uploads"));
        let old = add(&store, &["base", "old"], &["base", "old", "unrelated"]).await.unwrap();
        let new = add(&store, &["base", "new"], &["new"]).await.unwrap();
        assert_eq!(store.list("").unwrap().len(), 5);

        let hour = Duration::from_secs(3600);
        store.remove(&[old.manifest].into(), SystemTime::now() - hour).unwrap();
        assert_eq!(read_layers(&store, old, 1).unwrap(), ["old"]);

        store.remove(&[old.manifest].into(), SystemTime::now() + hour).unwrap();
        assert_eq!(store.layers(old), None);
        assert_eq!(store.list("").unwrap().len(), 3);
        assert_eq!(read_layers(&store, new, 0).unwrap(), ["base", "new"]);
    }

    #[tokio::test]
    async fn forged_upload_leaves_no_files() {
        let directory = tempfile::tempdir().unwrap();
        let store = UploadStore::open(directory.path().join("uploads"));

        assert!(add(&store, &["base", "top"], &["base", "forged"]).await.is_err());
        assert!(store.list("").unwrap().is_empty());
        assert_eq!(fs::read_dir(store.directory.join(INCOMING)).unwrap().count(), 0);
    }

    #[tokio::test]
    async fn damaged_layer_counts_as_missing_until_it_is_sent_again() {
        let directory = tempfile::tempdir().unwrap();
        let store = UploadStore::open(directory.path().join("uploads"));
        let image = add(&store, &["base"], &["base"]).await.unwrap();

        fs::write(store.blob_path(digest(b"base")), "bass").unwrap();
        assert!(read_layers(&store, image, 0).is_err());
        assert_eq!(store.layers(image), None);
        assert!(add(&store, &["base"], &[]).await.is_err());

        add(&store, &["base"], &["base"]).await.unwrap();
        assert_eq!(read_layers(&store, image, 0).unwrap(), ["base"]);
    }

    #[test]
    fn layer_that_would_fill_the_disk_is_refused_at_its_header() {
        let directory = tempfile::tempdir().unwrap();
        let mut header = Vec::new();
        write_header(&mut header, "layer", 1 << 60).unwrap();

        assert_eq!(unpack(&header[..], directory.path()).unwrap_err().kind(), ErrorKind::StorageFull);
    }
}
