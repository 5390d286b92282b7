//! Validates a request to change the HTTP ingress, and applies it to a copy of the settings.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::net::IpAddr;
use std::time::Duration;

use hyper::Uri;
use hyper::http::uri::Authority;
use shoal_api_types::v1::{IngressRequest, TraefikImport};
use shoal_model::ingress::{
    EntryPoint, Imported, LabelConstraint, TraefikSettings, parse_middlewares, parse_range,
};
use shoal_model::labels::Labels;
use shoal_model::units::parse_duration;
use shoal_model::{InvalidHost, Quoted, parse_host};
use shoal_net::pki::web::{self, pem};
use shoal_state::ingress::{
    AcmeSettings, DNS_PORT, DnsProvider, DnsSettings, EntryName, IngressSettings, admin_secret,
};
use shoal_state::store::State;

use crate::http::error::HttpError;

const CLOUDFLARE_API: &str = "https://api.cloudflare.com/client/v4";
const DEFAULT_DNS_DELAY: Duration = Duration::from_secs(10);
const DNS_DELAY_MAX: Duration = Duration::from_secs(3_600);
/// Maximum number of items in a list.
const ITEMS_MAX: usize = 256;
/// A DNS response repeats the entry name, and must fit in 512 bytes.
const ENTRY_NAME_BYTES_MAX: usize = 58;
const TEXT_BYTES_MAX: usize = 2_048;
/// Maximum total size of the shared middlewares.
const MIDDLEWARE_BYTES_MAX: usize = 128 << 10;
const IMPORT_BYTES_MAX: usize = 128 << 10;

/// Why the text of a setting is invalid.
#[derive(Debug, thiserror::Error)]
enum InvalidSetting {
    #[error(transparent)]
    Host(#[from] InvalidHost),
    #[error("invalid name {0:?}: expected no wildcard")]
    Wildcard(String),
    #[error(
        "invalid name {0:?}: expected a subdomain of at most {ENTRY_NAME_BYTES_MAX} characters, such as entry.example.com"
    )]
    EntryName(String),
    /// Omits the text, which can contain a password.
    #[error("invalid URL: expected https://HOST/PATH, without a password")]
    Url,
    #[error("invalid placement {0:?}: expected managers or all")]
    Placement(String),
    #[error("invalid label {0:?}: expected KEY=VALUE")]
    Label(String),
    #[error("invalid provider {0:?}: expected cloudflare or rfc2136:HOST[:PORT]")]
    Provider(String),
    #[error("invalid address {0:?}: expected USER@HOST")]
    Email(String),
    #[error("invalid duration {0:?}: expected one such as 30s, and at most 1h")]
    Delay(String),
}

/// Changes the settings that the request has. After an error, some may have changed.
///
/// # Errors
/// 400 with the name of the invalid field.
pub(super) fn edit(
    state: &State,
    settings: &mut IngressSettings,
    request: IngressRequest,
) -> Result<(), HttpError> {
    edit_acme(&mut settings.acme, &request)?;
    edit_dns(state, &mut settings.acme, &request)?;
    edit_traefik(&mut settings.traefik, &request)?;
    edit_general(settings, &request)?;
    edit_entry(settings, &request)?;

    let added = request.middlewares_add.unwrap_or_default();
    let removed = request.middlewares_remove.unwrap_or_default();
    edit_middlewares(&mut settings.middlewares, added, &removed)?;
    require_middlewares(settings, "DefaultMiddlewares", &settings.default_middlewares)?;
    require_middlewares(settings, "DashboardMiddlewares", &settings.dashboard_middlewares)
}

/// An unknown middleware would make its routes reject all requests.
fn require_middlewares(settings: &IngressSettings, field: &str, names: &[String]) -> Result<(), HttpError> {
    for name in names {
        if !settings.middlewares.keys().any(|key| middleware_name(key) == name) {
            let problem = format!(
                "shared middleware {name:?} would be missing: define it, or remove it from this list"
            );
            return Err(HttpError::field(field, problem));
        }
    }
    Ok(())
}

