//! Fuzzing entry points for the parsers of API requests.

use shoal_model::{ClusterSpec, ContentKind, Service, ServiceId};
use shoal_state::store::State;

use super::convert::content::content_spec;
use super::convert::network::network_spec;
use super::convert::{insert_defaults, node_spec, service_json, service_spec, swarm_spec};
use crate::http::decode::decode;
use crate::http::path::ApiVersion;
use crate::http::query::{Filters, Query};
use shoal_api_types::{InitRequest, JoinRequest, SwarmSpec};

/// Parses a request body. The first byte selects the request type.
pub fn body(data: &[u8]) {
    let Some((call, bytes)) = data.split_first() else { return };
    match call % 8 {
        0 => service(bytes),
        1 => drop(decode(bytes, "Spec").and_then(node_spec)),
        2 => {
            drop(decode(bytes, "Spec").and_then(|json: SwarmSpec| swarm_spec(json, &ClusterSpec::default())))
        }
        3 => drop(decode::<InitRequest>(bytes, "")),
        4 => drop(decode(bytes, "").and_then(network_spec)),
        5 => drop(decode(bytes, "Spec").and_then(|json| content_spec(ContentKind::Secret, json))),
        6 => drop(decode(bytes, "Spec").and_then(|json| content_spec(ContentKind::Config, json))),
        _ => drop(decode::<JoinRequest>(bytes, "")),
    }
}

/// Checks that an accepted service spec survives a round trip through its JSON representation.
fn service(bytes: &[u8]) {
    let state = State::default();
    let Ok(spec) = decode(bytes, "Spec").and_then(|json| service_spec(json, &state)) else { return };
    let id = ServiceId::from_u128(1);
    let service = Service::new(id, spec);
    let json = service_json(&service, &state, None);
    let shown = serde_json::to_value(&json).expect("a service is JSON");
    let again = serde_json::to_vec(&shown["Spec"]).expect("a specification is JSON");
    let again = decode(&again, "Spec").and_then(|json| service_spec(json, &state));
    assert_eq!(again.ok(), Some(service.spec), "{shown}");
    let mut json = json;
    insert_defaults(&mut json);
}

/// Parses `text` as an API version, a query string and a filter set.
pub fn query(text: &str) {
    let _ = ApiVersion::parse(text);
    if let Ok(query) = Query::parse(Some(text)) {
        let _ = Filters::parse(query.get("filters"));
    }
    let _ = Filters::parse(Some(text));
}
