//! The state of the Consul API.

use std::sync::Arc;

use shoal_actors::discovery::{AgentInfo, Discovery};
use tokio::sync::watch;

use crate::budget::Budgets;
use crate::cache::BodyCache;

/// The state that all listeners share.
pub struct ConsulApi {
    pub(crate) discovery: Arc<dyn Discovery>,
    pub(crate) agent: watch::Receiver<AgentInfo>,
    pub(crate) cache: BodyCache,
    pub(crate) budgets: Budgets,
    /// Set when the daemon stops, which ends blocking queries and closes connections.
    pub(crate) stopping: watch::Sender<bool>,
}

impl ConsulApi {
    #[must_use]
    pub fn new(discovery: Arc<dyn Discovery>) -> Arc<Self> {
        Arc::new(Self {
            agent: discovery.agent(),
            discovery,
            cache: BodyCache::default(),
            budgets: Budgets::new(),
            stopping: watch::Sender::default(),
        })
    }

    /// Resolves when the daemon stops.
    pub(crate) async fn stopped(&self) {
        let _ = self.stopping.subscribe().wait_for(|stopping| *stopping).await;
    }
}
