//! Client operations that create, update and remove services and track their expected state.

use std::collections::BTreeMap;
use std::sync::Arc;

use shoal_actors::api::NodeApi as _;
use shoal_actors::node::Node;
use shoal_control::admission::{Admitted, Facts, ImageFact, ServiceRequest, Target, admit};
use shoal_model::{
    Availability, Content, ContentId, ContentKind, ContentSpec, EndpointMode, FailureAction, Grant, Meta,
    ObjectId, Promote, Secret, Service, ServiceId, ServiceMode, ServiceSpec, TaskState, TaskStatus,
};
use shoal_state::store::{Expect, State, Write};

use super::expectation::{Expectation, Outcome, ServiceSummary};
use super::spec::{is_absent, is_bounded, spec, summary_text};
use super::{Client, Memory, pick, summary};
use crate::engine::containers::ABSENT;
use crate::hooks::clock;
use crate::workload::apps::{App, may_be_pinned};
use crate::workload::operations::{REPLICAS_MAX, Revision, Rollout, Shape};

/// Every n-th service has a secret.
const SECRET_EVERY: u64 = 3;

/// Name, sequence number and optional secret of a new service.
pub(super) struct Named {
    pub(super) name: String,
    pub(super) number: u64,
    /// An existing secret to use. If `None`, some services create their own secret.
    pub(super) secret: Option<ContentId>,
}

/// Returns a grant that gives a task access to a secret.
pub(super) fn grant(content: ContentId, name: &str) -> Grant {
    let (kind, target) = (ContentKind::Secret, "key".into());
    Grant { kind, content, name: name.to_owned(), target, uid: 0, gid: 0, mode: 0o400 }
}

/// The clients read a manager's local state, and have no registry.
fn facts() -> Facts {
    Facts { now: clock()(), is_fresh: false, image: ImageFact::Skipped }
}

impl Client {
    pub(super) fn next_name(&self) -> Named {
        let mut memory = self.memory.borrow_mut();
        memory.named += 1;
        Named { name: format!("s{}", memory.named), number: memory.named, secret: None }
    }

    pub(super) async fn create(
        &self,
        node: &Node,
        state: &State,
        Named { name, number, secret }: Named,
        replicas: u64,
        shape: Shape,
        rollout: Rollout,
    ) {
        let id = ServiceId::random(&mut *self.rng.borrow_mut());
        let mut spec = spec(&name, number, self.capped(shape, replicas), shape, rollout);
        self.join_networks(state, number, &mut spec);
        let mut own_secret = None;
        let grants = &mut Arc::make_mut(&mut spec.task).container.grants;
        if let Some(secret) = secret {
            let name = state.content(secret).map(|content| content.spec.name.clone()).unwrap_or_default();
            grants.push(grant(secret, &name));
        } else if number % SECRET_EVERY == 0 {
            let key = format!("s{number}-key");
            let (secret, create) = self.content(&key);
            grants.push(grant(secret, &key));
            own_secret = Some((secret, create));
        }
        let now = Some(summary(&spec));
        let text = format!("create {name}: {shape:?} of {replicas}");
        let Some(Admitted { mut expects, mut writes, .. }) =
            self.admit(node, state, &text, ServiceRequest::Create { id, spec })
        else {
            return;
        };
        if let Some((secret, create)) = own_secret {
            // As in a saved plan, one command creates the secret and the service.
            expects.retain(|expect| *expect != Expect::Exists(ObjectId::Content(secret)));
            writes.insert(0, create);
        }
        // Record the service before proposing its creation, because the service may appear in the
        // state before the response arrives.
        let rolls_back_update = matches!(rollout, Rollout::Monitored { rolls_back: true, .. });
        let was = rolls_back_update.then(|| vec![now.clone()]);
        let expectation =
            Expectation { name: name.clone(), kept: (0, None), uncertain: vec![(0, now.clone())], was };
        self.remember(id, expectation, shape);
        let outcome = self.propose(node, &text, expects, writes).await;
        self.learn(id, 0, outcome, &now);
    }

