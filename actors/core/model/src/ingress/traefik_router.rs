//! Reads the routers and services in the labels of Traefik 2 and 3.

use std::collections::BTreeMap;

use super::error::ValueError;
use super::fields::{Fields, header_value, token};
use super::traefik::{SERVICES, TraefikSettings, hosts_in};
use super::{Backend, BackendRef, External, Plain, Router, Rule, RuleError, Scheme, StickyCookie};
use crate::labels::{LabelError, Labels, ROUTE_VERIFY};
use crate::objects::{HttpServer, Quoted, parse_host};

/// The end of the error of a route to Traefik's own dashboard, API or metrics.
pub const PART_OF_TRAEFIK: &str = "it is a part of Traefik itself";

pub(super) type Backends = BTreeMap<String, Result<BackendRef, LabelError>>;

pub(super) fn backends(labels: &Labels) -> Backends {
    let mut backends = Backends::new();
    for (name, fields) in Fields::group(labels, SERVICES) {
        let backend = backend(&name, fields, ROUTE_VERIFY.stored_or_default(labels));
        backends.insert(name, backend);
    }
    backends
}

fn backend(service: &str, mut fields: Fields<'_>, verifies: bool) -> Result<BackendRef, LabelError> {
    // Tasks get traffic by their own health checks, responses are never buffered, and the ingress
    // does not need a certificate to identify a task.
    for ignored in ["healthcheck.", "responseforwarding.", "serverstransport"] {
        fields.take_all(&format!("loadbalancer.{ignored}"));
    }

    let replaces_host = fields.flag("loadbalancer.passhostheader") == Some(false);
    let servers = servers(&mut fields);
    if !servers.is_empty() {
        return fields.finish(BackendRef::External(External { servers, replaces_host, verifies }));
    }

    let port = fields.number("loadbalancer.server.port").unwrap_or(0);
    if port == 0 {
        fields.fail("loadbalancer.server.port", "missing value: expected the container's port");
    }

    let backend = Backend {
        port,
        scheme: fields.parse("loadbalancer.server.scheme", scheme).unwrap_or_default(),
        replaces_host,
        sticky: sticky(service, &mut fields),
        is_preview: false,
    };
    fields.finish(BackendRef::Own(backend))
}

/// Reads `server.url` as in labels, and `servers[N].url` as in Traefik's files.
fn servers(fields: &mut Fields<'_>) -> Vec<HttpServer> {
    let mut urls = Vec::from_iter(fields.text("loadbalancer.server.url"));
    urls.extend((0..=u8::MAX).map_while(|index| fields.text(&format!("loadbalancer.servers[{index}].url"))));

    let servers = HttpServer::parse_list(&urls.join(","));
    if servers.is_none() && !urls.is_empty() {
        fields.fail("loadbalancer.server.url", ValueError::Servers);
    }
    servers.unwrap_or_default()
}

fn scheme(text: &str) -> Result<Scheme, ValueError> {
    match text {
        "http" => Ok(Scheme::Http),
        "h2c" => Ok(Scheme::H2c),
        "https" => Ok(Scheme::Https),
        _ => Err(ValueError::Scheme(text.to_owned())),
    }
}

fn sticky(service: &str, fields: &mut Fields<'_>) -> Option<StickyCookie> {
    let is_sticky = fields.is_on("loadbalancer.sticky");
    let has_cookie = fields.is_on("loadbalancer.sticky.cookie");
    if !is_sticky && !has_cookie && !fields.has("loadbalancer.sticky.cookie.") {
        return None;
    }

    let field = |option: &str| format!("loadbalancer.sticky.cookie.{option}");
    let path = fields.parse(&field("path"), header_value).unwrap_or_else(|| "/".to_owned());
    let mut attributes = format!("; Path={path}");
    for (option, attribute) in [("domain", "Domain"), ("maxage", "Max-Age"), ("samesite", "SameSite")] {
        if let Some(value) = fields.parse(&field(option), token)
            && value != "0"
        {
            attributes += &format!("; {attribute}={value}");
        }
    }
    for (option, attribute) in [("httponly", "; HttpOnly"), ("secure", "; Secure")] {
        if fields.is_on(&field(option)) {
            attributes += attribute;
        }
    }

    let default_name = || format!("_{}", service.replace(|it: char| !it.is_ascii_alphanumeric(), "_"));
    let name = fields.parse(&field("name"), token).unwrap_or_else(default_name);
    Some(StickyCookie { name, attributes })
}

