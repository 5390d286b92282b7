use super::*;
use crate::discovery::RequestError;
use crate::tables::kv::quota::{OWNER_MAX, TOTAL_MAX};
use crate::tables::kv::store::TOMBSTONES_MAX;
use crate::tables::kv::transaction::RESULTS_MAX;

fn fill(state: &mut State, prefix: &str, count: usize) {
    let ops = (0..count).map(|number| op(&format!("{prefix}{number}"), Verb::Set(value(""))));
    run_as(state, &ADMIN, ops.collect()).unwrap();
}

#[test]
fn unused_store_adds_nothing_to_a_snapshot() {
    let mut state = State::default();
    run(&mut state, "absent", Verb::Delete).unwrap();
    assert!(
        state
            .records()
            .all(|it| matches!(it, crate::store::Record::Applied(_) | crate::store::Record::Needs(_)))
    );
    assert_eq!(
        (state.discovery_index(), state.kv().key_index("a"), state.kv().tree_index("", |_| true)),
        (1, 1, 1)
    );
}

#[test]
fn command_raises_the_index_once_and_emits_no_events() {
    let mut state = State::default();
    let set =
        |key| Write::Kv(KvWrite::Transaction { ops: vec![op(key, Verb::Set(value("")))], owner: ADMIN });
    let applied = state.apply(7, 1, Command { writes: vec![set("a"), set("b")], ..Command::default() });
    assert_eq!(applied.unwrap().events, []);
    assert_eq!((state.discovery_index(), state.kv().key_index("a"), state.kv().key_index("b")), (2, 2, 2));
}

#[test]
fn results_contain_bytes_only_for_reads() {
    let mut state = State::default();
    let set = Verb::Set(Value { flags: 7, ..value("x") });
    let ops = [set, Verb::Get, Verb::CheckIndex(2), Verb::GetTree, Verb::Delete, Verb::CheckNotExists];
    let entries = run_as(&mut state, &ADMIN, ops.map(|verb| op("a", verb)).into()).unwrap().into_entries();
    let found: Vec<_> = entries.iter().map(|it| (it.value.bytes.0.len(), it.value.flags)).collect();
    assert_eq!(found, [(0, 7), (1, 7), (0, 7), (1, 7)]);
}

#[test]
fn failed_transaction_reports_each_operation() {
    let ops = vec![
        op("a", Verb::Lock(value(""), SessionId::NONE)),
        op("b", Verb::Set(value(""))),
        op("a", Verb::Get),
        op("b", Verb::CheckIndex(9)),
    ];
    let error = run_as(&mut State::default(), &ADMIN, ops).unwrap_err();
    let expected = [
        (0, "missing session"),
        (2, "key \"a\" doesn't exist"),
        (3, "failed index check for key \"b\", current modify index 2 != 9"),
    ];
    assert_eq!(error.failures(), expected.map(|(op, message)| (op, message.to_owned())));
}

#[test]
fn error_size_is_bounded() {
    let ops = vec![op(&"€".repeat(600), Verb::Get); OPS_MAX];
    let failures = Kv::default().read(&ops).unwrap_err().failures();
    assert!(failures.iter().map(|(_, message)| message.len()).sum::<usize>() < 2048);
}

#[test]
fn result_count_is_bounded() {
    let mut state = State::default();
    fill(&mut state, "", RESULTS_MAX / 2);
    let read = |count| state.kv().read(&vec![op("", Verb::GetTree); count]);
    assert!(read(2).is_ok());
    assert!(matches!(read(3), Err(KvError::Quota(_))));
}