    /// Generates a secret whose content is a template for the task's slot. Returns its ID and the
    /// write that creates it.
    pub(super) fn content(&self, name: &str) -> (ContentId, Write) {
        let id = ContentId::random(&mut *self.rng.borrow_mut());
        let (labels, data) = (BTreeMap::new(), Secret(b"{{.Task.Slot}}".to_vec()));
        let spec =
            ContentSpec { kind: ContentKind::Secret, name: name.to_owned(), labels, is_template: true, data };
        (id, Write::ContentCreate(Box::new(Content { meta: Meta::default(), id, spec })))
    }

    pub(super) fn remember(&self, id: ServiceId, expectation: Expectation, shape: Shape) {
        let mut memory = self.memory.borrow_mut();
        memory.services.insert(id, expectation);
        memory.heavy.extend((shape == Shape::Heavy).then_some(id));
    }

    /// Caps `replicas` at the host count for one-per-host shapes, or at the application's limit.
    pub(super) fn capped(&self, shape: Shape, replicas: u64) -> u64 {
        let hosts = self.hosts as u64;
        match shape {
            Shape::HostPort | Shape::Apart | Shape::Heavy => replicas.min(hosts),
            Shape::App(app) => replicas.min(app.replicas_max()),
            Shape::Plain
            | Shape::NotOn(_)
            | Shape::OnManagers
            | Shape::Global
            | Shape::Crashing(_)
            | Shape::Checked
            | Shape::Work { .. }
            | Shape::Deaf
            | Shape::Job { .. }
            | Shape::Scheduled { .. } => replicas,
        }
    }

    pub(super) fn learn(&self, id: ServiceId, base: u64, outcome: Outcome, new: &ServiceSummary) {
        let mut memory = self.memory.borrow_mut();
        let Memory { services, broken, .. } = &mut *memory;
        let Some(expectation) = services.get_mut(&id) else { return };
        let violation = expectation.contradicts(base, outcome);
        broken.extend(violation.map(|violation| format!("service {:?}: {violation}", expectation.name)));
        let forget = |expectation: &mut Expectation| {
            if let Some(at) =
                expectation.uncertain.iter().position(|uncertain| *uncertain == (base, new.clone()))
            {
                expectation.uncertain.remove(at);
            }
        };
        match outcome {
            Outcome::Done(index) => {
                forget(expectation);
                // This change created a newer spec version. Unacknowledged changes that are based
                // on `base` or an older version can therefore no longer be applied.
                expectation.uncertain.retain(|(other, _)| *other > base);
                if index > expectation.kept.0 {
                    expectation.kept = (index, new.clone());
                }
            }
            Outcome::Rejected | Outcome::OutOfSequence => forget(expectation),
            Outcome::Unknown => {}
        }
    }

    pub(super) fn expect(&self, id: ServiceId, base: u64, new: &ServiceSummary) {
        if let Some(expectation) = self.memory.borrow_mut().services.get_mut(&id) {
            expectation.uncertain.push((base, new.clone()));
            if let Some(was) = &mut expectation.was {
                was.push(new.clone());
            }
        }
    }

    pub(super) async fn change(
        &self,
        node: &Node,
        state: &State,
        number: u64,
        replicas: Option<u64>,
        image: Option<u64>,
    ) {
        let services: Vec<_> = state.services().cloned().collect();
        let Some(service) = pick(&services, number) else { return };
        let mut spec = service.spec.clone();
        match (&mut spec.mode, replicas) {
            (ServiceMode::Replicated { replicas: count }, Some(replicas)) => {
                let bounded = is_bounded(&spec.task, &spec.endpoint);
                let replicas =
                    App::named(&spec.name).map_or(replicas, |app| replicas.min(app.replicas_max()));
                *count = if bounded { replicas.min(self.hosts as u64) } else { replicas };
            }
            (ServiceMode::ReplicatedJob { completions, .. }, Some(count)) => *completions = count,
            (ServiceMode::Global | ServiceMode::GlobalJob, Some(_)) => return,
            (_, None) => {}
        }
        if let Some(version) = image {
            let image = &mut Arc::make_mut(&mut spec.task).container.image;
            // Change only the tag, because the image name determines the container's behaviour.
            let kind = image.rfind(':').map_or("image", |at| &image[..at]);
            let kind = if kind == ABSENT.trim_end_matches(':') { "image" } else { kind };
            *image = format!("{kind}:{version}");
        }
        self.put(node, state, service, spec).await;
    }

