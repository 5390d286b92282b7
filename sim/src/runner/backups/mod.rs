//! Simulates two clusters on one repository: production, and a copy that a rehearsal has restored.
//!
//! An application writes in both, while an operator takes backups, runs drills, restores, promotes
//! and removes volumes, and moves the repository between the clusters. `observer` requires that:
//!
//! - every backup that is stored or reported has the acknowledged rows up to its time,
//! - no row loses its last copy, unless the operator has confirmed the deletion of that copy, and
//! - only the cluster that the operator has chosen changes the repository.

mod clusters;
mod observer;
mod site;
mod volumes;

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use anyhow::Context as _;
use rand::seq::SliceRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;
use shoal_actors::api::NodeApi as _;
use shoal_actors::node::Node;
use shoal_model::Timestamp;
use shoal_state::plan::Step;
use shoal_state::store::{Command, State, Write};
use tokio::time::{Instant, sleep, timeout};

use self::observer::Observer;
use self::site::{SPARE_HOST, Site};
use crate::options::{Options, Profile};
use crate::report::trace::Trace;
use crate::transport::fabric::Depth;
use crate::world::{Nodes, World};

/// The interval of the writes, of the checks and of the operator's polling.
const TICK: Duration = Duration::from_millis(100);
const SECOND: Duration = Duration::from_secs(1);
/// Time within which a command must have its effect.
const WAIT_MAX: Duration = Duration::from_secs(120);

#[derive(Debug, Clone, Copy)]
enum Operation {
    BackUp,
    Drill,
    Restore,
    Promote,
    /// Removes the volumes that restores and promotions have left.
    CleanUp,
    /// Removes the service and its volume, and starts again without data.
    StartOver,
    TakeOver,
    RotateKey,
    /// Pauses the application's writes.
    Idle,
    /// Restarts a host during a backup.
    Crash,
    /// Starts a fault of the destination, which lasts into the next operations.
    Disturb,
}

impl Operation {
    /// Each run has all of these, in random order and each in a random cluster.
    const ALL: [Self; 14] = [
        Self::BackUp,
        Self::BackUp,
        Self::Drill,
        Self::Restore,
        Self::Promote,
        Self::CleanUp,
        Self::StartOver,
        Self::TakeOver,
        Self::TakeOver,
        Self::RotateKey,
        Self::Idle,
        Self::Crash,
        Self::Disturb,
        Self::Disturb,
    ];
}

struct Operator {
    world: World,
    rng: ChaCha8Rng,
    observer: Rc<RefCell<Observer>>,
    /// The cluster that should write to the repository.
    writer: Site,
    log: Vec<String>,
}

/// Runs one seed.
///
/// # Errors
/// Returns the violation, followed by the operations that led to it.
pub async fn run(seed: u64) -> anyhow::Result<()> {
    let calm = Options::generated(seed, Profile::Calm, Depth::Fast, WAIT_MAX);
    let managers = if seed.is_multiple_of(3) { 3 } else { 1 };
    let options = Options {
        hosts: SPARE_HOST - 1,
        managers,
        cert_life: 86_400 * SECOND,
        failure_rates: Default::default(),
        ..calm
    };
    let mut world = World::new(options, Trace::new(false));
    world.form().await?;
    world.hosts.push(world.host(SPARE_HOST));

    let engines = world.hosts.iter().map(|host| host.engine.clone()).collect();
    let observer = Rc::new(RefCell::new(Observer::new(engines, world.repository.clone())));
    let observing = observe(Rc::clone(&observer), Rc::clone(&world.nodes));

    let rng = ChaCha8Rng::seed_from_u64(seed ^ 0xbac0);
    let mut operator = Operator { world, rng, observer, writer: Site::Production, log: Vec::new() };
    let result = tokio::select! {
        biased;
        violation = observing => violation,
        result = Box::pin(operator.work()) => result,
    };
    result.map_err(|error| anyhow::anyhow!("{error:#}\n{}", operator.log.join("\n")))
}

