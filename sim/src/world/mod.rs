//! The simulated cluster: its hosts, their network and fault injection.

pub mod disk_corruption;
pub mod host;
pub mod membership_churn;
pub mod stub_nodes;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context as _, bail};
use shoal_actors::api::{InitOptions, JoinOptions, NodeApi as _};
use shoal_actors::node::Node;
use shoal_model::{Availability, ClusterSpec, Role};
use shoal_net::runtime::task_scope::Scope;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::address::{address, ip};
use crate::engine::containers::FailureRates;
use crate::faults::{DEMOTE_AFTER, FLAP_INTERVAL, Fault, STARVE, ScheduledFault, addresses};
use crate::options::Options;
use crate::report::event::EventKind;
use crate::report::trace::Trace;
use crate::storage::repository::SimRepository;
use crate::transport::fabric::Fabric;
use crate::transport::network_faults::NetworkConditions;
use crate::world::host::{Host, UnlockKeys};
use crate::world::membership_churn::{LinkControl, Roles, membership_churn};

/// Timeout for each init or join while forming a cluster.
const FORM_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout for leaving the cluster. A node that does not leave within this time is still treated as
/// a member.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(90);
/// Delay between nodes in a rolling restart.
const ROLLING_RESTART_INTERVAL: Duration = Duration::from_millis(1_500);
/// Minimum number of voters required before a node may be lost permanently.
pub(crate) const VOTERS_MIN: usize = 3;

/// The running nodes, by host number.
pub type Nodes = Rc<RefCell<BTreeMap<usize, Node>>>;

/// The task scope of each host's latest node, by host number.
pub type Scopes = Rc<RefCell<BTreeMap<usize, Scope>>>;

/// A host whose node has lost its membership and must rejoin.
#[derive(Debug, Clone, Copy)]
pub struct Newcomer {
    pub role: Role,
    /// Earliest time at which the host may rejoin the cluster.
    pub from: Instant,
}

/// Hosts waiting to rejoin, by host number.
pub type Newcomers = Rc<RefCell<BTreeMap<usize, Newcomer>>>;

pub struct World {
    pub options: Options,
    pub fabric: Fabric,
    pub hosts: Vec<Host>,
    pub nodes: Nodes,
    pub scopes: Scopes,
    pub newcomers: Newcomers,
    /// When the last fault ended, or `None` while a fault is active.
    pub fault_free_since: Rc<Cell<Option<Instant>>>,
    /// Hosts whose nodes are being started or stopped.
    pub turning: Rc<RefCell<BTreeSet<usize>>>,
    /// Hosts whose nodes have exited since the checkers last ran, even if they are running again.
    pub exited: Rc<RefCell<BTreeSet<usize>>>,
    pub faults: Rc<RefCell<Vec<Fault>>>,
    /// Keys that managers may be locked with.
    pub unlock_keys: UnlockKeys,
    /// The destination of backups.
    pub repository: SimRepository,
    trace: Trace,
    /// Hosts whose disk was corrupted and whose node has not restarted since.
    corrupted: BTreeSet<usize>,
    /// Background task of each host's recurring fault (network flapping or CPU starvation).
    repeating: BTreeMap<usize, JoinHandle<()>>,
    /// The task that removes and adds voters during [`Fault::MembershipChurn`].
    churning: Option<JoinHandle<()>>,
}

fn conditions(options: &Options) -> NetworkConditions {
    NetworkConditions { latency: options.latency, ..NetworkConditions::default() }
}

impl World {
    /// Creates the world without starting any node.
    #[must_use]
    pub fn new(options: Options, trace: Trace) -> Self {
        let fabric = Fabric::new(options.depth, options.seed ^ 0x6e65, options.time_scale, trace.clone());
        fabric.set_conditions(conditions(&options));
        let repository = SimRepository::new(options.seed ^ 0x7265, trace.clone());
        let mut world = Self {
            options,
            fabric,
            hosts: Vec::new(),
            nodes: Nodes::default(),
            scopes: Scopes::default(),
            newcomers: Newcomers::default(),
            fault_free_since: Rc::default(),
            turning: Rc::default(),
            exited: Rc::default(),
            faults: Rc::default(),
            unlock_keys: UnlockKeys::default(),
            repository,
            trace,
            corrupted: BTreeSet::new(),
            repeating: BTreeMap::new(),
            churning: None,
        };
        world.hosts = (1..=world.options.hosts).map(|number| world.host(number)).collect();
        world
    }

