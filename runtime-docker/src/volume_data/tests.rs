//! Tests copies and archives on real directories, without an engine.

use std::fs::{self, File};
use std::os::unix::fs::{FileExt as _, MetadataExt as _, PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};

use proptest::prelude::*;
use shoal_model::BoxFuture;
use shoal_state::storage::StreamError;
use tempfile::{TempDir, tempdir};
use tokio::sync::mpsc;

use super::entry::{Attributes, Entry, Kind};
use super::record::{Change, SEGMENT_BYTES};
use super::*;

const MIB: u64 = 1 << 20;
/// `u::rwx,u:999:r,g::rx,m::rx,o::-` in the kernel's format.
const ACL: &[u8] = b"\x02\0\0\0\x01\0\x07\0\xff\xff\xff\xff\x02\0\x04\0\xe7\x03\0\0\
    \x04\0\x05\0\xff\xff\xff\xff\x10\0\x05\0\xff\xff\xff\xff\x20\0\0\0\xff\xff\xff\xff";
const ACCESS_ACL: &str = "system.posix_acl_access";
const DEFAULT_ACL: &str = "system.posix_acl_default";

pub(super) struct Reader(mpsc::UnboundedReceiver<Vec<u8>>);
/// Counts the bytes that it has written.
pub(super) struct Writer(mpsc::UnboundedSender<Vec<u8>>, pub(super) usize);

impl DataReader for Reader {
    fn read(&mut self) -> BoxFuture<'_, Result<Option<Vec<u8>>, StreamError>> {
        Box::pin(async { Ok(self.0.recv().await) })
    }
}

impl DataWriter for Writer {
    fn write(&mut self, bytes: Vec<u8>) -> BoxFuture<'_, Result<(), StreamError>> {
        self.1 += bytes.len();
        Box::pin(std::future::ready(self.0.send(bytes).map_err(|_| StreamError::ReceiverStopped)))
    }
}

pub(super) fn stream() -> (Writer, Reader) {
    let (tx, rx) = mpsc::unbounded_channel();
    (Writer(tx, 0), Reader(rx))
}

pub(super) fn block_on<T>(future: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread().build().unwrap().block_on(future)
}

/// A source and a target directory.
struct Pair {
    source: TempDir,
    target: TempDir,
    index: Option<Arc<Index>>,
    base: u64,
}

impl Pair {
    fn new() -> Self {
        Self { source: tempdir().unwrap(), target: tempdir().unwrap(), index: None, base: 0 }
    }

    /// Runs a pass and returns the number of bytes sent.
    fn pass(&mut self, is_final: bool) -> io::Result<usize> {
        let ((mut request_tx, mut request_rx), (mut data_tx, mut data_rx)) = (stream(), stream());
        let (source, target) = (self.source.path().to_owned(), self.target.path().to_owned());
        let (index, base) = (std::mem::take(&mut self.index), std::mem::take(&mut self.base));
        let sending = async move {
            let work = move |pipe: &mut _| {
                Source::of_move(&Root::private(&source), &IdMap::default()).send_for_move(
                    Header::default(),
                    index,
                    is_final,
                    pipe,
                )
            };
            let index = pipe::run(Some(&mut request_rx), Some(&mut data_tx), work).await?;
            let _ = data_tx.write(Record::Result(Ok(())).encode()?).await;
            io::Result::Ok((index, data_tx.1))
        };
        let work = move |pipe: &mut _| {
            receive_for_move(&Root::private(&target), &IdMap::default(), base, is_final, pipe)
        };
        let receiving = pipe::run(Some(&mut data_rx), Some(&mut request_tx), work);
        let (sent, received) = block_on(futures_util::future::join(sending, receiving));
        let (index, bytes) = sent?;
        (self.index, self.base) = (Some(Arc::new(index)), received?.summary.pass);
        Ok(bytes)
    }
}

/// Returns every entry with its content, without access times.
pub(super) fn contents(root: &Path) -> Vec<(Entry, u128)> {
    let mut all = Vec::new();
    let visit = |found: &walk::Found<'_>| {
        let mut entry = found.entry.clone();
        entry.attributes.accessed = 0;
        let mut data = Vec::new();
        if found.status.is_file() {
            io::Read::read_to_end(&mut found.open()?, &mut data)?;
        }
        all.push((entry, fingerprint(&[&data])));
        Ok(())
    };
    walk::walk(&Root::private(root), &IdMap::default(), visit).unwrap();
    all
}

