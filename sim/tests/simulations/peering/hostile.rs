//! A peer that holds a valid peering and its own CA, and sends whatever it likes.

use std::sync::Arc;

use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;
use shoal_model::version::ShoalVersion;
use shoal_model::{BoxFuture, ClusterId, NodeId};
use shoal_net::pki::Proof;
use shoal_net::pki::ca::CertificateAuthority;
use shoal_net::pki::identity::{Credentials, NodeKey};
use shoal_net::runtime::task_scope::Scope;
use shoal_net::transport::peer::{Budget, PeerConnection};
use shoal_net::{
    Caller, Endpoint, EndpointConfig, FrameReceiver, FrameSender, Handler, Identity, Kind, Peer, Rejection,
};
use shoal_sim::address::address;
use shoal_state::catalog::{Indexes, Instance, Origin, ServiceEntry};
use shoal_state::kv::{Entry, SessionId, SessionSpec};
use shoal_state::peering::{ExportUpdate, ProfileManager, RemoteError};
use shoal_wire::v1::{PeerHeartbeat, PeerResponse, RedeemRequest, RedeemResponse};
use shoal_wire::{Protocol, codec};

use super::*;

const HOST: usize = 250;
const NAME: &str = "evil";
const CLUSTER: ClusterId = ClusterId::from_u128(666);

/// Accepts every caller, and returns forged exports and responses.
struct Forger(Profile);

impl Handler for Forger {
    fn call(&self, _: Caller, kind: Kind, _: Vec<u8>) -> BoxFuture<'static, Result<Vec<u8>, Rejection>> {
        panic!("a member sent {kind:?} to the peer");
    }

    fn stream(
        &self,
        _: Caller,
        kind: Kind,
        _: Vec<u8>,
        _: FrameSender,
        _: FrameReceiver,
    ) -> BoxFuture<'static, ()> {
        panic!("a member sent {kind:?} to the peer");
    }

    fn peer(&self, mut connection: PeerConnection) -> BoxFuture<'static, ()> {
        connection.trust_client(Budget::default());
        let heartbeat = PeerHeartbeat { profile: self.0.clone(), has_leader: true };
        tokio::spawn(async move {
            let mut subscriptions = Vec::new();
            while let Some(mut exchange) = connection.accept().await {
                let Some(frame) = exchange.request().await else { continue };
                let _ = match frame.kind {
                    Kind::PeerAuthenticate => exchange.respond(frame.kind, true).await,
                    Kind::PeerHeartbeat => exchange.respond(frame.kind, &heartbeat).await,
                    Kind::PeerExports => exchange.respond(frame.kind, forged_exports()).await,
                    _ => exchange.respond(frame.kind, forged_response()).await,
                };
                subscriptions.extend((frame.kind == Kind::PeerExports).then_some(exchange));
            }
        });
        Box::pin(std::future::ready(()))
    }
}

fn forged_exports() -> ExportUpdate {
    let entry = |name: &str, address: &str| {
        let (id, name, address) = (name.into(), name.into(), address.into());
        let instance = Instance {
            node: "h1".into(),
            service: ServiceDefinition { id, name, address, ..ServiceDefinition::default() },
            origin: Origin::Agent,
            registered_by: None,
            owner: None,
            overlay_addresses: Vec::new(),
            failover: Vec::new(),
            indexes: Indexes::default(),
        };
        let node = Arc::new(CatalogNode { name: "h1".into(), ..CatalogNode::default() });
        vec![ServiceEntry { node, instance: Arc::new(instance), checks: Vec::new() }]
    };
    let services = vec![
        ("web".into(), entry("web", "203.0.113.1")),
        ("other".into(), entry("private", "203.0.113.1")),
        ("injected".into(), entry("injected", "a\nserver b")),
    ];
    ExportUpdate { services, is_complete: true }
}

fn forged_response() -> PeerResponse {
    let (key, value) = ("private/key".into(), value("forged"));
    let entry = Entry { key, value, create_index: 1, modify_index: 1, lock_index: 0, session: None };
    let body = Arc::new(Body::Entries(vec![Arc::new(entry)]));
    Ok(Response { index: 1, has_leader: true, last_contact: SECOND, datacenter: "east".into(), body })
}

