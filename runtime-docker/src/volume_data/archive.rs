//! Exports and imports a volume as a tar archive in the POSIX (pax) format, with GNU tar's records
//! for extended attributes and for sparse files (version 1.0).
//!
//! Only the headers are handled by the `tar` crate. Its reader buffers extended headers of any size,
//! and it does not support these sparse files.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind, Read};
use std::ops::Range;
use std::os::unix::fs::FileTypeExt as _;

use percent_encoding::percent_decode;
use tar::{EntryType, Header};

use super::entry::{Attributes, Entry, Kind, NANOS_PER_SECOND, at, invalid};
use super::owners;
use super::pipe::Pipe;
use super::record::{SEGMENT_BYTES, take};
use super::reserve::Reserve;
use super::root::Root;
use super::tree::Tree;
use super::walk::{Devices, Found, next_extent, read_at, walk_with};
use crate::id_map::IdMap;

pub(super) const BLOCK: usize = 512;
pub(super) const END_OF_ARCHIVE: [u8; 2 * BLOCK] = [0; 2 * BLOCK];
/// Maximum size of the extended headers of one entry.
const EXTENDED_BYTES_MAX: u64 = 1 << 20;
/// Maximum number of extents in a sparse file. Further holes are exported as zeros.
pub(super) const EXTENTS_MAX: usize = 1 << 20;
const XATTR: &[u8] = b"SCHILY.xattr.";

/// The records of an extended header.
type Extended = BTreeMap<Vec<u8>, Vec<u8>>;

/// An entry of an archive. The bytes of its extents and their padding follow it.
pub(super) struct Member {
    pub(super) entry: Entry,
    pub(super) extents: Vec<Range<u64>>,
}

pub(super) fn data_bytes(extents: &[Range<u64>]) -> u64 {
    extents.iter().map(|it| it.end - it.start).fold(0, u64::saturating_add)
}

/// Splits an extent into the parts that are copied at once.
pub(super) fn segments(extent: &Range<u64>) -> impl Iterator<Item = Range<u64>> + use<> {
    let end = extent.end;
    extent
        .clone()
        .step_by(SEGMENT_BYTES)
        .map(move |start| start..end.min(start.saturating_add(SEGMENT_BYTES as u64)))
}

pub(super) fn padding(size: u64) -> usize {
    (size.wrapping_neg() % BLOCK as u64) as usize
}

pub(super) fn export(root: &Root, ids: &IdMap, pipe: &mut Pipe) -> io::Result<()> {
    walk_with(root, ids, Devices::Reject, |found| export_entry(found, pipe))?;
    pipe.send(&END_OF_ARCHIVE)
}

fn export_entry(found: &Found<'_>, pipe: &mut Pipe) -> io::Result<()> {
    match found.entry.kind {
        Kind::File { size } => {
            let file = found.open()?;
            write_entry(&found.entry, &extents_of(&file, size)?, pipe, |_, offset, data| {
                read_at(&file, data, offset)
            })
        }
        // A hard link to a socket would have no target.
        _ if found.status.file_type().is_socket() => Ok(()),
        _ => write_entry(&found.entry, &[], pipe, |_, _, _| Ok(())),
    }
}

/// Writes one entry. `read` fills a buffer from an offset of the file, in the order of `extents`.
pub(super) fn write_entry(
    entry: &Entry,
    extents: &[Range<u64>],
    pipe: &mut Pipe,
    mut read: impl FnMut(&mut Pipe, u64, &mut [u8]) -> io::Result<()>,
) -> io::Result<()> {
    write_headers(entry, extents, pipe)?;

    for segment in extents.iter().flat_map(segments) {
        let mut data = vec![0; (segment.end - segment.start) as usize];
        read(pipe, segment.start, &mut data)?;
        pipe.send(&data)?;
    }
    pipe.send(&[0; BLOCK][..padding(data_bytes(extents))])
}

