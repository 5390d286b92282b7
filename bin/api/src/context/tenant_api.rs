//! The node as a tenant's users see it. Handlers cannot disclose what they do not get.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use shoal_actors::api::{
    ApiError, BackupApi, ContainerApi, EngineApi, EventStream, Freshness, InitOptions, JoinOptions, Local,
    MonitoringApi, NodeApi, PeeringApi,
};
use shoal_actors::engine::{EngineConnection, ForwardRequest};
use shoal_actors::logs::LogResults;
use shoal_actors::traffic::NodeTraffic;
use shoal_agent::attach::AttachRequest;
use shoal_agent::logs::{LogQuery, TenantLogs};
use shoal_agent::metrics::{Plot, Point, Subject};
use shoal_agent::metrics_cache::MetricsCache;
use shoal_agent::traffic::TrafficQuery;
use shoal_model::problems::Problem;
use shoal_model::{Attachment, BoxFuture, EngineImage, ImageUser, NodeId, ServiceId, Timestamp, UnlockKey};
use shoal_net::mesh::MeshStats;
use shoal_state::store::{Command, State};

pub(super) struct TenantApi {
    pub(super) node: Arc<dyn NodeApi>,
    pub(super) tenants: Vec<String>,
}

fn unavailable<T>() -> Result<T, ApiError> {
    Err(ApiError::Invalid("this operation is not available to a tenant".to_owned()))
}

impl NodeApi for TenantApi {
    fn local(&self) -> Local {
        self.node.local()
    }

    fn init(&self, _: InitOptions) -> BoxFuture<'_, Result<NodeId, ApiError>> {
        Box::pin(async move { unavailable() })
    }

    fn join(&self, _: JoinOptions) -> BoxFuture<'_, Result<NodeId, ApiError>> {
        Box::pin(async move { unavailable() })
    }

    fn leave(&self, _: bool) -> BoxFuture<'_, Result<(), ApiError>> {
        Box::pin(async move { unavailable() })
    }

    fn set_managers(&self, _: Vec<String>) -> BoxFuture<'_, Result<Vec<(NodeId, SocketAddr)>, ApiError>> {
        Box::pin(async move { unavailable() })
    }

    fn unlock(&self, _: UnlockKey) -> BoxFuture<'_, Result<(), ApiError>> {
        Box::pin(async move { unavailable() })
    }

    fn state(&self) -> Result<State, ApiError> {
        Ok(self.node.state()?.view_of(self.tenants.iter().map(String::as_str)))
    }

    fn read(&self) -> BoxFuture<'_, Result<(State, Freshness), ApiError>> {
        Box::pin(async move {
            let (state, freshness) = self.node.read().await?;
            Ok((state.view_of(self.tenants.iter().map(String::as_str)), freshness))
        })
    }

    fn propose(&self, command: Command) -> BoxFuture<'_, Result<u64, ApiError>> {
        Box::pin(async move {
            // A denied command would still take space in the log of every manager.
            let mut state = self.node.state()?;
            state.apply(state.applied() + 1, 0, command.clone()).map_err(ApiError::Rejected)?;

            self.node.propose(command).await
        })
    }

    /// Events have only IDs, which handlers look up in the view.
    fn events(&self) -> Result<EventStream, ApiError> {
        self.node.events()
    }

    fn problems(&self, view: &State, now: Timestamp) -> Vec<Problem> {
        self.node.problems(view, now).into_iter().filter(Problem::concerns_tenant).collect()
    }

    fn leader(&self) -> Option<NodeId> {
        self.node.leader()
    }

    fn reachable_managers(&self) -> Vec<NodeId> {
        self.node.reachable_managers()
    }
}

impl ContainerApi for TenantApi {
    fn attach(&self, _: AttachRequest) -> BoxFuture<'_, Result<Vec<Arc<Attachment>>, ApiError>> {
        Box::pin(async move { unavailable() })
    }
}

impl EngineApi for TenantApi {
    fn engine_of(&self, node: NodeId) -> BoxFuture<'_, Result<EngineConnection, ApiError>> {
        Box::pin(self.node.engine_of(node))
    }

    fn log_engine_of(&self, node: NodeId) -> BoxFuture<'_, Result<EngineConnection, ApiError>> {
        Box::pin(self.node.log_engine_of(node))
    }

    fn connect_port(
        &self,
        node: NodeId,
        request: ForwardRequest,
    ) -> BoxFuture<'_, Result<EngineConnection, ApiError>> {
        self.node.connect_port(node, request)
    }

    fn find_image<'a>(
        &'a self,
        name: &'a str,
        node: Option<NodeId>,
        user: &'a ImageUser,
    ) -> BoxFuture<'a, Result<Option<EngineImage>, ApiError>> {
        Box::pin(self.node.find_image(name, node, user))
    }
}

impl PeeringApi for TenantApi {}

impl BackupApi for TenantApi {}

impl MonitoringApi for TenantApi {
    fn mesh(&self) -> MeshStats {
        let view = self.state().unwrap_or_default();
        let MeshStats { mut ports, mut tasks, .. } = self.node.mesh();

        ports.retain(|port| view.service_named(&port.service).is_some());
        tasks.retain(|(task, _)| view.task(*task).is_some());
        MeshStats { ports, tasks, ..MeshStats::default() }
    }

    /// Queries of the cache are limited to the objects in the state that they receive.
    fn node_metrics(&self) -> MetricsCache {
        self.node.node_metrics()
    }

    fn external_metrics(&self, urls: Vec<(ServiceId, String)>) -> BoxFuture<'_, BTreeMap<ServiceId, f64>> {
        Box::pin(self.node.external_metrics(urls))
    }

    fn traffic(&self, nodes: Vec<NodeId>, query: TrafficQuery) -> BoxFuture<'_, Vec<NodeTraffic>> {
        Box::pin(async move {
            let view = self.state().unwrap_or_default();
            let mut reports = self.node.traffic(nodes, query).await;

            for report in reports.iter_mut().filter_map(|(_, report)| report.as_mut().ok()) {
                report.tasks.retain(|flows| view.task(flows.task).is_some());
                report.paths.retain(|(service, _)| view.service(*service).is_some());
            }
            reports
        })
    }

    fn search_logs(&self, query: LogQuery) -> LogResults {
        let view = self.state().unwrap_or_default();
        let created_at = |name: &str| view.tenants().get(name).map(|it| it.created_at).unwrap_or_default();
        let mut tenants = self.tenants.iter().map(|name| (name.clone(), created_at(name)));
        let (name, created_at) = tenants.next().unwrap_or_default();
        let tenant = Some(TenantLogs {
            name,
            created_at,
            others: tenants.collect(),
            services: view.services().map(|service| service.id).collect(),
        });

        self.node.search_logs(LogQuery { tenant, ..query })
    }

    fn history(&self, plot: Plot) -> BoxFuture<'_, Result<Vec<Point>, ApiError>> {
        Box::pin(async move {
            let view = self.state()?;
            let is_own = plot.subject.service(&view).is_some_and(|id| view.service(id).is_some());

            if is_own || matches!(plot.subject, Subject::Node(_)) {
                self.node.history(plot).await
            } else {
                Ok(Vec::new())
            }
        })
    }
}
