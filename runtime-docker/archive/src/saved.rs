//! Reads the output of `docker save` from a file. It cannot be filtered as a stream, because the
//! list of layers comes after the layers.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, Read as _, Seek as _};
use std::sync::Arc;

use parking_lot::Mutex;
use serde_json::Value;
use shoal_model::{Digest, UploadLayer, UploadRef};
use tar::EntryType;

use crate::blob::{Blob, Compression, Section, Stream, archive, digest};
use crate::{manifest, temporary_file};

const DOCUMENT_BYTES_MAX: usize = 1 << 20;
/// Maximum size to which a compressed archive may expand.
const EXPANDED_BYTES_MAX: u64 = 4 << 30;

/// One image in a temporary file. Clones share the file.
#[derive(Debug, Clone)]
pub struct SavedImage {
    config: Vec<u8>,
    diff_ids: Vec<Digest>,
    /// The content for each of `diff_ids`, which may be compressed.
    layers: Vec<Section>,
    /// All files of the archive, in their order.
    files: Vec<Section>,
}

fn invalid(what: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("invalid image archive: {what}"))
}

impl SavedImage {
    /// Indexes the output of `docker save` for one image. The layers are not read, unless the
    /// whole archive is compressed.
    ///
    /// # Errors
    /// Fails if the archive is malformed or lacks a part of the image.
    pub fn open(file: File) -> io::Result<Self> {
        let named = list(expanded(file)?)?;
        let find = |name: Option<&str>| {
            let name = name.ok_or_else(|| invalid("it has no image"))?;
            named.get(name).cloned().ok_or_else(|| invalid(&format!("{name} is missing")))
        };

        let images: Value = serde_json::from_slice(&find(Some("manifest.json"))?.start(DOCUMENT_BYTES_MAX)?)?;
        let config = find(images[0]["Config"].as_str())?.start(DOCUMENT_BYTES_MAX)?;
        let layers = items(&images[0]["Layers"]).map(find).collect::<io::Result<Vec<_>>>()?;

        let parsed: Value = serde_json::from_slice(&config)?;
        let diff_ids: Option<Vec<Digest>> =
            items(&parsed["rootfs"]["diff_ids"]).map(|text| text?.parse().ok()).collect();
        let diff_ids = diff_ids
            .filter(|ids| ids.len() == layers.len())
            .ok_or_else(|| invalid("its configuration does not match its layers"))?;

        let mut files: Vec<_> = named.into_values().collect();
        files.sort_by_key(|section| section.offset);
        files.dedup_by_key(|section| section.offset);
        Ok(Self { config, diff_ids, layers, files })
    }

