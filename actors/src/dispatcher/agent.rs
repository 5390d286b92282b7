//! A node's end of its session: finds the leader, sends heartbeats, hands assignments to the task runner and its reports
//! to the leader.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use shoal_core::dispatcher::VolumeList;
use shoal_core::mesh::Routes;
use shoal_core::model::{NodeDescription, NodeId, NodeTrust, Role, Task};
use shoal_core::release::Feature;
use shoal_core::task::{Controller, EngineHealth, Lease};
use shoal_core::time_scale::TimeScale;
use shoal_net::{CallError, Endpoint, FrameReceiver, FrameSender, PacketWatch, Peer, timer_slots};
use shoal_wire::v1::{
    Assignments, Extent, FromNode, SessionReply, SessionRequest, TaskReport, TaskUpdate, ToNode,
};
use shoal_wire::{Kind, codec};
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

use super::clearing::Clearing;
use super::probe::{self, Asked};
use super::search::Search;
use super::server::supports;
use crate::peer_addresses::PeerAddresses;
use crate::routing::Routing;
use crate::task_runner::TaskRunnerHandle;

const OPEN_TIMEOUT: Duration = Duration::from_millis(1000);
/// A session in which nothing came for so many heartbeats is over.
const SILENT_BEATS_MAX: u32 = 5;
const SILENCE_MIN: Duration = Duration::from_millis(1500);
/// Least time between two heartbeats where packets pass by themselves.
const BEAT_WITH_PACKETS: Duration = Duration::from_secs(2);
/// Reports in one message.
const REPORTS_MAX: usize = 1000;
/// Tasks of this node that a manager may name at once.
const TASKS_MAX: usize = 100_000;
/// Nodes that are asked for the leader at once, and the time for the answer of each.
const PROBES_MAX: usize = 64;
const PROBE_MAX: Duration = Duration::from_secs(10);
const DESCRIBE_EVERY: Duration = Duration::from_secs(30);

/// News of this node's membership, from its session.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ClusterUpdate {
    /// This node is a member.
    Member {
        /// The role that this node shall have.
        role: Role,
        /// Nodes that are members no longer.
        removed: Vec<NodeId>,
    },
    /// This node is to renew its certificate now.
    Renew,
    /// Another host with the same node ID is running at this address.
    Duplicate(SocketAddr),
    Removed,
}

pub struct Agent {
    pub node_id: NodeId,
    pub endpoint: Endpoint,
    pub addresses: PeerAddresses,
    pub runner: TaskRunnerHandle,
    /// Changes are sent to the leader.
    pub description: watch::Receiver<NodeDescription>,
    /// By what this node proves itself and verifies others, once that is on its disk. A leader that replaces the root is told of changes.
    pub trust: watch::Receiver<Option<NodeTrust>>,
    /// Whether a leader ever asked for a renewal: it wants to know of the outcome, and so does the next one.
    pub tells_trust: bool,
    pub engine: watch::Receiver<Option<EngineHealth>>,
    /// `None` until the volumes have been listed.
    pub volumes: watch::Receiver<Option<VolumeList>>,
    /// Grows with each start.
    pub incarnation: u64,
    pub updates: mpsc::Sender<ClusterUpdate>,
    pub routing: Option<Arc<Routing>>,
    /// Scales the time after which a silent session is given up.
    pub time_scale: TimeScale,
    /// Removes what nobody needs of networks on this host, and finds what is left.
    pub controller: Arc<dyn Controller>,
}

/// The agent's state, as seen from outside.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AgentStatus {
    /// The manager of the open session.
    pub leader: Option<NodeId>,
    /// Sessions opened so far.
    pub sessions: u64,
    /// Why the last attempt failed; empty once a session is open.
    pub error: String,
    /// Whether a manager was met since the last session whose authority this node does not know.
    pub is_outdated: bool,
}

#[derive(Clone)]
pub struct AgentHandle {
    pub status: watch::Receiver<AgentStatus>,
}

enum Ended {
    /// Ask this manager next.
    Elsewhere(Option<(NodeId, SocketAddr)>),
    Removed,
    Duplicate(SocketAddr),
    Failed(String),
    Stop,
}

