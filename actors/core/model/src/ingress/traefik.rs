//! Reads the routers and services in the labels of Traefik 2 and 3.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::fields::{Fields, header_value, name, parse_flag, strip_prefix, token};
use super::{Backend, BackendRef, Plain, Router, Rule, Scheme, StickyCookie};
use crate::labels::{LabelError, Labels};
use crate::objects::parse_host;

pub(super) const ROUTERS: &str = "traefik.http.routers.";
pub(super) const SERVICES: &str = "traefik.http.services.";
pub(super) const MIDDLEWARES: &str = "traefik.http.middlewares.";
pub(super) const ENABLE: &str = "traefik.enable";

/// The cluster's replacement for Traefik's static configuration.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TraefikSettings {
    /// Whether a service needs no `traefik.enable=true`.
    pub exposes_by_default: bool,
    /// The key and value of another label that a service needs.
    pub constraint: Option<(String, String)>,
    /// The lowercase names of the entry points that stand for the HTTP port.
    pub http_entry_points: Vec<String>,
    pub https_entry_points: Vec<String>,
    /// Whether the routers on the HTTPS port redirect plain requests.
    pub redirects: bool,
}

impl Default for TraefikSettings {
    fn default() -> Self {
        Self {
            exposes_by_default: false,
            constraint: None,
            http_entry_points: ["web", "http"].map(str::to_owned).into(),
            https_entry_points: ["websecure", "https", "web-secure", "web-secured"].map(str::to_owned).into(),
            redirects: true,
        }
    }
}

pub(super) fn value_of<'a>(labels: &'a Labels, key: &str) -> Option<&'a str> {
    labels.iter().find(|(other, _)| other.eq_ignore_ascii_case(key)).map(|(_, value)| value.trim())
}

pub(super) fn is_disabled(labels: &Labels) -> bool {
    value_of(labels, ENABLE).is_some_and(|value| parse_flag(value) != Some(true))
}

impl TraefikSettings {
    /// Returns whether the ingress reads the Traefik labels of a service.
    #[must_use]
    pub fn selects(&self, labels: &Labels) -> bool {
        self.missing_label(labels).is_none()
    }

    /// Returns the key and value of a label without which the ingress ignores a service.
    pub(super) fn missing_label(&self, labels: &Labels) -> Option<(&str, &str)> {
        if value_of(labels, ENABLE).map_or(!self.exposes_by_default, |_| is_disabled(labels)) {
            return Some((ENABLE, "true"));
        }
        let (key, value) = self.constraint.as_ref()?;
        (value_of(labels, key) != Some(value)).then_some((key, value))
    }
}

/// Returns the values of `Host` in a rule that need not be valid.
fn hosts_in(rule: &str) -> impl Iterator<Item = &str> {
    let calls = rule.match_indices('(').filter(|(at, _)| {
        let name =
            rule[..*at].trim_end().rsplit(|it: char| !it.is_ascii_alphabetic()).next().unwrap_or_default();
        name.eq_ignore_ascii_case("host") || name.eq_ignore_ascii_case("hostheader")
    });
    let lists = calls.filter_map(|(at, _)| rule[at + 1..].split([')', '(']).next());
    lists.flat_map(|list| list.split(['`', '"', '\'']).skip(1).step_by(2))
}

pub(super) fn rules(labels: &Labels) -> impl Iterator<Item = (&str, &str)> {
    let is_rule = |key: &str| {
        let field = strip_prefix(key, "traefik.").and_then(|rest| rest.rsplit('.').next());
        field.is_some_and(|field| field.eq_ignore_ascii_case("rule"))
    };
    labels.iter().filter(move |(key, _)| is_rule(key)).map(|(key, rule)| (key.as_str(), rule.as_str()))
}