    /// Makes an image of one uncompressed tar archive. Its ID depends only on that archive.
    ///
    /// An engine needs an architecture and a command to create a container, although one of this
    /// image is never started. Nodes of any architecture accept it.
    ///
    /// # Errors
    /// Fails if the file cannot be read.
    pub fn from_layer(layer: File) -> io::Result<Self> {
        let size = layer.metadata()?.len();
        let layer = Section { file: Arc::new(Mutex::new(layer)), offset: 0, size };
        let diff_id = layer.clone().digest()?;

        let rootfs = format!(r#"{{"type":"layers","diff_ids":["{diff_id}"]}}"#);
        let settings = r#""architecture":"amd64","os":"linux","created":"1970-01-01T00:00:00Z""#;
        let config = format!(r#"{{{settings},"config":{{"Cmd":["none"]}},"rootfs":{rootfs}}}"#);
        Ok(Self { config: config.into(), diff_ids: vec![diff_id], layers: vec![layer], files: Vec::new() })
    }

    /// Returns the digest of the configuration.
    #[must_use]
    pub fn id(&self) -> Digest {
        digest(&self.config)
    }

    /// Returns the digests of the uncompressed layers, starting with the base.
    #[must_use]
    pub fn diff_ids(&self) -> &[Digest] {
        &self.diff_ids
    }

    /// Returns the IDs that the image has as an upload.
    ///
    /// # Errors
    /// Fails if a layer cannot be decompressed.
    pub fn upload_ref(&self) -> io::Result<UploadRef> {
        let manifest = self.manifest(|layer| Ok(Blob::uncompressed(layer.clone())?.size))?;
        Ok(UploadRef { id: self.id(), manifest: digest(&manifest) })
    }

    fn manifest(&self, size_of: impl Fn(&Section) -> io::Result<u64>) -> io::Result<Vec<u8>> {
        let mut layers = Vec::new();
        for (digest, section) in self.diff_ids.iter().zip(&self.layers) {
            layers.push(UploadLayer { digest: *digest, size: size_of(section)? });
        }
        Ok(manifest(&self.config, &layers))
    }

    /// Returns the image as an upload, without its first `omit` layers.
    ///
    /// # Errors
    /// Fails if a layer cannot be decompressed.
    pub fn pack_upload(&self, omit: usize) -> io::Result<Stream> {
        let mut blobs = vec![Blob::from_bytes(self.config.clone())];
        let mut packed = BTreeSet::new();
        for (digest, layer) in self.diff_ids.iter().zip(&self.layers).skip(omit) {
            if packed.insert(digest) {
                blobs.push(Blob::uncompressed(layer.clone())?);
            }
        }
        Ok(archive(blobs))
    }

    /// Returns the engine's own blobs without the first `omit` layers, so that the receiver can
    /// verify them against the ID from either store. An added manifest has the omitted sizes.
    ///
    /// # Errors
    /// Fails if the file cannot be read.
    pub fn pack_verbatim(&self, omit: usize) -> io::Result<Stream> {
        let (omitted, needed) = self.layers.split_at(omit.min(self.layers.len()));
        let is_in = |layers: &[Section], file: &Section| layers.iter().any(|it| it.offset == file.offset);
        let files = self.files.iter().filter(|file| is_in(needed, file) || !is_in(omitted, file));

        let mut blobs = vec![Blob::from_bytes(self.manifest(|layer| Ok(layer.size))?)];
        blobs.extend(files.cloned().map(Blob::verbatim));
        Ok(archive(blobs))
    }
}

fn items(list: &Value) -> impl Iterator<Item = Option<&str>> {
    list.as_array().into_iter().flatten().map(Value::as_str)
}

/// Decompresses an archive, because its files are read at their offsets.
fn expanded(file: File) -> io::Result<File> {
    let size = file.metadata()?.len();
    let whole = Section { file: Arc::new(Mutex::new(file.try_clone()?)), offset: 0, size };
    let compression = Compression::detect(&whole.start(Compression::MAGIC_BYTES)?);
    if compression.is_none() {
        return Ok(file);
    }

    let mut plain = temporary_file()?;
    if io::copy(&mut whole.decoded(compression)?.take(EXPANDED_BYTES_MAX), &mut plain)? == EXPANDED_BYTES_MAX
    {
        return Err(invalid("it is too large"));
    }
    Ok(plain)
}

/// Returns the files of a tar archive by name.
fn list(mut file: File) -> io::Result<BTreeMap<String, Section>> {
    file.rewind()?;
    let mut archive = tar::Archive::new(file.try_clone()?);
    let file = Arc::new(Mutex::new(file));
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();

    let mut files = BTreeMap::new();
    let mut links = Vec::new();
    for entry in archive.entries_with_seek()? {
        let entry = entry?;
        let name = text(&entry.path_bytes());
        if let Some(target) = entry.link_name_bytes() {
            links.push((name, text(&target)));
        } else if entry.header().entry_type() == EntryType::Regular {
            let (offset, size) = (entry.raw_file_position(), entry.size());
            files.insert(name, Section { file: Arc::clone(&file), offset, size });
        }
    }

    // Engines before version 25 store a repeated layer as a link to `../ID/layer.tar`.
    for (name, target) in links {
        if let Some(section) = files.get(target.trim_start_matches("../")).cloned() {
            files.insert(name, section);
        }
    }
    Ok(files)
}
