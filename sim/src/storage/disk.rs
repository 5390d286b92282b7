//! A simulated disk. Writes take time, fail while the disk is full, and may be lost or torn by a
//! crash.

use parking_lot::{Mutex, MutexGuard};
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use shoal_raft::disk::{Disk, DiskFuture, FileStream, stream_of};
use tokio::time::Instant;

/// Number of bytes that the disk writes atomically.
const SECTOR: usize = 512;
/// Time after which the simulated OS flushes unsynced writes ([`Disk::lazy_write`]).
const WRITEBACK_DELAY: Duration = Duration::from_secs(5);
/// Magic bytes at the start of each log record.
const RECORD: &[u8] = b"\xF7sF1";

struct PendingWrite {
    name: String,
    offset: usize,
    bytes: Vec<u8>,
}

pub type Files = BTreeMap<String, Vec<u8>>;

/// Tracks the data that a power cut can lose but a process kill cannot. Uses a separate RNG so that
/// enabling power cuts does not change the disk's other random choices.
struct PowerCuts {
    rng: ChaCha8Rng,
    /// Files with unsynced writes, each with the time of the first such write and the previous
    /// content.
    lazy_writes: BTreeMap<String, (Instant, Option<Vec<u8>>)>,
    /// File replacements in progress, by write sequence number.
    replacing: BTreeMap<u64, (String, Vec<u8>)>,
    /// Whether a power cut lost an unsynced write, with no further unsynced write since then.
    lost: bool,
}

impl PowerCuts {
    /// Records an unsynced write to a file whose previous content was `before`.
    fn lazy_write(&mut self, name: &str, before: Option<Vec<u8>>) {
        self.lost = false;
        let is_synced = |(since, _): &(Instant, _)| since.elapsed() >= WRITEBACK_DELAY;
        if self.lazy_writes.get(name).is_none_or(is_synced) {
            self.lazy_writes.insert(name.to_owned(), (Instant::now(), before));
        }
    }

    /// Stops tracking earlier writes to a file that was replaced or removed.
    fn forget(&mut self, name: &str) {
        self.lazy_writes.remove(name);
        self.replacing.retain(|_, (other, _)| other != name);
    }

    /// Randomly selects the sectors of a torn write that reached the disk, as ranges of
    /// `write.bytes`.
    fn arrived(&mut self, write: &PendingWrite) -> Vec<std::ops::Range<usize>> {
        let (begin, end) = (write.offset, write.offset + write.bytes.len());
        let sectors = begin / SECTOR..end.div_ceil(SECTOR);
        let within =
            |sector: usize| (sector * SECTOR).max(begin) - begin..((sector + 1) * SECTOR).min(end) - begin;
        sectors.filter(|_| self.rng.random_bool(0.5)).map(within).collect()
    }
}

struct DiskState {
    files: Files,
    /// Incremented on every file change.
    version: u64,
    /// Incremented whenever the disk is wiped or a bit is flipped.
    damage_count: u64,
    /// Name of the file with a flipped bit. Cleared by `SimDisk::take_corrupted`.
    corrupted: Option<String>,
    /// In-place writes in progress, by sequence number.
    in_progress: BTreeMap<u64, PendingWrite>,
    number: u64,
    /// Incremented on each crash or wipe. Writes started in an earlier epoch fail.
    epoch: u64,
    full: bool,
    sync: (Duration, Duration),
    /// Extra latency of each durable write, or its upper bound if `uneven` is set.
    stall: Duration,
    uneven: bool,
    rng: ChaCha8Rng,
    /// The parent disk, if this is a directory on another disk. The parent determines latency and
    /// free space.
    machine: Option<SimDisk>,
    power_cuts: Option<PowerCuts>,
    /// Number of unsynced writes lost so far.
    unsynced_lost: u64,
}

