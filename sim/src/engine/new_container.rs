//! A request for a cluster container, as clients and attackers send it.

use std::sync::Arc;

use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use serde::{Deserialize, Serialize};
use shoal_model::{ClusterContainer, ClusterContainerSpec, ContainerId, PortConfig, PortMode, Resources};

use crate::engine::copies::create_request;

/// Number of container names for which clients compete.
const NAMES: u64 = 12;

/// The fixed host ports for which clients compete. No service uses them.
const FIXED_PORTS: std::ops::Range<u16> = 9_000..9_002;

/// Number of volume names.
const VOLUMES: u64 = 2;

/// The attachable network that some containers join.
const NETWORK: &str = "n0";

/// The options of a `docker create` or `docker run`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct NewContainer {
    /// Determines the container's ID.
    pub seed: u64,
    pub name: String,
    /// The published port. With 0, the cluster allocates a port.
    pub port: Option<u16>,
    /// Memory limit in GiB. Each host has 16 GiB.
    pub memory_gib: u64,
    /// The name of a local volume.
    pub volume: Option<String>,
    pub joins_network: bool,
    pub reschedules: bool,
    pub starts: bool,
    /// Time in milliseconds after which the client disconnects.
    pub disconnects_ms: Option<u64>,
}

impl NewContainer {
    pub(crate) fn random(rng: &mut ChaCha8Rng) -> Self {
        Self {
            seed: rng.random(),
            name: format!("box{}", rng.random_range(0..NAMES)),
            port: [None, Some(0), Some(rng.random_range(FIXED_PORTS))][rng.random_range(0..3)],
            memory_gib: [0, 0, 6, 9][rng.random_range(0..4)],
            volume: rng.random_bool(0.2).then(|| format!("box-data{}", rng.random_range(0..VOLUMES))),
            joins_network: rng.random_bool(0.4),
            reschedules: rng.random_bool(0.5),
            starts: rng.random_bool(0.7),
            disconnects_ms: rng.random_bool(0.2).then(|| rng.random_range(0..80)),
        }
    }

    pub(crate) fn network(&self) -> &'static str {
        if self.joins_network { NETWORK } else { "" }
    }

    /// Returns the pending record that the API would build.
    pub(crate) fn record(&self) -> ClusterContainer {
        let port = |published_port| PortConfig {
            target_port: 80,
            published_port,
            mode: if published_port == 0 { PortMode::Ingress } else { PortMode::Host },
            ..PortConfig::default()
        };
        let spec = ClusterContainerSpec {
            image: "image:1".into(),
            resources: Resources { memory_bytes: self.memory_gib << 30, ..Resources::default() },
            volumes: self.volume.iter().cloned().collect(),
            has_writable_mount: self.volume.is_some(),
            reschedule_request: self.reschedules.then(|| create_request(self.network())),
            ..ClusterContainerSpec::default()
        };
        ClusterContainer {
            id: ContainerId::random(&mut ChaCha8Rng::seed_from_u64(self.seed)),
            name: self.name.clone(),
            spec: Arc::new(spec),
            ports: self.port.map(port).into_iter().collect(),
            ..ClusterContainer::default()
        }
    }
}