    /// Creates a stopped host on this world's network.
    #[must_use]
    pub fn host(&self, number: usize) -> Host {
        let seed = self.options.seed.wrapping_mul(1_000).wrapping_add(number as u64);
        let (sync, fabric) = (self.options.sync, self.fabric.clone());
        let mut host = Host::new(number, seed, sync, fabric, self.trace.clone());
        if self.options.files {
            host.files = host.disk.dir(seed ^ 0xf11e);
        }
        if self.options.power_cuts {
            host.disk.set_power_cuts(seed);
            host.files.set_power_cuts(seed ^ 0xf11e);
        }
        if self.options.records {
            host.records.set_disk(host.disk.clone(), seed);
        }
        host.engine.set_failure_rates(self.options.failure_rates);
        host.repository = Some(self.repository.clone());
        host
    }

    pub(crate) async fn start(&mut self, number: usize) -> anyhow::Result<()> {
        self.turning.borrow_mut().insert(number);
        let started = self.start_node(number).await;
        self.turning.borrow_mut().remove(&number);
        started
    }

    async fn start_node(&mut self, number: usize) -> anyhow::Result<()> {
        let host = &mut self.hosts[number - 1];
        if self.corrupted.contains(&number) {
            // On a full disk, a manager starts without reading its log, which would hide the damage.
            host.disk.set_full(false);
        }
        let started = match host.start().await {
            Ok(()) => host.unlock(&self.unlock_keys).await,
            rejected => rejected,
        };
        if let Err(error) = started {
            // A node may fail to start only if its disk was corrupted. If the disk was corrupted,
            // replace the machine.
            anyhow::ensure!(self.corrupted.remove(&number), error);
            self.trace.note(Some(number), format!("{error:#}"));
            host.kill().await;
            host.wipe();
            host.start().await?;
        } else if self.corrupted.remove(&number) {
            // The node started, so any disk corruption was harmless. The node is still a member and
            // does not need to rejoin.
            self.newcomers.borrow_mut().remove(&number);
        }
        if let Some((node, scope)) = host.node().zip(host.scope()) {
            self.nodes.borrow_mut().insert(number, node.clone());
            self.scopes.borrow_mut().insert(number, scope.clone());
        }
        Ok(())
    }

    async fn stop(&mut self, number: usize) -> anyhow::Result<()> {
        self.record_exit(number);
        self.turning.borrow_mut().insert(number);
        let stopped = self.hosts[number - 1].stop().await;
        self.turning.borrow_mut().remove(&number);
        stopped
    }

    pub(crate) async fn kill(&mut self, number: usize) {
        self.record_exit(number);
        self.hosts[number - 1].kill().await;
    }

    fn record_exit(&self, number: usize) {
        self.nodes.borrow_mut().remove(&number);
        self.exited.borrow_mut().insert(number);
    }

    /// Starts all nodes and joins them into one cluster.
    ///
    /// # Errors
    /// Returns an error if a node fails to start or join in time.
    pub async fn form(&mut self) -> anyhow::Result<()> {
        let most = self.options.time_scale.of(FORM_TIMEOUT);
        for number in 1..=self.options.hosts {
            self.start(number).await?;
        }
        let first = self.hosts[0].node().context("h1 is not running")?.clone();
        let mut spec = ClusterSpec::default();
        spec.ca.node_cert_expiry = self.options.cert_life;
        spec.task_history_limit = self.options.history;
        spec.dispatcher.heartbeat_period = self.options.time_scale.of(spec.dispatcher.heartbeat_period);
        (spec.raft.snapshot_interval, spec.raft.log_entries_for_slow_followers) = self.options.snapshots;
        let init = InitOptions {
            listen: None,
            advertise: None,
            spec,
            availability: Availability::Active,
            force_new_cluster: false,
            unlock_key: None,
        };
        timeout(most, first.init(init)).await.context("initializing the cluster timed out")??;
        let tokens =
            first.state()?.cluster().context("the state has no cluster object after init")?.tokens.clone();
        for number in 2..=self.options.hosts {
            let token = if number <= self.options.managers { &tokens.manager } else { &tokens.worker };
            let node =
                self.hosts[number - 1].node().with_context(|| format!("h{number} is not running"))?.clone();
            timeout(most, node.join(joining(1, token)))
                .await
                .with_context(|| format!("h{number}: join timed out"))??;
        }
        Ok(())
    }

