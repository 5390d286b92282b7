//! Messages for node metrics.

/// Query for the metrics history of a node or one of its tasks. The response is a list of points.
pub use shoal_agent::metrics::Plot;
/// Metrics that a node sends to each manager. The sender is identified by its certificate.
pub use shoal_agent::metrics_cache::NodeMetrics;
/// The connections of a node's tasks and the paths of its requests, which are only sent on request.
pub use shoal_agent::traffic::{TrafficQuery, TrafficReport};
