//! The time that replica rounds, backups and drills spend in the leader's queues.

use std::sync::atomic::AtomicU64;

use prometheus_client::metrics::counter::Counter;
use prometheus_client::registry::Registry;
use shoal_state::protection::Wait;

type Seconds = Counter<f64, AtomicU64>;

#[derive(Debug, Clone, Default)]
pub(crate) struct SlotMetrics {
    node: Seconds,
    destination: Seconds,
}

impl SlotMetrics {
    pub(crate) fn register(registry: &mut Registry) -> Self {
        let metrics = Self::default();
        registry.register(
            "shoal_volume_node_wait_seconds",
            "Time that work on volumes has waited for other work on the same node",
            metrics.node.clone(),
        );
        registry.register(
            "shoal_volume_destination_wait_seconds",
            "Time that work on backups has waited for other work at the destination",
            metrics.destination.clone(),
        );
        metrics
    }

    pub(crate) const fn waited(&self, reason: Wait) -> &Seconds {
        match reason {
            Wait::Node | Wait::Commands => &self.node,
            Wait::Transfers | Wait::Deletion => &self.destination,
        }
    }
}
