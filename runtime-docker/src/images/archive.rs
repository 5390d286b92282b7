//! Verifies an untrusted `docker save` archive while it streams into the local engine.
//!
//! Every regular file is forwarded under a generated name, so the engine treats it as an opaque
//! blob. The sender's file names, links and tags are dropped. At the end, the filter verifies the
//! image by following digests from the trusted image ID. Only then does it append the metadata
//! files, such as `manifest.json`, that make the engine import the image.
//!
//! The archive may omit leading layers that the caller has found in the engine. Any other missing
//! layer is an error here, because the engine would take it from a foreign image.
//!
//! Formats: <https://github.com/opencontainers/image-spec> (image layout, index, manifest, config)
//! and <https://github.com/moby/docker-image-spec> (`manifest.json`).

use std::collections::BTreeMap;

use ring::digest::{Context, SHA256};
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::json;
use serde_json::value::RawValue;
use shoal_agent::image::{KnownLayer, UploadContent, shared_layers};
use shoal_image_archive::{Compression, OCI_MANIFEST, finish_digest};
use shoal_model::{Digest, UploadLayer, UploadRef};
use tar::{EntryType, Header, PaxExtensions};

use super::layer::BlobCheck;

pub(super) const BLOCK_BYTES: usize = 512;
const ENTRIES_MAX: usize = 8192;
/// Maximum size of an index, manifest, image configuration or PAX header.
const DOCUMENT_BYTES_MAX: u64 = 1 << 20;
/// Maximum total size of the JSON files that are kept until the end of the archive.
const KEPT_BYTES_MAX: usize = 4 << 20;
/// Maximum number of indexes and manifests that are parsed to find one image.
const VISITS_MAX: usize = 64;
const OCI_INDEX: &str = "application/vnd.oci.image.index.v1+json";
/// The limit of the overlay file system.
const UPLOAD_LAYERS_MAX: usize = 128;
const VERIFIED_KEYS: [&str; 4] = ["architecture", "os", "rootfs", "diff_ids"];
const NODE_ARCHITECTURES: [&str; 2] = ["amd64", "arm64"];
const ARCHITECTURE_BYTES_MAX: usize = 32;

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ArchiveError {
    #[error("invalid archive: {0}")]
    Invalid(&'static str),
    #[error("the archive is larger than {0} bytes")]
    TooLarge(u64),
    #[error("the archive does not contain {0}")]
    Missing(Digest),
    #[error("the image is not built for this node's architecture, {0}: use a multi-platform image")]
    Platform(&'static str),
}

/// The image that an archive must contain.
#[derive(Debug, Clone, Copy)]
pub(super) enum Wanted {
    /// The image with this ID in either store, for this node's architecture.
    Image(Digest),
    Upload(UploadRef),
    /// The upload with this configuration, whose manifest is not known yet.
    NewUpload(Digest),
}

/// A regular file of the archive.
struct Blob {
    /// The number of its tar entry.
    entry: usize,
    size: u64,
    compression: Option<Compression>,
    /// Why it cannot be a layer.
    fault: Option<&'static str>,
}

/// The tar entry whose content is being read.
struct Entry {
    size: u64,
    remaining: u64,
    /// Bytes between the content and the next header.
    padding: usize,
    kind: EntryKind,
    check: Option<Box<BlobCheck>>,
    /// The content so far, or only its start if it is too large for a document.
    kept: Vec<u8>,
}

enum EntryKind {
    File(Box<Context>),
    /// A PAX header, which overrides fields of the next header. Files of 8 GiB or more need one for
    /// their size.
    Pax,
    Ignored,
}

/// The fields that are read from an index, a manifest or an image configuration.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Document {
    media_type: Option<String>,
    manifests: Option<Vec<Descriptor>>,
    config: Option<Descriptor>,
    layers: Option<Vec<Descriptor>>,
    rootfs: Option<RootFs>,
    architecture: Option<String>,
    os: Option<String>,
}

impl Document {
    fn diff_ids(&self) -> Result<Vec<Digest>, ArchiveError> {
        self.rootfs.iter().flat_map(|rootfs| rootfs.diff_ids.iter().flatten()).map(|id| parse(id)).collect()
    }

    /// Returns how many leading layers of this configuration are `present`.
    fn omittable(&self, present: &[KnownLayer]) -> Result<usize, ArchiveError> {
        Ok(shared_layers(present.iter().map(|layer| layer.digest), &self.diff_ids()?))
    }
}

#[derive(Deserialize)]
struct Descriptor {
    /// Empty if the document is an image configuration. Its `config` object is also parsed as this
    /// type, but holds container defaults and has no digest.
    #[serde(default)]
    digest: String,
    size: Option<u64>,
    platform: Option<Platform>,
}

#[derive(Deserialize)]
struct Platform {
    architecture: String,
    os: Option<String>,
    #[serde(default)]
    variant: String,
}

#[derive(Deserialize)]
struct RootFs {
    diff_ids: Option<Vec<String>>,
}

/// The file names of a verified image in the output.
struct Files {
    config: String,
    layers: Vec<String>,
}

/// Turns an untrusted archive into one with a single verified image and no tags. Uses at most about
/// 6 MiB of memory, and that of one [`BlobCheck`].
pub(super) struct ArchiveFilter {
    /// Whether to check the paths in layers. A recorded upload has passed that check, and its
    /// digests allow no other content.
    pub(super) checks_paths: bool,
    wanted: Wanted,
    architecture: &'static str,
    bytes_max: u64,
    name_prefix: String,
    received: u64,
    entries: usize,
    header: Vec<u8>,
    entry: Option<Entry>,
    next_size: Option<u64>,
    is_complete: bool,
    first_blob: Option<Digest>,
    blobs: BTreeMap<Digest, Blob>,
    documents: BTreeMap<Digest, Vec<u8>>,
    kept_bytes: usize,
}

impl ArchiveFilter {
    /// Creates a filter. `architecture` uses Go's `GOARCH` names. `name_prefix` must
    /// differ between transfers, because containerd resumes an interrupted import of a file with
    /// the same name.
    pub(super) fn new(
        wanted: Wanted,
        architecture: &'static str,
        bytes_max: u64,
        name_prefix: String,
    ) -> Self {
        Self {
            checks_paths: matches!(wanted, Wanted::NewUpload(_)),
            wanted,
            architecture,
            bytes_max,
            name_prefix,
            received: 0,
            entries: 0,
            header: Vec::new(),
            entry: None,
            next_size: None,
            is_complete: false,
            first_blob: None,
            blobs: BTreeMap::new(),
            documents: BTreeMap::new(),
            kept_bytes: 0,
        }
    }

    /// Returns whether the archive's end marker has been read.
    pub(super) fn is_complete(&self) -> bool {
        self.is_complete
    }

    /// Consumes a chunk of the archive and returns the filtered output.
    pub(super) fn push(&mut self, mut input: &[u8]) -> Result<Vec<u8>, ArchiveError> {
        let mut output = Vec::with_capacity(input.len());
        while !input.is_empty() && !self.is_complete {
            let used = match self.entry.take() {
                Some(entry) => self.read_content(entry, input, &mut output),
                None => self.read_header(input, &mut output)?,
            };
            self.received += used as u64;
            input = &input[used..];
        }
        Ok(output)
    }

    fn read_header(&mut self, input: &[u8], output: &mut Vec<u8>) -> Result<usize, ArchiveError> {
        let used = input.len().min(BLOCK_BYTES - self.header.len());
        self.header.extend_from_slice(&input[..used]);
        if self.header.len() < BLOCK_BYTES {
            return Ok(used);
        }
        let block = std::mem::take(&mut self.header);
        if block.iter().all(|byte| *byte == 0) {
            self.is_complete = true;
            return Ok(used);
        }
        self.entries += 1;
        if self.entries > ENTRIES_MAX {
            return Err(ArchiveError::Invalid("too many files"));
        }
        let header = Header::from_byte_slice(&block);
        let size = self.next_size.take().or_else(|| header.entry_size().ok());
        let size = size.ok_or(ArchiveError::Invalid("malformed tar header"))?;
        if self.received.saturating_add(size) > self.bytes_max {
            return Err(ArchiveError::TooLarge(self.bytes_max));
        }
        let kind = match header.entry_type() {
            EntryType::Regular => {
                write_header(output, &self.file_name(self.entries), size)?;
                EntryKind::File(Box::new(Context::new(&SHA256)))
            }
            EntryType::XHeader => EntryKind::Pax,
            _ => EntryKind::Ignored,
        };
        let allows_gzip = matches!(self.wanted, Wanted::Image(_));
        let check = self.checks_paths.then(|| Box::new(BlobCheck::new(allows_gzip)));
        let entry = Entry { check, size, remaining: size, padding: padding(size), kind, kept: Vec::new() };
        // Make this the current entry, or finish it now if it is empty.
        self.read_content(entry, &[], output);
        Ok(used)
    }

    fn read_content(&mut self, mut entry: Entry, input: &[u8], output: &mut Vec<u8>) -> usize {
        let (content, rest) =
            input.split_at(input.len().min(usize::try_from(entry.remaining).unwrap_or(usize::MAX)));
        let padding = rest.len().min(entry.padding);
        entry.remaining -= content.len() as u64;
        entry.padding -= padding;
        let kept_max = if entry.size <= DOCUMENT_BYTES_MAX { usize::MAX } else { Compression::MAGIC_BYTES };
        entry.kept.extend_from_slice(&content[..content.len().min(kept_max - entry.kept.len())]);
        if let Some(check) = &mut entry.check {
            check.push(content);
        }
        if let EntryKind::File(hash) = &mut entry.kind {
            hash.update(content);
            output.extend_from_slice(content);
            output.resize(output.len() + padding, 0);
        }
        if entry.remaining == 0 && entry.padding == 0 {
            self.end_entry(entry);
        } else {
            self.entry = Some(entry);
        }
        content.len() + padding
    }

    fn end_entry(&mut self, entry: Entry) {
        let mut kept = entry.kept;
        match entry.kind {
            EntryKind::File(hash) => {
                let digest = finish_digest(*hash);
                let compression = Compression::detect(&kept);
                let fault = entry.check.and_then(|check| check.fault(compression));
                self.first_blob.get_or_insert(digest);
                self.blobs.insert(digest, Blob { entry: self.entries, size: entry.size, compression, fault });

                let is_document =
                    entry.size <= DOCUMENT_BYTES_MAX && kept.trim_ascii_start().starts_with(b"{");
                if is_document && self.kept_bytes + kept.len() <= KEPT_BYTES_MAX {
                    kept.shrink_to_fit();
                    self.kept_bytes += kept.len();
                    self.documents.insert(digest, kept);
                }
            }
            EntryKind::Pax => {
                let size =
                    PaxExtensions::new(&kept).map_while(Result::ok).find(|field| field.key() == Ok("size"));
                self.next_size = size.and_then(|field| field.value().ok()?.parse().ok());
            }
            EntryKind::Ignored => {}
        }
    }

    /// Returns the digest from which the verification starts.
    fn root(&self) -> Result<Digest, ArchiveError> {
        if self.entry.is_some() || !self.header.is_empty() {
            return Err(ArchiveError::Invalid("unexpected end"));
        }

        let (Wanted::Image(id) | Wanted::Upload(UploadRef { id, .. }) | Wanted::NewUpload(id)) = self.wanted;
        Ok(id)
    }

    /// Verifies that the archive and the `present` layers form the wanted upload.
    pub(super) fn upload(&self, present: &[KnownLayer]) -> Result<UploadContent, ArchiveError> {
        let id = self.root()?;
        let config = self.document(id)?;
        check_keys(self.bytes_of(id)?)?;

        let is_name = |it: &String| {
            it.len() <= ARCHITECTURE_BYTES_MAX && it.bytes().all(|byte| byte.is_ascii_alphanumeric())
        };
        let architecture = config.architecture.clone().filter(is_name).unwrap_or_default();
        if architecture.is_empty() || config.os.as_deref() != Some("linux") {
            return Err(ArchiveError::Invalid("expected the configuration of an image for Linux"));
        }
        if !(1..=UPLOAD_LAYERS_MAX).contains(&config.diff_ids()?.len()) {
            return Err(ArchiveError::Invalid("the image has no layers, or too many"));
        }

        let layers = self.layers(id, present)?;
        let manifest = shoal_image_archive::manifest(self.bytes_of(id)?, &layers);
        let image = UploadRef { id, manifest: shoal_image_archive::digest(&manifest) };
        if matches!(self.wanted, Wanted::Upload(wanted) if wanted != image) {
            return Err(ArchiveError::Invalid("the layers do not match the upload's manifest"));
        }
        Ok(UploadContent { image, architecture, layers })
    }

    /// Returns the uncompressed layers of a configuration.
    fn layers(&self, config: Digest, present: &[KnownLayer]) -> Result<Vec<UploadLayer>, ArchiveError> {
        let config = self.document(config)?;
        let present = &present[..config.omittable(present)?];

        let layer = |(index, digest): (usize, Digest)| {
            let size = match self.blobs.get(&digest) {
                // The engine would decompress it, beyond any limit, before it compares the digest.
                Some(Blob { compression: Some(_), .. }) => {
                    return Err(ArchiveError::Invalid("compressed layer"));
                }
                Some(&Blob { fault: Some(fault), .. }) => return Err(ArchiveError::Invalid(fault)),
                Some(blob) => Some(blob.size),
                None => present.get(index).and_then(|layer| layer.size.or_else(|| self.claimed_size(index))),
            };
            size.map(|size| UploadLayer { digest, size }).ok_or(ArchiveError::Missing(digest))
        };
        config.diff_ids()?.into_iter().enumerate().map(layer).collect()
    }

    /// Returns the size of an omitted layer from the manifest with which the archive starts. A
    /// wrong size cannot change the content of the image.
    fn claimed_size(&self, index: usize) -> Option<u64> {
        self.document(self.first_blob?).ok()?.layers?.get(index)?.size
    }

    /// Verifies the image and returns the rest of the output. `present` are the leading layers of
    /// an image in the engine that the sender may use.
    pub(super) fn finish(&self, present: &[KnownLayer]) -> Result<Vec<u8>, ArchiveError> {
        if !matches!(self.wanted, Wanted::Image(_)) {
            self.upload(present)?;
        }
        let id = self.root()?;
        let Files { config, layers } = self.files(id, present, &mut 0)?;

        let mut output = Vec::new();
        let descriptor = self.describe_root(id, present, &mut output)?;
        let files = [
            ("manifest.json", json!([{ "Config": config, "RepoTags": null, "Layers": layers }])),
            ("index.json", json!({ "schemaVersion": 2, "manifests": [descriptor] })),
            ("oci-layout", json!({ "imageLayoutVersion": "1.0.0" })),
        ];
        for (name, content) in files {
            write_file(&mut output, name, content.to_string().as_bytes())?;
        }
        output.resize(output.len() + 2 * BLOCK_BYTES, 0);
        Ok(output)
    }

    /// Verifies that a node of some architecture could import the archive into an empty engine.
    pub(super) fn verify_for_any_node(&mut self) -> Result<(), ArchiveError> {
        let Err(error) = self.finish(&[]) else { return Ok(()) };
        for architecture in NODE_ARCHITECTURES {
            self.architecture = architecture;
            if self.finish(&[]).is_ok() {
                return Ok(());
            }
        }
        Err(error)
    }

    /// Returns the descriptor whose digest becomes the ID in the containerd image store. If `id` is
    /// a configuration, this appends a manifest to `output`.
    fn describe_root(
        &self,
        id: Digest,
        present: &[KnownLayer],
        output: &mut Vec<u8>,
    ) -> Result<serde_json::Value, ArchiveError> {
        let describe = |kind: &str, bytes: &[u8]| {
            let digest = shoal_image_archive::digest(bytes).to_string();
            json!({ "mediaType": kind, "digest": digest, "size": bytes.len() })
        };

        let root = self.document(id)?;
        if root.rootfs.is_none() {
            let default = if root.manifests.is_some() { OCI_INDEX } else { OCI_MANIFEST };
            return Ok(describe(root.media_type.as_deref().unwrap_or(default), self.bytes_of(id)?));
        }

        let manifest = shoal_image_archive::manifest(self.bytes_of(id)?, &self.layers(id, present)?);
        write_file(output, &self.file_name("manifest"), &manifest)?;
        Ok(describe(OCI_MANIFEST, &manifest))
    }

    /// Follows an index, manifest or configuration to the image for this architecture.
    fn files(
        &self,
        digest: Digest,
        present: &[KnownLayer],
        visits: &mut usize,
    ) -> Result<Files, ArchiveError> {
        *visits += 1;
        if *visits > VISITS_MAX {
            return Err(ArchiveError::Invalid("too many manifests"));
        }
        match self.document(digest)? {
            Document { rootfs: Some(rootfs), .. } => {
                self.image(digest, rootfs.diff_ids.iter().flatten(), present)
            }
            Document { config: Some(config), layers, .. } => self.image(
                parse(&config.digest)?,
                layers.iter().flatten().map(|layer| &layer.digest),
                present,
            ),
            Document { manifests, .. } => {
                let candidates = self.candidates(manifests.unwrap_or_default());
                let mut result = Err(ArchiveError::Platform(self.architecture));
                for manifest in candidates {
                    result = self.files(parse(&manifest.digest)?, present, visits);
                    if result.is_ok() {
                        break;
                    }
                }
                result
            }
        }
    }

    /// Returns the manifests of an index that this node can run. If the index has one for the
    /// baseline CPU variant, only that one is returned, so the sender cannot force another variant
    /// by omitting its files.
    fn candidates(&self, mut manifests: Vec<Descriptor>) -> Vec<Descriptor> {
        let is_native = |it: &Platform| {
            it.architecture == self.architecture && it.os.as_deref().is_none_or(|os| os == "linux")
        };
        let is_baseline = |it: &Platform| matches!(it.variant.as_str(), "" | "v1" | "v8");
        manifests.retain(|it| it.platform.as_ref().is_none_or(is_native));
        match manifests.iter().position(|it| it.platform.as_ref().is_some_and(is_baseline)) {
            Some(index) => vec![manifests.swap_remove(index)],
            None => manifests.into_iter().take(VISITS_MAX).collect(),
        }
    }

    fn image<'a>(
        &self,
        config: Digest,
        layers: impl Iterator<Item = &'a String>,
        present: &[KnownLayer],
    ) -> Result<Files, ArchiveError> {
        let document = self.document(config)?;
        let omittable = document.omittable(present)?;

        let architecture = document.architecture.unwrap_or_default();
        let is_compatible = matches!(
            (self.architecture, architecture.as_str()),
            ("amd64", "386") | ("arm64", "arm") | (_, "")
        );
        // Managers keep uploads for nodes of all architectures.
        if matches!(self.wanted, Wanted::Image(_)) && architecture != self.architecture && !is_compatible {
            return Err(ArchiveError::Platform(self.architecture));
        }

        let name = |digest, may_omit: bool| match self.blobs.get(&digest) {
            Some(&Blob { fault: Some(fault), .. }) => Err(ArchiveError::Invalid(fault)),
            Some(blob) => Ok(self.file_name(blob.entry)),
            None if may_omit => Ok(self.file_name("omitted")),
            None => Err(ArchiveError::Missing(digest)),
        };
        let layers = layers.enumerate().map(|(index, layer)| name(parse(layer)?, index < omittable));
        let config = self.blobs.get(&config).ok_or(ArchiveError::Missing(config))?;
        Ok(Files { config: self.file_name(config.entry), layers: layers.collect::<Result<_, _>>()? })
    }

    /// Returns the name that a blob has in the output.
    pub(super) fn file_of(&self, blob: Digest) -> Option<String> {
        self.blobs.get(&blob).map(|blob| self.file_name(blob.entry))
    }

    pub(super) fn bytes_of(&self, document: Digest) -> Result<&[u8], ArchiveError> {
        self.documents.get(&document).map(Vec::as_slice).ok_or(ArchiveError::Missing(document))
    }

    fn document(&self, digest: Digest) -> Result<Document, ArchiveError> {
        serde_json::from_slice(self.bytes_of(digest)?)
            .map_err(|_| ArchiveError::Invalid("malformed manifest"))
    }

    fn file_name(&self, entry: impl std::fmt::Display) -> String {
        format!("{}-{entry}", self.name_prefix)
    }
}