impl Agent {
    /// The agent's loop (to be spawned), and its handle. It ends when `stop` changes.
    pub fn start(self, stop: watch::Receiver<bool>) -> (AgentHandle, impl Future<Output = ()> + Send) {
        let (publish, status) = watch::channel(AgentStatus::default());
        (AgentHandle { status }, self.run(publish, stop))
    }

    async fn run(mut self, publish: watch::Sender<AgentStatus>, mut stop: watch::Receiver<bool>) {
        let mut next: VecDeque<(NodeId, SocketAddr)> = VecDeque::new();
        let mut search = Search::new(self.time_scale);
        while !*stop.borrow() {
            let target = next.pop_front().or_else(|| {
                next = self.addresses.candidates().into();
                next.pop_front()
            });
            let ended = match target {
                Some(target) => self.session(target, &publish, &mut stop).await,
                None => Ended::Failed("no manager is known".into()),
            };
            if publish.borrow().leader.is_some() {
                search.found();
            }
            publish.send_modify(|status| status.leader = None);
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
                Ended::Elsewhere(Some(target)) => {
                    next.push_front(target);
                    hinted = true;
                }
                Ended::Elsewhere(None) => {}
                Ended::Failed(error) => {
                    tracing::debug!(error, "no session");
                    publish.send_modify(|status| status.error = error);
                }
            }
            tokio::select! {
                biased;
                _ = stop.changed() => return,
                () = tokio::time::sleep(search.pause(hinted)) => {}
            }
        }
    }

    async fn session(
        &mut self,
        (manager, addr): (NodeId, SocketAddr),
        publish: &watch::Sender<AgentStatus>,
        stop: &mut watch::Receiver<bool>,
    ) -> Ended {
        let request = SessionRequest {
            description: self.description.borrow_and_update().clone(),
            incarnation: self.incarnation,
        };
        let Ok(body) = codec::encode(&request) else {
            return Ended::Failed("description cannot be encoded".into());
        };
        let peer = Peer { node_id: Some(manager), addr };
        let (tx, mut rx) = match self.endpoint.open(&peer, Kind::Session, body, OPEN_TIMEOUT).await {
            Ok(stream) => stream,
            // A manager said so: its certificate was verified.
            Err(CallError::Removed) => return Ended::Removed,
            Err(error @ CallError::UnknownAuthority(_)) => {
                publish.send_modify(|status| status.is_outdated = true);
                return Ended::Failed(error.to_string());
            }
            Err(error) => return Ended::Failed(format!("manager {manager} at {addr}: {error}")),
        };
        let reply = match tokio::time::timeout(OPEN_TIMEOUT, receive(&mut rx)).await {
            Ok(Some(Incoming::Message(ToNode::Reply(reply)))) => reply,
            Ok(_) => return Ended::Failed(format!("manager {manager} at {addr} closed the session at once")),
            Err(_) => return Ended::Failed(format!("manager {manager} at {addr} does not answer")),
        };
        match reply {
            SessionReply::Open { session, heartbeat_ms } => {
                tracing::info!(%manager, session, "session open");
                self.addresses.set_leader(Some(manager));
                publish.send_modify(|status| {
                    status.leader = Some(manager);
                    status.sessions += 1;
                    status.error.clear();
                    status.is_outdated = false;
                });
                let beat = Duration::from_millis(heartbeat_ms.clamp(50, 60_000));
                let ended = self.talk(manager, tx, rx, beat, stop).await;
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
        // A manager may know of one that was promoted since this node last got the list.
        self.endpoint.add_manager(hint.node_id);
        self.addresses
            .addr_of(hint.node_id)
            .or_else(|| hint.addr.parse().ok())
            .map(|addr| (hint.node_id, addr))
    }

    async fn talk(
        &mut self,
        manager: NodeId,
        mut tx: FrameSender,
        mut rx: FrameReceiver,
        beat: Duration,
        stop: &mut watch::Receiver<bool>,
    ) -> Ended {
        let silence = (beat * SILENT_BEATS_MAX).max(self.time_scale.of(SILENCE_MIN));
        let mut beats = 0u64;
        // Where packets show by themselves that both ends live, messages only show that their actors do.
        let has_packets = self.endpoint.keeps_alive();
        let beat = if has_packets { beat.max(self.time_scale.of(BEAT_WITH_PACKETS)) } else { beat };
        let mut packets = PacketWatch::default();
        let answer_max = beat * SILENT_BEATS_MAX;
        let mut answered = Instant::now();
        let mut next_beat = Instant::now();
        let mut describe = tokio::time::interval_at(Instant::now() + DESCRIBE_EVERY, DESCRIBE_EVERY);
        let mut deadline = Instant::now() + silence;
        // Begins with all that was never acknowledged.
        let mut reports = self.runner.reports();
        // Tasks of a complete set of which the last part has not come yet.
        let mut incomplete: Vec<Arc<Task>> = Vec::new();
        let controller = Arc::clone(&self.controller);
        let mut clearing = Clearing::new(move |removed| {
            let controller = Arc::clone(&controller);
            Box::pin(async move { controller.tidy_networks(&removed).await })
        });
        if self.tells_trust {
            self.trust.mark_changed();
        }
        let reports_engine = supports(&self.endpoint, manager, Feature::NodeConditions);
        self.engine.mark_changed();
        let reports_volumes = supports(&self.endpoint, manager, Feature::Volumes);
        self.volumes.mark_changed();
        let grants_leases = supports(&self.endpoint, manager, Feature::Leases);
        let mut next_renewal = None;
        // Other nodes that the leader does not hear, being asked.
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
                    answered = Instant::now();
                    deadline = answered + silence;
                    match message {
                        Some(Incoming::Routes(routes)) => {
                            if let Some(routing) = &self.routing {
                                routing.update(routes);
                            }
                            Ok(())
                        }
                        Some(Incoming::Message(ToNode::NetworksRemoved(networks))) => {
                            clearing.add(networks);
                            Ok(())
                        }
                        Some(Incoming::Message(ToNode::Renew)) => {
                            // What it has after the renewal: until then an earlier one may be under way.
                            if !std::mem::replace(&mut self.tells_trust, true) {
                                self.trust.mark_unchanged();
                            }
                            let _ = self.updates.send(ClusterUpdate::Renew).await;
                            Ok(())
                        }
                        Some(Incoming::Message(ToNode::Probe { number, node, addr, question, within_ms })) => {
                            let within = Duration::from_millis(within_ms).min(PROBE_MAX);
                            let asked = Asked { number, node, addr, question, within };
                            if probes.len() < PROBES_MAX {
                                probes.push(probe::ask(self.endpoint.clone(), asked));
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
                () = tokio::time::sleep_until(next_beat) => {
                    next_beat = timer_slots::end_of(beat);
                    beats += 1;
                    // To managers that were asked for the leader.
                    self.endpoint.close_unused_for_sessions();
                    send(&mut tx, &FromNode::Beat(beats)).await
                }
                number = lease_request(&self.runner, next_renewal), if grants_leases => {
                    next_renewal = Some(Instant::now() + Lease::RENEW_INTERVAL);
                    send(&mut tx, &FromNode::RenewLease(number)).await
                }
                Ok(()) = self.volumes.changed(), if reports_volumes => {
                    let volumes = self.volumes.borrow_and_update().clone();
                    match volumes {
                        Some(volumes) => send(&mut tx, &FromNode::Volumes(volumes)).await,
                        None => Ok(()),
                    }
                }
                // Sent before task reports, so that replacements are not scheduled here.
                Ok(()) = self.engine.changed(), if reports_engine => {
                    let health = *self.engine.borrow_and_update();
                    match health {
                        Some(health) => send(&mut tx, &FromNode::Engine(health)).await,
                        None => Ok(()),
                    }
                }
                batch = reports.next(REPORTS_MAX) => {
                    let statuses = batch.reports.into_iter();
                    let reports = statuses.map(|(task_id, status)| TaskReport { task_id, status }).collect();
                    send(&mut tx, &FromNode::Reports { number: batch.mark, reports }).await
                }
                Some(answer) = probes.next() => send(&mut tx, &answer).await,
                networks = clearing.cleared() => send(&mut tx, &FromNode::NetworksCleared(networks)).await,
                Ok(()) = self.description.changed() => {
                    let description = self.description.borrow_and_update().clone();
                    send(&mut tx, &FromNode::Described(description)).await
                }
                Ok(()) = self.trust.changed(), if self.tells_trust => {
                    let trust = self.trust.borrow_and_update().clone();
                    match trust {
                        Some(trust) => send(&mut tx, &FromNode::Trust(trust)).await,
                        None => Ok(()),
                    }
                }
                _ = describe.tick() => {
                    let description = self.description.borrow().clone();
                    send(&mut tx, &FromNode::Described(description)).await
                }
                // To look too early costs less than to wake up for this alone.
                () = tokio::time::sleep_until(timer_slots::not_after(deadline)) => {
                    let now = Instant::now();
                    let last_packet = match has_packets && now < answered + answer_max {
                        // To itself a node sends next to no packets.
                        true if manager == self.node_id => Some(now),
                        true => self.endpoint.heard(&mut packets).get(&manager).copied(),
                        false => None,
                    };
                    match last_packet.map(|at| at + silence).filter(|end| *end > now) {
                        Some(end) => deadline = end,
                        None => return Ended::Failed("the manager fell silent".into()),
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
            ToNode::Reply(_) | ToNode::Beat(_) => Ok(()),
            ToNode::Assignments(Assignments::Complete { tasks, .. }) => self.runner.set_complete(tasks).await,
            ToNode::Assignments(Assignments::Incremental { changed, removed, .. }) => {
                self.runner.change(changed, removed).await
            }
            ToNode::Tasks(TaskUpdate { extent, tasks, removed }) => {
                if incomplete.len() + tasks.len() > TASKS_MAX {
                    return Some(Ended::Failed(format!("the manager names more than {TASKS_MAX} tasks")));
                }
                let tasks = match tasks.open() {
                    Ok(tasks) => tasks.into_iter().map(Arc::new),
                    Err(error) => return Some(Ended::Failed(error.to_string())),
                };
                match extent {
                    Extent::Changes => self.runner.change(tasks.collect(), removed).await,
                    Extent::Part => {
                        incomplete.extend(tasks);
                        Ok(())
                    }
                    Extent::LastPart => {
                        incomplete.extend(tasks);
                        if let Some(routing) = &self.routing {
                            routing.adopt(incomplete);
                        }
                        self.runner.set_complete(std::mem::take(incomplete)).await
                    }
                }
            }
            ToNode::NetworksRemoved(_) | ToNode::Probe { .. } | ToNode::Renew => Ok(()),
            ToNode::Cluster { managers, role, removed } => {
                self.addresses.set_managers(&managers);
                let _ = self.updates.send(ClusterUpdate::Member { role, removed }).await;
                Ok(())
            }
            ToNode::LeaseGranted(number) => self.runner.lease_granted(number).await,
            ToNode::Acknowledged(number) => {
                self.runner.ack(number);
                Ok(())
            }
            ToNode::Closed(hint) => return Some(Ended::Elsewhere(self.follow(hint))),
        };
        taken.err().map(|error| Ended::Failed(error.to_string()))
    }
}

async fn lease_request(runner: &TaskRunnerHandle, not_before: Option<Instant>) -> u64 {
    if let Some(at) = not_before {
        tokio::time::sleep_until(at).await;
    }
    runner.lease_request().await
}

/// A message from a manager in a session.
enum Incoming {
    Message(ToNode),
    Routes(Routes),
}

async fn receive(rx: &mut FrameReceiver) -> Option<Incoming> {
    loop {
        let frame = rx.recv().await.ok().flatten()?;
        let message = match frame.kind {
            Kind::ToNode => codec::decode(&frame.body).map(Incoming::Message),
            Kind::Routes => codec::decode(&frame.body).map(Incoming::Routes),
            _ => continue,
        };
        match message {
            Ok(message) => return Some(message),
            Err(error) => {
                tracing::warn!(%error, "malformed frame in a session");
                return None;
            }
        }
    }
}

async fn send(tx: &mut FrameSender, message: &FromNode) -> Result<(), String> {
    let body = codec::encode(message).map_err(|error| error.to_string())?;
    tx.send(Kind::FromNode, body).await.map_err(|error| error.to_string())
}
