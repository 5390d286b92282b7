//! Attackers that know the CA key or a join token, but not the key of the node they claim to be.

use std::sync::Arc;
use std::time::Duration;

use shoal_actors::api::NodeApi as _;
use shoal_model::version::ShoalVersion;
use shoal_model::{Availability, BoxFuture, NodeId, Role};
use shoal_net::pki::ca::{CertificateAuthority, JoinToken};
use shoal_net::pki::identity::{Credentials, NodeKey};
use shoal_net::runtime::task_scope::Scope;
use shoal_net::{
    Caller, Endpoint, EndpointConfig, FrameReceiver, FrameSender, Handler, Identity, Kind, Peer, Rejection,
};
use shoal_sim::address::address;
use shoal_sim::faults::{Fault, ScheduledFault};
use shoal_sim::hooks::clock;
use shoal_sim::report::trace::Trace;
use shoal_sim::world::World;
use shoal_state::store::{Command, State, Write};
use shoal_wire::v1::{
    JoinRejection, JoinRequest, JoinResponse, MembershipRequest, ReissueRequest, RenewRequest,
};
use shoal_wire::{Raw, codec};
use tokio::time::sleep;

use super::{assert_recovers, leader, replace_root, run, world};

const TIMEOUT: Duration = Duration::from_secs(5);
const WORKER: usize = 4;

/// RPC handler that returns an empty response to every call.
struct AcceptAll;

impl Handler for AcceptAll {
    fn call(&self, _: Caller, _: Kind, _: Vec<u8>) -> BoxFuture<'static, Result<Vec<u8>, Rejection>> {
        Box::pin(std::future::ready(Ok(Vec::new())))
    }

    fn stream(
        &self,
        _: Caller,
        _: Kind,
        _: Vec<u8>,
        _: FrameSender,
        _: FrameReceiver,
    ) -> BoxFuture<'static, ()> {
        Box::pin(std::future::ready(()))
    }
}

fn outsider(world: &World, host: usize) -> Endpoint {
    let wire = world.fabric.bind(address(host), clock(), [0; 32]);
    let config = EndpointConfig { wire, reset_key: None, scope: Scope::new(), clock: clock() };
    Endpoint::bind(config, Arc::new(AcceptAll)).unwrap()
}

/// Signs a manager certificate with the CA key in `state`.
fn forge(state: &State, node_id: NodeId, key: NodeKey) -> Option<Arc<Credentials>> {
    let (cluster, now) = (state.cluster().unwrap(), clock()());
    let identity = Identity { node_id, role: Role::Manager, cluster_id: cluster.id, as_of: 1 << 40 };
    let ca = CertificateAuthority::load(&cluster.root_ca).unwrap();
    let certificate = ca.sign(&key.csr().unwrap(), &identity, now, now.plus(TIMEOUT * 1_000)).unwrap();
    Some(Arc::new(Credentials::new(key, certificate, cluster.root_ca.cert_der.clone()).unwrap()))
}

fn endpoint(world: &World, host: usize) -> &Endpoint {
    world.hosts[host - 1].node().unwrap().endpoint()
}

fn id(world: &World, host: usize) -> NodeId {
    endpoint(world, host).identity().unwrap().node_id
}

fn peer(world: &World, host: usize) -> Peer {
    Peer { node_id: Some(id(world, host)), addr: address(host) }
}

fn state(world: &World) -> State {
    world.hosts[leader(world).unwrap() - 1].node().unwrap().state().unwrap()
}

async fn rejection(from: &Endpoint, to: Peer, kind: Kind, body: Vec<u8>) -> String {
    from.call(&to, kind, &Raw(body), TIMEOUT).await.unwrap_err().to_string()
}

/// Forms a cluster and starts a root CA rotation that cannot finish because a worker is dead. Also
/// returns the state from before the rotation.
async fn rotating() -> (World, State) {
    let mut world = world(5, Duration::from_secs(40));
    world.form().await.unwrap();
    let before = state(&world);
    world.hosts[4].kill().await;
    replace_root(&world).await;
    sleep(Duration::from_secs(15)).await;
    (world, before)
}

