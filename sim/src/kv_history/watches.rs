//! Checks the indexes of queries, and that blocking queries return at the right time.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use shoal_state::discovery::{Blocking, Body, Query};
use tokio::time::Instant;

/// How long a healthy cluster may take to deliver a change to a blocking query.
const WAKE_WITHIN: Duration = Duration::from_secs(2);

#[derive(Default)]
pub struct Watches {
    /// The results of each query by index, with the time at which each was first returned.
    results: BTreeMap<Query, BTreeMap<u64, (Instant, Arc<Body>)>>,
    pub(super) found: Vec<String>,
}

impl Watches {
    /// Returns the highest index that the query has returned.
    #[must_use]
    pub fn floor(&self, query: &Query) -> u64 {
        self.results.get(query).and_then(BTreeMap::last_key_value).map_or(0, |(index, _)| *index)
    }

    /// Records a result, which must have an index of at least `floor`.
    pub fn saw(&mut self, query: &Query, index: u64, body: &Arc<Body>, floor: u64) {
        let results = self.results.entry(query.clone()).or_default();
        let (_, known) = results.entry(index).or_insert_with(|| (Instant::now(), Arc::clone(body)));
        if index < floor {
            self.found.push(format!("indexes: the index of {query:?} decreased from {floor} to {index}"));
        } else if known != body {
            self.found.push(format!("indexes: {query:?} has two different results at index {index}"));
        }
    }

    /// Checks the timing of a blocking query that has just returned `index`. `is_calm` means that
    /// the cluster was healthy throughout.
    pub fn woke(&mut self, query: &Query, blocking: Blocking, sent_at: Instant, index: u64, is_calm: bool) {
        let newer = self.results.get(query).into_iter().flat_map(|it| it.range(blocking.index + 1..));
        let due_at = newer.map(|(_, (seen_at, _))| sent_at.max(*seen_at)).min();
        if index <= blocking.index && sent_at.elapsed() < blocking.wait {
            self.found.push(format!("watches: a watch of {query:?} returned early without a change"));
        } else if is_calm && due_at.is_some_and(|due_at| due_at.elapsed() > WAKE_WITHIN) {
            self.found.push(format!(
                "watches: a watch of {query:?} missed a change after index {}",
                blocking.index
            ));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn wrong_index_and_wrong_wake_time_are_reported() {
        let (mut watches, query, body) = (Watches::default(), Query::Tree("a".into()), Arc::new(Body::None));
        let (blocking, sent_at) = (Blocking { index: 4, wait: WAKE_WITHIN * 9 }, Instant::now());
        watches.saw(&query, 5, &body, 0);
        watches.saw(&query, 4, &body, 0);
        watches.woke(&query, blocking, sent_at, 5, true);
        tokio::time::advance(WAKE_WITHIN * 2).await;
        watches.woke(&query, blocking, sent_at, 5, false);
        assert_eq!(watches.found, [""; 0]);

        watches.saw(&query, 4, &body, watches.floor(&query));
        watches.saw(&query, 5, &Arc::new(Body::Names(Vec::new())), 0);
        watches.woke(&query, blocking, sent_at, 4, false);
        watches.woke(&query, blocking, sent_at, 5, true);
        assert_eq!(watches.found.len(), 4, "{:?}", watches.found);
    }
}