    /// Replaces the spec of a service.
    pub(super) async fn put(&self, node: &Node, state: &State, service: &Service, spec: ServiceSpec) {
        let request = ServiceRequest::Update { target: Target::of(service), update: spec.into() };
        self.submit(node, state, service, request).await;
    }

    /// Admits and proposes a change to `service`.
    async fn submit(&self, node: &Node, state: &State, service: &Service, request: ServiceRequest) {
        let text = format!("change {}", service.spec.name);
        let Some(Admitted { expects, writes, .. }) = self.admit(node, state, &text, request) else { return };
        let new = writes.iter().find_map(|write| match write {
            Write::ServiceSpec(_, spec) => Some(summary(spec)),
            _ => None,
        });
        let base = service.meta.spec_version;
        self.expect(service.id, base, &new);
        let outcome = self.propose(node, &format!("{text} to {}", summary_text(&new)), expects, writes).await;
        self.learn(service.id, base, outcome, &new);
    }

    /// Returns the change for a request, or records that it was rejected.
    fn admit(&self, node: &Node, state: &State, text: &str, request: ServiceRequest) -> Option<Admitted> {
        let admitted = admit(state, None, request, &facts()).ok();
        if admitted.is_none() {
            self.record(node, text, Outcome::Rejected);
        }
        admitted
    }

    /// Changes a service's label, placement or networks, sets a nonexistent image, or rolls it
    /// back.
    pub(super) async fn revise(&self, node: &Node, state: &State, number: u64, what: Revision) {
        let services: Vec<_> = state.services().cloned().collect();
        let Some(service) = pick(&services, number) else { return };
        let mut spec = service.spec.clone();
        let target = Target::of(service);
        let promotion =
            || ServiceRequest::Promote { target, update: service.spec.clone().into(), how: Promote::Next };
        if what == Revision::Label
            && let Ok(Admitted { expects, writes, .. }) = admit(state, None, promotion(), &facts())
        {
            // If a rollout is waiting for promotion, promote it instead of changing the label.
            self.propose(node, &format!("promote {}", spec.name), expects, writes).await;
            return;
        }
        match what {
            Revision::Label => drop(spec.labels.insert("revision".into(), number.to_string())),
            Revision::NotOn(host) => {
                let task = Arc::make_mut(&mut spec.task);
                // Skip services that may need every host, or whose volume may be on the excluded
                // host.
                if is_bounded(task, &spec.endpoint) || may_be_pinned(&task.container) {
                    return;
                }
                task.placement.constraints = format!("node.hostname!=h{host}").parse().into_iter().collect();
            }
            Revision::Rollback => {
                if service.previous_spec.as_ref().is_some_and(|previous| !is_absent(previous)) {
                    self.submit(node, state, service, ServiceRequest::Rollback { target }).await;
                }
                return;
            }
            Revision::Network(number) => {
                if spec.task.networks.is_empty() {
                    self.join_networks(state, number - number % 3, &mut spec);
                } else {
                    Arc::make_mut(&mut spec.task).networks.clear();
                }
                spec.endpoint.mode = EndpointMode::Vip;
            }
            Revision::MissingImage(version) => {
                let image = &mut Arc::make_mut(&mut spec.task).container.image;
                // Only use a nonexistent image if the update will roll back automatically.
                let self_heals = spec.update.as_ref().is_some_and(|update| {
                    update.failure_action == FailureAction::Rollback && update.max_failure_millionths == 0
                });
                if !self_heals || !image.starts_with("image:") {
                    return;
                }
                *image = format!("{ABSENT}{version}");
            }
        }
        self.put(node, state, service, spec).await;
    }

