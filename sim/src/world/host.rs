//! A simulated host: its address, disks, container engine and, while it is up, its node.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{anyhow, ensure};
use shoal_actors::api::{ApiError, LocalState, NodeApi as _};
use shoal_actors::backup::BackupConfig;
use shoal_actors::clock::Clock;
use shoal_actors::leader::certificates::Acme;
use shoal_actors::node::{MetricsConfig, Node, NodeConfig, Storage};
use shoal_actors::task_runner::Limits;
use shoal_agent::task::Controller;
use shoal_model::{Timestamp, UnlockKey};
use shoal_net::EndpointConfig;
use shoal_net::runtime::task_scope::Scope;
use tokio::task::LocalSet;
use tokio::time::timeout;

use crate::address::address;
use crate::engine::containers::Engine;
use crate::engine::mesh::Slot;
use crate::hooks;
use crate::report::event::EventKind;
use crate::report::trace::Trace;
use crate::storage::disk::SimDisk;
use crate::storage::repository::SimRepository;
use crate::storage::task_records::Records;
use crate::transport::fabric::Fabric;

/// Placeholder data directory. It is never written, because nodes use simulated disks.
const PLACEHOLDER_DIR: &str = "/nonexistent/simulated";
/// Timeout for starting or unlocking a node.
const START_MAX: Duration = Duration::from_secs(60);
/// Maximum delay in milliseconds before a locked node receives its unlock key.
const LOCKED_MS_MAX: u64 = 2_000;
/// Delay before retrying after the node has rate-limited unlock attempts.
const UNLOCK_RETRY_DELAY: Duration = Duration::from_secs(10);
/// Timeout for a graceful shutdown, the same as the daemon's.
const STOP_MAX: Duration = Duration::from_secs(20);

/// All unlock keys that clients have proposed, oldest first.
pub type UnlockKeys = Rc<RefCell<Vec<UnlockKey>>>;

struct Life {
    node: Node,
    scope: Scope,
    /// Task that drives the node's actors. Aborting this task drops the actors.
    driver: actix_rt::task::JoinHandle<()>,
}

impl Life {
    /// Drops the node without a graceful shutdown, so peers are not notified.
    async fn end(self) {
        self.driver.abort();
        self.scope.abort();
        self.node.abandon();
        drop(self.node);
        // The runtime drops an aborted task only when it next polls the task, so sleep briefly to
        // let the runtime do that.
        tokio::time::sleep(Duration::from_micros(1)).await;
    }
}

pub struct Host {
    /// Host number, starting at 1.
    pub number: usize,
    pub engine: Engine,
    pub mesh: Slot,
    pub disk: SimDisk,
    pub clock: WallClock,
    /// Disk that stores the node's certificate and known peers.
    pub files: SimDisk,
    /// Disk that stores a manager's backups.
    pub backups: SimDisk,
    /// The node's persisted task records.
    pub records: Records,
    /// Source of the node's metrics, or `None` if it collects none.
    pub measures: Option<MetricsConfig>,
    /// The CA from which the node orders certificates while it is the leader.
    pub acme: Option<Arc<dyn Acme>>,
    /// The destination of backups, or `None` if the host cannot reach one.
    pub repository: Option<SimRepository>,
    fabric: Fabric,
    trace: Trace,
    seed: u64,
    starts: u64,
    life: Option<Life>,
}

/// Offset and drift of a host's clock relative to the true virtual time.
#[derive(Debug, Default)]
struct ClockError {
    /// Offset in milliseconds. Negative if the clock is behind.
    ahead: AtomicI64,
    /// Drift in milliseconds per second. Negative if the clock runs slow.
    drift: AtomicI64,
    /// Virtual milliseconds since the Unix epoch at which the drift began.
    since: AtomicU64,
}

/// A host's wall clock, which can be offset or drift.
#[derive(Debug, Clone, Default)]
pub struct WallClock(Arc<ClockError>);

impl WallClock {
    /// Sets the offset from the true time in milliseconds. Negative values set the clock back.
    pub fn set_offset(&self, ms: i64) {
        self.0.ahead.store(ms, Ordering::Relaxed);
    }

