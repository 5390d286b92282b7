//! A `NodeApi` for dry runs, which applies writes to a copy of the state.
//!
//! The regular handlers run against it, so a planned request is validated and executed exactly like
//! a real one.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use parking_lot::Mutex;
use shoal_actors::api::{
    ApiError, BackupApi, ContainerApi, EngineApi, EventStream, Freshness, InitOptions, JoinOptions, Local,
    MonitoringApi, NodeApi, PeeringApi,
};
use shoal_actors::engine::EngineConnection;
use shoal_agent::attach::AttachRequest;
use shoal_agent::metrics::{Plot, Point};
use shoal_agent::metrics_cache::MetricsCache;
use shoal_control::dry_run::object_of;
use shoal_model::{Attachment, BoxFuture, EngineImage, ImageUser, NodeId, ObjectId, ServiceId, UnlockKey};
use shoal_net::mesh::MeshStats;
use shoal_state::store::{Command, Expect, State, Write};

/// Raft index at which a dry run starts. It makes the versions of planned objects independent of
/// concurrent commits and distinct from all real versions.
const VERSIONS: u64 = 1 << 52;

/// The writes recorded during a dry run.
#[derive(Debug, Clone, Default)]
pub(crate) struct Changes {
    pub(crate) writes: Vec<Write>,
    /// Objects that must be unchanged for the writes to be valid.
    pub(crate) needs: BTreeSet<ObjectId>,
}

pub(crate) struct PlannedCluster {
    real: Arc<dyn NodeApi>,
    planned: Mutex<(State, Changes)>,
}

impl PlannedCluster {
    pub(crate) fn new(real: Arc<dyn NodeApi>, mut state: State) -> Self {
        state.skip(VERSIONS.max(state.applied()));
        Self { real, planned: Mutex::new((state, Changes::default())) }
    }

    pub(crate) fn changes(&self) -> Changes {
        self.planned.lock().1.clone()
    }

    /// Applies `command` to the copy of the state and records its writes.
    fn write(&self, command: Command) -> Result<u64, ApiError> {
        let (state, changes) = &mut *self.planned.lock();
        let index = state.applied() + 1;
        let objects = command.expects.iter().filter(|it| !matches!(it, Expect::Tenant(_))).map(object_of);
        let (needs, writes) = (objects.collect::<Vec<_>>(), command.writes.clone());
        state.apply(index, 0, command)?;
        changes.needs.extend(needs);
        changes.writes.extend(writes);
        Ok(index)
    }
}

fn not_planned<T>() -> Result<T, ApiError> {
    Err(ApiError::Invalid("this operation cannot be planned".to_owned()))
}

impl NodeApi for PlannedCluster {
    fn local(&self) -> Local {
        self.real.local()
    }

    fn init(&self, _: InitOptions) -> BoxFuture<'_, Result<NodeId, ApiError>> {
        Box::pin(async move { not_planned() })
    }

    fn join(&self, _: JoinOptions) -> BoxFuture<'_, Result<NodeId, ApiError>> {
        Box::pin(async move { not_planned() })
    }

    fn leave(&self, _: bool) -> BoxFuture<'_, Result<(), ApiError>> {
        Box::pin(async move { not_planned() })
    }

    fn set_managers(
        &self,
        _: Vec<String>,
    ) -> BoxFuture<'_, Result<Vec<(NodeId, std::net::SocketAddr)>, ApiError>> {
        Box::pin(async move { not_planned() })
    }

    fn unlock(&self, _: UnlockKey) -> BoxFuture<'_, Result<(), ApiError>> {
        Box::pin(async move { not_planned() })
    }

    fn state(&self) -> Result<State, ApiError> {
        Ok(self.planned.lock().0.clone())
    }

    fn read(&self) -> BoxFuture<'_, Result<(State, Freshness), ApiError>> {
        Box::pin(async move { Ok((self.state()?, Freshness::Fresh)) })
    }

    fn propose(&self, command: Command) -> BoxFuture<'_, Result<u64, ApiError>> {
        Box::pin(async move { self.write(command) })
    }

    fn events(&self) -> Result<EventStream, ApiError> {
        not_planned()
    }

    fn leader(&self) -> Option<NodeId> {
        self.real.leader()
    }

    fn reachable_managers(&self) -> Vec<NodeId> {
        self.real.reachable_managers()
    }
}

impl ContainerApi for PlannedCluster {
    fn attach(&self, _: AttachRequest) -> BoxFuture<'_, Result<Vec<Arc<Attachment>>, ApiError>> {
        Box::pin(async move { not_planned() })
    }
}

impl EngineApi for PlannedCluster {
    fn engine_of(&self, _: NodeId) -> BoxFuture<'_, Result<EngineConnection, ApiError>> {
        Box::pin(async move { not_planned() })
    }

    fn find_image<'a>(
        &'a self,
        name: &'a str,
        node: Option<NodeId>,
        user: &'a ImageUser,
    ) -> BoxFuture<'a, Result<Option<EngineImage>, ApiError>> {
        Box::pin(self.real.find_image(name, node, user))
    }
}

impl PeeringApi for PlannedCluster {}

impl BackupApi for PlannedCluster {}

impl MonitoringApi for PlannedCluster {
    fn mesh(&self) -> MeshStats {
        self.real.mesh()
    }

    fn node_metrics(&self) -> MetricsCache {
        self.real.node_metrics()
    }

    fn external_metrics(&self, urls: Vec<(ServiceId, String)>) -> BoxFuture<'_, BTreeMap<ServiceId, f64>> {
        Box::pin(self.real.external_metrics(urls))
    }

    fn history(&self, plot: Plot) -> BoxFuture<'_, Result<Vec<Point>, ApiError>> {
        Box::pin(self.real.history(plot))
    }
}
