//! A map whose values exist only while they are in use, such as the semaphore of each client.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

/// Shares one value among all concurrent users of a key.
#[derive(Debug)]
pub struct WeakMap<K, V>(BTreeMap<K, Weak<V>>);

impl<K, V> Default for WeakMap<K, V> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

impl<K: Ord, V> WeakMap<K, V> {
    /// Returns the value of `key`, or creates it if no reference to it is left. Creating a value
    /// removes the unused entries, which bounds the size of the map.
    pub fn get_or_insert_with(&mut self, key: K, create: impl FnOnce() -> V) -> Arc<V> {
        if let Some(existing) = self.0.get(&key).and_then(Weak::upgrade) {
            return existing;
        }

        self.0.retain(|_, value| value.strong_count() > 0);

        let created = Arc::new(create());
        self.0.insert(key, Arc::downgrade(&created));
        created
    }

    /// Returns the number of entries, including unused ones.
    #[cfg(test)]
    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }
}
