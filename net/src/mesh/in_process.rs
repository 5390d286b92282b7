//! Both sides of the mesh without a process boundary, for tests.

use std::io;
use std::ops::Deref;
use std::sync::Arc;

use shoal_agent::mesh::OpenConnections;
use shoal_model::TaskId;

use super::{Broker, Config, MeshStats, Traffic};

/// A [`Broker`] with its traffic side. It closes all ports and connections when it is dropped.
pub struct LoadBalancer {
    broker: Broker,
    pub(super) traffic: Arc<Traffic>,
}

impl LoadBalancer {
    /// Starts with no published ports.
    ///
    /// # Errors
    /// Fails if the threads cannot be started, or the listeners for all ports cannot be opened.
    pub fn start(config: Config) -> io::Result<Self> {
        let broker = Broker::start(config)?;
        let traffic = Arc::new(Traffic::start(broker.setup(), broker.requests())?);
        broker.attach(Arc::clone(&traffic) as _);
        Ok(Self { broker, traffic })
    }

    /// Stops new traffic to a local task, and returns the connections that it still has.
    #[must_use]
    pub fn drain(&self, task: TaskId) -> OpenConnections {
        self.traffic.drain(task)
    }

    /// Returns the number of plain HTTP connections to and from other nodes.
    #[must_use]
    pub fn tunneled_requests(&self) -> usize {
        self.traffic.tunneled_requests()
    }

    #[must_use]
    pub fn stats(&self) -> MeshStats {
        self.broker.stats(self.traffic.report())
    }

    /// Returns whether no port is served and no connection is open.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        self.traffic.is_idle() && !self.broker.is_serving()
    }

    /// Resets all connections, and closes all ports.
    pub async fn close(&self) {
        self.traffic.reset_all().await;
        self.broker.close();
    }
}

impl Deref for LoadBalancer {
    type Target = Broker;

    fn deref(&self) -> &Broker {
        &self.broker
    }
}

impl Drop for LoadBalancer {
    fn drop(&mut self) {
        // The two sides refer to each other.
        self.broker.detach();
    }
}
