//! Tests rounds on real directories, without an engine.

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};

use proptest::prelude::*;
use shoal_model::version::ShoalVersion;
use shoal_model::{VolumeId, VolumeStamp};
use shoal_state::protection::{Consistency, Lineage, RecoveryPoint};
use shoal_state::storage::{RoundVolume, StreamError};
use tempfile::{TempDir, tempdir};

use super::capture::{Captured, Paused, Writers, send_round};
use super::digest::BLOCK_BYTES;
use super::emptied::Keeper;
use super::pipe::Pipe;
use super::record::SEGMENT_BYTES;
use super::replica::Replica;
use super::round::{Receiving, receive_round};
use super::tests::{assert_preserved, block_on, contents, populate, stream};
use super::*;

const NAMES: [&str; 2] = ["data", "wal"];
const STAMP: VolumeStamp = VolumeStamp { sequence: 5, ..VolumeStamp::new(VolumeId::from_u128(1)) };

/// An application that writes just before the pause, and again just after it.
#[derive(Default)]
pub(super) struct Application {
    /// The files that always have the same content when the application is paused.
    pub(super) files: Vec<PathBuf>,
    pub(super) exceeds_limit: bool,
    pub(super) keeps_running: bool,
    pub(super) pauses: Arc<AtomicUsize>,
    /// Runs just before the first pause.
    pub(super) last_write: Option<Box<dyn FnOnce() + Send>>,
}

impl Application {
    fn write(&self, text: &str) {
        self.files.iter().for_each(|path| fs::write(path, text).unwrap());
    }
}

impl Writers for Application {
    fn has_commands(&self) -> bool {
        false
    }

    fn run_before(&mut self, _: &mut Pipe) -> io::Result<()> {
        Ok(())
    }

    fn run_after(&mut self, _: &mut Pipe) -> io::Result<()> {
        Ok(())
    }

    fn pause(&mut self, work: &mut Paused<'_>) -> io::Result<Option<Duration>> {
        self.pauses.fetch_add(1, Ordering::Relaxed);
        if let Some(write) = self.last_write.take() {
            write();
        }
        self.write("paused");
        let result = work(self.exceeds_limit.then(std::time::Instant::now));
        self.write("resumed");
        result.map(|()| (!self.keeps_running).then_some(Duration::ZERO))
    }
}

/// Keeps the files of emptied volumes in a directory.
struct KeptDirectories(PathBuf);

impl Keeper for KeptDirectories {
    fn keep(&self, data: &Root, name: &str) -> io::Result<()> {
        fs::create_dir_all(self.0.join(name))?;
        receive::copy_tree(data, &Root::private(self.0.join(name)), || Ok(()))
    }

    fn release(&self, name: &str) {
        fs::remove_dir_all(self.0.join(name)).unwrap();
    }
}

/// Two volumes and their replicas.
pub(super) struct Nodes {
    dir: TempDir,
    volumes: PathBuf,
    pub(super) receiver: ShoalVersion,
    pub(super) indexes: [Vec<Arc<Index>>; 2],
    bases: [u64; 2],
    files: Arc<[Mutex<()>; 2]>,
    /// The bytes that the source has sent in the last round.
    pub(super) sent: usize,
    /// The bytes that it has read from files.
    pub(super) read: usize,
}

/// Passes on only the first bytes of a stream.
struct Cut<R>(R, usize);

impl<R: DataReader> DataReader for Cut<R> {
    fn read(&mut self) -> BoxFuture<'_, Result<Option<Vec<u8>>, StreamError>> {
        Box::pin(async {
            let Some(mut bytes) = (if self.1 == 0 { None } else { self.0.read().await? }) else {
                return Ok(None);
            };
            bytes.truncate(self.1);
            self.1 -= bytes.len();
            Ok(Some(bytes))
        })
    }
}

fn read_by_thread() -> usize {
    let counters = fs::read_to_string("/proc/thread-self/io").unwrap();
    counters.lines().find_map(|line| line.strip_prefix("rchar: ")).unwrap().parse().unwrap()
}

fn volume(name: &str) -> RoundVolume {
    let lineage = Lineage { id: STAMP.id, first: 0, last: 0 };
    RoundVolume {
        name: name.into(),
        stamp: VolumeStamp { sequence: 0, ..STAMP },
        lineage,
        has_point: false,
        has_files: false,
    }
}

