use shoal_model::labels::{CONSUL_API, SESSION_TTL_MIN};
use shoal_model::{
    Cluster, ClusterId, ClusterSpec, JoinTokens, Meta, Node, NodeDescription, NodeId, NodeSpec, NodeState,
    NodeStatus, RootCa,
};

use super::*;
use crate::catalog::{Check, CheckKind, CheckSpec, CheckStatus, Health, SERF_HEALTH};
use crate::tables::kv::quota::OWNER_MAX;

const MEMBER: NodeId = NodeId::from_u128(1);

fn named(name: &str) -> NodeSpec {
    NodeSpec { name: Some(name.into()), ..NodeSpec::default() }
}

fn set_member_state(state: &mut State, node_state: NodeState) {
    let status = NodeStatus { state: node_state, ..NodeStatus::default() };
    apply(state, vec![Write::NodeStatus(MEMBER, status)]).unwrap();
}

/// Returns a state with the catalog turned on and the member `h1`.
fn cluster() -> State {
    let labels = [(CONSUL_API.key.into(), "true".into()), (SESSION_TTL_MIN.key.into(), "2s".into())].into();
    let cluster = Cluster {
        meta: Meta::default(),
        id: ClusterId::from_u128(1),
        spec: ClusterSpec { labels, ..ClusterSpec::default() },
        root_ca: RootCa::default(),
        tokens: JoinTokens::default(),
    };
    let description = Some(NodeDescription { addr: "192.0.2.2:2377".into(), ..NodeDescription::default() });
    let node = Node { id: MEMBER, spec: named("h1"), description, ..Node::default() };
    let mut state = state();
    apply(&mut state, vec![Write::Cluster(Box::new(cluster)), Write::NodeCreate(Box::new(node))]).unwrap();
    set_member_state(&mut state, NodeState::Ready);
    state
}

fn tied(node: &str, check: &str) -> SessionSpec {
    SessionSpec { node: node.into(), checks: vec![check.into()], ..SessionSpec::default() }
}

fn status(health: Health) -> CheckStatus {
    CheckStatus { health, output: String::new() }
}

fn put_check(state: &mut State, node: &str) {
    let spec = CheckSpec { id: "web".into(), kind: CheckKind::Ttl(seconds(9)), ..CheckSpec::default() };
    let check = Check { node: node.into(), spec, status: status(Health::Passing), ..Check::default() };
    apply(state, vec![Write::Catalog(CatalogWrite::PutCheck(Box::new(check)))]).unwrap();
}

fn set_health(state: &mut State, health: Health) {
    let write = CatalogWrite::SetStatus { node: "h1".into(), id: "web".into(), status: status(health) };
    apply(state, vec![Write::Catalog(write)]).unwrap();
}

fn session_ids(state: &State) -> Vec<SessionId> {
    state.kv().sessions().map(|session| session.id).collect()
}

/// Calls `due` once per second within `range`. Returns the first second with writes, and the writes.
fn first_due(timers: &mut Timers, state: &State, range: std::ops::Range<u64>) -> Option<(u64, Vec<KvWrite>)> {
    range.map(|now| (now, timers.due(state, seconds(now)))).find(|(_, writes)| !writes.is_empty())
}

#[test]
fn session_id_is_written_as_a_uuid() {
    let text = "0df4238a-882b-9ddc-4a9d-5b6758e4159e";
    assert_eq!(text.parse::<SessionId>().unwrap().to_string(), text);
    for invalid in ["", "nope", &text[1..], &text.replace('-', ""), &text.replacen('0', "+", 1)] {
        assert!(invalid.parse::<SessionId>().is_err(), "{invalid}");
    }
}

