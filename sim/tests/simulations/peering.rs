//! Two simulated clusters that are peered with each other.

mod hostile;

use std::sync::Arc;
use std::time::Duration;

use shoal_actors::api::{InitOptions, NodeApi as _, PeeringApi as _};
use shoal_actors::discovery::Discovery as _;
use shoal_actors::node::Node;
use shoal_model::grants::Grants;
use shoal_model::labels::{CONSUL_API, DATACENTER};
use shoal_model::{Availability, ClusterSpec, NodeSpec, Role, RotationStage, Secret};
use shoal_net::pki::next_root::next_root;
use shoal_net::pki::peer::{PeerToken, secret_digest};
use shoal_sim::address::ip;
use shoal_sim::hooks;
use shoal_sim::hooks::clock;
use shoal_sim::options::{self, Options};
use shoal_sim::report::trace::Trace;
use shoal_sim::transport::fabric::Depth;
use shoal_sim::world::host::Host;
use shoal_sim::world::{World, joining};
use shoal_state::auth::Credential;
use shoal_state::catalog::{CatalogNode, CheckSpec, CheckStatus, Registration, ServiceDefinition};
use shoal_state::discovery::{
    Blocking, Body, Consistency, Mutation, Operation, Query, Request, RequestError, Response, Source,
};
use shoal_state::kv::{Op, Value, Verb};
use shoal_state::peering::{Invitation, PeerWrite, Profile};
use shoal_state::store::{Command, State, Write};
use tokio::time::{Instant, sleep};

pub(crate) const SECOND: Duration = Duration::from_secs(1);
const EXPORTS: &str = "service:web:read,key:shared/*:write,key:public/*:read";

/// Runs a scenario on a network without hosts.
pub(crate) fn run<F: Future<Output = ()>>(
    seed: u64,
    depth: Depth,
    scenario: impl FnOnce(World) -> F + Send + 'static,
) {
    let result = hooks::pinned(seed, move || {
        hooks::in_virtual_time(async move {
            let calm = Options::generated(seed, options::Profile::Calm, depth, Duration::ZERO);
            scenario(World::new(Options { hosts: 0, ..calm }, Trace::new(false))).await;
        });
    });
    result.unwrap_or_else(|panic| std::panic::resume_unwind(panic));
}

/// Waits until `condition` holds, and returns the virtual time that this took.
pub(crate) async fn until(what: &str, mut condition: impl AsyncFnMut() -> bool) -> Duration {
    let started_at = Instant::now();
    while !condition().await {
        assert!(started_at.elapsed() < 60 * SECOND, "timed out waiting until {what}");
        sleep(SECOND / 20).await;
    }
    started_at.elapsed()
}

pub(crate) fn grants(text: &str) -> Arc<Grants> {
    Arc::new(text.parse().unwrap())
}

pub(crate) fn read(query: Query) -> Operation {
    Operation::Read { query, consistency: Consistency::Linearizable, blocking: None }
}

fn value(text: &str) -> Value {
    Value { bytes: Secret(text.into()), flags: 0 }
}

pub(crate) fn set(key: &str, text: &str) -> Operation {
    Operation::Write(Mutation::Key(Op { key: key.into(), verb: Verb::Set(value(text)) }))
}

fn register(service: &str) -> Operation {
    register_at(service, 80)
}

fn register_at(service: &str, port: u16) -> Operation {
    let node = CatalogNode { name: "external".into(), address: "192.0.2.9".into(), ..CatalogNode::default() };
    let service = ServiceDefinition { id: service.into(), name: service.into(), port, ..Default::default() };
    let registration = Registration { service: Some(service), ..Registration::default() };
    Operation::Write(Mutation::CatalogRegister { node, skip_node_update: false, registration })
}

/// A cluster in which every host is a manager.
pub(crate) struct Datacenter {
    name: &'static str,
    pub(crate) hosts: Vec<Host>,
}

impl Datacenter {
    pub(crate) async fn form(
        world: &World,
        name: &'static str,
        numbers: impl IntoIterator<Item = usize>,
    ) -> Self {
        let mut datacenter = Self { name, hosts: Vec::new() };
        for number in numbers {
            datacenter.add_manager(world, number).await;
        }
        datacenter
    }

