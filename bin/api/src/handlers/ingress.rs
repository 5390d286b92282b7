//! `/shoal/v1/ingress` and `/shoal/v1/routes`: the settings and the routes of the HTTP ingress.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use hyper::Uri;
use shoal_actors::api::ApiError;
use shoal_api_types::v1;
use shoal_api_types::v1::operations::{InspectIngress, ListRoutes, UpdateIngress};
use shoal_model::ingress::{TraefikSettings, parse_middlewares, parse_range};
use shoal_model::labels::Labels;
use shoal_model::units::{format_duration, parse_duration};
use shoal_model::{ObjectId, Quoted, Secret, parse_host};
use shoal_net::pki::web;
use shoal_state::ingress::{self, AcmeSettings, DnsProvider, DnsSettings, IngressSettings, IngressWrite};
use shoal_state::store::State;

use crate::context::Context;
use crate::convert::pem;
use crate::http::error::HttpError;
use crate::http::reply::{Handled, Reply};
use crate::{clock, status};

const CLOUDFLARE_API: &str = "https://api.cloudflare.com/client/v4";
const DEFAULT_DNS_DELAY: Duration = Duration::from_secs(10);
const DNS_DELAY_MAX: Duration = Duration::from_secs(3_600);
/// Maximum number of items in a list, and of bytes in one item.
const LIST_MAX: (usize, usize) = (256, 2_048);
/// Maximum total size of the shared middlewares.
const MIDDLEWARE_BYTES_MAX: usize = 128 << 10;
const WARNINGS_MAX: usize = 200;

pub(crate) async fn inspect(context: &Context, _: InspectIngress) -> Handled<v1::Ingress> {
    let snapshot = context.read().await?;
    Ok(snapshot.mark(Reply::json(&ingress_json(context, &snapshot.state))))
}

pub(crate) async fn list_routes(context: &Context, _: ListRoutes) -> Handled<Vec<v1::HttpRoute>> {
    let snapshot = context.read().await?;
    Ok(snapshot.mark(Reply::list(status::ingress::routes(&snapshot.state).into_iter())))
}

pub(crate) async fn update(
    context: &Context,
    UpdateIngress { request }: UpdateIngress,
) -> Handled<v1::IngressResponse> {
    let (state, is_dry_run) = (context.read().await?.state, request.dry_run == Some(true));
    let description = describe(&request);
    let mut settings = match state.ingress().settings.as_deref() {
        Some(settings) => settings.clone(),
        None => IngressSettings {
            dashboard_key: Secret(context.random_engine_id().into_bytes()),
            local_ca: web::create_ca("Shoal local CA", state.cluster().ok_or(ApiError::NotInCluster)?.id)
                .map_err(|error| HttpError::internal(error.to_string()))?,
            ..IngressSettings::default()
        },
    };
    edit_acme(&state, &mut settings.acme, &request)?;
    edit_traefik(&mut settings.traefik, &request)?;
    edit(&mut settings, request)?;
    // A dry run shows the routes while the proxy that the ingress replaces still has the ports.
    let mut after = state.with_ingress(IngressSettings { changed_at: clock::now(), ..settings.clone() });
    let mut warnings = Vec::new();
    match ingress::check_settings(&state, &settings) {
        Err(error) if is_dry_run => warnings.push(error.to_string()),
        checked => checked?,
    }
    if !is_dry_run {
        context
            .propose_described(IngressWrite::Settings(settings).into(), ObjectId::Cluster, description)
            .await?;
        after = context.api.state()?;
    }
    let (ingress, routes) = (ingress_json(context, &after), status::ingress::routes(&after));
    for service in after.services().filter(|_| ingress.enabled) {
        warnings.extend(ingress::warnings(
            &after,
            after.tenants().owner(ObjectId::Service(service.id)),
            service,
        ));
    }
    warnings.truncate(WARNINGS_MAX);
    // These errors depend on the routes of other services.
    for route in routes.iter().filter(|route| ingress.enabled && route.status == "invalid") {
        let is_new = warnings.len() < WARNINGS_MAX && !warnings.iter().any(|it| it.ends_with(&route.error));
        warnings.extend(is_new.then(|| format!("route {} is not served: {}", route.name, route.error)));
    }
    Ok(Reply::json(&v1::IngressResponse { ingress, routes, warnings }))
}