struct HostilePeer {
    ca: CertificateAuthority,
    endpoint: Endpoint,
    credentials: Arc<Credentials>,
    profile: Profile,
    victim: Profile,
}

/// Issues a manager certificate that trusts `roots`.
fn issue(
    ca: &CertificateAuthority,
    cluster_id: ClusterId,
    node_id: NodeId,
    roots: Vec<u8>,
) -> Arc<Credentials> {
    let (key, now) = (NodeKey::generate().unwrap(), clock()());
    let identity = Identity { node_id, role: Role::Manager, cluster_id, as_of: 1 << 40 };
    let certificate = ca.sign(&key.csr().unwrap(), &identity, now, now.plus(9_000 * SECOND)).unwrap();
    Arc::new(Credentials::new(key, certificate, roots).unwrap())
}

impl HostilePeer {
    /// Starts a peer whose manager has the same node ID as a manager of the victim.
    fn start(world: &World, victim: &Datacenter) -> Self {
        let (victim, now) = (Profile::of(&victim.state()).unwrap(), clock()());
        let ca = CertificateAuthority::create(CLUSTER, now, now.plus(9_000 * SECOND)).unwrap();
        let (id, root) = (victim.managers[0].id, ca.to_root_ca().cert_der);
        let credentials = issue(&ca, CLUSTER, id, [&root[..], &victim.roots[0]].concat());
        let managers = vec![ProfileManager { id, addr: address(HOST), keys: None }];
        let profile = Profile { cluster_id: CLUSTER, version: 1, roots: vec![root], managers };
        let wire = world.fabric.bind(address(HOST), clock(), [0; 32]);
        let config = EndpointConfig { wire, reset_key: None, scope: Scope::new(), clock: clock() };
        let endpoint = Endpoint::bind(config, Arc::new(Forger(profile.clone()))).unwrap();
        endpoint.set_credentials(Some(Arc::clone(&credentials)));
        Self { ca, endpoint, credentials, profile, victim }
    }

    async fn dial(&self) -> PeerConnection {
        let proof = Proof::PeerRoots(self.victim.roots.clone());
        self.endpoint.dial_peer(self.victim.managers[0].addr, proof).await.unwrap()
    }

    async fn redeem(&self, token: &PeerToken, name: &str, profile: &Profile) -> RedeemResponse {
        let connection = self.dial().await;
        let own = issue(&self.ca, profile.cluster_id, profile.managers[0].id, profile.roots[0].clone());
        let (secret, proof) = (token.secret.clone(), connection.sign(&own).unwrap());
        let request = RedeemRequest { secret, datacenter: name.into(), profile: profile.clone(), proof };
        connection.call(Kind::PeerRedeem, &request).await.unwrap()
    }

    async fn authenticate(&self, credentials: &Credentials) -> Option<PeerConnection> {
        let mut connection = self.dial().await;
        let proof = connection.sign(credentials).unwrap();
        connection.trust_server();
        connection.call::<bool>(Kind::PeerAuthenticate, &proof).await.unwrap().then_some(connection)
    }

    /// Uses a token for anything but its purpose, and then for that.
    async fn misuse_token(&self, token: &PeerToken, honest: &Profile) {
        let as_cluster = |cluster_id| Profile { cluster_id, ..self.profile.clone() };
        let guessed = PeerToken { secret: Secret(vec![0; 32]), ..token.clone() };
        for (token, name, profile) in [
            (&guessed, NAME, self.profile.clone()),
            (token, "west", self.profile.clone()),
            (token, NAME, as_cluster(honest.cluster_id)),
            (token, NAME, as_cluster(self.victim.cluster_id)),
            (token, NAME, Profile { roots: honest.roots.clone(), ..self.profile.clone() }),
        ] {
            assert!(self.redeem(token, name, &profile).await.is_err(), "{name}: {profile:?}");
        }
        self.redeem(token, NAME, &self.profile).await.unwrap();
        assert!(self.redeem(token, NAME, &as_cluster(ClusterId::from_u128(667))).await.is_err());
    }