impl DiskState {
    /// Samples the latency of a durable write. Fails if the disk is full.
    fn durable(&mut self) -> io::Result<Duration> {
        if let Some(machine) = &self.machine {
            return machine.durable();
        }
        if self.full {
            return Err(io::ErrorKind::StorageFull.into());
        }
        let (least, most) = self.sync;
        let took = self.rng.random_range(least..=most);
        Ok(took + if self.uneven { self.rng.random_range(Duration::ZERO..=self.stall) } else { self.stall })
    }

    fn put(&mut self, name: &str, offset: usize, bytes: &[u8]) {
        self.version += 1;
        if let Some(file) = self.files.get_mut(name) {
            let end = offset + bytes.len();
            file.resize(file.len().max(end), 0);
            file[offset..end].copy_from_slice(bytes);
        }
    }

    /// Applies a completed write, preceded by all earlier pending writes to the same file.
    fn complete_write(&mut self, number: u64, write: &PendingWrite) {
        let mut before: Vec<PendingWrite> = Vec::new();
        for (_, other) in self.in_progress.range_mut(..number).filter(|(_, other)| other.name == write.name) {
            let (name, bytes) = (other.name.clone(), std::mem::take(&mut other.bytes));
            before.push(PendingWrite { name, offset: other.offset, bytes });
        }
        for write in before.iter().chain([write]).filter(|write| !write.bytes.is_empty()) {
            self.put(&write.name, write.offset, &write.bytes);
        }
    }

    /// Simulates a power cut. Each unsynced or partly replaced file randomly ends up with its old
    /// or new content.
    fn drop_unsynced(&mut self) {
        let Some(cuts) = &mut self.power_cuts else { return };
        let (lazy_writes, replacing) =
            (std::mem::take(&mut cuts.lazy_writes), std::mem::take(&mut cuts.replacing));
        let lost: Vec<_> = lazy_writes.into_iter().filter(|_| cuts.rng.random_bool(0.5)).collect();
        cuts.lost |= !lost.is_empty();
        let arrived: Vec<_> = replacing.into_values().filter(|_| cuts.rng.random_bool(0.5)).collect();
        for (name, (_, before)) in lost {
            self.version += 1;
            self.unsynced_lost += 1;
            match before {
                Some(before) => self.files.insert(name, before),
                None => self.files.remove(&name),
            };
        }
        self.version += u64::from(!arrived.is_empty());
        self.files.extend(arrived);
    }
}

/// A simulated directory of files. Clones share the same state, which survives node crashes.
#[derive(Clone)]
pub struct SimDisk(Arc<Mutex<DiskState>>);

fn not_found() -> io::Error {
    io::ErrorKind::NotFound.into()
}

fn done<T: Send + 'static>(result: io::Result<T>) -> DiskFuture<T> {
    Box::pin(async move { result })
}

async fn wait(time: Duration) {
    // A sleep of zero would still yield to other tasks.
    if !time.is_zero() {
        tokio::time::sleep(time).await;
    }
}

impl SimDisk {
    /// Creates an empty disk. `sync` is the minimum and maximum latency of a durable write.
    #[must_use]
    pub fn new(seed: u64, sync: (Duration, Duration)) -> Self {
        let inner = DiskState {
            files: BTreeMap::new(),
            version: 0,
            damage_count: 0,
            corrupted: None,
            in_progress: BTreeMap::new(),
            number: 0,
            epoch: 0,
            full: false,
            sync,
            stall: Duration::ZERO,
            uneven: false,
            rng: ChaCha8Rng::seed_from_u64(seed),
            machine: None,
            power_cuts: None,
            unsynced_lost: 0,
        };
        Self(Arc::new(Mutex::new(inner)))
    }

    /// Creates a disk with no latency or faults.
    #[must_use]
    pub fn instant() -> Self {
        Self::new(0, Default::default())
    }

    /// Creates a separate directory that shares this disk's latency and free space.
    /// [`SimDisk::crash`] must be called separately on the disk and on the directory.
    #[must_use]
    pub fn dir(&self, seed: u64) -> Self {
        let dir = Self::new(seed, Default::default());
        dir.lock().machine = Some(self.clone());
        dir
    }

