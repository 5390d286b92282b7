//! `/shoal/v1/ingress` and `/shoal/v1/routes`: the settings and the routes of the HTTP ingress.

use std::collections::BTreeSet;

use shoal_actors::api::ApiError;
use shoal_api_types::v1;
use shoal_api_types::v1::operations::{InspectIngress, ListRoutes, UpdateIngress};
use shoal_control::admission::{Admitted, Facts, ImageFact, ServiceRequest, Target, admit};
use shoal_control::public_names::{delegation_records, users_of_entry_name};
use shoal_model::ingress::Imported;
use shoal_model::units::format_duration;
use shoal_model::{ObjectId, Secret};
use shoal_net::pki::web::{self, pem};
use shoal_state::ingress::{self, DnsProvider, DnsSettings, EntryName, IngressSettings, IngressWrite};
use shoal_state::store::State;

use super::ingress_settings::{edit, middleware_name};
use super::services;
use crate::context::Context;
use crate::http::error::HttpError;
use crate::http::reply::{Handled, Reply};
use crate::{clock, status};

const WARNINGS_MAX: usize = 200;

pub(crate) async fn inspect(context: &Context, _: InspectIngress) -> Handled<v1::Ingress> {
    let snapshot = context.read().await?;
    Ok(snapshot.mark(Reply::json(&ingress_json(context, &snapshot.state))))
}

pub(crate) async fn list_routes(context: &Context, _: ListRoutes) -> Handled<Vec<v1::HttpRoute>> {
    let snapshot = context.read().await?;
    let routes = status::ingress::routes(&snapshot.state, &context.api.node_metrics());
    Ok(snapshot.mark(Reply::list(routes.into_iter())))
}

pub(crate) async fn update(
    context: &Context,
    UpdateIngress { mut request }: UpdateIngress,
) -> Handled<v1::IngressResponse> {
    let state = context.read().await?.state;
    let is_dry_run = request.dry_run == Some(true);
    let description = describe(&request);
    let removed = request.middlewares_remove.clone().unwrap_or_default();

    let Admitted { expects, mut writes, .. } = match request.replaced_proxy.take() {
        Some(proxy) => admit_proxy(context, &state, proxy)?,
        None => Admitted::default(),
    };
    let state = if writes.is_empty() { state } else { state.assuming(writes.clone(), clock::now()) };

    let mut settings = match state.ingress().settings.as_deref() {
        Some(settings) => settings.clone(),
        None => first_settings(context, &state)?,
    };
    edit(&state, &mut settings, request)?;

    // A dry run shows the routes while the proxy that the ingress replaces still has the ports.
    let mut after = state.with_ingress(IngressSettings { changed_at: clock::now(), ..settings.clone() });
    require_unused(&state, &settings, &removed)?;
    let mut warnings = dropped_defaults(&state, &settings);
    warnings.extend(check_dropped_entry(context, &state, &settings)?);
    match ingress::check_settings(&state, &settings) {
        Err(error) if is_dry_run => warnings.push(error.to_string()),
        checked => checked?,
    }

    if !is_dry_run {
        // With one command, the ports have a server whenever the client or this manager fails.
        writes.push(IngressWrite::Settings(settings).into());
        context.propose_described_if(expects, writes, ObjectId::Cluster, description).await?;
        after = context.api.state()?;
    }

    let ingress = ingress_json(context, &after);
    let routes = status::ingress::routes(&after, &context.api.node_metrics());
    if ingress.enabled {
        add_route_warnings(&mut warnings, &after, &routes);
    }
    Ok(Reply::json(&v1::IngressResponse { ingress, routes, warnings }))
}

/// Admits the update with which a service gives up its ports.
fn admit_proxy(context: &Context, state: &State, proxy: v1::ReplacedProxy) -> Result<Admitted, HttpError> {
    let v1::ReplacedProxy { service: Some(name), version: Some(version), spec: Some(json) } = proxy else {
        return Err(HttpError::field("ReplacedProxy", "missing value: expected Service, Version and Spec"));
    };

    let target = Target { id: services::resolve(state, &name)?.id, version };
    let (spec, _) = services::convert_spec(context, *json, None, state)?;
    let facts = Facts { now: clock::now(), is_fresh: false, image: ImageFact::Skipped };
    Ok(admit(state, None, ServiceRequest::Update { target, update: spec.into() }, &facts)?)
}

/// Returns a warning for each default middleware that `settings` lack. Setting one middleware
/// replaces the whole list, which can open every route.
fn dropped_defaults(state: &State, settings: &IngressSettings) -> Vec<String> {
    let old = state.ingress().settings.iter().flat_map(|old| &old.default_middlewares);
    let warning = |name: &String| {
        format!(
            "middleware {name} no longer applies to all routes: to keep it, add --default-middleware {name}"
        )
    };
    old.filter(|name| !settings.default_middlewares.contains(name)).map(warning).collect()
}

