//! Executes one run: forms a cluster, applies the plan and waits for the cluster to recover.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use anyhow::Context as _;
use shoal_actors::node::Node;
use shoal_model::Availability;
use shoal_state::store::State;
use tokio::time::{Instant, sleep};

use crate::attackers::imposter::FORGED;
use crate::checkers::{
    AtMostOne, Bounded, Containers, Engines, FailedReleases, FailureDelays, FalseDownChecker, Leaders, Logs,
    ReleaseOrder, States, Trust, VolumeData, Watch, WorldSnapshot, broken_promises, false_findings, healed,
    unfinished_backups, unreleased_services, wrong_deletions,
};
use crate::engine::activity::Activity;
use crate::engine::containers::Engine;
use crate::engine::mesh::{Clients, Ingress};
use crate::faults::Fault;
use crate::kv_history::unexpired_session;
use crate::options::Profile;
use crate::report::event::EventKind;
use crate::report::trace::Trace;
use crate::runner::plan::Plan;
use crate::storage::disk::SimDisk;
use crate::workload::apps::{LEGACY_VOLUME, TWIN_VOLUME};
use crate::workload::client::{Client, needs_repair};
use crate::workload::clients::{Workload, any_manager, run_operations};
use crate::workload::malicious_worker::accepted_forgeries;
use crate::world::host::Broken;
use crate::world::{Nodes, World};

/// Interval between two runs of the invariant checkers.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
const RECOVERY_CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Name of the file in which a removed Raft voter retains its vote.
const RETAINED_VOTE: &str = "former";

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Verdict {
    /// All invariants held.
    Passed,
    /// Invariant violations, each prefixed with the name of its checker.
    Violated(Vec<String>),
    /// The cluster did not recover in time. Describes the remaining problem.
    NotRecovered(String),
}

#[derive(Debug, Clone)]
pub struct Report {
    pub verdict: Verdict,
    /// Counters of the run, in display order.
    pub figures: Vec<(&'static str, u64)>,
}

struct Checkers {
    leaders: Leaders,
    states: States,
    trust: Trust,
    engines: Engines,
    deaths: FalseDownChecker,
    watch: Watch,
    volumes: VolumeData,
    delays: FailureDelays,
    at_most_one: AtMostOne,
    containers: Containers,
    releases: ReleaseOrder,
    failed_releases: FailedReleases,
    logs: Logs,
    bounded: Bounded,
    disks: Vec<SimDisk>,
    exited: Rc<RefCell<BTreeSet<usize>>>,
    leading: BTreeMap<usize, u64>,
    /// Most recently checked state of each manager, by host number.
    now: BTreeMap<usize, State>,
    found: Vec<String>,
    trace: Trace,
}

impl Checkers {
    fn new(trace: Trace, world: &World, volumes: VolumeData) -> Self {
        let time_scale = world.options.time_scale;
        Self {
            leaders: Leaders::default(),
            states: States::default(),
            trust: Trust::new(time_scale),
            engines: Engines::default(),
            deaths: FalseDownChecker::new(time_scale),
            watch: Watch::new(time_scale),
            volumes,
            delays: FailureDelays::new(time_scale),
            at_most_one: AtMostOne::default(),
            containers: Containers::default(),
            releases: ReleaseOrder::default(),
            failed_releases: FailedReleases::default(),
            logs: Logs::new(time_scale, Rc::clone(&world.unlock_keys)),
            bounded: Bounded::new(world.hosts.len(), world.fabric.clone(), time_scale),
            disks: world.hosts.iter().map(|host| host.disk.clone()).collect(),
            exited: Rc::clone(&world.exited),
            leading: BTreeMap::new(),
            now: BTreeMap::new(),
            found: Vec::new(),
            trace,
        }
    }

