use std::net::IpAddr;
use std::sync::Arc;

use proptest::prelude::*;
use shoal_model::grants::{Access, Grants};
use shoal_model::labels::{CONSUL_HOST, GRANTS, SHARED_ENGINE, validate_network};
use shoal_model::{
    AttachmentId, AuditKind, AuditRecord, Author, Network, NetworkAttachment, NetworkId, NetworkSpec, Node,
    NodeId, ObjectId, Secret, TaskId, Timestamp,
};

use super::*;
use crate::discovery::Source;
use crate::store::{ApplyError, Command, State, Write};
use crate::tenancy::Tenant;
use crate::testkit::catalog::setting;

const NODE: NodeId = NodeId::from_u128(1);
const OTHER_NODE: NodeId = NodeId::from_u128(2);
const GRANTED: NetworkId = NetworkId::from_u128(1);
const PLAIN: NetworkId = NetworkId::from_u128(2);
const EXPIRY: Timestamp = Timestamp(1_000);

fn grants(text: &str) -> Grants {
    text.parse().unwrap()
}

fn digest(secret: &[u8]) -> [u8; 32] {
    [secret[0]; 32]
}

fn apply(state: &mut State, write: Write) -> Result<(), ApplyError> {
    state.apply(state.applied() + 1, 1, Command { writes: vec![write], ..Command::default() }).map(drop)
}

fn create_token(name: &str, secret: &str) -> Write {
    Write::Token(TokenWrite::Create(Box::new(Token {
        name: name.into(),
        digest: digest(secret.as_bytes()),
        grants: Arc::new(grants("key:token:read")),
        created_at: Timestamp(0),
        expires_at: Some(EXPIRY),
    })))
}

fn network(id: NetworkId, grants: &str) -> Write {
    let labels = [(GRANTS.key.to_owned(), grants.to_owned())].into();
    let spec = NetworkSpec { name: id.to_string(), labels, attachable: true, ..NetworkSpec::default() };
    Write::NetworkCreate(Box::new(Network { id, spec, ..Network::default() }))
}

/// Returns a cluster with the token `s`, and a container on [`NODE`] that is in both networks.
fn cluster() -> State {
    let node = |id| Write::NodeCreate(Box::new(Node { id, ..Node::default() }));
    let networks = [GRANTED, PLAIN].map(|network| NetworkAttachment::new(network, Vec::new()));
    let mut state = State::default();
    for write in [
        setting(true),
        node(NODE),
        node(OTHER_NODE),
        network(GRANTED, "key:network:write"),
        network(PLAIN, ""),
        Write::Attach {
            id: AttachmentId::from_u128(7),
            node: NODE,
            networks: networks.into(),
            addresses: Vec::new(),
        },
        create_token("app", "s"),
        create_tenant("shop"),
    ] {
        apply(&mut state, write).unwrap();
    }
    state
}

fn address_in(state: &State, network: NetworkId) -> IpAddr {
    let mut networks = state.attachments().flat_map(|attachment| &attachment.networks);
    networks.find(|it| it.network.id == network).unwrap().addresses[0]
}

fn token(secret: &str) -> Credential {
    Credential::Token(Secret(secret.into()))
}

fn from_worker(
    state: &State,
    node: NodeId,
    credential: &Credential,
    source: Source,
) -> Result<Caller, Denied> {
    Claim::new(Sender::Worker(node), credential, source, digest).authenticate(state, Timestamp(0))
}

#[test]
fn grants_round_trip_through_text() {
    let text = "service:db:write,key:a:b/*:read,node:*:read,address:fd00::/8:write";
    assert_eq!(grants(text).to_string(), text);
    assert_eq!(grants(" address:10.0.0.1:write, ").to_string(), "address:10.0.0.1/32:write");
    assert_eq!(grants(&Grants::all().to_string()), Grants::all());
}

#[test]
fn consul_host_is_rejected_without_grants() {
    let host = (CONSUL_HOST.key.to_owned(), "consul".to_owned());
    let error = validate_network(&[host.clone()].into()).unwrap_err().to_string();
    assert!(error.contains(GRANTS.key), "{error}");
    assert!(validate_network(&[host, (GRANTS.key.to_owned(), "key:a:read".to_owned())].into()).is_ok());
}

#[test]
fn invalid_grant_is_rejected_with_its_text() {
    for text in
        ["db", "service:db", "service::read", "key:a*b:read", "user:a:read", "key:a:all", "address:a:write"]
    {
        let error = text.parse::<Grants>().unwrap_err().to_string();
        assert!(error.starts_with(&format!("invalid grant {text:?}: expected")), "{error}");
        assert!(validate_network(&[(GRANTS.key.to_owned(), text.to_owned())].into()).is_err());
    }
    assert!("key:a:read,".repeat(65).parse::<Grants>().is_err());
}

