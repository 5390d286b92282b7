//! The messages that make and verify backups, and that restore single files.

use shoal_state::storage::{PathMove, PathOutcome, Round, VolumePath};
use shoal_wire::v1::{VolumeCall, VolumeOutcome};

use super::*;

pub(crate) fn backup_files() -> Vec<u8> {
    let path = VolumePath::parse("f/g").unwrap();
    let calls = [
        VolumeCall::ServeReplicas { volumes: vec!["a".into()] },
        VolumeCall::SentDigests { volume: "b".into(), target: node(1) },
        VolumeCall::DistrustReplica { volume: "c".into(), target: node(2) },
        VolumeCall::MovePath(PathMove {
            from: "d".into(),
            to: "e".into(),
            path,
            replaced_name: Some("h".into()),
        }),
    ];
    let moved = [PathOutcome::Created, PathOutcome::Replaced, PathOutcome::Exists].map(VolumeOutcome::Moved);
    codec::encode(&(calls, VolumeOutcome::Digests(vec![[3; 32]]), moved), ShoalVersion::new(0, 4)).unwrap()
}

pub(crate) fn round_with_min_version() -> Vec<u8> {
    let version = ShoalVersion::new(0, 4);
    let round = Round {
        target: node(1),
        volumes: Vec::new(),
        pause: None,
        commands: [].into(),
        min_version: Some(version),
    };
    codec::encode(&round, version).unwrap()
}

pub(crate) fn import_with_labels() -> Vec<u8> {
    let labels = [("b".into(), "c".into())].into();
    let call = VolumeCall::Import { id: MoveId::from_u128(1), volume: "a".into(), labels };
    codec::encode(&call, ShoalVersion::new(0, 4)).unwrap()
}
