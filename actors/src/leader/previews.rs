//! Removes expired previews, and deletes the volumes of removed ones.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use shoal_control::previews::{Cleanup, Verdict, cleanups, expirations};
use shoal_model::Backoff;
use shoal_state::storage::{VolumeError, plan_removal, set_aside_copies};
use shoal_state::store::{Command, Write};
use tokio::time::sleep;

use super::term::while_leading;
use crate::clock::Clock;
use crate::volumes::{VolumeCaller, unavailable};

/// The time between two searches for work, which grows while some of it fails.
const INTERVAL: Backoff = Backoff::new(Duration::from_secs(2), Duration::from_secs(30));
/// Maximum number of volumes that are deleted at the same time.
const DELETIONS_MAX: usize = 8;

pub(crate) struct PreviewReaper {
    pub(crate) volumes: Arc<VolumeCaller>,
    pub(crate) clock: Clock,
}

impl PreviewReaper {
    pub(crate) async fn run(self) {
        while_leading(&self.volumes.raft, |term| self.run_term(term)).await;
    }

    async fn run_term(&self, term: u64) {
        // A slow disk must not delay the expiration of other previews.
        tokio::join!(self.expire(term), self.clean_up_all(term));
    }

    async fn expire(&self, term: u64) {
        let mut interval = INTERVAL;
        loop {
            sleep(interval.next_delay()).await;

            let due = expirations(&self.volumes.raft.state(), (self.clock)());
            let mut result = Ok(());
            for writes in due {
                result = self.commit(term, writes).await.and(result);
            }

            match result {
                Ok(()) => interval.reset(),
                Err(error) => tracing::warn!(%error, "failed to remove an expired preview; retrying"),
            }
        }
    }

    async fn clean_up_all(&self, term: u64) {
        let mut interval = INTERVAL;
        loop {
            sleep(interval.next_delay()).await;

            let due = cleanups(&self.volumes.raft.state());
            let mut has_failed = false;
            for batch in due.chunks(DELETIONS_MAX) {
                let running: Vec<_> = batch.iter().map(|it| Box::pin(self.clean_up(term, it))).collect();
                let results = join_all(running).await;

                for (Cleanup { volume, .. }, result) in batch.iter().zip(results) {
                    if let Err(error) = result {
                        tracing::warn!(%volume, %error, "failed to delete a preview's volume; retrying");
                        has_failed = true;
                    }
                }
            }

            if !has_failed {
                interval.reset();
            }
        }
    }

    async fn clean_up(&self, term: u64, cleanup: &Cleanup) -> Result<(), VolumeError> {
        let Cleanup { stack, volume, nodes, .. } = cleanup;
        if cleanup.awaits_tasks(&self.volumes.raft.state()) {
            return Ok(());
        }

        let mut owners = BTreeMap::new();
        for &node in nodes {
            owners.insert(node, self.volumes.owner(node, volume, stack).await?);
        }

        let verdict = cleanup.verdict(&self.volumes.raft.state(), &owners);
        match verdict {
            Verdict::Delete(removal) => {
                self.remove_copies(volume).await;
                Box::pin(self.volumes.remove(&removal, &self.clock)).await?;
                tracing::info!(%stack, %volume, "deleted the volume of a removed preview");
            }
            Verdict::Keep(writes) => {
                self.commit(term, writes).await?;
                tracing::warn!(%stack, %volume, "kept a volume that the removed preview has not created");
            }
            Verdict::Wait => {}
        }
        Ok(())
    }

    /// The copies go first, because nothing would show their owner once the volume is gone. Any worker can
    /// report one, so a failure does not keep the volume.
    async fn remove_copies(&self, volume: &str) {
        let state = self.volumes.raft.state();

        for copy in set_aside_copies(&state, volume) {
            let Ok(removal) = plan_removal(&state, copy.name, None) else { continue };
            if let Err(error) = Box::pin(self.volumes.remove(&removal, &self.clock)).await {
                tracing::warn!(volume = copy.name, %error, "failed to delete a copy of a preview's volume");
            }
        }
    }

    async fn commit(&self, term: u64, writes: Vec<Write>) -> Result<(), VolumeError> {
        let command = Command { term: Some(term), at: (self.clock)(), writes, ..Command::default() };
        self.volumes.raft.propose(command).await.map(drop).map_err(unavailable)
    }
}