#[test]
fn pruned_tombstones_keep_indexes_from_decreasing() {
    let mut state = State::default();
    run(&mut state, "kept", Verb::Set(value(""))).unwrap();
    fill(&mut state, "many/", TOMBSTONES_MAX * 2);
    let mut deleted_at = Vec::new();
    for number in 0..TOMBSTONES_MAX + 10 {
        run(&mut state, &format!("many/{number}"), Verb::Delete).unwrap();
        deleted_at.push(state.discovery_index());
    }
    let kv = state.kv();
    assert!(kv.floor > 0 && kv.tombstones.len() < TOMBSTONES_MAX);
    assert!(deleted_at.iter().enumerate().all(|(number, at)| kv.key_index(&format!("many/{number}")) >= *at));
    assert_eq!(kv.key_index("kept"), 2);
    assert_survives_snapshot(&state);

    let before = state.kv().clone();
    run(&mut state, "many/", Verb::DeleteTree).unwrap();
    assert!(state.kv().tombstones.len() <= TOMBSTONES_MAX);
    assert_eq!(state.kv().tree_index("many/", |_| true), state.discovery_index());
    assert_eq!(before.changes(state.kv()).keys.len(), TOMBSTONES_MAX - 10);
    assert_survives_snapshot(&state);
}

#[test]
fn byte_quota_applies_per_owner_and_in_total() {
    let mut state = State::default();
    let large = Value { bytes: Secret(vec![0; (1 << 20) - 8]), flags: 0 };
    let mut fill_as = |name: &str, owner: &Principal| {
        let set = |number: &usize| {
            let ops = vec![op(&format!("{name}{number:07}"), Verb::Set(large.clone()))];
            run_as(&mut state, owner, ops).is_ok()
        };
        (0..100).take_while(set).count()
    };
    let (first, second) = (Principal::Token("first".into()), Principal::Token("second".into()));
    assert_eq!(fill_as("a", &first), OWNER_MAX.bytes >> 20);
    assert_eq!(fill_as("b", &ADMIN), (TOTAL_MAX.bytes - OWNER_MAX.bytes) >> 20);
    assert_eq!(fill_as("c", &second), 0);

    // A full store accepts writes that do not add bytes.
    let same_size = Verb::Set(Value { flags: 1, ..large });
    run_as(&mut state, &first, vec![op("a0000000", same_size.clone())]).unwrap();
    let error = run_as(&mut state, &first, vec![op("b0000000", same_size.clone())]).unwrap_err();
    assert!(error.to_string().contains("a token, network or peer can have at most"), "{error}");
    run_as(&mut state, &second, vec![op("a0000001", same_size.clone())]).unwrap();
    run_as(&mut state, &first, vec![op("b0000000", same_size)]).unwrap();
}

#[test]
fn oversized_requests_are_rejected() {
    let set = |bytes| op("a", Verb::Set(Value { bytes: Secret(vec![0; bytes]), flags: 0 }));
    let is_too_large = |ops: &[Op]| matches!(validate_ops(ops), Err(RequestError::TooLarge(_)));
    let is_invalid = |ops: &[Op]| matches!(validate_ops(ops), Err(RequestError::Invalid(_)));
    assert_eq!(validate_ops(&[set(VALUE_BYTES_MAX), op("", Verb::DeleteTree)]), Ok(()));
    assert_eq!(validate_ops(&vec![set(0); OPS_MAX]), Ok(()));
    assert!(is_too_large(&[set(VALUE_BYTES_MAX), set(1)]) && is_too_large(&vec![set(0); OPS_MAX + 1]));
    assert!(is_invalid(&[op("", Verb::Get)]) && is_invalid(&[op(&"a".repeat(KEY_BYTES_MAX + 1), Verb::Get)]));
}

#[test]
fn key_names_end_at_the_separator() {
    let mut state = State::default();
    for key in ["a/", "a/b", "a/b/c", "a/b/d/e", "a/c::d", "b"] {
        run(&mut state, key, Verb::Set(value(""))).unwrap();
    }
    let names = |prefix, separator| key_names(state.kv().tree(prefix), prefix, separator);
    assert_eq!(names("", "/"), ["a/", "b"]);
    assert_eq!(names("a/", "/"), ["a/", "a/b", "a/b/", "a/c::d"]);
    assert_eq!(names("a/c", "::"), ["a/c::"]);
    assert_eq!(names("a/b/", ""), ["a/b/c", "a/b/d/e"]);
}