    async fn add_manager(&mut self, world: &World, number: usize) {
        let mut host = world.host(number);
        host.start().await.unwrap();
        let node = host.node().unwrap();
        if let Some(known) = self.hosts.last() {
            let token = self.state().cluster().unwrap().tokens.manager.clone();
            node.join(joining(known.number, &token)).await.unwrap();
        } else {
            let labels = [(CONSUL_API.key, "true"), (DATACENTER.key, self.name)];
            let labels = labels.map(|(key, value)| (key.to_owned(), value.to_owned())).into();
            let options = InitOptions {
                listen: None,
                advertise: None,
                spec: ClusterSpec { labels, ..ClusterSpec::default() },
                availability: Availability::Active,
                force_new_cluster: false,
                unlock_key: None,
            };
            node.init(options).await.unwrap();
        }
        self.hosts.push(host);
        let voters = || self.node().raft().map_or(0, |raft| raft.voters().len());
        until("the new manager votes", async || voters() == self.hosts.len()).await;
    }

    /// Demotes and stops the oldest manager.
    async fn remove_manager(&mut self) {
        let mut host = self.hosts.remove(0);
        let id = host.node().unwrap().local().node_id.unwrap();
        self.propose(Write::NodeSpec(id, NodeSpec { role: Role::Worker, ..NodeSpec::default() })).await;
        until("the manager is demoted", async || self.state().node(id).unwrap().manager.is_none()).await;
        host.stop().await.unwrap();
        self.propose(Write::NodeRemove(id)).await;
    }

    fn nodes(&self) -> impl DoubleEndedIterator<Item = &Node> {
        self.hosts.iter().filter_map(Host::node)
    }

    fn node(&self) -> &Node {
        self.nodes().next_back().unwrap()
    }

    pub(crate) fn state(&self) -> State {
        self.node().state().unwrap()
    }

    pub(crate) async fn propose(&self, write: Write) {
        let command = Command { at: clock()(), writes: vec![write], ..Command::default() };
        self.node().propose(command).await.unwrap();
    }

    async fn change(&self, write: PeerWrite) {
        self.propose(Write::Peer(Box::new(write))).await;
    }

    async fn token(&self, name: &str, exports: Option<&str>) -> PeerToken {
        let token = PeerToken::generate(self.name, &Profile::of(&self.state()).unwrap()).unwrap();
        let (digest, expires_at) = (secret_digest(&token.secret), clock()().plus(600 * SECOND));
        let invitation = Invitation { name: name.into(), digest, exports: exports.map(grants), expires_at };
        self.change(PeerWrite::Invite(invitation)).await;
        token
    }

    async fn request(&self, datacenter: &str, operation: Operation) -> Result<Response, RequestError> {
        let (credential, datacenter) = (Credential::Administrator, Some(datacenter.to_owned()));
        self.node().request(Request { credential, source: Source::Host, datacenter, operation }).await
    }

    /// Returns whether every running manager has this view of the peer.
    fn sees(&self, peer: &str, is_alive: bool, services: &[&str]) -> bool {
        self.nodes().all(|node| {
            let statuses = node.peer_statuses();
            statuses
                .iter()
                .any(|it| it.name == peer && it.is_alive == is_alive && it.imported_services == services)
        })
    }

    async fn rotate_root(&self) {
        let state = self.state();
        let cluster = state.cluster().unwrap();
        let change = next_root(&cluster.root_ca, cluster.id, None, clock()(), 0).unwrap();
        self.propose(Write::RootRotate(Box::new(change))).await;
        let stage = || self.state().root_rotation().unwrap().stage();
        until("the CA rotation ends", async || stage() == RotationStage::Finished).await;
    }

    /// Restarts all managers at once, so that no connection survives.
    async fn restart(&mut self) {
        for host in &mut self.hosts {
            host.kill().await;
        }
        for host in &mut self.hosts {
            host.start().await.unwrap();
        }
    }

    pub(crate) async fn stop(mut self) {
        for host in &mut self.hosts {
            host.stop().await.unwrap();
        }
    }
}

/// Forms `east` and `west`, which export [`EXPORTS`] to each other.
async fn peered(world: &World, managers: usize) -> (Datacenter, Datacenter) {
    let east = Datacenter::form(world, "east", 1..=managers).await;
    let west = Datacenter::form(world, "west", 11..=10 + managers).await;
    for datacenter in [&east, &west] {
        for operation in [register("web"), register("private"), set("private/key", "secret")] {
            datacenter.request(datacenter.name, operation).await.unwrap();
        }
    }
    let token = east.token("west", Some(EXPORTS)).await;
    west.node().add_peer(token, Some(grants(EXPORTS))).await.unwrap();
    assert_connected(&east, &west).await;
    (east, west)
}