impl Nodes {
    pub(super) fn new() -> Self {
        Self::with_volumes(Path::new("sources"))
    }

    /// A relative path is in a temporary directory.
    pub(super) fn with_volumes(volumes: &Path) -> Self {
        let dir = tempdir().unwrap();
        let nodes = Self {
            volumes: dir.path().join(volumes),
            dir,
            receiver: ShoalVersion::CURRENT,
            read: 0,
            indexes: Default::default(),
            bases: [0; 2],
            files: Arc::default(),
            sent: 0,
        };
        for name in NAMES {
            fs::create_dir_all(nodes.source(name)).unwrap();
            fs::write(nodes.source(name).join("table"), vec![7; 4 * SEGMENT_BYTES]).unwrap();
            stamp::write(&Root::private(nodes.source(name)), STAMP).unwrap();
        }
        nodes
    }

    pub(super) fn source(&self, name: &str) -> PathBuf {
        self.volumes.join(name).join("_data")
    }

    pub(super) fn replica(&self, name: &str) -> Replica {
        Replica::new(&self.dir.path().join("replicas"), name)
    }

    /// Returns the content of the committed points, as a promotion would find it.
    pub(super) fn promotable(&self) -> [Vec<(entry::Entry, u128)>; 2] {
        NAMES.map(|name| self.replica(name)).map(|replica| {
            replica.update(&replica.recover().unwrap().unwrap(), &IdMap::default()).unwrap();
            contents(&replica.data_path())
        })
    }

    pub(super) fn round(&mut self) -> io::Result<Vec<RecoveryPoint>> {
        self.round_with(Application::default(), usize::MAX)
    }

    /// Runs a round of which the target receives at most `bytes_max`.
    pub(super) fn round_with(
        &mut self,
        mut application: Application,
        bytes_max: usize,
    ) -> io::Result<Vec<RecoveryPoint>> {
        let ((mut request_tx, mut request_rx), (mut data_tx, data_rx)) = (stream(), stream());
        let captured = |(name, indexes)| Captured {
            volume: volume(name),
            root: Root::private(self.source(name)),
            labels: Labels::new(),
            indexes,
        };
        let mut volumes: Vec<_> = NAMES.into_iter().zip(self.indexes.clone()).map(captured).collect();
        let receiver = self.receiver;
        let sending = async move {
            let work = move |pipe: &mut _| {
                let before = read_by_thread();
                let result = send_round(&mut volumes, &IdMap::default(), receiver, &mut application, pipe);
                Ok((result, volumes, read_by_thread() - before))
            };
            let (result, volumes, read) =
                pipe::run(Some(&mut request_rx), Some(&mut data_tx), work).await.ok()?;
            let record = Record::Result(result.map_err(|error| io_error("read", "data", error)));
            let _ = data_tx.write(record.encode().unwrap()).await;
            Some((volumes, data_tx.1, read))
        };
        let keeper = KeptDirectories(self.dir.path().join("kept"));
        let (replicas, mut bases, files) =
            (NAMES.map(|name| self.replica(name)), self.bases, Arc::clone(&self.files));
        let work = move |pipe: &mut _| {
            let volumes = NAMES.map(volume);
            let parts = volumes.iter().zip(replicas).zip(bases.iter_mut().zip(files.iter()));
            let receiving =
                parts.map(|((volume, replica), (base, files))| Receiving::new(volume, replica, base, files));
            let points = receive_round(
                &mut receiving.collect::<io::Result<Vec<_>>>()?,
                &keeper,
                &IdMap::default(),
                pipe,
            );
            Ok((points, bases))
        };
        let receiving =
            async move { pipe::run(Some(&mut Cut(data_rx, bytes_max)), Some(&mut request_tx), work).await };
        let (sent, received) = block_on(futures_util::future::join(sending, receiving));
        if let Some((volumes, bytes, read)) = sent {
            self.read = read;
            (self.indexes, self.sent) = ([0, 1].map(|at| volumes[at].indexes.clone()), bytes);
        }
        let (points, bases) = received?;
        self.bases = bases;
        points
    }

    fn change(&self, byte: u8) {
        for name in NAMES {
            File::options()
                .write(true)
                .open(self.source(name).join("table"))
                .unwrap()
                .write_all_at(&[byte], 9)
                .unwrap();
            fs::write(self.source(name).join(format!("new-{byte}")), [byte]).unwrap();
            let _ = fs::remove_file(self.source(name).join(format!("new-{}", byte - 1)));
        }
    }

