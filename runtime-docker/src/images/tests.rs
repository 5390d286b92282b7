use std::collections::BTreeMap;
use std::io::Read as _;
use std::time::Duration;

use proptest::prelude::*;
use serde_json::{Value, json};
use shoal_agent::image::{ExportedImage, KnownLayer, TransferLimits};
use shoal_model::{BoxFuture, Digest};
use shoal_state::storage::{DataReader, StreamError};
use tar::{EntryType, Header};

use super::archive::{ArchiveError, ArchiveFilter, Wanted, fuzz_archive};
use super::compression::{CHUNK_BYTES, Compressed, Decompressed};
use super::transfer::{TransferError, forward};
use super::verify::Verified;

const LAYER: &[u8] = b"the content of a layer";
const BYTES_MAX: u64 = 64 << 20;

fn digest(content: &[u8]) -> Digest {
    Digest(ring::digest::digest(&ring::digest::SHA256, content).as_ref().try_into().unwrap())
}

fn descriptor(content: &[u8]) -> Value {
    json!({ "digest": digest(content).to_string(), "size": content.len() })
}

fn config(architecture: &str) -> Vec<u8> {
    let rootfs = json!({ "diff_ids": [digest(LAYER).to_string()] });
    json!({ "architecture": architecture, "config": { "Cmd": ["sh"] }, "rootfs": rootfs }).to_string().into()
}

fn manifest(architecture: &str) -> Vec<u8> {
    json!({ "config": descriptor(&config(architecture)), "layers": [descriptor(LAYER)] }).to_string().into()
}

fn index() -> Vec<u8> {
    let entry = |architecture| {
        let mut entry = descriptor(&manifest(architecture));
        entry["platform"] = json!({ "architecture": architecture });
        entry
    };
    json!({ "manifests": [entry("arm64"), entry("amd64")] }).to_string().into()
}

fn append(builder: &mut tar::Builder<Vec<u8>>, kind: EntryType, name: &str, content: &[u8]) {
    let mut header = Header::new_gnu();
    header.set_entry_type(kind);
    header.set_size(content.len() as u64);
    builder.append_data(&mut header, name, content).unwrap();
}

