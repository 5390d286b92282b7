//! The node's side of a dispatcher session. It finds the leader, sends heartbeats, passes
//! assignments to the task runner and forwards its reports.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use shoal_agent::mesh::{IngressUpdate, Routes};
use shoal_agent::task::{Controller, EngineHealth, Lease};
use shoal_control::dispatcher::VolumeList;
use shoal_model::time_scale::TimeScale;
use shoal_model::{FoundCopy, NodeDescription, NodeId, NodeTrust, Role, Task};
use shoal_net::runtime::timer_slots;
use shoal_net::{CallError, Endpoint, FrameReceiver, FrameSender, Peer};
use shoal_wire::v1::{FromNode, SessionReply, SessionRequest, TaskReport, TaskUpdate, ToNode, UpdateScope};
use shoal_wire::{Kind, Report};
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

use super::heartbeat::{Heartbeat, MANAGER_KEEP_ALIVE};
use super::leader_search::LeaderSearch;
use super::network_cleanup::NetworkCleanup;
use super::probe::{self, ProbeRequest};
use crate::agent_status::AgentStatus;
use crate::ingress::LocalIngress;
use crate::peer_addresses::PeerAddresses;
use crate::routing::Routing;
use crate::task_runner::TaskRunnerHandle;

const OPEN_TIMEOUT: Duration = Duration::from_millis(1000);
/// Replaces [`OPEN_TIMEOUT`] for a manager that has just announced its election. It is busy with all
/// other nodes, and a repeated handshake would only add to its load.
const ELECTED_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of tasks in this node's assignment set.
const TASKS_MAX: usize = 100_000;
/// Maximum number of concurrent probes made on the leader's behalf.
const PROBES_MAX: usize = 64;
const PROBE_TIMEOUT: Duration = Duration::from_secs(10);
const DESCRIBE_INTERVAL: Duration = Duration::from_secs(30);

/// A membership change received in the session.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ClusterUpdate {
    /// This node is a member.
    Member {
        /// The role that this node should have.
        role: Role,
        /// Nodes that were removed from the cluster.
        removed: Vec<NodeId>,
    },
    /// This node must renew its certificate now.
    Renew,
    /// The encrypted checkpoint that this node must keep for a restore from a backup.
    Checkpoint(Vec<u8>),
    /// Another host with the same node ID is running at this address.
    Duplicate(SocketAddr),
    Removed,
}

pub struct Agent {
    pub node_id: NodeId,
    pub endpoint: Endpoint,
    pub addresses: PeerAddresses,
    /// The neighbors that did not respond to gossip. Changes are sent to the leader.
    pub suspects: watch::Receiver<Vec<NodeId>>,
    pub runner: TaskRunnerHandle,
    /// This node's description. Changes are sent to the leader.
    pub description: watch::Receiver<NodeDescription>,
    /// This node's certificate issuer and trusted roots, once stored on disk. Changes are reported
    /// to the leader during a CA rotation.
    pub trust: watch::Receiver<Option<NodeTrust>>,
    /// Whether `trust` is reported to the leader. The flag is set by the first certificate renewal
    /// request and then stays set, because later leaders also need the result of that renewal.
    pub reports_trust: bool,
    pub engine: watch::Receiver<Option<EngineHealth>>,
    /// This node's named volumes, or `None` until they have been listed.
    pub volumes: watch::Receiver<Option<VolumeList>>,
    /// The copies of volumes that users have removed through this node.
    pub removed_volumes: mpsc::Receiver<(String, FoundCopy)>,
    /// Increases with each daemon start.
    pub incarnation: u64,
    pub updates: mpsc::Sender<ClusterUpdate>,
    pub routing: Option<Arc<Routing>>,
    pub ingress: Option<Arc<LocalIngress>>,
    /// Scales the session timeout.
    pub time_scale: TimeScale,
    /// Used to clean up removed networks on this host.
    pub controller: Arc<dyn Controller>,
}

#[derive(Clone)]
pub struct AgentHandle {
    pub status: watch::Receiver<AgentStatus>,
    /// Receives each manager that announces its election. The session then moves to it.
    pub elected: watch::Sender<NodeId>,
}