    pub(super) fn sources(&self) -> [Vec<(entry::Entry, u128)>; 2] {
        NAMES.map(|name| contents(&self.source(name)))
    }
}

#[test]
fn point_has_all_volumes_as_of_the_pause() {
    let mut nodes = Nodes::new();
    let files = NAMES.map(|name| nodes.source(name).join("row")).to_vec();
    for _ in 0..2 {
        nodes.round_with(Application { files: files.clone(), ..Default::default() }, usize::MAX).unwrap();
        for name in NAMES {
            assert_eq!(fs::read_to_string(nodes.replica(name).data_path().join("row")).unwrap(), "paused");
        }
    }
    assert!(nodes.sent < SEGMENT_BYTES);
}

#[test]
fn point_is_consistent_only_with_a_pause() {
    let mut nodes = Nodes::new();
    for (byte, keeps_running) in [(1, true), (2, false)] {
        nodes.change(byte);
        nodes.round_with(Application { keeps_running, ..Default::default() }, usize::MAX).unwrap();

        let stored = nodes.replica("wal").recover().unwrap().unwrap();
        assert_eq!(stored.point.consistency, Consistency::from(!keeps_running));
    }
}

#[test]
fn journal_preserves_links_holes_and_attributes() {
    let mut nodes = Nodes::new();
    nodes.round().unwrap();
    populate(&nodes.source("data"));
    nodes.round().unwrap();
    assert_preserved(&nodes.source("data"), &nodes.replica("data").data_path());
}

#[test]
fn idle_volume_is_not_paused_and_keeps_its_content_number() {
    let mut nodes = Nodes::new();
    std::thread::sleep(Duration::from_millis(1200));
    let (first, application) = (nodes.round().unwrap(), Application::default());
    let pauses = Arc::clone(&application.pauses);
    let second = nodes.round_with(application, usize::MAX).unwrap();
    assert_eq!((pauses.load(Ordering::Relaxed), second[0].content), (0, first[0].content));
    nodes.change(1);
    assert_ne!(nodes.round().unwrap()[0].content, first[0].content);
}

#[test]
fn round_that_exceeds_the_limit_changes_nothing_and_the_next_is_incremental() {
    let mut nodes = Nodes::new();
    nodes.round().unwrap();
    let before = nodes.sources();
    nodes.change(1);
    let error =
        nodes.round_with(Application { exceeds_limit: true, ..Default::default() }, usize::MAX).unwrap_err();
    assert!(error.to_string().contains("timed out"), "{error}");
    assert_eq!(nodes.promotable(), before);
    nodes.round().unwrap();
    assert_eq!((nodes.promotable(), nodes.sent / BLOCK_BYTES), (nodes.sources(), 2));
}

#[test]
fn emptied_volume_keeps_one_copy_and_does_not_stop_the_other() {
    let mut nodes = Nodes::new();
    nodes.round().unwrap();
    let table = nodes.source("wal").join("table");
    let before = fs::read(&table).unwrap();

    for is_first in [true, false] {
        fs::remove_file(&table).unwrap();
        fs::write(nodes.source("data").join("table"), is_first.to_string()).unwrap();
        assert_eq!(nodes.round().unwrap()[1].kept_at.is_some(), is_first);
        assert_eq!(nodes.promotable(), nodes.sources());

        fs::write(&table, "temporary").unwrap();
        assert_eq!(nodes.round().unwrap()[1].kept_at, None);
    }

    let kept = fs::read_dir(nodes.dir.path().join("kept")).unwrap();
    let kept: Vec<_> = kept.map(|it| fs::read(it.unwrap().path().join("table")).unwrap()).collect();
    assert_eq!(kept, [before]);
}

#[test]
fn group_without_any_file_keeps_its_point() {
    let mut nodes = Nodes::new();
    nodes.round().unwrap();
    let before = nodes.sources();
    for name in NAMES {
        fs::remove_file(nodes.source(name).join("table")).unwrap();
    }

    for _ in 0..2 {
        assert!(nodes.round().unwrap_err().to_string().contains("lost all its files"));
    }
    assert_eq!(nodes.promotable(), before);
}

