//! Builds schedulers for requests that evaluate a placement.

use shoal_control::scheduler::Scheduler;
use shoal_state::store::State;
use tokio::sync::Semaphore;

use crate::http::error::HttpError;

/// Limits the number of schedulers that are built concurrently.
static PERMITS: Semaphore = Semaphore::const_new(2);

/// Builds a scheduler for `state`. This visits every task and container, so it runs on a blocking
/// thread, where it does not delay other requests.
pub(crate) async fn build(state: &State) -> Result<Scheduler, HttpError> {
    let failed = |error: &dyn std::fmt::Display| {
        HttpError::internal(format!("failed to evaluate the placement: {error}"))
    };
    let permit = PERMITS.acquire().await.map_err(|error| failed(&error))?;
    let state = state.clone();
    let work = move || {
        // The work continues if the client disconnects, so it owns the permit.
        let _permit = permit;
        Scheduler::new(&state)
    };
    tokio::task::spawn_blocking(work).await.map_err(|error| failed(&error))
}
