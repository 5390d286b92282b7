//! Checks the paths in an untrusted layer while it streams.
//!
//! The engine confines the unpacking of a layer, but not its export: the classic image store then
//! opens each file by its original name, as root on the host. A name with `..`, or one that leads
//! through a link or to a device, would make it open any file of the host.
//!
//! Headers that Go's tar reader might understand differently are rejected.

use std::collections::HashSet;
use std::hash::{BuildHasher as _, Hash as _, Hasher as _};
use std::io::{self, Write};

use flate2::write::MultiGzDecoder;
use shoal_image_archive::Compression;
use tar::{EntryType, Header};

const BLOCK_BYTES: usize = 512;
const EXTENSION_BYTES_MAX: u64 = 1 << 20;
/// The hashes of this many paths take about 20 MB.
const PATHS_MAX: usize = 1_500_000;

const MALFORMED: &str = "a layer has a malformed or unsupported tar header";
const ESCAPES: &str = "a layer has a path that contains `..` or leads through a link";
const TOO_MANY: &str = "a layer has too many files";
const UNREADABLE: &str = "a layer is damaged, or has another compression than gzip";

type Checked<T = ()> = Result<T, &'static str>;

/// Checks a file that may turn out to be a layer, as it is and after decompression. Formats other
/// than gzip expand too much to be read from an untrusted sender.
pub(super) struct BlobCheck {
    plain: LayerCheck,
    /// `None` once the file is known not to be valid gzip.
    gzip: Option<MultiGzDecoder<LayerCheck>>,
}

impl BlobCheck {
    pub(super) fn new(allows_gzip: bool) -> Self {
        Self {
            plain: LayerCheck::default(),
            gzip: allows_gzip.then(|| MultiGzDecoder::new(LayerCheck::default())),
        }
    }

    pub(super) fn push(&mut self, input: &[u8]) {
        self.plain.push(input);
        self.gzip.take_if(|decoder| decoder.write_all(input).is_err());
    }

    /// Returns why the file is not an acceptable layer.
    pub(super) fn fault(self, compression: Option<Compression>) -> Option<&'static str> {
        match (compression, self.gzip) {
            (None, _) => self.plain.fault,
            (Some(Compression::Gzip), Some(decoder)) => {
                decoder.finish().map_or(Some(UNREADABLE), |it| it.fault)
            }
            _ => Some(UNREADABLE),
        }
    }
}

#[derive(Clone, Copy, Default)]
enum Expected {
    #[default]
    Header,
    /// The content of an entry that describes the next one.
    Extension {
        kind: EntryType,
        size: usize,
    },
    Nothing,
}

#[derive(Default)]
struct LayerCheck {
    /// Why the content so far is not an acceptable layer.
    fault: Option<&'static str>,
    /// Bytes to pass over before the `expected` part.
    skip: u64,
    expected: Expected,
    buffer: Vec<u8>,
    next_name: Option<Vec<u8>>,
    next_size: Option<u64>,
    /// Keyed hashes of the paths of files and directories, including implied ones.
    ordinary: HashSet<u64>,
    /// The same for links, devices and pipes.
    special: HashSet<u64>,
}

