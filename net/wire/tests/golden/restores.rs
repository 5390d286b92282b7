//! The records of restores and kept recovery points, and the calls for commands on backups.

use std::sync::Arc;
use std::time::Duration;

use shoal_model::{RestoreId, VolumeId, VolumeStamp};
use shoal_state::protection::{
    ProtectionRecord, Restore, RestoreRequest, RestoreResult, RestoreWrite, VolumeProtection, Work,
    WorkChange, WorkStatus,
};
use shoal_state::storage::{DrillCheck, DrillCommand};

use super::*;

pub(crate) fn restores() -> Vec<u8> {
    let id = RestoreId::from_u128(1);
    let status = WorkStatus { requested_at: Some(Timestamp(2)), ..WorkStatus::default() };
    let restore = Restore {
        id,
        request: RestoreRequest {
            volume: "a".into(),
            backup: Some("b".into()),
            node: node(3),
            new_name: Some("c".into()),
            is_forced: true,
        },
        volumes: [("c".to_owned(), Some(VolumeStamp::new(VolumeId::from_u128(4))))].into(),
        epoch: Some(5),
        lost_node: Some((node(15), Timestamp(16))),
        status: status.clone(),
        failed_attempts: 6,
        result: Some(RestoreResult::Succeeded(Timestamp(7))),
    };

    let writes = [
        RestoreWrite::Start(Box::new(restore.clone())).into(),
        RestoreWrite::End(id, RestoreResult::Failed("d".into())).into(),
        Work::Restore(id).write(WorkChange::Copied(8)),
        Work::KeptPoint("a".into()).write(WorkChange::Requested),
    ];
    let records = (
        ProtectionRecord::Restore(Arc::new(restore)),
        VolumeProtection { kept_point: status, ..Default::default() },
    );

    let task =
        Task::new(TaskId::from_u128(9), ServiceId::from_u128(10), "db", Slot::Replica(1), Arc::default());
    let command = DrillCommand {
        id: DrillId::from_u128(11),
        container: DrillCheck {
            task,
            files: Vec::new(),
            command: String::new(),
            timeout: Duration::from_secs(12),
        },
        probe: vec!["e".into()],
        words: vec!["f".into()],
        env: vec![Secret(vec![13])],
        user: Some("g".into()),
        dir: Some("h".into()),
    };
    let calls = [
        VolumeCall::KeepReplicas([("a".to_owned(), "i".to_owned())].into()),
        VolumeCall::RunInDrill(Box::new(command)),
    ];

    codec::encode(&(writes, records, calls, VolumeOutcome::Exited(14)), Restore::SINCE).unwrap()
}
