//! The leader's loop that looks up tags and starts image updates.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use prometheus_client::metrics::counter::Counter;
use rand::{Rng as _, SeedableRng as _};
use rand_chacha::ChaCha12Rng;
use shoal_agent::image::LookupError;
use shoal_control::image_updates::{decide, due_lookups};
use shoal_model::{BoxFuture, ContainerSpec, Digest};
use shoal_raft::RaftHandle;
use shoal_state::plan::Step;
use shoal_state::store::Command;
use tokio::time::sleep;

use super::term::while_leading;
use crate::clock::Clock;

/// Time between passes. It also limits the rate of each owner's lookups.
const INTERVAL: Duration = Duration::from_secs(3);
/// A result that was not stored causes another lookup, and registries limit those.
const FAILURE_DELAY: Duration = Duration::from_secs(30);

/// Asks a registry for the digest of a container's image, with a timeout.
pub type LookUpImage =
    Arc<dyn Fn(ContainerSpec) -> BoxFuture<'static, Result<Digest, LookupError>> + Send + Sync>;

pub(crate) struct ImageUpdateLoop {
    pub(crate) raft: RaftHandle,
    pub(crate) clock: Clock,
    pub(crate) look_up: LookUpImage,
    pub(crate) lookups: Counter,
}

impl ImageUpdateLoop {
    pub(crate) async fn run(self, mut seeds: ChaCha12Rng) {
        while_leading(&self.raft, |term| self.run_term(term, seeds.next_u64())).await;
    }

    async fn run_term(&self, term: u64, seed: u64) {
        let mut rng = ChaCha12Rng::seed_from_u64(seed);
        loop {
            sleep(INTERVAL).await;

            let results = self.look_up_due().await;
            self.commit(term, results).await;

            let plan = decide(&self.raft.state(), (self.clock)(), &mut rng);
            for reason in &plan.reasons {
                tracing::info!("{reason}");
            }
            self.commit(term, plan.steps).await;
        }
    }

    async fn look_up_due(&self) -> Vec<Step> {
        let state = self.raft.state();
        let due = due_lookups(&state, (self.clock)());
        self.lookups.inc_by(due.len() as u64);

        let requests: Vec<_> = due.iter().map(|lookup| (self.look_up)(lookup.request())).collect();
        let results = join_all(requests).await;

        let now = (self.clock)();
        due.iter().zip(&results).flat_map(|(lookup, found)| lookup.record(&state, found, now)).collect()
    }

    async fn commit(&self, term: u64, steps: Vec<Step>) {
        let mut has_failed = false;
        for Step { expects, writes } in steps {
            let command = Command { term: Some(term), at: (self.clock)(), expects, writes };
            if let Err(error) = self.raft.propose(command).await {
                tracing::warn!(%error, "failed to record an image update; retrying");
                has_failed = true;
            }
        }

        if has_failed {
            sleep(FAILURE_DELAY).await;
        }
    }
}