#[test]
fn ttl_minimum_comes_from_the_cluster_label() {
    let validate = |state: &State, ttl| validate_session(state, &SessionSpec { ttl: Some(ttl), ..spec() });
    let error = validate(&state(), seconds(5)).unwrap_err().to_string();
    assert_eq!(error, "Invalid Session TTL '5000000000', must be between [10s=24h0m0s]");
    assert!(validate(&state(), seconds(10)).is_ok() && validate(&state(), Duration::ZERO).is_ok());
    assert!(validate(&cluster(), seconds(2)).is_ok() && validate(&cluster(), seconds(86_401)).is_err());
}

#[test]
fn session_of_another_principal_cannot_be_used() {
    let (mut state, [owner, other]) = (state(), ["a", "b"].map(|name| Principal::Token(name.into())));
    create_as(&mut state, &owner, ONE, spec()).unwrap();
    let (lock, unlock) = (op("a", Verb::Lock(value(""), ONE)), op("a", Verb::Unlock(value(""), ONE)));
    let error = run_as(&mut state, &other, vec![lock.clone()]).unwrap_err();
    assert_eq!(error.to_string(), "invalid session \"00000000-0000-0000-0000-000000000001\"");
    run_as(&mut state, &owner, vec![lock]).unwrap();
    assert!(matches!(run_as(&mut state, &other, vec![unlock.clone()]), Err(KvError::Condition { .. })));
    run_as(&mut state, &ADMIN, vec![unlock]).unwrap();
}

#[test]
fn session_quota_applies_per_owner() {
    let (mut state, owner) = (state(), Principal::Token("a".into()));
    let created =
        (1..).take_while(|id| create_as(&mut state, &owner, SessionId(*id), spec()).is_ok()).count();
    assert_eq!(created, OWNER_MAX.sessions);
    create(&mut state, SessionId(u128::MAX), spec());
    write(&mut state, KvWrite::SessionEnd(ONE)).unwrap();
    create_as(&mut state, &owner, ONE, spec()).unwrap();
}

#[test]
fn session_needs_its_node_and_healthy_checks() {
    let mut state = cluster();
    put_check(&mut state, "h1");
    set_health(&mut state, Health::Critical);
    set_member_state(&mut state, NodeState::Down);
    for (spec, message) in [
        (tied("h2", SERF_HEALTH), "Missing node registration"),
        (tied(EXTERNAL, SERF_HEALTH), "Missing check 'serfHealth' registration"),
        (tied("h1", SERF_HEALTH), "Check 'serfHealth' is in critical state"),
        (tied("h1", "web"), "Check 'web' is in critical state"),
    ] {
        assert_eq!(create_as(&mut state, &ADMIN, ONE, spec), Err(KvError::SessionCheck(message.into())));
    }
}

#[test]
fn critical_check_ends_its_sessions_in_the_same_command() {
    let mut state = cluster();
    put_check(&mut state, "h1");
    create(&mut state, ONE, tied("h1", "web"));
    create(&mut state, TWO, tied("h1", SERF_HEALTH));
    run(&mut state, "a", Verb::Lock(value(""), ONE)).unwrap();
    set_health(&mut state, Health::Warning);
    assert_eq!(session_ids(&state), [ONE, TWO]);
    let index = state.discovery_index() + 1;
    set_health(&mut state, Health::Critical);
    assert_eq!(session_ids(&state), [TWO]);
    let entry = state.kv().entry("a").unwrap();
    assert_eq!((entry.session, entry.modify_index, state.discovery_index()), (None, index, index));
}

#[test]
fn sessions_survive_a_rename_and_end_with_their_node() {
    let mut state = cluster();
    create(&mut state, ONE, tied("h1", SERF_HEALTH));
    create(&mut state, TWO, spec());
    apply(&mut state, vec![Write::NodeSpec(MEMBER, named("renamed"))]).unwrap();
    assert_eq!(session_ids(&state), [ONE, TWO]);
    apply(&mut state, vec![Write::NodeRemove(MEMBER)]).unwrap();
    assert_eq!(session_ids(&state), [TWO]);
    apply(&mut state, vec![Write::Catalog(CatalogWrite::RemoveNode(EXTERNAL.into()))]).unwrap();
    assert_eq!(state.kv().usage(), Usage::default());
}