enum Ended {
    /// Another manager has announced its election.
    Elected(NodeId),
    /// The manager is not the leader. Contains the manager to try next, if it gave a hint.
    Elsewhere(Option<(NodeId, SocketAddr)>),
    Removed,
    Duplicate(SocketAddr),
    Failed(String),
    Stop,
}

impl Agent {
    /// Returns a handle and the agent's loop, which the caller must spawn. The loop ends when
    /// `stop` changes.
    pub fn start(self, stop: watch::Receiver<bool>) -> (AgentHandle, impl Future<Output = ()> + Send) {
        let (publish, status) = watch::channel(AgentStatus::default());
        let (elected, elections) = watch::channel(self.node_id);
        (AgentHandle { status, elected }, self.run(publish, elections, stop))
    }

    async fn run(
        mut self,
        publish: watch::Sender<AgentStatus>,
        mut elections: watch::Receiver<NodeId>,
        mut stop: watch::Receiver<bool>,
    ) {
        let mut next: VecDeque<(NodeId, SocketAddr)> = VecDeque::new();
        let mut search = LeaderSearch::new(self.time_scale);
        let mut elected = None;
        while !*stop.borrow() {
            let mut timeout = OPEN_TIMEOUT;
            if let Some(leader) = elected.take() {
                self.addresses.set_leader(Some(leader));
                next.clear();
                timeout = ELECTED_TIMEOUT;
            }
            let target = next.pop_front().or_else(|| {
                next = self.addresses.candidates().into();
                next.pop_front()
            });
            let ended = match target {
                Some(target) => tokio::select! {
                    biased;
                    leader = next_election(&mut elections, Some(target.0)) => Ended::Elected(leader),
                    ended = self.session(target, timeout, &publish, &mut search, &mut stop) => ended,
                },
                None => Ended::Failed("no known manager".into()),
            };
            publish.send_modify(|status| {
                status.closed_at = status.leader.take().map(|_| Instant::now()).or(status.closed_at);
                status.follows_election = matches!(ended, Ended::Elected(_));
            });
            let mut hinted = false;
            match ended {
                Ended::Stop => return,
                Ended::Removed => {
                    let _ = self.updates.send(ClusterUpdate::Removed).await;
                    return;
                }
                Ended::Duplicate(original) => {
                    let _ = self.updates.send(ClusterUpdate::Duplicate(original)).await;
                    return;
                }
                Ended::Elected(leader) => {
                    elected = Some(leader);
                    continue;
                }
                Ended::Elsewhere(Some(target)) => {
                    next.push_front(target);
                    hinted = true;
                }
                Ended::Elsewhere(None) => {}
                Ended::Failed(error) => {
                    tracing::debug!(error, "manager session failed");
                    publish.send_modify(|status| status.error = error);
                }
            }
            tokio::select! {
                biased;
                _ = stop.changed() => return,
                leader = next_election(&mut elections, None) => elected = Some(leader),
                () = tokio::time::sleep(search.pause(hinted)) => {}
            }
        }
    }

