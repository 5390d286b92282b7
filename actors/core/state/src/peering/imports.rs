//! The services that peers export to this cluster. They are kept only in memory.

use std::collections::BTreeMap;
use std::sync::Arc;

use imbl::OrdMap;

use super::ExportUpdate;
use super::entries::{accepted_entries, entry_bytes};
use crate::catalog::{Health, ServiceEntry};

/// Maximum memory use of the services of one peer, in bytes.
pub(super) const IMPORT_BYTES_MAX: usize = 8 << 20;

/// The imported services of each peer, by datacenter name.
pub type Imports = BTreeMap<String, Import>;

/// The services of one peer.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Import {
    /// Whether the peer responds to heartbeats. If not, `services` is outdated and must not be used.
    pub is_alive: bool,
    /// All instances of each service, healthy or not, by lowercase name.
    pub services: OrdMap<String, Arc<Vec<ServiceEntry>>>,
}

/// Returns the first of `datacenters` that is alive and has a passing instance of `service`, with
/// all its instances of that service.
#[must_use]
pub fn failover<'a>(
    imports: &'a Imports,
    datacenters: &'a [String],
    service: &str,
) -> Option<(&'a str, &'a [ServiceEntry])> {
    let service = service.to_ascii_lowercase();
    datacenters.iter().find_map(|name| {
        let entries = imports.get(name).filter(|import| import.is_alive)?.services.get(&service)?;
        entries.iter().any(|entry| entry.health() == Health::Passing).then_some((&**name, &entries[..]))
    })
}

/// The receiving end of one stream of exports.
#[derive(Debug, Default)]
pub struct Importer {
    services: OrdMap<String, Arc<Vec<ServiceEntry>>>,
    bytes: usize,
    is_synchronized: bool,
}

impl Importer {
    /// Applies an update. Returns the number of instances that were dropped because they are
    /// invalid or exceed the memory limit.
    pub fn apply(&mut self, update: &ExportUpdate) -> usize {
        let bytes_of = |entries: &[ServiceEntry]| entries.iter().map(entry_bytes).sum::<usize>();
        let mut dropped = 0;
        for (name, sent) in &update.services {
            let name = name.to_ascii_lowercase();
            self.bytes -= self.services.remove(&name).map_or(0, |entries| bytes_of(&entries));
            let mut entries = accepted_entries(&name, sent);
            entries.retain(|entry| {
                let bytes = self.bytes + entry_bytes(entry);
                self.bytes = if bytes <= IMPORT_BYTES_MAX { bytes } else { self.bytes };
                bytes <= IMPORT_BYTES_MAX
            });
            entries.shrink_to_fit();
            dropped += sent.len() - entries.len();
            if !entries.is_empty() {
                self.services.insert(name, Arc::new(entries));
            }
        }
        self.is_synchronized |= update.is_complete;
        dropped
    }

    /// Returns the services, or `None` until the peer has sent all of them once.
    #[must_use]
    pub fn services(&self) -> Option<&OrdMap<String, Arc<Vec<ServiceEntry>>>> {
        self.is_synchronized.then_some(&self.services)
    }
}
