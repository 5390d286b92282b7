//! The two clusters and their service.

use std::sync::Arc;

use shoal_actors::node::Node;
use shoal_model::labels::{Labels, VOLUME_BACKUP, VOLUME_DRILL, VOLUME_DRILL_COMMAND, VOLUME_REPLICAS};
use shoal_model::{EndpointSpec, ServiceMode, ServiceSpec, TaskSpec};

use crate::workload::apps::App;
use crate::world::Nodes;

/// The name of the service and of its volume. Only one backup is kept, so every mistake loses data.
pub(super) const VOLUME: &str = "notes";
/// The only host of [`Site::Spare`]. Those before it belong to [`Site::Production`].
pub(super) const SPARE_HOST: usize = 4;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Site {
    Production,
    /// Restored from a backup of production. It reaches only the repository.
    Spare,
}

impl Site {
    pub(super) const ALL: [Self; 2] = [Self::Production, Self::Spare];

    pub(super) fn of(host: usize) -> Self {
        if host == SPARE_HOST { Self::Spare } else { Self::Production }
    }

    pub(super) fn other(self) -> Self {
        if self == Self::Spare { Self::Production } else { Self::Spare }
    }

    pub(super) fn leader(self, nodes: &Nodes) -> Option<Node> {
        let nodes = nodes.borrow();
        let mut own = nodes.iter().filter(|(host, _)| Self::of(**host) == self).map(|(_, node)| node);
        own.find(|node| node.raft().is_some_and(|raft| raft.leadership().borrow().is_me)).cloned()
    }
}

/// Returns the service of a run. Every four seeds have all combinations of its labels.
pub(super) fn service(seed: u64) -> ServiceSpec {
    let mut task = TaskSpec::default();
    let mut labels = Labels::new();
    task.container.image = "notes".into();
    App::Notes.configure(&mut task.container, &mut labels);

    labels.insert(VOLUME_DRILL.key.into(), "1m".into());
    labels.insert(VOLUME_DRILL_COMMAND.key.into(), "true".into());
    if seed & 1 == 1 {
        labels.insert(VOLUME_REPLICAS.key.into(), "1".into());
    }
    // No scheduled backup then makes up for one that a restore or a takeover should have started.
    if seed & 2 == 0 {
        labels.insert(VOLUME_BACKUP.key.into(), "daily".into());
    }

    ServiceSpec {
        name: VOLUME.into(),
        labels,
        mode: ServiceMode::Replicated { replicas: 1 },
        task: Arc::new(task),
        update: None,
        rollback: None,
        endpoint: EndpointSpec::default(),
    }
}
