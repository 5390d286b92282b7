//! Simulated parties outside the cluster, each running in its own task: API clients, the operator
//! who rejoins lost nodes, and an outsider with a revoked join token.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use shoal_actors::api::{LocalState, NodeApi as _};
use shoal_actors::node::Node;
use shoal_model::{ContainerId, Node as NodeObject, Role};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::attackers::intruder::Intruder;
use crate::engine::containers::Engine;
use crate::kv_history::KvHistory;
use crate::options::Options;
use crate::report::event::EventKind;
use crate::report::trace::Trace;
use crate::storage::repository::SimRepository;
use crate::transport::fabric::Fabric;
use crate::workload::client::{Client, host_of, pick};
use crate::workload::containers::Promises;
use crate::workload::operations::{Action, Operation};
use crate::workload::reader::Reader;
use crate::world::host::Host;
use crate::world::{Newcomers, Nodes, Scopes, World, joining};

/// Maximum number of concurrent operations. An operation that is due while this many are running is
/// skipped.
const CONCURRENCY_MAX: usize = 16;
const REJOIN_INTERVAL: Duration = Duration::from_millis(500);
const JOIN_TIMEOUT: Duration = Duration::from_secs(40);
/// Host number of the outsider that uses a revoked join token.
const OUTSIDER: usize = 250;

/// Returns a running manager selected by `number`.
#[must_use]
pub fn any_manager(nodes: &Nodes, number: u64) -> Option<Node> {
    let managers: Vec<Node> = nodes.borrow().values().filter(|node| node.raft().is_some()).cloned().collect();
    pick(&managers, number).cloned()
}

/// Runs each operation at its scheduled time and waits for all to finish.
pub async fn run_operations(
    operations: &[Operation],
    workload: &Workload,
    formed: Instant,
    broken: &Cell<bool>,
) {
    let open = Rc::new(Cell::new(0));
    for operation in operations {
        sleep_until(formed + operation.at).await;
        if broken.get() {
            break;
        }
        if open.get() >= CONCURRENCY_MAX {
            continue;
        }
        open.set(open.get() + 1);
        let (open, workload, operation) = (Rc::clone(&open), workload.clone(), operation.clone());
        actix_rt::spawn(async move {
            workload.perform(&operation).await;
            open.set(open.get() - 1);
        });
    }
    while open.get() > 0 {
        sleep(Duration::from_millis(100)).await;
    }
}

/// State shared by client operations and attackers. Cheap to clone.
#[derive(Clone)]
pub struct Workload {
    pub(crate) nodes: Nodes,
    pub(super) scopes: Scopes,
    /// Container engines of the hosts, in host order.
    pub(crate) engines: Rc<[Engine]>,
    pub(crate) repository: SimRepository,
    newcomers: Newcomers,
    pub(crate) client: Client,
    pub(crate) trace: Trace,
    pub(super) broken: Rc<RefCell<Vec<String>>>,
    pub(crate) promises: Rc<RefCell<Promises>>,
    pub(crate) kv: Rc<RefCell<KvHistory>>,
    fault_free_since: Rc<Cell<Option<Instant>>>,
    /// The cluster containers that a client has removed from an engine.
    pub(super) removed_containers: Rc<RefCell<BTreeSet<ContainerId>>>,
    pub(super) options: Rc<Options>,
    pub(super) fabric: Fabric,
    intruder_active: Rc<Cell<bool>>,
    pub(super) imposter_active: Rc<Cell<bool>>,
    /// The host of each running [`Action::MaliciousWorker`] operation.
    pub(super) malicious_hosts: Rc<RefCell<Vec<usize>>>,
}

impl Workload {
    #[must_use]
    pub fn new(world: &World, client: Client, trace: Trace) -> Self {
        Self {
            nodes: Rc::clone(&world.nodes),
            scopes: Rc::clone(&world.scopes),
            engines: world.hosts.iter().map(|host| host.engine.clone()).collect(),
            repository: world.repository.clone(),
            newcomers: Rc::clone(&world.newcomers),
            client,
            trace,
            broken: Rc::default(),
            promises: Rc::default(),
            kv: Rc::default(),
            fault_free_since: Rc::clone(&world.fault_free_since),
            removed_containers: Rc::default(),
            options: Rc::new(world.options.clone()),
            fabric: world.fabric.clone(),
            intruder_active: Rc::default(),
            imposter_active: Rc::default(),
            malicious_hosts: Rc::default(),
        }
    }

    /// Returns the violations found since the last call.
    #[must_use]
    pub fn take_violations(&self) -> Vec<String> {
        let mut broken = std::mem::take(&mut *self.broken.borrow_mut());
        broken.extend(
            self.client.take_violations().into_iter().map(|violation| format!("clients: {violation}")),
        );
        broken.extend(self.kv.borrow_mut().take_violations());
        broken
    }

    /// Returns whether no fault has been active since `time`, and all hosts are members.
    pub(super) fn is_calm_since(&self, time: Instant) -> bool {
        self.fault_free_since.get().is_some_and(|since| since <= time) && self.newcomers.borrow().is_empty()
    }

    /// Returns the hosts that run an `Action::MaliciousWorker` attack, which may interrupt their
    /// sessions.
    #[must_use]
    pub fn malicious_hosts(&self) -> Vec<usize> {
        self.malicious_hosts.borrow().clone()
    }

