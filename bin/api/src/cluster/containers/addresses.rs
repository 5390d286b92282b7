//! Static addresses on overlay networks. They are kept in the container's record, from which the
//! managers allocate them when its node attaches it.

use std::net::IpAddr;
use std::sync::Arc;

use axum::body::Body;
use hyper::Request;
use serde_json::{Value, json};
use shoal_model::{ClusterContainerSpec, Network};
use shoal_state::store::State;

use super::find::Found;
use super::host_of;
use super::json::{self, text};
use crate::context::Context;
use crate::handlers::containers;
use crate::http::error::HttpError;

/// Moves the addresses in an endpoint's folded settings to `addresses`, where they replace earlier
/// ones for `network`.
///
/// # Errors
/// 400 if an address is malformed or outside the network's subnets.
pub(super) fn take(
    endpoint: &mut Value,
    network: &Network,
    addresses: &mut Vec<IpAddr>,
) -> Result<(), HttpError> {
    let info = network.info();
    addresses.retain(|address| !info.contains(*address));
    let Some(config) = endpoint.get_mut("IPAMConfig") else { return Ok(()) };
    for (field, is_v4) in [("IPv4Address", true), ("IPv6Address", false)] {
        let Some(value) = config.get_mut(field).map(Value::take).filter(json::is_set) else { continue };
        let address = text(&value).parse::<IpAddr>().ok();
        addresses.push(address.filter(|it| it.is_ipv4() == is_v4 && info.contains(*it)).ok_or_else(
            || {
                let name = &info.name;
                HttpError::invalid(format!(
                    "invalid {field} {value}: expected an address in a subnet of network {name}"
                ))
            },
        )?);
    }
    Ok(())
}

/// Disconnects the container that Compose is replacing from the networks in which the new one
/// needs its address. Compose removes it only after it has created the new one.
pub(super) async fn take_over(
    context: &Arc<Context>,
    state: &State,
    spec: &ClusterContainerSpec,
) -> Result<(), HttpError> {
    let Some(replica) = spec.compose_replica().filter(|_| !spec.addresses.is_empty()) else { return Ok(()) };
    for old in state.containers().filter(|old| old.spec.compose_replica() == Some(replica)) {
        let memberships = state.attachment(old.id.as_attachment()).into_iter().flat_map(|it| &it.networks);
        for held in memberships.filter(|it| it.addresses.iter().any(|it| spec.addresses.contains(it))) {
            let (found, network) = (Found::of_record(old), &held.network.name);
            let request = Request::post(format!("/networks/{network}/disconnect"))
                .header(hyper::header::CONTENT_TYPE, "application/json")
                .body(Body::from(json!({"Container": found.id}).to_string()))
                .map_err(|error| HttpError::internal(error.to_string()))?;
            // If the engine refuses, the create fails because the address is in use.
            containers::disconnect(context, host_of(context, &found)?, request, network).await?;
        }
    }
    Ok(())
}
