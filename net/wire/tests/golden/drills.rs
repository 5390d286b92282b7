//! The records and messages of drills.

use std::sync::Arc;
use std::time::Duration;

use shoal_state::protection::{
    DrillRequest, DrillResult, Drills, ProtectionChange, VolumeProtection, Work, WorkChange,
};
use shoal_state::storage::{DrillCheck, ScratchVolume};

use super::*;

pub(crate) fn drills() -> Vec<u8> {
    let id = DrillId::from_u128(1);
    let service = ServiceId::from_u128(2);
    let timeout = Duration::from_secs(3);
    let request =
        DrillRequest { service, command: Some("a".into()), timeout: Some(timeout), node: Some(node(4)) };
    let result = DrillResult {
        requested_at: Some(Timestamp(5)),
        backup: "b".into(),
        backup_at: Timestamp(6),
        failure: None,
    };

    let writes = [
        ProtectionChange::DrillRequested(request.clone()).of("data"),
        ProtectionChange::Drilled(result.clone()).of("data"),
        Work::Drill("data".into()).write(WorkChange::Copied(7)),
    ];
    let drills = Drills { request: Some(request), last: Some(result), ..Drills::default() };
    let record = VolumeProtection { drills, ..VolumeProtection::default() };

    let task = Task::new(TaskId::from_u128(8), service, "db", Slot::Replica(1), Arc::default());
    let checks = vec![DrillCheck { task, files: vec![Secret(vec![9])], command: "c".into(), timeout }];
    let calls = [
        VolumeCall::ImportScratch(ScratchVolume { drill: id, number: 10 }),
        VolumeCall::Drill { id, checks },
    ];

    codec::encode(&(writes, record, calls, VolumeOutcome::CheckFailed("d".into())), Drills::SINCE).unwrap()
}