    /// Returns whether the cluster can survive the permanent loss of a node. This requires that no
    /// other node is being replaced, that at least `VOTERS_MIN` voters exist, and that no voter
    /// change is in progress.
    fn may_lose_one(&self) -> bool {
        let few = |fault: &Fault| matches!(fault, Fault::Shorthanded(..) | Fault::MembershipChurn(_));
        if !self.newcomers.borrow().is_empty() || self.faults.borrow().iter().any(few) {
            return false;
        }
        let nodes = self.nodes.borrow();
        if nodes.values().filter_map(Node::raft).any(|raft| raft.voter_groups().len() > 1) {
            return false;
        }
        let newest = nodes.values().filter_map(Node::raft).max_by_key(|raft| raft.state().applied());
        newest.is_some_and(|raft| {
            let state = raft.state();
            // A voter that is being demoted does not count, because it is about to lose its vote.
            let is_kept = |id| state.node(id).is_some_and(|node| node.spec.role == Role::Manager);
            raft.voters().into_keys().filter(|id| is_kept(*id)).count() >= VOTERS_MIN
        })
    }

    fn role_of(&self, number: usize) -> Role {
        let manages = self.nodes.borrow().get(&number).is_some_and(|node| node.raft().is_some());
        if manages { Role::Manager } else { Role::Worker }
    }

    fn lose(&self, number: usize, duration: Duration) {
        let newcomer = Newcomer { role: self.role_of(number), from: Instant::now() + duration };
        self.newcomers.borrow_mut().insert(number, newcomer);
    }

    /// Kills a node. If the cluster can survive losing the node permanently, also marks the host as
    /// waiting to rejoin and returns true.
    async fn kill_permanently(&mut self, number: usize, duration: Duration) -> bool {
        let may = self.may_lose_one();
        if may {
            self.lose(number, duration);
        }
        self.kill(number).await;
        may
    }

    /// Applies the part of a fault that persists until the fault ends. Does nothing for one-shot
    /// faults.
    fn apply_fault(&self, fault: &Fault) {
        match fault {
            Fault::Pause(host) => self.hosts[host - 1].hold(true),
            Fault::Unplug(host) => self.plug(*host, false),
            Fault::OneWay(side) => self.one_way(side, true),
            Fault::Split(side) => {
                self.fabric.network_faults(|network_faults| network_faults.split(&addresses(side)))
            }
            Fault::Storm(storm) => self.fabric.set_conditions(storm.clone()),
            Fault::Clog(side, by) => self.clog(side, *by),
            Fault::Shuffle(side, by) => self.shuffle(side, *by),
            Fault::EngineHung(host) => self.hosts[host - 1].engine.set_hung(true),
            Fault::EngineCrash(host) | Fault::EngineAway(host) => self.hosts[host - 1].engine.set_dead(true),
            Fault::DiskFull(host) => self.hosts[host - 1].disk.set_full(true),
            Fault::DiskSlow(host, stall) => self.hosts[host - 1].disk.set_stall(*stall),
            Fault::Brownout(host, most) => self.hosts[host - 1].disk.set_jitter(*most),
            Fault::Sever(one, other) => self.sever((*one, *other), true),
            Fault::ClockJump(host, ms) => self.hosts[host - 1].clock.set_offset(*ms),
            _ => {}
        }
    }

