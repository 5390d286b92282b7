//! Checks that the managers have the same state, and that it is consistent.
//!
//! A [marker](RaftHandle::next_marked_state) makes every manager hash its state at one log index.
//! Each then fetches the hashes of the others and judges only itself, so the result does not depend
//! on the leader, whose state may be the wrong one. Nothing is repaired automatically.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use parking_lot::Mutex;
use ring::digest::{Context, SHA256, digest};
use shoal_agent::problems::{StateDigest, StateFindings};
use shoal_model::time_scale::TimeScale;
use shoal_model::{Backoff, NodeId, ServiceId, TaskRecord};
use shoal_net::{Endpoint, Peer};
use shoal_raft::RaftHandle;
use shoal_state::store::{Command, Record, State};
use shoal_state::testkit::check::check;
use shoal_wire::Kind;
use shoal_wire::codec::{self, CodecError};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::blocking::unblock;
use crate::clock::Clock;
use crate::peer_addresses::PeerAddresses;

/// Interval between the leader's markers.
const INTERVAL: Duration = Duration::from_secs(3600);
/// Time from a manager's start to its own marker. The start may follow an upgrade or a repair.
const FIRST_DELAY: Duration = Duration::from_secs(10);
const RETRY: Backoff = Backoff::new(Duration::from_secs(5), Duration::from_secs(300));
/// Time for which a request waits until this manager has applied the marker and hashed its state.
const DIGEST_WAIT: Duration = Duration::from_secs(30);
const CALL_TIMEOUT: Duration = DIGEST_WAIT.saturating_add(Duration::from_secs(5));

pub(crate) struct StateCheck {
    pub(crate) node: NodeId,
    pub(crate) raft: RaftHandle,
    pub(crate) clock: Clock,
    pub(crate) endpoint: Endpoint,
    pub(crate) addresses: PeerAddresses,
    pub(crate) time_scale: TimeScale,
    /// Whether the state is hashed on a separate thread.
    pub(crate) uses_thread: bool,
    /// The digest at the latest marker.
    pub(crate) digest: watch::Sender<Option<StateDigest>>,
    pub(crate) findings: Mutex<StateFindings>,
}

impl StateCheck {
    /// Runs until it is cancelled.
    pub(crate) async fn run(self: Arc<Self>) {
        tokio::join!(biased; self.propose_markers(), self.examine_markers(), self.compare_digests());
    }

    pub(crate) fn findings(&self) -> StateFindings {
        self.findings.lock().clone()
    }

    /// Returns the digest of the marker at `index`, or of a later one if that has replaced it.
    pub(crate) async fn digest_at(&self, index: u64) -> Option<StateDigest> {
        let mut digests = self.digest.subscribe();
        let reached = digests.wait_for(|digest| digest.as_ref().is_some_and(|it| it.index >= index));

        timeout(self.time_scale.of(DIGEST_WAIT), reached).await.ok()?.ok()?.clone()
    }

    async fn propose_markers(&self) {
        sleep(self.time_scale.of(FIRST_DELAY)).await;
        self.commit_marker().await;

        loop {
            sleep(self.time_scale.of(INTERVAL)).await;

            if self.raft.leads().is_some() {
                self.commit_marker().await;
            }
        }
    }

    async fn commit_marker(&self) {
        let mut backoff = RETRY;

        while let Err(error) = self.raft.propose(Command { at: (self.clock)(), ..Command::default() }).await {
            tracing::debug!(%error, "failed to start a comparison of the managers' states; retrying");
            sleep(self.time_scale.of(backoff.next_delay())).await;
        }
    }

    async fn examine_markers(&self) {
        loop {
            let state = self.raft.next_marked_state().await;
            let examine = move || (digest_of(&state), check(&state).first().map(ToString::to_string));
            let Ok((digest, violation)) = unblock(self.uses_thread, examine).await else { continue };

            if let Some(violation) = &violation {
                tracing::warn!(violation, "the cluster state is inconsistent");
            }
            self.findings.lock().violation = violation;

            match digest {
                Ok(digest) => _ = self.digest.send_replace(Some(digest)),
                Err(error) => tracing::error!(%error, "failed to hash the cluster state"),
            }
        }
    }

    /// Runs apart from the hashing, so that a manager that does not respond delays no other's request.
    async fn compare_digests(&self) {
        let mut digests = self.digest.subscribe();

        loop {
            let own = digests.borrow_and_update().clone();
            if let Some(own) = own {
                self.compare(&own).await;
            }

            if digests.changed().await.is_err() {
                return;
            }
        }
    }

    async fn compare(&self, own: &StateDigest) {
        let voters = self.raft.voters();
        let others = voters.keys().filter(|id| **id != self.node).map(|id| self.fetch(*id, own.index));
        let others: Vec<_> = join_all(others).await.into_iter().flatten().collect();

        let mut findings = self.findings.lock();
        findings.compare(own, &others, voters.len());

        if let Some(mismatch) = &findings.mismatch {
            tracing::error!(?mismatch, "the cluster state differs from that of other managers");
        }
    }