async fn assert_connected(one: &Datacenter, other: &Datacenter) {
    for (from, to) in [(one, other), (other, one)] {
        let what = format!("{} reaches {}", from.name, to.name);
        let writes = async || from.request(to.name, set("shared/key", "value")).await.is_ok();
        until(&what, async || from.sees(to.name, true, &["web"]) && writes().await).await;
    }
}

pub(crate) fn is_denied(result: &Result<Response, RequestError>) -> bool {
    matches!(result, Err(RequestError::Denied(_)))
}

#[test]
#[ignore = "long simulation"]
fn peer_reaches_only_current_exports_until_it_is_removed() {
    run(1, Depth::Fast, async |world| {
        let (east, west) = peered(&world, 3).await;
        let services = west.request("east", read(Query::Services { node_meta: Vec::new() })).await.unwrap();
        assert_eq!(*services.body, Body::Services([("web".to_owned(), Vec::new())].into()));
        assert!(is_denied(&west.request("east", read(Query::Key("private/key".into()))).await));
        assert!(is_denied(&west.request("east", set("public/key", "")).await));

        let watch = |index| Operation::Read {
            query: Query::Key("shared/key".into()),
            consistency: Consistency::Linearizable,
            blocking: Some(Blocking { index, wait: 300 * SECOND }),
        };
        let first = west.request("east", watch(0)).await.unwrap();
        let write = async {
            sleep(20 * SECOND).await;
            east.request("east", set("shared/key", "changed")).await.unwrap();
        };
        let started_at = Instant::now();
        let (second, ()) = tokio::join!(west.request("east", watch(first.index)), write);
        let second = second.unwrap();
        assert!(second.index > first.index && started_at.elapsed() < 21 * SECOND);

        let export = async {
            sleep(SECOND).await;
            east.change(PeerWrite::Export { name: "west".into(), exports: grants("service:private:read") })
                .await;
        };
        let (revoked, ()) = tokio::join!(west.request("east", watch(second.index)), export);
        assert!(is_denied(&revoked) && started_at.elapsed() < 30 * SECOND, "{revoked:?}");
        until("the imports follow the exports", async || west.sees("east", true, &["private"])).await;

        east.change(PeerWrite::Remove("west".into())).await;
        assert!(until("west loses east", async || west.sees("east", false, &["private"])).await < 4 * SECOND);
        for (from, to) in [(&east, "west"), (&west, "east")] {
            let result = from.request(to, read(Query::Service("private".into()))).await;
            assert_eq!(result, Err(RequestError::NoDatacenter(to.into())));
        }
        assert!(east.nodes().all(|node| node.peer_statuses().is_empty()));
        east.stop().await;
        west.stop().await;
    });
}

#[test]
#[ignore = "long simulation"]
fn index_of_a_failed_over_service_follows_the_peer_at_a_limited_rate() {
    run(5, Depth::Fast, async |world| {
        let (east, west) = peered(&world, 3).await;
        let change_for = async |changes: u16| {
            let (applied, started_at) = (east.state().applied(), Instant::now());
            for port in 1..=changes {
                west.request("west", register_at("web", port)).await.unwrap();
                sleep(SECOND / 20).await;
            }
            sleep(3 * SECOND).await;
            (east.state().applied() - applied, started_at.elapsed().as_secs())
        };
        // A follower may not have applied the last write of `peered` yet.
        east.node().raft().unwrap().read_index().await.unwrap();
        let index = east.state().discovery_index();
        change_for(20).await;
        assert_eq!(east.state().discovery_index(), index, "the service has not failed over");

        let Operation::Write(mut failing) = register("web") else { unreachable!() };
        let Mutation::CatalogRegister { registration, .. } = &mut failing else { unreachable!() };
        registration.service.as_mut().unwrap().meta.insert("failover".into(), "west".into());
        let check = CheckSpec { id: "down".into(), name: "down".into(), ..CheckSpec::default() };
        registration.checks.push((check, CheckStatus::default()));
        east.request("east", Operation::Write(failing)).await.unwrap();

        let watch = async |node: &Node, index| {
            let operation = Operation::Read {
                query: Query::ServiceWithFailover("web".into()),
                consistency: Consistency::Linearizable,
                blocking: Some(Blocking { index, wait: 10 * SECOND }),
            };
            let (credential, source) = (Credential::Administrator, Source::Host);
            node.request(Request { credential, source, datacenter: None, operation }).await.unwrap()
        };
        // Like `consul watch`, ignore every response whose index has not risen.
        let follow = async |node: &Node, mut index, datacenter: &str, port| loop {
            let response = watch(node, index).await;
            assert!(response.index > index, "the watch timed out: {response:?}");
            let Body::Service(entries) = &*response.body else { panic!("{response:?}") };
            if response.datacenter == datacenter && entries[0].instance.service.port == port {
                return response.index;
            }
            index = response.index;
        };
        let mut index = follow(east.node(), 0, "west", 20).await;
        for (node, port) in east.nodes().zip(1_000..) {
            west.request("west", register_at("web", port)).await.unwrap();
            index = follow(node, index, "west", port).await;
        }
        let (writes, seconds) = change_for(200).await;
        assert!((1..=4 * seconds).contains(&writes), "{writes} Raft writes in {seconds} s");
        let index = follow(east.node(), index, "west", 200).await;
        world.fabric.split((1..=3).map(ip));
        follow(east.node(), index, "east", 80).await;
        east.stop().await;
        west.stop().await;
    });
}