#[test]
fn grant_allows_only_its_kind_names_and_access() {
    let grants = grants("key:app/*:write,key:one:read,service:web:read");
    assert!(grants.allows_key("app/a", Access::Read) && grants.allows_tree("app/a", Access::Write));
    assert!(!grants.allows_key("app", Access::Read) && !grants.allows_tree("app", Access::Read));
    assert!(grants.allows_key("one", Access::Read) && !grants.allows_key("one", Access::Write));
    assert!(!grants.allows_key("one1", Access::Read) && !grants.allows_tree("one", Access::Read));
    assert!(grants.allows_service("web", Access::Read) && !grants.allows_service("one", Access::Read));
    assert!(!grants.allows_node("web", Access::Read));
}

#[test]
fn network_grants_need_a_container_on_the_sending_node() {
    let state = cluster();
    let (granted, plain) = (address_in(&state, GRANTED), address_in(&state, PLAIN));
    let anonymous = |node, source| from_worker(&state, node, &Credential::Anonymous, source);
    let caller = anonymous(NODE, Source::Overlay(GRANTED, granted)).unwrap();
    assert_eq!(
        (caller.principal, &*caller.grants),
        (Principal::Network(GRANTED), &grants("key:network:write"))
    );
    assert_eq!(caller.container, Some(TaskId::from_u128(7)));
    for (node, source) in [
        (OTHER_NODE, Source::Overlay(GRANTED, granted)),
        (NODE, Source::Overlay(GRANTED, plain)),
        (NODE, Source::Overlay(PLAIN, plain)),
        (NODE, Source::Remote(granted)),
        (NODE, Source::Host),
    ] {
        assert_eq!(anonymous(node, source), Err(Denied::NoCredential), "{source:?}");
    }
    let remote = from_worker(&state, NODE, &token("s"), Source::Remote(granted)).unwrap();
    assert!(remote.addresses.is_empty(), "expected an overlay address to belong only to a known container");
}

#[test]
fn container_is_known_to_another_node_only_if_both_share_an_engine() {
    let caller_through_other_node = |sharing: &[NodeId]| {
        let mut state = cluster();
        for &id in sharing {
            let mut spec = state.node(id).unwrap().spec.clone();
            spec.labels.insert(SHARED_ENGINE.key.into(), "true".into());
            apply(&mut state, Write::NodeSpec(id, spec)).unwrap();
        }

        let source = Source::Overlay(GRANTED, address_in(&state, GRANTED));
        from_worker(&state, OTHER_NODE, &Credential::Anonymous, source)
    };

    let caller = caller_through_other_node(&[NODE, OTHER_NODE]).unwrap();
    assert_eq!((caller.principal, caller.node), (Principal::Network(GRANTED), Some(NODE)));

    assert_eq!(caller_through_other_node(&[NODE]), Err(Denied::NoCredential));
    assert_eq!(caller_through_other_node(&[OTHER_NODE]), Err(Denied::NoCredential));
}

#[test]
fn token_replaces_network_grants_and_a_wrong_one_is_denied() {
    let state = cluster();
    let source = Source::Overlay(GRANTED, address_in(&state, GRANTED));
    assert_eq!(*from_worker(&state, NODE, &token("s"), source).unwrap().grants, grants("key:token:read"));
    assert_eq!(from_worker(&state, NODE, &token("x"), source), Err(Denied::InvalidToken));
}

#[test]
fn only_clients_on_the_host_own_its_loopback_address() {
    let (state, loopback) = (cluster(), IpAddr::from([127, 0, 0, 1]));
    let owns =
        |source| from_worker(&state, NODE, &token("s"), source).unwrap().require_address(loopback).is_ok();
    assert!(owns(Source::Host));
    assert!(!owns(Source::Remote(loopback)) && !owns(Source::Overlay(GRANTED, loopback)));
}

#[test]
fn token_ends_with_expiry_revocation_or_the_setting() {
    let old = cluster();
    let claim = Claim::new(Sender::Manager(NODE), &token("s"), Source::Host, digest);
    assert!(claim.authenticate(&old, Timestamp(EXPIRY.0 - 1)).is_ok());
    assert_eq!(claim.authenticate(&old, EXPIRY), Err(Denied::InvalidToken));
    for (write, ends) in [
        (Write::Token(TokenWrite::Remove("app".into())), true),
        (setting(false), true),
        (create_token("other", "t"), false),
    ] {
        let mut new = old.clone();
        apply(&mut new, write).unwrap();
        assert_eq!((claim.authenticate(&new, Timestamp(0)).is_err(), may_revoke(&old, &new)), (ends, ends));
    }
}

