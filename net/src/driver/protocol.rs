//! The requests of libnetwork's remote driver protocol (`libnetwork/docs/remote.md` in Moby).

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;

use ipnet::IpNet;
use serde::Deserialize;
use serde_json::{Value, json};
use shoal_model::EndpointOption;

use super::endpoints::{EndpointId, Endpoints};
use crate::host::links::mac_address_text;

const NOT_ATTACHED: &str = "the cluster has not attached this container, because the request went to \
    the engine's socket instead of Shoal's: run `systemctl enable --now shoal-docker-socket` or \
    `export DOCKER_HOST=unix:///run/shoal/shoal.sock` (the default path), remove the container if \
    the command created it, and repeat the command";

/// The fields of all requests about an endpoint.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Request {
    #[serde(rename = "EndpointID")]
    id: EndpointId,
    interface: Option<Interface>,
    options: Option<BTreeMap<String, Value>>,
    sandbox_key: Option<PathBuf>,
}

impl Request {
    /// Fails for a container that was attached without Shoal. The engine has chosen its addresses
    /// without knowing those on other hosts, and no manager has checked that the network is attachable.
    fn option(&self) -> io::Result<EndpointOption> {
        let option = self.options.as_ref().and_then(|options| options.get(EndpointOption::KEY)?.as_str());
        option.ok_or_else(|| io::Error::other(NOT_ATTACHED))?.parse().map_err(io::Error::other)
    }
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct Interface {
    address: String,
    #[serde(rename = "AddressIPv6")]
    address_ipv6: String,
    mac_address: String,
}

pub(super) fn error(message: &str) -> Value {
    json!({"Err": message})
}

/// Returns the response to the request for `path`.
pub(super) fn handle(endpoints: &mut Endpoints, path: &str, body: &[u8]) -> Value {
    let request = || serde_json::from_slice::<Request>(body).map_err(io::Error::other);
    let response = match path.strip_prefix("/NetworkDriver.").unwrap_or(path) {
        "/Plugin.Activate" => Ok(json!({"Implements": ["NetworkDriver"]})),
        "GetCapabilities" => Ok(json!({"Scope": "local", "ConnectivityScope": "local"})),
        "CreateEndpoint" => request().and_then(|request| create(endpoints, request)),
        "Join" => request().and_then(|request| join(endpoints, request)),
        "Leave" => request().and_then(|request| endpoints.leave(&request.id)).map(|()| json!({})),
        "DeleteEndpoint" => request().and_then(|request| endpoints.delete(&request.id)).map(|()| json!({})),
        // A network has no state of its own: its bridge comes and goes with its endpoints.
        _ => Ok(json!({})),
    };
    response.unwrap_or_else(|cause| error(&cause.to_string()))
}

fn create(endpoints: &mut Endpoints, request: Request) -> io::Result<Value> {
    let option = request.option()?;
    let interface = request.interface.unwrap_or_default();
    let addresses: Vec<IpNet> = [interface.address, interface.address_ipv6]
        .iter()
        .filter_map(|address| address.parse().ok())
        .collect();
    let first = addresses.first().ok_or_else(|| io::Error::other("the endpoint has no address"))?;
    let mac = mac_address_text(first.addr());
    endpoints.create(request.id, option, addresses)?;
    // The engine rejects a response with a value that it has set itself.
    Ok(if interface.mac_address.is_empty() { json!({"Interface": {"MacAddress": mac}}) } else { json!({}) })
}

fn join(endpoints: &mut Endpoints, request: Request) -> io::Result<Value> {
    let sandbox = request.sandbox_key.ok_or_else(|| io::Error::other("the request has no sandbox"))?;
    endpoints.join(&request.id, sandbox)?;
    // With a gateway or a default route here, the engine would not connect its gateway bridge.
    Ok(json!({"InterfaceName": {"SrcName": request.id.container_device(), "DstPrefix": "eth"}}))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endpoint_without_the_option_is_rejected_with_the_remedy() {
        let request = json!({"EndpointID": "0123456789abcdef", "Options": {"other": "x"}});
        let error = Request::deserialize(request).unwrap().option().unwrap_err().to_string();
        assert!(error.contains("DOCKER_HOST=unix:///run/shoal/shoal.sock"), "{error}");
    }
}
