//! Removes a preview before it expires.

use std::time::Duration;

use shoal_api_types::Empty;
use shoal_api_types::v1::operations::RemovePreview;
use shoal_control::previews::cleanups;
use shoal_model::Quoted;
use shoal_state::releases::ReleaseWrite;
use shoal_state::tenancy::previews;
use tokio::time::{sleep, timeout};

use crate::context::Context;
use crate::http::error::HttpError;
use crate::http::reply::{Handled, Reply};

/// Time for the tasks to stop and the volumes to be deleted. The leader continues afterwards.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

pub(crate) async fn remove(
    context: &Context,
    RemovePreview { name, preview }: RemovePreview,
) -> Handled<Empty> {
    let state = context.read_fresh().await?;
    let all = state.tenants().of_previews(&name).map(|tenant| previews(&state, tenant)).unwrap_or_default();
    let stack = all.into_iter().find(|it| it.name == preview).map(|it| it.stack).ok_or_else(|| {
        HttpError::not_found(format!(
            "preview {} of stack {} not found: see `shoal preview ls`",
            Quoted(&preview),
            Quoted(&name)
        ))
    })?;

    let write = ReleaseWrite::RemovePreview { stack: stack.clone(), only_if_expired: false };
    context.propose(Vec::new(), vec![write.into()]).await?;

    // The client may want to deploy the preview again, which its old volumes would prevent.
    let _ = timeout(CLEANUP_TIMEOUT, async {
        while has_cleanups(context, &stack) {
            sleep(POLL_INTERVAL).await;
        }
    })
    .await;
    Ok(Reply::empty_object())
}

/// Reads the whole state, because a tenant's view lacks the pins of removed services.
fn has_cleanups(context: &Context, stack: &str) -> bool {
    context.server.node.state().is_ok_and(|state| cleanups(&state).iter().any(|it| it.stack == stack))
}
