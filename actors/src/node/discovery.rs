//! Implements `Discovery`, the interface between the Consul API and the node.

use std::sync::Arc;

use async_trait::async_trait;
use shoal_core::auth::Sender;
use shoal_core::discovery::{Mutation, Operation, Request, RequestError, Response};
use shoal_core::model::NodeId;
use shoal_net::{FrameReceiver, FrameSender};
use tokio::sync::watch;

use super::manager::Manager;
use super::{Member, Node};
use crate::discovery::agent::Follower;
use crate::discovery::{AgentInfo, ClientKey, Discovery, mux};

#[async_trait]
impl Discovery for Node {
    async fn request(&self, request: Request) -> Result<Response, RequestError> {
        let member = self.require_member().map_err(|error| RequestError::Unavailable(error.to_string()))?;
        let Operation::Write(Mutation::CheckUpdate { check_id, status }) = &request.operation else {
            return member.discovery_request(request).await;
        };
        let (id, status) = (check_id.clone(), status.clone());
        let client = ClientKey::of(&request.credential, request.source);
        let result = member.discovery_request(request).await;
        member.checks.refresh(&id, client, status, &result);
        result
    }

    fn agent(&self) -> watch::Receiver<AgentInfo> {
        self.0.agent_info.subscribe()
    }
}

impl Member {
    /// Starts following the feed and running this node's checks.
    pub(super) fn start_consul_agent(self: &Arc<Self>) {
        let follower = Follower {
            node: self.node_id(),
            address: self.addr.ip(),
            endpoint: self.node.0.endpoint.clone(),
            addresses: self.addresses.clone(),
            session: self.agent.status.clone(),
            time_scale: self.node.0.time_scale,
            mesh: self.mesh.clone(),
            checks: Arc::clone(&self.checks),
            info: self.node.0.agent_info.clone(),
        };
        self.scope.spawn(follower.run(self.node.0.data.catalog_cache(self.node_id())));
        let member = Arc::downgrade(self);
        self.scope.spawn(Arc::clone(&self.checks).run(move |request| {
            let member =
                member.upgrade().ok_or_else(|| RequestError::Unavailable("this node is stopping".into()));
            Box::pin(async move { member?.discovery_request(request).await })
        }));
    }

    /// Evaluates a request if this node is a manager, and otherwise forwards it to one.
    pub(super) async fn discovery_request(&self, request: Request) -> Result<Response, RequestError> {
        match self.manager().map(|manager| Arc::clone(&manager.discovery)) {
            Some(server) => server.request(Sender::Manager(self.node_id()), request).await,
            None => Box::pin(self.forwarder.request(request)).await,
        }
    }
}

impl Manager {
    /// Serves the requests that another node forwards, until the stream ends or this manager stops.
    pub(super) async fn serve_discovery(&self, node: NodeId, tx: FrameSender, rx: FrameReceiver) {
        let Some(_permit) = self.discovery_streams.take(node) else { return };
        tokio::select! {
            biased;
            () = self.discovery.stopped() => {}
            () = mux::serve(tx, rx, |request| self.discovery.request(Sender::Worker(node), request)) => {}
        }
    }
}