fn set_acl(path: &Path, name: &str) {
    rustix::fs::setxattr(path, name, ACL, rustix::fs::XattrFlags::empty()).unwrap();
}

pub(super) fn populate(root: &Path) {
    let long = root.join("d".repeat(200));
    fs::create_dir_all(long.join("empty")).unwrap();
    fs::write(long.join("file"), "data").unwrap();
    fs::hard_link(long.join("file"), root.join("hard")).unwrap();
    symlink("/etc/passwd", root.join("absolute")).unwrap();
    symlink("../".repeat(50), root.join("up")).unwrap();
    let sparse = File::create(root.join("sparse")).unwrap();
    sparse.write_all_at(b"middle", 4 * MIB).unwrap();
    sparse.set_len(8 * MIB).unwrap();
    rustix::fs::mkfifoat(rustix::fs::CWD, root.join("fifo"), rustix::fs::Mode::RUSR).unwrap();
    // The copy of this file must not inherit the directory's ACL.
    fs::write(long.join("blank"), "").unwrap();
    set_acl(&long, DEFAULT_ACL);
    set_acl(&root.join("sparse"), ACCESS_ACL);
    // These need root, or a file system with extended attributes.
    let _ = std::os::unix::fs::lchown(root.join("absolute"), Some(12), Some(34));
    let _ = std::os::unix::fs::chown(root.join("hard"), Some(999), Some(70_000));
    let _ = rustix::fs::setxattr(root.join("hard"), "user.a=%", b"\0\n", rustix::fs::XattrFlags::empty());
    fs::set_permissions(root.join("hard"), fs::Permissions::from_mode(0o4750)).unwrap();
    sparse.set_modified(std::time::UNIX_EPOCH - Duration::from_millis(1500)).unwrap();
}

pub(super) fn assert_preserved(original: &Path, copy: &Path) {
    assert_eq!(contents(copy), contents(original));
    let status = |name: &str| fs::symlink_metadata(copy.join(name)).unwrap();
    assert_eq!((status("hard").nlink(), status("hard").mode() & 0o7777), (2, 0o4750));
    assert!(status("sparse").blocks() * 512 < MIB && status("absolute").is_symlink());
    // `contents` reads attributes with the code under test, so it cannot notice that they are missed.
    let xattr = |root: &Path| rustix::fs::getxattr(root.join("hard"), "user.a=%", &mut [0u8; 8][..]);
    assert_eq!(xattr(copy), xattr(original));
    let acl = |path: &Path, name| rustix::fs::getxattr(copy.join(path), name, &mut [0u8; 64][..]).ok();
    let long = PathBuf::from("d".repeat(200));
    assert_eq!([acl(Path::new("sparse"), ACCESS_ACL), acl(&long, DEFAULT_ACL)], [Some(ACL.len()); 2]);
    assert_eq!(acl(&long.join("blank"), ACCESS_ACL), None);
}

fn export(root: &Path) -> Vec<u8> {
    let ((mut writer, mut reader), root) = (stream(), root.to_owned());
    block_on(pipe::run(None, Some(&mut writer), move |pipe| {
        archive::export(&Root::private(&root), &IdMap::default(), pipe)
    }))
    .unwrap();
    std::iter::from_fn(|| reader.0.try_recv().ok()).flatten().collect()
}

#[test]
fn copy_preserves_links_holes_and_attributes() {
    let mut pair = Pair::new();
    populate(pair.source.path());
    for is_final in [false, true] {
        pair.pass(is_final).unwrap();
        assert_preserved(pair.source.path(), pair.target.path());
    }
}

#[test]
fn later_pass_sends_only_changed_segments_even_if_time_is_restored() {
    let mut pair = Pair::new();
    let path = pair.source.path().join("table");
    fs::write(&path, vec![7; 16 * SEGMENT_BYTES]).unwrap();
    fs::write(pair.source.path().join("other"), vec![8; SEGMENT_BYTES]).unwrap();
    // Let the change times become old enough to be relied on.
    std::thread::sleep(Duration::from_millis(1200));
    assert!(pair.pass(false).unwrap() > 17 * SEGMENT_BYTES);
    let file = File::options().write(true).open(&path).unwrap();
    let modified = file.metadata().unwrap().modified().unwrap();
    file.write_all_at(b"row", 4 * SEGMENT_BYTES as u64).unwrap();
    file.set_modified(modified).unwrap();
    assert!(pair.pass(true).unwrap() < 2 * SEGMENT_BYTES);
    assert_eq!(contents(pair.target.path()), contents(pair.source.path()));
}

