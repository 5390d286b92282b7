//! Reads the TCP routers of Traefik that pass TLS connections through.

use std::collections::BTreeMap;

use super::fields::Fields;
use super::rule_parser::{parse_range, parse_tcp_rule};
use super::traefik::{TraefikSettings, hosts_in};
use super::{Backend, BackendRef, Definition, Middleware, Plain, Router, Rule, RuleError};
use crate::labels::{LabelError, Labels};
use crate::objects::limits::ROUTES_MAX;
use crate::objects::parse_host;

const ROUTERS: &str = "traefik.tcp.routers.";
const SERVICES: &str = "traefik.tcp.services.";
const MIDDLEWARES: &str = "traefik.tcp.middlewares.";
pub(super) const GROUPS: [&str; 3] = [ROUTERS, SERVICES, MIDDLEWARES];
/// Traefik's default priority of a router for all server names.
const CATCH_ALL_PRIORITY: i64 = -1;

type Backends = BTreeMap<String, Result<Backend, LabelError>>;

#[derive(Default)]
pub(super) struct Passthrough {
    pub(super) routers: Vec<Router>,
    pub(super) middlewares: BTreeMap<String, Result<Definition, LabelError>>,
    /// The TCP routers that the ingress does not serve.
    pub(super) ignored: Vec<LabelError>,
}

/// Separates a name from those of HTTP routers and middlewares, which cannot contain a dot.
fn qualified(name: &str) -> String {
    format!("tcp.{name}")
}

/// `is_bounded` is true if the regular expressions are few enough to be compiled.
pub(super) fn read(labels: &Labels, settings: &TraefikSettings, is_bounded: bool) -> Passthrough {
    let mut found = Passthrough::default();
    for (name, fields) in Fields::group(labels, MIDDLEWARES) {
        found.middlewares.insert(qualified(&name), middleware(fields));
    }

    let services = Fields::group(labels, SERVICES).into_iter();
    let backends: Backends = services.map(|(name, fields)| (name, backend(fields))).collect();

    let routers = Fields::group(labels, ROUTERS);
    if routers.len() > ROUTES_MAX {
        let problem = format!("too many routers ({}): expected at most {ROUTES_MAX}", routers.len());
        found.ignored.push(LabelError::new(ROUTERS.trim_end_matches('.'), problem));
        return found;
    }

    for (name, mut fields) in routers {
        if is_served(&mut fields, settings) {
            found.routers.push(router(&name, fields, &backends, is_bounded));
        } else {
            let problem = "unsupported label: a TCP router needs tls.passthrough=true and an HTTPS entry \
                point; publish a port instead";
            found.ignored.push(LabelError::new(&fields.key("rule"), problem));
        }
    }
    found
}

fn is_served(fields: &mut Fields<'_>, settings: &TraefikSettings) -> bool {
    let names = settings.entry_points_of(fields);
    let is_on_port = names.is_empty() || names.iter().any(|name| settings.https_entry_points.contains(name));
    is_on_port && fields.is_on("tls.passthrough")
}

fn middleware(mut fields: Fields<'_>) -> Result<Definition, LabelError> {
    let field =
        if fields.has("ipwhitelist.") { "ipwhitelist.sourcerange" } else { "ipallowlist.sourcerange" };
    let ranges = fields.list(field, parse_range);
    if ranges.is_empty() {
        fields.fail(field, "missing value: expected addresses or subnets");
    }

    fields.finish(Definition::Steps(vec![Middleware::IpAllowList { ranges, depth: 0, excluded: Vec::new() }]))
}

fn backend(mut fields: Fields<'_>) -> Result<Backend, LabelError> {
    // Each side of a connection decides when to close it.
    fields.text("loadbalancer.terminationdelay");

    let port = fields.number("loadbalancer.server.port").unwrap_or(0);
    if port == 0 {
        fields.fail("loadbalancer.server.port", "missing value: expected the container's port");
    }
    fields.finish(Backend { port, ..Backend::default() })
}

fn router(name: &str, mut fields: Fields<'_>, backends: &Backends, is_bounded: bool) -> Router {
    let label = fields.key("rule");
    let text = fields.text("rule").unwrap_or_default();
    let parsed = if is_bounded { parse_tcp_rule(text) } else { Err(RuleError::TooManyExpressions) };
    let rule = parsed.unwrap_or_else(|error| {
        fields.fail("rule", error);
        rule_for_server_names(text)
    });

    // Traefik ignores the other TLS settings too, because the task performs the handshake.
    fields.text("tls");
    fields.take_all("tls.");
    fields.text("rulesyntax");

    let priority = fields.number("priority").filter(|priority| *priority != 0);
    let default_priority = if rule == Rule::All(Vec::new()) { CATCH_ALL_PRIORITY } else { text.len() as i64 };

    let middlewares = fields.names("middlewares");
    if middlewares.iter().any(|name| name.ends_with("@file")) {
        fields
            .fail("middlewares", "unsupported middleware: expected one from traefik.tcp.middlewares labels");
    }
    let backend = backend_of(&mut fields, backends);

    Router {
        name: qualified(name),
        label,
        rule,
        priority: priority.unwrap_or(default_priority),
        has_own_priority: priority.is_some(),
        is_https: false,
        plain: Plain::Skip,
        is_passthrough: true,
        wildcards: Vec::new(),
        entry_middlewares: Vec::new(),
        middlewares: middlewares.iter().map(|name| qualified(name)).collect(),
        backend: fields.finish(()).and(backend).map(BackendRef::Own),
    }
}

/// Returns the replacement for an invalid rule, which keeps its names from broader routers.
fn rule_for_server_names(invalid: &str) -> Rule {
    let text = invalid.to_ascii_lowercase().replace("hostsni(", "host(");
    Rule::Any(hosts_in(&text).filter_map(|host| parse_host(host).ok()).map(Rule::Host).collect())
}

fn backend_of(fields: &mut Fields<'_>, backends: &Backends) -> Result<Backend, LabelError> {
    let key = fields.key("service");
    let found = match fields.text("service").map(str::to_ascii_lowercase) {
        Some(name) => backends.get(name.trim_end_matches("@swarm").trim_end_matches("@docker")),
        None => backends.values().next().filter(|_| backends.len() == 1),
    };

    let problem = "unknown service: expected one in this service's traefik.tcp.services labels";
    found.cloned().unwrap_or_else(|| Err(LabelError::new(&key, problem)))
}