    fn observe(
        &mut self,
        nodes: &Nodes,
        engines: &[Engine],
        calm: Option<Instant>,
        (faults, turning): (&[Fault], &BTreeSet<usize>),
        workload: &Workload,
    ) {
        let mut found = workload.take_violations();
        let mut report = |checker: &str, violations: Vec<String>| {
            for violation in violations {
                found.push(format!("{checker}: {violation}"));
            }
        };
        let (mut leading, mut applied_by) = (BTreeMap::new(), BTreeMap::new());
        for (host, node) in nodes.borrow().iter() {
            let Some(raft) = node.raft() else { continue };
            let leadership = raft.leadership().borrow().clone();
            if leadership.is_me {
                leading.insert(*host, leadership.term);
            }
            report("leaders", self.leaders.observe(*host, leadership.is_me.then_some(leadership.term)));
            // Reading the state is expensive, so only read it when the applied index has changed.
            let applied = *raft.applied().borrow();
            applied_by.insert(*host, applied);
            if self.now.get(host).is_none_or(|state| state.applied() != applied) {
                self.now.insert(*host, raft.state());
            }
            let Some(state) = self.now.get(host) else { continue };
            if self.states.is_new(*host, state) {
                // The digest from `dedup_digest` matches `state` only if no entry has been applied
                // since `state` was read.
                if *raft.applied().borrow() == state.applied() {
                    let dedup_digest = raft.dedup_digest();
                    report("states", self.states.observe_dedup_digest(*host, state.applied(), dedup_digest));
                }
                report("states", self.states.observe(*host, state));
                report("state-check", false_findings(*host, node));
                self.releases.observe_state(state);
                report("releases", unreleased_services(state));
                report("releases", self.failed_releases.observe(state));
                report("deaths", self.deaths.observe(state, calm));
            }
        }
        self.now.retain(|host, _| nodes.borrow().contains_key(host));
        if let Some(newest) = self.now.values().max_by_key(|state| state.applied()) {
            workload.kv.borrow_mut().sessions.observe(newest);
        }
        let (mut running, mut activity) = (Vec::new(), Activity::default());
        for (at, engine) in engines.iter().enumerate() {
            let here = engine.running();
            report("engines", self.engines.observe(at + 1, &here));
            if here.contains(&FORGED) {
                report("roles", vec![format!("h{} runs a task that a worker assigned to it", at + 1)]);
            }
            report("networks", engine.take_violations());
            running.extend(here);
            engine.collect_activity(&mut activity);
        }
        report("logs", self.logs.observe(&self.disks, &applied_by, nodes.borrow().keys().copied()));
        let (nodes, states) = (&nodes.borrow(), &self.now);
        report("trust", self.trust.observe(nodes, states));
        report("bounded", self.bounded.observe(nodes, states));
        for (host, disk) in (1..).zip(&self.disks) {
            if disk.take_corrupted().is_some_and(|name| name == RETAINED_VOTE) {
                self.watch.forgets(host);
            }
        }
        let exited = &self.exited.take();
        let snapshot = WorldSnapshot { nodes, states, turning, exited, faults, hosts: engines.len() };
        let pins = workload.client.pins();
        report("volumes", self.volumes.observe(&activity, faults, &pins));
        report("releases", self.releases.observe(&activity));
        report("retention", wrong_deletions(&workload.repository.take_deletions()));
        report("at-most-one", self.at_most_one.observe(&snapshot, &activity));
        let copies: Vec<_> = engines.iter().flat_map(Engine::copies).collect();
        report("containers", self.containers.observe(&snapshot, &copies, &workload.promises.borrow()));
        let malicious = workload.malicious_hosts();
        report("delays", self.delays.observe(&snapshot, !malicious.is_empty(), &activity, &pins));
        report("watch", self.watch.observe(&snapshot, &malicious, &running));
        self.trace_leaders(leading);
        self.report_violations(found);
    }

