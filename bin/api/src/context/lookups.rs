//! A cache of registry lookups.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use shoal_agent::image::LookupError;
use shoal_model::Digest;
use tokio::time::Instant;

const CACHE_TTL: Duration = Duration::from_secs(60);
const CACHE_ENTRIES_MAX: usize = 2048;

pub(crate) type Lookup = Result<Digest, LookupError>;

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Key {
    /// A registry that timed out. Cached so that not every service of a stack waits for the
    /// timeout.
    Registry(Option<String>),
    /// The lookup of an image for the dry run with this seed. Cached because a client sends the
    /// same dry-run calls repeatedly.
    Planned(u64, String),
}

/// Recent registry lookups that need not be repeated.
#[derive(Debug, Default)]
pub(crate) struct LookupCache(Mutex<BTreeMap<Key, (Instant, Lookup)>>);

impl LookupCache {
    pub(crate) fn get(&self, key: &Key) -> Option<Lookup> {
        self.0.lock().get(key).filter(|(at, _)| at.elapsed() < CACHE_TTL).map(|(_, lookup)| lookup.clone())
    }

    pub(crate) fn insert(&self, key: Key, lookup: Lookup) {
        let mut entries = self.0.lock();
        entries.retain(|_, (at, _)| at.elapsed() < CACHE_TTL);
        if entries.len() < CACHE_ENTRIES_MAX {
            entries.insert(key, (Instant::now(), lookup));
        }
    }
}