    async fn inject_fault(
        &mut self,
        ScheduledFault { fault, duration, .. }: &ScheduledFault,
    ) -> anyhow::Result<()> {
        match fault {
            Fault::Kill(host) => self.kill(*host).await,
            Fault::Blackout(hosts) => {
                for host in hosts {
                    self.kill(*host).await;
                }
            }
            Fault::Stop(host) => self.stop(*host).await?,
            Fault::Starve(host) => self.starve(*host),
            Fault::Flap(host) => self.flap(*host),
            Fault::ClockDrift(host, ms) => self.hosts[host - 1].clock.set_drift(*ms),
            Fault::Rot(host, which) => {
                // Bit rot happens long after a write, so sync all pending writes first.
                self.hosts[host - 1].disk.sync_unsynced();
                if self.kill_permanently(*host, *duration).await {
                    self.corrupted.insert(*host);
                    let damage = self.hosts[host - 1].disk.corrupt(*which);
                    self.trace.note(Some(*host), damage.unwrap_or_else(|| "no data to corrupt".into()));
                }
            }
            Fault::Wipe(host) => {
                if self.kill_permanently(*host, *duration).await {
                    self.hosts[host - 1].wipe();
                }
            }
            Fault::EngineCrash(host) => {
                self.apply_fault(fault);
                self.hosts[host - 1].engine.reboot();
            }
            Fault::Leave(host) => self.leave(*host, *duration),
            Fault::Forget(host) => {
                self.kill(*host).await;
                self.hosts[host - 1].forget_tasks();
            }
            Fault::Reboot(host) => {
                self.kill(*host).await;
                self.hosts[host - 1].engine.reboot();
            }
            Fault::Shorthanded(gone, demoted) => {
                for host in gone {
                    self.kill(*host).await;
                }
                self.set_role(*demoted, Role::Worker, self.options.time_scale.of(DEMOTE_AFTER));
            }
            Fault::MembershipChurn(churn) => {
                self.end_churn();
                self.churning =
                    Some(actix_rt::spawn(membership_churn(*churn, self.roles(), self.link_control())));
            }
            Fault::Pause(_)
            | Fault::Unplug(_)
            | Fault::OneWay(_)
            | Fault::Split(_)
            | Fault::Storm(_)
            | Fault::Clog(..)
            | Fault::Shuffle(..)
            | Fault::EngineAway(_)
            | Fault::EngineHung(_)
            | Fault::DiskFull(_)
            | Fault::DiskSlow(..)
            | Fault::Brownout(..)
            | Fault::Sever(..)
            | Fault::ClockJump(..) => self.apply_fault(fault),
            Fault::Rolling => self.rolling_restart().await?,
        }
        Ok(())
    }

    async fn rolling_restart(&mut self) -> anyhow::Result<()> {
        for number in 1..=self.options.hosts {
            self.stop(number).await?;
            self.start(number).await?;
            sleep(self.options.time_scale.of(ROLLING_RESTART_INTERVAL)).await;
        }
        Ok(())
    }

    /// Restarts all nodes one by one after the last fault, so that no earlier connection survives.
    ///
    /// # Errors
    /// Returns an error if a node fails to start or stop cleanly.
    pub async fn restart_all(&mut self) -> anyhow::Result<()> {
        self.fault_free_since.set(None);
        self.faults.borrow_mut().push(Fault::Rolling);
        let rolled = self.rolling_restart().await;
        self.forget(&Fault::Rolling);
        self.fault_free_since.set(Some(Instant::now()));
        rolled
    }

    async fn heal(&mut self, fault: &Fault) -> anyhow::Result<()> {
        match fault {
            Fault::Kill(host)
            | Fault::Stop(host)
            | Fault::Wipe(host)
            | Fault::Rot(host, _)
            | Fault::Forget(host)
            | Fault::Reboot(host) => {
                self.start(*host).await?;
            }
            Fault::Brownout(host, _) => {
                self.kill(*host).await;
                self.hosts[host - 1].disk.set_stall(Duration::ZERO);
                self.start(*host).await?;
            }
            Fault::Shorthanded(gone, demoted) => {
                for host in gone {
                    self.start(*host).await?;
                }
                self.set_role(*demoted, Role::Manager, Duration::ZERO);
            }
            Fault::MembershipChurn(churn) => {
                self.end_churn();
                self.link_control().open(churn);
            }
            Fault::Sever(one, other) => self.sever((*one, *other), false),
            Fault::Blackout(hosts) => {
                for host in hosts {
                    self.start(*host).await?;
                }
            }
            Fault::Pause(host) => self.hosts[host - 1].hold(false),
            Fault::Starve(host) => {
                self.calm(*host);
                self.hosts[host - 1].hold(false);
            }
            Fault::Unplug(host) => self.plug(*host, true),
            Fault::Flap(host) => {
                self.calm(*host);
                self.plug(*host, true);
            }
            Fault::OneWay(side) => self.one_way(side, false),
            Fault::Clog(side, _) => self.clog(side, Duration::ZERO),
            Fault::Shuffle(side, _) => self.shuffle(side, Duration::ZERO),
            Fault::DiskSlow(host, _) => self.hosts[host - 1].disk.set_stall(Duration::ZERO),
            Fault::ClockJump(host, _) => self.hosts[host - 1].clock.set_offset(0),
            Fault::ClockDrift(host, _) => self.hosts[host - 1].clock.set_drift(0),
            Fault::Split(_) => {
                self.fabric.network_faults(|network_faults| network_faults.split(&Default::default()))
            }
            Fault::Storm(_) => self.fabric.set_conditions(conditions(&self.options)),
            Fault::EngineHung(host) => self.hosts[host - 1].engine.set_hung(false),
            Fault::EngineCrash(host) | Fault::EngineAway(host) => self.hosts[host - 1].engine.set_dead(false),
            Fault::DiskFull(host) => self.restart_stopped(*host).await?,
            // A node that left joins again through `Workload::rejoin_newcomers`.
            Fault::Leave(_) | Fault::Rolling => {}
        }
        Ok(())
    }