    /// Makes future crashes behave like power cuts: recent unsynced writes may be lost, in-flight
    /// writes may be torn at sector boundaries, and in-flight replacements may take effect.
    pub fn set_power_cuts(&self, seed: u64) {
        let rng = ChaCha8Rng::seed_from_u64(seed ^ 0xdead);
        self.lock().power_cuts =
            Some(PowerCuts { rng, lazy_writes: BTreeMap::new(), replacing: BTreeMap::new(), lost: false });
    }

    /// Makes all unsynced writes durable.
    pub fn sync_unsynced(&self) {
        if let Some(cuts) = &mut self.lock().power_cuts {
            cuts.lazy_writes.clear();
        }
    }

    /// Returns the number of unsynced writes lost so far.
    #[must_use]
    pub fn unsynced_lost(&self) -> u64 {
        self.lock().unsynced_lost
    }

    fn lock(&self) -> MutexGuard<'_, DiskState> {
        self.0.lock()
    }

    /// Calls `inspect` on the files if they have changed since version `seen`. Returns the new
    /// version and the result.
    pub fn inspect_at<T>(&self, seen: u64, inspect: impl FnOnce(&Files) -> T) -> Option<(u64, T)> {
        let inner = self.lock();
        (inner.version != seen).then(|| (inner.version, inspect(&inner.files)))
    }

    #[must_use]
    pub fn copy(&self) -> Files {
        self.lock().files.clone()
    }

    /// Returns how many times the disk was wiped or had a bit flipped.
    #[must_use]
    pub fn damage_count(&self) -> u64 {
        self.lock().damage_count
    }

    /// Returns the name of the file corrupted since the last call, if any.
    #[must_use]
    pub fn take_corrupted(&self) -> Option<String> {
        self.lock().corrupted.take()
    }

    /// Sets whether the disk is full, which makes writes fail.
    pub fn set_full(&self, full: bool) {
        self.lock().full = full;
    }

    #[must_use]
    pub fn is_full(&self) -> bool {
        self.lock().full
    }

    /// Corrupts a record in the middle of the newest log segment. Returns the original file for
    /// [`SimDisk::restore`].
    #[must_use]
    pub fn damage(&self) -> Option<(String, Vec<u8>)> {
        let mut inner = self.lock();
        let (name, file) = inner.files.iter_mut().rfind(|(name, _)| name.starts_with("log-"))?;
        let records: Vec<usize> = file
            .windows(RECORD.len())
            .enumerate()
            .filter(|(_, at)| *at == RECORD)
            .map(|(at, _)| at)
            .collect();
        // Use the second record: the first record is the segment header, and damage to the last
        // record could be mistaken for a torn write.
        let (second, third) = (*records.get(1)?, *records.get(2)?);
        let before = file.clone();
        file[second.midpoint(third)] ^= 1;
        Some((name.clone(), before))
    }

    /// Replaces all files with an earlier [`Self::copy`], as the snapshot of a virtual machine
    /// does.
    pub fn revert(&self, files: Files) {
        self.wipe();
        self.lock().files = files;
    }

    pub fn restore(&self, (name, bytes): (String, Vec<u8>)) {
        self.lock().files.insert(name, bytes);
    }

    /// Adds a fixed delay to each durable write.
    pub fn set_stall(&self, stall: Duration) {
        let mut inner = self.lock();
        (inner.stall, inner.uneven) = (stall, false);
    }

    /// Adds a random delay of up to `most` to each durable write.
    pub fn set_jitter(&self, most: Duration) {
        let mut inner = self.lock();
        (inner.stall, inner.uneven) = (most, true);
    }

    /// Simulates a crash. Each in-flight write is lost, partially applied or fully applied.
    pub fn crash(&self) {
        let mut inner = self.lock();
        inner.epoch += 1;
        inner.drop_unsynced();
        for (_, write) in std::mem::take(&mut inner.in_progress) {
            let torn = |cuts: &mut PowerCuts| cuts.rng.random_bool(0.3).then(|| cuts.arrived(&write));
            if let Some(sectors) = inner.power_cuts.as_mut().and_then(torn) {
                for sector in sectors {
                    inner.put(&write.name, write.offset + sector.start, &write.bytes[sector]);
                }
                continue;
            }
            let arrived = match inner.rng.random_range(0..3) {
                0 => 0,
                1 => inner.rng.random_range(0..=write.bytes.len()),
                _ => write.bytes.len(),
            };
            inner.put(&write.name, write.offset, &write.bytes[..arrived]);
        }
    }

    pub fn wipe(&self) {
        let mut inner = self.lock();
        inner.epoch += 1;
        inner.version += 1;
        inner.damage_count += 1;
        inner.in_progress.clear();
        inner.files.clear();
        if let Some(cuts) = &mut inner.power_cuts {
            cuts.lazy_writes.clear();
            cuts.replacing.clear();
        }
    }

    /// Flips the bit selected by `which` and returns a description of the damage. Returns `None` if
    /// the disk is empty. Also returns `None` if a power cut lost the last unsynced write, because
    /// the Raft log needs that write to detect corruption at its tail.
    pub fn corrupt(&self, which: u64) -> Option<String> {
        let mut inner = self.lock();
        let inner = &mut *inner;
        if inner.power_cuts.as_ref().is_some_and(|cuts| cuts.lost) {
            return None;
        }
        let total: usize = inner.files.values().map(Vec::len).sum();
        let mut bit =
            usize::try_from(which % (u64::try_from(total * 8).ok().filter(|bits| *bits > 0)?)).ok()?;
        for (name, file) in &mut inner.files {
            if bit < file.len() * 8 {
                file[bit / 8] ^= 1 << (bit % 8);
                inner.version += 1;
                inner.damage_count += 1;
                inner.corrupted = Some(name.clone());
                return Some(format!("bit {} of byte {} of {name} flips", bit % 8, bit / 8));
            }
            bit -= file.len() * 8;
        }
        None
    }

    /// Samples the latency of a durable write.
    ///
    /// # Errors
    /// Returns an error if the disk is full.
    pub fn durable(&self) -> io::Result<Duration> {
        self.lock().durable()
    }

    /// Replaces a file after the time of `syncs` durable writes.
    fn replace_after(&self, syncs: u32, name: String, bytes: Vec<u8>) -> DiskFuture<()> {
        let disk = self.clone();
        Box::pin(async move {
            let (epoch, takes) = {
                let mut inner = disk.lock();
                let takes = (0..syncs).map(|_| inner.durable()).sum::<io::Result<Duration>>()?;
                inner.number += 1;
                let number = inner.number;
                if let Some(cuts) = &mut inner.power_cuts {
                    cuts.forget(&name);
                    cuts.replacing.insert(number, (name.clone(), bytes.clone()));
                }
                (inner.epoch, takes)
            };
            wait(takes).await;
            let mut inner = disk.lock();
            if inner.epoch != epoch {
                return Err(io::Error::other("the machine went down"));
            }
            if let Some(cuts) = &mut inner.power_cuts {
                cuts.forget(&name);
            }
            inner.version += 1;
            inner.files.insert(name, bytes);
            Ok(())
        })
    }
}