    /// Poses as a manager of the victim and of its honest peer.
    async fn impersonate(&self, honest: &Profile) {
        let roots = self.credentials.root().to_vec();
        let forge = |of: &Profile| issue(&self.ca, of.cluster_id, of.managers[0].id, roots.clone());
        let unlisted = issue(&self.ca, CLUSTER, NodeId::from_u128(1), roots.clone());
        for credentials in [forge(honest), forge(&self.victim), unlisted] {
            assert!(self.authenticate(&credentials).await.is_none(), "{credentials:?}");
        }
        let replayed = self.dial().await.sign(&self.credentials).unwrap();
        assert_eq!(self.dial().await.call(Kind::PeerAuthenticate, &replayed).await, Ok(false));
        let request = read(Query::Key("shared/key".into()));
        assert!(self.dial().await.call::<PeerResponse>(Kind::PeerRequest, &request).await.is_err());

        let manager = &self.victim.managers[0];
        let manager = Peer { node_id: Some(manager.id), addr: manager.addr };
        for credentials in [forge(&self.victim), Arc::clone(&self.credentials)] {
            for kind in Kind::ALL {
                // This also clears the backoff of the previous attempt.
                self.endpoint.set_credentials(Some(Arc::clone(&credentials)));
                let result = self.endpoint.call(&manager, *kind, &(), SECOND).await;
                assert!(result.is_err(), "a peer should not be able to send {kind:?} as a member");
                sleep(SECOND / 20).await;
            }
        }
    }
}

async fn send_member_messages(connection: &PeerConnection) {
    for kind in Kind::ALL.iter().filter(|kind| kind.protocol() != Protocol::Peer) {
        let (_tx, rx) = connection.subscribe(*kind).await.unwrap();
        let (_, mut rx) = rx.into_raw();
        assert!(!matches!(rx.read().await, Ok(Some(_))), "{kind:?} should get no response");
    }
}

fn any_operation(rng: &mut ChaCha8Rng) -> Operation {
    let key = |rng: &mut ChaCha8Rng| {
        let keys = ["", "s", "shared", "shared/", "shared/key", "public/", "public/key", "private/key", "p"];
        (*keys.choose(rng).unwrap()).to_owned()
    };
    let op = |rng: &mut ChaCha8Rng| {
        let verbs = [
            Verb::Set(value(NAME)),
            Verb::Cas(value(NAME), 0),
            Verb::Lock(value(NAME), SessionId(1)),
            Verb::Get,
            Verb::GetTree,
            Verb::CheckNotExists,
            Verb::Delete,
            Verb::DeleteTree,
        ];
        Op { key: key(rng), verb: verbs.choose(rng).unwrap().clone() }
    };
    let service = (*["web", "private", "PRIVATE"].choose(rng).unwrap()).to_owned();
    let (node, service_id) = ("external".to_owned(), service.clone());
    let operations = [
        read(Query::Key(key(rng))),
        read(Query::Tree(key(rng))),
        read(Query::Keys { prefix: key(rng), separator: "/".into() }),
        read(Query::Service(service.clone())),
        read(Query::Services { node_meta: Vec::new() }),
        read(Query::Checks),
        read(Query::Nodes),
        read(Query::Node(Some(node.clone()))),
        read(Query::Sessions { node: None }),
        read(Query::Datacenters),
        register(&service),
        Operation::Write(Mutation::CatalogDeregister { node, service_id, check_id: String::new() }),
        Operation::Write(Mutation::SessionCreate(SessionSpec::default())),
        Operation::Write(Mutation::Key(op(rng))),
        Operation::Write(Mutation::Transaction(vec![op(rng)])),
        Operation::Write(Mutation::Transaction(vec![op(rng), op(rng)])),
    ];
    operations.choose(rng).unwrap().clone()
}