/// Describes a request for the audit log. Values are left out, because middlewares hold
/// credentials.
fn describe(request: &v1::IngressRequest) -> String {
    let fields = serde_json::to_value(v1::IngressRequest { enabled: None, dry_run: None, ..request.clone() });
    let names =
        Vec::from_iter(fields.iter().filter_map(|it| it.as_object()).flat_map(|it| it.keys().cloned()));
    let verb =
        request.enabled.map_or("updated", |is_enabled| if is_enabled { "enabled" } else { "disabled" });
    format!("{verb} the ingress{}{}", if names.is_empty() { "" } else { ": " }, names.join(", "))
}

fn set<T>(field: &mut T, value: Option<T>) {
    if let Some(value) = value {
        *field = value;
    }
}

/// Parses an optional text, and names the field in an error.
fn parsed<T, E: ToString>(
    field: &str,
    text: Option<&String>,
    parse: impl FnOnce(&str) -> Result<T, E>,
) -> Result<Option<T>, HttpError> {
    if text.is_some_and(|text| text.len() > LIST_MAX.1) {
        return Err(HttpError::field(field, format!("too long: expected at most {} bytes", LIST_MAX.1)));
    }
    text.map(|text| parse(text.trim()).map_err(|problem| HttpError::field(field, problem.to_string())))
        .transpose()
}

/// Like [`parsed`], but an empty text removes the value.
fn parsed_or_empty<T>(
    field: &str,
    text: Option<&String>,
    parse: impl FnOnce(&str) -> Result<T, String>,
) -> Result<Option<Option<T>>, HttpError> {
    parsed(field, text, |text| Some(text).filter(|text| !text.is_empty()).map(parse).transpose())
}

fn parsed_list<T, E: ToString>(
    field: &str,
    items: Option<&Vec<String>>,
    parse: impl Fn(&str) -> Result<T, E>,
) -> Result<Option<Vec<T>>, HttpError> {
    if items.is_some_and(|items| items.len() > LIST_MAX.0) {
        return Err(HttpError::field(field, format!("too many items: expected at most {}", LIST_MAX.0)));
    }
    let parse = |item| parsed(field, Some(item), &parse).transpose();
    items.map(|items| items.iter().filter(|item| !item.is_empty()).filter_map(parse).collect()).transpose()
}

fn exact_host(text: &str) -> Result<String, String> {
    let host = parse_host(text).map_err(|error| error.to_string())?;
    if host.starts_with('*') { Err(format!("invalid name {host:?}: expected no wildcard")) } else { Ok(host) }
}

fn https_url(text: &str) -> Result<String, String> {
    let is_valid = |uri: Uri| {
        uri.scheme_str() == Some("https") && uri.authority().is_some_and(|it| !it.as_str().contains('@'))
    };
    let url = text.parse().is_ok_and(is_valid).then(|| text.to_owned());
    url.ok_or_else(|| "invalid URL: expected https://HOST/PATH, without a password".to_owned())
}

fn edit(settings: &mut IngressSettings, request: v1::IngressRequest) -> Result<(), HttpError> {
    let placement = |text: &str| match text {
        "managers" | "all" => Ok(text == "all"),
        _ => Err(format!("invalid placement {text:?}: expected managers or all")),
    };
    set(&mut settings.is_enabled, request.enabled);
    set(&mut settings.includes_workers, parsed("Placement", request.placement.as_ref(), placement)?);
    set(&mut settings.http_port, request.http_port);
    set(&mut settings.https_port, request.https_port);
    set(
        &mut settings.trusted_proxies,
        parsed_list("TrustedProxies", request.trusted_proxies.as_ref(), parse_range)?,
    );
    set(&mut settings.accepts_proxy_protocol, request.proxy_protocol);
    set(&mut settings.has_access_log, request.access_log);
    set(&mut settings.reads_traefik_labels, request.traefik_labels);
    set(
        &mut settings.dashboard_host,
        parsed_or_empty("DashboardHost", request.dashboard_host.as_ref(), exact_host)?,
    );
    for (field, port) in [("HTTPPort", settings.http_port), ("HTTPSPort", settings.https_port)] {
        if port == 0 || settings.http_port == settings.https_port {
            let problem = format!("invalid port {port}: expected two different ports from 1 to 65535");
            return Err(HttpError::field(field, problem));
        }
    }
    if settings.accepts_proxy_protocol && settings.trusted_proxies.is_empty() {
        let problem = "missing value: only trusted proxies may use the PROXY protocol; add --trusted-proxy";
        return Err(HttpError::field("TrustedProxies", problem));
    }
    let (added, removed) = (request.middlewares_add, request.middlewares_remove);
    edit_middlewares(&mut settings.middlewares, added.unwrap_or_default(), &removed.unwrap_or_default())
}

fn middleware_name(key: &str) -> &str {
    key.split('.').next().unwrap_or_default()
}

