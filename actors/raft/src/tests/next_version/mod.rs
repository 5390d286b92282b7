//! Tests the rule for extending a record with a next version that exists only in [`next`].
//!
//! The running managers are the old version. An upgraded manager is played by the test, which
//! passes the next version's records through the real gate, log and messages. `tests/upgrade-test`
//! runs two versions as separate binaries.

mod next;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use openraft::raft::AppendEntriesRequest;
use openraft::storage::RaftLogStorage as _;
use openraft::{EntryPayload, LeaderId, RaftLogReader as _};
use shoal_model::version::ShoalVersion;
use shoal_model::{Node, NodeSpec, Role};
use shoal_state::store::{Command, Write};
use shoal_wire::v1::ProposeResponse;
use shoal_wire::{Kind, codec};

use super::cluster::{Cluster, id};
use crate::batch::Batch;
use crate::disk::{Disk, FileDisk};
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

fn removal(number: u64, reason: Option<&str>) -> next::Write {
    next::Write::NodeRemove { id: id(number), reason: reason.map(str::to_owned) }
}

/// Returns the log entry in which an upgraded leader stores `write`.
fn entry(term: u64, index: u64, write: &next::Write) -> Entry {
    let needs = write.requirement().map_or(ShoalVersion::EARLIEST, |it| it.since);
    let batch = Batch::of(needs, [(u128::from(index), write.encode().as_slice())]);
    Entry {
        log_id: LogId::new(LeaderId::new(term, id(UPGRADED)), index),
        payload: EntryPayload::Normal(batch),
    }
}

