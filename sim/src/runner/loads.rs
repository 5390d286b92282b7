//! Simulates autoscaling, self-healing and the status of a route under varying load, while nodes
//! are killed and metrics are missing or wrong.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use rand::{RngExt, SeedableRng as _};
use rand_chacha::ChaCha8Rng;
use shoal_actors::api::NodeApi as _;
use shoal_model::labels::HEAL_DISK;
use shoal_model::problems::Problem;
use shoal_model::{
    AuditRecord, Author, EndpointSpec, ObjectId, PortConfig, Service, ServiceId, ServiceMode, ServiceSpec,
    TaskSpec,
};
use shoal_state::ingress::{IngressSettings, IngressWrite};
use shoal_state::store::{Command, Expect, State, Write};
use tokio::time::{Instant, sleep};

use crate::checkers::{Scaling, TruthfulStatus, calls, healing};
use crate::faults::{Fault, ScheduledFault};
use crate::hooks::clock;
use crate::options::{Options, Profile};
use crate::report::trace::Trace;
use crate::transport::fabric::Depth;
use crate::workload::load::{self, LoadProfile, Loads};
use crate::workload::visitors::{SITE, SITE_ROUTE};
use crate::world::{Nodes, World};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Autoscaling target in requests per second per task.
const TARGET_RATE_PER_TASK: f32 = 100.0;
const REPLICAS: (u64, u64) = (2, 12);
/// Time that the autoscaler is given to settle. After this time, the replica count of a service
/// under steady load must not change.
const SETTLED: Duration = Duration::from_secs(900);

/// Results of a load simulation.
#[derive(Debug, Default)]
pub struct Measurements {
    /// Invariant violations.
    pub found: Vec<String>,
    /// Total number of replica count changes.
    pub scalings: u64,
}

fn service(number: u128, name: &str) -> Service {
    let (min, max) = if name == load::QUEUE { (0, REPLICAS.1) } else { REPLICAS };
    let mut labels = vec![
        ("shoal.scale", format!("{min}..{max}")),
        ("shoal.scale.requests", TARGET_RATE_PER_TASK.to_string()),
        ("shoal.heal.memory", "70%".into()),
        (
            "shoal.rebalance",
            if [load::FULL, load::SAME, load::REFUSES].contains(&name) { "off" } else { "on" }.into(),
        ),
        ("shoal.heal.errors", "2x".into()),
        ("shoal.heal.webhook", "http://pager/".into()),
    ];
    if name == load::QUEUE {
        labels.extend([
            ("shoal.scale.url", "http://queue/".into()),
            ("shoal.scale.value", TARGET_RATE_PER_TASK.to_string()),
        ]);
    }
    if name == SITE {
        labels = vec![("shoal.route", SITE_ROUTE.into())];
    }
    let port = PortConfig { target_port: 80, ..PortConfig::default() };
    let mut task = TaskSpec::default();
    task.container.image = "image:1".into();
    task.resources.limits.memory_bytes = 1 << 30;
    if [load::QUIET, load::SAME].contains(&name) {
        // Restrict the service to h1 and the worker that reports false metrics, with one task on
        // each.
        let others = (2..=5).filter(|host| *host != load::LYING_HOST);
        task.placement.constraints =
            others.filter_map(|host| format!("node.hostname!=h{host}").parse().ok()).collect();
        task.placement.max_replicas = 1;
    }
    let spec = ServiceSpec {
        name: name.to_owned(),
        labels: labels.into_iter().map(|(key, value)| (key.to_owned(), value)).collect(),
        mode: ServiceMode::Replicated { replicas: min },
        task: Arc::new(task),
        update: None,
        rollback: None,
        endpoint: EndpointSpec { ports: vec![port], ..EndpointSpec::default() },
    };
    Service::new(ServiceId::from_u128(number), spec)
}

