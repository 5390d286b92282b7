//! Tests both sides of a backup on real directories.

mod restic;

use std::fs::{self, File};
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use proptest::prelude::*;
use shoal_state::storage::{DataReader as _, DataWriter as _, FileListing, PointDigest, VolumePath};
use tempfile::{TempDir, tempdir};

use super::content::Content;
use super::manifest::{END, Item, MAGIC};
use super::*;
use crate::id_map::IdMap;
use crate::volume_data::Root;
use crate::volume_data::archive;
use crate::volume_data::cost_tests::digest_of;
use crate::volume_data::entry::{Attributes, Entry, Kind};
use crate::volume_data::tests::{Reader, assert_preserved, contents, populate, stream};

struct Served<T> {
    result: T,
    manifest: Arc<Manifest>,
    sent_bytes: usize,
}

/// Serves `root` as a replica, and passes its files to `read`.
async fn with_replica<T>(
    root: &Path,
    digest: PointDigest,
    read: impl AsyncFnOnce(Arc<RemoteFiles>) -> Result<T, FilesError>,
) -> Result<Served<T>, FilesError> {
    let (mut request_tx, mut request_rx) = stream();
    let (mut data_tx, mut data_rx) = stream();
    let root = root.to_owned();
    let node = tokio::spawn(async move {
        serve(Root::private(root), IdMap::default(), (), &mut request_rx, &mut data_tx)
            .await
            .map(|()| data_tx.1)
    });

    let manifest = Manifest::read(&mut data_rx, Some(vec![digest])).await?;
    let (files, mut fetcher) = RemoteFiles::new(Arc::clone(&manifest));
    let result = tokio::select! {
        biased;
        error = fetcher.run(&mut data_rx, &mut request_tx, Duration::MAX) => return Err(error),
        result = read(files) => result?,
    };

    fetcher.finish(&mut request_tx).await;
    Ok(Served { result, manifest, sent_bytes: node.await.unwrap()? })
}

async fn reader_of(bytes: &[u8]) -> Reader {
    let (mut writer, reader) = stream();
    writer.write(bytes.to_vec()).await.unwrap();
    reader
}

async fn bytes_of(mut reader: Reader) -> Vec<u8> {
    let mut all = Vec::new();
    while let Some(bytes) = reader.read().await.unwrap() {
        all.extend(bytes);
    }
    all
}

async fn archive_of(files: Arc<RemoteFiles>) -> Result<Vec<u8>, FilesError> {
    let (mut writer, reader) = stream();
    files.write_archive(&mut writer).await?;
    drop(writer);
    Ok(bytes_of(reader).await)
}

fn import(mut bytes: &[u8]) -> TempDir {
    let copy = tempdir().unwrap();
    archive::import(&Root::private(copy.path()), &IdMap::default(), &mut bytes).unwrap();
    copy
}

/// Returns a volume with every kind of entry. `sub` has two names of a file from outside it.
fn volume() -> TempDir {
    let dir = tempdir().unwrap();
    let root = dir.path();
    populate(root);

    fs::create_dir(root.join("sub")).unwrap();
    fs::write(root.join("first"), "shared").unwrap();
    fs::hard_link(root.join("first"), root.join("sub/one")).unwrap();
    fs::hard_link(root.join("first"), root.join("sub/two")).unwrap();
    fs::write(root.join("sub/own"), "own").unwrap();
    fs::write(root.join("sub.large"), Vec::from_iter((0..1_000_003).map(|it| (it % 251) as u8))).unwrap();
    dir
}

fn assert_only_sub(original: &Path, copy: &Path) {
    assert_eq!(fs::read_dir(copy).unwrap().count(), 1);
    assert_eq!(contents(&copy.join("sub")), contents(&original.join("sub")));
    assert_eq!(fs::metadata(copy.join("sub/two")).unwrap().nlink(), 2);
}

/// Changes a file, but not its size or its modification time.
fn tamper(path: &Path) {
    let file = File::options().write(true).open(path).unwrap();
    let modified = file.metadata().unwrap().modified().unwrap();
    file.write_all_at(b"X", 1).unwrap();
    file.set_modified(modified).unwrap();
}

fn path(text: &str) -> VolumePath {
    VolumePath::parse(text).unwrap()
}

#[tokio::test]
async fn archive_of_a_served_replica_preserves_everything() {
    let volume = volume();
    let served = with_replica(volume.path(), digest_of(volume.path()), archive_of).await.unwrap();
    assert_preserved(volume.path(), import(&served.result).path());
}