/// Returns an upper bound for the number of regular expressions in Traefik's labels, without
/// compiling them.
pub(super) fn count_expressions(labels: &Labels) -> usize {
    let has_expression = |text: &str| text.contains('{') || text.to_ascii_lowercase().contains("regex");
    let arguments = rules(labels)
        .flat_map(|(_, rule)| has_expression(rule).then(|| rule.matches(['`', '"']).count() / 2));
    let options = labels.iter().filter_map(|(key, value)| {
        let option = strip_prefix(key, MIDDLEWARES)?.to_ascii_lowercase();
        let count = if option.ends_with("listregex") { value.split(',').count() } else { 1 };
        (option.ends_with("regex") || option.ends_with("replacepath.path")).then_some(count)
    });
    arguments.chain(options).sum()
}

/// Returns the host names in Traefik's rules, each with its label's key. It also reads invalid
/// rules.
pub fn traefik_hosts(labels: &Labels) -> impl Iterator<Item = (&str, &str)> {
    rules(labels).flat_map(|(key, rule)| hosts_in(rule).map(move |host| (key, host)))
}

pub(super) type Backends = BTreeMap<String, Result<Backend, LabelError>>;

pub(super) fn backends(labels: &Labels) -> Backends {
    Fields::group(labels, SERVICES)
        .into_iter()
        .map(|(name, fields)| (name.clone(), backend(&name, fields)))
        .collect()
}

fn backend(service: &str, mut fields: Fields<'_>) -> Result<Backend, LabelError> {
    // Tasks get traffic by their own health checks, responses are never buffered, and the ingress
    // does not need a certificate to identify a task.
    for ignored in ["healthcheck.", "responseforwarding.", "serverstransport"] {
        fields.take_all(&format!("loadbalancer.{ignored}"));
    }
    let port = fields.number("loadbalancer.server.port").filter(|port| *port != 0);
    if port.is_none() {
        fields.fail("loadbalancer.server.port", "missing value: expected the container's port");
    }
    let scheme = fields.parse("loadbalancer.server.scheme", |text| match text {
        "http" => Ok(Scheme::Http),
        "h2c" => Ok(Scheme::H2c),
        "https" => Ok(Scheme::Https),
        _ => Err(format!("invalid scheme {text:.40?}: expected http, h2c or https")),
    });
    let backend = Backend {
        port: port.unwrap_or_default(),
        scheme: scheme.unwrap_or_default(),
        replaces_host: fields.flag("loadbalancer.passhostheader") == Some(false),
        sticky: sticky(service, &mut fields),
        is_preview: false,
    };
    fields.finish(backend)
}

fn sticky(service: &str, fields: &mut Fields<'_>) -> Option<StickyCookie> {
    let is_on = ["loadbalancer.sticky", "loadbalancer.sticky.cookie"].map(|field| fields.is_on(field));
    if !is_on.contains(&true) && !fields.has("loadbalancer.sticky.cookie.") {
        return None;
    }
    let field = |option: &str| format!("loadbalancer.sticky.cookie.{option}");
    let path = fields.parse(&field("path"), header_value).unwrap_or_else(|| "/".to_owned());
    let mut attributes = format!("; Path={path}");
    for (option, attribute) in [("domain", "Domain"), ("maxage", "Max-Age"), ("samesite", "SameSite")] {
        let value = fields.parse(&field(option), token).filter(|value| value != "0");
        attributes.extend(value.map(|value| format!("; {attribute}={value}")));
    }
    for (option, attribute) in [("httponly", "; HttpOnly"), ("secure", "; Secure")] {
        attributes.extend(fields.is_on(&field(option)).then_some(attribute));
    }
    let default = || format!("_{}", service.replace(|it: char| !it.is_ascii_alphanumeric(), "_"));
    Some(StickyCookie { name: fields.parse(&field("name"), token).unwrap_or_else(default), attributes })
}