fn write_headers(entry: &Entry, extents: &[Range<u64>], pipe: &mut Pipe) -> io::Result<()> {
    let Entry { path, kind, attributes } = entry;
    let relative = |path: &[u8]| [&b"./"[..], path].concat();
    let (entry_type, link) = match kind {
        Kind::Directory => (EntryType::Directory, Vec::new()),
        Kind::File { .. } => (EntryType::Regular, Vec::new()),
        Kind::Symlink(target) => (EntryType::Symlink, target.clone()),
        Kind::HardLink(first) => (EntryType::Link, relative(first)),
        Kind::Fifo => (EntryType::Fifo, Vec::new()),
        Kind::Whiteout => (EntryType::Char, Vec::new()),
        // The format has no type for sockets.
        Kind::Socket => return Ok(()),
    };
    let (mut name, mut extended) = (relative(path), Vec::new());
    let mut map = Vec::new();
    if let Kind::File { size } = *kind
        && data_bytes(extents) < size
    {
        let mut extents = Vec::from_iter(extents.iter().filter(|it| !it.is_empty()).cloned());
        extents.push(size..size);
        map = format!("{}\n", extents.len()).into_bytes();
        map.extend(
            extents.iter().flat_map(|it| format!("{}\n{}\n", it.start, it.end - it.start).into_bytes()),
        );
        map.resize(map.len().next_multiple_of(BLOCK), 0);
        put_record(&mut extended, b"GNU.sparse.major", b"1");
        put_record(&mut extended, b"GNU.sparse.minor", b"0");
        put_record(&mut extended, b"GNU.sparse.name", &name);
        put_record(&mut extended, b"GNU.sparse.realsize", size.to_string().as_bytes());
        // A reader without support for sparse files must not mistake the encoded data for the file.
        name = [&b"./GNUSparseFile.0/"[..], path].concat();
    }
    if map.is_empty() {
        put_record(&mut extended, b"path", &name);
    }
    if !link.is_empty() {
        put_record(&mut extended, b"linkpath", &link);
    }
    put_record(&mut extended, b"mtime", format_time(attributes.modified).as_bytes());
    put_record(&mut extended, b"atime", format_time(attributes.accessed).as_bytes());
    for (key, value) in &attributes.xattrs {
        let escape =
            |byte: &u8| if b"%=".contains(byte) { format!("%{byte:02X}").into_bytes() } else { vec![*byte] };
        put_record(
            &mut extended,
            &[XATTR, &key.iter().flat_map(escape).collect::<Vec<u8>>()].concat(),
            value,
        );
    }
    let size = map.len() as u64 + data_bytes(extents);
    pipe.send(
        header(EntryType::XHeader, b"./PaxHeader", &[], extended.len() as u64, attributes)?.as_bytes(),
    )?;
    extended.resize(extended.len().next_multiple_of(BLOCK), 0);
    pipe.send(&extended)?;
    pipe.send(header(entry_type, &name, &link, size, attributes)?.as_bytes())?;
    pipe.send(&map)
}

pub(super) fn extents_of(file: &std::fs::File, size: u64) -> io::Result<Vec<Range<u64>>> {
    let mut extents: Vec<Range<u64>> = Vec::new();
    while let Some(extent) = next_extent(file, extents.last().map_or(0, |last| last.end), size)? {
        // GNU tar expects every extent but the last to consist of whole blocks.
        let length = (extent.end - extent.start).next_multiple_of(BLOCK as u64);
        let end = if extents.len() + 2 < EXTENTS_MAX { size.min(extent.start + length) } else { size };
        extents.push(extent.start..end);
    }
    Ok(extents)
}

/// Builds a header. Long names are truncated, because the extended header has them in full.
fn header(
    kind: EntryType,
    name: &[u8],
    link: &[u8],
    size: u64,
    attributes: &Attributes,
) -> io::Result<Header> {
    let mut header = Header::new_ustar();
    let fields = header.as_old_mut();
    for (field, text) in [(&mut fields.name, name), (&mut fields.linkname, link)] {
        field.iter_mut().zip(text).for_each(|(to, from)| *to = *from);
    }
    header.set_entry_type(kind);
    header.set_size(size);
    header.set_mode(attributes.mode);
    header.set_uid(attributes.uid.into());
    header.set_gid(attributes.gid.into());
    header.set_mtime(u64::try_from(attributes.modified / NANOS_PER_SECOND).unwrap_or_default());
    header.set_device_major(0)?;
    header.set_device_minor(0)?;
    header.set_cksum();
    Ok(header)
}

