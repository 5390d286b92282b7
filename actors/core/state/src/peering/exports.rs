//! The stream of exported services, which lets a peer resolve them without a round trip.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use shoal_model::grants::{Access, Grants, Resource};
use shoal_model::version::ShoalVersion;

use super::entries::{entry_bytes, exported_entries};
use crate::catalog::{CatalogTopic, ServiceEntry};
use crate::store::{State, is_readable};

/// Size in bytes at which an update takes no more services.
const UPDATE_BYTES: usize = 512 << 10;
/// Maximum size of a service's entries, in bytes. Further instances are not exported.
const SERVICE_BYTES_MAX: usize = 3 << 20;

/// Checks that the grants can be given to a peer.
///
/// # Errors
/// Returns a message that names the first grant that cannot.
pub fn check_exports(exports: &Grants) -> Result<(), String> {
    let unsupported = exports.0.iter().find(|grant| {
        !matches!(
            (&grant.resource, grant.access),
            (Resource::Key(_), _) | (Resource::Service(_), Access::Read)
        )
    });
    unsupported.map_or(Ok(()), |grant| {
        Err(format!("invalid export \"{grant}\": expected service:NAME:read, key:KEY:read or key:KEY:write"))
    })
}

/// A change to the exported services.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExportUpdate {
    /// All instances of each changed service, by lowercase name. A service without instances is no
    /// longer exported.
    pub services: Vec<(String, Vec<ServiceEntry>)>,
    /// Whether the receiver is up to date after this update.
    pub is_complete: bool,
}

/// The sending end of one stream.
#[derive(Debug, Default)]
pub struct Exporter {
    /// The discovery index of each service that the receiver has.
    sent: BTreeMap<String, u64>,
    is_complete: bool,
}

impl Exporter {
    /// Returns the next update for a peer with these exports, or `None` if the peer is up to date.
    pub fn next(&mut self, state: &State, exports: &Grants) -> Option<ExportUpdate> {
        let catalog = state.catalog();
        let names = catalog.service_names().filter(|name| exports.allows_service(name, Access::Read));
        let names: BTreeSet<String> = names.map(str::to_ascii_lowercase).collect();
        let removed = self.sent.keys().filter(|name| !names.contains(*name));
        let mut services: Vec<_> = removed.map(|name| (name.clone(), Vec::new())).collect();
        self.sent.retain(|name, _| names.contains(name));
        let (mut bytes, mut is_complete) = (0, true);
        for name in names {
            let index = catalog.index(&CatalogTopic::Service(name.clone()));
            if self.sent.get(&name) == Some(&index) {
                continue;
            }
            if bytes >= UPDATE_BYTES {
                is_complete = false;
                break;
            }
            let (mut entries, mut size) = (exported_entries(state, &catalog.entries(&name)), 0);
            entries.retain(|entry| is_readable(entry, ShoalVersion::BASE));
            entries.retain(|entry| {
                size += entry_bytes(entry);
                size <= SERVICE_BYTES_MAX
            });
            bytes += size + name.len();
            self.sent.insert(name.clone(), index);
            services.push((name, entries));
        }
        let was_complete = std::mem::replace(&mut self.is_complete, is_complete);
        (!was_complete || !services.is_empty()).then_some(ExportUpdate { services, is_complete })
    }
}
