//! Takes the node of a database out of service, while an application writes to it and a host fails.
//!
//! The operator confirms a loss only if the node is dead beforehand, and repeats the request whenever the
//! departure stops. The run requires that:
//!
//! - no acknowledged row is lost, except within the confirmed time,
//! - the database never runs twice, and
//! - the departure completes, and the database then runs on another host.

use std::cell::{Cell, RefCell};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, anyhow, ensure};
use rand::{RngExt as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;
use shoal_actors::api::NodeApi as _;
use shoal_control::departures::{departing, new_departure};
use shoal_control::node_data::{Rescue, node_data};
use shoal_model::{
    DepartureId, Maintenance, Mount, MountKind, NodeId, Service, ServiceId, ServiceMode, ServiceSpec,
    TaskSpec,
};
use shoal_state::departures::{ConfirmedLoss, DeparturePhase, DeparturePurpose, DepartureWrite};
use shoal_state::store::{Command, State, Write};
use tokio::time::{Instant, sleep};

use crate::checkers::VolumeRows;
use crate::faults::{Fault, ScheduledFault};
use crate::hooks::clock;
use crate::options::{Options, Profile};
use crate::report::trace::Trace;
use crate::transport::fabric::Depth;
use crate::world::World;

const VOLUME: &str = "data";
const HOSTS: usize = 5;
const TICK: Duration = Duration::from_millis(50);
/// Time within which each stage must end.
const WAIT_MAX: Duration = Duration::from_secs(300);
/// The writes that a dead node's replica can lack: its interval, a round, and the detection of the failure.
const CONFIRMED_LOSS_MAX: Duration = Duration::from_secs(15);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Scenario {
    LiveRemoval,
    DeadRemoval,
    Reboot,
}

struct Operator {
    world: World,
    rng: ChaCha8Rng,
    scenario: Scenario,
    /// The host that has the volume at first.
    source: usize,
}

fn database() -> ServiceSpec {
    let mut task = TaskSpec::default();
    task.container.image = "db".into();
    let mount =
        Mount { kind: MountKind::Volume, source: VOLUME.into(), target: "/data".into(), ..Mount::default() };
    task.container.mounts.push(mount);

    let labels = [("shoal.volume.replicas", "1"), ("shoal.volume.replicas.interval", "5s")];
    ServiceSpec {
        name: "db".into(),
        labels: labels.into_iter().map(|(key, value)| (key.to_owned(), value.to_owned())).collect(),
        mode: ServiceMode::Replicated { replicas: 1 },
        task: Arc::new(task),
        update: None,
        rollback: None,
        endpoint: Default::default(),
    }
}

/// Runs one seed.
///
/// # Errors
/// Returns the violation.
pub async fn run(seed: u64) -> anyhow::Result<()> {
    let calm = Options::generated(seed, Profile::Calm, Depth::Fast, WAIT_MAX);
    let cert_life = Duration::from_secs(86_400);
    let options = Options { hosts: HOSTS, managers: 3, cert_life, failure_rates: Default::default(), ..calm };

    let mut rng = ChaCha8Rng::seed_from_u64(seed ^ 0xde9a);
    let source = rng.random_range(1..=HOSTS);
    let mut world = World::new(options, Trace::new(false));
    world.hosts[source - 1].engine.volumes.create(VOLUME);
    world.form().await?;

    let scenario = [Scenario::Reboot, Scenario::LiveRemoval, Scenario::DeadRemoval, Scenario::LiveRemoval];
    let scenario = scenario[seed as usize % scenario.len()];
    let rows = match scenario {
        Scenario::DeadRemoval => {
            VolumeRows::new(VOLUME).allowing_promotion(CONFIRMED_LOSS_MAX.div_duration_f64(TICK) as u64)
        }
        Scenario::LiveRemoval | Scenario::Reboot => VolumeRows::new(VOLUME),
    };

    let (rows, engines) =
        (RefCell::new(rows), Vec::from_iter(world.hosts.iter().map(|it| it.engine.clone())));
    let application = async {
        loop {
            sleep(TICK).await;
            if let Err(violation) = rows.borrow_mut().write(&engines) {
                return anyhow!(violation);
            }
        }
    };

    let mut operator = Operator { world, rng, scenario, source };
    let result = tokio::select! {
        biased;
        violation = application => Err(violation),
        result = Box::pin(operator.work()) => result,
    };
    result.with_context(|| format!("{scenario:?} of h{source}"))
}

impl Operator {
    async fn work(&mut self) -> anyhow::Result<()> {
        let node = self.deploy().await?;

        if self.scenario == Scenario::DeadRemoval {
            let host = &mut self.world.hosts[self.source - 1];
            host.kill().await;
            host.engine.reboot();
            self.until("the node's failure", |state| state.node(node).is_some_and(|it| it.is_down())).await?;
        }

        let mut id = self.request(node).await?;
        self.inject_fault().await?;

        for _ in 0..3 {
            let phase = |state: &State| state.departures().get(id).map(|it| it.phase.clone());
            self.until("the departure", |state| phase(state).is_some_and(|it| it != DeparturePhase::Running))
                .await?;

            if phase(&self.state()) == Some(DeparturePhase::Completed) {
                return self.check_result(node).await;
            }
            id = self.request(node).await?;
        }
        Err(anyhow!("the departure keeps stopping: {:?}", self.state().departures()))
    }

    /// Returns the node of the database, once that has a replica.
    async fn deploy(&mut self) -> anyhow::Result<NodeId> {
        self.until("all nodes", |state| state.nodes().len() == HOSTS).await?;
        let record = shoal_model::AuditRecord::by_cluster("configured");
        self.write(vec![Write::audit(shoal_model::ObjectId::Cluster, record)]).await?;
        self.until("the volume's report", |state| state.volume(VOLUME).is_some()).await?;

        let service = Service::new(ServiceId::random(&mut self.rng), database());
        self.write(vec![Write::ServiceCreate(Box::new(service))]).await?;
        self.until("the replica", |state| {
            state.protection().of(VOLUME).replicas.values().any(|it| it.point.is_some())
        })
        .await?;
        sleep(self.rng.random_range(Duration::ZERO..Duration::from_secs(8))).await;

        Ok(self.state().volume_pin(VOLUME, "db").context("the volume is not pinned")?.node)
    }

    async fn request(&mut self, node: NodeId) -> anyhow::Result<DepartureId> {
        let (state, now) = (self.state(), clock()());
        let loss = |data: shoal_control::node_data::NodeData| match data.rescue {
            Rescue::Promote { lost, .. } if self.scenario == Scenario::DeadRemoval => {
                Some(ConfirmedLoss { node, volumes: data.volumes, name: data.name, writes: Some(lost) })
            }
            _ => None,
        };
        let confirmed = node_data(&state, &[node], now).into_iter().filter_map(loss).collect();

        let (purpose, mut writes) = match self.scenario {
            Scenario::Reboot => {
                let window = Maintenance { started_at: now, until: now.plus(4 * WAIT_MAX) };
                (DeparturePurpose::Reboot, vec![Write::NodeMaintenance(node, Some(window))])
            }
            Scenario::LiveRemoval | Scenario::DeadRemoval => (DeparturePurpose::Removal, Vec::new()),
        };

        let id = DepartureId::random(&mut self.rng);
        let nodes = vec![departing(state.node(node).context("the node is gone")?)];
        writes.push(DepartureWrite::Start(new_departure(&state, id, purpose, nodes, confirmed)).into());
        self.write(writes).await.map(|()| id)
    }

    /// Half of the faults hit the node itself, and the others the leader or any host.
    async fn inject_fault(&mut self) -> anyhow::Result<()> {
        let host = match self.rng.random_range(0..4) {
            0 | 1 if self.scenario != Scenario::DeadRemoval => self.source,
            0..=2 => self.leader().unwrap_or(1),
            _ => self.rng.random_range(1..=HOSTS),
        };
        if self.scenario == Scenario::DeadRemoval && host == self.source {
            return Ok(());
        }

        let fault = [Fault::Kill, Fault::Unplug, Fault::Pause][self.rng.random_range(0..3)](host);
        let at = Duration::from_millis(self.rng.random_range(0..64u64).pow(2));
        let duration = Duration::from_secs(self.rng.random_range(1..90));

        self.world.options.chaos = at + duration + TICK;
        self.world
            .run_scenario(&[ScheduledFault { at, duration, fault }], Instant::now(), &Cell::new(false))
            .await
    }

    async fn check_result(&self, node: NodeId) -> anyhow::Result<()> {
        let is_removal = self.scenario != Scenario::Reboot;
        ensure!(self.state().node(node).is_none() == is_removal, "the node's membership is wrong");

        // A reboot leaves a volume in place if no replica is usable at that moment.
        let hosts = || self.world.hosts.iter().filter(|host| !is_removal || host.engine.host != self.source);
        self.until("the database", |_| hosts().any(|host| host.engine.users_of(VOLUME) > 0)).await?;

        sleep(10 * TICK).await;
        Ok(())
    }

    /// Returns the newest state among the managers.
    fn state(&self) -> State {
        let nodes = self.world.nodes.borrow();
        nodes.values().filter_map(|node| node.state().ok()).max_by_key(State::applied).unwrap_or_default()
    }

    fn leader(&self) -> Option<usize> {
        let nodes = self.world.nodes.borrow();
        let leading =
            nodes.iter().find(|(_, node)| node.raft().is_some_and(|it| it.leadership().borrow().is_me));
        leading.map(|(host, _)| *host)
    }

    async fn write(&self, writes: Vec<Write>) -> anyhow::Result<()> {
        let deadline = Instant::now() + WAIT_MAX;

        while Instant::now() < deadline {
            let command = Command { at: clock()(), writes: writes.clone(), ..Command::default() };
            if let Some(leader) = self.leader().and_then(|host| self.world.hosts[host - 1].node())
                && leader.propose(command).await.is_ok()
            {
                return Ok(());
            }
            sleep(10 * TICK).await;
        }
        Err(anyhow!("no leader has accepted a request"))
    }

    async fn until(&self, goal: &str, condition: impl Fn(&State) -> bool) -> anyhow::Result<()> {
        let deadline = Instant::now() + WAIT_MAX;

        while !condition(&self.state()) {
            ensure!(
                Instant::now() < deadline,
                "timed out waiting for {goal}: {:?}",
                self.state().departures()
            );
            sleep(TICK).await;
        }
        Ok(())
    }
}