#[test]
#[ignore = "long simulation"]
fn peer_stays_alive_without_one_manager_and_returns_after_a_partition() {
    run(2, Depth::Fast, async |world| {
        let (mut east, west) = peered(&world, 3).await;
        for at in 0..3 {
            east.hosts[at].kill().await;
            for _ in 0..100 {
                assert!(west.sees("east", true, &["web"]), "{:?}", west.node().peer_statuses());
                sleep(SECOND / 20).await;
            }
            east.hosts[at].start().await.unwrap();
            assert_connected(&east, &west).await;
        }
        world.fabric.split((1..=3).map(ip));
        let detected = until("west loses east", async || west.sees("east", false, &["web"])).await;
        assert!((2 * SECOND..SECOND * 32 / 10).contains(&detected), "{detected:?}");
        sleep(60 * SECOND).await;
        world.fabric.split([]);
        assert_connected(&east, &west).await;
        east.stop().await;
        west.stop().await;
    });
}

#[test]
#[ignore = "long simulation"]
fn peering_survives_ca_rotations_and_the_replacement_of_all_managers() {
    for (seed, depth, managers) in [(1, Depth::Fast, 3), (2, Depth::Fast, 1), (3, Depth::Full, 1)] {
        run(seed, depth, async move |world| {
            let (mut east, mut west) = peered(&world, managers).await;
            tokio::join!(east.rotate_root(), west.rotate_root());
            assert_connected(&east, &west).await;
            for step in 0..managers {
                for (datacenter, first) in [(&mut east, 4), (&mut west, 14)] {
                    datacenter.add_manager(&world, first + step).await;
                    datacenter.remove_manager().await;
                }
            }
            assert_connected(&east, &west).await;
            east.rotate_root().await;
            let is_stored = |at: &Datacenter, of: &Datacenter| {
                !at.state()
                    .peers()
                    .get(of.name)
                    .unwrap()
                    .profile
                    .differs_from(&Profile::of(&of.state()).unwrap())
            };
            until("the profiles are stored", async || is_stored(&east, &west) && is_stored(&west, &east))
                .await;
            east.restart().await;
            west.restart().await;
            assert_connected(&east, &west).await;
            east.stop().await;
            west.stop().await;
        });
    }
}

#[test]
#[ignore = "long simulation"]
fn peer_that_misses_a_whole_ca_rotation_needs_a_new_token() {
    run(4, Depth::Fast, async |world| {
        let (east, west) = peered(&world, 1).await;
        world.fabric.split([ip(1)]);
        sleep(30 * SECOND).await;
        east.rotate_root().await;
        world.fabric.split([]);
        sleep(30 * SECOND).await;
        assert!(west.sees("east", false, &["web"]) && east.sees("west", false, &["web"]));
        let token = east.token("west", None).await;
        west.node().add_peer(token.clone(), None).await.unwrap();
        // The same cluster may repeat the command, for example after a lost response.
        west.node().add_peer(token, None).await.unwrap();
        assert_connected(&east, &west).await;
        east.stop().await;
        west.stop().await;
    });
}