fn curves(rng: &mut ChaCha8Rng, duration: Duration) -> BTreeMap<String, LoadProfile> {
    let mean = rng.random_range(300.0..700.0);
    let period = Duration::from_secs(rng.random_range(1_200..7_200));
    [
        (load::QUIET, LoadProfile::Steady(0.0)),
        (load::WORSE, LoadProfile::Steady(TARGET_RATE_PER_TASK)),
        (load::SAME, LoadProfile::Steady(TARGET_RATE_PER_TASK)),
        (load::REFUSES, LoadProfile::Steady(TARGET_RATE_PER_TASK)),
        ("steady", LoadProfile::Steady(rng.random_range(0.0..1_500.0))),
        ("wave", LoadProfile::Wave { mean, swing: mean * rng.random_range(0.3..0.9), period }),
        ("ripple", LoadProfile::Wave { mean, swing: mean * 0.7, period: period / 5 }),
        ("leap", LoadProfile::Leap { before: rng.random_range(100.0..250.0), at: duration / 2 }),
    ]
    .map(|(name, profile)| (name.to_owned(), profile))
    .into()
}

fn newest(nodes: &Nodes) -> Option<State> {
    let nodes = nodes.borrow();
    let states = nodes.values().filter_map(|node| node.raft().map(|raft| raft.state()));
    states.max_by_key(State::applied)
}

/// Returns the host number, the state and the problems of each running manager.
fn problems_by_manager(nodes: &Nodes) -> Vec<(usize, State, Vec<Problem>)> {
    let nodes = nodes.borrow();
    let views = nodes.iter().filter_map(|(host, node)| {
        let state = node.raft()?.state();
        let problems = node.problems(&state, clock()());
        Some((*host, state, problems))
    });
    views.collect()
}

/// Updates the `WORSE` and `SAME` services to the new image, unless they were already updated. The
/// update fails while the cluster has no leader, so call this function repeatedly.
async fn deploy_revision(nodes: &Nodes, state: &State) {
    let mut command = Command { at: clock()(), ..Command::default() };
    let services = [load::WORSE, load::SAME].into_iter().filter_map(|name| state.service_named(name));
    // After an automatic rollback, only the status shows that there was an update.
    for service in services.filter(|service| service.previous_spec.is_none() && service.update.is_none()) {
        let (object, mut spec) = (ObjectId::Service(service.id), service.spec.clone());
        Arc::make_mut(&mut spec.task).container.image = load::NEW_IMAGE.into();
        let audit_entry =
            AuditRecord::new(Author::Client { name: "eva".into(), node: "h1".into() }, load::NEW_IMAGE);
        command.expects.push(Expect::SpecVersion(object, service.meta.spec_version));
        command.writes.extend([Write::ServiceSpec(service.id, spec), Write::audit(object, audit_entry)]);
    }
    let manager = nodes.borrow().values().find(|node| node.raft().is_some()).cloned();
    if let Some(manager) = manager.filter(|_| !command.writes.is_empty()) {
        let _ = manager.propose(command).await;
    }
}