#[test]
#[ignore = "long simulation"]
fn old_ca_key_cannot_impersonate_a_node_during_rotation() {
    run(async || {
        let (mut world, before) = rotating().await;
        let (attacker, leader) = (outsider(&world, 250), leader(&world).unwrap());
        let follower = leader % 3 + 1;
        // Impersonate every node, including the worker that is down.
        for victim in before.nodes() {
            let key = NodeKey::generate().unwrap();
            let request = RenewRequest { csr_der: key.csr().unwrap() };
            attacker.set_credentials(forge(&before, victim.id, key));
            let response =
                attacker.call(&peer(&world, leader), Kind::Renew, &request, TIMEOUT).await.unwrap();
            let error = response.decode::<JoinResponse>().unwrap().unwrap_err();
            assert!(error.to_string().contains("not registered"), "{error}");
            for kind in [Kind::ReadIndex, Kind::RaftAppend, Kind::Input, Kind::History] {
                for host in [leader, follower] {
                    let error = rejection(&attacker, peer(&world, host), kind, Vec::new()).await;
                    assert!(error.contains("not registered"), "{kind:?}: {error}");
                }
            }
            let error = rejection(&attacker, peer(&world, WORKER), Kind::History, Vec::new()).await;
            assert!(error.contains("not a manager"), "{error}");
        }

        // Nodes do not send requests to a forged manager either.
        attacker.set_credentials(forge(&before, id(&world, follower), NodeKey::generate().unwrap()));
        let forged = Peer { addr: address(250), ..peer(&world, follower) };
        for (host, kind) in [(leader, Kind::RaftAppend), (WORKER, Kind::Renew)] {
            let error = rejection(endpoint(&world, host), forged, kind, Vec::new()).await;
            assert!(error.contains("not registered"), "{kind:?}: {error}");
        }

        attacker.shutdown().await;
        world.hosts[4].start().await.unwrap();
        assert_recovers(&world).await;
        world.end().await.unwrap();
    });
}

#[test]
#[ignore = "long simulation"]
fn old_ca_key_cannot_promote_a_worker_or_invent_a_manager() {
    run(async || {
        let (mut world, before) = rotating().await;
        let (attacker, leader) = (outsider(&world, 250), leader(&world).unwrap());
        let worker_key = endpoint(&world, WORKER).credentials().unwrap().node_key().unwrap();
        let removal = MembershipRequest { node_id: id(&world, leader % 3 + 1), addr: String::new() };
        for (node, key) in
            [(id(&world, WORKER), worker_key), (NodeId::from_u128(7), NodeKey::generate().unwrap())]
        {
            attacker.set_credentials(forge(&before, node, key));
            for kind in [Kind::ReadIndex, Kind::RaftVote, Kind::RemoveVoter] {
                let error = rejection(
                    &attacker,
                    peer(&world, leader),
                    kind,
                    codec::encode(&removal, ShoalVersion::CURRENT).unwrap(),
                )
                .await;
                assert!(error.contains("not registered for a manager"), "{kind:?}: {error}");
            }
        }
        attacker.shutdown().await;
        world.end().await.unwrap();
    });
}

#[test]
#[ignore = "long simulation"]
fn join_can_only_be_repeated_with_the_same_key_and_availability() {
    run(async || {
        let mut world = world(3, Duration::from_secs(10));
        world.form().await.unwrap();
        let (joiner, token) = (outsider(&world, 250), state(&world).cluster().unwrap().tokens.worker.clone());
        let (pin, node_id) = (token.parse::<JoinToken>().unwrap().ca_digest(), NodeId::from_u128(7));
        let join = async |host, key: &NodeKey, availability| {
            let request = JoinRequest {
                token: token.clone(),
                csr_der: key.csr().unwrap(),
                node_id,
                availability,
                addr: address(250).to_string(),
                hostname: "new".into(),
            };
            let response = joiner.join_call(address(host), pin, Kind::Join, &request, TIMEOUT).await.unwrap();
            response.decode::<JoinResponse>().unwrap().map(drop)
        };
        let key = NodeKey::generate().unwrap();
        assert_eq!(join(1, &key, Availability::Active).await, Ok(()));
        assert_eq!(
            join(1, &NodeKey::generate().unwrap(), Availability::Active).await,
            Err(JoinRejection::IdInUse(node_id))
        );
        assert_eq!(join(1, &key, Availability::Drain).await, Err(JoinRejection::IdInUse(node_id)));
        assert_eq!(join(2, &key, Availability::Active).await, Ok(()));
        joiner.shutdown().await;
        world.end().await.unwrap();
    });
}