impl Disk for SimDisk {
    fn list(&self) -> DiskFuture<Vec<String>> {
        done(Ok(self.lock().files.keys().cloned().collect()))
    }

    fn read(&self, name: &str) -> DiskFuture<Vec<u8>> {
        done(self.lock().files.get(name).cloned().ok_or_else(not_found))
    }

    fn read_at(&self, name: &str, offset: u64, len: usize) -> DiskFuture<Vec<u8>> {
        let inner = self.lock();
        let range = usize::try_from(offset).ok().and_then(|at| Some(at..at.checked_add(len)?));
        let found = range.and_then(|range| inner.files.get(name)?.get(range).map(<[u8]>::to_vec));
        done(found.ok_or_else(not_found))
    }

    fn stream(&self, name: &str) -> DiskFuture<FileStream> {
        done(self.lock().files.get(name).cloned().map(stream_of).ok_or_else(not_found))
    }

    fn write(&self, name: &str, offset: u64, bytes: Vec<u8>) -> DiskFuture<()> {
        let disk = self.clone();
        let name = name.to_owned();
        // As on the real disk, writes start in the order in which they are awaited.
        Box::pin(async move {
            let Ok(offset) = usize::try_from(offset) else { return Err(io::ErrorKind::FileTooLarge.into()) };
            let (number, epoch, takes) = {
                let mut inner = disk.lock();
                if !inner.files.contains_key(&name) {
                    return Err(not_found());
                }
                let takes = inner.durable()?;
                inner.number += 1;
                let number = inner.number;
                inner.in_progress.insert(number, PendingWrite { name, offset, bytes });
                (number, inner.epoch, takes)
            };
            wait(takes).await;
            let mut inner = disk.lock();
            match inner.in_progress.remove(&number) {
                Some(write) if inner.epoch == epoch => {
                    inner.complete_write(number, &write);
                    Ok(())
                }
                _ => Err(io::Error::other("the machine went down")),
            }
        })
    }

