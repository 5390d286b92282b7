//! Tests of releases with the real orchestrator and scheduler, and simulated nodes.
//!
//! The image decides what a container does. One that contains `bad` fails, `slow` never starts,
//! `hang` never completes, and `exit` completes even if its service is not a job. The test
//! itself reports the states of a `manual` one from `Starting` on, and of a `sick` one once it has a
//! process. An `early` one exits until a `sick` one is healthy.

mod checkouts;
mod data;
mod failures;
mod image_updates;
mod migrations;
mod observed;
mod ordering;
mod preparation;
mod property;
mod renaming;
mod returning;
mod startup;
mod traffic;
mod undoing;

use std::sync::Arc;
use std::time::Duration;

use rand::SeedableRng as _;
use rand_chacha::ChaCha8Rng;
use shoal_agent::metrics_cache::MetricsCache;
use shoal_model::labels::{MIN_VERSION, STACK_LABEL};
use shoal_model::one_off::Overrides;
use shoal_model::problems::{Problem, ProblemKind, Subject};
use shoal_model::release::{
    Condition, FailureCause, Origin, Release, ReleasePhase, ReleaseService, StepKind, StepPhase, StepStatus,
};
use shoal_model::{
    Author, ContainerStatus, Digest, FailureAction, Mount, MountKind, NodeState, PortConfig, ReleaseId,
    ResolvedImage, RestartCondition, Service, ServiceId, ServiceMode, Task, TaskSpec, TaskState, TaskStatus,
    Timestamp, UpdateConfig,
};
use shoal_state::releases::ReleaseWrite;
use shoal_state::store::Write;
use shoal_state::testkit::{Cluster, cluster_record, data_mount, deref_to_cluster, service};

use super::{LabelCache, Outlook, PreparationResults, decide, decide_with, is_unchanged};
use crate::orchestrator::Orchestrator;
use crate::release_admission::{ReleaseError, admit_release};
use crate::scheduler::Scheduler;

const STACK: &str = "shop";
const SECOND: Duration = Duration::from_secs(1);
/// An image with this digest fails, regardless of its name.
const BROKEN: Digest = Digest([0xff; 32]);

/// A service of a stack file.
#[derive(Clone)]
struct Entry(ReleaseService);

fn app(key: &str, image: &str) -> Entry {
    let id = key.bytes().fold(0, |id, byte| (id << 8) | u128::from(byte));
    let mut spec = service(id, &format!("{STACK}_{key}")).spec;
    spec.mode = ServiceMode::Replicated { replicas: 1 };

    let entry = Entry(ReleaseService::new(key, ServiceId::from_u128(id), spec));
    entry.label(STACK_LABEL, STACK).task(|task| task.container.image = image.into())
}

fn job(key: &str, image: &str) -> Entry {
    let mode = ServiceMode::ReplicatedJob { completions: 1, concurrent: 1 };
    app(key, image).mode(mode).restart(RestartCondition::None)
}

impl Entry {
    fn with(mut self, change: impl FnOnce(&mut ReleaseService)) -> Self {
        change(&mut self.0);
        self
    }

    fn task(self, change: impl FnOnce(&mut TaskSpec)) -> Self {
        self.with(|it| change(Arc::make_mut(&mut it.spec.task)))
    }

    fn mode(self, mode: ServiceMode) -> Self {
        self.with(|it| it.spec.mode = mode)
    }

    fn restart(self, condition: RestartCondition) -> Self {
        self.task(|task| task.restart.condition = condition)
    }

    fn label(self, key: &str, value: &str) -> Self {
        self.with(|it| _ = it.spec.labels.insert(key.into(), value.into()))
    }

    fn needs(self, key: &str, condition: Condition) -> Self {
        self.with(|it| _ = it.needs.insert(key.into(), condition))
    }

    fn after(self, key: &str) -> Self {
        self.needs(key, Condition::Healthy)
    }

    fn pre_start(self, image: &str) -> Self {
        self.with(|it| it.pre_start.push(Overrides { image: image.into(), ..Overrides::default() }))
    }

    fn port(self, published_port: u16) -> Self {
        let port = PortConfig { published_port, target_port: 80, ..PortConfig::default() };
        self.with(|it| it.spec.endpoint.ports.push(port))
    }

    fn rolls_back(self) -> Self {
        let config = UpdateConfig { failure_action: FailureAction::Rollback, ..UpdateConfig::default() };
        self.with(|it| it.spec.update = Some(config))
    }

    fn pauses(self) -> Self {
        self.with(|it| it.spec.update = Some(UpdateConfig::default()))
    }