#[test]
#[ignore = "long simulation"]
fn nodes_without_registered_keys_register_them_on_renewal() {
    run(async || {
        let mut world = world(5, Duration::from_secs(20));
        world.form().await.unwrap();
        let command = Command { at: clock()(), writes: vec![Write::NodeKeysReset], ..Command::default() };
        world.hosts[0].node().unwrap().propose(command).await.unwrap();
        sleep(Duration::from_secs(15)).await;
        let state = state(&world);
        assert!(state.nodes().all(|node| state.node_keys(node.id).is_some()));
        assert_recovers(&world).await;
        world.end().await.unwrap();
    });
}

#[test]
fn certificate_is_reissued_only_for_the_key_of_a_member() {
    run(async || {
        let mut world = world(3, Duration::from_secs(10));
        world.form().await.unwrap();
        let (thief, known) = (outsider(&world, 250), state(&world));
        let pin = known.cluster().unwrap().tokens.worker.parse::<JoinToken>().unwrap().ca_digest();
        for node_id in known.nodes().map(|node| node.id).chain([NodeId::from_u128(7)]) {
            let request = ReissueRequest { node_id, csr_der: NodeKey::generate().unwrap().csr().unwrap() };
            let response = thief.join_call(address(1), pin, Kind::Reissue, &request, TIMEOUT).await.unwrap();
            assert!(response.decode::<JoinResponse>().unwrap().is_err());
        }
        thief.shutdown().await;
        world.end().await.unwrap();
    });
}

#[test]
fn cluster_returns_after_all_certificates_have_expired() {
    run(async || {
        let mut world = world(5, Duration::from_secs(10));
        world.form().await.unwrap();
        let ids = |world: &World| Vec::from_iter(state(world).nodes().map(|node| node.id));
        let (before, duration) = (ids(&world), Duration::from_secs(2));
        world.hosts.iter().for_each(|host| host.clock.set_offset(200 * 86_400_000));
        let outage = Vec::from_iter((1..=5).map(|host| ScheduledFault {
            at: Duration::ZERO,
            duration,
            fault: Fault::Kill(host),
        }));
        world.run_scenario(&outage, tokio::time::Instant::now(), &std::cell::Cell::new(false)).await.unwrap();
        assert_recovers(&world).await;
        assert_eq!(ids(&world), before);
        world.end().await.unwrap();
    });
}

#[test]
fn cluster_returns_after_a_power_loss_during_a_rotation_and_a_long_outage() {
    run(async || {
        let mut world = world(3, Duration::from_secs(10));
        (world.options.power_cuts, world.options.files) = (true, true);
        world = World::new(world.options.clone(), Trace::new(false));
        world.form().await.unwrap();
        let old_root = endpoint(&world, 1).credentials().unwrap().trust().unwrap().issuer;

        replace_root(&world).await;
        for host in 1..=3 {
            let shown = || endpoint(&world, host).credentials().unwrap();
            let renewed = async {
                while shown().trust().unwrap().issuer == old_root {
                    sleep(Duration::from_millis(10)).await;
                }
            };
            tokio::time::timeout(Duration::from_secs(60), renewed).await.unwrap();

            let raft = world.hosts[host - 1].node().unwrap().raft().unwrap();
            assert!(raft.metrics().snapshot_index >= shown().identity().as_of, "h{host}");
        }

        world.hosts.iter().for_each(|host| host.clock.set_offset(200 * 86_400_000));
        let fault = Fault::Blackout([1, 2, 3].into());
        let outage = [ScheduledFault { at: Duration::ZERO, duration: Duration::from_secs(2), fault }];
        world.run_scenario(&outage, tokio::time::Instant::now(), &std::cell::Cell::new(false)).await.unwrap();

        assert_recovers(&world).await;
        world.end().await.unwrap();
    });
}

#[test]
fn expired_certificate_from_an_abandoned_root_is_reissued() {
    run(async || {
        let (mut world, _) = rotating().await;
        let abandoned = endpoint(&world, WORKER).credentials().unwrap().trust().unwrap().issuer;
        world.hosts[WORKER - 1].kill().await;

        replace_root(&world).await;
        sleep(Duration::from_secs(15)).await;
        for host in 1..=3 {
            let trust = endpoint(&world, host).credentials().unwrap().trust().unwrap();
            assert!(!trust.roots.contains(&abandoned), "h{host}");
        }

        world.hosts.iter().for_each(|host| host.clock.set_offset(200 * 86_400_000));
        for host in &mut world.hosts[..3] {
            host.kill().await;
        }
        for host in &mut world.hosts {
            host.start().await.unwrap();
        }

        assert_recovers(&world).await;
        world.end().await.unwrap();
    });
}