/// Appends `LENGTH key=value\n`. The length includes its own digits.
fn put_record(out: &mut Vec<u8>, key: &[u8], value: &[u8]) {
    let rest = key.len() + value.len() + 3;
    let length = rest + (rest + rest.to_string().len()).to_string().len();
    out.extend([format!("{length} ").as_bytes(), key, b"=", value, b"\n"].concat());
}

fn format_time(nanos: i128) -> String {
    let sign = if nanos < 0 { "-" } else { "" };
    format!("{sign}{}.{:09}", nanos.abs() / NANOS_PER_SECOND, nanos.abs() % NANOS_PER_SECOND)
}

fn parse_time(text: &[u8]) -> Option<i128> {
    let text = str::from_utf8(text).ok()?;
    let (seconds, fraction) = text.split_once('.').unwrap_or((text, ""));
    let fraction = i128::from(format!("{fraction:0<9.9}").parse::<u32>().ok()?);
    let whole = i128::from(seconds.parse::<i64>().ok()?) * NANOS_PER_SECOND;
    Some(if text.starts_with('-') { whole - fraction } else { whole + fraction })
}

fn parse_number(text: &[u8]) -> io::Result<u64> {
    let number = str::from_utf8(text).ok().and_then(|text| text.parse().ok());
    number.ok_or_else(|| invalid("invalid number in the archive"))
}

fn parse_records(mut bytes: &[u8], records: &mut Extended) -> Option<()> {
    while !bytes.is_empty() {
        let digits = bytes.iter().position(|byte| *byte == b' ')?;
        let (record, rest) = bytes.split_at_checked(parse_number(&bytes[..digits]).ok()?.try_into().ok()?)?;
        let record = record.get(digits + 1..)?.strip_suffix(b"\n")?;
        let equals = record.iter().position(|byte| *byte == b'=')?;
        records.insert(record[..equals].to_vec(), record[equals + 1..].to_vec());
        bytes = rest;
    }
    Some(())
}

/// Unpacks an archive into the empty directory `root`.
pub(super) fn import(root: &Root, ids: &IdMap, input: &mut impl Read) -> io::Result<()> {
    import_within(root, ids, Reserve::IMPORT, input)
}

/// Like [`import`], and leaves `reserve` free.
pub(super) fn import_within(
    root: &Root,
    ids: &IdMap,
    reserve: Reserve,
    input: &mut impl Read,
) -> io::Result<()> {
    let mut tree = Tree::new(root, false)?.with_reserve(reserve);
    let mut unpack = || {
        while let Some(member) = next_member(input)? {
            import_member(&mut tree, ids, &member, input).map_err(|error| at(&member.entry.path, &error))?;
        }
        io::Result::Ok(())
    };
    match unpack() {
        Err(error) if error.kind() == ErrorKind::UnexpectedEof => Err(invalid("the archive is truncated")),
        result => result.and_then(|()| tree.finish()),
    }
}

/// Reads the next entry up to its data, or returns `None` at the end of the archive.
pub(super) fn next_member(input: &mut impl Read) -> io::Result<Option<Member>> {
    let Some((header, extended)) = next_header(input)? else { return Ok(None) };
    let name = header.path_bytes();
    let keys = [&b"GNU.sparse.name"[..], b"path"];
    let name = keys.into_iter().find_map(|key| extended.get(key)).map_or(&*name, Vec::as_slice);
    read_member(name, &header, &extended, input).map(Some).map_err(|error| at(name, &error))
}

/// Reads up to the data of the next file that has any, ignoring its metadata. Returns its size.
pub(super) fn next_file_size(input: &mut impl Read) -> io::Result<Option<u64>> {
    while let Some((header, extended)) = next_header(input)? {
        let size = extended.get(&b"size"[..]);
        let size = size.map_or_else(|| field(header.entry_size()), |text| parse_number(text))?;
        if header.entry_type() == EntryType::Regular && size > 0 {
            return Ok(Some(size));
        }
    }
    Ok(None)
}