pub(super) struct ParsedRouter {
    pub(super) router: Router,
    /// Why the router's rule is invalid, if it has one.
    pub(super) rule_error: Option<LabelError>,
}

/// `any_has_tls` is true if a router in the same labels has TLS options.
pub(super) fn router(
    name: String,
    mut fields: Fields<'_>,
    backends: &Backends,
    settings: &TraefikSettings,
    any_has_tls: bool,
    parse_rule: impl Fn(&str) -> Result<Rule, RuleError>,
) -> ParsedRouter {
    let label = fields.key("rule");
    let text = fields.text("rule");
    let mut rule_error = None;
    let rule = match text.map(parse_rule) {
        Some(Ok(rule)) => rule,
        Some(Err(error)) => {
            fields.fail("rule", &error);
            rule_error = Some(LabelError::new(&label, error.to_string()));
            rule_for_hosts(text.unwrap_or_default())
        }
        None => {
            fields.fail("rule", "missing value: expected a rule");
            Rule::Any(Vec::new())
        }
    };

    fields.take_all("observability.");
    fields.text("rulesyntax");

    let priority = fields.number("priority").filter(|priority| *priority != 0);
    let tls = tls(&mut fields, settings);
    let ports = entry_points(&mut fields, tls.is_on, any_has_tls, settings);
    let middlewares = fields.names("middlewares");
    let backend = backend_of(&mut fields, backends);

    let router = Router {
        name,
        label,
        rule,
        priority: priority.unwrap_or_else(|| text.map_or(0, |text| text.len() as i64)),
        has_own_priority: priority.is_some(),
        is_https: ports.is_https,
        plain: ports.plain,
        is_passthrough: false,
        wildcards: tls.wildcards,
        entry_middlewares: ports.middlewares,
        middlewares,
        backend: fields.finish(()).and(backend),
    };
    ParsedRouter { router, rule_error }
}

/// Returns the replacement for an invalid rule. Its router may have protected a part of its hosts,
/// so it rejects all of their requests.
fn rule_for_hosts(invalid: &str) -> Rule {
    let hosts = hosts_in(invalid).filter_map(|host| parse_host(host).ok());
    Rule::Any(hosts.map(Rule::Host).collect())
}

/// The TLS options of a router.
struct Tls {
    is_on: bool,
    /// The wildcards among its domains.
    wildcards: Vec<String>,
}

fn tls(fields: &mut Fields<'_>, settings: &TraefikSettings) -> Tls {
    let is_on = fields.is_on("tls") || fields.has("tls.");

    fields.text("tls.certresolver");
    // Other options may require client certificates.
    let harmless = settings.imported.as_ref().map(|it| it.tls_options.as_slice()).unwrap_or_default();
    fields.parse("tls.options", |text| match text {
        "default" | "default@file" => Ok(()),
        _ if harmless.iter().any(|name| name.eq_ignore_ascii_case(text.trim_end_matches("@file"))) => Ok(()),
        _ => Err(ValueError::Unsupported),
    });

    let domains = fields.take_all("tls.domains[");
    let names = domains.values().flat_map(|names| names.split(','));
    let hosts = names.filter_map(|name| parse_host(name.trim()).ok());
    Tls { is_on, wildcards: hosts.filter(|host| host.starts_with("*.")).collect() }
}

/// The behavior of a router on the two ports of the ingress.
struct Ports {
    is_https: bool,
    plain: Plain,
    /// The middlewares of the entry points at which it gets requests.
    middlewares: Vec<String>,
}

