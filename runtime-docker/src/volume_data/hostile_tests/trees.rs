//! Generates trees that try to reach a directory outside, and writes them in each format.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use proptest::prelude::*;
use proptest::sample::select;
use rustix::fs::{CWD, FileType, Mode, makedev, mknodat};

use crate::volume_data::entry::{Attributes, Entry, Kind};
use crate::volume_data::record::{Change, Header, Record, Summary};

/// The names that mean something to the code under test, or that exist outside.
const NAMES: [&str; 5] = ["inner", "content", "content-wal", ".shoal-data", "a"];

/// The source of a bind mount in `app`, which the engine creates when it starts the container.
pub(super) const CREATED: &str = "logs";

#[derive(Debug, Clone)]
pub(super) enum Item {
    Directory,
    File,
    Link(Target),
    HardLink(Target),
    Fifo,
    Device,
}

#[derive(Debug, Clone)]
pub(super) enum Target {
    /// A path in the directory that nothing may touch.
    Outside(&'static str),
    /// The same, reached through `..`.
    Upward(&'static str),
    /// The same, after a name that does not exist until the engine creates it for another mount.
    Later(&'static str),
    Inside(String),
}

impl Target {
    fn path(&self, outside: &Path) -> PathBuf {
        match self {
            Self::Outside(path) => outside.join(path),
            Self::Upward(path) => format!("{}{}/{path}", "../".repeat(16), outside.display()).into(),
            Self::Later(path) => Path::new(CREATED).join(Self::Upward(path).path(outside)),
            Self::Inside(path) => path.into(),
        }
    }
}

/// Entries by their paths. A later one can replace an earlier one, or be below a link.
pub(super) type Tree = Vec<(String, Item)>;

pub(super) fn path() -> impl Strategy<Value = String> {
    let names = |count| prop::collection::vec(select(&NAMES[..]), count).prop_map(|it| it.join("/"));
    prop_oneof![2 => select(&NAMES[..2]).prop_map(String::from), 1 => names(1..2), 2 => names(2..4)]
}

pub(super) fn item() -> impl Strategy<Value = Item> {
    let outside = || select(&["full", "empty", "full/content", "missing"][..]);
    let target = || {
        prop_oneof![
            outside().prop_map(Target::Outside),
            outside().prop_map(Target::Upward),
            outside().prop_map(Target::Later),
            path().prop_map(Target::Inside),
        ]
    };

    prop_oneof![
        2 => Just(Item::Directory),
        3 => Just(Item::File),
        6 => target().prop_map(Item::Link),
        1 => target().prop_map(Item::HardLink),
        1 => prop_oneof![Just(Item::Fifo), Just(Item::Device)],
    ]
}

pub(super) fn tree() -> impl Strategy<Value = Tree> {
    prop::collection::vec((path(), item()), 0..4)
}

/// Returns an upload of a single file, with any of the entries that can accompany it.
pub(super) fn single_file() -> impl Strategy<Value = Tree> {
    let entry = |name: &'static str| prop::option::weighted(0.8, item().prop_map(|it| (name.to_owned(), it)));
    let file = prop_oneof![Just(Item::File), item()].prop_map(|it| Some(("content".to_owned(), it)));

    (file, entry("content-wal"), entry(".shoal-data"))
        .prop_map(|(a, b, c)| [a, b, c].into_iter().flatten().collect())
}

/// Replaces an entry as a container could, whose own links lead nowhere on the host.
pub(super) fn place(root: &Path, path: &str, item: &Item, outside: &Path) {
    let is_reachable = |path: &Path| {
        let mut parents = path.ancestors().skip(1).take_while(|it| it.starts_with(root));
        path.starts_with(root) && parents.all(|it| !it.is_symlink())
    };
    let path = root.join(path);
    if !is_reachable(&path) || fs::create_dir_all(path.parent().unwrap()).is_err() {
        return;
    }

    let _ = fs::remove_file(&path).or_else(|_| fs::remove_dir_all(&path));
    let node = |kind, device| mknodat(CWD, &path, kind, Mode::RUSR, device).map_err(Into::into);
    let _ = match item {
        Item::Directory => fs::create_dir(&path),
        Item::File => fs::write(&path, "hostile"),
        Item::Link(target) => symlink(target.path(outside), &path),
        Item::HardLink(Target::Inside(first)) if is_reachable(&root.join(first)) => {
            fs::hard_link(root.join(first), &path)
        }
        Item::HardLink(_) => Ok(()),
        Item::Fifo => node(FileType::Fifo, 0),
        // Only root can create this device, which is /dev/zero.
        Item::Device => node(FileType::CharacterDevice, makedev(1, 5)),
    };
}

pub(super) fn write(root: &Path, tree: &Tree, outside: &Path) {
    tree.iter().for_each(|(path, item)| place(root, path, item, outside));
}

/// Returns the pass that a compromised node would send.
pub(super) fn pass(tree: &Tree, outside: &Path) -> Vec<u8> {
    let bytes = |target: &Target| target.path(outside).into_os_string().into_encoded_bytes();
    let (uid, gid) = (rustix::process::geteuid().as_raw(), rustix::process::getegid().as_raw());

    let entries = tree.iter().map(|(path, item)| {
        let kind = match item {
            Item::Directory => Kind::Directory,
            Item::File => Kind::File { size: 1 },
            Item::Link(target) => Kind::Symlink(bytes(target)),
            Item::HardLink(target) => Kind::HardLink(bytes(target)),
            Item::Fifo => Kind::Fifo,
            Item::Device => Kind::Whiteout,
        };
        let attributes = Attributes { mode: 0o777, uid, gid, ..Attributes::default() };
        Record::Entry(Change::Replaced, Entry { path: path.clone().into_bytes(), kind, attributes })
    });

    let records = [Record::Begin(Header::default())].into_iter().chain(entries);
    records.chain([Record::End(Summary::default())]).flat_map(|record| record.encode().unwrap()).collect()
}

pub(super) fn archive(tree: &Tree, outside: &Path) -> Vec<u8> {
    let mut archive = tar::Builder::new(Vec::new());

    for (path, item) in tree {
        let (kind, target) = match item {
            Item::Directory => (tar::EntryType::Directory, None),
            Item::File => (tar::EntryType::Regular, None),
            Item::Link(target) => (tar::EntryType::Symlink, Some(target)),
            Item::HardLink(target) => (tar::EntryType::Link, Some(target)),
            Item::Fifo => (tar::EntryType::Fifo, None),
            Item::Device => (tar::EntryType::Char, None),
        };

        let mut header = tar::Header::new_gnu();
        header.set_entry_type(kind);
        header.set_size(0);
        header.set_mode(0o777);
        header.set_mtime(1);
        header.set_uid(rustix::process::geteuid().as_raw().into());
        header.set_gid(rustix::process::getegid().as_raw().into());
        header.set_device_major(1).unwrap();
        header.set_device_minor(5).unwrap();

        match target {
            Some(target) => archive.append_link(&mut header, path, target.path(outside)).unwrap(),
            None => archive.append_data(&mut header, path, std::io::empty()).unwrap(),
        }
    }
    archive.into_inner().unwrap()
}
