//! Replaces the lost copies of uploads, and expires those that nothing uses.

use std::cmp::Reverse;
use std::sync::Arc;
use std::time::Duration;

use shoal_control::uploads::expiry;
use shoal_model::Backoff;
use shoal_state::uploads::in_use;

use super::term::while_leading;
use crate::uploads::{CopyError, UploadKeeper};

/// The interval grows while a copy fails.
const INTERVAL: Backoff = Backoff::new(Duration::from_secs(15), Duration::from_secs(120));

pub(crate) async fn run(keeper: Arc<UploadKeeper>) {
    while_leading(&keeper.raft, |_| run_term(&keeper)).await;
}

async fn run_term(keeper: &UploadKeeper) {
    let mut interval = INTERVAL;
    loop {
        tokio::time::sleep(interval.next_delay()).await;
        match maintain(keeper).await {
            Ok(()) => interval.reset(),
            Err(error) => tracing::warn!(%error, "failed to maintain the uploads; retrying"),
        }
    }
}

async fn maintain(keeper: &UploadKeeper) -> Result<(), CopyError> {
    let state = keeper.raft.state();
    if state.uploads().iter().len() == 0 {
        return Ok(());
    }
    keeper.commit(expiry(&state, (keeper.clock)()).as_slice()).await?;

    // The manager that receives an upload makes its first copies, before any release uses it.
    let mut uploads: Vec<_> = in_use(&state).into_iter().cloned().collect();
    uploads.sort_by_key(|upload| Reverse(upload.renewed_at));
    let mut survey = keeper.survey(&state, &uploads).await?;

    let mut result = Ok(());
    for upload in &uploads {
        result = result.and(keeper.complete(&state, &mut survey, upload).await);
    }
    result
}