    async fn perform(&self, operation: &Operation) {
        match &operation.action {
            Action::MaliciousWorker { pick } => self.run_malicious_worker(*pick).await,
            Action::OldToken => self.join_with_old_token(operation.manager_pick).await,
            Action::Intruder { seed } => self.send_intruder(*seed).await,
            Action::RunContainer { pick } => self.run_container(*pick).await,
            Action::RemoveOrDisconnectContainer { pick } => self.remove_or_disconnect_container(*pick),
            Action::CreateContainer(new) => self.create_container(operation.manager_pick, new).await,
            Action::ChangeContainer { pick, what } => {
                self.change_container(operation.manager_pick, *pick, *what).await
            }
            Action::Kv(action) => self.use_kv(*action, operation.manager_pick).await,
            Action::Backups(action) => self.use_backups(*action, operation.manager_pick).await,
            Action::WriteAndRead { rounds } => {
                let mut reader = Reader::new(operation.manager_pick);
                reader.run(&self.nodes, *rounds).await;
                self.report("reads", reader.found);
            }
            action => {
                if let Some(node) = any_manager(&self.nodes, operation.manager_pick) {
                    self.client.execute(&node, action).await;
                }
            }
        }
    }

    /// Rejoins hosts whose node was lost and removes their old nodes from the cluster, until `over`
    /// is set.
    pub async fn rejoin_newcomers(self, seed: u64, over: Rc<Cell<bool>>) {
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        while !over.get() {
            sleep(self.options.time_scale.of(REJOIN_INTERVAL)).await;
            let waiting: Vec<_> = self.newcomers.borrow().iter().map(|(host, n)| (*host, *n)).collect();
            for (host, newcomer) in waiting {
                let Some(manager) = any_manager(&self.nodes, rng.random()) else { continue };
                let node = self.nodes.borrow().get(&host).cloned();
                let id = node.as_ref().and_then(|node| node.local().node_id);
                let is_old =
                    |known: &NodeObject| known.hostname() == format!("h{host}") && Some(known.id) != id;
                let Some(node) = node.filter(|_| Instant::now() >= newcomer.from) else { continue };
                match node.local().state {
                    LocalState::Active if id.is_some() => {
                        let Ok(state) = manager.state() else { continue };
                        if id.is_some_and(|id| state.node(id).is_none()) {
                            continue;
                        }
                        if state.nodes().any(|known| is_old(known)) {
                            self.client.remove_gone(&manager, is_old).await;
                        } else {
                            self.newcomers.borrow_mut().remove(&host);
                        }
                    }
                    LocalState::Error => drop(timeout(self.join_timeout(), node.leave(true)).await),
                    LocalState::Inactive => self.join(&node, &manager, newcomer.role).await,
                    LocalState::Active | LocalState::Pending | LocalState::Locked => {}
                }
            }
        }
    }

    async fn join(&self, node: &Node, manager: &Node, role: Role) {
        let Ok(state) = manager.state() else { return };
        let Some(cluster) = state.cluster() else { return };
        let through = host_of(manager);
        let token = match role {
            Role::Manager => &cluster.tokens.manager,
            Role::Worker => &cluster.tokens.worker,
        };
        let answer = match timeout(self.join_timeout(), node.join(joining(through, token))).await {
            Ok(Ok(id)) => format!("done: {id}"),
            Ok(Err(error)) => format!("refused: {error}"),
            Err(_) => "unknown".to_owned(),
        };
        self.trace.event(EventKind::Operation { host: through, text: format!("joins as a {role}"), answer });
    }

    fn join_timeout(&self) -> Duration {
        self.options.time_scale.of(JOIN_TIMEOUT)
    }

    fn report(&self, checker: &str, found: Vec<String>) {
        self.broken.borrow_mut().extend(found.into_iter().map(|violation| format!("{checker}: {violation}")));
    }

    async fn send_intruder(&self, seed: u64) {
        // Only one intruder runs at a time, because all intruders use the same host number.
        if self.intruder_active.replace(true) {
            return;
        }
        let number = (self.options.hosts + 1, seed);
        let mut intruder = Intruder::new(number, &self.options, &self.fabric, &self.trace);
        intruder.visit(&self.nodes).await;
        self.report("strangers", intruder.found);
        self.intruder_active.set(false);
    }

    async fn join_with_old_token(&self, through: u64) {
        let Some(token) = self.client.revoked_token() else { return };
        let Some(manager) = any_manager(&self.nodes, through) else { return };
        let through = host_of(&manager);
        let (options, fabric) = (&self.options, self.fabric.clone());
        let seed = options.seed ^ 0x5712;
        let mut host = Host::new(OUTSIDER, seed, options.sync, fabric, self.trace.clone());
        if host.start().await.is_err() {
            return;
        }
        if let Some(node) = host.node().cloned() {
            let joined = timeout(self.join_timeout(), node.join(joining(through, &token))).await;
            if matches!(joined, Ok(Ok(_))) {
                self.broken.borrow_mut().push("tokens: a rotated join token was accepted".into());
            }
            let text = "joins with a rotated token".to_owned();
            let answer = format!("{joined:?}");
            self.trace.event(EventKind::Operation { host: through, text, answer });
        }
        host.kill().await;
        host.wipe();
    }
}
