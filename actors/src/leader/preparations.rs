//! Has the nodes fetch the images and project files of releases, before those stop any task.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use actix::Recipient;
use futures_util::StreamExt as _;
use futures_util::future::{AbortHandle, abortable};
use futures_util::stream::FuturesUnordered;
use parking_lot::Mutex;
use shoal_control::releases::{Preparation, PreparationKey, PreparationResults, preparations};
use shoal_model::units::format_duration;
use shoal_model::{Backoff, sanitize_text};
use shoal_state::storage::{TaskImage, VolumeError};
use tokio::time::{sleep, timeout};

use super::actor::Committed;
use super::commits::next_batch;
use super::term::while_leading;
use crate::volumes::{CallData, VolumeCaller};

/// Delay between a commit and the next decision, so that one decision covers many commits.
const BATCH_DELAY: Duration = Duration::from_millis(10);
/// Maximum number of calls in progress for one release.
const CALLS_MAX: usize = 32;
/// The repetitions of a call whose node, engine or registry does not respond. Their delays take about a
/// minute. A node that has failed stops being ready much sooner, which ends its preparations.
const RETRIES_MAX: usize = 10;
const RETRY: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(8));
/// The limit for a preparation. A node ends a download that makes no progress much sooner.
const TIMEOUT: Duration = Duration::from_hours(2);

/// The results that the release reconciler waits for.
pub(crate) type SharedResults = Arc<Mutex<PreparationResults>>;

/// Runs the preparations of all releases while this manager is the leader.
pub(crate) struct Preparer {
    pub(crate) caller: Arc<VolumeCaller>,
    pub(crate) results: SharedResults,
    pub(crate) reconciler: Recipient<Committed>,
}

impl Preparer {
    pub(crate) async fn run(self) {
        while_leading(&self.caller.raft, |_| self.run_term()).await;
    }

    async fn run_term(&self) {
        self.results.lock().clear();
        let mut applied = self.caller.raft.applied();
        let mut running: BTreeMap<PreparationKey, AbortHandle> = BTreeMap::new();
        let mut calls = FuturesUnordered::new();

        loop {
            applied.borrow_and_update();
            let due = self.due();

            // Dropping a call also ends the node's download.
            running.extract_if(.., |key, _| !due.contains_key(key)).for_each(|(_, call)| call.abort());
            for (key, preparation) in due {
                running.entry(key).or_insert_with(|| {
                    let (call, handle) =
                        abortable(Box::pin(async move { (key, self.prepare(&preparation).await) }));
                    calls.push(call);
                    handle
                });
            }

            tokio::select! {
                biased;
                Some(ended) = calls.next() => if let Ok((key, result)) = ended {
                    self.results.lock().insert(key, result);
                    self.reconciler.do_send(Committed::Events(Arc::default()));
                },
                committed = next_batch(&mut applied, BATCH_DELAY) => if committed.is_none() {
                    return;
                }
            }
        }
    }

    /// Returns the preparations that should be in progress, and forgets the results that are obsolete.
    fn due(&self) -> BTreeMap<PreparationKey, Preparation> {
        let state = self.caller.raft.state();
        let all = Vec::from_iter(state.releases().unfinished().map(|release| preparations(&state, release)));

        let mut results = self.results.lock();
        let mut known = std::mem::take(&mut *results);
        results.extend(all.iter().flatten().filter_map(|it| known.remove_entry(&it.key())));

        let open = |of_release: Vec<Preparation>| {
            of_release.into_iter().filter(|it| !results.contains_key(&it.key())).take(CALLS_MAX)
        };
        all.into_iter().flat_map(open).map(|it| (it.key(), it)).collect()
    }

    async fn prepare(&self, preparation: &Preparation) -> Result<(), String> {
        let Preparation { node, image, .. } = preparation;
        let call = || self.caller.call(*node, TaskImage::clone(image).into(), CallData::default());

        let attempts = async {
            let mut backoff = RETRY;
            for _ in 0..RETRIES_MAX {
                match call().await {
                    Err(VolumeError::Unavailable(_)) => sleep(backoff.next_delay()).await,
                    result => return result,
                }
            }
            call().await
        };

        match timeout(TIMEOUT, attempts).await {
            Ok(result) => result.map(drop).map_err(|error| sanitize_text(&error.to_string())),
            Err(_) => {
                Err(format!("node {node} has not fetched the image within {}", format_duration(TIMEOUT)))
            }
        }
    }
}
