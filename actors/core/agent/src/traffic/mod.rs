//! What visitors get from the HTTP routes, as the nodes observe it.
//!
//! An ingress node keeps a [`RouteLog`] for each route, and every node checks that its tasks listen
//! on their published ports and those of their routes. Each report covers the recent past, so a manager needs no history.
//! The paths of requests and the connections of tasks are only sent in response to a [`TrafficQuery`].

mod flows;
mod log;
mod outliers;
mod paths;
mod ports;
mod responses;

use serde::{Deserialize, Serialize};
use shoal_model::fields::InfoSince;
use shoal_model::{ServiceId, TaskId};

pub use self::flows::{
    Destination, FlowCounts, PATH_SERVICES_MAX, SERVICE_PATHS_MAX, TaskFlows, TrafficQuery, TrafficReport,
};
pub use self::log::{Outcome, RepeatableRequest, RouteLog};
pub use self::outliers::{Consequences, Examination, Outlier, OutlierDetector, ProbeFailure};
pub use self::paths::{PATH_PERIOD, PathCounts, PathLabel, PathLog, top_paths};
pub use self::ports::{ClosedPort, PortCheck, PortWatch};
pub(crate) use self::ports::{is_loopback, is_resolver};
pub use self::responses::{ClientGroup, Counts, Repeats, Responses};
use crate::overlay::NodePath;

/// Maximum number of routes, of their tasks, and of the other items in a report.
const ITEMS_MAX: usize = 1_000;
/// Number of published TCP ports of a service that nodes check, starting with the first.
pub const PUBLISHED_CHECKS_MAX: usize = 16;

/// The recent responses of one route on one ingress node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RouteResponses {
    /// The service that declares the route.
    pub service: ServiceId,
    pub name: String,
    /// What the clients got, after any retries.
    pub all: Responses,
    /// What each task returned, including tasks that have stopped since.
    pub tasks: Vec<(TaskId, Responses)>,
}

/// A node's observations of the routes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RouteReport {
    /// Empty unless the node serves the ingress.
    pub responses: Vec<RouteResponses>,
    pub ports: Vec<PortCheck>,
    /// The tasks, on any node, that fail the traffic that enters through this node.
    #[serde(with = "InfoSince::<5>")]
    pub outliers: Vec<Outlier>,
    /// The nodes that do not respond to this one.
    #[serde(with = "InfoSince::<5>")]
    pub blocked_paths: Vec<NodePath>,
}

impl RouteReport {
    /// Cuts all lists to their limits, and sorts them for the lookups. Routes with recent failures
    /// are cut last.
    #[must_use]
    pub fn bounded(mut self) -> Self {
        self.responses.sort_by_key(|route| route.all.failure_ages.is_empty());
        self.responses.truncate(ITEMS_MAX);

        // Each route gets an equal share, and unused shares go to the larger routes.
        self.responses.sort_by_key(|route| route.tasks.len());
        let (routes, mut tasks_left) = (self.responses.len(), ITEMS_MAX);
        for (done, route) in self.responses.iter_mut().enumerate() {
            route.tasks.sort_by_key(|(_, it)| it.success_age.into_iter().chain(it.error_age).min());
            route.tasks.truncate(tasks_left / (routes - done));
            tasks_left -= route.tasks.len();

            route.all.bound();
            route.tasks.iter_mut().for_each(|(_, responses)| responses.bound());
        }
        self.responses.sort_by(|a, b| (a.service, &a.name).cmp(&(b.service, &b.name)));

        self.ports.truncate(ITEMS_MAX);
        self.ports.iter_mut().filter_map(|check| check.closed.as_mut()).for_each(ClosedPort::bound);
        self.ports.sort_by_key(|check| (check.task, check.port));

        self.outliers.sort_by_key(|outlier| outlier.is_ejected);
        self.outliers.truncate(ITEMS_MAX);
        self.blocked_paths.truncate(ITEMS_MAX);
        self
    }

    /// Returns a route's responses from a [bounded](Self::bounded) report.
    #[must_use]
    pub fn route(&self, service: ServiceId, name: &str) -> Option<&RouteResponses> {
        let found =
            self.responses.binary_search_by(|it| (it.service, it.name.as_str()).cmp(&(service, name)));
        self.responses.get(found.ok()?)
    }

    /// Returns the check of a task's port from a [bounded](Self::bounded) report.
    #[must_use]
    pub fn port(&self, task: TaskId, port: u16) -> Option<&PortCheck> {
        let found = self.ports.binary_search_by_key(&(task, port), |check| (check.task, check.port));
        self.ports.get(found.ok()?)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn route_with_many_tasks_leaves_room_for_the_others() {
        let route = |number, tasks| RouteResponses {
            service: ServiceId::from_u128(number),
            name: "web".into(),
            all: Responses::default(),
            tasks: vec![(TaskId::from_u128(1), Responses::default()); tasks],
        };

        let report =
            RouteReport { responses: vec![route(1, ITEMS_MAX), route(2, 4)], ..RouteReport::default() }
                .bounded();

        assert_eq!(Vec::from_iter(report.responses.iter().map(|it| it.tasks.len())), [ITEMS_MAX - 4, 4]);
    }

    #[test]
    fn oversized_report_is_cut_and_keeps_the_failing_route() {
        let route = |number: usize| RouteResponses {
            service: ServiceId::from_u128(number as u128),
            name: "web".into(),
            all: Responses::default(),
            tasks: vec![(TaskId::from_u128(1), Responses::default()); 2],
        };
        let mut responses = Vec::from_iter((0..=ITEMS_MAX).map(route));
        responses[ITEMS_MAX].all.failure_ages = vec![Duration::MAX; 500];

        let report = RouteReport { responses, ..RouteReport::default() }.bounded();

        assert_eq!(report.responses.len(), ITEMS_MAX);
        assert_eq!(report.responses.iter().map(|route| route.tasks.len()).sum::<usize>(), ITEMS_MAX);
        let failing = report.route(ServiceId::from_u128(ITEMS_MAX as u128), "web").unwrap();
        assert_eq!(failing.all.failure_ages.len(), responses::FAILURES_MAX);
    }
}
