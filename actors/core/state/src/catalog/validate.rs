//! The syntax and the limits of registrations. Errors name the field of Consul's API.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use shoal_model::is_word;
use shoal_model::labels::FAILOVER;

use super::{
    CatalogNode, CheckKind, CheckSpec, CheckStatus, DERIVED_PREFIX, HttpCheck, NODE_MAINTENANCE,
    OUTPUT_BYTES_MAX, Registration, SERVICE_MAINTENANCE_PREFIX, ServiceDefinition, target_host,
};
use crate::requests::RequestError;

const NAME_BYTES_MAX: usize = 256;
/// The default IDs and names of checks contain the ID or name of the instance.
const CHECK_NAME_BYTES_MAX: usize = 512;
pub(super) const TAGS_MAX: usize = 256;
pub(super) const TAG_BYTES_MAX: usize = 2048;
/// Maximum number of metadata entries. This and the next two limits are Consul's.
pub(super) const META_MAX: usize = 64;
const META_KEY_BYTES_MAX: usize = 128;
const META_VALUE_BYTES_MAX: usize = 512;
const TAGGED_ADDRESSES_MAX: usize = 16;
/// Maximum number of checks of one instance, and of node-level checks of one node.
pub(super) const CHECKS_MAX: usize = 32;
/// Maximum size of the tags of an instance together, and of the request of an HTTP check.
const TEXT_BYTES_MAX: usize = 16 * 1024;
/// Shorter intervals are raised to this one, as in Consul.
const INTERVAL_MIN: Duration = Duration::from_secs(1);
const TIMEOUT_DEFAULT: Duration = Duration::from_secs(10);
const DURATION_MAX: Duration = Duration::from_secs(365 * 24 * 3600);

type Checked = Result<(), RequestError>;

pub(super) fn invalid(field: &str, value: &str, expected: &str) -> RequestError {
    let value = &value[..value.floor_char_boundary(NAME_BYTES_MAX)];
    RequestError::Invalid(format!("invalid {field} {value:?}: expected {expected}"))
}

fn at_most(field: &str, count: usize, max: usize, unit: &str) -> Checked {
    if count > max {
        return Err(RequestError::Invalid(format!(
            "invalid {field}: expected at most {max} {unit}, got {count}"
        )));
    }
    Ok(())
}

fn is_text(text: &str, bytes_max: usize) -> bool {
    (1..=bytes_max).contains(&text.len()) && !text.contains(char::is_control)
}

pub(super) fn is_name(name: &str) -> bool {
    is_text(name, NAME_BYTES_MAX)
}

fn name(field: &str, text: &str, bytes_max: usize) -> Checked {
    if is_text(text, bytes_max) {
        return Ok(());
    }
    Err(invalid(field, text, &format!("1 to {bytes_max} bytes without control characters")))
}

pub(super) fn is_meta_pair(key: &str, value: &str) -> bool {
    is_word(key)
        && key.len() <= META_KEY_BYTES_MAX
        && !key.starts_with("consul-")
        && value.len() <= META_VALUE_BYTES_MAX
}

fn meta(field: &str, meta: &BTreeMap<String, String>) -> Checked {
    at_most(field, meta.len(), META_MAX, "entries")?;
    // Clients copy this reserved key from the nodes that they have read.
    let is_valid = |key: &str, value: &str| {
        is_meta_pair(key, value) || key == "consul-network-segment" && value.is_empty()
    };
    match meta.iter().find(|(key, value)| !is_valid(key, value)) {
        Some((key, _)) => Err(invalid(
            &format!("{field} entry"),
            key,
            "a key of up to 128 letters, digits, - and _ that does not start with consul-, and a value of \
             up to 512 bytes",
        )),
        None => Ok(()),
    }
}

/// Parses the metadata entry `failover`, if there is one.
pub(super) fn failover_of(meta: &BTreeMap<String, String>) -> Option<Result<Vec<String>, RequestError>> {
    let parsed = FAILOVER.parse(meta.get("failover")?);
    Some(parsed.map_err(|error| RequestError::Invalid(format!("invalid Meta.failover: {}", error.problem))))
}