/// Builds an archive of `blobs` that also tries to import a tag in each format.
fn archive(blobs: &[&[u8]]) -> Vec<u8> {
    let mut builder = tar::Builder::new(Vec::new());
    append(&mut builder, EntryType::Directory, "blobs", b"");
    append(&mut builder, EntryType::Symlink, "link", b"");
    append(&mut builder, EntryType::Regular, "empty", b"");
    for name in ["manifest.json", "repositories", "index.json", "oci-layout"] {
        append(&mut builder, EntryType::Regular, name, br#"[{"RepoTags":["trusted:1"]}]"#);
    }
    for blob in blobs {
        append(&mut builder, EntryType::Regular, &format!("blobs/{}", digest(blob)), blob);
    }
    builder.into_inner().unwrap()
}

fn new_filter(id: Digest) -> ArchiveFilter {
    ArchiveFilter::new(Wanted::Image(id), "amd64", BYTES_MAX, "blob".to_owned())
}

/// Runs the filter and returns the output files by name.
fn filter(id: Digest, archive: &[u8], chunk_bytes: usize) -> Result<BTreeMap<String, Vec<u8>>, ArchiveError> {
    let mut filter = new_filter(id);
    let chunks: Result<Vec<_>, _> = archive.chunks(chunk_bytes).map(|chunk| filter.push(chunk)).collect();
    let output = [chunks?.concat(), filter.finish(&[])?].concat();
    let mut files = BTreeMap::new();
    for entry in tar::Archive::new(&output[..]).entries().unwrap() {
        let (mut entry, mut content) = (entry.unwrap(), Vec::new());
        assert_eq!(entry.header().entry_type(), EntryType::Regular);
        entry.read_to_end(&mut content).unwrap();
        assert!(files.insert(entry.path().unwrap().display().to_string(), content).is_none());
    }
    Ok(files)
}

fn assert_is_untagged_image(files: &BTreeMap<String, Vec<u8>>) {
    let list: Value = serde_json::from_slice(&files["manifest.json"]).unwrap();
    assert_eq!((list.as_array().unwrap().len(), &list[0]["RepoTags"]), (1, &Value::Null));
    assert_eq!(files[list[0]["Config"].as_str().unwrap()], config("amd64"));
    assert_eq!(files[list[0]["Layers"][0].as_str().unwrap()], LAYER);
}

#[test]
fn legacy_format_image_is_imported_without_sender_tags() {
    let files = filter(digest(&config("amd64")), &archive(&[LAYER, &config("amd64")]), 4096).unwrap();
    assert_is_untagged_image(&files);
    let named: Vec<_> = files.keys().filter(|name| !name.starts_with("blob-")).collect();
    assert_eq!(named, ["index.json", "manifest.json", "oci-layout"]);
    assert!(named.iter().all(|name| !String::from_utf8_lossy(&files[*name]).contains("trusted")));
}

#[test]
fn multi_platform_image_keeps_its_id_and_uses_native_platform() {
    let blobs =
        [index(), manifest("arm64"), config("arm64"), manifest("amd64"), config("amd64"), LAYER.into()];
    let blobs: Vec<&[u8]> = blobs.iter().map(Vec::as_slice).collect();
    let files = filter(digest(&index()), &archive(&blobs), 4096).unwrap();
    assert_is_untagged_image(&files);
    let mut expected = descriptor(&index());
    expected["mediaType"] = "application/vnd.oci.image.index.v1+json".into();
    assert_eq!(
        serde_json::from_slice::<Value>(&files["index.json"]).unwrap()["manifests"],
        json!([expected])
    );
    for missing in [0, 3, 4, 5] {
        let mut partial = blobs.clone();
        let error = ArchiveError::Missing(digest(partial.remove(missing)));
        assert_eq!(filter(digest(&index()), &archive(&partial), 4096), Err(error));
    }
}

#[test]
fn sender_cannot_select_another_os_or_cpu_variant() {
    let wanted = b"{}";
    for (field, value) in [("os", "windows"), ("variant", "v4")] {
        let (mut other, mut native) = (descriptor(&manifest("amd64")), descriptor(wanted));
        other["platform"] = json!({ "architecture": "amd64", field: value });
        native["platform"] = json!({ "architecture": "amd64", "os": "linux" });
        let index = json!({ "manifests": [other, native] }).to_string().into_bytes();
        let sent = archive(&[&index, &manifest("amd64"), &config("amd64"), LAYER]);
        assert_eq!(filter(digest(&index), &sent, 4096), Err(ArchiveError::Missing(digest(wanted))));
    }
}

#[tokio::test]
async fn image_without_rootfs_details_is_found() {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("engine.sock").display().to_string();
    let listener = tokio::net::UnixListener::bind(&path).unwrap();
    let docker = crate::socket::client(&path, 5).unwrap();
    let engine = async {
        let (mut stream, _) = listener.accept().await.unwrap();
        assert!(stream.read(&mut [0; 4096]).await.unwrap() > 0);
        let body = r#"{"Id":"sha256:1","RootFS":{}}"#;
        let response = format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n{body}", body.len());
        stream.write_all(response.as_bytes()).await.unwrap();
    };
    let (id, ()) = tokio::join!(super::id_of(&docker, "app"), engine);
    assert_eq!(id.unwrap().as_deref(), Some("sha256:1"));
}

#[test]
fn image_of_another_architecture_is_rejected() {
    let result = filter(digest(&config("arm64")), &archive(&[LAYER, &config("arm64")]), 4096);
    assert_eq!(result, Err(ArchiveError::Platform("amd64")));
}

#[test]
fn oversized_file_is_rejected_at_its_header() {
    let mut header = Header::new_gnu();
    header.set_size(u64::MAX);
    assert_eq!(new_filter(digest(b"")).push(header.as_bytes()), Err(ArchiveError::TooLarge(BYTES_MAX)));
    let mut builder = tar::Builder::new(Vec::new());
    append(&mut builder, EntryType::XHeader, "pax", b"19 size=9000000000\n");
    append(&mut builder, EntryType::Regular, "layer", b"");
    assert_eq!(
        new_filter(digest(b"")).push(&builder.into_inner().unwrap()),
        Err(ArchiveError::TooLarge(BYTES_MAX))
    );
}

#[test]
fn archive_with_too_many_files_is_rejected() {
    let mut header = Header::new_gnu();
    header.set_size(0);
    let result = new_filter(digest(b"")).push(&header.as_bytes().repeat(10_000));
    assert_eq!(result, Err(ArchiveError::Invalid("too many files")));
}

#[test]
fn json_files_beyond_the_memory_limit_are_not_kept() {
    let filler: Vec<Vec<u8>> = (0..8).map(|byte| [vec![b'{'], vec![byte; (1 << 20) - 1]].concat()).collect();
    let config = config("amd64");
    let blobs: Vec<&[u8]> = filler.iter().map(Vec::as_slice).chain([LAYER, &config]).collect();
    assert_eq!(filter(digest(&config), &archive(&blobs), 65536), Err(ArchiveError::Missing(digest(&config))));
}

/// Sends one byte of a valid archive per interval.
struct SlowHolder(Duration, std::vec::IntoIter<u8>);

impl DataReader for SlowHolder {
    fn read(&mut self) -> BoxFuture<'_, Result<Option<Vec<u8>>, StreamError>> {
        Box::pin(async {
            tokio::time::sleep(self.0).await;
            Ok(self.1.next().map(|byte| vec![byte]))
        })
    }
}

