//! Measures the peak memory of snapshots and backups relative to the state. The allocator counts
//! for the whole process, so this file has only one test. `--nocapture` prints the results.

use std::alloc::{GlobalAlloc, Layout, System};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use shoal_model::{
    Content, ContentId, ContentKind, ContentSpec, Meta, NodeId, Secret, ServiceId, Slot, Task, TaskId,
    Timestamp,
};
use shoal_raft::backup::{Backup, install};
use shoal_raft::disk::{Disk as _, FileDisk};
use shoal_raft::{MemoryNetwork, RaftConfig, RaftHandle};
use shoal_state::backup::BackupKey;
use shoal_state::store::{Command, State, Write};

static LIVE: AtomicUsize = AtomicUsize::new(0);
static PEAK: AtomicUsize = AtomicUsize::new(0);

struct CountingAllocator;

// SAFETY: all calls are forwarded to the system allocator, and the counters do not allocate.
unsafe impl GlobalAlloc for CountingAllocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        PEAK.fetch_max(LIVE.fetch_add(layout.size(), Relaxed) + layout.size(), Relaxed);
        // SAFETY: the caller upholds the contract of `GlobalAlloc::alloc`.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, at: *mut u8, layout: Layout) {
        LIVE.fetch_sub(layout.size(), Relaxed);
        // SAFETY: the caller upholds the contract of `GlobalAlloc::dealloc`.
        unsafe { System.dealloc(at, layout) }
    }
}

#[global_allocator]
static ALLOCATOR: CountingAllocator = CountingAllocator;

const KEY: BackupKey = BackupKey([7; 32]);

/// Returns a state of about 50 MB, with both large and small objects.
fn large_state() -> anyhow::Result<State> {
    let configs = (0..40).map(|n| {
        let spec = ContentSpec {
            kind: ContentKind::Config,
            name: format!("config-{n}"),
            // Unoptimized builds encode text much faster than bytes.
            labels: [("text".into(), "x".repeat(1_000_000))].into(),
            is_template: false,
            data: Secret(vec![1]),
        };
        Write::ContentCreate(Box::new(Content { meta: Meta::default(), id: ContentId::from_u128(n), spec }))
    });
    let spec = Arc::default();
    let tasks = (0..20_000).map(|n| {
        let (id, service) = (TaskId::from_u128(n), ServiceId::from_u128(1));
        Write::TaskCreate(Task::new(id, service, "web", Slot::Replica(1), Arc::clone(&spec)).into())
    });
    let mut state = State::default();
    state.apply(1, 1, Command { writes: configs.chain(tasks).collect(), ..Command::default() })?;
    Ok(state)
}

/// Runs `work` and checks the peak of all memory, which includes `states` copies of the state.
async fn measure<T>(name: &str, state_bytes: usize, states: usize, work: impl Future<Output = T>) -> T {
    PEAK.store(LIVE.load(Relaxed), Relaxed);
    let result = Box::pin(work).await;
    let ratio = PEAK.load(Relaxed) as f64 / state_bytes as f64 - (states - 1) as f64;
    println!("{name}: {ratio:.2} times the state's {state_bytes} bytes");
    assert!((0.9..=1.5).contains(&ratio), "{name} needs {ratio:.2} times the state's memory");
    result
}

#[tokio::test]
async fn snapshots_and_backups_need_at_most_one_and_a_half_times_the_state() -> anyhow::Result<()> {
    let (dir, network) = (tempfile::tempdir()?, MemoryNetwork::default());
    let [leader, follower] = [1, 2].map(NodeId::from_u128);
    let start = async |node: NodeId| {
        let files = dir.path().join(node.to_string());
        let raft = RaftHandle::start(RaftConfig::new(node, node.to_string(), files, network.transport(node)))
            .await?;
        network.join(node, raft.clone());
        anyhow::Ok(raft)
    };
    let backups = FileDisk::open(&dir.path().join("backups"))?;
    let read = async |known| anyhow::Ok(Backup::read(backups.stream("backup").await?, &KEY, known).await?);

    let backup = Backup { created_at: Timestamp(1), term: 1, state: large_state()? };
    let bytes = LIVE.load(Relaxed);
    measure("writing a backup", bytes, 1, backup.write(&backups, "backup", &KEY)).await?;
    let copy = measure("reading a backup on a manager", bytes, 1, read(backup.state.clone())).await?;
    assert!(copy == backup, "the backup differs from the state");
    drop((copy, backup));

    let state = measure("reading a backup", bytes, 1, read(State::default())).await?.state;
    let disk = Arc::new(FileDisk::open(&dir.path().join(leader.to_string()))?);
    measure("writing a snapshot", bytes, 1, install(disk, leader, leader.to_string(), state, 1)).await?;
    let first = measure("loading a snapshot", bytes, 1, start(leader)).await?;

    // The leader's log starts after the snapshot, so the follower must receive that.
    let second = start(follower).await?;
    first.leadership().wait_for(|now| now.is_me).await?;
    measure("sending and installing a snapshot", bytes, 2, first.add_voter(follower, follower.to_string()))
        .await?;
    assert_eq!(second.metrics().snapshots_installed, 1);
    let (sent, received) = (first.state(), second.state());
    assert!(received.tasks().eq(sent.tasks()) && received.tasks().len() == 20_000);
    assert!(received.contents(ContentKind::Config).eq(sent.contents(ContentKind::Config)));
    second.shutdown().await;
    first.shutdown().await;
    Ok(())
}