    /// Sets the drift in milliseconds per second, negative for a slow clock. Discards the drift
    /// accumulated so far.
    pub fn set_drift(&self, ms_per_second: i64) {
        self.0.since.store(hooks::wall_ms(), Ordering::Relaxed);
        self.0.drift.store(ms_per_second, Ordering::Relaxed);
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

/// An invariant violation detected while starting or stopping a node.
#[derive(Debug)]
pub struct Broken(pub String);

impl std::fmt::Display for Broken {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for Broken {}

impl Host {
    /// Creates a host whose node is not running yet.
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
            backups: SimDisk::instant(),
            records,
            measures: None,
            acme: None,
            repository: None,
            fabric,
            trace,
            seed,
            starts: 0,
            life: None,
        }
    }

    /// Returns the running node, or `None` while the host is down.
    #[must_use]
    pub fn node(&self) -> Option<&Node> {
        self.life.as_ref().map(|life| &life.node)
    }

    /// Returns the scope of the running node's tasks, which pauses with the node.
    #[must_use]
    pub fn scope(&self) -> Option<&Scope> {
        self.life.as_ref().map(|life| &life.scope)
    }

    fn random(&self) -> u64 {
        self.seed.wrapping_mul(0x9e37_79b9_7f4a_7c15).wrapping_add(self.starts)
    }

    /// Starts the node unless it is already running.
    ///
    /// # Errors
    /// Returns an error if the node fails to start or times out.
    pub async fn start(&mut self) -> anyhow::Result<()> {
        if self.life.is_some() {
            return Ok(());
        }
        let started = self.try_start().await;
        if let Err((scope, driver, error)) = started {
            // Abort the tasks that the failed start spawned.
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
            data_dir: PLACEHOLDER_DIR.into(),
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
            backups: BackupConfig { disk: Some(Arc::new(self.backups.clone())), ..BackupConfig::default() },
            limits: Limits::default(),
            membership: self.fabric.membership(),
            mesh: Some(self.mesh.factory()),
            engine: None,
            api_sockets: None,
            probe: None,
            inspect_host: None,
            acme: self.acme.clone(),
            look_up_image: None,
            open_repository: self.repository.as_ref().map(|repository| repository.opener(self.number)),
            logs: None,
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
            Err(_) => Err(anyhow!("starting h{number} timed out")),
            Ok(Err(_)) => Err(anyhow!("h{number} exited during startup")),
            Ok(Ok(Err(error))) => Err(anyhow!("h{number} failed to start: {error}")),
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

    /// Unlocks the node after a random delay by trying each of `keys`. Does nothing if the node is
    /// not locked.
    ///
    /// # Errors
    /// Returns an error if no key matches, or if unlocking fails or times out.
    pub async fn unlock(&self, keys: &UnlockKeys) -> anyhow::Result<()> {
        let Some(node) = self.node().filter(|node| node.local().state == LocalState::Locked) else {
            return Ok(());
        };
        self.trace.note(Some(self.number), "is locked");
        tokio::time::sleep(Duration::from_millis(self.random() % LOCKED_MS_MAX)).await;
        // Try every key, because a node that was down during a key rotation is still locked with an
        // older key.
        let mut left = keys.borrow().clone();
        while let Some(key) = left.pop() {
            match timeout(self.fabric.time_scale().of(START_MAX), node.unlock(key.clone())).await {
                Ok(Ok(())) => return Ok(()),
                Ok(Err(ApiError::WrongUnlockKey)) => {}
                Ok(Err(ApiError::TooManyAttempts)) => {
                    left.push(key);
                    tokio::time::sleep(UNLOCK_RETRY_DELAY).await;
                }
                Ok(Err(error)) => return Err(anyhow!("failed to unlock h{}: {error}", self.number)),
                Err(_) => return Err(anyhow!("unlocking h{} timed out", self.number)),
            }
        }
        Err(anyhow!("no key unlocks h{}", self.number))
    }

    /// Erases all of the host's data, as if the machine were replaced. The node must be down.
    pub fn wipe(&mut self) {
        self.trace.note(Some(self.number), "loses all of its data");
        self.disk.wipe();
        self.files.wipe();
        self.backups.wipe();
        self.engine.wipe();
        self.records.wipe();
    }

    /// Erases the node's task records. The node must be down.
    pub fn forget_tasks(&mut self) {
        self.trace.note(Some(self.number), "loses its task records");
        self.records.wipe();
    }

    /// Pauses the node if `held` is true, and resumes it otherwise.
    pub fn hold(&self, held: bool) {
        if let Some(life) = &self.life {
            self.trace.event(EventKind::Held { host: self.number, held });
            self.fabric.hold(address(self.number), held);
            life.scope.hold(held);
        }
    }

    /// Returns a function that pauses or resumes the node. The function has no effect once the node
    /// has restarted.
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

    /// Kills the node without notifying peers. In-flight writes may be lost, and containers keep
    /// running.
    pub async fn kill(&mut self) {
        let Some(life) = self.life.take() else { return };
        self.mesh.clear();
        self.trace.event(EventKind::Down { host: self.number, killed: true });
        self.fabric.unbind(address(self.number));
        self.disk.crash();
        self.files.crash();
        self.backups.crash();
        self.records.crash();
        life.end().await;
    }

    /// Shuts the node down gracefully.
    ///
    /// # Errors
    /// Returns an error if the shutdown times out or leaves async tasks running.
    pub async fn stop(&mut self) -> anyhow::Result<()> {
        let Some(life) = self.life.take() else { return Ok(()) };
        self.mesh.clear();
        self.fabric.hold(address(self.number), false);
        life.scope.hold(false);
        let stopped = timeout(self.fabric.time_scale().of(STOP_MAX), life.node.stop()).await;
        // An aborted task ends only when the runtime next polls it, so sleep briefly before
        // checking which tasks are still running.
        tokio::time::sleep(Duration::from_millis(1)).await;
        let left = life.scope.running();
        self.trace.event(EventKind::Down { host: self.number, killed: false });
        self.fabric.unbind(address(self.number));
        life.end().await;
        let number = self.number;
        ensure!(stopped.is_ok(), Broken(format!("h{number} did not stop within {STOP_MAX:?}")));
        ensure!(
            left == 0,
            Broken(format!("h{number} stopped, but {left} of its async tasks are still running"))
        );
        Ok(())
    }
}
