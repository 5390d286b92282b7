//! Snapshot test for user-facing task, node and update messages. Any change in wording shows up in
//! `wording.txt`.

use std::path::Path;

use shoal_model::{Promotion, RollbackCause, TaskId, Timestamp, UpdateFailure, UpdateState, UpdateStatus};

use crate::{liveness, orchestrator, scheduler};

fn updates() -> Vec<String> {
    let task = TaskId::from_u128(1);
    let why = || "no suitable node".to_owned();
    let failed = || UpdateFailure::TaskFailed(task);
    let back = || RollbackCause::Failure(failed());
    let status = |state| UpdateStatus::new(state, Timestamp(0));
    [
        UpdateStatus { unplaced: Some("web.1".into()), ..status(UpdateState::Updating) },
        UpdateStatus { failed_slots: 1, ..status(UpdateState::Completed) },
        UpdateStatus { failed_slots: 2, ..status(UpdateState::Completed) },
        status(UpdateState::Paused(failed())),
        status(UpdateState::Paused(UpdateFailure::NoNode { task, why: why() })),
        status(UpdateState::Paused(UpdateFailure::NoProgress { task, why: why() })),
        status(UpdateState::RollbackStarted(RollbackCause::User)),
        status(UpdateState::RollbackStarted(back())),
        status(UpdateState::RollingBack(RollbackCause::User)),
        status(UpdateState::RollingBack(back())),
        status(UpdateState::RollbackPaused(failed())),
        status(UpdateState::RollbackCompleted(RollbackCause::User)),
        status(UpdateState::RollbackCompleted(back())),
        status(UpdateState::AwaitsPromotion(Promotion::Step { step: 1, steps: 3 })),
        status(UpdateState::AwaitsPromotion(Promotion::Switch)),
    ]
    .map(|status| status.to_string())
    .into()
}

#[test]
fn user_facing_messages_match_golden_file() {
    let mut text = String::new();
    for (title, examples) in [
        ("a task is stopped or replaced because", orchestrator::reason::examples()),
        ("a task waits because", scheduler::wait_reason::examples()),
        ("update status", updates()),
        ("a node is up, unreachable or down because", liveness::failure_detector::examples()),
    ] {
        text += &format!("# {title}\n{}\n\n", examples.join("\n"));
    }
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("src/wording.txt");
    if std::env::var_os("UPDATE_WORDING").is_some() {
        std::fs::write(&file, &text).unwrap();
    }
    assert_eq!(
        text,
        std::fs::read_to_string(file).unwrap(),
        "the wording changed: review the difference, then rerun with UPDATE_WORDING=1"
    );
}