fn entry_points(
    fields: &mut Fields<'_>,
    has_tls: bool,
    any_has_tls: bool,
    settings: &TraefikSettings,
) -> Ports {
    let names = settings.entry_points_of(fields);
    let is_on = |known: &[String]| names.is_empty() || names.iter().any(|name| known.contains(name));
    let is_https = is_on(&settings.https_entry_points);
    let is_plain = is_on(&settings.http_entry_points) && !has_tls;

    // Another entry point may be a private port, so the router must not appear on the public ones.
    if !is_https && !is_plain {
        let mut known = settings.https_entry_points.clone();
        if !has_tls {
            known.extend_from_slice(&settings.http_entry_points);
        }

        let problem = format!(
            "unknown entry point {}: expected one of {}; see --traefik-https-entry-point of \
             `shoal ingress update`",
            Quoted(&names.join(",")),
            known.join(", ")
        );
        fields.fail("entrypoints", problem);
    }

    // Traefik keeps some routers from the requests of their entry points. They often lack the
    // middlewares of a twin that has TLS.
    let gets_requests = |name: &&String| {
        let imported = settings.entry_point(name);
        if settings.https_entry_points.contains(name) {
            imported.is_none_or(|it| it.has_tls || has_tls || !any_has_tls)
        } else {
            is_plain && settings.http_entry_points.contains(name) && imported.is_none_or(|it| !it.redirects)
        }
    };
    let served = Vec::from_iter(names.iter().filter(gets_requests));
    let is_served = |known: &[String]| names.is_empty() || served.iter().any(|name| known.contains(name));
    let is_https = is_served(&settings.https_entry_points);
    let is_plain = is_plain && is_served(&settings.http_entry_points);

    Ports {
        is_https,
        plain: plain(is_https, is_plain, settings),
        middlewares: middlewares_of(&served, settings),
    }
}

fn middlewares_of(entry_points: &[&String], settings: &TraefikSettings) -> Vec<String> {
    // One route serves both ports, so it has the middlewares of both.
    let mut middlewares = Vec::new();
    for name in
        entry_points.iter().filter_map(|name| settings.entry_point(name)).flat_map(|it| &it.middlewares)
    {
        if !middlewares.contains(name) {
            middlewares.push(name.clone());
        }
    }
    middlewares
}

const fn plain(is_https: bool, is_plain: bool, settings: &TraefikSettings) -> Plain {
    if is_https && settings.redirects {
        Plain::Redirect
    } else if is_plain && settings.redirects {
        Plain::Fallback
    } else if is_plain {
        Plain::Serve
    } else {
        Plain::Skip
    }
}

fn backend_of(fields: &mut Fields<'_>, backends: &Backends) -> Result<BackendRef, LabelError> {
    let key = fields.key("service");

    let Some(service) = fields.text("service").map(str::to_ascii_lowercase) else {
        return match Vec::from_iter(backends.values())[..] {
            [backend] => backend.clone(),
            [] => Err(LabelError::new(&format!("{SERVICES}NAME.loadbalancer.server.port"), "missing label")),
            _ => Err(LabelError::new(&key, "missing label: the service defines several Traefik services")),
        };
    };

    match service.split_once('@').unwrap_or((&service, "swarm")) {
        (name, "swarm" | "docker") => match backends.get(name) {
            Some(backend) => backend.clone(),
            None => Ok(BackendRef::Named(name.into())),
        },
        (_, "file") => Ok(BackendRef::Named(service.clone())),
        ("noop", "internal") => Ok(BackendRef::None),
        (_, "internal") => {
            Err(LabelError::new(&key, format!("unsupported service {}: {PART_OF_TRAEFIK}", Quoted(&service))))
        }
        _ => {
            let problem =
                format!("unsupported service {}: expected one from labels or files", Quoted(&service));
            Err(LabelError::new(&key, problem))
        }
    }
}
