//! A simulated machine: its address, its disk, its engine, and the node on it while it is up.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{anyhow, ensure};
use shoal_actors::api::{ApiError, LocalState, NodeApi as _};
use shoal_actors::clock::Clock;
use shoal_actors::node::{Measures, Node, NodeConfig, Storage};
use shoal_actors::task_runner::Limits;
use shoal_core::model::Timestamp;
use shoal_core::task::Controller;
use shoal_net::EndpointConfig;
use shoal_net::task_scope::Scope;
use tokio::task::LocalSet;
use tokio::time::timeout;

use crate::engine::containers::Engine;
use crate::report::event::EventKind;
use crate::report::trace::Trace;
use crate::runner::hooks;
use crate::runner::world::UnlockKeys;
use crate::storage::disk::SimDisk;
use crate::storage::task_records::Records;
use crate::transport::fabric::Fabric;
use crate::transport::mesh::Slot;

const PORT: u16 = 2377;
/// Data directory of the nodes. Never written: their files are on simulated disks.
const NOWHERE: &str = "/nonexistent/simulated";
/// A node that cannot even start in this time has hung.
const START_MAX: Duration = Duration::from_secs(60);
/// A locked node waits so long for its key at most, in milliseconds.
const LOCKED_MS_MAX: u64 = 2_000;
/// For so long no further key is taken where too many were tried.
const TRIES_PAUSE: Duration = Duration::from_secs(10);
/// As the daemon, which then gives up on a clean stop.
const STOP_MAX: Duration = Duration::from_secs(20);

struct Life {
    node: Node,
    scope: Scope,
    /// Runs the actors: without it they are gone.
    driver: actix_rt::task::JoinHandle<()>,
}

impl Life {
    /// Drop the node without a clean stop: peers are not told.
    async fn end(self) {
        self.driver.abort();
        self.scope.abort();
        self.node.abandon();
        drop(self.node);
        // The runtime drops aborted tasks when it polls them next.
        tokio::time::sleep(Duration::from_micros(1)).await;
    }
}

pub struct Host {
    /// From 1.
    pub number: usize,
    pub engine: Engine,
    pub mesh: Slot,
    pub disk: SimDisk,
    pub clock: WallClock,
    /// The node's certificate, and the peers that it remembers.
    pub files: SimDisk,
    /// The node's records of its tasks.
    pub records: Records,
    /// What the node measures. None if it measures nothing.
    pub measures: Option<Measures>,
    fabric: Fabric,
    trace: Trace,
    seed: u64,
    starts: u64,
    life: Option<Life>,
}

/// Virtual wall-clock time.
#[must_use]
pub fn clock() -> Clock {
    Arc::new(|| Timestamp(hooks::wall_ms()))
}

/// How far a clock is wrong.
#[derive(Debug, Default)]
struct ClockError {
    /// Milliseconds ahead of the true time; negative: behind it.
    ahead: AtomicI64,
    /// Milliseconds gained per second; negative: lost.
    drift: AtomicI64,
    /// Virtual milliseconds since the Unix epoch at which the drift began.
    since: AtomicU64,
}

/// A host's own wall clock, which may be wrong.
#[derive(Debug, Clone, Default)]
pub struct WallClock(Arc<ClockError>);

impl WallClock {
    /// Milliseconds ahead of the true time; negative: behind it.
    pub fn set_ahead(&self, ms: i64) {
        self.0.ahead.store(ms, Ordering::Relaxed);
    }

    /// From now on gain so many milliseconds per second, or lose them if negative. What was gained before is corrected at once.
    pub fn set_drift(&self, ms_a_second: i64) {
        self.0.since.store(hooks::wall_ms(), Ordering::Relaxed);
        self.0.drift.store(ms_a_second, Ordering::Relaxed);
    }

    fn reading(&self) -> Clock {
        let offset = Arc::clone(&self.0);
        Arc::new(move || {
            let now = hooks::wall_ms();
            let drifting = i64::try_from(now - offset.since.load(Ordering::Relaxed)).unwrap_or(0);
            let gained = drifting / 1_000 * offset.drift.load(Ordering::Relaxed);
            Timestamp(now.saturating_add_signed(offset.ahead.load(Ordering::Relaxed) + gained))
        })
    }
}

/// A promise that a node broke while it was started or stopped.
#[derive(Debug)]
pub struct Broken(pub String);