/// Sends random and corrupted requests, and checks that no response reveals an object that is not
/// exported.
async fn send_requests(connection: &PeerConnection, rng: &mut ChaCha8Rng) {
    let (mut accepted, mut denied) = (0, 0);
    for _ in 0..1_000 {
        let operation = any_operation(rng);
        let response = connection.call::<PeerResponse>(Kind::PeerRequest, &operation).await.unwrap();
        denied += usize::from(matches!(response, Err(RemoteError::Denied(_))));
        if let Ok(response) = response {
            accepted += 1;
            let text = String::from_utf8_lossy(&codec::encode(&response, ShoalVersion::BASE).unwrap())
                .to_lowercase();
            assert!(!text.contains("private") && !text.contains("west"), "{operation:?}: {response:?}");
        }
    }
    assert!(accepted > 100 && denied > 100, "{accepted} accepted, {denied} denied");
    for kind in [Kind::PeerRequest, Kind::PeerHeartbeat, Kind::PeerRedeem].repeat(100) {
        let _ = connection.call::<PeerResponse>(kind, &rng.random::<[u8; 12]>()).await;
    }
}

/// Returns everything in the state that the peer must not be able to change.
fn protected(state: &State) -> String {
    let keys: Vec<_> = state.kv().tree("").filter(|entry| !entry.key.starts_with("shared/")).collect();
    let (sessions, instances): (Vec<_>, Vec<_>) =
        (state.kv().sessions().collect(), state.catalog().instances().collect());
    let nodes: Vec<_> =
        state.nodes().map(|node| (node.id, &node.spec, &node.manager, node.status.state)).collect();
    let (peers, cluster) = (state.peers(), state.cluster());
    let exports = peers.get(NAME).map(|peer| &peer.exports);
    format!("{keys:?} {sessions:?} {instances:?} {nodes:?} {cluster:?} {:?} {exports:?}", peers.get("west"))
}

/// Returns the seeds that `SHOAL_PEER_SEEDS` selects, as `N` or `FIRST-LAST`.
fn seeds() -> std::ops::RangeInclusive<u64> {
    let text = std::env::var("SHOAL_PEER_SEEDS").unwrap_or_else(|_| "1-3".to_owned());
    let (first, last) = text.split_once('-').unwrap_or((&text, &text));
    let parse = |seed: &str| seed.parse::<u64>().expect("SHOAL_PEER_SEEDS should be N or FIRST-LAST");
    parse(first)..=parse(last)
}

/// Checks that a request on a connection that closes fails with the cause.
async fn close_during_a_request(connection: PeerConnection) {
    let blocking = Some(Blocking { index: u64::MAX, wait: 60 * SECOND });
    let watch =
        Operation::Read { query: Query::Key("shared/key".into()), consistency: Consistency::Stale, blocking };
    let close = async {
        sleep(SECOND).await;
        connection.close();
    };
    let (result, ()) = tokio::join!(connection.call::<PeerResponse>(Kind::PeerRequest, &watch), close);
    let message = result.unwrap_err().to_string();
    assert_eq!(message.matches("connection lost").count(), 1, "{message}");
}

#[test]
#[ignore = "long simulation"]
fn hostile_peer_gains_nothing_beyond_its_exports() {
    for seed in seeds() {
        println!("SHOAL_PEER_SEEDS={seed}");
        let depth = if seed.is_multiple_of(3) { Depth::Full } else { Depth::Fast };
        run(seed, depth, async move |world| {
            let (east, west) = peered(&world, 2).await;
            east.request("east", set("public/key", "public")).await.unwrap();
            let (evil, honest) = (HostilePeer::start(&world, &east), Profile::of(&west.state()).unwrap());
            evil.misuse_token(&east.token(NAME, Some(EXPORTS)).await, &honest).await;

            until("east imports the valid service", async || east.sees(NAME, true, &["web"])).await;
            let before = protected(&east.state());
            let forged = east.request(NAME, read(Query::Key("shared/key".into()))).await;
            assert!(matches!(forged, Err(RequestError::Unavailable(_))), "{forged:?}");
            let id = evil.profile.managers[0].id;
            assert!(east.nodes().all(|node| node.endpoint().proven_addr(id) != Some(address(HOST))));

            evil.impersonate(&honest).await;
            close_during_a_request(evil.authenticate(&evil.credentials).await.unwrap()).await;
            let connection = evil.authenticate(&evil.credentials).await.unwrap();
            send_member_messages(&connection).await;
            send_requests(&connection, &mut ChaCha8Rng::seed_from_u64(seed)).await;

            let (applied, started_at) = (east.state().applied(), Instant::now());
            for version in 2..1_000 {
                let mut profile = Profile { version: version << 32, ..evil.profile.clone() };
                profile.managers.push(ProfileManager {
                    id: NodeId::from_u128(version.into()),
                    ..profile.managers[0].clone()
                });
                profile.cluster_id = [CLUSTER, honest.cluster_id][version as usize % 2];
                let heartbeat = PeerHeartbeat { profile, has_leader: true };
                let _ = connection.call::<PeerHeartbeat>(Kind::PeerHeartbeat, &heartbeat).await;
                sleep(SECOND / 100).await;
            }
            let writes = east.state().applied() - applied;
            assert!((1..=35 + started_at.elapsed().as_secs()).contains(&writes), "{writes} Raft writes");
            assert_eq!(protected(&east.state()), before);
            assert_connected(&east, &west).await;

            east.change(PeerWrite::Remove(NAME.into())).await;
            assert!(until("the connection is closed", async || connection.is_closed()).await < SECOND);
            assert!(evil.authenticate(&evil.credentials).await.is_none());
            evil.endpoint.shutdown().await;
            east.stop().await;
            west.stop().await;
        });
    }
}

