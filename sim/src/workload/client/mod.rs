//! Clients that change services, nodes and networks, and remember every answer.

mod cluster;
mod networks;
mod promise;
mod services;
mod spec;
mod stacks;
mod volumes;

use std::cell::{Ref, RefCell};
use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::rc::Rc;
use std::time::Duration;

use ipnet::Ipv4Net;
use rand::{Rng as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;
use shoal_actors::api::{ApiError, Freshness, NodeApi as _};
use shoal_actors::node::Node;
use shoal_core::model::{JoinTokens, ServiceId, ServiceSpec};
use shoal_core::store::{ApplyError, Command, Expect, State, Write};

use self::promise::{Outcome, Promise};
pub use self::spec::is_absent;
use self::spec::looks_text;
pub use self::volumes::Pins;
use crate::report::event::EventKind;
use crate::report::trace::Trace;
use crate::runner::host::clock;
use crate::runner::options::Options;
use crate::runner::world::UnlockKeys;
use crate::workload::operations::{Action, Shape};

/// A call that takes longer went to a node that has died since.
const CALL_MAX: Duration = Duration::from_secs(10);
/// Clients choose address ranges within this one.
pub(crate) const NAMED_RANGES: Ipv4Net = Ipv4Net::new_assert(Ipv4Addr::new(10, 9, 0, 0), 16);
/// Names that clients give to networks; two share a range.
pub(crate) const NETWORKS: u64 = 4;
/// Services at most.
const SERVICES_MAX: usize = 8;
/// Clients demote no manager if only so many are left.
const MANAGERS_MIN: usize = 3;
const MANAGERS_MAX: usize = 5;
/// What a heavy task reserves of a host's eight processors: one fits, and a second does not.
const HEAVY_NANO_CPUS: u64 = 5_000_000_000;
const HOST_PORT_FIRST: u16 = 8_000;

#[derive(Default)]
struct Memory {
    /// By id: people make services anew under a name that another one had.
    services: BTreeMap<ServiceId, Promise>,
    named: u64,
    /// The newest tokens whose replacement was acknowledged.
    old_tokens: Option<JoinTokens>,
    /// Newest index that any client knows: no later answer may be older.
    seen: u64,
    /// Heavy services that were ever asked for.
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
    call_max: Duration,
    trace: Trace,
}

fn looks(spec: &ServiceSpec) -> (u64, String) {
    let replicas = spec.mode.slots().unwrap_or_default();
    (replicas, spec.task.container.image.clone())
}

/// One of them, by a number that is taken modulo how many there are.
pub(crate) fn pick<T>(from: &[T], number: u64) -> Option<&T> {
    let count = u64::try_from(from.len()).ok().filter(|count| *count > 0)?;
    from.get(usize::try_from(number % count).ok()?)
}

pub(crate) fn host_of(node: &Node) -> usize {
    node.local().addr.map_or(0, |addr| crate::runner::host::number(addr.ip()))
}

impl Client {
    /// Operations follow from the plan, ids from the seed.
    #[must_use]
    pub fn new(options: &Options, trace: Trace) -> Self {
        let rng = Rc::new(RefCell::new(ChaCha8Rng::seed_from_u64(options.seed ^ 0x7777)));
        let call_max = options.time_scale.of(CALL_MAX);
        let (hosts, cert_life) = (options.hosts, options.cert_life);
        let (memory, unlock_keys) = (Rc::default(), UnlockKeys::default());
        Self { memory, rng, unlock_keys, pins: Rc::default(), hosts, cert_life, call_max, trace }
    }

    /// All keys that managers may be locked with.
    #[must_use]
    pub fn unlock_keys(&self) -> UnlockKeys {
        Rc::clone(&self.unlock_keys)
    }

    /// Every pin that an operator has requested.
    #[must_use]
    pub fn pins(&self) -> Ref<'_, Pins> {
        self.pins.borrow()
    }

    /// Operations that were done, refused, and left without an answer.
    #[must_use]
    pub fn tally(&self) -> [u64; 3] {
        self.memory.borrow().tally
    }

    /// Promises that an answer itself contradicted, since the last time.
    #[must_use]
    pub fn take_broken(&self) -> Vec<String> {
        std::mem::take(&mut self.memory.borrow_mut().broken)
    }

    /// A second heavy service might not fit, so none is created while an earlier one may exist. The state of one manager cannot
    /// tell: it may lag behind.
    fn may_ask_for(&self, shape: Shape) -> bool {
        let memory = self.memory.borrow();
        let is_gone = |promise: &Promise| {
            promise.kept.1.is_none() && promise.perhaps.iter().all(|(_, perhaps)| perhaps.is_none())
        };
        shape != Shape::Heavy || memory.heavy.iter().filter_map(|id| memory.services.get(id)).all(is_gone)
    }

    /// Perform one action through one manager. Actions that need more than a manager are left to the caller.
    pub async fn ask(&self, node: &Node, ask: &Action) {
        let Ok(state) = node.state() else { return };
        match ask {
            Action::Create { replicas, shape, rollout } => {
                if state.services().filter(|service| !stacks::is_part(&service.spec.name)).count()
                    < SERVICES_MAX
                {
                    let shape = if self.may_ask_for(*shape) { *shape } else { Shape::Plain };
                    self.create(node, &state, self.next_name(), *replicas, shape, *rollout).await;
                }
            }
            Action::Scale { pick, replicas } => self.change(node, &state, *pick, Some(*replicas), None).await,
            Action::Image { pick, version } => self.change(node, &state, *pick, None, Some(*version)).await,
            Action::Revise { pick, what } => self.revise(node, &state, *pick, *what).await,
            Action::Remove { pick } => self.remove(node, &state, *pick).await,
            Action::Available { pick: number, availability } => {
                let nodes: Vec<_> = state.nodes().cloned().collect();
                if let Some(other) = pick(&nodes, *number) {
                    self.set_availability(node, other, *availability).await;
                }
            }
            Action::Role { pick, role } => self.change_role(node, &state, *pick, *role).await,
            Action::RotateTokens => self.rotate_tokens(node, &state).await,
            Action::RotateRoot { back } => self.rotate_root(node, &state, *back).await,
            Action::CertLife { times } => self.set_cert_life(node, &state, self.cert_life * *times).await,
            Action::Read => self.read(node).await,
            Action::Overwrite { pick } => self.overwrite(node, &state, *pick).await,
            Action::Hurry { pick, rounds } => self.hurry(node, *pick, *rounds).await,
            Action::Unrest { pick, rounds } => self.unrest(node, *pick, *rounds).await,
            Action::Outdated { pick } => self.write_outdated_status(node, &state, *pick).await,
            Action::Network { pick } => self.create_network(node, *pick).await,
            Action::Unnetwork { pick } => self.remove_network(node, &state, *pick).await,
            Action::Stack { pick, version } => self.deploy_stack(node, *pick, *version).await,
            Action::Unstack { pick } => self.remove_stack(node, *pick).await,
            Action::Deploy { app, replicas, rollout } => {
                self.deploy(node, &state, *app, *replicas, *rollout).await
            }
            Action::Drain { pick, deadline_s } => self.drain(node, &state, *pick, *deadline_s).await,
            Action::Pin { pick } => self.pin_any(node, &state, *pick).await,
            Action::Lock => self.set_lock(node, &state, true).await,
            Action::Unlock => self.set_lock(node, &state, false).await,
            Action::Lie { .. }
            | Action::OldToken
            | Action::Intruder { .. }
            | Action::WriteAndRead { .. }
            | Action::Run { .. }
            | Action::Disturb { .. } => {}
        }
    }

    async fn propose(&self, node: &Node, text: &str, expects: Vec<Expect>, writes: Vec<Write>) -> Outcome {
        let command = Command { at: clock()(), expects, writes, ..Command::default() };
        let before = self.memory.borrow().seen;
        let answer = tokio::time::timeout(self.call_max, node.propose(command)).await;
        let outcome = match answer {
            Ok(Ok(index)) => Outcome::Done(index),
            Ok(Err(ApiError::Refused(ApplyError::OutOfSequence(_)))) => Outcome::OutOfSequence,
            Ok(Err(ApiError::Refused(_) | ApiError::NotManager | ApiError::NotInCluster)) => Outcome::Refused,
            Ok(Err(_)) | Err(_) => Outcome::Unknown,
        };
        let mut memory = self.memory.borrow_mut();
        memory.tally[match outcome {
            Outcome::Done(_) => 0,
            Outcome::Refused | Outcome::OutOfSequence => 1,
            Outcome::Unknown => 2,
        }] += 1;
        if let Outcome::Done(index) = outcome {
            if index <= before {
                memory.broken.push(format!(
                    "{text}: written at index {index}, and index {before} had been told before it was asked for"
                ));
            }
            memory.seen = memory.seen.max(index);
        }
        let answer = outcome.status().to_owned();
        self.trace.event(EventKind::Person { host: host_of(node), text: text.to_owned(), answer });
        outcome
    }

    /// A fresh read is never older than what any client knew before it began.
    async fn read(&self, node: &Node) {
        let before = self.memory.borrow().seen;
        let answer = tokio::time::timeout(self.call_max, node.read()).await;
        let status = match answer {
            Ok(Ok((state, Freshness::Fresh))) => {
                let mut memory = self.memory.borrow_mut();
                if state.applied() < before {
                    memory.broken.push(format!(
                        "a fresh read saw index {}, and index {before} had been told before it began",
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
        self.trace.event(EventKind::Person { host: host_of(node), text, answer: status.to_owned() });
    }

    /// Acknowledged changes that this state lacks.
    #[must_use]
    pub fn broken_promises(&self, state: &State) -> Vec<String> {
        let memory = self.memory.borrow();
        let mut broken = Vec::new();
        for (id, promise) in &memory.services {
            let is = state.service(*id).map(|service| looks(&service.spec));
            if !promise.may_be(&is) {
                broken.push(format!("service {id} is {}, it may be {promise:?}", looks_text(&is)));
            }
        }
        for service in state.services() {
            if !memory.services.contains_key(&service.id) {
                broken.push(format!("service {} was never asked for", service.spec.name));
            }
        }
        broken
    }

    /// A random number from the clients' own generator.
    #[must_use]
    pub fn number(&self) -> u64 {
        self.rng.borrow_mut().random()
    }
}

#[cfg(test)]
mod tests;