impl std::fmt::Display for Broken {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for Broken {}

#[must_use]
pub fn ip(number: usize) -> IpAddr {
    let [.., high, low] = number.to_be_bytes();
    IpAddr::V4(Ipv4Addr::new(10, 0, high, low))
}

/// 0 if the address is of no host.
#[must_use]
pub fn number(ip: IpAddr) -> usize {
    match ip {
        IpAddr::V4(ip) => usize::from(u16::from_be_bytes([ip.octets()[2], ip.octets()[3]])),
        IpAddr::V6(_) => 0,
    }
}

#[must_use]
pub fn address(number: usize) -> SocketAddr {
    SocketAddr::new(ip(number), PORT)
}

impl Host {
    /// A machine that is off.
    #[must_use]
    pub fn new(number: usize, seed: u64, sync: (Duration, Duration), fabric: Fabric, trace: Trace) -> Self {
        let disk = SimDisk::new(seed, sync);
        let mesh = Slot::default();
        let engine = Engine::new(number, seed ^ 1, mesh.clone(), trace.clone());
        let records = Records::default();
        let clock = WallClock::default();
        Self {
            number,
            engine,
            mesh,
            disk,
            clock,
            files: SimDisk::instant(),
            records,
            measures: None,
            fabric,
            trace,
            seed,
            starts: 0,
            life: None,
        }
    }

    /// `None` while the machine is down.
    #[must_use]
    pub fn node(&self) -> Option<&Node> {
        self.life.as_ref().map(|life| &life.node)
    }

    fn random(&self) -> u64 {
        self.seed.wrapping_mul(0x9e37_79b9_7f4a_7c15).wrapping_add(self.starts)
    }

    /// Start the node.
    ///
    /// # Errors
    /// If it cannot start, or hangs.
    pub async fn start(&mut self) -> anyhow::Result<()> {
        if self.life.is_some() {
            return Ok(());
        }
        let started = self.try_start().await;
        if let Err((scope, driver, error)) = started {
            // End the tasks that it had spawned.
            self.fabric.unbind(address(self.number));
            driver.abort();
            scope.abort();
            tokio::time::sleep(Duration::from_micros(1)).await;
            return Err(error);
        }
        Ok(())
    }

    async fn try_start(&mut self) -> Result<(), (Scope, actix_rt::task::JoinHandle<()>, anyhow::Error)> {
        self.starts += 1;
        self.trace.event(EventKind::Up { host: self.number });
        let scope = Scope::new();
        let mut quic_seed = [0; 32];
        quic_seed[..8].copy_from_slice(&self.random().to_le_bytes());
        self.engine.standalone.begin();
        let engine = self.engine.clone();
        let config = NodeConfig {
            data_dir: NOWHERE.into(),
            listen: address(self.number),
            advertise: None,
            hostname: format!("h{}", self.number),
            labels: Default::default(),
            controller: Arc::new(move |_| -> Arc<dyn Controller> { Arc::new(engine.clone()) }),
            clock: self.clock.reading(),
            seed: self.random() ^ 2,
            force_new_cluster: false,
            socket: EndpointConfig {
                reset_key: None,
                wire: self.fabric.bind(address(self.number), self.clock.reading(), quic_seed),
                scope: scope.clone(),
                clock: self.clock.reading(),
            },
            storage: Storage {
                files: Some(Arc::new(self.files.clone())),
                raft: Some(Arc::new(self.disk.clone())),
                tasks: Some(Arc::new(self.records.clone())),
            },
            limits: Limits::default(),
            membership: self.fabric.membership(),
            mesh: Some(self.mesh.factory()),
            engine: None,
            api_socket: None,
            measures: self.measures.clone(),
            time_scale: self.fabric.time_scale(),
        };
        let (reply, started) = tokio::sync::oneshot::channel();
        let actors = LocalSet::new();
        actors.spawn_local(async move {
            let _ = reply.send(Node::start(config).await);
        });
        let driver = actix_rt::spawn(scope.gated(actors));
        let number = self.number;
        let started = match timeout(self.fabric.time_scale().of(START_MAX), started).await {
            Err(_) => Err(anyhow!("h{number} does not start")),
            Ok(Err(_)) => Err(anyhow!("h{number} went away at its start")),
            Ok(Ok(Err(error))) => Err(anyhow!("h{number} refuses to start: {error}")),
            Ok(Ok(Ok(node))) => Ok(node),
        };
        match started {
            Ok(node) => {
                self.life = Some(Life { node, scope, driver });
                Ok(())
            }
            Err(error) => Err((scope, driver, error)),
        }
    }

