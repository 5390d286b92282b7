//! A host's simulated routing mesh. It selects backends like the real mesh but only counts
//! connections instead of carrying data. The counts show which tasks receive traffic and whether a
//! task is stopped while it still has open connections.

use parking_lot::{Mutex, MutexGuard};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use shoal_actors::mesh::{Mesh, MeshFactory};
use shoal_agent::mesh::{IngressConfig, Load, Options, Route, RouteOwner, Routes, SelectionCause, choose};
use shoal_model::time_scale::TimeScale;
use shoal_model::{AttachmentId, BoxFuture, NodeId, Task, TaskId, TaskNetwork};
use shoal_net::mesh::MeshStats;
use shoal_net::{FrameReceiver, FrameSender};
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::engine::containers::Engine;

/// Minimum and maximum interval between client connections.
const REQUEST_INTERVAL: (Duration, Duration) = (Duration::from_millis(200), Duration::from_millis(1_800));
/// Minimum and maximum duration of a connection.
const CONNECTION_DURATION: (Duration, Duration) = (Duration::from_millis(50), Duration::from_millis(4_000));

#[derive(Default)]
struct MeshState {
    node: NodeId,
    routes: BTreeMap<RouteOwner, Arc<Route>>,
    ingress: IngressConfig,
    options: BTreeMap<TaskId, Options>,
    open: BTreeMap<TaskId, u32>,
    draining: BTreeMap<TaskId, Instant>,
    /// The tasks and standalone containers whose host networking is set up.
    attached: BTreeSet<TaskId>,
    broken: Vec<String>,
    stopped: bool,
}

/// The simulated mesh of one node process. Restarting the node creates a new mesh.
#[derive(Clone, Default)]
pub struct SimMesh {
    inner: Arc<Mutex<MeshState>>,
    fewer: Arc<Notify>,
}

impl SimMesh {
    fn lock(&self) -> MutexGuard<'_, MeshState> {
        self.inner.lock()
    }

    #[must_use]
    pub fn node(&self) -> NodeId {
        self.lock().node
    }

    /// Returns whether the mesh accepts connections. The mesh stops when the node leaves the
    /// cluster, although the process keeps running.
    fn is_up(&self) -> bool {
        !self.lock().stopped
    }

    #[must_use]
    pub fn routes(&self) -> Vec<Arc<Route>> {
        self.lock().routes.values().cloned().collect()
    }

    #[must_use]
    pub fn ingress(&self) -> IngressConfig {
        self.lock().ingress.clone()
    }

    /// Returns the violations found since the last call.
    #[must_use]
    pub fn take_violations(&self) -> Vec<String> {
        std::mem::take(&mut self.lock().broken)
    }

    /// Opens a connection to a task. Returns false if the task is draining.
    fn enter(&self, task: TaskId) -> bool {
        let mut inner = self.lock();
        if inner.draining.contains_key(&task) {
            return false;
        }
        *inner.open.entry(task).or_default() += 1;
        true
    }

    fn leave(&self, task: TaskId) {
        let mut inner = self.lock();
        if let Some(open) = inner.open.get_mut(&task) {
            *open -= 1;
            if *open == 0 {
                inner.open.remove(&task);
            }
        }
        drop(inner);
        self.fewer.notify_waiters();
    }

    /// Called when the engine may remove the bridges of a standalone container. Records a violation
    /// if the overlay still expects them.
    pub fn releases_bridges(&self, id: AttachmentId) {
        let mut inner = self.lock();
        if inner.attached.contains(&id.as_task()) {
            inner.broken.push(format!("the bridges of attachment {id} were released before it was detached"));
        }
    }

    /// Called when the engine stops a task. Records a violation if the task was not drained, or if
    /// the task still has open connections and its drain timeout has not yet expired.
    pub fn stops(&self, task: TaskId) {
        let mut inner = self.lock();
        let open = inner.open.get(&task).copied().unwrap_or_default();
        let most = inner.options.get(&task).copied().unwrap_or_default().drain;
        let since = inner.draining.get(&task).copied();
        let reason = match since {
            None => Some("its connections were not drained".to_owned()),
            Some(since) if open > 0 && since.elapsed() < most => Some(format!("it has {open} connections")),
            Some(_) => None,
        };
        let node = inner.node;
        inner.broken.extend(
            reason.map(|reason| format!("task {task} on node {node} is being stopped, but {reason}")),
        );
    }
}

impl Mesh for SimMesh {
    fn set_routes(&self, routes: Routes) {
        let mut inner = self.lock();
        let changes = routes.apply_to(&mut inner.routes).into_iter();
        for change in changes.filter(|change| !change.is_hostname_route()) {
            let options: Vec<_> = change.options_on(inner.node).collect();
            inner.options.extend(options);
        }
    }

    fn set_ingress(&self, config: &IngressConfig) {
        self.lock().ingress = config.clone();
    }

    fn attach<'a>(&'a self, task: TaskId, _: &'a [TaskNetwork]) -> BoxFuture<'a, Result<(), String>> {
        self.lock().attached.insert(task);
        Box::pin(std::future::ready(Ok(())))
    }

    fn detach(&self, task: TaskId) {
        self.lock().attached.remove(&task);
    }