/// Rejects a configuration in which the engine would see other layers than the filter does. Go
/// ignores the case of JSON keys, so a second list under `RootFS` could name a foreign layer.
fn check_keys(config: &[u8]) -> Result<(), ArchiveError> {
    const AMBIGUOUS: ArchiveError = ArchiveError::Invalid("ambiguous image configuration");
    let fields: BTreeMap<String, &RawValue> = serde_json::from_slice(config).map_err(|_| AMBIGUOUS)?;
    let rootfs = fields.get("rootfs").map_or("{}", |value| value.get());
    let rootfs: BTreeMap<String, IgnoredAny> = serde_json::from_str(rootfs).map_err(|_| AMBIGUOUS)?;

    let is_variant = |key: &String| {
        !key.is_ascii() || VERIFIED_KEYS.iter().any(|name| key != name && key.eq_ignore_ascii_case(name))
    };
    if fields.keys().chain(rootfs.keys()).any(is_variant) { Err(AMBIGUOUS) } else { Ok(()) }
}

fn parse(digest: &str) -> Result<Digest, ArchiveError> {
    digest.parse().map_err(|_| ArchiveError::Invalid("unsupported digest"))
}

pub(super) fn padding(size: u64) -> usize {
    (size.wrapping_neg() % BLOCK_BYTES as u64) as usize
}

