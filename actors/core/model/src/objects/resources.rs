//! CPU, memory and process resources.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// A set of resource amounts. Zero means unspecified.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Resources {
    /// CPU in units of 10^-9 cores.
    pub nano_cpus: u64,
    pub memory_bytes: u64,
    /// Maximum number of processes. Used only in limits, never reserved.
    pub pids: u64,
    /// User-defined countable resources by kind.
    pub generic: BTreeMap<String, u64>,
}

impl Resources {
    /// Returns whether these resources cover `wanted`, ignoring `pids`.
    #[must_use]
    pub fn covers(&self, wanted: &Self) -> bool {
        self.nano_cpus >= wanted.nano_cpus
            && self.memory_bytes >= wanted.memory_bytes
            && wanted
                .generic
                .iter()
                .all(|(kind, count)| self.generic.get(kind).copied().unwrap_or_default() >= *count)
    }
}

/// A task's resource limits and reservations.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResourceRequirements {
    pub limits: Resources,
    /// Reserved resources. The task is placed only on a node with at least this much unreserved
    /// capacity.
    pub reservations: Resources,
}
