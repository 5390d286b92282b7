//! Releases the attachments of removed containers before their network is removed.
//!
//! Nodes report removed containers by themselves, but a client such as `docker compose down` removes
//! the network before that report arrives.

use std::time::Duration;

use bytes::Bytes;
use hyper::{Method, StatusCode};
use shoal_agent::attach::AttachRequest;
use shoal_model::{Attachment, ContainerId, NetworkId};
use shoal_state::store::State;

use crate::context::Context;
use crate::engine::engines;
use crate::http::body::BODY_BYTES_MAX;
use crate::http::query::escape;

/// Time allowed for all containers of one network.
const TIMEOUT: Duration = Duration::from_secs(5);

/// Releases the attachments in `network`, up to the first one whose container may still exist. Does
/// nothing if a service keeps the network in use anyway.
pub(super) async fn release(context: &Context, state: &State, network: NetworkId) {
    if state.services().any(|service| service.networks.iter().any(|it| it.network == network)) {
        return;
    }
    let members: Vec<_> = state
        .attachments()
        .filter(|attachment| attachment.networks.iter().any(|it| it.network.id == network))
        .collect();

    let release_all = async {
        for attachment in members {
            if !is_removed(context, state, attachment).await {
                break;
            }
            let request = AttachRequest::Detach { id: attachment.id, network: None };
            if context.api.attach_on(attachment.node, request).await.is_err() {
                break;
            }
        }
    };
    // An attachment that remains makes the removal fail with the name of its container.
    let _ = tokio::time::timeout(TIMEOUT, Box::pin(release_all)).await;
}

/// Returns whether the engine confirms that a standalone container no longer exists.
async fn is_removed(context: &Context, state: &State, attachment: &Attachment) -> bool {
    let is_cluster_container = state.container(ContainerId::of_attachment(attachment.id)).is_some();
    if is_cluster_container || attachment.container.is_empty() {
        return false;
    }

    let path = format!("/containers/{}/json", escape(&attachment.container));
    let Ok(request) = engines::request(Method::GET, &path, Bytes::new()) else { return false };
    let reply = engines::fetch_within(context, attachment.node, request, TIMEOUT, BODY_BYTES_MAX).await;
    reply.is_ok_and(|(status, _)| status == StatusCode::NOT_FOUND)
}