#[test]
fn source_sends_keep_alives_while_it_reads_unchanged_data() {
    struct KeepAlives(usize);

    impl output::Output for KeepAlives {
        fn put(&mut self, _: &Record) -> io::Result<()> {
            Ok(())
        }

        fn check(&self) -> io::Result<()> {
            Ok(())
        }

        fn keep_alive(&mut self) -> io::Result<()> {
            self.0 += 1;
            Ok(())
        }
    }

    let (dir, ids, mut output) = (tempdir().unwrap(), IdMap::default(), KeepAlives(0));
    let root = Root::private(dir.path());
    let source = Source::of_move(&root, &ids);
    let mut index = Index::default();
    for expected in [1, 2] {
        fs::write(dir.path().join("table"), vec![7; content::KEEP_ALIVE_SEGMENTS * SEGMENT_BYTES]).unwrap();
        let pass = source.start_pass(Header::default(), Arc::new(index), pass::Access::Paused, &mut output);
        index = pass.unwrap().finish(&mut output).unwrap().index;
        assert_eq!(output.0, expected);
    }
}

#[test]
fn final_pass_fails_if_staged_copy_was_changed_or_earlier_passes_are_lost() {
    let mut pair = Pair::new();
    fs::write(pair.source.path().join("file"), "data").unwrap();
    std::thread::sleep(Duration::from_millis(1200));
    pair.pass(false).unwrap();
    fs::write(pair.target.path().join("file"), "other data").unwrap();
    assert!(pair.pass(true).unwrap_err().to_string().contains("differs from the original"));
    assert!(pair.pass(true).unwrap_err().to_string().contains("was interrupted"));
}

#[test]
fn pass_after_an_interruption_sends_only_the_missing_segments() {
    let mut pair = Pair::new();
    populate(pair.source.path());
    fs::write(pair.source.path().join("table"), vec![7; 16 * SEGMENT_BYTES]).unwrap();
    pair.pass(false).unwrap();
    // The target has lost the end of one file, and the source has restarted.
    let partial = File::options().write(true).open(pair.target.path().join("table")).unwrap();
    partial.set_len(14 * SEGMENT_BYTES as u64 + 1).unwrap();
    pair.index = None;
    assert_eq!(pair.pass(false).unwrap() / SEGMENT_BYTES, 2);
    pair.pass(true).unwrap();
    assert_eq!(contents(pair.target.path()), contents(pair.source.path()));
}

#[test]
fn walk_never_follows_directory_that_is_swapped_for_link() {
    let (volume, outside, is_done) = (tempdir().unwrap(), tempdir().unwrap(), AtomicBool::new(false));
    fs::write(outside.path().join("secret"), "secret").unwrap();
    let (first, second) = (volume.path().join("a"), volume.path().join("b"));
    fs::create_dir(&first).unwrap();
    symlink(outside.path(), &second).unwrap();
    let paths: Vec<_> = std::thread::scope(|scope| {
        scope.spawn(|| {
            let (cwd, flags) = (rustix::fs::CWD, rustix::fs::RenameFlags::EXCHANGE);
            while !is_done.load(Ordering::Relaxed) {
                rustix::fs::renameat_with(cwd, &first, cwd, &second, flags).unwrap();
            }
        });
        let paths = (0..2000).flat_map(|_| contents(volume.path())).map(|(entry, _)| entry.path).collect();
        is_done.store(true, Ordering::Relaxed);
        paths
    });
    assert!(paths.iter().all(|path| path.len() <= 1));
}