    fn drain<'a>(&'a self, task: &'a Task) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            let most = {
                let mut inner = self.lock();
                inner.draining.entry(task.id).or_insert_with(Instant::now);
                inner.options.get(&task.id).copied().unwrap_or_default().drain
            };
            let idle = async {
                loop {
                    let fewer = self.fewer.notified();
                    if !self.lock().open.contains_key(&task.id) {
                        return;
                    }
                    fewer.await;
                }
            };
            let _ = tokio::time::timeout(most, idle).await;
        })
    }

    fn serve(
        &self,
        _: NodeId,
        _: std::net::SocketAddr,
        _: FrameSender,
        _: FrameReceiver,
    ) -> BoxFuture<'static, ()> {
        Box::pin(std::future::ready(()))
    }

    fn stats(&self) -> MeshStats {
        MeshStats::default()
    }

    fn stop(&self) {
        self.lock().stopped = true;
    }
}

/// Holds a host's mesh while its node is up.
#[derive(Clone, Default)]
pub struct Slot(Arc<Mutex<Option<SimMesh>>>);

impl Slot {
    /// Returns the mesh, or `None` while the node is down.
    #[must_use]
    pub fn get(&self) -> Option<SimMesh> {
        self.0.lock().clone()
    }

    /// Drops the mesh and its connections when the node goes down.
    pub fn clear(&self) {
        *self.0.lock() = None;
    }

    #[must_use]
    pub fn factory(&self) -> MeshFactory {
        let slot = self.clone();
        Arc::new(move |node| {
            let mesh = SimMesh::default();
            mesh.lock().node = node.node_id;
            *slot.0.lock() = Some(mesh.clone());
            Ok(Arc::new(mesh) as Arc<dyn Mesh>)
        })
    }
}

/// A host through which clients can connect to services.
#[derive(Clone)]
pub struct Ingress {
    pub mesh: Slot,
    pub engine: Engine,
}

/// Clients that connect to any service through any host.
pub struct Clients {
    ingresses: Vec<Ingress>,
    rng: ChaCha8Rng,
    time_scale: TimeScale,
    /// Counts of successful connections and of connections that no task accepted.
    pub tally: [u64; 2],
}

impl Clients {
    #[must_use]
    pub fn new(ingresses: Vec<Ingress>, seed: u64, time_scale: TimeScale) -> Self {
        Self { ingresses, rng: ChaCha8Rng::seed_from_u64(seed), time_scale, tally: [0; 2] }
    }

    /// Samples the delay before the next connection.
    pub fn pause(&mut self) -> Duration {
        let pause = self.rng.random_range(REQUEST_INTERVAL.0..REQUEST_INTERVAL.1);
        self.time_scale.of(pause)
    }

    /// Opens one connection to a random service. Returns any violations.
    pub fn ask(&mut self) -> Vec<String> {
        let at = self.rng.random_range(0..self.ingresses.len());
        let (turn, duration) = (
            self.rng.random_range(0..1_000),
            self.rng.random_range(CONNECTION_DURATION.0..CONNECTION_DURATION.1),
        );
        let Some(mesh) = self.ingresses[at].mesh.get().filter(SimMesh::is_up) else { return Vec::new() };
        let routes = mesh.routes();
        if routes.is_empty() {
            return Vec::new();
        }
        let route = &routes[turn % routes.len()];
        let mut tried = BTreeSet::new();
        loop {
            let load = |backend: &shoal_agent::mesh::Backend| Load {
                open: mesh.lock().open.get(&backend.task).copied().unwrap_or_default(),
                failed: false,
                tried: tried.contains(&backend.task),
            };
            let Some(backend) = choose(route, load, mesh.node(), SelectionCause::New(turn)) else {
                self.tally[1] += 1;
                return Vec::new();
            };
            tried.insert(backend.task);
            let there = self.ingresses.iter().find_map(|ingress| {
                let mesh = ingress.mesh.get().filter(|mesh| mesh.node() == backend.node && mesh.is_up())?;
                Some((mesh, &ingress.engine))
            });
            let Some((there, engine)) = there else { continue };
            if !engine.is_serving(backend.task) || !there.enter(backend.task) {
                if engine.is_unready(backend.task) {
                    return vec![format!("task {} received traffic before it started", backend.task)];
                }
                continue;
            }
            if engine.is_unready(backend.task) {
                return vec![format!("task {} received traffic before it was healthy", backend.task)];
            }
            self.tally[0] += 1;
            let task = backend.task;
            tokio::spawn(async move {
                tokio::time::sleep(duration).await;
                there.leave(task);
            });
            return Vec::new();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TASK: TaskId = TaskId::from_u128(7);

    #[tokio::test]
    async fn bridges_that_are_released_before_the_detach_are_reported() {
        let (mesh, id) = (SimMesh::default(), AttachmentId::from_u128(7));
        mesh.attach(id.as_task(), &[]).await.unwrap();
        mesh.releases_bridges(id);
        assert_eq!(mesh.take_violations().len(), 1);
        mesh.detach(id.as_task());
        mesh.releases_bridges(id);
        assert!(mesh.take_violations().is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn task_that_stops_before_it_is_drained_is_reported() {
        let mesh = SimMesh::default();
        assert!(mesh.enter(TASK));
        mesh.stops(TASK);
        assert!(mesh.take_violations()[0].contains("its connections were not drained"));
        mesh.lock().draining.insert(TASK, Instant::now());
        mesh.stops(TASK);
        assert!(mesh.take_violations()[0].contains("it has 1 connections"));
        assert!(!mesh.enter(TASK), "a draining task should reject new connections");
        mesh.leave(TASK);
        mesh.stops(TASK);
        assert!(mesh.take_violations().is_empty());
    }
}
