//! The catalog, the key-value store, peering and access control.

use super::*;

pub(crate) fn catalog_command() -> Command {
    use shoal_state::catalog::*;
    let (node, id) = (|| "ext".to_owned(), || "db".to_owned());
    let instance = Instance {
        node: node(),
        service: ServiceDefinition { id: id(), name: id(), port: 5432, meta: labels(), ..Default::default() },
        origin: Origin::Catalog,
        registered_by: None,
        owner: None,
        overlay_addresses: Vec::new(),
        failover: vec!["dc2".into()],
        indexes: Indexes::default(),
    };
    let (interval, timeout) = (Duration::from_secs(5), Duration::from_secs(1));
    let kind = CheckKind::Http { request: Box::default(), interval, timeout };
    let spec = CheckSpec { id: id(), service_id: id(), kind, ..CheckSpec::default() };
    let status = CheckStatus { health: Health::Warning, output: "slow".into() };
    let writes = [
        CatalogWrite::RemoveCheck { node: node(), id: id() },
        CatalogWrite::RemoveInstance { node: node(), id: id() },
        CatalogWrite::RemoveNode(node()),
        CatalogWrite::PutNode(Box::new(CatalogNode { name: node(), ..CatalogNode::default() })),
        CatalogWrite::PutInstance(Box::new(instance)),
        CatalogWrite::PutCheck(Box::new(Check { node: node(), spec, ..Check::default() })),
        CatalogWrite::SetStatus { node: node(), id: id(), status },
    ];
    Command { writes: writes.map(Write::Catalog).into(), ..Command::default() }
}

pub(crate) fn catalog_state() -> State {
    let mut state = State::default();
    state.apply(1, 1, catalog_command()).unwrap();
    state
}

/// Encodes the writes, snapshot records and messages of peering.
pub(crate) fn peering() -> Vec<u8> {
    use shoal_state::peering::{Invitation, PeerWrite, Profile, ProfileManager, RemoteError};
    let manager = ProfileManager { id: node(1), addr: ([10, 0, 0, 1], 2377).into(), keys: Some(node_keys()) };
    let profile = Profile {
        cluster_id: ClusterId::from_u128(2),
        version: 3,
        roots: vec![vec![4]],
        managers: vec![manager],
    };
    let (name, shared) = (|| "west".to_owned(), Arc::new(profile.clone()));
    let exports = Arc::new("key:a/*:read".parse().unwrap());
    let invite = PeerWrite::Invite(Invitation {
        name: name(),
        digest: [5; 32],
        exports: None,
        expires_at: Timestamp(6),
    });
    let writes = [
        invite.clone(),
        PeerWrite::Redeem { name: name(), digest: [5; 32], profile: Arc::clone(&shared) },
        PeerWrite::Remove(name()),
        PeerWrite::Add { name: name(), profile: Arc::clone(&shared), exports: None },
        PeerWrite::Profile { previous: shared.clone(), profile: shared },
        PeerWrite::Export { name: name(), exports },
        invite,
    ];
    let command = Command { writes: writes.map(|it| Write::Peer(Box::new(it))).into(), ..Command::default() };
    let mut state = State::default();
    state.apply(1, 1, command.clone()).unwrap();
    let heartbeat = PeerHeartbeat { profile: profile.clone(), has_leader: true };
    let redeem =
        RedeemRequest { secret: Secret(vec![7]), datacenter: name(), profile, proof: node_signature() };
    let update = ExportUpdate { services: vec![("web".into(), Vec::new())], is_complete: true };
    let failed: PeerResponse = Err(RemoteError::Conditions(vec![(1, "stale".into())]));
    bytes(&(command, records(&state), heartbeat, redeem, update, failed))
}

pub(crate) fn tokens_and_requests() -> Vec<u8> {
    use shoal_model::grants::Grants;
    use shoal_state::auth::{Credential, Denied, Token, TokenWrite};
    use shoal_state::discovery::{Blocking, Consistency, Operation, Query, Request, Source};
    let token = Token {
        name: "app".into(),
        digest: [1; 32],
        grants: Arc::new(Grants::all()),
        created_at: Timestamp(2),
        expires_at: Some(Timestamp(3)),
    };
    let writes = [TokenWrite::Create(Box::new(token.clone())), TokenWrite::Remove("app".into())];
    let blocking = Some(Blocking { index: 4, wait: Duration::from_secs(5) });
    let request = Request {
        credential: Credential::Token(Secret(vec![6])),
        source: Source::Overlay(NetworkId::from_u128(7), [10, 0, 0, 8].into()),
        datacenter: Some("west".into()),
        operation: Operation::Read {
            query: Query::Key("a".into()),
            consistency: Consistency::Stale,
            blocking,
        },
    };
    let calls = [DiscoveryCall::Request(9, Box::new(request)), DiscoveryCall::Cancel(9), DiscoveryCall::Ping];
    let replies = [DiscoveryReply::Response(9, Err(Denied::InvalidToken.into())), DiscoveryReply::Pong];
    bytes(&(
        writes.map(Write::Token),
        Record::Token(shoal_state::auth::TokenRecord::Token(Arc::new(token))),
        calls,
        replies,
    ))
}

