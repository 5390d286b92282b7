//! Replaces the lost copies of uploads, and expires those that nothing uses.

use std::sync::Arc;
use std::time::Duration;

use shoal_control::uploads::{Repairs, Shortage, expiry};
use shoal_state::uploads::in_use;
use tokio::time::sleep;

use super::term::while_leading;
use crate::uploads::UploadKeeper;

/// How often the state is searched for work.
const INTERVAL: Duration = Duration::from_secs(15);
/// How often the managers are asked for all uploads. Only damaged or deleted files need this.
const AUDIT_INTERVAL: Duration = Duration::from_secs(600);

pub(crate) async fn run(keeper: Arc<UploadKeeper>) {
    while_leading(&keeper.raft, |term| run_term(&keeper, term)).await;
}

async fn run_term(keeper: &UploadKeeper, term: u64) {
    // The search for a lost upload can be slow, and must not delay the copies of the others.
    tokio::join!(
        expire(keeper, term),
        Box::pin(audit(keeper, term)),
        Box::pin(repair(keeper, term, Shortage::TooFewCopies)),
        Box::pin(repair(keeper, term, Shortage::NoCopy)),
    );
}

async fn expire(keeper: &UploadKeeper, term: u64) {
    loop {
        sleep(INTERVAL).await;

        let write = expiry(&keeper.raft.state(), (keeper.clock)());
        if let Err(error) = keeper.commit(Some(term), write.as_slice()).await {
            tracing::warn!(%error, "failed to expire uploads; retrying");
        }
    }
}

async fn audit(keeper: &UploadKeeper, term: u64) {
    sleep(INTERVAL).await;
    loop {
        let uploads: Vec<_> = in_use(&keeper.raft.state()).into_iter().cloned().collect();
        if let Err(error) = keeper.survey(Some(term), &keeper.raft.state(), &uploads).await {
            tracing::warn!(%error, "failed to record the holders of uploads; retrying");
        }

        sleep(AUDIT_INTERVAL).await;
    }
}

async fn repair(keeper: &UploadKeeper, term: u64, shortage: Shortage) {
    let mut repairs = Repairs::default();
    loop {
        sleep(INTERVAL).await;

        let due = repairs.start_due(&keeper.raft.state(), shortage, (keeper.clock)());
        for upload in due {
            if let Err(error) = keeper.repair(term, &upload).await {
                tracing::warn!(upload = %upload.image.id, %error, "failed to replace a copy; retrying");
            }
        }
    }
}