/// Returns a router, and the error of its rule if that is invalid.
pub(super) fn router(
    router: String,
    mut fields: Fields<'_>,
    backends: &Backends,
    settings: &TraefikSettings,
    parse_rule: impl Fn(&str) -> Result<Rule, String>,
) -> (Router, Option<LabelError>) {
    let (label, text) = (fields.key("rule"), fields.text("rule"));
    let parsed = text.map(|text| parse_rule(text).map_err(|problem| LabelError::new(&label, problem)));
    let invalid = parsed.clone().and_then(Result::err);
    let is_valid = matches!(parsed, Some(Ok(_)));
    // The router may have protected a part of its hosts, so it rejects all of their requests.
    let rule = parsed.and_then(Result::ok).unwrap_or_else(|| {
        let hosts = hosts_in(text.unwrap_or_default()).filter_map(|host| parse_host(host).ok());
        Rule::Any(hosts.map(Rule::Host).collect())
    });
    if !is_valid {
        fields.fail("rule", invalid.as_ref().map_or("missing value: expected a rule", |it| &it.problem));
    }
    fields.take_all("observability.");
    fields.text("rulesyntax");
    let priority = fields.number("priority").filter(|priority| *priority != 0);
    let (has_tls, wildcards) = tls(&mut fields);
    let (is_https, plain) = entry_points(&mut fields, has_tls, settings);
    let middlewares = fields.list("middlewares", name);
    let backend = backend_of(&mut fields, backends);
    let router = Router {
        name: router,
        label,
        rule,
        priority: priority.unwrap_or_else(|| text.map_or(0, |text| text.len() as i64)),
        has_own_priority: priority.is_some(),
        is_https,
        plain,
        wildcards,
        middlewares,
        backend: fields.finish(()).and(backend),
    };
    (router, invalid)
}

/// Returns whether a router uses TLS, and the wildcards among its domains.
fn tls(fields: &mut Fields<'_>) -> (bool, Vec<String>) {
    let has_tls = fields.is_on("tls") || fields.has("tls.");
    fields.text("tls.certresolver");
    // Other options may require client certificates.
    fields.parse("tls.options", |text| match text {
        "default" | "default@file" => Ok(()),
        _ => Err("unsupported label".to_owned()),
    });
    let domains = fields.take_all("tls.domains[");
    let names =
        domains.iter().flat_map(|(_, names)| names.split(',')).filter_map(|it| parse_host(it.trim()).ok());
    (has_tls, names.filter(|name| name.starts_with("*.")).collect())
}

fn entry_points(fields: &mut Fields<'_>, has_tls: bool, settings: &TraefikSettings) -> (bool, Plain) {
    let names = fields.list("entrypoints", name);
    let is_on = |known: &[String]| names.is_empty() || names.iter().any(|name| known.contains(name));
    let is_plain = is_on(&settings.http_entry_points) && !has_tls;
    match is_on(&settings.https_entry_points) {
        true if settings.redirects => (true, Plain::Redirect),
        false if is_plain && settings.redirects => (false, Plain::Fallback),
        is_https if is_plain => (is_https, Plain::Serve),
        true => (true, Plain::Skip),
        // Another entry point may be a private port, so the router must not appear on the public
        // ones.
        false => {
            let mut known = settings.https_entry_points.clone();
            known.extend(settings.http_entry_points.iter().filter(|_| !has_tls).cloned());
            let problem = format!(
                "unknown entry point {:.100?}: expected one of {}; see --traefik-https-entry-point of \
                 `shoal ingress update`",
                names.join(","),
                known.join(", ")
            );
            fields.fail("entrypoints", problem);
            (false, Plain::Skip)
        }
    }
}

fn backend_of(fields: &mut Fields<'_>, backends: &Backends) -> Result<BackendRef, LabelError> {
    let (key, service) = (fields.key("service"), fields.parse("service", name));
    let own = |backend: &Result<Backend, LabelError>| backend.clone().map(BackendRef::Own);
    let Some(service) = service else {
        return match Vec::from_iter(backends.values())[..] {
            [backend] => own(backend),
            [] => Err(LabelError::new(&format!("{SERVICES}NAME.loadbalancer.server.port"), "missing label")),
            _ => Err(LabelError::new(&key, "missing label: the service defines several Traefik services")),
        };
    };
    match service.split_once('@').unwrap_or((&service, "swarm")) {
        (name, "swarm" | "docker") => {
            backends.get(name).map_or_else(|| Ok(BackendRef::Named(name.into())), own)
        }
        ("noop", "internal") => Ok(BackendRef::None),
        _ => Err(LabelError::new(
            &key,
            format!("unsupported service {service:.100?}: expected one from labels"),
        )),
    }
}
