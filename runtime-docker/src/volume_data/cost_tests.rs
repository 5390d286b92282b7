//! Tests that rounds read and send only the changes, and still miss none.

use std::fs::{self, File};
use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use proptest::prelude::*;
use proptest::test_runner::TestRunner;
use rustix::fs::{FallocateFlags, fallocate};
use shoal_model::NodeId;
use shoal_model::version::ShoalVersion;
use tempfile::{TempDir, tempdir};

use super::digest::{BLOCK_BYTES, ContentHasher, Digest, VolumeHasher, block_fingerprint};
use super::entry::Kind;
use super::index_cache::IndexCache;
use super::pass::TIME_GRANULARITY;
use super::round_tests::{Application, Nodes};
use super::snapshot::Subvolume;
use super::tests::{mutate, populate};
use super::walk::{Found, walk};
use crate::id_map::IdMap;
use crate::volume_data::Root;

const MIB: usize = 1 << 20;
const PAGE: usize = 8 << 10;

fn sh(dir: &Path, script: &str) {
    let output = Command::new("sh").args(["-ec", script]).current_dir(dir).output().unwrap();
    assert!(output.status.success(), "{script}: {}", String::from_utf8_lossy(&output.stderr));
}

/// A file system on a loop device.
struct Disk {
    dir: TempDir,
    mount: PathBuf,
}

impl Disk {
    fn new(kind: &str, options: &str, name: &str) -> Self {
        let dir = tempdir().unwrap();
        sh(dir.path(), &format!("truncate -s 512M image; mkfs.{kind} -q image"));
        sh(dir.path(), &format!("mkdir {name}; mount -o loop,{options} image {name}"));
        Self { mount: dir.path().join(name), dir }
    }

    fn xfs() -> Self {
        Self::new("xfs", "defaults", "volumes")
    }

    fn with_snapshots() -> Self {
        Self::new("btrfs", "defaults", "volumes")
    }

    /// Returns one for each way in which extents are compared.
    fn all() -> [Self; 4] {
        let compressed = Self::new("btrfs", "compress", "volumes");
        [Self::xfs(), Self::with_snapshots(), compressed, Self::new("btrfs", "defaults", "root")]
    }

    fn nodes(&self) -> Nodes {
        sh(&self.mount, "rm -rf data wal");
        Nodes::with_volumes(&self.mount)
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("--lazy").arg(&self.mount).status();
    }
}

/// Computes a digest by reading everything, including the holes.
pub(super) fn digest_of(root: &Path) -> Digest {
    let mut digest = VolumeHasher::default();
    let visit = |found: &Found<'_>| {
        digest.add_entry(&found.entry);
        if matches!(found.entry.kind, Kind::File { .. }) {
            let mut content = ContentHasher::default();
            let mut bytes = Vec::new();
            found.open()?.read_to_end(&mut bytes)?;
            for (number, block) in bytes.chunks(BLOCK_BYTES).enumerate() {
                content.add_block(block_fingerprint((number * BLOCK_BYTES) as u64, block));
            }
            digest.add_content(content.finish());
        }
        Ok(())
    };
    walk(&Root::private(root), &IdMap::default(), visit).unwrap();
    digest.finish()
}

fn stored_digest(nodes: &Nodes) -> Digest {
    nodes.replica("data").recover().unwrap().unwrap().summary.digest.unwrap()
}

/// Runs a round, and requires that the replicas and the digest match the source.
fn copy_with(nodes: &mut Nodes, application: Application) {
    nodes.round_with(application, usize::MAX).unwrap();
    assert_eq!(nodes.promotable(), nodes.sources());
    assert_eq!(stored_digest(nodes), digest_of(&nodes.replica("data").data_path()));
}

fn copy(nodes: &mut Nodes) {
    copy_with(nodes, Application::default());
}

fn writing_last(write: impl FnOnce() + Send + 'static) -> Application {
    Application { last_write: Some(Box::new(write)), ..Application::default() }
}

/// Lets the change times become old enough to be relied on.
fn settle() {
    std::thread::sleep(TIME_GRANULARITY.mul_f32(1.1));
}

fn open(path: &Path) -> File {
    File::options().read(true).write(true).open(path).unwrap()
}

#[derive(Debug, Clone)]
struct Edit {
    operation: u8,
    is_second_file: bool,
    offset: u64,
    length: u64,
    byte: u8,
}

impl Edit {
    fn any() -> impl Strategy<Value = Self> {
        let number = |most: u64| prop_oneof![1..most, (1..most / 4096).prop_map(|pages| pages * 4096)];
        (0..12u8, any::<bool>(), number(2 << 20), number(100_000), 0..4u8).prop_map(
            |(operation, is_second_file, offset, length, byte)| Self {
                operation,
                is_second_file,
                offset,
                length,
                byte,
            },
        )
    }