pub(super) fn write_header(output: &mut Vec<u8>, name: &str, size: u64) -> Result<(), ArchiveError> {
    let mut header = Header::new_gnu();
    header.set_path(name).map_err(|_| ArchiveError::Invalid("file name too long"))?;
    header.set_entry_type(EntryType::Regular);
    header.set_mode(0o600);
    header.set_size(size);
    header.set_cksum();
    output.extend_from_slice(header.as_bytes());
    Ok(())
}

pub(super) fn write_file(output: &mut Vec<u8>, name: &str, content: &[u8]) -> Result<(), ArchiveError> {
    write_header(output, name, content.len() as u64)?;
    output.extend_from_slice(content);
    output.resize(output.len() + padding(content.len() as u64), 0);
    Ok(())
}

/// Fuzz target that filters `data` both as an archive and as a list of files separated by `0xff`.
/// Each JSON file is tried as the trusted ID.
#[cfg(any(test, fuzzing))]
#[cfg_attr(test, expect(unreachable_pub))]
pub fn fuzz_archive(data: &[u8]) {
    BlobCheck::new(true).push(data);

    let mut packed = Vec::new();
    for file in data.split(|byte| *byte == 0xff).take(16) {
        write_file(&mut packed, "file", file).expect("the name is valid");
    }
    for archive in [data, &packed] {
        let mut filter =
            ArchiveFilter::new(Wanted::Image(Digest([0; 32])), "amd64", 1 << 30, "blob".to_owned());
        let output: Result<Vec<_>, _> = archive.chunks(700).map(|chunk| filter.push(chunk)).collect();
        assert!(output.unwrap_or_default().concat().len() <= archive.len());
        for id in filter.documents.keys().copied().take(16).collect::<Vec<_>>() {
            for wanted in [Wanted::Image(id), Wanted::NewUpload(id)] {
                filter.wanted = wanted;
                drop(filter.finish(&[]));
            }
        }
    }
}
