//! Sends a worker's requests to the managers.

use std::time::Duration;

use serde::de::DeserializeOwned;
use shoal_net::{Endpoint, Peer};
use shoal_wire::v1::Outcome;
use shoal_wire::{Body, Kind};

use crate::error::{ApiError, outcome_result};
use crate::peer_addresses::PeerAddresses;

/// Timeout for one manager's response. It allows time for the manager to perform a linearizable
/// read and then commit a proposal.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(7);
/// Total timeout across all managers.
pub(crate) const TOTAL_TIMEOUT: Duration = Duration::from_secs(15);

/// The response to a node for which [`shoal_state::store::State::is_suspended`] is true.
pub(crate) const SUSPENDED: &str =
    "this node has not recovered from a restore yet: run `shoal cluster backup status`";

/// A client for requests that any manager can handle. Cheap to clone.
#[derive(Clone)]
pub(crate) struct ManagerClient {
    pub(crate) endpoint: Endpoint,
    pub(crate) addresses: PeerAddresses,
}

impl ManagerClient {
    /// Sends a request to one manager after the other, until one of them can handle it.
    pub(crate) async fn call<T: DeserializeOwned>(&self, kind: Kind, body: &dyn Body) -> Result<T, ApiError> {
        let asking = async {
            let mut last = Outcome::Unavailable("no known manager".into());
            for (id, addr) in self.addresses.candidates() {
                let peer = Peer { node_id: Some(id), addr };
                let call = self.endpoint.call(&peer, kind, body, RESPONSE_TIMEOUT).await;
                let response = call
                    .map_err(|error| error.to_string())
                    .and_then(|response| response.decode::<Outcome<T>>().map_err(|error| error.to_string()));
                match response {
                    // Another manager may be able to reach a leader.
                    Ok(response @ (Outcome::Unavailable(_) | Outcome::NotLeader(_))) => last = response,
                    Ok(response) => return response,
                    Err(error) => last = Outcome::Unavailable(error),
                }
            }
            last
        };
        let response = tokio::time::timeout(TOTAL_TIMEOUT, asking).await;
        outcome_result(
            response.unwrap_or_else(|_| Outcome::Unavailable("timed out waiting for a manager".into())),
        )
    }
}
