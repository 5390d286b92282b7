//! The bodies that register services and checks, with Consul's defaults and syntax rules. A manager
//! checks sizes, names and permissions.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use serde::Deserialize;
use shoal_model::Secret;
use shoal_state::catalog::{
    CheckKind, CheckSpec, CheckStatus, Health, HttpCheck, Registration, ServiceDefinition, TaggedAddress,
    Weights,
};

use crate::error::Error;
use crate::input::GoDuration;

const TIMEOUT_DEFAULT: Duration = Duration::from_secs(10);

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct AddressInput {
    address: String,
    port: u16,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct WeightsInput {
    passing: u16,
    warning: u16,
}

/// A service in the agent API or in the catalog API.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(crate) struct ServiceInput {
    #[serde(rename = "ID")]
    id: String,
    /// The name in the agent API.
    name: String,
    /// The name in the catalog API.
    service: String,
    tags: Vec<String>,
    address: String,
    /// The name of `Address` in old scripts.
    service_address: String,
    port: u16,
    tagged_addresses: BTreeMap<String, AddressInput>,
    meta: BTreeMap<String, String>,
    weights: Option<WeightsInput>,
    enable_tag_override: bool,
    check: CheckInput,
    checks: Vec<CheckInput>,
    #[serde(rename = "Datacenter")]
    _datacenter: String,
}

impl ServiceInput {
    /// Converts the body of `agent/service/register`.
    pub(crate) fn into_registration(mut self, replace_checks: bool) -> Result<Registration, Error> {
        if self.name.is_empty() {
            return Err(Error::invalid("Missing service name"));
        }
        if self.weights.as_ref().is_some_and(|weights| weights.passing == 0) {
            return Err(Error::invalid("Invalid Weights: Passing must be greater than 0"));
        }
        let single = Some(std::mem::take(&mut self.check)).filter(|check| *check != CheckInput::default());
        let inputs: Vec<_> = single.into_iter().chain(std::mem::take(&mut self.checks)).collect();
        let mut service = self.into_definition(Error::invalid)?;
        add_tagged_addresses(&mut service);
        let has_several = inputs.len() > 1;
        let mut checks = Vec::with_capacity(inputs.len());
        for (at, input) in inputs.into_iter().enumerate() {
            let (mut spec, status) = input.into_check()?;
            if spec.id.is_empty() {
                let suffix = if has_several { format!(":{}", at + 1) } else { String::new() };
                spec.id = format!("service:{}{suffix}", service.id);
            }
            if spec.name.is_empty() {
                spec.name = format!("Service '{}' check", service.name);
            }
            spec.service_id.clone_from(&service.id);
            checks.push((spec, status));
        }
        Ok(Registration { service: Some(service), checks, replace_checks })
    }

    /// Converts the `Service` field of `catalog/register`.
    pub(crate) fn into_catalog_service(mut self) -> Result<ServiceDefinition, Error> {
        if self.service.is_empty() {
            return Err(Error::failed("Must provide service name with ID: Service.Service is empty"));
        }
        if self.check != CheckInput::default() || !self.checks.is_empty() {
            return Err(Error::invalid("Invalid field Service.Check: checks belong next to Service"));
        }
        self.name = std::mem::take(&mut self.service);
        self.into_definition(Error::failed)
    }

    fn into_definition(self, error: fn(String) -> Error) -> Result<ServiceDefinition, Error> {
        let address = or(self.address, &self.service_address);
        if address.trim_matches(['[', ']']).parse().is_ok_and(|ip: IpAddr| ip.is_unspecified()) {
            return Err(error(format!("Invalid service address {address:?}")));
        }
        // The Go client sends zeros if the weights are not set.
        let weights = self.weights.filter(|weights| weights.passing > 0);
        let tagged = self.tagged_addresses.into_iter();
        Ok(ServiceDefinition {
            id: or(self.id, &self.name),
            name: self.name,
            tags: self.tags,
            address,
            port: self.port,
            tagged_addresses: tagged
                .map(|(tag, AddressInput { address, port })| (tag, TaggedAddress { address, port }))
                .collect(),
            meta: self.meta,
            weights: weights
                .map(|WeightsInput { passing, warning }| Weights { passing, warning })
                .unwrap_or_default(),
            enable_tag_override: self.enable_tag_override,
        })
    }
}

/// Lists an IP address under the tags that a Consul agent adds.
fn add_tagged_addresses(service: &mut ServiceDefinition) {
    let tags = match service.address.parse() {
        Ok(IpAddr::V4(_)) => ["lan_ipv4", "wan_ipv4"],
        Ok(IpAddr::V6(_)) => ["lan_ipv6", "wan_ipv6"],
        Err(_) => return,
    };
    for tag in tags {
        let address = TaggedAddress { address: service.address.clone(), port: service.port };
        service.tagged_addresses.entry(tag.to_owned()).or_insert(address);
    }
}

