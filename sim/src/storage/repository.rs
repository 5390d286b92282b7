//! A destination of backups in memory, which all hosts of a world share.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use parking_lot::Mutex;
use rand::{RngExt as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;
use serde::{Deserialize, Serialize};
use shoal_actors::repository::{
    DataSubset, OpenRepository, Removal, Repository, RepositoryError, WritePermit,
};
use shoal_control::volume_protection::{Claim, Inventory, Snapshot};
use shoal_state::backup::BackupKey;
use shoal_state::storage::{DataReader, DataWriter};
use tokio::time::{Instant, sleep};

use crate::report::trace::Trace;

/// The duration of a request, and its maximum during [`DestinationFault::Slow`].
const REQUEST_TIME: Duration = Duration::from_millis(40);
const SLOW_REQUEST_TIME_MAX: Duration = Duration::from_secs(4);
/// Probability of each possible failure during [`DestinationFault::Flaky`].
const FAILURE_RATE: f64 = 0.15;
/// The length of the ID that restic reports for a new snapshot.
const SHORT_ID_CHARS: usize = 8;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum DestinationFault {
    /// Every request fails.
    Unreachable,
    /// Requests take seconds, so they overlap with changes of the leader.
    Slow,
    /// Requests fail at random: before they take effect, afterwards, or halfway through a removal.
    Flaky,
    /// Only the first volume of each backup can be stored.
    IncompleteUploads,
}

impl DestinationFault {
    pub const ALL: [Self; 4] = [Self::Unreachable, Self::Slow, Self::Flaky, Self::IncompleteUploads];
}

#[derive(Debug, Clone)]
pub struct StoredSnapshot {
    pub snapshot: Snapshot,
    pub content: Arc<[u8]>,
}

/// The effect of one request that has removed snapshots.
#[derive(Debug, Clone)]
pub struct Deletion {
    pub removed: Vec<StoredSnapshot>,
    pub remaining: Vec<StoredSnapshot>,
}

/// A request that has changed the snapshots, the keys or the data.
#[derive(Debug, Clone, Default)]
pub struct Change {
    pub host: usize,
    pub stored: Option<StoredSnapshot>,
    /// The IDs of snapshots.
    pub removed: BTreeSet<String>,
}

/// The numbers of snapshots of volumes that the cluster has stored and removed.
#[derive(Debug, Clone, Copy, Default)]
pub struct Totals {
    pub stored: u64,
    pub removed: u64,
}

struct ActiveFault {
    fault: DestinationFault,
    until: Instant,
}

struct Contents {
    rng: ChaCha8Rng,
    /// Empty until the repository is created.
    keys: Vec<BackupKey>,
    snapshots: Vec<StoredSnapshot>,
    claims: Vec<Claim>,
    deletions: Vec<Deletion>,
    changes: Vec<Change>,
    totals: Totals,
    faults: Vec<ActiveFault>,
}

impl Contents {
    fn has_fault(&self, fault: DestinationFault) -> bool {
        self.faults.iter().any(|active| active.fault == fault && Instant::now() < active.until)
    }

    fn request_time(&mut self) -> Duration {
        if self.has_fault(DestinationFault::Slow) {
            self.rng.random_range(REQUEST_TIME..SLOW_REQUEST_TIME_MAX)
        } else {
            REQUEST_TIME
        }
    }

    fn fails_at_random(&mut self) -> bool {
        self.has_fault(DestinationFault::Flaky) && self.rng.random_bool(FAILURE_RATE)
    }
}

/// Cheap to clone.
#[derive(Clone)]
pub struct SimRepository {
    contents: Arc<Mutex<Contents>>,
    trace: Trace,
}

impl SimRepository {
    #[must_use]
    pub fn new(seed: u64, trace: Trace) -> Self {
        let contents = Contents {
            rng: ChaCha8Rng::seed_from_u64(seed),
            keys: Vec::new(),
            snapshots: Vec::new(),
            claims: Vec::new(),
            deletions: Vec::new(),
            changes: Vec::new(),
            totals: Totals::default(),
            faults: Vec::new(),
        };
        Self { contents: Arc::new(Mutex::new(contents)), trace }
    }

    /// Returns the function with which a host opens this repository. It ignores the destination.
    #[must_use]
    pub fn opener(&self, host: usize) -> OpenRepository {
        let repository = self.clone();
        Arc::new(move |_, key| Box::new(Opened { repository: repository.clone(), host, key: key.clone() }))
    }

    pub fn inject(&self, fault: DestinationFault, duration: Duration) {
        self.trace.note(None, format!("the backup destination has the fault {fault:?} for {duration:?}"));

        let now = Instant::now();
        let faults = &mut self.contents.lock().faults;
        faults.retain(|active| now < active.until);
        faults.push(ActiveFault { fault, until: now + duration });
    }

    /// Ends all faults.
    pub fn repair(&self) {
        self.contents.lock().faults.clear();
    }

    /// Adds a snapshot under a new ID, and returns the start of that ID.
    pub fn insert(&self, snapshot: Snapshot, content: Vec<u8>) -> String {
        let mut contents = self.contents.lock();
        let id = format!("{:032x}", contents.rng.random::<u128>());
        let short_id = id[..SHORT_ID_CHARS].to_owned();

        contents
            .snapshots
            .push(StoredSnapshot { snapshot: Snapshot { id, ..snapshot }, content: content.into() });
        short_id
    }

    /// Returns the snapshots in the order in which they were stored.
    #[must_use]
    pub fn stored(&self) -> Vec<StoredSnapshot> {
        self.contents.lock().snapshots.clone()
    }

    /// Returns the deletions since the last call.
    #[must_use]
    pub fn take_deletions(&self) -> Vec<Deletion> {
        std::mem::take(&mut self.contents.lock().deletions)
    }

    /// Returns the changes since the last call.
    #[must_use]
    pub fn take_changes(&self) -> Vec<Change> {
        std::mem::take(&mut self.contents.lock().changes)
    }

    #[must_use]
    pub fn totals(&self) -> Totals {
        self.contents.lock().totals
    }
}

/// One host's access to the repository.
struct Opened {
    repository: SimRepository,
    host: usize,
    key: BackupKey,
}

fn failed(action: &str, cause: &str) -> RepositoryError {
    RepositoryError::Failed { action: action.to_owned(), cause: cause.to_owned() }
}

impl Opened {
    /// Waits until a request arrives. Fails if it does not, or if the key is unknown.
    async fn request(&self, action: &str) -> Result<(), RepositoryError> {
        let time = self.repository.contents.lock().request_time();
        sleep(time).await;

        let mut contents = self.repository.contents.lock();
        if contents.has_fault(DestinationFault::Unreachable) || contents.fails_at_random() {
            return Err(failed(action, "connection refused"));
        }
        if !contents.keys.contains(&self.key) {
            return Err(failed(action, "wrong password or no repository"));
        }
        Ok(())
    }

    /// Fails if the response to a request that has taken effect is lost.
    fn respond(&self, action: &str) -> Result<(), RepositoryError> {
        if self.repository.contents.lock().fails_at_random() {
            return Err(failed(action, "connection reset"));
        }
        Ok(())
    }

    fn record(&self, change: Change) {
        self.repository.contents.lock().changes.push(Change { host: self.host, ..change });
    }

    fn note(&self, verb: &str, Snapshot { volume, at, lineage, .. }: &Snapshot) {
        let subject = volume.as_deref().unwrap_or("the cluster");
        self.repository
            .trace
            .note(Some(self.host), format!("{verb} the backup of {subject} ({lineage}) at {}", at.0));
    }
}

#[async_trait]
impl Repository for Opened {
    async fn check_access(&self) -> Result<(), RepositoryError> {
        self.request("open the repository").await
    }

    async fn initialize(&self) -> Result<(), RepositoryError> {
        {
            let keys = &mut self.repository.contents.lock().keys;
            if keys.is_empty() {
                keys.push(self.key.clone());
            }
        }
        self.check_access().await
    }

    async fn add_key(&self, _: &WritePermit, key: &BackupKey) -> Result<(), RepositoryError> {
        let action = "add the new backup key to the destination";
        self.request(action).await?;
        self.repository.contents.lock().keys.push(key.clone());
        self.record(Change::default());
        self.respond(action)
    }

    async fn inventory(&self) -> Result<Inventory, RepositoryError> {
        self.request("list the backups").await?;

        let mut snapshots: Vec<_> = self.repository.stored().into_iter().map(|it| it.snapshot).collect();
        snapshots.sort_by(|a, b| b.at.cmp(&a.at).then_with(|| a.volume.cmp(&b.volume)));
        Ok(Inventory {
            snapshots,
            claims: self.repository.contents.lock().claims.clone(),
            images: Vec::new(),
        })
    }

    async fn add_claim(&self, claim: &Claim) -> Result<(), RepositoryError> {
        let action = "claim the repository";
        self.request(action).await?;
        self.repository.contents.lock().claims.push(claim.clone());
        self.repository.trace.note(Some(self.host), format!("claims term {} of the repository", claim.term));
        self.respond(action)
    }

    async fn store(
        &self,
        permit: &WritePermit,
        snapshot: &Snapshot,
        content: &mut dyn DataReader,
    ) -> Result<String, RepositoryError> {
        let action = "upload the backup";
        let mut bytes = Vec::new();
        while let Some(part) = content.read().await.map_err(RepositoryError::Content)? {
            bytes.extend(part);
        }
        self.request(action).await?;

        if let Some(volume) = &snapshot.volume {
            let mut contents = self.repository.contents.lock();
            if contents.has_fault(DestinationFault::IncompleteUploads)
                && *volume != snapshot.group.first_volume
            {
                return Err(failed(action, "no space left"));
            }
            contents.totals.stored += 1;
        }

        let id = self.repository.insert(Snapshot { position: permit.position(), ..snapshot.clone() }, bytes);
        self.record(Change { stored: self.repository.stored().pop(), ..Change::default() });
        self.note("stores", snapshot);
        self.respond(action).map(|()| id)
    }

    async fn load(&self, snapshot: &Snapshot, content: &mut dyn DataWriter) -> Result<(), RepositoryError> {
        let action = "download the backup";
        self.request(action).await?;

        let stored = self.repository.stored().into_iter().find(|it| it.snapshot.id == snapshot.id);
        let stored = stored.ok_or_else(|| failed(action, "no such snapshot"))?;
        content.write(stored.content.to_vec()).await.map_err(RepositoryError::Content)
    }

    async fn forget(
        &self,
        _: &WritePermit,
        ids: BTreeSet<String>,
        removal: Removal,
    ) -> Result<(), RepositoryError> {
        if ids.is_empty() {
            return Ok(());
        }
        self.request(removal.action()).await?;
        self.record(Change { removed: ids.clone(), ..Change::default() });

        let mut contents = self.repository.contents.lock();
        let mut result = Ok(());
        let mut removed = Vec::new();
        for id in &ids {
            removed.extend(contents.snapshots.extract_if(.., |stored| stored.snapshot.id == *id));
            if contents.fails_at_random() {
                result = Err(failed(removal.action(), "connection reset"));
                break;
            }
        }

        for StoredSnapshot { snapshot, .. } in &removed {
            self.note("removes", snapshot);
            contents.totals.removed += u64::from(snapshot.volume.is_some());
        }
        let remaining = contents.snapshots.clone();
        contents.deletions.push(Deletion { removed, remaining });
        result
    }

    async fn prune(&self, _: &WritePermit) -> Result<(), RepositoryError> {
        self.request("delete unused data").await?;
        self.record(Change::default());
        Ok(())
    }

    async fn verify(&self, _: &WritePermit, _: DataSubset) -> Result<(), RepositoryError> {
        self.request("verify the backups").await
    }
}