#[test]
#[ignore = "long simulation"]
fn former_manager_of_a_peer_cannot_pose_as_a_current_one() {
    run(1, Depth::Fast, async |world| {
        let (east, mut west) = peered(&world, 2).await;
        let attacker = HostilePeer::start(&world, &east);
        let former = west.hosts[0].node().unwrap().endpoint().credentials().unwrap();
        let connection = attacker.authenticate(&former).await.unwrap();
        west.remove_manager().await;
        until("the former manager is disconnected", async || connection.is_closed()).await;

        let (state, current) = (west.state(), west.node().local().node_id.unwrap());
        let cluster = state.cluster().unwrap();
        let ca = CertificateAuthority::load(&cluster.root_ca).unwrap();
        for credentials in [former, issue(&ca, cluster.id, current, cluster.root_ca.cert_der.clone())] {
            assert!(attacker.authenticate(&credentials).await.is_none(), "{credentials:?}");
        }
        assert_connected(&east, &west).await;
        attacker.endpoint.shutdown().await;
        east.stop().await;
        west.stop().await;
    });
}

#[test]
#[ignore = "long simulation"]
fn new_token_ends_the_control_of_a_compromised_manager() {
    run(1, Depth::Fast, async |world| {
        let (east, west) = peered(&world, 2).await;
        let evil = HostilePeer::start(&world, &east);
        let used = east.token(NAME, Some(EXPORTS)).await;
        evil.redeem(&used, NAME, &evil.profile).await.unwrap();
        until("east is connected", async || east.sees(NAME, true, &["web"])).await;

        // Exceed the limit on writes, so that a profile waits. Then exceed the limit on attempts.
        let connection = evil.authenticate(&evil.credentials).await.unwrap();
        for version in 2..50 {
            let mut profile = Profile { version, ..evil.profile.clone() };
            let id = NodeId::from_u128(version.into());
            profile.managers.push(ProfileManager { id, ..profile.managers[0].clone() });
            let heartbeat = PeerHeartbeat { profile, has_leader: true };
            connection.call::<PeerHeartbeat>(Kind::PeerHeartbeat, &heartbeat).await.unwrap();
            sleep(SECOND / 4).await;
        }
        for _ in 0..45 {
            assert!(evil.redeem(&used, "other", &evil.profile).await.is_err());
            sleep(SECOND / 20).await;
        }

        let now = clock()();
        let ca = CertificateAuthority::create(CLUSTER, now, now.plus(9_000 * SECOND)).unwrap();
        let profile = Profile { roots: vec![ca.to_root_ca().cert_der], ..evil.profile.clone() };
        let owner = HostilePeer { ca, profile, ..evil };
        owner.redeem(&east.token(NAME, None).await, NAME, &owner.profile).await.unwrap();
        sleep(60 * SECOND).await;
        assert_eq!(*east.state().peers().get(NAME).unwrap().profile, owner.profile);
        owner.endpoint.shutdown().await;
        east.stop().await;
        west.stop().await;
    });
}
