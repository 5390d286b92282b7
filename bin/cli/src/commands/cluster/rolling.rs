//! Changes one host at a time, and continues only while the cluster is healthy.

use std::time::Duration;

use shoal_api_types::{Node, Service};
use tokio::time::sleep;

use super::plan::{self, Checked, Degraded};
use super::session::{Session, resumable, wait_for};
use crate::client::Client;
use crate::error::{CliError, Outcome};
use crate::objects::get_list;
use crate::output::counted;

/// Time after which a healthy cluster is checked again, to notice a daemon that fails soon after
/// its start.
const SETTLE: Duration = Duration::from_secs(3);

/// An upgrade or a reboot of several hosts.
pub(super) struct Rolling<'a> {
    client: &'a Client,
    /// The name of the operation in messages.
    operation: &'static str,
    /// The limit for each wait.
    timeout: Duration,
    /// The services that were degraded before the first change.
    floors: Degraded,
}

impl<'a> Rolling<'a> {
    pub(super) fn new(client: &'a Client, operation: &'static str, timeout: Duration) -> Self {
        Self { client, operation, timeout, floors: Degraded::new() }
    }

    /// Returns the nodes, if all of them are ready.
    pub(super) async fn ready_nodes(&self) -> Outcome<Vec<Node>> {
        let nodes: Vec<Node> = get_list(self.client, "/nodes").await?;
        plan::check_cluster(&nodes).map_err(|problem| {
            self.rejected(&format!("{problem}; run `shoal doctor`, and repair or remove the node"))
        })?;
        Ok(nodes)
    }

    /// Records the services that lack tasks. An earlier attempt can be the cause, and repeating the
    /// command must not spread its damage.
    pub(super) async fn record_degraded(&mut self, is_allowed: bool) -> Outcome {
        self.floors = self.degraded().await?;
        for (name, running) in &self.floors {
            print_status!("Warning: service {name} has only {running} of its tasks running.");
        }

        if is_allowed || self.floors.is_empty() {
            return Ok(());
        }
        Err(self.rejected("not all tasks are running; repair these services, or pass --allow-degraded"))
    }

    pub(super) fn rejected(&self, problem: &str) -> CliError {
        CliError::Failed(format!("failed to start the {}: {problem}", self.operation))
    }

    /// Changes the hosts in their order, and stops at the first problem.
    pub(super) async fn for_each<T>(
        &self,
        hosts: &[(&Session, &T)],
        change: impl AsyncFn(&Session, &T) -> Outcome,
    ) -> Outcome {
        let (operation, total) = (self.operation, counted(hosts.len(), "node"));
        for (done, &(session, plan)) in hosts.iter().enumerate() {
            let stopped = |error: CliError| {
                resumable(format!("{error}\nThe {operation} stopped after {done} of {total}."))
            };

            // The cluster can have changed since the last check, for example during the confirmation.
            self.await_health(session).await.map_err(stopped)?;
            Box::pin(change(session, plan)).await.map_err(stopped)?;
        }
        Ok(())
    }

    /// Waits until the cluster can do without a host.
    pub(super) async fn await_health(&self, session: &Session) -> Outcome {
        let healthy = wait_for(self.timeout, async || self.check().await).await;
        healthy.map_err(|reason| session.failed(format!("start the {}", self.operation), &reason))
    }

    /// Waits until a host's daemon runs `version`, and the cluster is as healthy as before.
    pub(super) async fn await_return(&self, session: &Session, version: &str) -> Outcome {
        for delay in [Duration::ZERO, SETTLE] {
            sleep(delay).await;
            let healthy = wait_for(self.timeout, async || self.check_returned(session, version).await).await;
            healthy.map_err(|reason| session.failed("return to a healthy cluster", &reason))?;
        }
        Ok(())
    }

    async fn check_returned(&self, session: &Session, version: &str) -> Checked<()> {
        // The managers alone are no proof, because a node stays ready during a short restart.
        plan::check_restarted(&session.health().await?, version)?;
        self.check().await
    }

    async fn check(&self) -> Checked<()> {
        self.check_nodes().await?;
        let services = self.degraded().await.map_err(|error| error.to_string())?;
        plan::check_services(&services, &self.floors)
    }

    /// Waits for a host that an interrupted command has left behind.
    pub(super) async fn await_recovery(&self, allow_degraded: bool) -> Outcome {
        let check = async || if allow_degraded { self.check_nodes().await } else { self.check().await };
        wait_for(self.timeout, check).await.map_err(|reason| self.rejected(&reason))
    }

    async fn check_nodes(&self) -> Checked<()> {
        let nodes: Vec<Node> = get_list(self.client, "/nodes").await.map_err(|error| error.to_string())?;
        plan::check_cluster(&nodes)
    }

    async fn degraded(&self) -> Outcome<Degraded> {
        let services: Vec<Service> = get_list(self.client, "/services?status=true").await?;
        Ok(plan::degraded(&services))
    }
}