    fn apply(&self, root: &Path) -> io::Result<()> {
        let Self { operation, is_second_file, offset, length, byte } = *self;
        let names = if is_second_file { ["z", "m"] } else { ["m", "z"] };
        let [file, other] = names.map(|name| open(&root.join(name)));
        let size = file.metadata()?.len();

        match operation {
            0..3 => file.write_all_at(&vec![byte; length as usize], offset),
            3 => file.set_len(MIB as u64 + offset / 2),
            4 => file.set_len(offset).and_then(|()| file.set_len(size)),
            5 => {
                Ok(fallocate(&file, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, offset, length)?)
            }
            6 => Ok(fallocate(&file, FallocateFlags::empty(), offset, 8 * length)?),
            7 => Ok(fallocate(&file, FallocateFlags::ZERO_RANGE, offset, length)?),
            8 => {
                let [mut from, mut to] = [length, offset].map(|it| it.next_multiple_of(4096));
                rustix::fs::copy_file_range(&other, Some(&mut from), &file, Some(&mut to), 16 * PAGE)?;
                Ok(())
            }
            9 => file.sync_all(),
            _ => mutate(root, ((offset % 8) as u8, (length % 6) as usize, byte.into(), length)),
        }
    }
}

/// Makes random changes before each round, and just before its pause.
fn check_random_rounds(nodes: impl Fn() -> Nodes) {
    let edits = || prop::collection::vec(Edit::any(), 0..8);
    let rounds = prop::collection::vec((edits(), edits(), 0..10u8), 6);
    let cases = ProptestConfig::default().cases.div_ceil(64);

    let checked =
        TestRunner::new(ProptestConfig { max_shrink_iters: 0, ..ProptestConfig::with_cases(cases) }).run(
            &rounds,
            |rounds| {
                let mut nodes = nodes();
                sh(&nodes.source("data"), "seq 250000 >m; seq 7 250000 >z");
                copy(&mut nodes);

                for (early, late, event) in rounds {
                    let root = nodes.source("data");
                    // Changes that the file system does not support are ignored.
                    let apply = move |edits: Vec<Edit>| edits.iter().for_each(|edit| drop(edit.apply(&root)));
                    apply(early);
                    match event {
                        0 => nodes.indexes = Default::default(),
                        1 => drop(nodes.round_with(Application::default(), 600)),
                        _ => {}
                    }
                    copy_with(&mut nodes, writing_last(move || apply(late)));
                }
                Ok(())
            },
        );
    checked.unwrap();
}

#[test]
fn replica_and_digest_match_the_source_after_any_changes() {
    check_random_rounds(Nodes::new);
}

#[test]
fn unchanged_entries_are_sent_only_to_an_old_target() {
    let mut nodes = Nodes::new();
    let root = nodes.source("data");
    populate(&root);
    sh(&root, "mkdir 300.d; touch $(seq 100 599) 300.d/a 300.d/b");
    settle();
    copy(&mut nodes);

    sh(&root, "rm -r 100 200 300.d 599; echo >400; echo >450.new");
    copy(&mut nodes);
    assert!(nodes.sent < 15_000, "{}", nodes.sent);

    nodes.receiver = ShoalVersion::BASE;
    copy(&mut nodes);
    assert!(nodes.sent > 500 * 80, "{}", nodes.sent);
}

#[test]
fn damaged_content_differs_from_the_digest_and_is_repaired() {
    let mut nodes = Nodes::new();
    copy(&mut nodes);

    let replica = nodes.replica("data");
    let file = open(&replica.data_path().join("table"));
    let modified = file.metadata().unwrap().modified().unwrap();
    file.write_all_at(b"x", 70_000).unwrap();
    file.set_modified(modified).unwrap();
    assert_ne!(digest_of(&replica.data_path()), stored_digest(&nodes));

    replica.discard_point().unwrap();
    copy(&mut nodes);
}

#[test]
#[ignore = "needs root, xfsprogs and btrfs-progs"]
fn extents_show_any_changes() {
    for disk in Disk::all().into_iter().chain([Disk::new("btrfs", "nodatacow", "volumes")]) {
        check_random_rounds(|| disk.nodes());
    }
}

#[test]
#[ignore = "needs root, xfsprogs and btrfs-progs"]
fn one_percent_of_scattered_pages_costs_at_most_five_percent() {
    const SIZE: usize = 48 * MIB;
    for (number, disk) in Disk::all().iter().enumerate() {
        let mut nodes = disk.nodes();
        let path = nodes.source("data").join("table");
        fs::write(&path, vec![7; SIZE]).unwrap();
        nodes.round().unwrap();

        for round in 0..2 {
            let file = open(&path);
            for offset in (7 * round * PAGE..SIZE).step_by(100 * PAGE) {
                file.write_all_at(&[1; PAGE], offset as u64).unwrap();
            }
            copy_with(&mut nodes, writing_last(move || file.write_all_at(&[round as u8], 5).unwrap()));
            assert!(
                nodes.read.max(nodes.sent) < SIZE / 20,
                "disk {number}: {} and {}",
                nodes.read,
                nodes.sent
            );
        }
    }
}