#[test]
fn session_expires_at_twice_its_ttl_after_the_last_renewal() {
    let (mut state, mut timers) = (state(), Timers::default());
    create(&mut state, ONE, SessionSpec { ttl: Some(seconds(10)), ..spec() });
    create(&mut state, TWO, SessionSpec { ttl: Some(Duration::ZERO), ..spec() });
    assert_eq!(first_due(&mut timers, &state, 0..20), None);
    assert!(timers.renew(ONE, seconds(19)));
    assert_eq!(first_due(&mut timers, &state, 20..99), Some((39, vec![KvWrite::SessionEnd(ONE)])));
    // The end may have been proposed, so it is repeated and a renewal fails.
    assert!(!timers.renew(ONE, seconds(39)));
    assert_eq!(timers.due(&state, seconds(40)), [KvWrite::SessionEnd(ONE)]);
    assert_eq!(first_due(&mut Timers::default(), &state, 40..99).unwrap().0, 60);
}

#[test]
fn stalled_leader_does_not_expire_sessions() {
    let (mut state, mut timers) = (state(), Timers::default());
    create(&mut state, ONE, SessionSpec { ttl: Some(seconds(10)), ..spec() });
    assert_eq!(timers.due(&state, seconds(0)), []);
    assert_eq!(first_due(&mut timers, &state, 500..600).unwrap().0, 519);
}

#[test]
fn session_ends_only_after_its_node_stays_down() {
    let (mut state, mut timers) = (cluster(), Timers::default());
    create(&mut state, ONE, tied("h1", SERF_HEALTH));
    create(&mut state, TWO, SessionSpec { node: "h1".into(), ..spec() });
    set_member_state(&mut state, NodeState::Down);
    assert_eq!(first_due(&mut timers, &state, 0..9), None);
    set_member_state(&mut state, NodeState::Ready);
    assert_eq!(first_due(&mut timers, &state, 9..20), None);
    set_member_state(&mut state, NodeState::Down);
    assert_eq!(first_due(&mut timers, &state, 20..99), Some((30, vec![KvWrite::SessionEnd(ONE)])));
}

#[test]
fn lock_delay_is_limited_to_its_range() {
    for (requested, effective) in
        [(Duration::from_millis(1), None), (seconds(5), Some(5)), (seconds(99), Some(60))]
    {
        let mut state = state();
        create(&mut state, ONE, SessionSpec { lock_delay: requested, ..spec() });
        run(&mut state, "a", Verb::Lock(value(""), ONE)).unwrap();
        write(&mut state, KvWrite::SessionEnd(ONE)).unwrap();
        assert_eq!(Timers::are_needed(state.kv()), effective.is_some());
        let expected = effective.map(|at| (at, vec![KvWrite::LockDelayEnd(ONE)]));
        assert_eq!(first_due(&mut Timers::default(), &state, 0..200), expected);
    }
}

#[test]
fn lock_delays_of_one_owner_leave_the_quota_of_another() {
    let (mut state, [first, second]) = (state(), ["a", "b"].map(|name| Principal::Token(name.into())));
    let fill = |state: &mut State, owner: &Principal, letter: &str, verb: Verb| {
        let ops = |number: &usize| vec![op(&format!("{number}{}", letter.repeat(1 << 20)), verb.clone())];
        (0..100).take_while(|number| run_as(state, owner, ops(number)).is_ok()).count()
    };
    create_as(&mut state, &first, ONE, SessionSpec { lock_delay: seconds(60), ..spec() }).unwrap();
    let locked = fill(&mut state, &first, "a", Verb::Lock(value(""), ONE));
    write(&mut state, KvWrite::SessionEnd(ONE)).unwrap();
    assert_eq!(fill(&mut state, &first, "c", Verb::Set(value(""))), 0);
    assert_eq!((locked, fill(&mut state, &second, "b", Verb::Set(value("")))), (31, 31));
}