    fn plug(&self, host: usize, plugged: bool) {
        self.fabric.network_faults(|network_faults| network_faults.set_plugged(ip(host), plugged));
    }

    /// Runs a recurring fault in a background task until [`World::calm`] is called for the host.
    fn repeat(&mut self, host: usize, repeating: impl Future<Output = ()> + 'static) {
        self.calm(host);
        self.repeating.insert(host, actix_rt::spawn(repeating));
    }

    fn calm(&mut self, host: usize) {
        if let Some(repeating) = self.repeating.remove(&host) {
            repeating.abort();
        }
    }

    fn flap(&mut self, host: usize) {
        let (fabric, at) = (self.fabric.clone(), ip(host));
        let every = self.options.time_scale.of(FLAP_INTERVAL);
        self.repeat(host, async move {
            loop {
                for plugged in [false, true] {
                    fabric.network_faults(|network_faults| network_faults.set_plugged(at, plugged));
                    sleep(every).await;
                }
            }
        });
    }

    fn starve(&mut self, host: usize) {
        let holder = self.hosts[host - 1].holder();
        let (still, free) = self.options.time_scale.both(STARVE);
        self.repeat(host, async move {
            loop {
                holder(true);
                sleep(still).await;
                holder(false);
                sleep(free).await;
            }
        });
    }

    fn paths(&self, from: &BTreeSet<usize>) -> Vec<(usize, usize)> {
        let others = (1..=self.options.hosts).filter(|host| !from.contains(host));
        others.flat_map(|to| from.iter().map(move |from| (*from, to))).collect()
    }

    /// Blocks or unblocks all paths from the hosts in `from` to the other hosts.
    fn one_way(&self, from: &BTreeSet<usize>, blocked: bool) {
        for (from, to) in self.paths(from) {
            self.fabric
                .network_faults(|network_faults| network_faults.set_blocked(ip(from), ip(to), blocked));
        }
    }

    fn clog(&self, from: &BTreeSet<usize>, by: Duration) {
        for (from, to) in self.paths(from) {
            self.fabric
                .network_faults(|network_faults| network_faults.set_extra_latency(ip(from), ip(to), by));
        }
    }

    fn shuffle(&self, from: &BTreeSet<usize>, by: Duration) {
        for (from, to) in self.paths(from) {
            self.fabric.network_faults(|network_faults| network_faults.set_jitter(ip(from), ip(to), by));
        }
    }

    fn sever(&self, (one, other): (usize, usize), blocked: bool) {
        self.fabric
            .network_faults(|network_faults| network_faults.set_partitioned((ip(one), ip(other)), blocked));
    }

    fn roles(&self) -> Roles {
        Roles {
            nodes: Rc::clone(&self.nodes),
            trace: self.trace.clone(),
            time_scale: self.options.time_scale,
        }
    }

    /// Requests a role change for the host's node through any manager, after the delay `after`.
    fn set_role(&self, host: usize, role: Role, after: Duration) {
        let roles = self.roles();
        actix_rt::spawn(async move {
            sleep(after).await;
            roles.ask(host, role, None).await;
        });
    }

    fn end_churn(&mut self) {
        if let Some(churning) = self.churning.take() {
            churning.abort();
        }
    }

    fn link_control(&self) -> LinkControl {
        LinkControl { fabric: self.fabric.clone(), hosts: self.options.hosts }
    }

    fn leave(&self, host: usize, duration: Duration) {
        let Some(node) = self.nodes.borrow().get(&host).cloned() else { return };
        if !self.may_lose_one() {
            return;
        }
        // Keep the host from rejoining while its node is still leaving. The actual rejoin time is
        // set below, once the node has left.
        let most = self.options.time_scale.of(LEAVE_TIMEOUT);
        self.lose(host, most * 2);
        let (newcomers, trace) = (Rc::clone(&self.newcomers), self.trace.clone());
        actix_rt::spawn(async move {
            let left = timeout(most, node.leave(true)).await;
            trace.note(Some(host), format!("leaves: {left:?}"));
            match left {
                Ok(Ok(())) => {
                    if let Some(newcomer) = newcomers.borrow_mut().get_mut(&host) {
                        newcomer.from = Instant::now() + duration;
                    }
                }
                _ => drop(newcomers.borrow_mut().remove(&host)),
            }
        });
    }

