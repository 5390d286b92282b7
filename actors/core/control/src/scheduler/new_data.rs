//! Places data that arrives before its services.

use std::sync::Arc;

use shoal_model::constraint::Constraint;
use shoal_model::labels::Labels;
use shoal_model::{
    EndpointSpec, Mount, MountKind, NodeId, Service, ServiceId, ServiceMode, ServiceSpec, TaskSpec, Timestamp,
};
use shoal_state::store::State;

use super::Scheduler;

impl Scheduler {
    /// Returns the node that a new service with these volumes and constraints would get.
    #[must_use]
    pub fn node_for_data(
        &mut self,
        state: &State,
        volumes: &[&str],
        constraints: Vec<Constraint>,
        now: Timestamp,
    ) -> Option<NodeId> {
        let mount =
            |name: &&str| Mount { kind: MountKind::Volume, source: (*name).to_owned(), ..Mount::default() };
        let mut task = TaskSpec::default();
        task.container.mounts = volumes.iter().map(mount).collect();
        task.placement.constraints = constraints;

        let spec = ServiceSpec {
            // No real service has this name, or pins under it. The prefix selects the owner.
            name: format!("{}(import)", volumes.first().unwrap_or(&"")),
            labels: Labels::new(),
            mode: ServiceMode::Replicated { replicas: 1 },
            task: Arc::new(task),
            update: None,
            rollback: None,
            endpoint: EndpointSpec::default(),
        };

        let verdicts = self.explain(state, &Service::new(ServiceId::default(), spec), now);
        verdicts.into_iter().filter_map(|it| Some((it.score?.rank, it.node))).min().map(|(_, node)| node)
    }
}