    /// After a while give the node its key, if it was started locked: one of these.
    ///
    /// # Errors
    /// If none of them unlocks it, or it cannot go on then.
    pub async fn unlock(&self, keys: &UnlockKeys) -> anyhow::Result<()> {
        let Some(node) = self.node().filter(|node| node.local().state == LocalState::Locked) else {
            return Ok(());
        };
        self.trace.note(Some(self.number), "is locked");
        tokio::time::sleep(Duration::from_millis(self.random() % LOCKED_MS_MAX)).await;
        // It may have been locked with any of them: who was down during a rotation has the former one.
        let mut left = keys.borrow().clone();
        while let Some(key) = left.pop() {
            match timeout(self.fabric.time_scale().of(START_MAX), node.unlock(key.clone())).await {
                Ok(Ok(())) => return Ok(()),
                Ok(Err(ApiError::WrongUnlockKey)) => {}
                Ok(Err(ApiError::TooManyTries)) => {
                    left.push(key);
                    tokio::time::sleep(TRIES_PAUSE).await;
                }
                Ok(Err(error)) => return Err(anyhow!("h{} cannot go on: {error}", self.number)),
                Err(_) => return Err(anyhow!("h{} hangs as it is unlocked", self.number)),
            }
        }
        Err(anyhow!("no key unlocks h{}", self.number))
    }

    /// The machine is replaced by an empty one. Its node must be down.
    pub fn wipe(&mut self) {
        self.trace.note(Some(self.number), "loses all that it had");
        self.disk.wipe();
        self.files.wipe();
        self.engine.wipe();
        self.records.wipe();
    }

    /// The node's records of its tasks are lost. It must be down.
    pub fn forget_tasks(&mut self) {
        self.trace.note(Some(self.number), "loses its records of its tasks");
        self.records.wipe();
    }

    /// Pause the node, or let it go on.
    pub fn hold(&self, held: bool) {
        if let Some(life) = &self.life {
            self.trace.event(EventKind::Held { host: self.number, held });
            self.fabric.hold(address(self.number), held);
            life.scope.hold(held);
        }
    }

    /// Returns a function that pauses the node as it runs now, and has no effect on its successors.
    pub fn holder(&self) -> impl Fn(bool) + 'static {
        let scope = self.life.as_ref().map(|life| life.scope.clone());
        let (fabric, trace, host) = (self.fabric.clone(), self.trace.clone(), self.number);
        move |held| {
            if let Some(scope) = scope.as_ref().filter(|scope| !scope.ended()) {
                trace.event(EventKind::Held { host, held });
                fabric.hold(address(host), held);
                scope.hold(held);
            }
        }
    }

    /// Kill the node: peers are not told, and writes under way may be lost. The engine's containers run on.
    pub async fn kill(&mut self) {
        let Some(life) = self.life.take() else { return };
        self.mesh.clear();
        self.trace.event(EventKind::Down { host: self.number, killed: true });
        self.fabric.unbind(address(self.number));
        self.disk.crash();
        self.files.crash();
        self.records.crash();
        life.end().await;
    }

    /// Stop the node cleanly.
    ///
    /// # Errors
    /// If it does not stop in time, or leaves tasks running.
    pub async fn stop(&mut self) -> anyhow::Result<()> {
        let Some(life) = self.life.take() else { return Ok(()) };
        self.mesh.clear();
        self.fabric.hold(address(self.number), false);
        life.scope.hold(false);
        let stopped = timeout(self.fabric.time_scale().of(STOP_MAX), life.node.stop()).await;
        // Aborted tasks end when the runtime polls them next.
        tokio::time::sleep(Duration::from_millis(1)).await;
        let left = life.scope.running();
        self.trace.event(EventKind::Down { host: self.number, killed: false });
        self.fabric.unbind(address(self.number));
        life.end().await;
        let number = self.number;
        ensure!(stopped.is_ok(), Broken(format!("h{number} does not stop within {STOP_MAX:?}")));
        ensure!(left == 0, Broken(format!("h{number} stopped, and {left} of its tasks run on")));
        Ok(())
    }
}