    async fn restart_stopped(&mut self, host: usize) -> anyhow::Result<()> {
        self.hosts[host - 1].disk.set_full(false);
        self.start(host).await?;
        // Raft is expected to halt on a full disk. Restart the node, as an operator would.
        let stopped = self.hosts[host - 1].node().and_then(Node::raft);
        if stopped.is_some_and(|raft| raft.metrics().failed.is_some()) {
            self.stop(host).await?;
            self.start(host).await?;
        }
        Ok(())
    }

    /// Reapplies all active faults. Ending one fault may also have undone the effect of another
    /// fault of the same kind that is still active.
    fn reapply_faults(&self) {
        let faults = self.faults.borrow().clone();
        faults.iter().for_each(|fault| self.apply_fault(fault));
    }

    fn forget(&self, fault: &Fault) {
        let mut faults = self.faults.borrow_mut();
        if let Some(at) = faults.iter().position(|other| other == fault) {
            faults.remove(at);
        }
    }

    /// Starts and ends the scheduled faults until the fault phase is over, then ends the remaining
    /// ones.
    ///
    /// # Errors
    /// Returns an error if a node fails to start or stop cleanly.
    pub async fn run_scenario(
        &mut self,
        schedule: &[ScheduledFault],
        formed: Instant,
        broken: &Cell<bool>,
    ) -> anyhow::Result<()> {
        let until = formed + self.options.chaos;
        let mut pending_heals: BTreeMap<(Instant, u64), Fault> = BTreeMap::new();
        let mut ahead = schedule.iter().zip(1u64..).peekable();
        self.fault_free_since.set(Some(Instant::now()));
        while !broken.get() {
            let next_at = ahead.peek().map(|(scheduled, _)| formed + scheduled.at);
            let heal_at = pending_heals.keys().next().map(|(at, _)| *at);
            let at = [next_at, heal_at, Some(until)].into_iter().flatten().min().unwrap_or(until);
            sleep_until(at).await;
            if at == until {
                break;
            }
            if heal_at == Some(at) {
                if let Some(((_, id), fault)) = pending_heals.pop_first() {
                    self.heal(&fault).await?;
                    self.forget(&fault);
                    self.reapply_faults();
                    self.trace.event(EventKind::Healed { id });
                }
                if pending_heals.is_empty() {
                    self.fault_free_since.set(Some(Instant::now()));
                }
            } else if let Some((scheduled, id)) = ahead.next() {
                self.fault_free_since.set(None);
                let (text, hosts) = (format!("{:?}", scheduled.fault), scheduled.fault.hosts());
                self.trace.event(EventKind::Fault { id, text, hosts });
                self.faults.borrow_mut().push(scheduled.fault.clone());
                self.inject_fault(scheduled).await?;
                pending_heals.insert((Instant::now() + scheduled.duration, id), scheduled.fault.clone());
            }
        }
        for ((_, id), fault) in pending_heals {
            self.heal(&fault).await?;
            self.forget(&fault);
            self.trace.event(EventKind::Healed { id });
        }
        for number in 1..=self.options.hosts {
            self.start(number).await?;
        }
        self.hosts.iter().for_each(|host| host.engine.set_failure_rates(FailureRates::default()));
        self.fault_free_since.set(Some(Instant::now()));
        Ok(())
    }

    /// Stops all nodes and runs the final checks on each host.
    ///
    /// # Errors
    /// Returns an error if a node does not shut down cleanly or fails the disk corruption check.
    pub async fn end(&mut self) -> anyhow::Result<()> {
        self.nodes.borrow_mut().clear();
        for host in &mut self.hosts {
            host.stop().await?;
            if host.node().is_some() {
                bail!("h{} is still running after it was stopped", host.number);
            }
            disk_corruption::check(host, &self.unlock_keys).await?;
        }
        Ok(())
    }
}

#[must_use]
pub fn joining(through: usize, token: &str) -> JoinOptions {
    JoinOptions {
        remotes: vec![address(through).to_string()],
        token: token.to_owned(),
        listen: None,
        advertise: None,
        availability: Availability::Active,
    }
}