#[test]
fn only_a_manager_can_claim_to_be_an_administrator() {
    let state = cluster();
    let claim = |sender| {
        Claim::new(sender, &Credential::Administrator, Source::Host, digest)
            .authenticate(&state, Timestamp(0))
    };
    assert!(claim(Sender::Manager(NODE)).unwrap().is_administrator());
    assert!(claim(Sender::Worker(NODE)).is_err() && claim(Sender::Peer("dc2".into())).is_err());
    assert!(from_worker(&state, NODE, &Credential::Node, Source::Host).unwrap().grants.0.is_empty());
    assert!(from_worker(&state, NodeId::from_u128(9), &token("s"), Source::Host).is_err());
}

#[test]
fn tokens_are_unique_and_survive_a_snapshot() {
    let mut state = cluster();
    assert_eq!(apply(&mut state, create_token("app", "t")), Err(TokenError::NameTaken("app".into()).into()));
    assert_eq!(apply(&mut state, create_token("other", "s")), Err(TokenError::SecretTaken.into()));
    assert_eq!(State::from_records(state.records()).unwrap().tokens(), state.tokens());
}

fn deployer(tenant: &str) -> Role {
    Role::deployer(tenant.into())
}

/// Creates a tenant with one stack of the same name.
pub(crate) fn create_tenant(name: &str) -> Write {
    Write::Tenant(Box::new(Tenant { name: name.into(), stacks: [name.into()].into(), ..Tenant::default() }))
}

pub(crate) fn create_user(name: &str, secret: &str) -> Write {
    let Write::Token(TokenWrite::Create(token)) = create_token(name, secret) else { unreachable!() };
    let user = User::new(name.into(), deployer("shop"), token.digest, [9; 32]);
    Write::Token(TokenWrite::CreateUser(token, Box::new(user)))
}

#[test]
fn roles_have_exactly_their_permissions() {
    use Permission::{Administer, Deploy, View};
    let all = [View, Deploy, Administer];
    let allowed = |role: Role| all.into_iter().filter(|it| role.allows(*it)).collect::<Vec<_>>();
    assert_eq!(allowed(Role::Viewer), [View]);
    assert_eq!(allowed(deployer("shop")), [View, Deploy]);
    assert_eq!(allowed(Role::Administrator), all);
    assert!(Role::Viewer.grants().keys(Access::Read).next().is_none());
}

#[test]
fn user_survives_a_snapshot_and_ends_with_its_token() {
    let mut state = cluster();
    assert!(apply(&mut state, create_user("app", "u")).is_err(), "the name belongs to a token");
    apply(&mut state, create_user("ci", "u")).unwrap();
    let loaded = State::from_records(state.records()).unwrap();
    assert_eq!(loaded.tokens().user_with_certificate(&[9; 32]).unwrap().name, "ci");
    apply(&mut state, Write::Token(TokenWrite::Remove("ci".into()))).unwrap();
    assert_eq!(state.tokens(), cluster().tokens());
}

#[test]
fn worker_cannot_use_a_token_digest_as_a_credential() {
    let mut state = cluster();
    apply(&mut state, create_user("ci", "u")).unwrap();
    let credential = Credential::User(digest(b"u"));
    assert!(from_worker(&state, NODE, &credential, Source::Host).is_err());
    let local = Claim::new(Sender::Manager(NODE), &credential, Source::Host, digest);
    assert_eq!(local.authenticate(&state, Timestamp(0)).unwrap().principal, Principal::Token("ci".into()));
    assert_eq!(local.authenticate(&state, EXPIRY), Err(Denied::InvalidToken));
}

#[test]
fn record_is_kept_by_its_object_and_by_its_user() {
    let eva = || Author::Client { name: "eva".into(), node: "h1".into() };
    let mut state = State::default();
    apply(&mut state, Write::audit(ObjectId::Cluster, AuditRecord::new(eva(), "both"))).unwrap();
    apply(&mut state, Write::audit(None, AuditRecord::new(eva(), "user"))).unwrap();
    apply(&mut state, Write::audit(ObjectId::Cluster, AuditRecord::by_cluster("object"))).unwrap();
    let history = state.changes(ObjectId::Cluster).iter().map(|it| (it.version, it.description.as_str()));
    assert_eq!(history.collect::<Vec<_>>(), [(1, "both"), (3, "object")]);
    let log = state.audit_log().iter().map(|it| (it.version, it.description.as_str()));
    assert_eq!(log.collect::<Vec<_>>(), [(1, "both"), (2, "user")]);
}