/// Accepts an empty address, an IP address or a host name.
fn address(field: &str, text: &str) -> Checked {
    let is_host_name = text.len() <= 253 && text.trim_end_matches('.').split('.').all(is_word);
    match text.parse::<IpAddr>() {
        Ok(address) if !address.is_unspecified() => Ok(()),
        Err(_) if text.is_empty() || is_host_name => Ok(()),
        _ => Err(invalid(field, text, "a specific IP address or a host name")),
    }
}

fn tagged_addresses<'a>(all: impl ExactSizeIterator<Item = (&'a String, &'a String)>) -> Checked {
    at_most("TaggedAddresses", all.len(), TAGGED_ADDRESSES_MAX, "entries")?;
    for (tag, text) in all {
        name("TaggedAddresses key", tag, NAME_BYTES_MAX)?;
        address("TaggedAddresses", text)?;
    }
    Ok(())
}

pub(super) fn node(node: &CatalogNode) -> Checked {
    name("Node", &node.name, NAME_BYTES_MAX)?;
    let is_uuid = node.id.split('-').map(str::len).eq([8, 4, 4, 4, 12])
        && node.id.bytes().all(|byte| byte == b'-' || byte.is_ascii_hexdigit());
    if !node.id.is_empty() && !is_uuid {
        return Err(invalid("ID", &node.id, "a UUID"));
    }
    address("Address", &node.address)?;
    tagged_addresses(node.tagged_addresses.iter())?;
    meta("NodeMeta", &node.meta)
}

fn service(service: &ServiceDefinition) -> Checked {
    name("service name", &service.name, NAME_BYTES_MAX)?;
    name("service ID", &service.id, NAME_BYTES_MAX)?;
    at_most("Tags", service.tags.len(), TAGS_MAX, "tags")?;
    at_most("Tags", service.tags.iter().map(String::len).max().unwrap_or(0), TAG_BYTES_MAX, "bytes per tag")?;
    at_most("Tags", service.tags.iter().map(String::len).sum(), TEXT_BYTES_MAX, "bytes")?;
    address("Address", &service.address)?;
    tagged_addresses(service.tagged_addresses.iter().map(|(tag, it)| (tag, &it.address)))?;
    if service.weights.passing == 0 {
        return Err(invalid("Weights.Passing", "0", "at least 1"));
    }
    meta("Meta", &service.meta)
}

fn http_request(request: &HttpCheck) -> Checked {
    let headers = request.headers.iter().map(|(name, value)| name.len() + value.0.len() + 4);
    let text = [&request.url, &request.method, &request.tls_server_name].map(String::len);
    let bytes = headers.chain(text).sum::<usize>() + request.body.0.len();
    at_most("HTTP, Header and Body", bytes, TEXT_BYTES_MAX, "bytes")?;
    if !request.method.is_empty() && !is_word(&request.method) {
        return Err(invalid("Method", &request.method, "an HTTP method such as GET"));
    }
    let has_line_break = |bytes: &[u8]| bytes.iter().any(|byte| matches!(byte, b'\r' | b'\n' | 0));
    match request
        .headers
        .iter()
        .find(|(name, value)| has_line_break(name.as_bytes()) || has_line_break(&value.0))
    {
        Some((name, _)) => Err(invalid("Header", name, "a name and value without line breaks")),
        None => Ok(()),
    }
}

fn check(spec: &CheckSpec) -> Checked {
    name("check Name", &spec.name, CHECK_NAME_BYTES_MAX)?;
    name("CheckID", &spec.id, CHECK_NAME_BYTES_MAX)?;
    if [DERIVED_PREFIX, NODE_MAINTENANCE, SERVICE_MAINTENANCE_PREFIX].iter().any(|it| spec.id.starts_with(it))
    {
        return Err(invalid("CheckID", &spec.id, "an ID that is not reserved"));
    }
    at_most("ServiceID", spec.service_id.len(), CHECK_NAME_BYTES_MAX * 2, "bytes")?;
    at_most("Notes", spec.notes.len(), OUTPUT_BYTES_MAX, "bytes")
}

