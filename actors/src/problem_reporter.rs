//! Runs a node's cheap checks periodically, and sends their problems to every manager. Any manager
//! can therefore show them, and a new leader has them at once.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use shoal_agent::problems::{self, CHECK_INTERVAL, HostInspections, ProblemReport};
use shoal_net::Peer;
use shoal_wire::{Kind, Report};
use tokio::time::{sleep, timeout};

use crate::doctor::{InspectHost, MemberDoctor};
use crate::metrics::Metrics;

/// Timeout for inspecting the host, and for sending a report. There is no retry, because the next
/// report replaces this one.
const STEP_TIMEOUT: Duration = Duration::from_secs(4);

pub(crate) struct ProblemReporter {
    pub(crate) doctor: Arc<MemberDoctor>,
    /// `None` if the node does not run on a real host.
    pub(crate) inspect_host: Option<InspectHost>,
    pub(crate) node_metrics: Arc<Metrics>,
}

impl ProblemReporter {
    /// Runs until it is cancelled.
    pub(crate) async fn run(self) {
        let mut inspections = HostInspections::default();

        loop {
            // The first pause lets the components start, so that their absence is not a problem.
            sleep(CHECK_INTERVAL).await;

            if let Some(inspector) = &self.inspect_host {
                let inspected = timeout(STEP_TIMEOUT, inspector.status()).await;
                inspections.record(inspected.ok().and_then(Result::ok));
            }

            let now = (self.doctor.clock)();
            let mut found = inspections.problems(now);
            found.extend(problems::check(None, Some(&self.doctor.status()), now));

            let report = ProblemReport::new(found);
            self.node_metrics.take_problems(self.doctor.node, report.clone(), now);
            self.send(&report).await;
        }
    }

    async fn send(&self, report: &ProblemReport) {
        let managers = self.doctor.addresses.other_managers(self.doctor.node);
        join_all(managers.into_iter().map(|manager| self.send_to(manager, report))).await;
    }

    async fn send_to(&self, manager: Peer, report: &ProblemReport) {
        let endpoint = &self.doctor.endpoint;
        if let Err(error) = endpoint.call(&manager, Kind::Problems, &Report(report), STEP_TIMEOUT).await {
            tracing::debug!(%error, manager = ?manager.node_id, "failed to send problems to manager");
        }
    }
}