    fn replace(&self, name: &str, bytes: Vec<u8>) -> DiskFuture<()> {
        // One sync for the file and one for its directory.
        self.replace_after(2, name.to_owned(), bytes)
    }

    fn append(&self, name: &str, bytes: Vec<u8>) -> DiskFuture<()> {
        let (disk, name) = (self.clone(), name.to_owned());
        Box::pin(async move {
            let (epoch, takes) = {
                let mut inner = disk.lock();
                (inner.epoch, inner.durable()?)
            };
            wait(takes).await;
            let mut inner = disk.lock();
            if inner.epoch != epoch {
                return Err(io::Error::other("the machine went down"));
            }
            inner.version += 1;
            inner.files.entry(name).or_default().extend(bytes);
            Ok(())
        })
    }

    fn rename(&self, from: &str, to: &str) -> DiskFuture<()> {
        let (disk, from, to) = (self.clone(), from.to_owned(), to.to_owned());
        Box::pin(async move {
            let bytes = disk.read(&from).await?;
            // Only the directory is synced.
            disk.replace_after(1, to, bytes).await?;
            disk.remove(&from).await
        })
    }

    fn lazy_write(&self, name: &str, bytes: Vec<u8>) {
        let mut inner = self.lock();
        if !inner.full {
            inner.version += 1;
            let before = inner.files.insert(name.to_owned(), bytes);
            if let Some(cuts) = &mut inner.power_cuts {
                cuts.lazy_write(name, before);
            }
        }
    }