    fn volume(self, source: &str, target: &str) -> Self {
        let mount = Mount { target: target.into(), ..data_mount(MountKind::Volume, source) };
        self.task(|task| task.container.mounts.push(mount))
    }

    fn built(self) -> Self {
        self.with(|it| it.is_built = true)
    }

    fn replicas(self, replicas: u64) -> Self {
        self.mode(ServiceMode::Replicated { replicas })
    }

    fn unplaceable(self) -> Self {
        self.task(|task| task.placement.constraints.push("node.labels.gpu==yes".parse().unwrap()))
    }
}

struct World {
    cluster: Cluster<Orchestrator>,
    rng: ChaCha8Rng,
    term_start: Timestamp,
    labels: LabelCache,
    /// The image of every container that was started, in order.
    started: Vec<String>,
    /// Returns the nodes' metrics. Without it, traffic is not checked.
    reports: Option<fn(&Self) -> MetricsCache>,
    /// Number of passes in which the releases see their own writes before the orchestrator does.
    orchestrator_lag: u32,
    /// Whether the stack is a Compose project.
    is_project: bool,
    /// An image whose containers fail from now on.
    broken_image: Option<&'static str>,
    /// Without it, nothing is prepared.
    prepared: Option<PreparationResults>,
}

deref_to_cluster!(World, Orchestrator);

impl World {
    /// Returns a cluster that can have managers of version 0.4.
    fn mixed() -> Self {
        let term_start = Timestamp(1_000_000);
        let mut cluster = Cluster::at(term_start).checked();
        (1..=2).for_each(|number| cluster.add_node(number));

        let cluster = cluster.observed_by(Orchestrator::new);
        Self {
            cluster,
            rng: ChaCha8Rng::seed_from_u64(7),
            term_start,
            labels: LabelCache::default(),
            started: Vec::new(),
            reports: None,
            orchestrator_lag: 0,
            is_project: false,
            broken_image: None,
            prepared: None,
        }
    }

    /// Returns a cluster whose minimum version is 0.5.
    fn new() -> Self {
        let mut world = Self::mixed();
        world.write(Write::Cluster(cluster_record(&[(MIN_VERSION.key, "0.5")])));
        world
    }

    fn project() -> Self {
        Self { is_project: true, ..Self::new() }
    }

    fn running(entries: &[Entry]) -> Self {
        let mut world = Self::new();
        assert_eq!(world.deploy(entries), ReleasePhase::Succeeded, "{:#?}", world.latest().status);
        world.started.clear();
        world
    }

    fn release(&mut self, entries: &[Entry]) -> Release {
        let services = entries.iter().map(|entry| entry.0.clone()).collect();
        let author = Author::Client { name: "ci".into(), node: "h1".into() };
        let project = self.is_project.then(Arc::default);
        Release {
            prune: true,
            project,
            ..Release::new(ReleaseId::random(&mut self.rng), STACK, author, services)
        }
    }

    fn submit(&mut self, entries: &[Entry]) {
        let release = self.release(entries);
        self.write(ReleaseWrite::Submit(release).into());
    }

    fn deploy(&mut self, entries: &[Entry]) -> ReleasePhase {
        self.submit(entries);
        self.settle()
    }

    /// Returns why admission rejects a release.
    fn rejection(&mut self, release: &Release) -> Option<String> {
        match admit_release(&self.cluster.state, None, release, self.cluster.now, &mut self.rng).err()? {
            ReleaseError::Services(all) => Some(all[0].reason.to_string()),
            error => panic!("{error}"),
        }
    }

    fn live_task(&self, key: &str) -> Arc<Task> {
        let mut tasks = self.state.tasks_of_service(self.service(key).id);
        tasks.find(|task| task.is_live()).cloned().unwrap()
    }

    fn cancel(&mut self) {
        if let Some(id) = self.state.releases().active(STACK).map(|release| release.id) {
            self.write(ReleaseWrite::Cancel { id, by: Author::Cluster }.into());
        }
    }

    /// Runs every component once. If none has acted, advances the time by at most `limit`.
    fn tick(&mut self, limit: Duration) {
        let before = self.state.applied();

        let releases_wake_at = self.advance_releases();
        for _ in 0..self.orchestrator_lag {
            self.advance_releases();
        }
        let tasks = self.cluster.observer.decide(&self.cluster.state, self.cluster.now, &mut self.rng);
        self.commit_steps(tasks.steps);
        let placements = Scheduler::new(&self.state).decide(&self.state, self.now);
        self.commit_steps(placements.steps);

        for task in self.state.clone().tasks() {
            self.run_task(task);
        }

        if self.state.applied() == before {
            let timers = releases_wake_at.into_iter().chain(tasks.wake_at).chain(placements.wake_at);
            self.now = timers.fold(self.now.plus(limit), Timestamp::min).max(Timestamp(self.now.0 + 1));
        }
    }