fn edit_middlewares(
    stored: &mut Labels,
    added: BTreeMap<String, String>,
    removed: &[String],
) -> Result<(), HttpError> {
    for name in removed {
        let count = stored.len();
        stored.retain(|key, _| !middleware_name(key).eq_ignore_ascii_case(name));
        if stored.len() == count {
            return Err(HttpError::field("MiddlewaresRemove", format!("middleware {name:.100} not found")));
        }
    }
    let added: Labels = added.into_iter().map(|(key, value)| (key.to_ascii_lowercase(), value)).collect();
    let invalid = |problem: String| Err(HttpError::field("MiddlewaresAdd", problem));
    if let Some(key) = added
        .keys()
        .find(|key| !key.contains('.') || key.starts_with('.') || middleware_name(key).contains('@'))
    {
        return invalid(format!("invalid key {}: expected NAME.KIND.OPTION, without @file", Quoted(key)));
    }
    let names: BTreeSet<_> = added.keys().map(|key| middleware_name(key)).collect();
    stored.retain(|key, _| !names.contains(middleware_name(key)));
    stored.extend(added.clone());
    if stored.iter().map(|(key, value)| key.len() + value.len()).sum::<usize>() > MIDDLEWARE_BYTES_MAX {
        return invalid(format!("too large: expected at most {MIDDLEWARE_BYTES_MAX} bytes in total"));
    }
    parse_middlewares(&added, "")
        .into_values()
        .find_map(Result::err)
        .map_or(Ok(()), |error| invalid(error.to_string()))
}

fn edit_traefik(settings: &mut TraefikSettings, request: &v1::IngressRequest) -> Result<(), HttpError> {
    let constraint = |text: &str| match text.split_once('=') {
        Some((key, value)) if !key.is_empty() => Ok((key.to_owned(), value.to_owned())),
        _ => Err(format!("invalid label {text:?}: expected KEY=VALUE")),
    };
    set(
        &mut settings.constraint,
        parsed_or_empty("TraefikConstraint", request.traefik_constraint.as_ref(), constraint)?,
    );
    set(&mut settings.exposes_by_default, request.traefik_exposed_by_default);
    set(&mut settings.redirects, request.traefik_redirect);
    let names = |field, names: &Option<_>| {
        parsed_list(field, names.as_ref(), |name| Ok::<_, String>(name.to_ascii_lowercase()))
    };
    let http = names("TraefikHTTPEntryPoints", &request.traefik_http_entry_points)?;
    let https = names("TraefikHTTPSEntryPoints", &request.traefik_https_entry_points)?;
    // A name that moves to the other port leaves the first one.
    settings.http_entry_points.retain(|name| !https.iter().any(|names| names.contains(name)));
    settings.https_entry_points.retain(|name| !http.iter().any(|names| names.contains(name)));
    set(&mut settings.http_entry_points, http);
    set(&mut settings.https_entry_points, https);
    match settings.http_entry_points.iter().find(|name| settings.https_entry_points.contains(name)) {
        Some(name) => {
            Err(HttpError::field("TraefikHTTPSEntryPoints", format!("{name} is also an HTTP entry point")))
        }
        None => Ok(()),
    }
}

fn parse_provider(text: &str) -> Result<DnsProvider, String> {
    let server = |text: &str| {
        let authority: hyper::http::uri::Authority = text.parse().ok().filter(|_| !text.contains('@'))?;
        Some(format!("{}:{}", authority.host(), authority.port_u16().unwrap_or(53)))
    };
    let provider = match text.split_once(':') {
        None if text == "cloudflare" => Some(DnsProvider::Cloudflare(CLOUDFLARE_API.into())),
        Some(("cloudflare", api)) => Some(DnsProvider::Cloudflare(https_url(api)?)),
        Some(("rfc2136", address)) => server(address).map(DnsProvider::Rfc2136),
        _ => None,
    };
    provider.ok_or_else(|| format!("invalid provider {text:?}: expected cloudflare or rfc2136:HOST[:PORT]"))
}