    /// Returns the name and the digest of another manager, unless it is too old or does not respond.
    async fn fetch(&self, manager: NodeId, index: u64) -> Option<(String, StateDigest)> {
        if self.endpoint.node_version(manager).is_some_and(|version| version < StateDigest::SINCE) {
            return None;
        }

        let peer = Peer { node_id: Some(manager), addr: self.addresses.addr_of(manager)? };
        let response = self.endpoint.call(&peer, Kind::StateDigest, &index, self.time_scale.of(CALL_TIMEOUT));
        let response = response.await.inspect_err(|error| {
            tracing::debug!(%error, %manager, "failed to fetch the hashes of a manager's state");
        });
        let digest = response.ok()?.decode::<Option<StateDigest>>().ok()??;

        let name = self.raft.state().node(manager).map(|node| node.name().to_owned());
        Some((name.unwrap_or_else(|| manager.to_string()), digest))
    }
}

/// Hashes the records of a snapshot. They have the format of the cluster's minimum version, which
/// omits the informational fields that an older manager drops.
fn digest_of(state: &State) -> Result<StateDigest, CodecError> {
    let mut hashes = BTreeMap::new();
    let encode = |record: &Record| codec::encode_record(record, state.needs());
    let mut add =
        |table, bytes: &[u8]| hashes.entry(table).or_insert_with(|| Context::new(&SHA256)).update(bytes);

    for record in state.records().filter(|it| !matches!(it, Record::Task(_) | Record::TaskSpec(..))) {
        add(record.table(), &encode(&record)?);
    }

    // The record of a task has the position of its spec, which can change when a snapshot is loaded.
    let mut spec_hashes = BTreeMap::new();
    for task in state.tasks() {
        let spec_hash = match spec_hashes.entry(Arc::as_ptr(&task.spec)) {
            Entry::Occupied(known) => *known.get(),
            Entry::Vacant(unknown) => {
                let spec = Record::TaskSpec(ServiceId::default(), 0, Arc::clone(&task.spec));
                *unknown.insert(digest(&SHA256, &encode(&spec)?))
            }
        };

        let record = Record::Task(Box::new(TaskRecord::of(task, 0)));
        add(record.table(), &encode(&record)?);
        add(record.table(), spec_hash.as_ref());
    }

    let finish = |(table, hash): (&str, Context)| {
        let mut bytes = [0; 32];
        bytes.copy_from_slice(hash.finish().as_ref());
        (table.to_owned(), bytes)
    };
    Ok(StateDigest { index: state.applied(), tables: hashes.into_iter().map(finish).collect() })
}

#[cfg(test)]
mod tests {
    use shoal_model::{Slot, Task, TaskId};
    use shoal_state::store::{NewTask, Write};
    use shoal_state::testkit::{service, state_with_root};

    use super::*;

    fn with_service(name: &str) -> State {
        let mut state = state_with_root(2);
        let writes = vec![Write::ServiceCreate(Box::new(service(1, name)))];
        state.apply(state.applied() + 1, 1, Command { writes, ..Command::default() }).unwrap();
        state
    }

    #[test]
    fn digest_survives_a_snapshot() {
        let state = with_service("web");
        let loaded = State::from_records(state.records()).unwrap();

        assert_eq!(digest_of(&state).unwrap(), digest_of(&loaded).unwrap());
    }

    #[test]
    fn digest_covers_the_specs_of_tasks_but_not_their_order() {
        let with_tasks = |tasks: [(u128, &str); 2]| {
            let mut state = with_service("web");
            let new = NewTask::new(TaskId::from_u128(9), ServiceId::from_u128(1), Slot::Replica(1));
            let template = Task::clone(apply(state.clone(), new).tasks().next().unwrap());

            for (id, image) in tasks {
                let mut task = Task { id: TaskId::from_u128(id), ..template.clone() };
                Arc::make_mut(&mut task.spec).container.image = image.into();
                state = apply(state, task.into());
            }
            state
        };
        let digest = |state: &State| digest_of(state).unwrap();

        let state = with_tasks([(2, "a"), (1, "b")]);

        assert_eq!(digest(&state), digest(&State::from_records(state.records()).unwrap()));
        assert_ne!(digest(&state), digest(&with_tasks([(2, "b"), (1, "a")])));
    }

    fn apply(mut state: State, task: NewTask) -> State {
        let writes = vec![Write::TaskCreate(task)];
        state.apply(state.applied() + 1, 1, Command { writes, ..Command::default() }).unwrap();
        state
    }

    #[test]
    fn difference_changes_only_the_hash_of_its_table() {
        let [one, other] = ["web", "api"].map(|name| digest_of(&with_service(name)).unwrap().tables);

        let differing: Vec<_> = one.keys().filter(|table| one[*table] != other[*table]).collect();
        assert_eq!(differing, ["services"]);
    }
}