    fn remove(&self, name: &str) -> DiskFuture<()> {
        let disk = self.clone();
        let name = name.to_owned();
        Box::pin(async move {
            let mut inner = disk.lock();
            inner.version += 1;
            inner.files.remove(&name);
            if let Some(cuts) = &mut inner.power_cuts {
                cuts.forget(&name);
            }
            Ok(())
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn disk() -> SimDisk {
        SimDisk::new(1, (Duration::from_micros(100), Duration::from_millis(2)))
    }

    #[tokio::test(start_paused = true)]
    async fn completed_writes_survive_crash() {
        let disk = disk();
        disk.replace("log", vec![0; 4]).await.unwrap();
        disk.write("log", 2, vec![7; 4]).await.unwrap();
        disk.crash();
        assert_eq!(disk.read("log").await.unwrap(), [0, 0, 7, 7, 7, 7]);
        assert_eq!(disk.read_at("log", 1, 2).await.unwrap(), [0, 7]);
        assert!(disk.read_at("log", 5, 2).await.is_err());
    }

    #[tokio::test(start_paused = true)]
    async fn write_interrupted_by_a_crash_fails_and_leaves_a_prefix() {
        for seed in 0..20 {
            let disk = SimDisk::new(seed, (Duration::from_millis(5), Duration::from_millis(5)));
            disk.replace("log", Vec::new()).await.unwrap();
            let writing = tokio::spawn(disk.write("log", 0, vec![7; 100]));
            tokio::time::sleep(Duration::from_millis(1)).await;
            disk.crash();
            assert!(writing.await.unwrap().is_err());
            let arrived = disk.read("log").await.unwrap();
            assert!(arrived.len() <= 100 && arrived.iter().all(|byte| *byte == 7), "{arrived:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn power_cut_leaves_old_or_new_content() {
        let (mut lazy_writes, mut files, mut holes) = (BTreeMap::new(), BTreeMap::new(), 0);
        for seed in 0..100 {
            let millis = Duration::from_millis(5);
            let disk = SimDisk::new(seed, (millis, millis));
            disk.set_power_cuts(seed);
            disk.replace("log", Vec::new()).await.unwrap();
            disk.lazy_write("noted", vec![1]);
            tokio::time::sleep(WRITEBACK_DELAY).await;
            disk.lazy_write("noted", vec![2]);
            disk.lazy_write("noted", vec![3]);
            disk.replace("key", vec![1]).await.unwrap();
            let writing = tokio::spawn(disk.write("log", 100, vec![7; 4 * SECTOR]));
            let replacing = tokio::spawn(disk.replace("key", vec![2]));
            tokio::time::sleep(Duration::from_millis(1)).await;
            disk.crash();
            assert!(writing.await.unwrap().is_err() && replacing.await.unwrap().is_err());
            *lazy_writes.entry(disk.read("noted").await.unwrap()).or_insert(0) += 1;
            *files.entry(disk.read("key").await.unwrap()).or_insert(0) += 1;
            let log = disk.read("log").await.unwrap();
            let first = log.iter().position(|byte| *byte == 7).unwrap_or(log.len());
            holes += u32::from(first > 100 && first < log.len() || log[first..].contains(&0));
        }
        // The first write to `noted` was flushed before the crash, and each file holds content that
        // was actually written.
        assert_eq!(lazy_writes.keys().cloned().collect::<Vec<_>>(), [vec![1], vec![3]], "{lazy_writes:?}");
        assert_eq!(files.keys().cloned().collect::<Vec<_>>(), [vec![1], vec![2]], "{files:?}");
        assert!(holes > 5, "expected more than 5 torn writes with holes, got {holes}");
    }

    #[tokio::test(start_paused = true)]
    async fn directory_shares_latency_and_space_with_its_disk_but_has_its_own_files() {
        let disk = disk();
        let dir = disk.dir(2);
        disk.set_stall(Duration::from_secs(1));
        let started = Instant::now();
        dir.replace("key", vec![1]).await.unwrap();
        assert!(started.elapsed() >= Duration::from_secs(2));
        assert!(disk.read("key").await.is_err());
        disk.set_full(true);
        assert_eq!(dir.replace("key", vec![2]).await.unwrap_err().kind(), io::ErrorKind::StorageFull);
        assert_eq!(dir.read("key").await.unwrap(), [1]);
    }

    #[tokio::test(start_paused = true)]
    async fn full_disk_returns_a_storage_full_error() {
        let disk = disk();
        disk.replace("log", Vec::new()).await.unwrap();
        disk.set_full(true);
        assert_eq!(disk.write("log", 0, vec![1]).await.unwrap_err().kind(), io::ErrorKind::StorageFull);
        disk.set_full(false);
        disk.write("log", 0, vec![1]).await.unwrap();
    }
}