/// Reads the headers of the next entry, or returns `None` at the end of the archive.
fn next_header(input: &mut impl Read) -> io::Result<Option<(Header, Extended)>> {
    let (mut extended, mut left) = (Extended::new(), EXTENDED_BYTES_MAX);
    loop {
        let block: [u8; BLOCK] = take(input)?;
        if block == [0; BLOCK] {
            // A zeroed header must not hide the entries after it, so read the input to its end.
            let mut rest = Vec::new();
            let length = input.take(EXTENDED_BYTES_MAX).read_to_end(&mut rest)?;
            let is_end =
                (BLOCK..EXTENDED_BYTES_MAX as usize).contains(&length) && rest.iter().all(|it| *it == 0);
            return if is_end { Ok(None) } else { Err(invalid("the end of the archive is damaged")) };
        }
        let header = Header::from_byte_slice(&block).clone();
        let mut checked = header.clone();
        checked.set_cksum();
        if header.cksum().ok() != Some(checked.cksum()?) {
            return Err(invalid("invalid header checksum: expected an undamaged, uncompressed tar archive"));
        }
        let kind = header.entry_type();
        let key: &[u8] = match kind {
            EntryType::GNULongName => b"path",
            EntryType::GNULongLink => b"linkpath",
            EntryType::XHeader | EntryType::XGlobalHeader => b"",
            _ => return Ok(Some((header, extended))),
        };
        let size = field(header.entry_size())?;
        let cost = size.saturating_add(BLOCK as u64);
        left = left.checked_sub(cost).ok_or_else(|| invalid("an extended header is larger than 1 MiB"))?;
        let mut bytes = vec![0; size as usize + padding(size)];
        input.read_exact(&mut bytes)?;
        bytes.truncate(size as usize);
        if kind == EntryType::XHeader {
            parse_records(&bytes, &mut extended).ok_or_else(|| invalid("invalid extended header"))?;
        } else if !key.is_empty() {
            extended.insert(key.to_vec(), bytes.strip_suffix(&[0]).unwrap_or(&bytes).to_vec());
        }
    }
}

fn field<T>(value: io::Result<T>) -> io::Result<T> {
    value.map_err(|_| invalid("invalid number in a header"))
}

/// Removes `.` and redundant slashes. [`Tree`] rejects the remaining invalid paths.
fn normalize(path: &[u8]) -> Vec<u8> {
    let names = path.split(|byte| *byte == b'/').filter(|name| !matches!(*name, b"" | b"."));
    names.collect::<Vec<_>>().join(&b'/')
}

/// Returns whether an entry has an ACL only in text form. Dropping it would give the permissions of
/// its mask to the file's group.
fn has_text_acl(extended: &Extended) -> bool {
    ["access", "default"].into_iter().any(|kind| {
        let Some(text) = extended.get(format!("SCHILY.acl.{kind}").as_bytes()) else { return false };
        // An access ACL without a mask only repeats the permission bits.
        let is_needed =
            if kind == "access" { text.windows(5).any(|it| it == b"mask:") } else { !text.is_empty() };
        is_needed && !extended.contains_key(&[XATTR, b"system.posix_acl_", kind.as_bytes()].concat())
    })
}