    async fn session(
        &mut self,
        (manager, addr): (NodeId, SocketAddr),
        timeout: Duration,
        publish: &watch::Sender<AgentStatus>,
        search: &mut LeaderSearch,
        stop: &mut watch::Receiver<bool>,
    ) -> Ended {
        let request = SessionRequest {
            description: self.description.borrow_and_update().clone(),
            incarnation: self.incarnation,
        };
        let body = Report(&request);
        let peer = Peer { node_id: Some(manager), addr };
        let opened =
            self.endpoint.open_session(&peer, &body, timeout, self.time_scale.of(MANAGER_KEEP_ALIVE));
        let (tx, mut rx, keep_alive) = match opened.await {
            Ok(stream) => stream,
            // The removal notice can be trusted because the manager's certificate was verified.
            Err(CallError::Removed) => return Ended::Removed,
            Err(error @ CallError::UnknownCa(_)) => {
                publish.send_modify(|status| status.is_outdated = true);
                return Ended::Failed(error.to_string());
            }
            Err(error) => {
                return Ended::Failed(format!("failed to connect to manager {manager} at {addr}: {error}"));
            }
        };
        let reply = match tokio::time::timeout(timeout, receive(&mut rx)).await {
            Ok(Some(Incoming::Message(ToNode::Reply(reply)))) => reply,
            Ok(_) => {
                return Ended::Failed(format!(
                    "manager {manager} at {addr} closed the session without a response"
                ));
            }
            Err(_) => return Ended::Failed(format!("timed out waiting for manager {manager} at {addr}")),
        };
        match reply {
            SessionReply::Open { session, heartbeat_ms } => {
                tracing::info!(%manager, session, "session opened");
                search.found(Duration::from_millis(heartbeat_ms));
                self.addresses.set_leader(Some(manager));
                publish.send_modify(|status| {
                    status.leader = Some(manager);
                    status.sessions += 1;
                    status.error.clear();
                    status.is_outdated = false;
                });
                let endpoint = self.endpoint.clone();
                let heartbeat = Heartbeat::new(endpoint, manager, keep_alive, heartbeat_ms, self.time_scale);
                let ended = self.run_session(tx, rx, heartbeat, stop).await;
                self.addresses.set_leader(None);
                ended
            }
            SessionReply::Elsewhere(hint) => Ended::Elsewhere(self.follow(hint)),
            SessionReply::Removed => Ended::Removed,
            SessionReply::Duplicate(original) => Ended::Duplicate(original),
        }
    }

    fn follow(&self, hint: Option<shoal_wire::v1::ManagerAddr>) -> Option<(NodeId, SocketAddr)> {
        let hint = hint?;
        // The hint may name a manager that was promoted after this node last received the list of
        // managers.
        self.endpoint.add_manager(hint.node_id);
        self.addresses
            .addr_of(hint.node_id)
            .or_else(|| hint.addr.parse().ok())
            .map(|addr| (hint.node_id, addr))
    }

