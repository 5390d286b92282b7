//! Checks the files and messages of earlier releases.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;

use bytes::Bytes;
use openraft::raft::{AppendEntriesRequest, AppendEntriesResponse, VoteRequest, VoteResponse};
use openraft::{EntryPayload, Membership};
use shoal_model::version::ShoalVersion;
use shoal_model::{ContentKind, NodeId, ServiceMode};
use shoal_state::backup::BackupKey;
use shoal_state::store::{Command, State};
use shoal_wire::codec;

use crate::backup::{Backup, BackupError};
use crate::batch::Batch;
use crate::disk::stream_of;
use crate::log::type_config::Entry;
use crate::message::{Append, AppendReply, Chunk, ChunkReply, SnapshotChunk, VoteMessage, VoteReply};
use crate::released::{released, released_paths};
use crate::types::{LogId, RaftNode, SnapshotMeta, StoredMembership, Vote};
use crate::{MemoryNetwork, RaftConfig, RaftHandle, check_version};

const BACKUP: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/src/tests/golden/v1.backup");
const BACKUP_KEY: BackupKey = BackupKey([
    78, 241, 252, 133, 63, 165, 151, 203, 84, 229, 109, 204, 170, 243, 38, 118, 97, 187, 0, 47, 181, 33, 127,
    206, 168, 21, 239, 218, 178, 39, 169, 114,
]);

#[tokio::test]
async fn backup_of_unsupported_version_is_rejected() {
    let file = stream_of(fs::read(BACKUP).unwrap());
    let error = Backup::read(file, &BACKUP_KEY, State::default()).await.unwrap_err();
    assert_eq!(error, BackupError::Unsupported);
    assert!(error.to_string().starts_with("the backup was written by Shoal 0.1 or 0.2"), "{error}");
}

/// `tests/record-release` builds this state.
#[tokio::test]
async fn released_manager_starts_with_its_state() {
    for manager in released_paths("manager") {
        let dir = tempfile::tempdir().unwrap();
        for file in fs::read_dir(manager.join("raft")).unwrap() {
            let file = file.unwrap();
            fs::write(dir.path().join(file.file_name()), fs::read(file.path()).unwrap()).unwrap();
        }
        assert!(dir.path().join("snapshot").exists());
        check_version(dir.path()).unwrap();
        let node: NodeId = fs::read_to_string(manager.join("node")).unwrap().trim().parse().unwrap();
        let transport = MemoryNetwork::default().transport(node);
        let config = RaftConfig::new(node, "127.0.0.1:23770".into(), dir.path().into(), transport);
        let raft = RaftHandle::start(config).await.unwrap();
        // The whole log is applied before a new entry.
        raft.propose(Command::default()).await.unwrap();
        let state = raft.state();
        let web = &state.service_named("web").unwrap().spec;
        assert_eq!(web.mode, ServiceMode::Replicated { replicas: 2 });
        assert_eq!(web.task.container.env, ["LATE=1"]);
        assert!(state.service_named("yearly").unwrap().spec.is_scheduled());
        for (kind, name) in [(ContentKind::Secret, "key"), (ContentKind::Config, "page")] {
            let content = state.contents(kind).find(|content| content.spec.name == name).unwrap();
            assert_eq!(content.spec.data.0, b"hello\n");
        }
        assert_eq!(state.node(node).unwrap().spec.labels["zone"], "eu");

        if !manager.ends_with("0.3/manager") {
            assert_has_stacks(&state);
            assert!(state.node(node).unwrap().maintenance.is_some());
        }
        raft.shutdown().await;
    }
}

/// The first stack is in the snapshot, and the second is in the log.
fn assert_has_stacks(state: &State) {
    for stack in ["early", "late"] {
        assert!(state.releases().latest(stack).is_some(), "{stack} has no release");
        assert!(state.tenants().of_previews(stack).is_some(), "{stack} has no previews");
        assert_eq!(state.sources().of_stack(stack).unwrap().branch, "main");
    }
}

/// The messages contain openraft's types, which an update of that crate can change.
#[test]
fn released_messages_are_unchanged() {
    let (node, needs) = (NodeId::from_u128(1), ShoalVersion::new(0, 3));
    let vote = Vote::new_committed(2, node);
    let id = |index| LogId::new(vote.leader_id, index);
    let nodes = BTreeMap::from([(node, RaftNode { addr: "10.0.0.1:2377".into() })]);
    let membership = Membership::new(vec![BTreeSet::from([node])], nodes);
    let entries = vec![
        Entry { log_id: id(4), payload: EntryPayload::Blank },
        Entry {
            log_id: id(5),
            payload: EntryPayload::Normal(Batch::of(needs, [(7, b"command".as_slice())])),
        },
        Entry { log_id: id(6), payload: EntryPayload::Membership(membership.clone()) },
    ];
    let meta = SnapshotMeta {
        last_log_id: Some(id(8)),
        last_membership: StoredMembership::new(Some(id(6)), membership),
        snapshot_id: "a".into(),
    };
    let data = Bytes::from_static(b"data");
    let messages = (
        Append::V1(AppendEntriesRequest {
            vote,
            prev_log_id: Some(id(3)),
            entries,
            leader_commit: Some(id(2)),
        }),
        AppendReply::V1(AppendEntriesResponse::Success),
        AppendReply::V1(AppendEntriesResponse::PartialSuccess(Some(id(4)))),
        AppendReply::V1(AppendEntriesResponse::Conflict),
        AppendReply::V1(AppendEntriesResponse::HigherVote(vote)),
        VoteMessage::V1(VoteRequest { vote, last_log_id: Some(id(5)) }),
        VoteMessage::PreVoteV1(Some(id(5))),
        VoteReply::V1(VoteResponse { vote, vote_granted: false, last_log_id: Some(id(6)) }),
        VoteReply::PreVoteV1(true),
        Chunk::V1(SnapshotChunk { vote, meta, needs, file_id: 9, offset: 10, data, is_last: true }),
        ChunkReply::V1(vote),
    );
    let current = codec::encode(&messages, ShoalVersion::BASE).unwrap();
    for recorded in released("records/raft-messages", &current) {
        assert_eq!(recorded, current);
    }
}