impl Write for LayerCheck {
    fn write(&mut self, input: &[u8]) -> io::Result<usize> {
        self.push(input);
        Ok(input.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl LayerCheck {
    fn push(&mut self, mut input: &[u8]) {
        while !input.is_empty() && self.fault.is_none() {
            let wanted = match self.expected {
                Expected::Header => BLOCK_BYTES,
                Expected::Extension { size, .. } => size,
                Expected::Nothing => return,
            };
            let skipped = self.skip.min(input.len() as u64);
            self.skip -= skipped;
            input = &input[skipped as usize..];

            let (part, rest) = input.split_at(input.len().min(wanted - self.buffer.len()));
            self.buffer.extend_from_slice(part);
            input = rest;
            if self.buffer.len() == wanted {
                self.fault = self.read_buffer().err();
            }
        }
    }

    fn read_buffer(&mut self) -> Checked {
        let bytes = std::mem::take(&mut self.buffer);
        let Expected::Extension { kind, size } = std::mem::take(&mut self.expected) else {
            return self.read_header(&bytes);
        };

        self.skip = (size.wrapping_neg() % BLOCK_BYTES) as u64;
        let is_first = self.next_name.is_none() && self.next_size.is_none();
        match kind {
            EntryType::GNULongName if is_first => self.next_name = Some(until_nul(&bytes).to_vec()),
            EntryType::XHeader if is_first => self.read_pax(&bytes).ok_or(MALFORMED)?,
            EntryType::XGlobalHeader if is_first => {}
            EntryType::GNULongLink => {}
            _ => return Err(MALFORMED),
        }
        Ok(())
    }

    /// Reads records of the form `LENGTH KEY=VALUE\n`, whose values may contain line breaks.
    fn read_pax(&mut self, mut records: &[u8]) -> Option<()> {
        let number = |digits: &[u8]| str::from_utf8(digits).ok()?.parse::<u64>().ok();
        while !records.is_empty() {
            let space = records.iter().position(|byte| *byte == b' ')?;
            let (record, rest) = records.split_at_checked(number(&records[..space])?.try_into().ok()?)?;
            let field = record.get(space + 1..)?.strip_suffix(b"\n")?;
            records = rest;

            if let Some(name) = field.strip_prefix(b"path=") {
                self.next_name = Some(name.to_vec());
            } else if let Some(size) = field.strip_prefix(b"size=") {
                self.next_size = Some(number(size)?);
            } else if field.starts_with(b"GNU.sparse.") {
                return None;
            }
        }
        Some(())
    }

    fn read_header(&mut self, block: &[u8]) -> Checked {
        use EntryType::*;

        if block.iter().all(|byte| *byte == 0) {
            self.expected = Expected::Nothing;
            return Ok(());
        }
        let header = Header::from_byte_slice(block);
        let kind = header.entry_type();
        let size = if block[124..136] == [0; 12] { 0 } else { header.entry_size().map_err(|_| MALFORMED)? };

        if matches!(kind, XHeader | XGlobalHeader | GNULongName | GNULongLink) && size <= EXTENSION_BYTES_MAX
        {
            self.expected = Expected::Extension { kind, size: size as usize };
            return Ok(());
        }

        let name =
            self.next_name.take().or_else(|| name_in(block)).filter(|it| !it.is_empty()).ok_or(MALFORMED)?;
        let size = self.next_size.take().unwrap_or(size);
        match kind {
            Regular if size == 0 || !name.ends_with(b"/") => {
                self.skip = size.checked_next_multiple_of(BLOCK_BYTES as u64).ok_or(MALFORMED)?;
                self.add(&name, false)
            }
            // A directory has no content, regardless of its declared size.
            Directory => self.add(&name, false),
            // The export opens every entry that has a size, and would follow a link.
            Link | Symlink | Char | Block | Fifo if size == 0 => self.add(&name, true),
            _ => Err(MALFORMED),
        }
    }

    /// Records a path and its parents. A link can also replace a file or directory that came first.
    fn add(&mut self, name: &[u8], is_special: bool) -> Checked {
        let mut path = self.ordinary.hasher().build_hasher();
        for part in name.split(|byte| *byte == b'/').filter(|part| !matches!(*part, b"" | b".")) {
            if part == b".." {
                return Err(ESCAPES);
            }
            self.insert(path.finish(), false)?;
            part.hash(&mut path);
        }
        self.insert(path.finish(), is_special)
    }

    fn insert(&mut self, path: u64, is_special: bool) -> Checked {
        let (own, other) = if is_special {
            (&mut self.special, &self.ordinary)
        } else {
            (&mut self.ordinary, &self.special)
        };
        if other.contains(&path) {
            return Err(ESCAPES);
        }

        own.insert(path);
        if own.len() + other.len() > PATHS_MAX { Err(TOO_MANY) } else { Ok(()) }
    }
}

fn until_nul(field: &[u8]) -> &[u8] {
    field.split(|byte| *byte == 0).next().unwrap_or_default()
}

/// Returns the path in a header, or `None` if readers could disagree about it.
fn name_in(block: &[u8]) -> Option<Vec<u8>> {
    let (name, magic, prefix, trailer) = (&block[..100], &block[257..263], &block[345..500], &block[508..]);
    if magic == b"ustar\0" {
        // With a trailer, the prefix is shorter.
        return (trailer == [0; 4]).then(|| [until_nul(prefix), until_nul(name)].join(&b'/'));
    }

    // GNU has two times in this place. If they are invalid, Go takes them for a prefix.
    let is_time = |field: &[u8]| field[11] == 0 && field[..11].iter().all(|it| matches!(it, b'0'..=b'7'));
    (prefix[0] == 0 || prefix[..24].chunks(12).all(is_time)).then(|| until_nul(name).to_vec())
}

#[cfg(test)]
mod tests {
    use tar::EntryType::{Char, Directory, GNULongName, GNUSparse, Link, Regular, Symlink, XHeader};

    use super::*;

    fn fault(entries: &[(EntryType, &str, &str)]) -> Option<&'static str> {
        let mut builder = tar::Builder::new(Vec::new());
        for (kind, name, content) in entries {
            let mut header = Header::new_ustar();
            header.as_old_mut().name[..name.len()].copy_from_slice(name.as_bytes());
            header.set_entry_type(*kind);
            header.set_size(content.len() as u64);
            builder.append(&header, content.as_bytes()).unwrap();
        }

        let mut check = LayerCheck::default();
        builder.into_inner().unwrap().chunks(77).for_each(|chunk| check.push(chunk));
        check.fault
    }

    #[test]
    fn link_or_device_with_a_size_is_rejected() {
        for kind in [Symlink, Link, Char] {
            assert_eq!(fault(&[(kind, "a", "\0")]), Some(MALFORMED));
            assert_eq!(fault(&[(XHeader, "p", "9 size=1\n"), (kind, "a", "")]), Some(MALFORMED));
        }
    }

    #[test]
    fn layer_with_links_and_extensions_is_accepted() {
        let entries = [
            (Directory, "./", ""),
            (Symlink, "bin", ""),
            (XHeader, "pax", "8 x=a\nb\n16 path=usr/bin\n"),
            (Directory, "bin", ""),
            (GNULongName, "long", "usr/bin/a..b\0"),
            (Regular, "bin", "content"),
            (Link, "usr/bin/c", ""),
        ];
        assert_eq!(fault(&entries), None);
    }

    #[test]
    fn path_with_a_parent_component_is_rejected_in_every_encoding() {
        let file = (Regular, "a", "x");
        assert_eq!(fault(&[file, (Regular, "b/../../a", "x")]), Some(ESCAPES));
        assert_eq!(fault(&[(XHeader, "pax", "13 path=../a\n"), file]), Some(ESCAPES));
        assert_eq!(fault(&[(GNULongName, "long", "../a\0"), file]), Some(ESCAPES));
    }

    #[test]
    fn file_behind_a_link_or_device_is_rejected_in_either_order() {
        for kind in [Symlink, Link, Char] {
            for name in ["a", "/a//./b"] {
                let (file, special) = ((Regular, "./a/b", "x"), (kind, name, ""));
                assert_eq!(fault(&[file, special]), Some(ESCAPES));
                assert_eq!(fault(&[special, file]), Some(ESCAPES));
            }
        }
    }

    #[test]
    fn ambiguous_or_sparse_entry_is_rejected() {
        let file = (Regular, "../a", "x");
        assert_eq!(fault(&[(XHeader, "p", "9 path=a\n"), (XHeader, "p", "6 x=y\n"), file]), Some(MALFORMED));
        assert_eq!(fault(&[(XHeader, "p", "8 path=\n"), file]), Some(MALFORMED));
        assert_eq!(fault(&[(XHeader, "p", "21 GNU.sparse.name=a\n"), file]), Some(MALFORMED));
        assert_eq!(fault(&[(GNUSparse, "a", "")]), Some(MALFORMED));
    }
}
