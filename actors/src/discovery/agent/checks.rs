//! Performs the probes and writes that [`CheckRunner`] schedules.

use std::net::IpAddr;
use std::sync::Arc;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use parking_lot::Mutex;
use shoal_core::auth::Credential;
use shoal_core::catalog::{Check, CheckStatus, Health};
use shoal_core::discovery::{Operation, Request, RequestError, Response, Source};
use shoal_core::feed::{CheckAction, CheckRunner};
use shoal_core::task::BoxFuture;
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::mesh::Mesh;

/// Runs an HTTP or TCP check once, within the check's timeout. The addresses are those of the
/// target's name in the check's overlay network. If there are none, the host resolves the name.
pub type ProbeCheck = Arc<dyn Fn(Arc<Check>, Vec<IpAddr>) -> BoxFuture<'static, CheckStatus> + Send + Sync>;

/// The checks that this node runs.
pub(crate) struct Checks {
    runner: Mutex<CheckRunner>,
    changed: Notify,
    started_at: Instant,
    probe: Option<ProbeCheck>,
    mesh: Option<Arc<dyn Mesh>>,
}

impl Checks {
    pub(crate) fn new(probe: Option<ProbeCheck>, mesh: Option<Arc<dyn Mesh>>) -> Arc<Self> {
        let (runner, changed) = Default::default();
        Arc::new(Self { runner, changed, started_at: Instant::now(), probe, mesh })
    }

    pub(super) fn set<'a>(&self, checks: impl Iterator<Item = &'a Arc<Check>>) {
        self.runner.lock().set_checks(checks, self.started_at.elapsed());
        self.changed.notify_one();
    }

    /// Restarts the TTL of a check, given the result of a client's update.
    pub(crate) fn refresh(&self, id: &str, status: CheckStatus, result: &Result<Response, RequestError>) {
        let status = match result {
            Ok(_) => Some(status),
            Err(RequestError::Unavailable(_)) => None,
            Err(_) => return,
        };
        self.runner.lock().refresh(id, status, self.started_at.elapsed());
        self.changed.notify_one();
    }

    /// Runs the checks until it is cancelled. `send` passes a request to a manager.
    pub(crate) async fn run(
        self: Arc<Self>,
        send: impl Fn(Request) -> BoxFuture<'static, Result<Response, RequestError>>,
    ) {
        let mut running = FuturesUnordered::new();
        loop {
            let (actions, next) = {
                let mut runner = self.runner.lock();
                (runner.poll(self.started_at.elapsed()), runner.next_poll_at())
            };
            running.extend(actions.into_iter().map(|action| self.perform(action, &send)));
            let next = next.and_then(|at| self.started_at.checked_add(at));
            tokio::select! {
                biased;
                Some(()) = running.next() => {}
                () = self.changed.notified() => {}
                () = tokio::time::sleep_until(next.unwrap_or(self.started_at)), if next.is_some() => {}
            }
        }
    }

    async fn perform(
        &self,
        action: CheckAction,
        send: &impl Fn(Request) -> BoxFuture<'static, Result<Response, RequestError>>,
    ) {
        match action {
            CheckAction::Probe(id, check) => {
                let status = self.probe(check).await;
                self.runner.lock().probed(&id, status, self.started_at.elapsed());
            }
            CheckAction::Write(id, mutation) => {
                let (credential, operation) = (Credential::Node, Operation::Write(*mutation));
                let result =
                    send(Request { credential, source: Source::Host, datacenter: None, operation }).await;
                if let Err(error) = &result {
                    tracing::debug!(%error, "failed to write the result of a check");
                }
                self.runner.lock().written(&id, result.is_ok(), self.started_at.elapsed());
            }
        }
    }

    async fn probe(&self, check: Arc<Check>) -> CheckStatus {
        let Some(probe) = &self.probe else {
            return CheckStatus { health: Health::Critical, output: "this node cannot run probes".into() };
        };
        let addresses = match (&self.mesh, check.network, check.target_host()) {
            (Some(mesh), Some(network), Some(host)) => mesh.lookup(network, host),
            _ => Vec::new(),
        };
        probe(check, addresses).await
    }
}