/// A check in the agent API.
#[derive(Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(crate) struct CheckInput {
    #[serde(rename = "ID")]
    id: String,
    #[serde(rename = "CheckID")]
    check_id: String,
    name: String,
    notes: String,
    status: String,
    #[serde(rename = "ServiceID")]
    service_id: String,
    #[serde(rename = "TTL")]
    ttl: GoDuration,
    #[serde(rename = "TCP")]
    tcp: String,
    #[serde(rename = "HTTP")]
    http: String,
    method: String,
    header: BTreeMap<String, Vec<String>>,
    body: String,
    #[serde(rename = "TLSSkipVerify")]
    tls_skip_verify: bool,
    #[serde(rename = "TLSServerName")]
    tls_server_name: String,
    /// Redirects are never followed.
    #[serde(rename = "DisableRedirects")]
    _disable_redirects: bool,
    interval: GoDuration,
    timeout: GoDuration,
    deregister_critical_service_after: GoDuration,
}

impl CheckInput {
    /// Converts the body of `agent/check/register`.
    pub(crate) fn into_registration(self) -> Result<Registration, Error> {
        if self.name.is_empty() {
            return Err(Error::invalid("Missing check name"));
        }
        let (mut spec, status) = self.into_check()?;
        spec.id = or(spec.id, &spec.name);
        Ok(Registration { service: None, checks: vec![(spec, status)], replace_checks: false })
    }

    fn into_check(self) -> Result<(CheckSpec, CheckStatus), Error> {
        let status = CheckStatus { health: initial_health(&self.status)?, output: String::new() };
        let kind = self.kind().map_err(|problem| Error::invalid(format!("Invalid check: {problem}")))?;
        let spec = CheckSpec {
            id: or(self.id, &self.check_id),
            name: self.name,
            notes: self.notes,
            service_id: self.service_id,
            kind,
            deregister_after: self.deregister_critical_service_after.positive(),
        };
        Ok((spec, status))
    }

    fn kind(&self) -> Result<CheckKind, &'static str> {
        let (ttl, interval) = (self.ttl.positive(), self.interval.positive());
        if ttl.is_some() && interval.is_some() {
            return Err("Interval and TTL cannot both be specified");
        }
        if self.http.is_empty() && self.tcp.is_empty() {
            return ttl.map(CheckKind::Ttl).ok_or("TTL must be > 0 for TTL checks");
        }
        let interval = interval.ok_or("Interval must be > 0 for Script, HTTP, or TCP checks")?;
        let timeout = self.timeout.positive().unwrap_or(TIMEOUT_DEFAULT);
        if self.http.is_empty() {
            return Ok(CheckKind::Tcp { address: self.tcp.clone(), interval, timeout });
        }
        let headers = self.header.iter().flat_map(|(name, values)| {
            values.iter().map(|value| (name.clone(), Secret(value.clone().into_bytes())))
        });
        let request = HttpCheck {
            url: self.http.clone(),
            method: self.method.clone(),
            headers: headers.collect(),
            body: Secret(self.body.clone().into_bytes()),
            tls_skip_verify: self.tls_skip_verify,
            tls_server_name: self.tls_server_name.clone(),
        };
        Ok(CheckKind::Http { request: Box::new(request), interval, timeout })
    }
}

/// A check in the catalog API. Nothing runs it.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(crate) struct CatalogCheckInput {
    node: String,
    #[serde(rename = "CheckID")]
    check_id: String,
    name: String,
    status: String,
    notes: String,
    output: String,
    #[serde(rename = "ServiceID")]
    service_id: String,
    /// Newer versions of Consul return these two fields, and only store them.
    #[serde(rename = "Interval")]
    _interval: GoDuration,
    #[serde(rename = "Timeout")]
    _timeout: GoDuration,
}

impl CatalogCheckInput {
    pub(crate) fn into_check(self, node: &str) -> Result<(CheckSpec, CheckStatus), Error> {
        if !self.node.is_empty() && !self.node.eq_ignore_ascii_case(node) {
            return Err(Error::failed(format!("check node {:?} does not match node {node:?}", self.node)));
        }
        let id = or(self.check_id, &self.name);
        if id.is_empty() {
            return Err(Error::failed("Must provide CheckID or Name for a check"));
        }
        let status = CheckStatus { health: initial_health(&self.status)?, output: self.output };
        let spec = CheckSpec {
            id,
            name: self.name,
            notes: self.notes,
            service_id: self.service_id,
            ..CheckSpec::default()
        };
        Ok((spec, status))
    }
}

pub(crate) fn parse_health(text: &str) -> Result<Health, Error> {
    match text {
        "passing" => Ok(Health::Passing),
        "warning" => Ok(Health::Warning),
        "critical" => Ok(Health::Critical),
        _ => Err(Error::invalid(format!(
            "Invalid check Status {text:?}: expected passing, warning or critical"
        ))),
    }
}

fn initial_health(text: &str) -> Result<Health, Error> {
    if text.is_empty() { Ok(Health::Critical) } else { parse_health(text) }
}

fn or(text: String, default: &str) -> String {
    if text.is_empty() { default.to_owned() } else { text }
}