#[test]
fn hostile_source_cannot_change_anything_outside() {
    let outside = tempdir().unwrap();
    fs::write(outside.path().join("victim"), "intact").unwrap();
    let before = contents(outside.path());
    let absolute = |name: &str| outside.path().join(name).into_os_string().into_encoded_bytes();
    let entry = |change, path: &[u8], kind| {
        let status = outside.path().metadata().unwrap();
        let attributes =
            Attributes { mode: 0o777, uid: status.uid(), gid: status.gid(), ..Attributes::default() };
        Record::Entry(change, Entry { path: path.to_vec(), kind, attributes }).encode().unwrap()
    };
    let (new, file) = (Change::Replaced, || Kind::File { size: 0 });
    for attack in [
        entry(new, &absolute("victim"), file()),
        entry(new, b"../escaped", file()),
        entry(new, b"to-directory/victim", file()),
        entry(new, b"to-directory/new", Kind::Directory),
        entry(Change::Patched, b"to-file", file()),
        entry(new, b"stolen", Kind::HardLink(b"to-directory/victim".to_vec())),
        entry(new, b"stolen", Kind::HardLink(absolute("victim"))),
        entry(new, b"", file()),
        Record::Run { first: b"to-directory/new/a".to_vec(), last_name: Vec::new() }.encode().unwrap(),
        entry(new, "a/".repeat(300).trim_end_matches('/').as_bytes(), Kind::Directory),
        [entry(new, b"f", file()), Record::Hole { offset: u64::MAX, length: 2 }.encode().unwrap()].concat(),
        [&[1][..], &u64::MAX.to_le_bytes()].concat(),
    ] {
        let (target, (writer, mut reader)) = (tempdir().unwrap(), stream());
        let links = [
            entry(new, b"to-directory", Kind::Symlink(absolute(""))),
            entry(new, b"to-file", Kind::Symlink(absolute("victim"))),
        ];
        let encode = |record: Record| record.encode().unwrap();
        let end = [encode(Record::End(record::Summary::default())), encode(Record::Result(Ok(())))];
        writer
            .0
            .send(
                [
                    encode(Record::Base(None)),
                    encode(Record::Begin(Header::default())),
                    links.concat(),
                    attack,
                    end.concat(),
                ]
                .concat(),
            )
            .unwrap();
        let root = target.path().to_owned();
        let received = pipe::run(Some(&mut reader), None, move |pipe| {
            receive_for_move(&Root::private(&root), &IdMap::default(), 0, false, pipe)
        });
        assert!(block_on(received).is_err());
        assert!(target.path().join("to-file").is_symlink());
        assert_eq!(contents(outside.path()), before);
    }
}

#[test]
fn archive_round_trips_and_is_compatible_with_gnu_tar() {
    let [source, imported, extracted, reimported, files] = [(); 5].map(|()| tempdir().unwrap());
    populate(source.path());
    let archive = export(source.path());
    assert!(archive.len() < MIB as usize);
    archive::import(&Root::private(imported.path()), &IdMap::default(), &mut &archive[..]).unwrap();
    assert_preserved(source.path(), imported.path());

    let file = files.path().join("volume.tar");
    fs::write(&file, &archive).unwrap();
    let tar = |directory: &Path, arguments: &[&str]| {
        let mut command = Command::new("tar");
        command
            .args(["--xattrs", "--xattrs-include=*", "--numeric-owner", "-f"])
            .arg(&file)
            .arg("-C")
            .arg(directory);
        assert!(command.args(arguments).output().unwrap().status.success());
    };
    tar(extracted.path(), &["-xp"]);
    assert_preserved(source.path(), extracted.path());
    tar(source.path(), &["--format=pax", "--sparse", "-c", "."]);
    archive::import(&Root::private(reimported.path()), &IdMap::default(), &mut File::open(&file).unwrap())
        .unwrap();
    assert_preserved(source.path(), reimported.path());
}

#[test]
fn truncated_or_escaping_archive_is_rejected() {
    let source = tempdir().unwrap();
    fs::write(source.path().join("aaaaaaaaaa"), "data").unwrap();
    let archive = export(source.path());
    let import = |bytes: &[u8]| {
        archive::import(&Root::private(tempdir().unwrap().path()), &IdMap::default(), &mut &*bytes)
    };
    assert!((0..archive.len()).step_by(256).all(|length| import(&archive[..length]).is_err()));
    let at = archive.windows(17).position(|window| window == b"path=./aaaaaaaaaa").unwrap();
    let mut escaping = archive.clone();
    escaping[at..at + 8].copy_from_slice(b"path=../");
    assert!(import(&escaping).unwrap_err().to_string().contains("invalid path"));
    import(&archive).unwrap();
}

