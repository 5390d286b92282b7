//! ACME orders with leaders that fail, against a CA that validates through every ingress node.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use parking_lot::Mutex;
use shoal_actors::api::NodeApi as _;
use shoal_actors::leader::certificates::{Access, Acme, ChallengeRecord};
use shoal_actors::name_watch::NameProber;
use shoal_agent::public_names::{Delegation, NameCheck};
use shoal_control::certificates::{ChallengeKind, ProbeTarget, Reach, RenewalWindow, StepError};
use shoal_model::problems::Severity;
use shoal_model::{Secret, ServiceMode};
use shoal_sim::engine::mesh::Slot;
use shoal_sim::hooks::clock;
use shoal_sim::world::World;
use shoal_sim::world::host::Host;
use shoal_state::ingress::{
    self, AcmeSettings, Challenge, IngressSettings, IngressWrite, Issued, Order, Source,
};
use shoal_state::store::{Command, Write};
use shoal_state::testkit;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use super::{assert_recovers, run, world};

const DIRECTORY: &str = "https://ca.test/directory";
const MANAGERS: usize = 3;
const HOUR: Duration = Duration::from_secs(3_600);
/// The number of times that an order passes [`Ca::step`].
const STEPS: usize = 5;

struct Placed {
    name: String,
    at: Instant,
    /// The result of its validation, which a CA attempts only once.
    is_valid: Option<bool>,
}

struct Ca {
    meshes: Vec<Slot>,
    orders: Mutex<Vec<Placed>>,
    steps: watch::Sender<usize>,
}

impl Ca {
    /// Takes the time of a request or a response, during which the leader can fail.
    async fn step(&self) {
        sleep(Duration::from_millis(40)).await;
        self.steps.send_modify(|steps| *steps += 1);
    }

    fn orders_of(&self, name: &str) -> Vec<Instant> {
        self.orders.lock().iter().filter(|order| order.name == name).map(|order| order.at).collect()
    }

    fn is_served(&self, name: &str) -> bool {
        self.meshes
            .iter()
            .all(|mesh| mesh.get().is_some_and(|it| it.ingress().certificates.contains_key(name)))
    }
}

#[async_trait]
impl NameProber for Ca {
    async fn probe(&self, _: &ProbeTarget) -> Reach {
        Reach::Cluster { is_http_open: true, unchecked: Vec::new() }
    }

    async fn check(&self, _: &ProbeTarget, _: bool, _: Option<&str>) -> NameCheck {
        NameCheck::default()
    }

    async fn delegation(&self, _: &str) -> Option<Delegation> {
        None
    }
}

#[async_trait]
impl Acme for Ca {
    async fn register(&self, _: &str, _: &AcmeSettings) -> Result<Secret, StepError> {
        Ok(Secret::default())
    }

    async fn order(
        &self,
        _: Access<'_>,
        name: &str,
        _: ChallengeKind,
        _: Option<&Issued>,
    ) -> Result<Order, StepError> {
        self.step().await;
        let url = self.orders.lock().len().to_string();
        self.orders.lock().push(Placed { name: name.into(), at: Instant::now(), is_valid: None });
        self.step().await;
        let challenge = Some(Challenge::Http { token: url.clone(), response: name.into() });
        Ok(Order { directory: DIRECTORY.into(), url, key: Secret::default(), challenge })
    }

    async fn complete(&self, _: Access<'_>, name: &str, order: &Order) -> Result<Issued, StepError> {
        self.step().await;
        let mut live = self.meshes.iter().filter_map(Slot::get);
        let responds = live.all(|mesh| mesh.ingress().challenges.contains_key(&order.url))
            && !name.starts_with("broken");
        let is_valid =
            *self.orders.lock()[order.url.parse::<usize>().unwrap()].is_valid.get_or_insert(responds);
        self.step().await;
        if !is_valid {
            return Err(StepError::Rejected("connection refused".into()));
        }
        self.step().await;
        let (not_before, source) = (clock()(), Source::Acme(DIRECTORY.into()));
        let (names, not_after) = (vec![name.to_owned()], not_before.plus(HOUR * 24 * 90));
        Ok(Issued {
            chain: Vec::new(),
            key: order.key.clone(),
            names,
            issuer: String::new(),
            not_before,
            not_after,
            source,
        })
    }

    async fn renewal_window(&self, _: Access<'_>, _: &Issued) -> Option<RenewalWindow> {
        None
    }

    async fn set_record(&self, _: ChallengeRecord<'_>, _: bool) -> Result<(), StepError> {
        Err(StepError::unavailable("this CA uses only HTTP-01"))
    }
}

