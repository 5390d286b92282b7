//! Tests a field that the next version adds to `ContainerSpec`.
//!
//! The running managers are the old version. An upgraded manager is played by the test, which
//! passes its records through the real gate, log and messages. `tests/upgrade-test` runs two
//! versions as separate binaries.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use openraft::raft::AppendEntriesRequest;
use openraft::storage::RaftLogStorage as _;
use openraft::{EntryPayload, LeaderId, RaftLogReader as _};
use shoal_model::version::ShoalVersion;
use shoal_model::{Node, NodeSpec, Role, ServiceId, Timestamp};
use shoal_state::backup::BackupKey;
use shoal_state::store::{Command, State, Write};
use shoal_state::testkit;
use shoal_wire::codec::{self, CodecError};
use shoal_wire::v1::{ProposeRequest, ProposeResponse};
use shoal_wire::{Body, Kind, Payload};

use super::cluster::{Cluster, id};
use super::disks::MemDisk;
use crate::batch::Batch;
use crate::disk::{Disk, FileDisk, stream_of};
use crate::log::backup::Backup;
use crate::log::store::LogStore;
use crate::log::type_config::Entry;
use crate::message::Append;
use crate::types::{LogId, Vote};
use crate::{KeyRing, RaftHandle};

/// The upgraded manager that the test plays.
const UPGRADED: u64 = 9;

fn creation(number: u64, role: Role) -> Write {
    let spec = NodeSpec { name: Some(format!("h{number}")), role, ..NodeSpec::default() };
    Write::NodeCreate(Box::new(Node { id: id(number), spec, ..Node::default() }))
}

fn command(write: Write) -> Command {
    Command { writes: vec![write], ..Command::default() }
}

fn service(number: u128, has_new_field: bool) -> Command {
    let mut service = testkit::service(number, &format!("s{number}"));
    Arc::make_mut(&mut service.spec.task).container.next_version_field = has_new_field;
    command(Write::ServiceCreate(Box::new(service)))
}

/// Returns the log entry in which an upgraded leader stores `command`.
fn entry(term: u64, index: u64, command: &Command) -> Entry {
    let format = command.format(&State::default());
    let batch = Batch::of(format, [(u128::from(index), codec::encode(command, format).unwrap().as_slice())]);
    Entry {
        log_id: LogId::new(LeaderId::new(term, id(UPGRADED)), index),
        payload: EntryPayload::Normal(batch),
    }
}

/// Encodes a request of the upgraded manager to an old one.
fn request(body: &dyn Body) -> Result<Payload, CodecError> {
    let version = ShoalVersion::NEXT.negotiated();
    Ok(Payload { bytes: body.to_bytes(version)?, version })
}

