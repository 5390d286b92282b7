//! Builds schedulers for requests that evaluate a placement.

use shoal_control::scheduler::Scheduler;
use shoal_state::store::State;
use tokio::sync::Semaphore;

use crate::context::Context;
use crate::http::error::HttpError;

/// Limits the number of schedulers that are built concurrently for administrators.
static PERMITS: Semaphore = Semaphore::const_new(2);

/// Builds a scheduler for `state`. This visits every task and container, so it runs on a blocking
/// thread, where it does not delay other requests.
pub(crate) async fn build(context: &Context, state: &State) -> Result<Scheduler, HttpError> {
    let state = state.clone();
    let built = context.run_blocking(&PERMITS, move || Scheduler::new(&state)).await;
    built.map_err(|error| HttpError::internal(format!("failed to evaluate the placement: {error}")))
}