    /// Runs the checks that are only valid, or only cheap enough, once the cluster has recovered.
    fn final_check(&mut self, nodes: &Nodes) {
        let nodes = nodes.borrow();
        let managers: Vec<_> = nodes.iter().filter_map(|(host, node)| Some((*host, node.raft()?))).collect();
        let applied = managers.iter().map(|(host, raft)| (*host, *raft.applied().borrow())).collect();
        let logs = self.logs.check_now(&self.disks, &applied);
        let states = managers.iter().map(|(host, raft)| (*host, raft.state())).collect();
        let bounded = self.bounded.final_check(&nodes, &states);
        let logs = logs.into_iter().map(|violation| format!("logs: {violation}"));
        let bounded = bounded.into_iter().map(|violation| format!("bounded: {violation}"));
        self.report_violations(logs.chain(bounded).collect());
    }

    fn report_violations(&mut self, found: Vec<String>) {
        for violation in found {
            if !self.found.contains(&violation) {
                let (checker, text) = violation.split_once(": ").unwrap_or(("clients", &violation));
                self.trace.event(EventKind::Broken { checker: checker.to_owned(), text: text.to_owned() });
                self.found.push(violation);
            }
        }
    }

    fn trace_leaders(&mut self, leading: BTreeMap<usize, u64>) {
        for host in self.leading.keys().filter(|host| !leading.contains_key(host)) {
            self.trace.event(EventKind::Follows { host: *host });
        }
        for (host, term) in leading.iter().filter(|(host, term)| self.leading.get(host) != Some(term)) {
            self.trace.event(EventKind::Leads { host: *host, term: *term });
        }
        self.leading = leading;
    }
}

/// Runs a plan and checks all invariants.
///
/// # Errors
/// Returns an error if the cluster cannot be formed or a node fails to restart.
pub async fn run(plan: &Plan, trace: &Trace) -> anyhow::Result<Report> {
    let options = &plan.options;
    trace.note(None, format!("{options:?}"));
    let mut world = World::new(options.clone(), trace.clone());
    let volumes = create_existing_volumes(&world);
    world.form().await.context("the cluster did not form")?;
    let client = Client::new(options, trace.clone());
    if let Some(node) = any_manager(&world.nodes, 0).filter(|_| options.volumes || options.containers) {
        client.configure_cluster(&node).await;
    }
    if let Some(node) = any_manager(&world.nodes, 0).filter(|_| options.profile == Profile::Kv) {
        client.enable_consul_api(&node).await?;
    }
    world.unlock_keys = client.unlock_keys();
    let workload = Workload::new(&world, client.clone(), trace.clone());
    if options.backups {
        workload.set_up_backups().await?;
    }
    let formed = Instant::now();
    let (nodes, newcomers) = (Rc::clone(&world.nodes), Rc::clone(&world.newcomers));
    let faults = Rc::clone(&world.faults);
    let turning = Rc::clone(&world.turning);
    let fault_free_since = Rc::clone(&world.fault_free_since);
    let engines: Vec<_> = world.hosts.iter().map(|host| host.engine.clone()).collect();
    let mut checkers = Checkers::new(trace.clone(), &world, volumes);
    let misrouted = RefCell::new(Vec::new());
    let (broken, over) = (Cell::new(false), Rc::new(Cell::new(false)));
    let ingresses: Vec<_> = world
        .hosts
        .iter()
        .map(|host| Ingress { mesh: host.mesh.clone(), engine: host.engine.clone() })
        .collect();
    let mut clients = Clients::new(ingresses.clone(), options.seed ^ 0x636c, options.time_scale);
    let rejoining =
        actix_rt::spawn(workload.clone().rejoin_newcomers(options.seed ^ 0x6b65, Rc::clone(&over)));
    let (result, verdict) = {
        let life = async {
            let (result, ()) = tokio::join!(
                world.run_scenario(&plan.faults, formed, &broken),
                run_operations(&plan.operations, &workload, formed, &broken)
            );
            let verdict = match &result {
                Ok(()) => heal(&workload, &mut world, &broken).await,
                Err(_) => Verdict::Passed,
            };
            over.set(true);
            (result, verdict)
        };
        let checking = async {
            while !over.get() {
                let calm = fault_free_since.get().filter(|_| newcomers.borrow().is_empty());
                // A node that has lost its membership is unreachable until it rejoins. Add a
                // `Fault::Wipe` for each such node, so that the checkers treat its host as faulty.
                let lost: Vec<Fault> = newcomers.borrow().keys().map(|host| Fault::Wipe(*host)).collect();
                let faults = [&faults.borrow()[..], &lost[..]].concat();
                let drains = ingresses
                    .iter()
                    .filter_map(|ingress| ingress.mesh.get())
                    .flat_map(|mesh| mesh.take_violations());
                let traffic = misrouted.take().into_iter().chain(drains);
                checkers.report_violations(traffic.map(|text| format!("traffic: {text}")).collect());
                checkers.observe(&nodes, &engines, calm, (&faults, &turning.borrow()), &workload);
                broken.set(!checkers.found.is_empty());
                sleep(options.time_scale.of(POLL_INTERVAL)).await;
            }
        };
        let connecting = async {
            while !over.get() {
                sleep(clients.pause()).await;
                misrouted.borrow_mut().extend(clients.ask());
            }
        };
        tokio::join!(life, checking, connecting).0
    };
    let healed_after = Instant::now().saturating_duration_since(formed + options.chaos);
    let _ = rejoining.await;
    if verdict == Verdict::Passed {
        checkers.final_check(&nodes);
    }
    let compared = nodes.borrow().values().filter_map(Node::state_findings).map(|it| it.compared_at).max();
    let compared_index = compared.unwrap_or(0);
    let mut verdict = verdict;
    if !checkers.found.is_empty() {
        verdict = Verdict::Violated(checkers.found.clone());
    } else if let Err(error) = result {
        match error.downcast::<Broken>() {
            Ok(Broken(what)) => verdict = Verdict::Violated(vec![format!("shutdown: {what}")]),
            Err(error) => return Err(error.context("a node did not restart")),
        }
    }
    if verdict == Verdict::Passed
        && let Err(error) = world.end().await
    {
        verdict = Verdict::Violated(vec![format!("shutdown: {error:#}")]);
    }
    let (sent, lost) = world.fabric.counts();
    let [done, rejected, unknown] = client.tally();
    let mut figures = vec![
        ("faults", plan.faults.len() as u64),
        ("done", done),
        ("refused", rejected),
        ("unknown", unknown),
        ("index", checkers.states.newest()),
        ("compared_index", compared_index),
        ("terms", checkers.leaders.terms() as u64),
        ("tasks", checkers.engines.tasks() as u64),
        ("packets", sent),
        ("lost", lost),
        ("connections", clients.tally[0]),
        ("unserved", clients.tally[1]),
        ("healed_ms", u64::try_from(healed_after.as_millis()).unwrap_or(u64::MAX)),
    ];
    if options.profile == Profile::Kv {
        let kv = workload.kv.borrow();
        figures.extend([("requests", kv.successes), ("locks", kv.sessions.acquisitions() as u64)]);
    }
    if options.profile == Profile::Releases {
        figures.push(("migrations", checkers.releases.migrations() as u64));
    }
    if options.backups {
        let totals = world.repository.totals();
        figures.extend([("backups", totals.stored), ("deleted_backups", totals.removed)]);
    }
    Ok(Report { verdict, figures })
}

/// Creates the volumes that exist on hosts before they join. Returns a checker that tracks these
/// volumes.
fn create_existing_volumes(world: &World) -> VolumeData {
    let mut checker = VolumeData::default();
    if world.options.volumes {
        let first = usize::from(world.options.seed.to_le_bytes()[0]);
        let hosts = world.hosts.iter().cycle().skip(first);
        for (name, host) in [LEGACY_VOLUME, TWIN_VOLUME, TWIN_VOLUME].into_iter().zip(hosts) {
            checker.add_existing(name, host.engine.volumes.create(name));
        }
    }
    checker
}

fn newest(world: &World) -> Option<State> {
    let states = world.hosts.iter().filter_map(|host| Some(Node::raft(host.node()?)?.state()));
    states.max_by_key(State::applied)
}

/// Formats the nodes of the most recent cluster state for an error message.
fn members(world: &World) -> String {
    let Some(state) = newest(world) else { return "no manager is serving".into() };
    let nodes = state.nodes().map(|node| {
        let voter = if node.manager.is_some() { " (voter)" } else { "" };
        format!(
            "{} {} {}{voter} {:?} ({})",
            node.hostname(),
            node.id,
            node.spec.role,
            node.status.state,
            node.status.message()
        )
    });
    nodes.collect::<Vec<_>>().join(", ")
}

fn all_active(world: &World) -> bool {
    newest(world).is_some_and(|state| {
        state.nodes().all(|node| node.spec.availability == Availability::Active)
            && !state.services().any(|service| needs_repair(&state, service))
    })
}

/// Waits for the cluster to recover, then checks the guarantees made to clients.
async fn heal(workload: &Workload, world: &mut World, broken: &Cell<bool>) -> Verdict {
    let Workload { client, engines, promises, .. } = workload;
    let mut give_up = Instant::now() + world.options.heal;
    let mut outlives = world.options.outlives;
    // A request ends the backoff of a failed backup, and makes the earlier backups expire.
    let mut needs_backups = world.options.backups;
    world.repository.repair();
    let mut active = false;
    let mut problem = "not all nodes could be set to active".to_owned();
    while Instant::now() < give_up && !broken.get() {
        if !world.newcomers.borrow().is_empty() {
            problem = format!(
                "hosts {:?} have not rejoined; nodes: {}",
                world.newcomers.borrow().keys(),
                members(world)
            );
            active = false;
        } else if !active {
            if let Some(node) = any_manager(&world.nodes, client.number()) {
                active = client.activate_all(&node).await;
            }
        } else {
            let remaining = healed(&world.hosts).or_else(|| unexpired_session(&newest(world)?));
            let backups =
                || unfinished_backups(&newest(world).filter(|_| !needs_backups)?, &world.repository.stored());
            match remaining.or_else(backups) {
                None if needs_backups => {
                    if let Some(node) = any_manager(&world.nodes, client.number()) {
                        needs_backups = !client.request_backups(&node).await;
                    }
                }
                None if outlives => {
                    outlives = false;
                    let until = Instant::now() + world.options.cert_life;
                    while Instant::now() < until && !broken.get() {
                        sleep(RECOVERY_CHECK_INTERVAL).await;
                    }
                    match world.restart_all().await.map_err(anyhow::Error::downcast::<Broken>) {
                        Ok(()) => {}
                        Err(Ok(Broken(what))) => return Verdict::Violated(vec![format!("shutdown: {what}")]),
                        Err(Err(error)) => return Verdict::NotRecovered(format!("{error:#}")),
                    }
                    give_up = Instant::now() + world.options.heal;
                }
                None => {
                    let raft = world.hosts.iter().find_map(|host| Node::raft(host.node()?));
                    let violations = raft.map(|raft| {
                        let state = raft.state();
                        let mut violations: Vec<String> = client
                            .violated_expectations(&state)
                            .iter()
                            .map(|expectation| format!("clients: {expectation}"))
                            .collect();
                        violations.extend(accepted_forgeries(&state));
                        violations.extend(broken_promises(&promises.borrow(), &state));
                        violations
                    });
                    let violations = violations.unwrap_or_default();
                    return if violations.is_empty() {
                        Verdict::Passed
                    } else {
                        Verdict::Violated(violations)
                    };
                }
                Some(what) => {
                    problem = what;
                    // A lagging manager may have wrongly reported all nodes as active, so check the
                    // newest state.
                    active = all_active(world);
                    if world.options.profile == Profile::Releases
                        && let Some(node) = any_manager(&world.nodes, client.number())
                    {
                        client.repair_stacks(&node).await;
                    }
                    if (world.options.volumes || world.options.profile == Profile::Releases)
                        && let Some(node) = any_manager(&world.nodes, client.number())
                    {
                        client.resolve_volumes(&node, engines).await;
                    }
                }
            }
        }
        sleep(world.options.time_scale.of(RECOVERY_CHECK_INTERVAL)).await;
    }
    Verdict::NotRecovered(problem)
}