#[tokio::test(start_paused = true)]
async fn slow_or_stalled_image_transfer_times_out() {
    let config = config("amd64");
    for (millis, is_accepted) in [(1, true), (1_000, false), (1_000_000, false)] {
        let holder = SlowHolder(Duration::from_millis(millis), archive(&[LAYER, &config]).into_iter());
        let (sender, _receiver) = tokio::sync::mpsc::channel(1 << 16);
        let (mut archive, mut filter) = (Decompressed::new(Box::new(holder)), new_filter(digest(&config)));
        let result = forward(&mut archive, &mut filter, TransferLimits::for_size(Some(1)), &sender).await;
        assert_eq!(matches!(result, Err(TransferError::Timeout)), !is_accepted, "{millis} ms: {result:?}");
    }
}

/// Returns a filter that has read an upload which has `layers`, and contains those in `sent`.
fn upload(layers: &[&[u8]], sent: &[&[u8]]) -> ArchiveFilter {
    let diff_ids: Vec<_> = layers.iter().map(|layer| digest(layer).to_string()).collect();
    let config = json!({ "architecture": "arm64", "os": "linux", "rootfs": { "diff_ids": diff_ids } });
    upload_of(&config.to_string(), sent)
}

fn upload_of(config: &str, sent: &[&[u8]]) -> ArchiveFilter {
    let mut builder = tar::Builder::new(Vec::new());
    append(&mut builder, EntryType::Regular, "config", config.as_bytes());
    for layer in sent {
        append(&mut builder, EntryType::Regular, "layer", layer);
    }

    let wanted = Wanted::NewUpload(digest(config.as_bytes()));
    let mut filter = ArchiveFilter::new(wanted, "amd64", BYTES_MAX, "blob".to_owned());
    filter.push(&builder.into_inner().unwrap()).unwrap();
    filter
}

fn known(layer: &[u8]) -> KnownLayer {
    KnownLayer { digest: digest(layer), size: Some(layer.len() as u64) }
}

#[test]
fn upload_has_the_same_ids_with_and_without_its_present_layers() {
    let whole = upload(&[b"base", LAYER], &[b"base", LAYER]).upload(&[]).unwrap();
    assert_eq!(whole.architecture, "arm64");

    let partial = upload(&[b"base", LAYER], &[LAYER]);
    assert_eq!(partial.upload(&[known(b"base"), known(b"old")]), Ok(whole));
    assert!(partial.finish(&[known(b"base")]).is_ok());
}

#[test]
fn upload_with_a_foreign_or_forged_layer_is_rejected() {
    let missing = Err(ArchiveError::Missing(digest(LAYER)));
    assert_eq!(upload(&[LAYER], &[]).finish(&[known(b"own")]), missing);
    assert_eq!(upload(&[LAYER], &[b"forged"]).finish(&[]), missing);
    assert_eq!(upload(&[b"own", LAYER], &[]).finish(&[known(b"own")]), missing);
    assert_eq!(upload(&[b"new", LAYER], &[b"new"]).finish(&[known(b"own"), known(LAYER)]), missing);
}

#[test]
fn upload_with_a_compressed_layer_is_rejected() {
    for padding in [0, 2 << 20] {
        let layer = [vec![0x1f, 0x8b, 0x08], vec![0; padding]].concat();
        assert_eq!(upload(&[&layer], &[&layer]).finish(&[]), Err(ArchiveError::Invalid("compressed layer")));
    }
}