    /// Returns when the releases need their next pass.
    fn advance_releases(&mut self) -> Option<Timestamp> {
        let cache = self.reports.map(|reports| reports(self));
        let (state, now) = (&self.cluster.state, self.cluster.now);
        let (cache, prepared) = (cache.as_ref(), self.prepared.as_ref());
        let releases = decide_with(&mut self.labels, state, cache, prepared, self.term_start, now);
        let uncached = decide_with(&mut LabelCache::default(), state, cache, prepared, self.term_start, now);
        assert_eq!(releases.steps, uncached.steps);
        self.commit_steps(releases.steps);
        releases.wake_at
    }

    fn run_task(&mut self, task: &Task) {
        if !task.occupies_node() || self.state.is_on_down_node(task) {
            return;
        }

        let image = &task.spec.container.image;
        let is_broken = task.spec.container.resolved_image == Some(ResolvedImage::Registry(BROKEN))
            || self.broken_image == Some(image);
        let is_job = self.state.service(task.service_id).is_some_and(|it| it.spec.mode.is_job());
        let next = match task.status.state {
            _ if task.desired > TaskState::Running => TaskState::Shutdown,
            TaskState::Assigned => TaskState::Preparing,
            TaskState::Preparing if task.desired == TaskState::Running && !image.contains("slow") => {
                self.started.push(image.clone());
                TaskState::Starting
            }
            TaskState::Starting if image.contains("manual") => return,
            TaskState::Starting if image.contains("sick") && task.status.has_started() => return,
            TaskState::Starting if image.contains("sick") => {
                let container = Some(ContainerStatus { pid: Some(7), ..ContainerStatus::default() });
                return self
                    .write(Write::TaskStatus(task.id, TaskStatus { container, ..task.status.clone() }));
            }
            TaskState::Starting if image.contains("early") && !self.images().contains(&"sick") => {
                let container = Some(ContainerStatus { exit_code: Some(1), ..ContainerStatus::default() });
                let status = TaskStatus { state: TaskState::Failed, container, ..task.status.clone() };
                return self.write(Write::TaskStatus(task.id, status));
            }
            TaskState::Starting if is_broken || image.contains("bad") => TaskState::Failed,
            TaskState::Starting => TaskState::Running,
            TaskState::Running if image.contains("hang") => return,
            TaskState::Running if is_job || image.contains("exit") => TaskState::Complete,
            _ => return,
        };
        self.report(task.id, next);
    }

    fn run_for(&mut self, time: Duration) {
        let end = self.now.plus(time);
        for _ in 0..2_000 {
            if self.now >= end {
                return;
            }
            self.tick(end.since(self.now));
        }
        panic!("the cluster never became idle: {:#?}", self.latest().status);
    }

    /// Runs until the latest release has ended or waits for a user.
    fn settle(&mut self) -> ReleasePhase {
        for _ in 0..2_000 {
            self.tick(86_400 * SECOND);
            let phase = self.latest().status.phase;
            if phase.is_finished() || phase == ReleasePhase::AwaitingPromotion {
                return phase;
            }
        }
        panic!("the release never ended: {:#?}", self.latest().status);
    }

    fn latest(&self) -> &Release {
        self.state.releases().latest(STACK).unwrap()
    }

    fn cause(&self) -> &FailureCause {
        &self.latest().status.failure.as_ref().unwrap().cause
    }

    fn step(&self, key: &str) -> &StepStatus {
        self.latest().status.step(&format!("{STACK}_{key}"), StepKind::Deploy).unwrap()
    }

    fn service(&self, key: &str) -> &Service {
        self.state.service_named(&format!("{STACK}_{key}")).unwrap()
    }

    /// Returns the sorted images of the running tasks.
    fn images(&self) -> Vec<&str> {
        let running = self.state.tasks().filter(|task| task.is_live() && task.is_running_healthy());
        let mut images: Vec<&str> = running.map(|task| task.spec.container.image.as_str()).collect();
        images.sort_unstable();
        images
    }

    fn problems(&self) -> Vec<Problem> {
        crate::problems::problems(&self.state, None, &MetricsCache::default(), None, self.now)
    }

    fn stack_problem(&self) -> Option<Problem> {
        self.problems().into_iter().find(|problem| matches!(problem.subject, Subject::Stack { .. }))
    }
}