#[tokio::test]
async fn damaged_replica_is_rejected_before_any_file_is_read() {
    let volume = volume();
    let digest = digest_of(volume.path());
    tamper(&volume.path().join("sub/own"));

    let result = with_replica(volume.path(), digest, async |_| Ok(())).await;
    assert!(matches!(result, Err(FilesError::Differs)));
}

#[tokio::test]
async fn data_that_differs_from_the_manifest_is_rejected() {
    let volume = volume();
    let read = async |files| {
        tamper(&volume.path().join("sub.large"));
        archive_of(files).await
    };
    let result = with_replica(volume.path(), digest_of(volume.path()), read).await;
    assert!(matches!(result, Err(FilesError::Differs)));
}

#[tokio::test]
async fn directory_of_an_archive_gets_the_data_of_its_hard_links() {
    let volume = volume();
    let archive = with_replica(volume.path(), digest_of(volume.path()), archive_of).await.unwrap().result;

    let (mut writer, reader) = stream();
    let mut next = Some(ArchiveFilter::new(path("sub")));
    while let Some(filter) = next {
        next = filter.pass(&mut reader_of(&archive).await, &mut writer).await.unwrap();
    }
    drop(writer);
    assert_only_sub(volume.path(), import(&bytes_of(reader).await).path());

    let (mut writer, _reader) = stream();
    let missing = ArchiveFilter::new(path("su")).pass(&mut reader_of(&archive).await, &mut writer).await;
    assert!(matches!(missing, Err(FilesError::NoSuchPath)));
}

#[tokio::test]
async fn archive_and_manifest_list_the_same_files() {
    let volume = volume();
    let served = with_replica(volume.path(), digest_of(volume.path()), archive_of).await.unwrap();

    for (text, is_recursive, count) in
        [("sub", false, 3), ("sub/own", false, 1), ("", false, 9), ("", true, 15)]
    {
        let listing = || FileListing::new(path(text), is_recursive);
        let (mut writer, mut reader) = stream();
        Arc::clone(&served.manifest).write(&mut writer).await.unwrap();

        let of_manifest = Manifest::list(&mut reader, listing()).await.unwrap();
        let of_archive = list_archive(&mut reader_of(&served.result).await, listing()).await.unwrap();
        assert_eq!(of_manifest.files, of_archive.files);
        assert_eq!(of_manifest.files.len(), count, "{text:?}");
    }
}

#[test]
fn manifest_must_be_a_tree() {
    let is_valid = |entries: &[(&str, Kind)]| {
        let mut bytes = MAGIC.to_vec();
        for (path, kind) in [("", Kind::Directory)].iter().chain(entries).cloned() {
            let entry = Entry { path: path.into(), kind, attributes: Attributes::default() };
            bytes.extend(Item { entry, content: 0, extents: Vec::new(), position: 0 }.encode().unwrap());
        }
        bytes.push(END);
        Manifest::decode(&mut &bytes[..], None).is_ok()
    };

    assert!(is_valid(&[("a", Kind::Directory), ("a/b", Kind::Fifo), ("a.b", Kind::HardLink("a/b".into()))]));
    assert!(!is_valid(&[("..", Kind::Directory)]));
    assert!(!is_valid(&[("a", Kind::Fifo), ("a", Kind::Fifo)]));
    assert!(!is_valid(&[("a", Kind::Symlink("/etc".into())), ("a/b", Kind::Fifo)]));
    assert!(!is_valid(&[("a", Kind::Directory), ("a/b", Kind::HardLink("a".into()))]));
}

proptest! {
    #[test]
    fn fingerprint_does_not_depend_on_holes(
        pieces in prop::collection::vec((0..20_000usize, 0..20_000usize, 0..2u8), 0..4), tail in 0..20_000usize,
    ) {
        let size = pieces.iter().map(|(hole, length, _)| hole + length).sum::<usize>() + tail;
        let mut dense = vec![0; size];
        let mut sparse = Content::new(size as u64);
        let mut end = 0;
        for (hole, length, byte) in pieces {
            end += hole + length;
            dense[end - length..end].fill(byte);
            sparse.add((end - length) as u64, &dense[end - length..end]);
        }

        let mut whole = Content::new(size as u64);
        whole.add(0, &dense);
        prop_assert_eq!(sparse.finish(), whole.finish());
    }
}