pub(crate) fn users_and_audit_records() -> Vec<u8> {
    use shoal_state::auth::{self, Credential, RemoteApi, Token, TokenWrite, User};
    let deployer = auth::Role::deployer("shop".into());
    let (name, grants) = ("ci".to_owned(), Arc::new(deployer.grants()));
    let token =
        Token { name: name.clone(), digest: [1; 32], grants, created_at: Timestamp(2), expires_at: None };
    let user = User::new(name, deployer, [1; 32], [3; 32]);
    let (base, at) = (Box::new(user.clone()), Timestamp(4));
    let (role, grants) = (auth::Role::Viewer, Arc::default());
    let update = TokenWrite::UpdateUser { base: base.clone(), role, grants, at };
    let renewal =
        TokenWrite::RenewUser { base, token: Box::new(token.clone()), certificate: [5; 32], overlap_end: at };
    let ca = RootCa { cert_der: vec![4], key_der: Secret(vec![5]) };
    let remote = RemoteApi { is_enabled: true, port: 6, cluster_port: Some(7), names: vec!["a".into()], ca };
    let by = Author::Client { name: "ci".into(), node: "h1".into() };
    let record = AuditRecord {
        object: "service web".into(),
        at: Timestamp(8),
        version: 9,
        revision: Some(1),
        tenant: Some("shop".into()),
        ..AuditRecord::new(by, "created")
    };
    let writes = [
        Write::Token(TokenWrite::CreateUser(Box::new(token), Box::new(user.clone()))),
        Write::Token(update),
        Write::Token(renewal),
        Write::RemoteApi(Box::new(remote.clone())),
        Write::audit(None, record.clone()),
    ];
    let stored = [
        Record::Token(auth::TokenRecord::User(user.into())),
        Record::RemoteApi(remote.into()),
        Record::Audit(record.into()),
    ];
    let roles = [auth::Role::Viewer, auth::Role::Administrator];
    bytes(&(writes, stored, roles, AuditKind::ALL, Credential::User([9; 32])))
}

/// Also checks that a snapshot restores the tenant.
pub(crate) fn tenants() -> Vec<u8> {
    use shoal_state::tenancy::{Quota, Tenant, TenantRecord};
    let grants =
        "port:80 host:a network:b secret:c config:d volume:e label:f resource:g outbound:10.0.0.1@53";
    let tenant = Tenant {
        name: "shop".into(),
        stacks: ["shop".into()].into(),
        grants: grants.split(' ').map(|grant| grant.parse().unwrap()).collect(),
        limits: Quota::ALL.into_iter().filter(|quota| *quota < Quota::Uploads).zip(1..).collect(),
        version: 0,
        created_at: Timestamp(3),
        previews: None,
    };
    let write = Write::Tenant(tenant.into());
    let mut state = State::default();
    state.apply(0, 1, Command { writes: vec![write.clone()], ..Command::default() }).unwrap();
    assert_eq!(State::from_records(state.records()).unwrap(), state);
    let owner = TenantRecord::Owner(ObjectId::Cluster, "shop".into());
    let errors = [ApplyError::Denied("a".into()), ApplyError::TenantConflict("b".into())];
    let confinement = Confinement {
        tenant: "shop".into(),
        tenant_created_at: Timestamp(3),
        stacks: ["shop".into()].into(),
        volumes: ["data".into()].into(),
        memory_bytes: 1,
        pids: 2,
    };
    bytes(&(Expect::Tenant("shop".into()), write, records(&state), owner, errors, confinement))
}

pub(crate) fn node_grant() -> Vec<u8> {
    use shoal_model::version::ShoalVersion;
    let grant: shoal_state::tenancy::TenantGrant = "node:pool=a".parse().unwrap();

    assert!(codec::encode(&grant, ShoalVersion::new(0, 4)).is_err());
    codec::encode(&grant, ShoalVersion::new(0, 5)).unwrap()
}

