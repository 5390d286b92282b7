//! A cache of the information that each node's engine has reported.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use shoal_model::NodeId;
use tokio::time::Instant;

use crate::http::path::ApiVersion;

/// The properties of an engine that change only when it restarts.
#[derive(Debug, Clone, Default)]
pub(crate) struct Facts {
    /// Digest of the engine's ID, hostname and data directory. The ID alone is not enough, because
    /// cloned hosts can share it.
    pub(crate) fingerprint: Option<Vec<u8>>,
    pub(crate) api_max: Option<ApiVersion>,
    pub(crate) api_min: Option<ApiVersion>,
}

pub(crate) struct Entry {
    pub(crate) facts: Facts,
    /// The engine version in the node's description when the facts were requested.
    pub(crate) version: String,
    pub(crate) expires_at: Instant,
}

/// The [`Facts`] of each node's engine.
#[derive(Default)]
pub(crate) struct FactsCache {
    pub(crate) entries: Mutex<BTreeMap<NodeId, Entry>>,
    /// The lowest API version that was advertised in place of the local engine's.
    lowest_advertised: Mutex<Option<ApiVersion>>,
}

impl FactsCache {
    /// Records that another engine has made this endpoint advertise `version`.
    pub(crate) fn lower_to(&self, version: ApiVersion) {
        let mut lowest = self.lowest_advertised.lock();
        *lowest = Some(lowest.map_or(version, |lowest| lowest.min(version)));
    }

    /// Returns whether another engine may have made a client negotiate a version below `version`.
    pub(crate) fn was_lowered_below(&self, version: ApiVersion) -> bool {
        self.lowest_advertised.lock().is_some_and(|lowest| lowest < version)
    }

    pub(crate) fn get(&self, node: NodeId) -> Facts {
        self.entries.lock().get(&node).map(|entry| entry.facts.clone()).unwrap_or_default()
    }
}