/// Returns the name of the shared middleware that has the option `key`.
pub(super) fn middleware_name(key: &str) -> &str {
    key.split('.').next().unwrap_or_default()
}

fn edit_general(settings: &mut IngressSettings, request: &IngressRequest) -> Result<(), HttpError> {
    let includes_workers = parsed("Placement", request.placement.as_ref(), parse_placement)?;
    let trusted_proxies = parsed_list("TrustedProxies", request.trusted_proxies.as_ref(), parse_range)?;
    let dashboard_host = parsed_or_empty("DashboardHost", request.dashboard_host.as_ref(), exact_host)?;
    let dashboard_middlewares =
        lowercase_names("DashboardMiddlewares", request.dashboard_middlewares.as_ref())?;
    let default_middlewares = lowercase_names("DefaultMiddlewares", request.default_middlewares.as_ref())?;

    set(&mut settings.is_enabled, request.enabled);
    set(&mut settings.includes_workers, includes_workers);
    set(&mut settings.http_port, request.http_port);
    set(&mut settings.https_port, request.https_port);
    set(&mut settings.trusted_proxies, trusted_proxies);
    set(&mut settings.accepts_proxy_protocol, request.proxy_protocol);
    set(&mut settings.has_access_log, request.access_log);
    set(&mut settings.reads_traefik_labels, request.traefik_labels);
    set(&mut settings.default_middlewares, default_middlewares);
    set(&mut settings.dashboard_host, dashboard_host);
    set(&mut settings.dashboard_middlewares, dashboard_middlewares);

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
    Ok(())
}

fn edit_entry(settings: &mut IngressSettings, request: &IngressRequest) -> Result<(), HttpError> {
    let name = parsed_or_empty("EntryName", request.entry_name.as_ref(), parse_entry_name)?;
    let changed = name.filter(|name| name.as_ref() != settings.entry.as_ref().map(|entry| &entry.name));
    set(
        &mut settings.entry,
        changed.map(|name| name.map(|name| EntryName { name, name_servers: Vec::new() })),
    );

    if settings.entry.is_some() && [settings.http_port, settings.https_port].contains(&DNS_PORT) {
        let problem = format!("port {DNS_PORT} is needed for DNS: choose other HTTP and HTTPS ports");
        return Err(HttpError::field("EntryName", problem));
    }
    Ok(())
}

fn parse_entry_name(text: &str) -> Result<String, InvalidSetting> {
    let name = exact_host(text).map_err(|_| InvalidSetting::EntryName(format!("{text:.100}")))?;
    let is_valid =
        name.split('.').count() > 2 && name.len() <= ENTRY_NAME_BYTES_MAX && name.parse::<IpAddr>().is_err();

    if is_valid { Ok(name) } else { Err(InvalidSetting::EntryName(name)) }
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

    let invalid = |problem: String| HttpError::field("MiddlewaresAdd", problem);
    let added: Labels = added.into_iter().map(|(key, value)| (key.to_ascii_lowercase(), value)).collect();
    for key in added.keys() {
        if !key.contains('.') || key.starts_with('.') || middleware_name(key).contains('@') {
            return Err(invalid(format!(
                "invalid key {}: expected NAME.KIND.OPTION, without @file",
                Quoted(key)
            )));
        }
    }

    let names: BTreeSet<_> = added.keys().map(|key| middleware_name(key)).collect();
    stored.retain(|key, _| !names.contains(middleware_name(key)));
    stored.extend(added.clone());
    if stored.iter().map(|(key, value)| key.len() + value.len()).sum::<usize>() > MIDDLEWARE_BYTES_MAX {
        return Err(invalid(format!("too large: expected at most {MIDDLEWARE_BYTES_MAX} bytes in total")));
    }

    match parse_middlewares(&added, "").into_values().find_map(Result::err) {
        Some(error) => Err(invalid(error.to_string())),
        None => Ok(()),
    }
}