/// Encodes the writes, snapshot records and messages of the key-value store. Also checks that the
/// records restore the store.
pub(crate) fn key_value_store() -> Vec<u8> {
    use shoal_state::auth::Principal;
    use shoal_state::kv::{Behavior, KvWrite, Op, SessionId, SessionSpec, Value, Verb};
    let (value, owner) = (|| Value { bytes: Secret(vec![1]), flags: 2 }, || Principal::Token("app".into()));
    let (ended, id) = (SessionId(3), SessionId(4));
    let spec = Box::new(SessionSpec {
        node: "ext".into(),
        checks: vec!["db".into()],
        ttl: Some(Duration::from_secs(10)),
        lock_delay: Duration::from_secs(5),
        behavior: Behavior::Delete,
        ..SessionSpec::default()
    });
    let verbs = [
        ("a", Verb::Cas(value(), 0)),
        ("a", Verb::CheckIndex(3)),
        ("a", Verb::Lock(value(), id)),
        ("a", Verb::CheckSession(id)),
        ("a", Verb::Unlock(value(), id)),
        ("a", Verb::Set(value())),
        ("a", Verb::Get),
        ("b", Verb::GetTree),
        ("b", Verb::CheckNotExists),
        ("b", Verb::Delete),
        ("b", Verb::DeleteTree),
        ("b", Verb::DeleteCas(6)),
        ("b", Verb::Lock(value(), ended)),
    ];
    let writes = [
        KvWrite::SessionCreate { id: ended, spec: spec.clone(), owner: owner() },
        KvWrite::SessionCreate { id, spec, owner: owner() },
        KvWrite::Transaction {
            ops: verbs.map(|(key, verb)| Op { key: key.into(), verb }).into(),
            owner: owner(),
        },
        KvWrite::SessionEnd(ended),
        KvWrite::LockDelayEnd(id),
    ];
    let command = Command { writes: writes.map(Write::Kv).into(), ..Command::default() };
    let mut state = catalog_state();
    state.apply(2, 1, command.clone()).unwrap();
    let mut stored = records(&state);
    stored.retain(|extra| matches!(extra, Record::Kv(_)));
    assert_eq!(decoded(&stored).kv(), state.kv());
    let renewed: SessionRenewResponse = Outcome::Done(state.kv().session(id).cloned());
    bytes(&(command, stored, SessionRenewRequest { id, by: owner() }, renewed))
}

pub(crate) fn feed() -> Vec<u8> {
    use shoal_agent::feed::{GrantedNetwork, InstanceKey, InstanceRecord, Key, Record};
    use shoal_state::catalog::OverlayAddress;
    use shoal_wire::v1::{FeedRequest, FeedUpdate};

    let (node, network, address) = (NodeId::from_u128(1), NetworkId::from_u128(2), [10, 0, 0, 1].into());
    let key =
        InstanceKey { peer: Some("dc2".into()), service: "db".into(), node: "n".into(), id: "i".into() };
    let instance = InstanceRecord {
        address: "192.0.2.1".into(),
        is_node_address: true,
        port: 3,
        overlay_addresses: vec![OverlayAddress { network, address, port: 4 }],
        tags: vec!["v1".into()],
        weight: Some(5),
        member: Some(node),
        workload: Some(TaskId::from_u128(6)),
        failover: vec!["dc3".into()],
    };
    let granted = GrantedNetwork { gateways: vec![address], host_name: Some("consul".into()) };
    let changes = [
        (Key::Datacenter, Some(Record::Text("dc1".into()))),
        (Key::Peer("dc2".into()), None),
        (Key::Network(network), Some(Record::Network(granted))),
        (Key::Failover("db".into()), Some(Record::Failover(vec!["dc2".into()]))),
        (Key::Node("n".into()), None),
        (Key::Instance(key), Some(Record::Instance(instance))),
        (Key::Member(node), None),
        (Key::Check(node, "c".into()), Some(Record::Check(Arc::default()))),
    ];
    let changes = changes.map(|(key, record)| (key, record.map(Arc::new))).into();
    bytes(&(FeedRequest { min_index: 7 }, FeedUpdate { changes, completes: Some(8) }))
}

pub(crate) fn tenant_of_previews() -> Vec<u8> {
    use shoal_state::tenancy::{PreviewSettings, Tenant};
    let tenant = Tenant::for_previews(PreviewSettings {
        parent: "shop".into(),
        domain: "a.test".into(),
        count_max: 2,
        lifetime: Duration::from_secs(3),
    });
    codec::encode(&tenant, ShoalVersion::new(0, 4)).unwrap()
}

pub(crate) fn user_with_several_tenants() -> Vec<u8> {
    let role =
        shoal_state::auth::Role::Deployer { tenant: "shop".into(), other_tenants: ["blog".into()].into() };
    let logs =
        shoal_agent::logs::TenantLogs { others: vec![("blog".into(), Timestamp(7))], ..Default::default() };
    codec::encode(&(role, logs), ShoalVersion::new(0, 4)).unwrap()
}
