//! Starts Raft from the state on disk.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use shoal_net::limits::LogLimit;
use tokio::sync::{Semaphore, watch};

use crate::compaction;
use crate::config::RaftConfig;
use crate::consensus::Consensus;
use crate::disk::{Disk, FileDisk};
use crate::election::{election_timeout, leadership, slow_disk_heartbeat};
use crate::error::{OpenError, StartError};
use crate::health::Health;
use crate::incoming_snapshot::IncomingSnapshot;
use crate::log::key_ring::KeyRing;
use crate::log::replay::is_fresh;
use crate::log::retained_vote::RetainedVote;
use crate::log::snapshot::SnapshotStore;
use crate::log::state_machine::{StateMachine, View};
use crate::log::store::LogStore;
use crate::log::type_config::Raft;
use crate::log::write_gate::WriteGate;
use crate::network::Factory;
use crate::queues::proposal_id::ProposalIds;
use crate::queues::proposer::Proposer;
use crate::queues::read_queue::Reads;
use crate::reachability::PeerReachability;
use crate::rpc::Net;
use crate::runtime::Scope;
use crate::stats::Counters;
use crate::types::RaftNode;

/// Maximum number of concurrent proposals.
const PROPOSALS_MAX: usize = 4096;
/// Maximum number of concurrent incoming append requests.
const APPENDS_MAX: usize = 64;

impl Consensus {
    /// Opens the storage and starts Raft.
    pub(super) async fn start(config: RaftConfig) -> Result<Arc<Self>, StartError> {
        let settings = Arc::new(config.for_openraft()?);
        let scope = Scope::new(config.tasks.clone(), config.seed);
        let health = Arc::<Health>::default();
        let counters = Arc::<Counters>::default();
        let disk: Arc<dyn Disk> = match &config.disk {
            Some(disk) => Arc::clone(disk),
            None => Arc::new(FileDisk::open(&config.dir).map_err(|source| OpenError::io("", source))?),
        };
        let disk = Arc::new(WriteGate::new(disk));
        let retained_vote =
            RetainedVote::read(&*disk).await.map_err(|source| OpenError::io("former", source))?;
        let Opened { keys, mut log, snapshots, machine, view } =
            open(&config, disk.clone(), &health, &counters).await?;
        log.has_voted(retained_vote.vote());
        let log_shared = log.shared();
        let proposal_ids = ProposalIds::new(config.node_id, log.start_id());
        let reachability = Arc::new(PeerReachability::new(config.timing.time_scale));
        let net = Arc::new(Net {
            transport: Arc::clone(&config.transport),
            reachability: Arc::clone(&reachability),
            scope: scope.clone(),
            counters: Arc::clone(&counters),
            time_scale: config.timing.time_scale,
            last_chunk_at: parking_lot::Mutex::default(),
            allowance: Default::default(),
        });
        let raft = scope
            .enter(Raft::new(config.node_id, settings, Factory(Arc::clone(&net)), log, machine))
            .await
            .map_err(|fatal| StartError::Stopped(fatal.to_string()))?;
        let (forwarded_reads, read_queue) = Reads::new();
        let consensus = Arc::new(Self {
            me: config.node_id,
            addr: config.addr,
            timing: config.timing,
            snapshot_interval: config.snapshot_interval.max(1),
            log_keep: config.log_keep,
            proposals_max: PROPOSALS_MAX,
            proposer: Proposer::start(raft.clone(), &scope, Arc::clone(&counters), PROPOSALS_MAX),
            reads: Reads::start(raft.clone(), &scope),
            forwarded_reads,
            proposal_ids,
            raft,
            view,
            disk,
            keys,
            log: log_shared,
            snapshots,
            snapshot_wanted: AtomicU64::new(0),
            incoming_snapshot: IncomingSnapshot::default(),
            retained_vote,
            net,
            reachability,
            health,
            counters,
            scope: scope.clone(),
            permits: Semaphore::new(PROPOSALS_MAX),
            appends: Semaphore::new(APPENDS_MAX),
            membership: tokio::sync::Mutex::default(),
            leadership: watch::Sender::default(),
            too_old: LogLimit::default(),
        });
        scope.spawn(leadership::follow(Arc::clone(&consensus)));
        scope.spawn(election_timeout::elections(Arc::clone(&consensus)));
        scope.spawn(slow_disk_heartbeat::heartbeat(Arc::clone(&consensus)));
        scope.spawn(compaction::compact(Arc::clone(&consensus)));
        scope.spawn(Arc::clone(&consensus).forward_reads(read_queue));
        Ok(consensus)
    }
}

/// The storage components loaded from disk.
struct Opened {
    keys: Arc<KeyRing>,
    log: LogStore,
    snapshots: Arc<SnapshotStore>,
    machine: StateMachine,
    view: Arc<View>,
}

/// Loads the keys, snapshot and log, and checks that they are consistent.
async fn open(
    config: &RaftConfig,
    disk: Arc<dyn Disk>,
    health: &Arc<Health>,
    counters: &Arc<Counters>,
) -> Result<Opened, StartError> {
    let names = disk.list().await.map_err(|source| OpenError::io("", source))?;
    for temporary in names.iter().filter(|name| name.ends_with(".tmp")) {
        disk.remove(temporary).await.map_err(|source| OpenError::io(temporary, source))?;
    }
    let fresh = is_fresh(&names);
    let keys = KeyRing::open(Arc::clone(&disk), config.unlock_key.as_ref(), fresh).await;
    let keys = Arc::new(keys.map_err(OpenError::from)?);
    let (snapshots, found) =
        SnapshotStore::open(Arc::clone(&disk), Arc::clone(&keys), Arc::clone(health), Arc::clone(counters))
            .await?;
    let log =
        LogStore::open(disk, Arc::clone(&keys), config.node_id, Arc::clone(health), Arc::clone(counters));
    let mut log = log.await?;
    if log.purged() > snapshots.newest() {
        return Err(StartError::Open(OpenError::Corrupt {
            file: "snapshot".into(),
            offset: 0,
            reason: format!(
                "the snapshot ends at {:?}, but the log was purged up to {:?}",
                snapshots.newest(),
                log.purged()
            ),
        }));
    }
    if let Some(lost) = log.lost(snapshots.newest()) {
        return Err(StartError::Open(OpenError::Corrupt {
            file: "log".into(),
            offset: 0,
            reason: format!(
                "the end of the log is damaged: it ends at index {}, but {lost} was committed",
                log.last().map_or(0, |last| last.index)
            ),
        }));
    }
    if config.force_new_cluster {
        if log.last().is_none() && found.is_none() {
            return Err(StartError::NoState);
        }
        let alone = BTreeMap::from([(config.node_id, RaftNode { addr: config.addr.clone() })]);
        let ids = BTreeSet::from([config.node_id]);
        let membership = openraft::Membership::new(vec![ids], alone);
        let forced = log.force_membership(membership).await;
        forced.map_err(|source| OpenError::io("log", source))?;
        tracing::warn!(node = %config.node_id, "forced a new cluster with this node as its only manager");
    }
    let snapshots = Arc::new(snapshots);
    log.purge_behind(Arc::clone(&snapshots));
    let view = Arc::new(View::new());
    let machine = StateMachine::new(Arc::clone(&view), Arc::clone(&snapshots), Arc::clone(counters), found);
    Ok(Opened { keys, log, snapshots, machine, view })
}
