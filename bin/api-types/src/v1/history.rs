//! Types for `GET /shoal/v1/history`.

use std::collections::BTreeMap;

use super::responses;

responses! {
    /// The metrics and changes of a service, node or task, or the changes of all objects.
    pub struct History {
        /// Name of the requested object, or null if none was requested.
        pub name: Option<String>,
        /// Data points by metric name, such as `cpu`. Metrics without data are left out.
        pub metrics: BTreeMap<String, Vec<MetricPoint>>,
        /// Why the metrics could not be read, for example because the node is down.
        pub metrics_error: Option<String>,
        /// Audit log entries and stopped tasks, oldest first.
        pub changes: Vec<Change>,
    }

    /// A metric's values during one interval.
    pub struct MetricPoint {
        /// The time of the interval.
        pub time: String,
        /// The lowest value.
        pub min: f64,
        /// The mean value.
        pub mean: f64,
        /// The highest value.
        pub max: f64,
    }

    /// An audit log entry or a stopped task.
    pub struct Change {
        /// The time of the change.
        pub time: String,
        /// The changed object, such as `service web`, or an empty string for cluster-level changes.
        /// Present only if no object was requested.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub object: Option<String>,
        /// The user who made the change, or `Shoal` for an automatic action.
        pub author: String,
        /// What changed.
        pub description: String,
        /// The service revision that the change created, if any.
        pub revision: Option<u32>,
        /// The object's version index, as in the Docker API.
        pub version: u64,
    }
}