fn files(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let paths = std::fs::read_dir(dir).unwrap().map(|file| file.unwrap().path());
    paths.map(|path| (path.clone(), std::fs::read(path).unwrap())).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_field_is_rejected_until_all_of_its_readers_are_upgraded() {
    let cluster = Cluster::of(3).await;
    let leader = &cluster.nodes[&cluster.leader().await];
    let managers = [1, 2, 3, UPGRADED].map(|number| creation(number, Role::Manager));
    let workers = [4, 5].map(|number| creation(number, Role::Worker));
    let writes = managers.into_iter().chain(workers).collect();
    leader.propose(Command { writes, ..Command::default() }).await.unwrap();
    let gate = |write: &next::Write, upgraded: &[u64]| {
        let is_upgraded = |node| upgraded.iter().any(|number| id(*number) == node);
        let version = |node| Some(if is_upgraded(node) { next::VERSION } else { ShoalVersion::CURRENT });
        leader.state().check_versions(write.requirement(), version)
    };
    let forward = async |proposal: u128, write: &next::Write| {
        let request = [codec::encode(&proposal).unwrap(), write.encode()].concat();
        let response = leader.handle(id(UPGRADED), Kind::Propose, request).await?;
        Ok::<_, String>(codec::decode::<ProposeResponse>(&response).unwrap())
    };

    // Without the new field, the upgraded manager writes what every old manager applies.
    let plain = removal(4, None);
    assert_eq!(gate(&plain, &[UPGRADED]), Ok(()));
    assert!(matches!(forward(1, &plain).await, Ok(ProposeResponse::Done(_))));
    for manager in cluster.nodes.values() {
        manager.read_index().await.unwrap();
        assert!(manager.state().is_removed(id(4)));
    }

    let extended = removal(5, Some("its disk failed"));
    for (upgraded, named) in [(&[UPGRADED][..], "h1"), (&[UPGRADED, 1, 2, 5], "h3")] {
        let (needs, runs) = (next::VERSION, ShoalVersion::CURRENT);
        assert_eq!(
            gate(&extended, upgraded).unwrap_err().to_string(),
            format!(
                "a reason for a removal needs all managers to run {needs} or later: node {named} runs \
                 {runs}, upgrade it first"
            )
        );
    }
    assert_eq!(gate(&extended, &[UPGRADED, 1, 2, 3]), Ok(()), "workers do not read this record");

    // A follower may not know every version. The old leader still commits nothing that it cannot
    // read.
    assert!(forward(2, &extended).await.is_err());
    leader.read_index().await.unwrap();
    assert!(leader.state().node(id(5)).is_some());
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn old_follower_stores_old_records_of_an_upgraded_leader_but_not_new_ones() {
    let mut cluster = Cluster::new();
    cluster.start(1).await;
    let append = async |prev_log_id, entry: Entry| {
        let vote = Vote::new_committed(1, id(UPGRADED));
        let request = AppendEntriesRequest { vote, prev_log_id, entries: vec![entry], leader_commit: None };
        let body = codec::encode(&Append::V1(request)).unwrap();
        cluster.nodes[&1].handle(id(UPGRADED), Kind::RaftAppend, body).await
    };
    let dir = cluster.dir.path().join("1");
    // The commit hint is written in the background.
    let stored = || {
        let mut files = files(&dir);
        files.remove(&dir.join(crate::log::replay::COMMITTED));
        files
    };
    let (empty, first) = (stored(), entry(1, 0, &removal(4, None)));
    append(None, first.clone()).await.unwrap();
    let before = stored();
    assert!(before != empty, "the old record should be stored");

    let error = append(Some(first.log_id), entry(1, 1, &removal(5, Some("retired")))).await.unwrap_err();
    let (needs, runs) = (next::VERSION, ShoalVersion::CURRENT);
    assert_eq!(error, format!("the cluster requires {needs}, but this manager runs {runs}: upgrade it"));
    assert!(stored() == before, "the new record must not be stored");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn upgraded_manager_reads_old_records_and_its_new_ones_prevent_a_downgrade() {
    let mut cluster = Cluster::of(1).await;
    cluster.leader().await;
    for write in [creation(4, Role::Worker), Write::NodeRemove(id(4))] {
        cluster.nodes[&1].propose(Command { writes: vec![write], ..Command::default() }).await.unwrap();
    }
    cluster.kill(1).await;

    // The upgraded manager takes over the directory and adds a record with the new field.
    let dir = cluster.dir.path().join("1");
    let disk: Arc<dyn Disk> = Arc::new(FileDisk::open(&dir).unwrap());
    let keys = Arc::new(KeyRing::open(Arc::clone(&disk), None, false).await.unwrap());
    let mut log =
        LogStore::open(Arc::clone(&disk), keys, id(1), Arc::default(), Arc::default()).await.unwrap();
    let (last, extended) = (log.last().unwrap(), removal(5, Some("retired")));
    log.write_entries(vec![entry(last.leader_id.term + 1, last.index + 1, &extended)]).await.unwrap();
    let entries = log.get_log_reader().await.try_get_log_entries(..).await.unwrap();
    let read = entries.iter().flat_map(|entry| match &entry.payload {
        EntryPayload::Normal(batch) => batch.encoded().unwrap(),
        EntryPayload::Blank | EntryPayload::Membership(_) => Vec::new(),
    });
    let read: Vec<_> = read.map(|(_, command)| next::Write::decode(command)).collect();
    assert_eq!(read, [next::Write::Unchanged(creation(4, Role::Worker)), removal(4, None), extended]);
    drop(log);
    // Wait for the commit hint, which is written in the background.
    disk.list().await.unwrap();

    let before = files(&dir);
    let expected = format!("requires {}, but this is {}: start the", next::VERSION, ShoalVersion::CURRENT);
    let at_startup = crate::check_version(&dir).unwrap_err().to_string();
    let at_opening = RaftHandle::start(cluster.config(1)).await.err().unwrap().to_string();
    assert!(at_startup.contains(&expected) && at_opening.contains(&expected), "{at_startup}; {at_opening}");
    let after = files(&dir);
    let changed: Vec<_> =
        before.keys().chain(after.keys()).filter(|it| before.get(*it) != after.get(*it)).collect();
    assert!(changed.is_empty(), "the old version changed {changed:?}");
}