#[test]
fn audit_flood_displaces_only_its_own_records() {
    let mut state = State::default();
    let mut record = |user: &str, kind, at| {
        let by = Author::Client { name: user.into(), node: String::new() };
        let writes = vec![Write::audit(None, AuditRecord { kind, ..AuditRecord::new(by, "") })];
        state.apply(at, 1, Command { at: Timestamp(at), writes, ..Command::default() }).unwrap();
    };
    record("alice", AuditKind::Denial, 0);
    record("mallory", AuditKind::Change, 0);
    for at in 1..=AUDIT_RECORDS_MAX as u64 {
        record("mallory", AuditKind::Denial, at);
    }
    let times: Vec<_> = state.audit_log().iter().map(|record| record.at.0).collect();
    assert_eq!((times.len(), &times[..3]), (AUDIT_RECORDS_MAX, &[0, 0, 3][..]));
    assert_eq!(State::from_records(state.records()).unwrap().audit_log(), state.audit_log());
}

proptest! {
    #[test]
    fn parsed_grants_round_trip(text in "((key|node|address):[a1.:*/ ]{0,6}:(read|write),?){0,3}") {
        if let Ok(parsed) = text.parse::<Grants>() {
            prop_assert_eq!(parsed.to_string().parse::<Grants>(), Ok(parsed));
        }
    }
}

fn newest_user(state: &State) -> Box<User> {
    let tokens = state.tokens();
    Box::new(User::clone(tokens.user(&tokens.named("ci").unwrap().digest).unwrap()))
}

fn renewal(base: Box<User>, secret: &str, overlap_end: Timestamp) -> Write {
    let Write::Token(TokenWrite::Create(token)) = create_token("ci", secret) else { unreachable!() };
    let certificate = digest(secret.as_bytes());
    Write::Token(TokenWrite::RenewUser { base, token, certificate, overlap_end })
}

fn demotion(base: Box<User>) -> Write {
    Write::Token(TokenWrite::UpdateUser {
        base,
        role: Role::Viewer,
        grants: Arc::default(),
        at: Timestamp(0),
    })
}

#[test]
fn update_and_removal_affect_all_credentials_of_a_user() {
    let mut state = cluster();
    apply(&mut state, create_user("ci", "u")).unwrap();
    for (secret, overlap_end) in [("v", Timestamp(1)), ("w", Timestamp(u64::MAX))] {
        let write = renewal(newest_user(&state), secret, overlap_end);
        apply(&mut state, write).unwrap();
    }
    let expiry = |secret: &str| state.tokens().with_digest(&digest(secret.as_bytes())).unwrap().expires_at;
    assert_eq!(["u", "v", "w"].map(expiry), [Timestamp(1), EXPIRY, EXPIRY].map(Some));
    assert!(state.tokens().iter().map(|token| &token.name).eq(["app", "ci"]));

    let stale = newest_user(&state);
    apply(&mut state, demotion(stale.clone())).unwrap();
    assert!(state.tokens().users().map(|user| &user.role).eq([&Role::Viewer; 3]));
    let error = apply(&mut state, renewal(stale, "x", Timestamp(1)));
    assert_eq!(error, Err(TokenError::UserChanged("ci".into()).into()), "it would restore the role");
    assert_eq!(State::from_records(state.records()).unwrap().tokens(), state.tokens());
    apply(&mut state, Write::Token(TokenWrite::Remove("ci".into()))).unwrap();
    assert_eq!(state.tokens(), cluster().tokens());
}

#[test]
fn restore_drops_a_user_that_was_demoted_or_renewed_after_the_backup() {
    let mut backup = cluster();
    apply(&mut backup, create_user("ci", "u")).unwrap();
    let dropped = |change: Write| {
        let mut lost = backup.clone();
        apply(&mut lost, change).unwrap();
        let versions: Vec<_> = lost.tokens().versions().collect();
        Vec::from_iter(backup.tokens().clone().revoke(&versions, Timestamp(1)))
    };
    assert_eq!(dropped(demotion(newest_user(&backup))), ["ci"]);
    assert_eq!(dropped(renewal(newest_user(&backup), "v", Timestamp(0))), ["ci"]);
    assert_eq!(dropped(create_token("other", "t")), [""; 0]);
}

#[test]
fn peer_is_audited_under_a_name_that_no_user_can_have() {
    let claim = Claim::new(Sender::Peer("west".into()), &Credential::Anonymous, Source::Host, digest);
    let record = crate::discovery::audit_record(&cluster(), &claim, AuditKind::Change, String::new);
    assert_eq!(record.unwrap().client(), Some(("peer:west", "")));
    assert!(check_token_name("peer:west").is_err());
}