    pub(super) async fn remove(&self, node: &Node, state: &State, number: u64) {
        let services: Vec<_> = state.services().cloned().collect();
        if let Some(service) = pick(&services, number) {
            self.remove_service(node, service).await;
        }
    }

    pub(super) async fn remove_service(&self, node: &Node, service: &Service) {
        let (name, base) = (service.spec.name.clone(), service.meta.spec_version);
        self.expect(service.id, base, &None);
        let expects = vec![Expect::SpecVersion(ObjectId::Service(service.id), base)];
        let writes = vec![Write::ServiceRemove(service.id)];
        let outcome = self.propose(node, &format!("remove {name}"), expects, writes).await;
        self.learn(service.id, base, outcome, &None);
    }

    /// Attempts an update based on a stale spec version, which the state machine must reject. It
    /// bypasses admission, like a request that another one overtakes before its commit.
    pub(super) async fn overwrite(&self, node: &Node, state: &State, number: u64) {
        let services: Vec<_> = state.services().filter(|s| s.previous_spec.is_some()).cloned().collect();
        let Some(service) = pick(&services, number) else { return };
        let Some(old) = service.previous_spec.clone() else { return };
        let (name, base) = (old.name.clone(), service.meta.spec_version - 1);
        let new = Some(summary(&old));
        self.expect(service.id, base, &new);
        let expects = vec![Expect::SpecVersion(ObjectId::Service(service.id), base)];
        let writes = vec![Write::ServiceSpec(service.id, old)];
        let outcome = self.propose(node, &format!("overwrite {name}"), expects, writes).await;
        self.learn(service.id, base, outcome, &new);
    }

    /// Scales a service alternately up and down, `rounds` times.
    pub(super) async fn scale_rapidly(&self, node: &Node, number: u64, rounds: u64) {
        for round in 0..rounds {
            let Ok(state) = node.state() else { return };
            let replicas = if round % 2 == 0 { REPLICAS_MAX } else { 1 };
            self.change(node, &state, number, Some(replicas), None).await;
        }
    }

    /// Repeatedly scales a service up and down, while concurrently pausing and reactivating nodes.
    /// The service ends up scaled up. If a node changes while a task is being assigned to it, the
    /// assignment is rejected and must be retried on another node.
    pub(super) async fn scale_while_pausing_nodes(&self, node: &Node, number: u64, rounds: u64) {
        let pausing = async {
            for round in 0..rounds * 2 {
                for availability in [Availability::Pause, Availability::Active] {
                    let Ok(state) = node.state() else { return };
                    let nodes: Vec<_> = state.nodes().cloned().collect();
                    let Some(other) = pick(&nodes, number.wrapping_add(round)) else { return };
                    self.set_availability(node, other, availability).await;
                }
            }
        };
        tokio::join!(self.scale_rapidly(node, number, rounds * 2 + 1), pausing);
    }

    /// Tries to move a task's observed and desired states backward, which must have no effect.
    pub(super) async fn write_outdated_status(&self, node: &Node, state: &State, number: u64) {
        let tasks: Vec<_> =
            state.tasks().filter(|task| task.status.state > TaskState::Preparing).cloned().collect();
        let Some(task) = pick(&tasks, number) else { return };
        let status = TaskStatus { state: TaskState::Preparing, ..task.status.clone() };
        let mut writes = vec![Write::TaskStatus(task.id, status)];
        if task.desired > TaskState::Running {
            writes.push(Write::TaskDesired(task.id, TaskState::Running));
        }
        self.propose(node, &format!("no-op update of task {}", task.id), Vec::new(), writes).await;
    }
}