#[test]
fn archive_with_acl_only_in_text_form_is_rejected() {
    let source = tempdir().unwrap();
    let import = |flags: &[&str]| {
        let tar = Command::new("tar").args(flags).arg("-C").arg(source.path()).args(["-c", "."]).output();
        archive::import(
            &Root::private(tempdir().unwrap().path()),
            &IdMap::default(),
            &mut &tar.unwrap().stdout[..],
        )
    };
    import(&["--acls"]).unwrap();
    for name in [ACCESS_ACL, DEFAULT_ACL] {
        set_acl(source.path(), name);
        assert!(import(&["--acls"]).unwrap_err().to_string().contains("unsupported ACL format"));
        import(&["--xattrs"]).unwrap();
        rustix::fs::removexattr(source.path(), name).unwrap();
    }
}

#[test]
fn nested_directories_with_large_attributes_are_rejected() {
    let target = tempdir().unwrap();
    let mut tree = tree::Tree::new(&Root::private(target.path()), false).unwrap();
    let xattrs = [(b"user.a".to_vec(), vec![0; MIB as usize])].into();
    let attributes = Attributes { xattrs, ..Attributes::default() };
    let mut create = |depth| {
        let path = vec!["a"; depth].join("/").into_bytes();
        tree.create(&Entry { path, kind: Kind::Directory, attributes: attributes.clone() }).err()
    };
    assert!((1..16).find_map(&mut create).unwrap().to_string().contains("of extended attributes"));
}

/// Applies a change that an application could make. Changes that are not possible are ignored.
pub(super) fn mutate(
    root: &Path,
    (operation, first, second, offset): (u8, usize, usize, u64),
) -> io::Result<()> {
    const PATHS: [&str; 6] = ["a", "b", "c", "a/a", "a/b", "b/a"];
    let (path, other) = (root.join(PATHS[first]), root.join(PATHS[second]));
    let open = || File::options().write(true).create(true).truncate(false).open(&path);
    match operation {
        0 | 1 => open()?.write_all_at(&offset.to_le_bytes(), offset),
        2 => open()?.set_len(offset),
        3 => fs::create_dir(&path),
        4 => fs::rename(&path, other),
        5 => fs::hard_link(&path, other),
        6 => symlink("missing/target", &path),
        _ => fs::remove_file(&path).or_else(|_| fs::remove_dir_all(&path)),
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    #[test]
    fn copy_equals_original_after_any_changes_between_passes(
        rounds in prop::collection::vec(prop::collection::vec((0..8u8, 0..6usize, 0..6usize, 0..MIB), 0..16), 3),
    ) {
        let mut pair = Pair::new();
        for (round, changes) in rounds.into_iter().enumerate() {
            changes.into_iter().for_each(|change| drop(mutate(pair.source.path(), change)));
            pair.pass(round == 2).unwrap();
            prop_assert_eq!(contents(pair.target.path()), contents(pair.source.path()));
        }
    }

    #[test]
    fn damaged_archive_never_panics(damage in prop::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 1..8)) {
        let (source, target) = (tempdir().unwrap(), tempdir().unwrap());
        populate(source.path());
        let mut archive = export(source.path());
        damage.into_iter().for_each(|(index, byte)| *index.get_mut(&mut archive) = byte);
        let _ = archive::import(&Root::private(target.path()), &IdMap::default(), &mut &archive[..]);
    }
}

#[test]
fn archive_has_the_owners_that_containers_see() {
    let (source, target) = (tempdir().unwrap(), tempdir().unwrap());
    fs::write(source.path().join("file"), "data").unwrap();
    let (root, status) = (source.path().to_owned(), source.path().metadata().unwrap());
    let remapped = |root| crate::id_map::Ids::parse("", root);
    let ids = IdMap { users: remapped(status.uid()), groups: remapped(status.gid()) };
    let ((mut writer, mut reader), own) = (stream(), ids.clone());
    block_on(pipe::run(None, Some(&mut writer), move |pipe| {
        archive::export(&Root::private(&root), &own, pipe)
    }))
    .unwrap();
    let archive: Vec<u8> = std::iter::from_fn(|| reader.0.try_recv().ok()).flatten().collect();
    for entry in tar::Archive::new(&archive[..]).entries().unwrap() {
        assert_eq!(entry.unwrap().header().uid().unwrap(), 0);
    }
    archive::import(&Root::private(target.path()), &ids, &mut &archive[..]).unwrap();
    assert_eq!(target.path().join("file").metadata().unwrap().uid(), status.uid());
}