fn read_member(
    name: &[u8],
    header: &Header,
    extended: &Extended,
    input: &mut impl Read,
) -> io::Result<Member> {
    let get = |key: &str| extended.get(key.as_bytes());
    let number = |key, stored| get(key).map_or_else(|| field(stored), |text| parse_number(text));
    let id = |key, stored| u32::try_from(number(key, stored)?).map_err(|_| invalid("invalid owner"));
    let time = |key| get(key).map(|text| parse_time(text).ok_or_else(|| invalid("invalid time"))).transpose();
    let stored_size = number("size", header.entry_size())?;
    let is_sparse = get("GNU.sparse.major").is_some_and(|major| major == b"1");
    let has_old_map = !is_sparse && extended.keys().any(|key| key.starts_with(b"GNU.sparse."));
    if has_old_map || header.entry_type() == EntryType::GNUSparse {
        return Err(invalid("unsupported sparse file format: create the archive with `tar --format=pax`"));
    }
    if has_text_acl(extended) {
        return Err(invalid(
            "unsupported ACL format: create the archive with `tar --xattrs` instead of `--acls`",
        ));
    }
    let size = number("GNU.sparse.realsize", Ok(stored_size))?;
    let link =
        get("linkpath").cloned().or_else(|| header.link_name_bytes().map(Vec::from)).unwrap_or_default();
    let is_whiteout = || matches!((header.device_major(), header.device_minor()), (Ok(Some(0)), Ok(Some(0))));
    let kind = match header.entry_type() {
        EntryType::Regular | EntryType::Continuous => Kind::File { size },
        _ if stored_size > 0 => return Err(invalid("only regular files can have data")),
        EntryType::Directory => Kind::Directory,
        EntryType::Symlink => Kind::Symlink(link),
        EntryType::Link => Kind::HardLink(normalize(&link)),
        EntryType::Fifo => Kind::Fifo,
        EntryType::Char if is_whiteout() => Kind::Whiteout,
        _ => return Err(invalid("device files and unknown entry types are not imported")),
    };
    let modified = match time("mtime")? {
        Some(time) => time,
        None => i128::from(field(header.mtime())?) * NANOS_PER_SECOND,
    };
    let xattrs = extended.iter().filter_map(|(key, value)| {
        Some((percent_decode(key.strip_prefix(XATTR)?).collect::<Vec<u8>>(), value.clone()))
    });
    let attributes = Attributes {
        mode: field(header.mode())?,
        uid: id("uid", header.uid())?,
        gid: id("gid", header.gid())?,
        modified,
        accessed: time("atime")?.unwrap_or(modified),
        xattrs: xattrs.collect(),
    };

    let mut data = input.take(stored_size);
    let extents = match kind {
        Kind::File { .. } if is_sparse => read_map(&mut data, size)?,
        Kind::File { .. } => Vec::from_iter(Some(0..size)),
        _ => Vec::new(),
    };
    if data.limit() != data_bytes(&extents) {
        return Err(invalid("the sparse map does not match the size of the entry"));
    }
    Ok(Member { entry: Entry { path: normalize(name), kind, attributes }, extents })
}

fn import_member(tree: &mut Tree, ids: &IdMap, member: &Member, input: &mut impl Read) -> io::Result<()> {
    let mut entry = member.entry.clone();
    entry.attributes = owners::to_host(entry.attributes, ids)?;
    let Some(file) = tree.create(&entry)? else { return Ok(()) };

    for segment in member.extents.iter().flat_map(segments) {
        let mut data = vec![0; (segment.end - segment.start) as usize];
        input.read_exact(&mut data)?;
        tree.write(&file, &data, segment.start)?;
    }
    input.read_exact(&mut [0; BLOCK][..padding(data_bytes(&member.extents))])?;
    file.set_attributes(&entry.attributes)
}

/// Reads the list of extents that precedes the data of a sparse file.
fn read_map(input: &mut impl Read, size: u64) -> io::Result<Vec<Range<u64>>> {
    let (malformed, mut consumed) = (|| invalid("invalid sparse map"), 0);
    let mut next = || {
        let mut line = Vec::new();
        while line.len() <= 20 {
            consumed += 1;
            match take(input)? {
                [b'\n'] => return parse_number(&line),
                [digit] => line.push(digit),
            }
        }
        Err(malformed())
    };
    let (count, mut extents) = (next()?, Vec::new());
    if count > EXTENTS_MAX as u64 {
        return Err(malformed());
    }
    for _ in 0..count {
        let (start, length) = (next()?, next()?);
        extents.push(start..start.checked_add(length).filter(|end| *end <= size).ok_or_else(malformed)?);
    }
    input.read_exact(&mut [0; BLOCK][..padding(consumed)])?;
    Ok(extents)
}
