//! Encodes a result once for all clients that watch it.

use std::collections::VecDeque;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use parking_lot::Mutex;
use shoal_state::discovery::Body;

use crate::error::Error;

/// Maximum number of cached responses. The oldest is evicted first.
const ENTRIES_MAX: usize = 32;
/// Maximum total size of the cached responses.
const BYTES_MAX: usize = 8 << 20;

struct Entry {
    /// Keeps the allocation, so that no other body can have the same address.
    body: Weak<Body>,
    view: String,
    encoded: Bytes,
}

/// Encoded responses, by the identity of their [`Body`]. Clients get the same `Body` only if they
/// may read the same data, so the cache needs no access checks.
#[derive(Default)]
pub(crate) struct BodyCache(Mutex<VecDeque<Entry>>);

impl BodyCache {
    /// Returns the result of `encode`, or of an earlier call with the same `body` and `view`.
    /// `view` must contain everything else that affects the result.
    pub(crate) fn encode(
        &self,
        body: &Arc<Body>,
        view: String,
        encode: impl FnOnce() -> Result<Bytes, Error>,
    ) -> Result<Bytes, Error> {
        let is_match = |entry: &&Entry| entry.body.as_ptr() == Arc::as_ptr(body) && entry.view == view;
        let cached = {
            let mut entries = self.0.lock();
            entries.retain(|entry| entry.body.strong_count() > 0);
            entries.iter().find(is_match).map(|entry| entry.encoded.clone())
        };
        if let Some(encoded) = cached {
            return Ok(encoded);
        }
        let encoded = encode()?;
        if Arc::strong_count(body) > 1 {
            let mut entries = self.0.lock();
            entries.push_back(Entry { body: Arc::downgrade(body), view, encoded: encoded.clone() });
            while entries.len() > ENTRIES_MAX
                || entries.iter().map(|entry| entry.encoded.len()).sum::<usize>() > BYTES_MAX
            {
                entries.pop_front();
            }
        }
        Ok(encoded)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_same_body_and_view_share_an_encoding() {
        let (cache, body, other) = (BodyCache::default(), Arc::new(Body::None), Arc::new(Body::None));
        let _watchers = (Arc::clone(&body), Arc::clone(&other));
        let encode = |body, view: &str, text: &'static str| {
            cache.encode(body, view.to_owned(), || Ok(Bytes::from(text))).unwrap()
        };
        assert_eq!(encode(&body, "a", "first"), "first");
        assert_eq!(encode(&body, "a", "second"), "first");
        assert_eq!(encode(&body, "b", "third"), "third");
        assert_eq!(encode(&other, "a", "fourth"), "fourth");
    }

    #[test]
    fn cache_is_bounded() {
        let (cache, body) = (BodyCache::default(), Arc::new(Body::None));
        let _watcher = Arc::clone(&body);
        for (size, expected) in [(1, ENTRIES_MAX), (BYTES_MAX / 2, 2)] {
            let encoded = Bytes::from(vec![0; size]);
            for view in 0..100 {
                cache.encode(&body, format!("{size} {view}"), || Ok(encoded.clone())).unwrap();
            }
            assert_eq!(cache.0.lock().len(), expected);
        }
    }
}
