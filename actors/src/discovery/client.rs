//! Passes the requests of this node's clients to the server that evaluates them.

use std::sync::Arc;

use shoal_model::NodeId;
use shoal_state::auth::Sender;
use shoal_state::discovery::{Mutation, Operation, Request, RequestError, Response};

use super::ClientKey;
use super::agent::Checks;
use super::forward::Forwarder;
use super::server::Server;
use crate::role::WhileManager;

/// A node's access to the catalog and the key-value store.
pub(crate) struct DiscoveryClient {
    pub(crate) node: NodeId,
    pub(crate) server: WhileManager<Arc<Server>>,
    /// Sends the requests to a manager while this node is a worker.
    pub(crate) forwarder: Forwarder,
    pub(crate) checks: Arc<Checks>,
}

impl DiscoveryClient {
    /// See [`super::Discovery::request`].
    pub(crate) async fn request(&self, request: Request) -> Result<Response, RequestError> {
        let Operation::Write(Mutation::CheckUpdate { check_id, status }) = &request.operation else {
            return self.send(request).await;
        };
        let (id, status) = (check_id.clone(), status.clone());
        let client = ClientKey::of(&request.credential, request.source);
        let result = self.send(request).await;
        self.checks.refresh(&id, client, status, &result);
        result
    }

    /// Runs this node's health checks and reports their results, until it is cancelled.
    pub(crate) fn run_checks(self: Arc<Self>) -> impl Future<Output = ()> + Send {
        Arc::clone(&self.checks).run(move |request| {
            let this = Arc::clone(&self);
            Box::pin(async move { this.send(request).await })
        })
    }

    /// Evaluates a request if this node is a manager, and otherwise forwards it to one.
    async fn send(&self, request: Request) -> Result<Response, RequestError> {
        match self.server.get() {
            Some(server) => server.request(Sender::Manager(self.node), request).await,
            None => Box::pin(self.forwarder.request(request)).await,
        }
    }
}
