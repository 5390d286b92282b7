//! Performs the probes and writes that [`CheckRunner`] schedules.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use parking_lot::{Mutex, MutexGuard};
use shoal_agent::feed::{CheckAction, CheckRunner};
use shoal_agent::task::Controller;
use shoal_model::{BoxFuture, TaskId};
use shoal_net::Namespace;
use shoal_state::auth::Credential;
use shoal_state::catalog::{Check, CheckStatus, Health};
use shoal_state::discovery::{Operation, Request, RequestError, Response, Source};
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::discovery::ClientKey;
use crate::mesh::Mesh;

/// Runs an HTTP or TCP check once, within the check's timeout. The addresses are those of the
/// target's name in the check's overlay network. If there are none, the host resolves the name. The
/// namespace is the one in which that network can be reached.
pub type ProbeCheck =
    Arc<dyn Fn(Arc<Check>, Vec<IpAddr>, Option<Namespace>) -> BoxFuture<'static, CheckStatus> + Send + Sync>;

/// The checks that this node runs.
pub(crate) struct Checks {
    runner: Mutex<CheckRunner>,
    /// The client whose update of each check a manager has last accepted. While no manager can
    /// authorize requests, only this client restarts the TTL.
    updaters: Mutex<BTreeMap<String, ClientKey>>,
    /// The task of each check that has one, by the ID of the check.
    tasks: Mutex<BTreeMap<String, TaskId>>,
    controller: Option<Arc<dyn Controller>>,
    changed: Notify,
    started_at: Instant,
    probe: Option<ProbeCheck>,
    mesh: Option<Arc<dyn Mesh>>,
}

impl Checks {
    pub(crate) fn new(
        probe: Option<ProbeCheck>,
        mesh: Option<Arc<dyn Mesh>>,
        controller: Option<Arc<dyn Controller>>,
    ) -> Arc<Self> {
        let (runner, updaters, tasks, changed) = Default::default();
        Arc::new(Self {
            runner,
            updaters,
            tasks,
            controller,
            changed,
            started_at: Instant::now(),
            probe,
            mesh,
        })
    }

    /// Locks the runner, and updates its record of pauses.
    fn runner(&self) -> MutexGuard<'_, CheckRunner> {
        let mut runner = self.runner.lock();
        let paused = self.controller.as_ref().map(|it| it.paused_times()).unwrap_or_default();
        let tasks = self.tasks.lock();

        runner.record_pauses(|check| {
            tasks.get(&check.spec.id).and_then(|task| paused.get(task)).copied().unwrap_or_default()
        });
        runner
    }

    pub(super) fn set<'a>(
        &self,
        checks: impl Iterator<Item = &'a Arc<Check>>,
        task_of: impl Fn(&Check) -> Option<TaskId>,
    ) {
        let checks: Vec<_> = checks.collect();
        let ids: BTreeSet<_> = checks.iter().map(|check| &check.spec.id).collect();
        self.updaters.lock().retain(|id, _| ids.contains(id));
        *self.tasks.lock() =
            checks.iter().filter_map(|it| Some((it.spec.id.clone(), task_of(it)?))).collect();

        self.runner().set_checks(checks.into_iter(), self.started_at.elapsed());
        self.changed.notify_one();
    }

    /// Restarts the TTL of a check, given the result of a client's update.
    pub(crate) fn refresh(
        &self,
        id: &str,
        client: ClientKey,
        status: CheckStatus,
        result: &Result<Response, RequestError>,
    ) {
        let status = match result {
            Ok(_) => {
                self.updaters.lock().insert(id.to_owned(), client);
                Some(status)
            }
            Err(_) if self.updaters.lock().get(id) != Some(&client) => return,
            Err(RequestError::Unavailable(_)) => None,
            Err(RequestError::Denied(_)) => {
                self.updaters.lock().remove(id);
                return;
            }
            Err(_) => return,
        };
        self.runner().refresh(id, status, self.started_at.elapsed());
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
                let mut runner = self.runner();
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
                self.runner().probed(&id, status, self.started_at.elapsed());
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
        let overlay = check.network.and_then(|_| self.mesh.as_ref()?.namespace().borrow().clone());
        probe(check, addresses, overlay).await
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use shoal_state::auth::Denied;
    use shoal_state::catalog::{CheckKind, CheckSpec};
    use shoal_state::discovery::Body;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_the_last_accepted_client_restarts_a_ttl_without_a_manager() {
        let (checks, ttl) = (Checks::new(None, None, None), Duration::from_secs(30));
        let spec = CheckSpec { id: "a".into(), kind: CheckKind::Ttl(ttl), ..CheckSpec::default() };
        checks.set([Arc::new(Check { spec, ..Check::default() })].iter(), |_| None);
        let (last_contact, datacenter, body) = (Duration::ZERO, String::new(), Arc::new(Body::None));
        let accepted = Ok(Response { index: 1, has_leader: true, last_contact, datacenter, body });
        let unavailable = Err(RequestError::Unavailable(String::new()));
        let denied = Err(RequestError::Denied(Denied::InvalidToken));
        let owner = ClientKey::Token([1; 32]);
        for (client, result, restarts) in [
            (owner, &accepted, true),
            (ClientKey::Anonymous(None), &unavailable, false),
            (ClientKey::Token([2; 32]), &denied, false),
            (owner, &unavailable, true),
            (owner, &denied, false),
            (owner, &unavailable, false),
        ] {
            tokio::time::advance(Duration::from_secs(1)).await;
            let before = checks.runner.lock().next_poll_at();
            checks.refresh("a", client, CheckStatus::default(), result);
            assert_eq!(checks.runner.lock().next_poll_at() != before, restarts, "{client:?}: {result:?}");
        }
    }
}