    async fn run_session(
        &mut self,
        mut tx: FrameSender,
        mut rx: FrameReceiver,
        mut heartbeat: Heartbeat,
        stop: &mut watch::Receiver<bool>,
    ) -> Ended {
        let mut describe = tokio::time::interval_at(Instant::now() + DESCRIBE_INTERVAL, DESCRIBE_INTERVAL);
        let mut list_addresses = tokio::time::interval(DESCRIBE_INTERVAL);
        // The stream first yields all reports that have not been acknowledged yet.
        let mut reports = self.runner.reports();
        // A full assignment set may arrive in several parts. These are the tasks received so far.
        let mut incomplete: Vec<Arc<Task>> = Vec::new();
        let mut ingress_changes = Vec::new();
        let controller = Arc::clone(&self.controller);
        let mut clearing = NetworkCleanup::new(move |removed| {
            let controller = Arc::clone(&controller);
            Box::pin(async move { controller.prune_networks(&removed).await })
        });
        if self.reports_trust {
            self.trust.mark_changed();
        }
        self.engine.mark_changed();
        self.volumes.mark_changed();
        let mut next_renewal = None;
        // Probes in progress for nodes that the leader cannot reach.
        let mut probes = FuturesUnordered::new();
        loop {
            let sent = tokio::select! {
                biased;
                _ = stop.changed() => {
                    let _ = send(&mut tx, &FromNode::Leaving).await;
                    let _ = tx.finish().await;
                    return Ended::Stop;
                }
                message = receive(&mut rx) => {
                    heartbeat.record_message();
                    match message {
                        Some(Incoming::Message(ToNode::Beat(period_ms))) => {
                            heartbeat.set_period(period_ms);
                            Ok(())
                        }
                        Some(Incoming::Message(ToNode::Ping)) => send(&mut tx, &FromNode::Beat).await,
                        Some(Incoming::Routes(routes)) => {
                            if let Some(routing) = &self.routing {
                                routing.update(routes);
                            }
                            Ok(())
                        }
                        Some(Incoming::Message(ToNode::Ingress(IngressUpdate { changes, completes, roster }))) => {
                            ingress_changes.extend(changes);
                            let changes = completes.map(|index| (index, std::mem::take(&mut ingress_changes)));
                            match changes.and_then(|(index, it)| self.ingress.as_ref()?.update(it, roster).then_some(index)) {
                                Some(index) => send(&mut tx, &FromNode::IngressApplied(index)).await,
                                None => Ok(()),
                            }
                        }
                        Some(Incoming::Message(ToNode::NetworksRemoved(networks))) => {
                            clearing.add(networks);
                            Ok(())
                        }
                        Some(Incoming::Message(ToNode::Renew)) => {
                            // Report only the trust state after this renewal. An earlier renewal
                            // may still be in progress.
                            if !std::mem::replace(&mut self.reports_trust, true) {
                                self.trust.mark_unchanged();
                            }
                            let _ = self.updates.send(ClusterUpdate::Renew).await;
                            Ok(())
                        }
                        Some(Incoming::Message(ToNode::Probe { number, node, addr, challenge, within_ms })) => {
                            let within = Duration::from_millis(within_ms).min(PROBE_TIMEOUT);
                            let probe_request = ProbeRequest { number, node, addr, challenge, within };
                            if probes.len() < PROBES_MAX {
                                probes.push(probe::probe_peer(self.endpoint.clone(), probe_request));
                            }
                            Ok(())
                        }
                        Some(Incoming::Message(message)) => match self.take(message, &mut incomplete).await {
                            Some(ended) => return ended,
                            None => Ok(()),
                        },
                        None => return Ended::Failed("the session was closed".into()),
                    }
                }
                () = tokio::time::sleep_until(heartbeat.next) => {
                    heartbeat.record_sent();
                    send(&mut tx, &FromNode::Beat).await
                }
                Ok(()) = self.suspects.changed() => {
                    let suspects = self.suspects.borrow_and_update().clone();
                    send(&mut tx, &FromNode::Suspects(suspects)).await
                }
                number = lease_request(&self.runner, next_renewal) => {
                    next_renewal = Some(Instant::now() + Lease::RENEW_INTERVAL);
                    send(&mut tx, &FromNode::RenewLease(number)).await
                }
                Ok(()) = self.volumes.changed() => {
                    let volumes = self.volumes.borrow_and_update().clone();
                    match volumes {
                        Some(volumes) => send(&mut tx, &FromNode::Volumes(volumes)).await,
                        None => Ok(()),
                    }
                }
                Some((name, copy)) = self.removed_volumes.recv() => {
                    send(&mut tx, &FromNode::VolumeRemoved(name, copy)).await
                }
                // Engine health is sent before task reports, so that the replacements of failed
                // tasks are not scheduled on this node.
                Ok(()) = self.engine.changed() => {
                    let health = *self.engine.borrow_and_update();
                    match health {
                        Some(health) => send(&mut tx, &FromNode::Engine(health)).await,
                        None => Ok(()),
                    }
                }
                batch = reports.next(FromNode::REPORTS_MAX) => {
                    let statuses = batch.reports.into_iter();
                    let reports = statuses.map(|(task_id, status)| TaskReport { task_id, status }).collect();
                    send(&mut tx, &FromNode::Reports { number: batch.mark, reports }).await
                }
                Some(response) = probes.next() => match response {
                    Some(response) => send(&mut tx, &response).await,
                    None => Ok(()),
                },
                networks = clearing.cleared() => send(&mut tx, &FromNode::NetworksCleared(networks)).await,
                Ok(()) = self.description.changed() => {
                    let description = self.description.borrow_and_update().clone();
                    send(&mut tx, &FromNode::Described(Box::new(description))).await
                }
                Ok(()) = self.trust.changed(), if self.reports_trust => {
                    let trust = self.trust.borrow_and_update().clone();
                    match trust {
                        Some(trust) => send(&mut tx, &FromNode::Trust(trust)).await,
                        None => Ok(()),
                    }
                }
                _ = list_addresses.tick() => {
                    match self.routing.as_ref().and_then(|routing| routing.mesh().host_addresses()) {
                        Some(addresses) => send(&mut tx, &FromNode::Addresses(addresses)).await,
                        None => Ok(()),
                    }
                }
                _ = describe.tick() => {
                    let description = self.description.borrow().clone();
                    send(&mut tx, &FromNode::Described(Box::new(description))).await
                }
                // Check for a silent leader in a shared timer slot at or before the deadline.
                // Sharing a wake-up with other timers is cheaper than waking at the exact deadline.
                () = tokio::time::sleep_until(timer_slots::not_after(heartbeat.deadline)) => {
                    if !heartbeat.is_leader_alive() {
                        return Ended::Failed("timed out waiting for a heartbeat from the manager".into());
                    }
                    Ok(())
                }
            };
            if let Err(error) = sent {
                return Ended::Failed(error);
            }
        }
    }