fn files(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let paths = std::fs::read_dir(dir).unwrap().map(|file| file.unwrap().path());
    paths.map(|path| (path.clone(), std::fs::read(path).unwrap())).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn old_leader_commits_only_commands_without_the_new_field() {
    let cluster = Cluster::of(3).await;
    let leader_number = cluster.leader().await;
    let leader = &cluster.nodes[&leader_number];
    leader.propose(command(creation(leader_number, Role::Manager))).await.unwrap();

    // Without the new field, the upgraded manager writes an entry that every old manager applies.
    let plain = request(&ProposeRequest { id: 1, command: service(1, false) }).unwrap();
    let response = leader.handle(id(UPGRADED), Kind::Propose, plain).await.unwrap();
    assert!(matches!(codec::decode(&response, ShoalVersion::CURRENT), Ok(ProposeResponse::Done(_))));
    for manager in cluster.nodes.values() {
        manager.read_index().await.unwrap();
        assert!(manager.state().service(ServiceId::from_u128(1)).is_some());
    }

    let rejected = leader.propose(service(2, true)).await.unwrap_err().to_string();
    let (needs, runs) = (ShoalVersion::NEXT, ShoalVersion::CURRENT);
    let expected = format!(
        "next_version_field needs all nodes to run {needs} or later: node h{leader_number} runs {runs}, \
         upgrade it first"
    );
    assert_eq!(rejected, expected);
    assert_eq!(leader.state().needs(), ShoalVersion::EARLIEST);

    // A follower may not know every version. It still cannot forward the command without the field.
    let forwarded = request(&ProposeRequest { id: 2, command: service(2, true) });
    assert!(matches!(forwarded, Err(CodecError::TooNew { .. })));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn manager_that_is_no_member_yet_writes_no_format_that_it_cannot_read() {
    let cluster = Cluster::of(1).await;
    cluster.leader().await;

    let rejected = cluster.nodes[&1].propose(service(1, true)).await.unwrap_err().to_string();
    let expected = format!("this change needs all managers to run {}", ShoalVersion::NEXT);
    assert!(rejected.starts_with(&expected), "{rejected}");
    assert_eq!(cluster.nodes[&1].state().needs(), ShoalVersion::EARLIEST);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn old_follower_stores_old_records_of_an_upgraded_leader_but_not_new_ones() {
    let mut cluster = Cluster::new();
    cluster.start(1).await;
    let append = async |prev_log_id, entry: Entry| {
        let vote = Vote::new_committed(1, id(UPGRADED));
        let entries = AppendEntriesRequest { vote, prev_log_id, entries: vec![entry], leader_commit: None };
        let body = request(&Append::V1(entries)).unwrap();
        cluster.nodes[&1].handle(id(UPGRADED), Kind::RaftAppend, body).await
    };
    let dir = cluster.dir.path().join("1");
    // The commit hint is written in the background.
    let stored = || {
        let mut files = files(&dir);
        files.remove(&dir.join(crate::log::replay::COMMITTED));
        files
    };
    let (empty, first) = (stored(), entry(1, 0, &service(1, false)));
    append(None, first.clone()).await.unwrap();
    let before = stored();
    assert!(before != empty, "the old record should be stored");

    let error = append(Some(first.log_id), entry(1, 1, &service(2, true))).await.unwrap_err();
    let (needs, runs) = (ShoalVersion::NEXT, ShoalVersion::CURRENT);
    assert_eq!(error, format!("the cluster requires {needs}, but this manager runs {runs}: upgrade it"));
    assert!(stored() == before, "the new record must not be stored");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn upgraded_manager_reads_old_records_and_its_new_ones_prevent_a_downgrade() {
    let mut cluster = Cluster::of(1).await;
    cluster.leader().await;
    cluster.nodes[&1].propose(service(1, false)).await.unwrap();
    cluster.kill(1).await;

    // The upgraded manager takes over the directory and adds a record with the new field.
    let dir = cluster.dir.path().join("1");
    let disk: Arc<dyn Disk> = Arc::new(FileDisk::open(&dir).unwrap());
    let keys = Arc::new(KeyRing::open(Arc::clone(&disk), None, false).await.unwrap());
    let mut log =
        LogStore::open(Arc::clone(&disk), keys, id(1), Arc::default(), Arc::default()).await.unwrap();
    let (last, extended) = (log.last().unwrap(), service(2, true));
    log.write_entries(vec![entry(last.leader_id.term + 1, last.index + 1, &extended)]).await.unwrap();
    let entries = log.get_log_reader().await.try_get_log_entries(..).await.unwrap();
    let read = entries.iter().flat_map(|entry| match &entry.payload {
        EntryPayload::Normal(batch) => batch.proposals().unwrap(),
        EntryPayload::Blank | EntryPayload::Membership(_) => Vec::new(),
    });
    assert_eq!(Vec::from_iter(read.map(|(_, command)| command)), [service(1, false), extended]);
    drop(log);
    // Wait for the commit hint, which is written in the background.
    disk.list().await.unwrap();

    let before = files(&dir);
    let expected =
        format!("requires {}, but this is {}: start the", ShoalVersion::NEXT, ShoalVersion::CURRENT);
    let at_startup = crate::check_version(&dir).unwrap_err().to_string();
    let at_opening = RaftHandle::start(cluster.config(1)).await.err().unwrap().to_string();
    assert!(at_startup.contains(&expected) && at_opening.contains(&expected), "{at_startup}; {at_opening}");
    let after = files(&dir);
    let changed: Vec<_> =
        before.keys().chain(after.keys()).filter(|it| before.get(*it) != after.get(*it)).collect();
    assert!(changed.is_empty(), "the old version changed {changed:?}");
}

#[tokio::test]
async fn backup_is_readable_by_the_first_release_until_the_minimum_version_is_raised() {
    let key = BackupKey([7; 32]);
    let mut state = State::default();
    state.apply(1, 1, service(1, false)).unwrap();

    for needs in [ShoalVersion::EARLIEST, ShoalVersion::CURRENT] {
        let disk = MemDisk::default();
        let backup = Backup { created_at: Timestamp(1), term: 1, state: state.clone().needing(needs) };
        backup.write(&disk, "file", &key).await.unwrap();

        let file = disk.read("file").await.unwrap();
        assert_eq!(crate::log::frame::needs("file", &file).unwrap(), needs);
        assert_eq!(Backup::read(stream_of(file), &key, State::default()).await, Ok(backup));
    }
}
