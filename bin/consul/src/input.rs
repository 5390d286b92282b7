//! Decodes request bodies.
//!
//! Clients send every field that their version of Consul has, mostly with empty values. Such fields
//! are removed first, so that the input types list only the implemented fields.

use std::time::Duration;

use serde::de::{DeserializeOwned, Error as _};
use serde::{Deserialize, Deserializer};
use serde_json::Value;
use shoal_api::extension::{decode as decode_strictly, is_neutral};
use shoal_model::units::parse_duration;

use crate::error::Error;

/// Fields whose keys the client chooses. All names in this file are compared ignoring case.
const MAPS: [&str; 4] = ["Meta", "NodeMeta", "TaggedAddresses", "Header"];

/// Fields without effect. Most come from responses that a client sends back. The first two repeat
/// the request's token.
const IGNORED: [&str; 11] = [
    "Token",
    "WriteRequest",
    "CreateIndex",
    "ModifyIndex",
    "ContentHash",
    "ServiceName",
    "ServiceTags",
    "Type",
    "ExposedPort",
    "Definition",
    "OutputMaxSize",
];

/// Features that are not supported, with their fields.
const UNSUPPORTED: [(&str, &[&str]); 11] = [
    ("script and Docker checks are", &["Args", "ScriptArgs", "Script", "Shell", "DockerContainerID"]),
    ("gRPC checks are", &["GRPC", "GRPCUseTLS"]),
    ("alias checks are", &["AliasNode", "AliasService"]),
    ("this kind of check is", &["H2PING", "H2PingUseTLS", "UDP", "OSService", "TCPUseTLS", "SessionName"]),
    ("check thresholds are", &THRESHOLDS),
    ("Connect is", &["Kind", "Proxy", "Connect", "ProxyDestination"]),
    ("namespaces are", &["Namespace"]),
    ("admin partitions are", &["Partition"]),
    ("changes to imported services are", &["PeerName"]),
    ("localities are", &["Locality"]),
    ("Unix sockets and multiple ports are", &["SocketPath", "Ports"]),
];
const THRESHOLDS: [&str; 3] = ["SuccessBeforePassing", "FailuresBeforeWarning", "FailuresBeforeCritical"];

/// Decodes JSON. Field names ignore case and underscores, and `null` means absent.
///
/// # Errors
/// 400 with the name of the field that is invalid, unknown or not supported.
pub(crate) fn decode<T: DeserializeOwned>(body: &[u8]) -> Result<T, Error> {
    let failed = |problem: String| Error::invalid(format!("Request decode failed: {problem}"));
    let mut value: Value = serde_json::from_slice(body).map_err(|error| failed(error.to_string()))?;
    normalize(&mut value)?;
    decode_strictly(value.to_string().as_bytes(), "").map_err(|error| failed(error.message))
}

fn is_one_of(name: &str, names: &[&str]) -> bool {
    names.iter().any(|other| other.eq_ignore_ascii_case(name))
}

/// The JSON parser limits the depth of the recursion.
fn normalize(value: &mut Value) -> Result<(), Error> {
    let fields = match value {
        Value::Array(items) => return items.iter_mut().try_for_each(normalize),
        Value::Object(fields) => fields,
        _ => return Ok(()),
    };
    for (key, mut value) in std::mem::take(fields) {
        let name = key.replace('_', "");
        if let Some((feature, _)) = UNSUPPORTED.iter().find(|(_, names)| is_one_of(&name, names)) {
            if is_default(&name, &value) {
                continue;
            }
            return Err(Error::invalid(format!("Invalid field {key}: {feature} not supported")));
        }
        if !is_one_of(&name, &MAPS) {
            normalize(&mut value)?;
        }
        if !value.is_null() && !is_one_of(&name, &IGNORED) {
            fields.insert(name, value);
        }
    }
    Ok(())
}

fn is_default(name: &str, value: &Value) -> bool {
    // An empty `SidecarService` requests a proxy with the default settings.
    let is_sidecar = |(key, value): (&String, &Value)| {
        is_one_of(&key.replace('_', ""), &["SidecarService"]) && !value.is_null()
    };
    (is_neutral(value) && !value.as_object().into_iter().flatten().any(is_sidecar))
        || (is_one_of(name, &THRESHOLDS) && value.as_u64() == Some(1))
        || (is_one_of(name, &["Namespace", "Partition"]) && value.as_str() == Some("default"))
}

/// A duration, written as text such as `1m30s` or as a number of nanoseconds. Zero means absent.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct GoDuration(pub(crate) Duration);

impl GoDuration {
    pub(crate) fn positive(self) -> Option<Duration> {
        Some(self.0).filter(|duration| !duration.is_zero())
    }
}

impl<'de> Deserialize<'de> for GoDuration {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let value = Value::deserialize(deserializer)?;
        let duration = match &value {
            Value::String(text) if text.is_empty() => Some(Duration::ZERO),
            Value::String(text) => parse_duration(text),
            other => other
                .as_f64()
                .filter(|nanos| (0.0..9e18).contains(nanos))
                .map(|nanos| Duration::from_nanos(nanos as u64)),
        };
        duration.map(Self).ok_or_else(|| {
            D::Error::custom(format!("invalid duration {value}: expected a value such as \"10s\""))
        })
    }
}