/// Requires that no site depends on an entry name that `settings` lack, and returns a warning about its
/// records.
fn check_dropped_entry(
    context: &Context,
    state: &State,
    settings: &IngressSettings,
) -> Result<Option<String>, HttpError> {
    let old = state.ingress().settings.as_ref().and_then(|old| old.entry.as_ref());
    let is_dropped = |old: &&EntryName| settings.entry.as_ref().is_none_or(|new| new.name != old.name);
    let Some(EntryName { name, .. }) = old.filter(is_dropped) else { return Ok(None) };

    let users = users_of_entry_name(state, context.api.node_metrics().public_names());
    if !users.is_empty() {
        return Err(HttpError::conflict(format!(
            "failed to remove the entry name {name}: it is in use by {users}; give those names A records \
             first, and wait for the TTL of their old ones"
        )));
    }
    Ok(Some(format!("the nodes no longer answer for {name}: delete its NS records")))
}

/// Requires that no route needs the middlewares that were removed from `settings`.
fn require_unused(state: &State, settings: &IngressSettings, removed: &[String]) -> Result<(), HttpError> {
    let Some(old) = state.ingress().settings.as_deref().filter(|_| !removed.is_empty()) else {
        return Ok(());
    };
    let kept = IngressSettings { middlewares: old.middlewares.clone(), ..settings.clone() };

    match status::ingress::broken_route(&state.with_ingress(kept), &state.with_ingress(settings.clone())) {
        Some(route) => Err(HttpError::conflict(format!(
            "failed to remove middleware {}: it is in use by {route}; change the route first, \
             or redefine the middleware",
            removed.join(", ")
        ))),
        None => Ok(()),
    }
}

/// Returns the default settings, with new keys.
fn first_settings(context: &Context, state: &State) -> Result<IngressSettings, HttpError> {
    let dashboard_key = Secret(context.random_engine_id().into_bytes());
    let cluster = state.cluster().ok_or(ApiError::NotInCluster)?.id;
    let local_ca =
        web::create_ca("Shoal local CA", cluster).map_err(|error| HttpError::internal(error.to_string()))?;

    Ok(IngressSettings { dashboard_key, local_ca, ..IngressSettings::default() })
}

fn add_route_warnings(warnings: &mut Vec<String>, state: &State, routes: &[v1::HttpRoute]) {
    for service in state.services() {
        let owner = state.tenants().owner(ObjectId::Service(service.id));
        warnings.extend(ingress::warnings(state, owner, service));
    }
    warnings.extend(status::ingress::page_warnings(state));
    warnings.truncate(WARNINGS_MAX);

    // These errors depend on the routes of other services.
    for route in routes.iter().filter(|route| route.status == "invalid") {
        if warnings.len() < WARNINGS_MAX && !warnings.iter().any(|it| it.ends_with(&route.error)) {
            warnings.push(format!("route {} is not served: {}", route.name, route.error));
        }
    }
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

fn import_json(imported: &Imported) -> v1::TraefikImport {
    let entry_points = imported.entry_points.iter().map(|(name, it)| v1::TraefikEntryPoint {
        name: name.clone(),
        middlewares: it.middlewares.clone(),
        as_default: it.is_default,
        tls: it.has_tls,
        redirects: it.redirects,
    });

    v1::TraefikImport {
        service: imported.service.clone(),
        constraint: imported.constraint.clone().map(String::from).unwrap_or_default(),
        default_rule: imported.default_rule.clone(),
        entry_points: entry_points.collect(),
        tls_options: imported.tls_options.clone(),
        ..v1::TraefikImport::default()
    }
}

fn ingress_json(context: &Context, state: &State) -> v1::Ingress {
    let settings = state.ingress().settings.clone().unwrap_or_default();
    let IngressSettings { traefik, acme, local_ca, .. } = &*settings;
    let names: BTreeSet<_> = settings.middlewares.keys().map(|key| middleware_name(key).to_owned()).collect();
    let provider = |dns: &DnsSettings| match &dns.provider {
        DnsProvider::Rfc2136(server) => format!("rfc2136:{server}"),
        DnsProvider::Cloudflare(_) => "cloudflare".to_owned(),
    };

    let cache = context.api.node_metrics();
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
        traefik_import: traefik.imported.as_deref().map(import_json).unwrap_or_default(),
        default_middlewares: settings.default_middlewares.clone(),
        middlewares: names.into_iter().collect(),
        dashboard_middlewares: settings.dashboard_middlewares.clone(),
        dashboard_host: settings.dashboard_host.clone().unwrap_or_default(),
        entry_name: settings.entry.as_ref().map(|entry| entry.name.clone()).unwrap_or_default(),
        entry_records: delegation_records(state, cache.public_names()),
        acme_directory: acme.directory.clone().unwrap_or_default(),
        acme_email: acme.email.clone(),
        dns_provider: acme.dns.as_ref().map(provider).unwrap_or_default(),
        dns_zones: acme.dns.as_ref().map(|dns| dns.zones.clone()).unwrap_or_default(),
        dns_secret: acme.dns.as_ref().map(|dns| dns.secret.clone()).unwrap_or_default(),
        dns_delay: acme.dns.as_ref().map(|dns| format_duration(dns.delay)).unwrap_or_default(),
        root_certificate: if local_ca.cert_der.is_empty() { String::new() } else { pem(&local_ca.cert_der) },
        nodes: status::ingress::nodes(state, &cache),
    }
}