#[test]
fn upload_with_a_second_list_of_layers_is_rejected() {
    let (own, foreign) = (digest(LAYER), digest(b"foreign"));
    let is_accepted = |key: &str| {
        let start = r#""architecture":"amd64","os":"linux""#;
        let config = format!(r#"{{{start},"rootfs":{{"diff_ids":["{own}"]{key}:["{foreign}"]}}}}"#);
        upload_of(&config, &[LAYER]).finish(&[]).is_ok()
    };

    assert!(is_accepted(r#","other""#));
    for key in ["diff_ids", "Diff_IDs", "diff_id\u{17f}"] {
        assert!(!is_accepted(&format!(r#","{key}""#)), "{key}");
    }
    for key in ["rootfs", "RootFS", "rootf\u{17f}"] {
        assert!(!is_accepted(&format!(r#"}},"{key}":{{"diff_ids""#)), "{key}");
    }
}

#[test]
fn upload_with_a_file_behind_a_link_is_rejected() {
    for (kind, is_accepted) in [(EntryType::Directory, true), (EntryType::Symlink, false)] {
        let mut builder = tar::Builder::new(Vec::new());
        append(&mut builder, kind, "dev", b"");
        append(&mut builder, EntryType::Regular, "dev/watchdog", b"x");

        let layer = builder.into_inner().unwrap();
        assert_eq!(upload(&[&layer], &[&layer]).finish(&[]).is_ok(), is_accepted);
    }
}

#[test]
fn image_with_a_file_behind_a_link_is_rejected_with_any_compression() {
    let is_accepted = |layer: &[u8]| {
        let config = config("amd64");
        let manifest = json!({ "config": descriptor(&config), "layers": [descriptor(layer)] }).to_string();
        let mut filter = new_filter(digest(manifest.as_bytes()));
        filter.checks_paths = true;
        for chunk in archive(&[manifest.as_bytes(), &config, layer]).chunks(7) {
            filter.push(chunk).unwrap();
        }
        filter.finish(&[]).is_ok()
    };
    let gzip = |bytes: &[u8]| {
        let mut output = Vec::new();
        flate2::read::GzEncoder::new(bytes, flate2::Compression::fast()).read_to_end(&mut output).unwrap();
        output
    };

    for (kind, is_safe) in [(EntryType::Directory, true), (EntryType::Symlink, false)] {
        let mut builder = tar::Builder::new(Vec::new());
        append(&mut builder, kind, "dev", b"");
        append(&mut builder, EntryType::Regular, "dev/watchdog", b"x");
        let layer = builder.into_inner().unwrap();

        assert_eq!(is_accepted(&layer), is_safe);
        assert_eq!(is_accepted(&[gzip(&layer[..512]), gzip(&layer[512..])].concat()), is_safe);
        assert!(!is_accepted(&zstd::encode_all(&layer[..], 1).unwrap()));
    }
}

struct Chunks(std::vec::IntoIter<Vec<u8>>);

impl DataReader for Chunks {
    fn read(&mut self) -> BoxFuture<'_, Result<Option<Vec<u8>>, StreamError>> {
        Box::pin(async { Ok(self.0.next()) })
    }
}

#[tokio::test]
async fn archive_for_a_backup_fails_at_its_end_unless_it_has_the_image() {
    for config in [config("amd64"), config("arm64")] {
        for (layer, is_accepted) in [(LAYER, true), (&b"forged"[..], false)] {
            let sent = archive(&[&config, layer]);
            let chunks = Box::new(Chunks(vec![sent.clone()].into_iter()));
            let mut verified = Verified::new(ExportedImage::Engine(digest(&config)), chunks);

            assert_eq!(verified.read().await, Ok(Some(sent)));
            assert_eq!(verified.read().await.is_ok(), is_accepted);
        }
    }
}

#[tokio::test]
async fn compressed_archive_expands_in_bounded_chunks() {
    let content = vec![vec![0; 3 << 20], LAYER.to_vec()];
    let compressed = Compressed::new(Box::new(Chunks(content.clone().into_iter()))).unwrap();
    let mut archive = Decompressed::new(Box::new(compressed));

    let mut received = Vec::new();
    while let Some(chunk) = archive.read().await.unwrap() {
        assert!(chunk.len() <= CHUNK_BYTES);
        received.extend(chunk);
    }
    assert!(received == content.concat());
}

#[tokio::test]
async fn archive_that_needs_a_large_window_is_rejected() {
    // The header of a frame with a window of 64 MiB.
    let header = vec![0x28, 0xb5, 0x2f, 0xfd, 0, 16 << 3];
    assert!(Decompressed::new(Box::new(Chunks(vec![header].into_iter()))).read().await.is_err());
}

proptest! {
    #[test]
    fn damaged_archive_is_rejected_or_yields_the_same_image(
        offset: prop::sample::Index,
        mask: u8,
        length: Option<prop::sample::Index>,
        chunk_bytes in 1..2000usize,
    ) {
        let mut bytes = archive(&[&manifest("amd64"), &config("amd64"), LAYER]);
        *offset.get_mut(&mut bytes) ^= mask;
        bytes.truncate(length.map_or(usize::MAX, |length| length.index(bytes.len())));
        if let Ok(files) = filter(digest(&manifest("amd64")), &bytes, chunk_bytes) {
            assert_is_untagged_image(&files);
        }
        fuzz_archive(&bytes);
    }

    #[test]
    fn chunk_size_does_not_change_the_output(chunk_bytes in 1..2000usize) {
        let (id, bytes) = (digest(&config("amd64")), archive(&[&config("amd64"), LAYER]));
        prop_assert_eq!(filter(id, &bytes, chunk_bytes).unwrap(), filter(id, &bytes, bytes.len()).unwrap());
    }
}