/// Returns the position of the leader among the hosts.
fn leader(world: &World) -> usize {
    let leads = |host: &Host| {
        host.node().and_then(|node| node.raft()).is_some_and(|it| it.leadership().borrow().is_me)
    };
    world.hosts.iter().position(leads).unwrap()
}

async fn commit(world: &World, write: Write) {
    let node = world.hosts[leader(world)].node().unwrap();
    node.propose(Command { at: clock()(), writes: vec![write], ..Command::default() }).await.unwrap();
}

/// Forms a cluster of three managers and a worker, and enables the ingress.
async fn form() -> (World, Arc<Ca>) {
    let mut world = world(MANAGERS + 1, HOUR);
    let meshes = world.hosts[..MANAGERS].iter().map(|host| host.mesh.clone()).collect();
    let ca = Arc::new(Ca { meshes, orders: Mutex::default(), steps: watch::Sender::default() });
    world.hosts.iter_mut().for_each(|host| host.acme = Some(ca.clone()));
    world.form().await.unwrap();
    assert_recovers(&world).await;
    let mut settings = IngressSettings { is_enabled: true, ..IngressSettings::default() };
    settings.acme.directory = Some(DIRECTORY.into());
    commit(&world, IngressWrite::Settings(settings).into()).await;
    (world, ca)
}

async fn publish(world: &World, id: usize, host: &str) {
    let mut service = testkit::service(id as u128 + 1, &format!("app{id}"));
    service.spec.labels.insert("shoal.route".into(), format!("{host}:80"));
    service.spec.mode = ServiceMode::Replicated { replicas: 0 };
    commit(world, Write::ServiceCreate(service.into())).await;
}

async fn restart_leader(world: &mut World, pause: Duration) {
    let at = leader(world);
    world.hosts[at].kill().await;
    sleep(pause).await;
    world.hosts[at].start().await.unwrap();
    assert_recovers(world).await;
}

#[test]
fn order_survives_the_loss_of_its_leader_at_each_step() {
    run(async || {
        let (mut world, ca) = form().await;
        // The delays place the failure before, during and after the commit that follows a step.
        let cases = (1..=STEPS).flat_map(|step| [0, 2, 30].map(|delay| (step, Duration::from_millis(delay))));
        for (id, (step, delay)) in cases.enumerate() {
            let name = format!("app{id}.example.com");
            ca.steps.send_replace(0);
            publish(&world, id, &name).await;
            timeout(HOUR / 60, ca.steps.subscribe().wait_for(|steps| *steps >= step)).await.unwrap().unwrap();
            sleep(delay).await;
            restart_leader(&mut world, Duration::from_secs(5)).await;
            let deadline = Instant::now() + HOUR / 60;
            while !ca.is_served(&name) {
                assert!(
                    Instant::now() < deadline,
                    "no certificate after a failure {delay:?} after step {step}"
                );
                sleep(Duration::from_millis(100)).await;
            }
            // Only an order that was never committed is repeated.
            let orders_max = if step <= 2 { 2 } else { 1 };
            assert!(ca.orders_of(&name).len() <= orders_max, "too many orders {delay:?} after step {step}");
        }
        assert!(ca.orders.lock().iter().all(|order| order.is_valid != Some(false)));
        assert!(world.hosts[MANAGERS].mesh.get().unwrap().ingress().certificates.is_empty());

        // A node that restarts without a quorum serves its cache.
        let served = ca.meshes[0].get().unwrap().ingress();
        sleep(Duration::from_secs(2)).await;
        for host in &mut world.hosts[..MANAGERS] {
            host.kill().await;
        }
        world.hosts[0].start().await.unwrap();
        assert_eq!(ca.meshes[0].get().unwrap().ingress(), served);
        world.end().await.unwrap();
    });
}

#[test]
#[ignore = "long simulation"]
fn failing_name_stays_within_the_rate_limit_when_leaders_change() {
    run(async || {
        let ((mut world, ca), name) = (form().await, "broken.example.com");
        publish(&world, 0, name).await;
        let started_at = Instant::now();
        while started_at.elapsed() < HOUR {
            sleep(HOUR / 30).await;
            restart_leader(&mut world, Duration::from_secs(5)).await;
        }
        assert_eq!(ca.orders_of(name).iter().filter(|at| **at < started_at + HOUR).count(), 4);
        let state = world.hosts[0].node().unwrap().state().unwrap();
        let alerts = ingress::certificate_problems(&state, &ingress::routes(&state), clock()());
        assert!(
            matches!(&alerts[..], [it] if it.severity == Severity::Critical && it.cause.ends_with("connection refused")),
            "{alerts:?}"
        );
        world.end().await.unwrap();
    });
}