fn edit_traefik(settings: &mut TraefikSettings, request: &IngressRequest) -> Result<(), HttpError> {
    match &request.traefik_import {
        Some(import) if !import.service.is_empty() => settings.imported = Some(parse_import(import)?.into()),
        // The other settings were imported too, and may rely on the restrictions.
        Some(_) if settings.imported.is_some() => *settings = TraefikSettings::default(),
        _ => {}
    }

    let constraint = parsed_or_empty("TraefikConstraint", request.traefik_constraint.as_ref(), parse_label)?;
    set(&mut settings.constraint, constraint);
    set(&mut settings.exposes_by_default, request.traefik_exposed_by_default);
    set(&mut settings.redirects, request.traefik_redirect);

    let http = lowercase_names("TraefikHTTPEntryPoints", request.traefik_http_entry_points.as_ref())?;
    let https = lowercase_names("TraefikHTTPSEntryPoints", request.traefik_https_entry_points.as_ref())?;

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

fn parse_import(import: &TraefikImport) -> Result<Imported, HttpError> {
    let invalid = |problem: String| HttpError::field("TraefikImport", problem);
    if !serde_json::to_vec(import).is_ok_and(|json| json.len() <= IMPORT_BYTES_MAX) {
        return Err(invalid(format!("too large: expected at most {IMPORT_BYTES_MAX} bytes")));
    }

    let lowercase = |names: &[String]| Vec::from_iter(names.iter().map(|name| name.to_ascii_lowercase()));
    let mut entry_points = BTreeMap::new();
    for it in &import.entry_points {
        let middlewares = lowercase(&it.middlewares);
        let entry_point =
            EntryPoint { middlewares, is_default: it.as_default, has_tls: it.tls, redirects: it.redirects };
        entry_points.insert(it.name.to_ascii_lowercase(), entry_point);
    }

    let constraint = Some(&import.constraint).filter(|text| !text.is_empty());
    Ok(Imported {
        service: import.service.clone(),
        constraint: parsed("TraefikImport.Constraint", constraint, str::parse::<LabelConstraint>)?,
        default_rule: import.default_rule.clone(),
        entry_points,
        tls_options: lowercase(&import.tls_options),
        routes: import.routes.clone(),
    })
}

fn lowercase_names(field: &str, names: Option<&Vec<String>>) -> Result<Option<Vec<String>>, HttpError> {
    parsed_list(field, names, |name| Ok::<_, Infallible>(name.to_ascii_lowercase()))
}

fn edit_acme(acme: &mut AcmeSettings, request: &IngressRequest) -> Result<(), HttpError> {
    set(&mut acme.directory, parsed_or_empty("ACMEDirectory", request.acme_directory.as_ref(), https_url)?);
    set(&mut acme.email, parsed("ACMEEmail", request.acme_email.as_ref(), parse_email)?);

    if let Some(roots) = &request.acme_roots {
        let chain = if roots.is_empty() { Ok(Vec::new()) } else { web::parse_chain(roots.as_bytes()) };
        let chain = chain.map_err(|error| HttpError::field("ACMERoots", error.to_string()))?;
        acme.roots = chain.iter().map(|der| pem(der)).collect();
    }
    Ok(())
}

fn edit_dns(state: &State, acme: &mut AcmeSettings, request: &IngressRequest) -> Result<(), HttpError> {
    let find_secret = |name: &str| admin_secret(state, name).map(|secret| secret.spec.name.clone());
    let zones = parsed_list("DNSZones", request.dns_zones.as_ref(), exact_host)?;
    let secret = parsed("DNSSecret", request.dns_secret.as_ref(), find_secret)?;
    let delay = parsed("DNSDelay", request.dns_delay.as_ref(), parse_delay)?;
    let provider = parsed_or_empty("DNSProvider", request.dns_provider.as_ref(), parse_provider)?;

    let old = acme.dns.take();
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

fn missing(field: &str, flag: &str) -> HttpError {
    HttpError::field(field, format!("missing value: add {flag}"))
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
    let Some(text) = text else { return Ok(None) };
    if text.len() > TEXT_BYTES_MAX {
        return Err(HttpError::field(field, format!("too long: expected at most {TEXT_BYTES_MAX} bytes")));
    }

    parse(text.trim()).map(Some).map_err(|error| HttpError::field(field, error.to_string()))
}

/// Like [`parsed`], but an empty text removes the value.
fn parsed_or_empty<T>(
    field: &str,
    text: Option<&String>,
    parse: impl FnOnce(&str) -> Result<T, InvalidSetting>,
) -> Result<Option<Option<T>>, HttpError> {
    parsed(field, text, |text| Some(text).filter(|text| !text.is_empty()).map(parse).transpose())
}

/// Like [`parsed`], for each item that is not empty.
fn parsed_list<T, E: ToString>(
    field: &str,
    items: Option<&Vec<String>>,
    parse: impl Fn(&str) -> Result<T, E>,
) -> Result<Option<Vec<T>>, HttpError> {
    let Some(items) = items else { return Ok(None) };
    if items.len() > ITEMS_MAX {
        return Err(HttpError::field(field, format!("too many items: expected at most {ITEMS_MAX}")));
    }

    let mut values = Vec::new();
    for item in items.iter().filter(|item| !item.is_empty()) {
        values.extend(parsed(field, Some(item), &parse)?);
    }
    Ok(Some(values))
}

fn exact_host(text: &str) -> Result<String, InvalidSetting> {
    let host = parse_host(text)?;
    if host.starts_with('*') { Err(InvalidSetting::Wildcard(host)) } else { Ok(host) }
}

fn https_url(text: &str) -> Result<String, InvalidSetting> {
    let is_valid = |uri: Uri| {
        uri.scheme_str() == Some("https") && uri.authority().is_some_and(|it| !it.as_str().contains('@'))
    };
    if text.parse().is_ok_and(is_valid) { Ok(text.to_owned()) } else { Err(InvalidSetting::Url) }
}

/// Returns whether the workers serve the ingress too.
fn parse_placement(text: &str) -> Result<bool, InvalidSetting> {
    match text {
        "managers" => Ok(false),
        "all" => Ok(true),
        _ => Err(InvalidSetting::Placement(text.to_owned())),
    }
}

/// Returns a label's key and value.
fn parse_label(text: &str) -> Result<(String, String), InvalidSetting> {
    match text.split_once('=') {
        Some((key, value)) if !key.is_empty() => Ok((key.to_owned(), value.to_owned())),
        _ => Err(InvalidSetting::Label(text.to_owned())),
    }
}

fn parse_provider(text: &str) -> Result<DnsProvider, InvalidSetting> {
    let server = |text: &str| {
        let authority: Authority = text.parse().ok().filter(|_| !text.contains('@'))?;
        Some(format!("{}:{}", authority.host(), authority.port_u16().unwrap_or(53)))
    };

    let provider = match text.split_once(':') {
        None if text == "cloudflare" => Some(DnsProvider::Cloudflare(CLOUDFLARE_API.into())),
        Some(("cloudflare", api)) => Some(DnsProvider::Cloudflare(https_url(api)?)),
        Some(("rfc2136", address)) => server(address).map(DnsProvider::Rfc2136),
        _ => None,
    };
    provider.ok_or_else(|| InvalidSetting::Provider(text.to_owned()))
}

/// Also accepts an empty text, which removes the address.
fn parse_email(text: &str) -> Result<String, InvalidSetting> {
    let is_valid = text.split_once('@').is_some_and(|(user, host)| {
        !user.is_empty()
            && user.bytes().all(|it| it.is_ascii_graphic() && it != b',')
            && exact_host(host).is_ok()
    });
    if is_valid || text.is_empty() {
        Ok(text.to_owned())
    } else {
        Err(InvalidSetting::Email(text.to_owned()))
    }
}

fn parse_delay(text: &str) -> Result<Duration, InvalidSetting> {
    let delay = parse_duration(text).filter(|delay| *delay <= DNS_DELAY_MAX);
    delay.ok_or_else(|| InvalidSetting::Delay(text.to_owned()))
}
