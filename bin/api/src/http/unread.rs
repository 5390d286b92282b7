//! Limits the memory of responses that clients have not read yet.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;

type Counts<K> = Arc<Mutex<BTreeMap<K, usize>>>;

/// Counts the bytes of unread responses by client.
#[derive(Debug)]
pub struct UnreadBudget<K> {
    counts: Counts<K>,
    total_max: usize,
    client_max: usize,
}

impl<K: Ord + Copy + Send + 'static> UnreadBudget<K> {
    /// Creates a budget with limits in bytes, as (total, per client).
    #[must_use]
    pub fn new((total_max, client_max): (usize, usize)) -> Self {
        Self { counts: Arc::default(), total_max, client_max }
    }

    /// Returns `bytes` in a form that counts for `client` until it is dropped, or `None` if a limit
    /// has already been reached. A single response can therefore be larger than the limits.
    #[must_use]
    pub fn hold(&self, client: K, bytes: Bytes) -> Option<Bytes> {
        let mut counts = self.counts.lock();
        let own = counts.get(&client).copied().unwrap_or(0);
        if counts.values().sum::<usize>() >= self.total_max || own >= self.client_max {
            return None;
        }
        counts.insert(client, own + bytes.len());
        Some(Bytes::from_owner(Held { bytes, client, counts: Arc::clone(&self.counts) }))
    }
}

struct Held<K: Ord + Copy> {
    bytes: Bytes,
    client: K,
    counts: Counts<K>,
}

impl<K: Ord + Copy> AsRef<[u8]> for Held<K> {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl<K: Ord + Copy> Drop for Held<K> {
    fn drop(&mut self) {
        let mut counts = self.counts.lock();
        let remaining = counts.remove(&self.client).unwrap_or(0).saturating_sub(self.bytes.len());
        counts.extend((remaining > 0).then_some((self.client, remaining)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unread_responses_are_limited_per_client_and_in_total() {
        let budget = UnreadBudget::new((20, 10));
        let held = [0, 0, 1, 2].map(|client| budget.hold(client, vec![0; 10].into()));
        assert_eq!(held.each_ref().map(Option::is_some), [true, false, true, false]);
        drop(held);
        assert!(budget.counts.lock().is_empty());
    }
}