#[test]
#[ignore = "needs root, xfsprogs and btrfs-progs"]
fn data_in_reused_disk_blocks_is_copied() {
    for disk in Disk::all() {
        let mut nodes = disk.nodes();
        for _ in 0..4 {
            sh(&nodes.source("data"), ": >table; sync -f .; head -c 2M /dev/urandom >table; sync -f .");
            copy(&mut nodes);
        }
    }
}

#[test]
#[ignore = "needs root, xfsprogs and btrfs-progs"]
fn repeated_write_to_a_mapped_page_is_copied() {
    for disk in [Disk::xfs(), Disk::with_snapshots()] {
        let mut nodes = disk.nodes();
        let path = nodes.source("data").join("table");
        fs::write(&path, vec![7; 2 * MIB]).unwrap();

        let script = "import mmap\nfile = open('table', 'r+b'); pages = mmap.mmap(file.fileno(), 0)\n\
                      for _ in open(0): pages[0] += 1; print(flush=True)";
        let mut command = Command::new("python3");
        command.args(["-c", script]).current_dir(nodes.source("data"));
        let mut writer = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let mut replies = BufReader::new(writer.stdout.take().unwrap()).lines();

        for _ in 0..3 {
            writeln!(writer.stdin.as_ref().unwrap()).unwrap();
            replies.next().unwrap().unwrap();
            settle();
            copy(&mut nodes);
        }
        assert!(writer.wait().unwrap().success());
    }
}

#[test]
#[ignore = "needs root and btrfs-progs"]
fn snapshot_has_all_volumes_as_of_the_pause_and_leaves_nothing_behind() {
    let disk = Disk::with_snapshots();
    let mut nodes = disk.nodes();
    let subvolume = Subvolume::of(&Root::private(nodes.source("data"))).unwrap();
    std::mem::forget(subvolume.snapshot(None).unwrap());
    subvolume.delete_leftovers();

    let files = ["data", "wal"].map(|name| nodes.source(name).join("row")).to_vec();
    nodes.round_with(Application { files, ..Application::default() }, usize::MAX).unwrap();
    for name in ["data", "wal"] {
        assert_eq!(fs::read_to_string(nodes.replica(name).data_path().join("row")).unwrap(), "paused");
    }

    let late = Application { exceeds_limit: true, ..Application::default() };
    let attempts = Arc::clone(&late.pauses);
    nodes.round_with(late, usize::MAX).unwrap_err();
    assert_eq!(attempts.load(Ordering::Relaxed), 2, "expected a snapshot, and then reflinks");
    assert_eq!(fs::read_dir(&disk.mount).unwrap().count(), 2);

    settle();
    copy(&mut nodes);
    let idle = Application::default();
    let pauses = Arc::clone(&idle.pauses);
    copy_with(&mut nodes, idle);
    assert_eq!(pauses.load(Ordering::Relaxed), 0);
}

#[test]
#[ignore = "needs root and btrfs-progs"]
fn nested_subvolumes_and_mounts_are_copied() {
    for nest in ["btrfs subvolume create inner", "mkdir inner ../other; mount --bind ../other inner"] {
        let disk = Disk::with_snapshots();
        let mut nodes = disk.nodes();
        sh(&nodes.source("data"), &format!("{nest}; seq 250000 >inner/rows"));
        settle();
        copy(&mut nodes);

        // Only the other volume is read from a snapshot.
        for name in ["data", "wal"] {
            sh(&nodes.source(name), "echo >>table");
            settle();
            copy(&mut nodes);
        }
    }
}

#[test]
#[ignore = "needs root and xfsprogs"]
fn space_is_released_when_the_disk_fills_or_the_volume_is_removed() {
    let fill = "fallocate -l $(($(df -m --output=avail volumes | tail -1) - 20))M volumes/filler";
    for cause in [fill, "rm -r volumes/data"] {
        let disk = Disk::xfs();
        let mut nodes = disk.nodes();
        fs::write(nodes.source("data").join("table"), vec![7; 2 * MIB]).unwrap();
        copy(&mut nodes);

        let cache = parking_lot::Mutex::<IndexCache>::default();
        cache.lock().insert(
            "data".into(),
            NodeId::from_u128(1),
            Root::private(nodes.source("data")),
            nodes.indexes[0].clone(),
        );
        let holds_space = || {
            IndexCache::release_space(&cache);
            nodes.indexes[0].iter().any(|index| index.holds_space())
        };
        assert!(holds_space());
        sh(disk.dir.path(), cause);
        assert!(!holds_space());
    }
}
