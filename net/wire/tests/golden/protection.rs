//! The records and messages of the replicas and backups of volumes.

use std::time::Duration;

use shoal_model::labels::PointCommands;
use shoal_model::{MoveId, Secret, TaskId, VolumeId, VolumeStamp};
use shoal_state::backup::BackupKey;
use shoal_state::protection::*;
use shoal_state::storage::{Round, RoundVolume};
use shoal_wire::v1::{VolumeCall, VolumeOutcome, VolumeReply, VolumeTicket};

use super::*;

pub(crate) fn read_only_destination() -> Vec<u8> {
    let writes = [ProtectionWrite::ReadOnly(true), ProtectionWrite::Forked];
    let offsite = Offsite { is_read_only: true, ..Offsite::default() };
    let records = [ProtectionRecord::Offsite(offsite.into()), ProtectionRecord::ForkedAt(Timestamp(1))];
    codec::encode(&(writes, records), ShoalVersion::new(0, 4)).unwrap()
}

pub(crate) fn waits_and_retention() -> Vec<u8> {
    let waits = [Wait::Node, Wait::Commands, Wait::Transfers, Wait::Deletion];
    let writes = waits.map(|wait| Work::Retention.write(WorkChange::Waits(Some(wait))));
    let retention = WorkStatus { waits_for: Some(Wait::Transfers), ..WorkStatus::default() };
    codec::encode(&(writes, Offsite { retention, ..Offsite::default() }), ShoalVersion::new(0, 4)).unwrap()
}

pub(crate) fn empty_backup() -> Vec<u8> {
    let snapshot = LastSnapshot { id: "a".into(), content: 1, is_empty: true };
    codec::encode(&snapshot, ShoalVersion::new(0, 4)).unwrap()
}

pub(crate) fn protection() -> Vec<u8> {
    let (stamp, time, at) =
        (VolumeStamp::new(VolumeId::from_u128(3)), Duration::from_millis(4), Timestamp(5));
    let (volume, id, ticket, key) =
        (|| "data".to_owned(), MoveId::from_u128(6), VolumeTicket(7), BackupKey([8; 32]));
    let point = RecoveryPoint {
        stamp,
        at,
        content: 9,
        has_files: true,
        bytes: 10,
        pause: time,
        consistency: Consistency::Unknown,
        kept_at: None,
    };
    let lineage = Lineage { id: stamp.id, first: 1, last: 2 };
    let takeover = |data| Takeover {
        node: node(2),
        data,
        stamp,
        replaced_name: "a".into(),
        previous: None,
        reverts: None,
        directories: [].into(),
    };
    let (promotion, restore) =
        (takeover(TakeoverData::Replica(stamp)), takeover(TakeoverData::Restored("b".into())));
    let (failure, snapshot) = (
        Failure { message: "c".into(), is_disk_fault: true },
        LastSnapshot { id: "d".into(), content: 9, is_empty: false },
    );
    let status = WorkStatus {
        requested_at: Some(at),
        succeeded_at: None,
        failure: Some(failure.clone()),
        copied_bytes: 11,
        waits_for: None,
    };
    let destination = Destination {
        url: "e".into(),
        access_key_id: "f".into(),
        secret_access_key: Secret(vec![12]),
        region: "g".into(),
        ca: "h".into(),
        ssh_key: Secret(vec![13]),
        known_hosts: "i".into(),
    };
    let changes = [
        ProtectionChange::Measured(14),
        ProtectionChange::ResetReplica(node(2)),
        ProtectionChange::RemoveReplica(node(2)),
        ProtectionChange::Replicated { source: node(1), target: node(2), point },
        ProtectionChange::BackedUp(snapshot.clone()),
        ProtectionChange::TakeOver { takeover: promotion.clone(), continues: true },
        ProtectionChange::TakenOver(stamp),
        ProtectionChange::Superseded(node(1)),
        ProtectionChange::Checked { node: node(1), is_found: false },
    ];
    let writes: [Write; 9] = [
        Work::Replica(volume(), node(2)).write(WorkChange::Requested),
        Work::Images(volume(), node(2)).write(WorkChange::Copied(15)),
        Work::Backup(volume()).write(WorkChange::Failed(failure)),
        Work::Takeover(volume()).write(WorkChange::Succeeded { at, request: None }),
        Work::Upload.write(WorkChange::Requested),
        Work::Verification.write(WorkChange::Requested),
        ProtectionWrite::SetDestination {
            destination: destination.clone(),
            key: key.clone(),
            verify_interval: time,
        }
        .into(),
        ProtectionWrite::RemoveDestination.into(),
        ProtectionWrite::KeyAdded(key.clone()).into(),
    ];
    let offsite = Offsite {
        destination: destination.clone(),
        key: key.clone(),
        verify_interval: time,
        changed_at: at,
        uploads: status.clone(),
        verification: WorkStatus::default(),
        retention: WorkStatus::default(),
        is_read_only: false,
    };
    let record = VolumeProtection {
        kept_point: WorkStatus::default(),
        bytes: 16,
        replicas: [(node(2), Replica { point: Some(point), updates: status.clone(), ..Replica::default() })]
            .into(),
        lineage: Some(lineage),
        backups: WorkStatus::default(),
        last_snapshot: Some(snapshot),
        takeover: Some((promotion, status)),
        superseded: [(node(1), "j".to_owned())].into(),
        ..VolumeProtection::default()
    };
    let records =
        [ProtectionRecord::Offsite(offsite.into()), ProtectionRecord::Volume(volume(), record.into())];
    let round = || Round {
        min_version: None,
        target: node(2),
        volumes: vec![RoundVolume { name: volume(), stamp, lineage, has_point: true, has_files: false }],
        pause: Some(time),
        commands: [(
            TaskId::from_u128(17),
            PointCommands { before: Some("k".into()), after: None, timeout: time },
        )]
        .into(),
    };
    let calls = [
        VolumeCall::Seed { id, volume: volume() },
        VolumeCall::AllowRound { round: round(), ticket },
        VolumeCall::ReceiveRound { round: round(), source: node(1), addr: "l".into(), ticket },
        VolumeCall::TakeOver {
            volume: volume(),
            takeover: restore,
            labels: [("m".into(), "n".into())].into(),
        },
        VolumeCall::Supersede { volume: volume(), current: stamp, new_name: "o".into() },
        VolumeCall::RemoveReplica { volume: volume(), keeps_data: true },
        VolumeCall::Measure { volume: volume() },
        VolumeCall::CheckReplica { volume: volume() },
        VolumeCall::ExportReplicas { volumes: vec![volume()] },
        VolumeCall::Import { id, volume: volume(), labels: [].into() },
        VolumeCall::CheckDestination { destination: destination.into(), key },
        VolumeCall::Export { volume: volume(), is_live: true },
    ];
    let outcomes = [
        VolumeOutcome::Done,
        VolumeOutcome::Size(18),
        VolumeOutcome::Points(vec![point]),
        VolumeOutcome::PointLost,
    ];
    let replies = (VolumeReply::Archive(point), outcomes.map(|it| VolumeReply::Finished(Ok(it))));
    bytes(&(changes.map(|it| it.of("data")), writes, records.map(Record::Protection), calls, replies))
}
