//! Simulated API clients that change services, nodes and networks and record every response.

mod backups;
mod cluster;
mod expectation;
mod networks;
mod releases;
mod services;
mod spec;
mod stacks;
mod volumes;

use std::cell::{Ref, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use rand::{RngExt as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;
use shoal_actors::api::{ApiError, Freshness, NodeApi as _};
use shoal_actors::node::Node;
use shoal_model::{JoinTokens, ServiceId, ServiceSpec};
use shoal_state::store::{ApplyError, Command, Expect, State, Write};

pub use self::backups::backed_up_volumes;
use self::expectation::{Expectation, Outcome};
pub use self::spec::needs_repair;
use self::spec::summary_text;
pub use self::volumes::Pins;
use crate::hooks::clock;
use crate::options::Options;
use crate::report::event::EventKind;
use crate::report::trace::Trace;
use crate::workload::operations::{Action, Shape};
use crate::world::host::UnlockKeys;

/// Timeout for API calls, so that a call to a node that has since died does not hang.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// Number of distinct network names that clients use. Each pair of names shares a subnet.
pub(crate) const NETWORKS: u64 = 4;
/// Maximum number of services, excluding those in stacks.
const SERVICES_MAX: usize = 8;
/// Clients never reduce the number of managers below this.
const MANAGERS_MIN: usize = 3;
const MANAGERS_MAX: usize = 5;
/// CPU reservation of a heavy task. Each host has eight CPUs, so only one heavy task fits on a
/// host.
const HEAVY_NANO_CPUS: u64 = 5_000_000_000;
const HOST_PORT_FIRST: u16 = 8_000;

#[derive(Default)]
struct Memory {
    /// Expected state of each service. Keyed by ID because names are reused.
    services: BTreeMap<ServiceId, Expectation>,
    /// Log index of the last accepted release of each stack.
    releases: BTreeMap<String, u64>,
    named: u64,
    /// Join tokens replaced by the latest acknowledged rotation.
    revoked_tokens: Option<JoinTokens>,
    /// Highest log index that any client has seen. A fresh read that begins later must not return a
    /// lower index.
    seen: u64,
    /// IDs of all `Shape::Heavy` services ever requested.
    heavy: Vec<ServiceId>,
    tally: [u64; 3],
    broken: Vec<String>,
}

/// All clients of a run. Cheap to clone.
#[derive(Clone)]
pub struct Client {
    memory: Rc<RefCell<Memory>>,
    rng: Rc<RefCell<ChaCha8Rng>>,
    unlock_keys: UnlockKeys,
    pins: Rc<RefCell<Pins>>,
    hosts: usize,
    cert_life: Duration,
    call_timeout: Duration,
    trace: Trace,
}

fn summary(spec: &ServiceSpec) -> (u64, String) {
    let replicas = spec.mode.slots().unwrap_or_default();
    (replicas, spec.task.container.image.clone())
}

/// Returns the element at `number` modulo the length, or `None` if `from` is empty.
pub(crate) fn pick<T>(from: &[T], number: u64) -> Option<&T> {
    let count = u64::try_from(from.len()).ok().filter(|count| *count > 0)?;
    from.get(usize::try_from(number % count).ok()?)
}

pub(crate) fn host_of(node: &Node) -> usize {
    node.local().addr.map_or(0, |addr| crate::address::number(addr.ip()))
}

impl Client {
    /// Creates the clients. Object IDs are generated from the seed in `options`.
    #[must_use]
    pub fn new(options: &Options, trace: Trace) -> Self {
        let rng = Rc::new(RefCell::new(ChaCha8Rng::seed_from_u64(options.seed ^ 0x7777)));
        let call_timeout = options.time_scale.of(CALL_TIMEOUT);
        let (hosts, cert_life) = (options.hosts, options.cert_life);
        let (memory, unlock_keys) = (Rc::default(), UnlockKeys::default());
        Self { memory, rng, unlock_keys, pins: Rc::default(), hosts, cert_life, call_timeout, trace }
    }

    /// Returns all keys that managers may be locked with.
    #[must_use]
    pub fn unlock_keys(&self) -> UnlockKeys {
        Rc::clone(&self.unlock_keys)
    }

    /// Returns every volume pin that an operator has requested.
    #[must_use]
    pub fn pins(&self) -> Ref<'_, Pins> {
        self.pins.borrow()
    }

    /// Returns the numbers of operations that succeeded, were rejected, and had an unknown outcome.
    #[must_use]
    pub fn tally(&self) -> [u64; 3] {
        self.memory.borrow().tally
    }

    /// Returns the violations detected in responses since the last call.
    #[must_use]
    pub fn take_violations(&self) -> Vec<String> {
        std::mem::take(&mut self.memory.borrow_mut().broken)
    }

    /// Returns whether a service of this shape may be created. Two heavy services might not fit in
    /// the cluster, so a new heavy service is denied while an earlier heavy service may still
    /// exist. The check uses the clients' records, because a manager's state may be stale.
    fn may_create(&self, shape: Shape) -> bool {
        let memory = self.memory.borrow();
        let is_gone = |expectation: &Expectation| {
            expectation.kept.1.is_none()
                && expectation.uncertain.iter().all(|(_, uncertain)| uncertain.is_none())
        };
        shape != Shape::Heavy || memory.heavy.iter().filter_map(|id| memory.services.get(id)).all(is_gone)
    }

    /// Performs one action through the manager `node`. Actions that need more than a manager are
    /// ignored here, because `Workload` handles them.
    pub async fn execute(&self, node: &Node, action: &Action) {
        let Ok(state) = node.state() else { return };
        match action {
            Action::Create { replicas, shape, rollout } => {
                if state.services().filter(|service| !stacks::is_part(&service.spec.name)).count()
                    < SERVICES_MAX
                {
                    let shape = if self.may_create(*shape) { *shape } else { Shape::Plain };
                    self.create(node, &state, self.next_name(), *replicas, shape, *rollout).await;
                }
            }
            Action::Scale { pick, replicas } => self.change(node, &state, *pick, Some(*replicas), None).await,
            Action::UpdateImage { pick, version } => {
                self.change(node, &state, *pick, None, Some(*version)).await;
            }
            Action::Revise { pick, what } => self.revise(node, &state, *pick, *what).await,
            Action::Remove { pick } => self.remove(node, &state, *pick).await,
            Action::SetAvailability { pick: number, availability } => {
                let nodes: Vec<_> = state.nodes().cloned().collect();
                if let Some(other) = pick(&nodes, *number) {
                    self.set_availability(node, other, *availability).await;
                }
            }
            Action::SetRole { pick, role } => self.change_role(node, &state, *pick, *role).await,
            Action::RotateTokens => self.rotate_tokens(node, &state).await,
            Action::RotateRoot { back } => self.rotate_root(node, &state, *back).await,
            Action::CertLife { times } => self.set_cert_validity(node, &state, self.cert_life * *times).await,
            Action::Read => self.read(node).await,
            Action::StaleUpdate { pick } => self.overwrite(node, &state, *pick).await,
            Action::ScaleRapidly { pick, rounds } => self.scale_rapidly(node, *pick, *rounds).await,
            Action::ScaleWhilePausingNodes { pick, rounds } => {
                self.scale_while_pausing_nodes(node, *pick, *rounds).await;
            }
            Action::WriteOutdatedStatus { pick } => self.write_outdated_status(node, &state, *pick).await,
            Action::CreateNetwork { pick } => self.create_network(node, *pick).await,
            Action::RemoveNetwork { pick } => self.remove_network(node, &state, *pick).await,
            Action::DeployStack { pick, version } => self.deploy_stack(node, *pick, *version).await,
            Action::RemoveStack { pick } => self.remove_stack(node, *pick).await,
            Action::Deploy { app, replicas, rollout } => {
                self.deploy(node, &state, *app, *replicas, *rollout).await
            }
            Action::Drain { pick, deadline_s } => self.drain(node, &state, *pick, *deadline_s).await,
            Action::Pin { pick } => self.pin_any(node, &state, *pick).await,
            Action::Release { pick, what } => self.use_releases(node, &state, *pick, *what).await,
            Action::Lock => self.set_autolock(node, &state, true).await,
            Action::Unlock => self.set_autolock(node, &state, false).await,
            Action::MaliciousWorker { .. }
            | Action::OldToken
            | Action::Intruder { .. }
            | Action::WriteAndRead { .. }
            | Action::Kv(_)
            | Action::Backups(_)
            | Action::CreateContainer(_)
            | Action::ChangeContainer { .. }
            | Action::RunContainer { .. }
            | Action::RemoveOrDisconnectContainer { .. } => {}
        }
    }

    async fn propose(&self, node: &Node, text: &str, expects: Vec<Expect>, writes: Vec<Write>) -> Outcome {
        let command = Command { at: clock()(), expects, writes, ..Command::default() };
        let before = self.memory.borrow().seen;
        let answer = tokio::time::timeout(self.call_timeout, node.propose(command)).await;
        let outcome = match answer {
            Ok(Ok(index)) => Outcome::Done(index),
            Ok(Err(ApiError::Rejected(ApplyError::OutOfSequence(_)))) => Outcome::OutOfSequence,
            Ok(Err(ApiError::Rejected(_) | ApiError::NotManager | ApiError::NotInCluster)) => {
                Outcome::Rejected
            }
            Ok(Err(_)) | Err(_) => Outcome::Unknown,
        };
        if let Outcome::Done(index) = outcome {
            let mut memory = self.memory.borrow_mut();
            if index <= before {
                memory.broken.push(format!(
                    "{text}: committed at index {index}, but index {before} was observed before the request was sent"
                ));
            }
            memory.seen = memory.seen.max(index);
        }
        self.record(node, text, outcome);
        outcome
    }

    /// Counts and traces the outcome of an operation.
    fn record(&self, node: &Node, text: &str, outcome: Outcome) {
        let mut memory = self.memory.borrow_mut();
        memory.tally[match outcome {
            Outcome::Done(_) => 0,
            Outcome::Rejected | Outcome::OutOfSequence => 1,
            Outcome::Unknown => 2,
        }] += 1;
        let answer = outcome.status().to_owned();
        self.trace.event(EventKind::Operation { host: host_of(node), text: text.to_owned(), answer });
    }

    /// Reads the state. If the read is marked as fresh, checks that its log index is at least the
    /// highest index that clients had seen before the read began.
    async fn read(&self, node: &Node) {
        let before = self.memory.borrow().seen;
        let answer = tokio::time::timeout(self.call_timeout, node.read()).await;
        let status = match answer {
            Ok(Ok((state, Freshness::Fresh))) => {
                let mut memory = self.memory.borrow_mut();
                if state.applied() < before {
                    memory.broken.push(format!(
                        "a linearizable read returned index {}, but index {before} was observed before it began",
                        state.applied()
                    ));
                }
                memory.seen = memory.seen.max(state.applied());
                "done"
            }
            Ok(Ok((_, Freshness::Stale(_)))) => "unknown",
            Ok(Err(_)) => "refused",
            Err(_) => "unknown",
        };
        let text = "read all".to_owned();
        self.trace.event(EventKind::Operation { host: host_of(node), text, answer: status.to_owned() });
    }

    /// Returns a violation for each service in `state` that does not match the clients' records.
    #[must_use]
    pub fn violated_expectations(&self, state: &State) -> Vec<String> {
        let memory = self.memory.borrow();
        let mut broken = self.lost_releases(state);
        for (id, expectation) in &memory.services {
            let is = state.service(*id).map(|service| summary(&service.spec));
            if !expectation.allows(&is) {
                broken.push(format!("service {id} is {}, expected {expectation:?}", summary_text(&is)));
            }
        }
        for service in state.services() {
            let is_released =
                state.releases().iter().any(|it| it.service_named(&service.spec.name).is_some());
            if !is_released && !memory.services.contains_key(&service.id) {
                broken.push(format!("service {:?} was never created by a client", service.spec.name));
            }
        }
        broken
    }

    /// Returns a random number from the clients' RNG.
    #[must_use]
    pub fn number(&self) -> u64 {
        self.rng.borrow_mut().random()
    }
}

#[cfg(test)]
mod tests;