#[test]
fn recreated_or_older_source_does_not_overwrite_the_replica() {
    type Damage = fn(&Path);
    let damages: [(Damage, &str); 2] = [
        (
            |data| stamp::write(&Root::private(data), VolumeStamp::new(VolumeId::from_u128(2))).unwrap(),
            "replaced",
        ),
        (
            |data| stamp::write(&Root::private(data), VolumeStamp { sequence: 4, ..STAMP }).unwrap(),
            "older than its replica",
        ),
    ];
    for (damage, problem) in damages {
        let mut nodes = Nodes::new();
        nodes.round().unwrap();
        let before = nodes.sources();
        fs::write(nodes.source("data").join("table"), "newer").unwrap();
        damage(&nodes.source("wal"));
        let error = nodes.round().unwrap_err().to_string();
        assert!(error.contains(problem), "{error}");
        assert_eq!(nodes.promotable(), before);
    }
}

#[test]
fn rounds_during_a_backup_are_applied_afterwards() {
    let mut nodes = Nodes::new();
    nodes.round().unwrap();
    let (before, files) = (contents(&nodes.source("data")), Arc::clone(&nodes.files));
    let reading = files[0].try_lock().unwrap();
    for byte in 1..=3 {
        nodes.change(byte);
        nodes.round().unwrap();
    }
    assert_eq!(contents(&nodes.replica("data").data_path()), before);
    drop(reading);
    assert_eq!(nodes.promotable(), nodes.sources());
}

#[test]
fn entry_that_the_target_cannot_store_is_rejected_before_the_commit() {
    let mut nodes = Nodes::new();
    nodes.round().unwrap();
    let xattrs = [(b"unknown.name".to_vec(), Vec::new())].into();
    let status = fs::metadata(nodes.source("data")).unwrap();
    let own = entry::Handle::open_trusted(&nodes.source("data")).unwrap().attributes(&status).unwrap();
    let attributes = entry::Attributes { xattrs, ..own };
    let entry = entry::Entry { path: b"new".to_vec(), kind: entry::Kind::File { size: 0 }, attributes };
    let records = [
        Record::Begin(Header::default()),
        Record::Entry(record::Change::Replaced, entry),
        Record::End(Default::default()),
    ];
    let pass = records.map(|record| record.encode().unwrap()).concat();
    let written = nodes.replica("data").write_journal(0, &IdMap::default(), &mut &pass[..]);
    assert!(written.is_err_and(|error| error.to_string().contains("unknown.name")));
}

#[test]
fn commit_that_a_crash_interrupts_applies_to_all_volumes_or_none() {
    for has_marker in [false, true] {
        let mut nodes = Nodes::new();
        nodes.round().unwrap();
        let (before, files) = (nodes.sources(), Arc::clone(&nodes.files));
        let dirs = NAMES.map(|name| nodes.replica(name).data_path().with_file_name(""));
        let old = dirs.clone().map(|dir| fs::read(dir.join("point")).unwrap());
        let _reading = [files[0].try_lock().unwrap(), files[1].try_lock().unwrap()];
        nodes.change(1);
        nodes.round().unwrap();
        let commit = nodes.replica("data").recover().unwrap().unwrap().commit;
        // With the marker, the crash has come after the first volume.
        for (dir, old) in dirs.iter().zip(old).skip(has_marker.into()) {
            fs::rename(dir.join("point"), dir.join("next")).unwrap();
            fs::write(dir.join("point"), old).unwrap();
        }
        if has_marker {
            File::create(nodes.dir.path().join("replicas/commits").join(commit)).unwrap();
        }
        assert_eq!(nodes.promotable(), if has_marker { nodes.sources() } else { before });
    }
}

#[test]
fn damaged_replica_is_noticed_and_repaired() {
    let mut nodes = Nodes::new();
    nodes.round().unwrap();
    fs::remove_file(nodes.replica("wal").data_path().join("table")).unwrap();
    assert!(nodes.round().is_err());
    assert!(nodes.replica("wal").recover().unwrap().is_none());
    nodes.round().unwrap();
    assert_eq!(nodes.promotable(), nodes.sources());
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    #[test]
    fn interrupted_round_leaves_the_previous_point(bytes_max in 0..2 * BLOCK_BYTES + 5000) {
        let mut nodes = Nodes::new();
        nodes.round().unwrap();
        let before = nodes.sources();
        nodes.change(1);
        let is_complete = nodes.round_with(Application::default(), bytes_max).is_ok();
        prop_assert_eq!(nodes.promotable(), if is_complete { nodes.sources() } else { before });
        nodes.round().unwrap();
        prop_assert_eq!(nodes.promotable(), nodes.sources());
    }
}