fn edit_acme(state: &State, acme: &mut AcmeSettings, request: &v1::IngressRequest) -> Result<(), HttpError> {
    let email = |text: &str| {
        let is_valid = text.split_once('@').is_some_and(|(user, host)| {
            !user.is_empty()
                && user.bytes().all(|it| it.is_ascii_graphic() && it != b',')
                && exact_host(host).is_ok()
        });
        if is_valid || text.is_empty() {
            Ok(text.to_owned())
        } else {
            Err(format!("invalid address {text:?}: expected USER@HOST"))
        }
    };
    set(&mut acme.directory, parsed_or_empty("ACMEDirectory", request.acme_directory.as_ref(), https_url)?);
    set(&mut acme.email, parsed("ACMEEmail", request.acme_email.as_ref(), email)?);
    if let Some(roots) = &request.acme_roots {
        let chain = if roots.is_empty() { Ok(Vec::new()) } else { web::parse_chain(roots.as_bytes()) };
        acme.roots = chain
            .map_err(|problem| HttpError::field("ACMERoots", problem.to_string()))?
            .iter()
            .map(|der| pem(der))
            .collect();
    }
    let delay = |text: &str| {
        let delay = parse_duration(text).filter(|delay| *delay <= DNS_DELAY_MAX);
        delay.ok_or_else(|| format!("invalid duration {text:?}: expected one such as 30s, and at most 1h"))
    };
    let secret = |name: &str| ingress::admin_secret(state, name).map(|secret| secret.spec.name.clone());
    let zones = parsed_list("DNSZones", request.dns_zones.as_ref(), exact_host)?;
    let secret = parsed("DNSSecret", request.dns_secret.as_ref(), secret)?;
    let delay = parsed("DNSDelay", request.dns_delay.as_ref(), delay)?;
    let (old, missing) =
        (acme.dns.take(), |field, flag| HttpError::field(field, format!("missing value: add {flag}")));
    let provider = parsed_or_empty("DNSProvider", request.dns_provider.as_ref(), parse_provider)?;
    let Some(provider) = provider.unwrap_or_else(|| old.as_ref().map(|old| old.provider.clone())) else {
        let is_unused = zones.is_some() || secret.is_some() || delay.is_some();
        return if is_unused { Err(missing("DNSProvider", "--dns-provider")) } else { Ok(()) };
    };
    let zones = zones.or_else(|| Some(old.as_ref()?.zones.clone())).filter(|zones| !zones.is_empty());
    acme.dns = Some(DnsSettings {
        provider,
        zones: zones.ok_or_else(|| missing("DNSZones", "--dns-zone"))?,
        delay: delay.or_else(|| Some(old.as_ref()?.delay)).unwrap_or(DEFAULT_DNS_DELAY),
        secret: secret.or_else(|| Some(old?.secret)).ok_or_else(|| missing("DNSSecret", "--dns-secret"))?,
    });
    Ok(())
}

fn ingress_json(context: &Context, state: &State) -> v1::Ingress {
    let settings = state.ingress().settings.clone().unwrap_or_default();
    let IngressSettings { traefik, acme, local_ca, .. } = &*settings;
    let names: BTreeSet<_> = settings.middlewares.keys().map(|key| middleware_name(key).to_owned()).collect();
    let provider = |dns: &DnsSettings| match &dns.provider {
        DnsProvider::Rfc2136(server) => format!("rfc2136:{server}"),
        DnsProvider::Cloudflare(_) => "cloudflare".to_owned(),
    };
    v1::Ingress {
        enabled: settings.is_enabled,
        placement: if settings.includes_workers { "all" } else { "managers" }.into(),
        http_port: settings.http_port,
        https_port: settings.https_port,
        trusted_proxies: settings.trusted_proxies.iter().map(ToString::to_string).collect(),
        proxy_protocol: settings.accepts_proxy_protocol,
        access_log: settings.has_access_log,
        traefik_labels: settings.reads_traefik_labels,
        traefik_exposed_by_default: traefik.exposes_by_default,
        traefik_constraint: traefik
            .constraint
            .as_ref()
            .map(|(key, value)| format!("{key}={value}"))
            .unwrap_or_default(),
        traefik_http_entry_points: traefik.http_entry_points.clone(),
        traefik_https_entry_points: traefik.https_entry_points.clone(),
        traefik_redirect: traefik.redirects,
        middlewares: names.into_iter().collect(),
        dashboard_host: settings.dashboard_host.clone().unwrap_or_default(),
        acme_directory: acme.directory.clone().unwrap_or_default(),
        acme_email: acme.email.clone(),
        dns_provider: acme.dns.as_ref().map(provider).unwrap_or_default(),
        dns_zones: acme.dns.as_ref().map(|dns| dns.zones.clone()).unwrap_or_default(),
        dns_secret: acme.dns.as_ref().map(|dns| dns.secret.clone()).unwrap_or_default(),
        dns_delay: acme.dns.as_ref().map(|dns| format_duration(dns.delay)).unwrap_or_default(),
        root_certificate: if local_ca.cert_der.is_empty() { String::new() } else { pem(&local_ca.cert_der) },
        nodes: status::ingress::nodes(state, &context.api.node_metrics()),
    }
}
