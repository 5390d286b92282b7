//! Converts endpoint specifications and published ports.

use std::collections::BTreeSet;

use shoal_model::limits::{PORT_NAME_BYTES_MAX, PORTS_MAX};
use shoal_model::{EndpointMode, EndpointSpec, PortConfig, PortMode, Protocol};

use super::{check_count, name_of, non_default, parse_name, short};
use crate::http::error::HttpError;
use shoal_api_types::{self as types, Port};

const MODES: [(&str, EndpointMode); 2] = [("vip", EndpointMode::Vip), ("dnsrr", EndpointMode::Dnsrr)];
const PROTOCOLS: [(&str, Protocol); 3] =
    [("tcp", Protocol::Tcp), ("udp", Protocol::Udp), ("sctp", Protocol::Sctp)];
const PUBLISH_MODES: [(&str, PortMode); 2] = [("ingress", PortMode::Ingress), ("host", PortMode::Host)];

/// Converts and validates a service's endpoint specification.
pub(super) fn endpoint(path: &str, json: types::EndpointSpec) -> Result<EndpointSpec, HttpError> {
    let mode = parse_name(&format!("{path}.Mode"), json.mode.as_deref(), &MODES)?;
    let mut taken = BTreeSet::new();
    let mut ports = Vec::new();
    let wanted = json.ports.unwrap_or_default();
    check_count(&format!("{path}.Ports"), wanted.len(), PORTS_MAX)?;
    for (at, port) in wanted.into_iter().enumerate() {
        let path = format!("{path}.Ports.{at}");
        let port = self::port(&path, port)?;
        if port.published_port != 0 && !taken.insert((port.protocol, port.published_port)) {
            return Err(HttpError::field(
                &format!("{path}.PublishedPort"),
                format!("duplicate published port {}: publish each port once", port.published_port),
            ));
        }
        ports.push(port);
    }
    if mode == EndpointMode::Dnsrr && ports.iter().any(|port| port.mode == PortMode::Ingress) {
        return Err(HttpError::invalid(
            "rpc error: code = InvalidArgument desc = EndpointSpec: port published with ingress mode can't be used \
             with dnsrr mode",
        ));
    }
    Ok(EndpointSpec { mode, ports })
}

fn port(path: &str, json: Port) -> Result<PortConfig, HttpError> {
    let [mode, protocol] =
        [json.publish_mode, json.protocol].map(|name| name.map(|it| it.to_ascii_lowercase()));
    let mode = parse_name(&format!("{path}.PublishMode"), mode.as_deref(), &PUBLISH_MODES)?;
    let protocol = parse_name(&format!("{path}.Protocol"), protocol.as_deref(), &PROTOCOLS)?;
    if mode == PortMode::Ingress && protocol == Protocol::Sctp {
        return Err(HttpError::field(
            &format!("{path}.Protocol"),
            "the routing mesh supports tcp and udp, but not sctp: use mode=host (--publish \
             published=5000,target=5000,protocol=sctp,mode=host)",
        ));
    }
    let target_port = number(&format!("{path}.TargetPort"), json.target_port)?;
    if target_port == 0 {
        return Err(HttpError::field(
            &format!("{path}.TargetPort"),
            "expected a container port from 1 to 65535",
        ));
    }
    let name = json.name.unwrap_or_default();
    short(&format!("{path}.Name"), &name, PORT_NAME_BYTES_MAX)?;
    Ok(PortConfig {
        name,
        protocol,
        target_port,
        published_port: number(&format!("{path}.PublishedPort"), json.published_port)?,
        mode,
        // Bind addresses come from labels, because Docker clients would drop an unknown field.
        at: Vec::new(),
    })
}

fn number(path: &str, value: Option<i64>) -> Result<u16, HttpError> {
    let value = value.unwrap_or_default();
    u16::try_from(value)
        .map_err(|_| HttpError::field(path, format!("invalid port {value}: expected 0 to 65535")))
}

pub(super) fn endpoint_json(endpoint: &EndpointSpec) -> types::EndpointSpec {
    types::EndpointSpec {
        mode: name_of(endpoint.mode, &MODES),
        ports: non_default(&endpoint.ports.iter().map(port_json).collect()),
    }
}

pub(crate) fn port_json(port: &PortConfig) -> Port {
    Port {
        name: non_default(&port.name),
        protocol: name_of(port.protocol, &PROTOCOLS),
        target_port: Some(port.target_port.into()),
        published_port: non_default(&i64::from(port.published_port)),
        publish_mode: name_of(port.mode, &PUBLISH_MODES),
    }
}