/// Validates the definition of a check that a node runs.
fn probe(kind: &CheckKind) -> Checked {
    let error = |message: &str| Err(RequestError::Invalid(message.to_owned()));
    match kind {
        CheckKind::Passive | CheckKind::Maintenance => {
            error("invalid check: expected one of HTTP, TCP or TTL")
        }
        CheckKind::Ttl(ttl) if ttl.is_zero() => error("invalid TTL: expected a positive duration"),
        CheckKind::Ttl(_) => Ok(()),
        CheckKind::Http { interval, .. } | CheckKind::Tcp { interval, .. } if interval.is_zero() => {
            error("invalid Interval: expected a positive duration")
        }
        // The URL is not quoted, because it can contain a password.
        CheckKind::Http { request, .. } => match target_host(kind) {
            Some(host) if !host.is_empty() && !request.url.contains(char::is_control) => {
                http_request(request)
            }
            _ => error("invalid HTTP: expected a URL that starts with http:// or https://"),
        },
        CheckKind::Tcp { address, .. } => match target_host(kind) {
            Some(_) if is_name(address) => Ok(()),
            _ => Err(invalid("TCP", address, "HOST:PORT")),
        },
    }
}

/// Applies the default timeout, and the bounds of a check's durations.
pub(super) fn limit_timing(kind: &mut CheckKind) {
    match kind {
        CheckKind::Http { interval, timeout, .. } | CheckKind::Tcp { interval, timeout, .. } => {
            *interval = (*interval).clamp(INTERVAL_MIN, DURATION_MAX);
            *timeout = if timeout.is_zero() { TIMEOUT_DEFAULT } else { (*timeout).min(DURATION_MAX) };
        }
        CheckKind::Ttl(ttl) => *ttl = (*ttl).min(DURATION_MAX),
        CheckKind::Passive | CheckKind::Maintenance => {}
    }
}

pub(super) fn truncated(text: &str) -> String {
    text[..text.floor_char_boundary(OUTPUT_BYTES_MAX)].to_owned()
}

/// Returns the registration with Consul's defaults. With `is_agent`, the node runs the checks, and
/// they belong to the registration's instance. Otherwise they become passive.
pub(super) fn registration(
    registration: &Registration,
    is_agent: bool,
) -> Result<Registration, RequestError> {
    let mut result = registration.clone();
    at_most("Checks", result.checks.len(), CHECKS_MAX, "checks")?;
    if let Some(definition) = &mut result.service {
        if definition.id.is_empty() {
            definition.id.clone_from(&definition.name);
        }
        service(definition)?;
    }
    let (mut ids, has_several) = (BTreeSet::new(), result.checks.len() > 1);
    for (position, (spec, status)) in result.checks.iter_mut().enumerate() {
        if let Some(service) = result.service.as_ref().filter(|_| is_agent) {
            let suffix = if has_several { format!(":{}", position + 1) } else { String::new() };
            fill(&mut spec.id, format!("service:{}{suffix}", service.id));
            fill(&mut spec.name, format!("Service '{}' check", service.name));
            spec.service_id.clone_from(&service.id);
        }
        fill(&mut spec.id, spec.name.clone());
        fill(&mut spec.name, spec.id.clone());
        check(spec)?;
        if is_agent {
            probe(&spec.kind)?;
            limit_timing(&mut spec.kind);
            spec.deregister_after =
                spec.deregister_after.filter(|it| !it.is_zero()).map(|it| it.min(DURATION_MAX));
        } else {
            (spec.kind, spec.deregister_after) = (CheckKind::Passive, None);
        }
        if !ids.insert(spec.id.clone()) {
            return Err(invalid("CheckID", &spec.id, "a different ID for each check"));
        }
        *status = CheckStatus { health: status.health, output: truncated(&status.output) };
    }
    Ok(result)
}

fn fill(field: &mut String, default: String) {
    if field.is_empty() {
        *field = default;
    }
}