    async fn take(&mut self, message: ToNode, incomplete: &mut Vec<Arc<Task>>) -> Option<Ended> {
        let taken = match message {
            ToNode::Reply(SessionReply::Removed) => return Some(Ended::Removed),
            ToNode::Reply(_) | ToNode::Beat(_) | ToNode::Ping => Ok(()),
            ToNode::Tasks(TaskUpdate { extent, tasks, removed }) => {
                if incomplete.len() + tasks.len() > TASKS_MAX {
                    return Some(Ended::Failed(format!("the manager assigned more than {TASKS_MAX} tasks")));
                }
                let tasks = match tasks.open() {
                    Ok(tasks) => tasks.into_iter().map(Arc::new),
                    Err(error) => return Some(Ended::Failed(error.to_string())),
                };
                match extent {
                    UpdateScope::Changes => self.runner.change(tasks.collect(), removed).await,
                    UpdateScope::Part => {
                        incomplete.extend(tasks);
                        Ok(())
                    }
                    UpdateScope::LastPart => {
                        incomplete.extend(tasks);

                        self.runner.set_complete(std::mem::take(incomplete)).await
                    }
                }
            }
            ToNode::NetworksRemoved(_) | ToNode::Probe { .. } | ToNode::Renew | ToNode::Ingress(_) => Ok(()),
            ToNode::Cluster { managers, role, removed } => {
                self.addresses.set_managers(&managers);
                let _ = self.updates.send(ClusterUpdate::Member { role, removed }).await;
                Ok(())
            }
            ToNode::Checkpoint(checkpoint) => {
                let _ = self.updates.send(ClusterUpdate::Checkpoint(checkpoint)).await;
                Ok(())
            }
            ToNode::Perimeter(perimeter) => {
                if let Some(ingress) = &self.ingress {
                    ingress.set_perimeter(&perimeter);
                }
                if let Some(routing) = &self.routing {
                    routing.mesh().set_perimeter(perimeter);
                }
                Ok(())
            }
            ToNode::ManagerKeys(keys) => {
                self.addresses.set_manager_keys(keys);
                Ok(())
            }
            ToNode::LeaseGranted(number) => self.runner.lease_granted(number).await,
            ToNode::Acknowledged(number) => {
                self.runner.ack(number);
                Ok(())
            }
        };
        taken.err().map(|error| Ended::Failed(error.to_string()))
    }
}

/// Waits until a manager other than `current` announces its election.
async fn next_election(elections: &mut watch::Receiver<NodeId>, current: Option<NodeId>) -> NodeId {
    while elections.changed().await.is_ok() {
        let leader = *elections.borrow_and_update();
        if Some(leader) != current {
            return leader;
        }
    }
    std::future::pending().await
}

async fn lease_request(runner: &TaskRunnerHandle, not_before: Option<Instant>) -> u64 {
    if let Some(at) = not_before {
        tokio::time::sleep_until(at).await;
    }
    runner.lease_request().await
}

/// A message from the leader.
enum Incoming {
    Message(ToNode),
    Routes(Routes),
}

async fn receive(rx: &mut FrameReceiver) -> Option<Incoming> {
    loop {
        let frame = rx.recv().await.ok().flatten()?;
        let message = match frame.kind {
            Kind::ToNode => frame.decode().map(Incoming::Message),
            Kind::Routes => frame.decode().map(Incoming::Routes),
            _ => continue,
        };
        match message {
            Ok(message) => return Some(message),
            Err(error) => {
                tracing::warn!(%error, "received malformed session frame");
                return None;
            }
        }
    }
}

async fn send(tx: &mut FrameSender, message: &FromNode) -> Result<(), String> {
    let body = message.encode(tx.version()).map_err(|error| error.to_string())?;
    tx.send(Kind::FromNode, body).await.map_err(|error| error.to_string())
}