/// Returns only with a violation.
async fn observe(observer: Rc<RefCell<Observer>>, nodes: Nodes) -> anyhow::Result<()> {
    loop {
        sleep(TICK).await;

        let mut observer = observer.borrow_mut();
        observer.write()?;
        observer.check()?;
        for site in Site::ALL {
            if let Some(state) = site.leader(&nodes).and_then(|leader| leader.state().ok()) {
                observer.check_report(site, &state)?;
            }
        }
    }
}

/// Repeats `attempt` until it succeeds. Returns its last error after [`WAIT_MAX`].
async fn retry<T>(goal: &str, attempt: impl AsyncFn() -> anyhow::Result<T>) -> anyhow::Result<T> {
    let deadline = Instant::now() + WAIT_MAX;
    loop {
        match timeout(WAIT_MAX, Box::pin(attempt())).await.with_context(|| format!("{goal} hangs"))? {
            Err(_) if Instant::now() < deadline => sleep(TICK).await,
            result => return result.with_context(|| format!("timed out waiting for {goal}")),
        }
    }
}

impl Operator {
    async fn work(&mut self) -> anyhow::Result<()> {
        let started_at = Instant::now();
        self.set_up_production().await.context("failed to set up production")?;
        self.rehearse().await.context("failed to restore the spare cluster")?;

        let mut operations = Operation::ALL;
        operations.shuffle(&mut self.rng);
        for operation in operations {
            let site = match operation {
                Operation::Promote => Site::Production,
                Operation::TakeOver => self.writer.other(),
                _ if self.rng.random_bool(0.7) => self.writer,
                _ => self.writer.other(),
            };
            self.log.push(format!("{:8.2} s  {operation:?} in {site:?}", started_at.elapsed().as_secs_f64()));

            Box::pin(self.perform(operation, site)).await?;
            self.pause(2 * SECOND).await;
        }

        for site in Site::ALL {
            self.back_up(site).await?;
        }
        self.await_retention().await
    }

    async fn perform(&mut self, operation: Operation, site: Site) -> anyhow::Result<()> {
        match operation {
            Operation::BackUp => self.back_up(site).await,
            Operation::Drill => self.drill(site).await,
            Operation::Restore => self.restore(site).await,
            Operation::Promote => self.promote(site).await,
            Operation::CleanUp => self.clean_up(site).await,
            Operation::StartOver => self.start_over(site).await,
            Operation::TakeOver => self.take_over(site).await,
            Operation::RotateKey => self.set_key(site).await.map(drop),
            Operation::Crash => self.crash(site).await,
            Operation::Disturb => self.disturb(site).await,
            Operation::Idle => {
                self.observer.borrow_mut().is_idle = true;
                self.pause(30 * SECOND).await;
                self.observer.borrow_mut().is_idle = false;
                Ok(())
            }
        }
    }

    async fn pause(&mut self, most: Duration) {
        sleep(self.rng.random_range(Duration::ZERO..=most)).await;
    }

    fn now(&self, site: Site) -> Timestamp {
        self.observer.borrow_mut().site(site).now()
    }

    fn leader(&self, site: Site) -> anyhow::Result<Node> {
        site.leader(&self.world.nodes).with_context(|| format!("{site:?} has no leader"))
    }

    fn state(&self, site: Site) -> anyhow::Result<State> {
        Ok(self.leader(site)?.state()?)
    }

    async fn commit(&self, site: Site, Step { expects, writes }: Step) -> anyhow::Result<()> {
        let command = Command { at: self.now(site), expects, writes, ..Command::default() };
        self.leader(site)?.propose(command).await?;
        Ok(())
    }

    async fn write(&self, site: Site, writes: Vec<Write>) -> anyhow::Result<()> {
        self.commit(site, Step { expects: Vec::new(), writes }).await
    }
}