/// Runs the simulation for `duration` of virtual time.
///
/// # Errors
/// Returns an error if the cluster cannot be formed or a node fails to start.
pub async fn run(seed: u64, duration: Duration) -> anyhow::Result<Measurements> {
    let mut rng = ChaCha8Rng::seed_from_u64(seed ^ 0x10ad);
    let calm = Options::generated(seed, Profile::Calm, Depth::Fast, duration);
    let options =
        Options { hosts: 5, managers: 3, cert_life: duration * 4 + Duration::from_secs(86_400), ..calm };
    let mut world = World::new(options, Trace::new(false));
    let loads = Loads::new(curves(&mut rng, duration));
    let histories = tempfile::tempdir()?;
    for host in &mut world.hosts {
        host.measures = Some(loads.measures(host.number, histories.path()));
    }
    world.form().await?;
    let node = world.hosts[0].node().context("h1 is not running")?.clone();
    let names = [
        load::QUIET,
        "steady",
        "wave",
        "leap",
        "ripple",
        load::LEAKS,
        load::FULL,
        load::WORSE,
        load::SAME,
        load::REFUSES,
        load::QUEUE,
        SITE,
    ];
    let create = |(number, name): (u128, &str)| Write::ServiceCreate(Box::new(service(number, name)));
    let mut writes: Vec<_> = (1..).zip(names).map(create).collect();
    writes.insert(
        0,
        IngressWrite::Settings(IngressSettings { is_enabled: true, ..IngressSettings::default() }).into(),
    );
    for node in newest(&world.nodes).context("no manager is running")?.nodes() {
        let mut spec = node.spec.clone();
        spec.labels.insert(HEAL_DISK.key.into(), "60%".into());
        writes.push(Write::NodeSpec(node.id, spec));
    }
    node.propose(Command { at: clock()(), writes, ..Command::default() }).await?;

    let mut faults = Vec::new();
    let mut at = Duration::ZERO;
    while at < duration {
        at += Duration::from_secs(rng.random_range(120..900));
        let fault = Fault::Kill(rng.random_range(1..=5));
        faults.push(ScheduledFault { at, duration: Duration::from_secs(rng.random_range(5..60)), fault });
    }
    let (broken, nodes) = (Cell::new(false), std::rc::Rc::clone(&world.nodes));
    let checking = async {
        let (mut checker, mut found) = (Scaling::default(), Vec::new());
        let mut status = TruthfulStatus::default();
        let mut faulty_until: Option<(usize, Instant)> = None;
        let (mut settled, now) = (None, clock());
        loop {
            sleep(POLL_INTERVAL).await;
            if let Some((host, until)) = faulty_until
                && Instant::now() >= until
            {
                loads.set_fault(host, None);
                faulty_until = None;
            }
            if faulty_until.is_none() && rng.random_bool(0.001) {
                let host = rng.random_range(1..=5);
                let fault = if rng.random_bool(0.5) { load::Fault::Silent } else { load::Fault::Absurd };
                loads.set_fault(host, Some(fault));
                faulty_until = Some((host, Instant::now() + Duration::from_secs(rng.random_range(10..300))));
            }
            let Some(state) = newest(&nodes) else { continue };
            loads.follow(&state);
            loads.visit(&state);
            if loads.elapsed() >= load::ROLLOUT_AT {
                deploy_revision(&nodes, &state).await;
            }
            found.extend(checker.observe(&state));
            found.extend(status.observe(problems_by_manager(&nodes), loads.elapsed()));
            found.extend(healing(&state, now(), loads.elapsed()));
            let calm = [1, 2].map(|number| checker.count(ServiceId::from_u128(number)));
            if calm[0] > 0 {
                found.push("service \"quiet\" was scaled although it has no load".to_owned());
            }
            if loads.elapsed() > SETTLED && *settled.get_or_insert(calm[1]) != calm[1] {
                let (load, scale) = (loads.now("steady"), state.scale(ServiceId::from_u128(2)));
                found.push(format!(
                    "service \"steady\" was scaled after {:?} despite a constant load of {load}: {scale:?}",
                    loads.elapsed()
                ));
            }
            if !found.is_empty() || loads.elapsed() >= duration {
                broken.set(!found.is_empty());
                let scalings =
                    (1..=names.len() as u128).map(|number| checker.count(ServiceId::from_u128(number))).sum();
                return Measurements { found, scalings };
            }
        }
    };
    let (result, mut metrics) = tokio::join!(world.run_scenario(&faults, Instant::now(), &broken), checking);
    result?;
    if metrics.found.is_empty() {
        // The leader may have been killed near the end, so give the autoscaler time to catch up.
        let want = |state: &State| {
            let leap = state.service(ServiceId::from_u128(4))?;
            let load = loads.now("leap");
            let ServiceMode::Replicated { replicas } = leap.spec.mode else { return None };
            let need = (load / TARGET_RATE_PER_TASK).clamp(REPLICAS.0 as f32, REPLICAS.1 as f32);
            ((replicas as f32) * 1.11 < need)
                .then(|| format!("service \"leap\" has {replicas} tasks, but needs {need:.1}"))
        };
        sleep(Duration::from_secs(120)).await;
        metrics.found.extend(newest(&world.nodes).as_ref().and_then(want));
    }
    metrics.found.extend(calls(&loads.calls(), loads.elapsed()));
    world.end().await?;
    Ok(metrics)
}
