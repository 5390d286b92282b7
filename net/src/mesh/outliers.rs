//! Applies the [`OutlierDetector`] to this node's traffic, and runs its probes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use parking_lot::{Mutex, RwLock};
use shoal_agent::mesh::{Route, RouteOwner};
use shoal_agent::traffic::{Examination, Outlier, OutlierDetector};
use shoal_model::TaskId;
use tokio::sync::Notify;
use tokio::time::Instant;

use super::Shared;
use super::ingress::{HttpProbe, probe};

/// Maximum number of other tasks that are probed to find a substitute.
const PEERS_MAX: usize = 3;

/// The health of each port in a service's containers that has had clients.
#[derive(Debug, Default)]
pub(super) struct Outliers(RwLock<BTreeMap<(RouteOwner, u16), Arc<PortHealth>>>);

#[derive(Debug)]
pub(super) struct PortHealth {
    created_at: Instant,
    state: Mutex<PortState>,
}

#[derive(Debug, Default)]
struct PortState {
    detector: OutlierDetector,
    /// `None` unless the port is known to serve HTTP. Other ports are only connected to.
    http: Option<HttpProbe>,
    /// Ends the requests that wait for each task.
    hangs: BTreeMap<TaskId, Arc<Notify>>,
}

/// Records what one client gets from a task.
#[derive(Debug, Clone)]
pub(super) struct TaskHealth {
    port: Arc<PortHealth>,
    task: TaskId,
}

impl Outliers {
    pub(super) fn port(&self, owner: RouteOwner, port: u16) -> Arc<PortHealth> {
        if let Some(health) = self.0.read().get(&(owner, port)) {
            return Arc::clone(health);
        }

        let create = || Arc::new(PortHealth { created_at: Instant::now(), state: Mutex::default() });
        Arc::clone(self.0.write().entry((owner, port)).or_insert_with(create))
    }

    pub(super) fn report(&self) -> Vec<Outlier> {
        let mut outliers = Vec::new();
        for ((_, port), health) in &*self.0.read() {
            outliers.extend(health.state.lock().detector.outliers(*port));
        }
        outliers
    }
}

impl PortHealth {
    fn now(&self) -> Duration {
        self.created_at.elapsed()
    }

    pub(super) fn ejected(&self) -> Vec<TaskId> {
        self.state.lock().detector.ejected().to_vec()
    }

    pub(super) fn task(self: &Arc<Self>, task: TaskId) -> TaskHealth {
        TaskHealth { port: Arc::clone(self), task }
    }
}

impl TaskHealth {
    /// Returns the ejected tasks of the same port.
    pub(super) fn ejected(&self) -> Vec<TaskId> {
        self.port.ejected()
    }

    /// Records an accepted connection, which is a success unless the port serves HTTP.
    pub(super) fn record_connection(&self) {
        let mut state = self.port.state.lock();
        if state.http.is_none() {
            state.detector.record_success(self.task);
        }
    }

    /// Records a request. `http` is `None` if only the client claims that the port serves its protocol.
    pub(super) fn record_request(&self, http: Option<&HttpProbe>) {
        let mut state = self.port.state.lock();
        state.detector.record_request(self.task, self.port.now());

        if state.http.is_none() {
            state.http = http.cloned();
        }
    }

    /// Records the head of an HTTP response. Only a request that has worked may change the probe, so no
    /// client can make it fail.
    pub(super) fn record_response(&self, is_server_error: bool, http: Option<HttpProbe>) {
        let mut state = self.port.state.lock();
        let known = state.http.get_or_insert_default();
        if let Some(http) = http.filter(|_| !is_server_error) {
            *known = http;
        }

        if is_server_error {
            state.detector.record_failure(self.task, self.port.now());
        } else {
            state.detector.record_success(self.task);
        }
    }

    pub(super) fn record_failure(&self) {
        self.port.state.lock().detector.record_failure(self.task, self.port.now());
    }

    /// Resolves when the task has hung for so long that its requests should be ended.
    pub(super) async fn hung(&self) {
        let hang = Arc::clone(self.port.state.lock().hangs.entry(self.task).or_default());
        hang.notified().await;
    }
}

/// Returns the examinations that are due, which the caller must run. Also forgets the tasks that have
/// left the routes.
pub(super) fn due_examinations(shared: &Arc<Shared>) -> Vec<impl Future<Output = ()> + Send + use<>> {
    let mut due = Vec::new();
    let table = shared.table();

    shared.outliers.0.write().retain(|(owner, port), health| {
        let Some(route) = table.route(*owner) else { return false };
        let exists = |task| route.backends.get(task).is_some();

        let mut state = health.state.lock();
        state.detector.prune(health.now(), exists);
        state.hangs.retain(|task, _| exists(*task));

        let is_http = state.http.is_some();
        for task in state.detector.start_examinations(is_http, health.now()) {
            due.push(examine(Arc::clone(shared), Arc::clone(route), *port, health.task(task)));
        }
        true
    });
    due
}

async fn examine(shared: Arc<Shared>, route: Arc<Route>, port: u16, suspect: TaskHealth) {
    let TaskHealth { port: health, task } = suspect;
    let http = health.state.lock().http.clone();
    let probe = |task| probe(&shared, &route, task, port, http.as_ref());

    let result = match probe(task).await {
        Ok(()) => Examination::Passed,
        Err(failure) => {
            let peers = peers(&route, &health, task);
            // Some servers, such as MySQL, block a host whose connections never log in.
            let has_substitute = if http.is_some() {
                join_all(peers.into_iter().map(probe)).await.iter().any(Result::is_ok)
            } else {
                peers.iter().any(|peer| !health.state.lock().detector.has_failed(*peer))
            };

            // The update's own checks judge its tasks, and need the failures of their clients.
            let keeps_traffic = route.options.is_updating && !health.ejected().contains(&task);
            if keeps_traffic && has_substitute && shared.flows.is_new(task) {
                Examination::Passed
            } else {
                Examination::Failed { failure, has_substitute: has_substitute && !keeps_traffic }
            }
        }
    };

    let mut state = health.state.lock();
    let Some(consequences) = state.detector.conclude(task, result, health.now()) else { return };
    if consequences.ends_requests
        && let Some(hang) = state.hangs.get(&task)
    {
        hang.notify_waiters();
    }
    drop(state);

    if consequences.vacates {
        shared.vacate(vec![task]);
    }
}

/// Returns the other tasks that are most likely to work.
fn peers(route: &Route, health: &PortHealth, suspect: TaskId) -> Vec<TaskId> {
    let state = health.state.lock();
    let mut peers = Vec::from_iter(route.backends.iter().map(|it| it.task).filter(|task| *task != suspect));

    peers.sort_by_key(|peer| state.detector.has_failed(*peer));
    peers.truncate(PEERS_MAX);
    peers
}
