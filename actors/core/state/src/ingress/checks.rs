//! Checks new settings, and the routes of a new or changed service.

use shoal_model::ingress::{Declaration, Router, RouterIndex, traefik_hosts};
use shoal_model::labels::{LabelError, Labels, ROUTE, has_routes};
use shoal_model::version::ShoalVersion;
use shoal_model::{PortConfig, Service, ServiceId, ServiceSpec};

use super::routes::routes_of;
use super::scope::siblings;
use crate::store::{ApplyError, State};
use crate::tables::ingress::IngressSettings;
use crate::tables::tenancy::Tenant;

/// Maximum number of warnings about one service's routes.
const WARNINGS_MAX: usize = 16;
/// The number of hosts above which parsing a service's labels is faster than searching them.
const SEARCHED_HOSTS_MAX: usize = 64;

/// Requires that no service or container publishes a port of the ingress, and that no service uses
/// a new host name of the dashboard.
///
/// # Errors
/// [`ApplyError::InvalidRoute`] with the other user of the port or the name.
pub fn check_settings(state: &State, settings: &IngressSettings) -> Result<(), ApplyError> {
    for service in state.services() {
        check_ports(settings, "service", &service.spec.name, &service.spec.endpoint.ports)?;
    }
    for container in state.containers() {
        check_ports(settings, "container", &container.name, &container.ports)?;
    }

    check_dashboard_host(state, settings)
}

/// Requires that the ports of a service or container are not those of the ingress.
fn check_ports(
    settings: &IngressSettings,
    kind: &str,
    name: &str,
    ports: &[PortConfig],
) -> Result<(), ApplyError> {
    for port in ports {
        let number = port.published_port;
        if settings.ports().any(|own| own == (port.protocol, number)) {
            let alternative = if [settings.http_port, settings.https_port].contains(&number) {
                "choose other ports with --http-port and --https-port"
            } else {
                "do without an entry name"
            };
            return Err(ApplyError::InvalidRoute(format!(
                "port {number} is already published by {kind} {name}: remove it there, or {alternative}"
            )));
        }
    }
    Ok(())
}

fn stored_dashboard_host(state: &State) -> Option<&str> {
    state.ingress.settings.as_ref()?.dashboard_host.as_deref()
}

fn check_dashboard_host(state: &State, settings: &IngressSettings) -> Result<(), ApplyError> {
    let Some(host) = settings.dashboard_host.as_deref() else { return Ok(()) };
    if stored_dashboard_host(state) == Some(host) {
        return Ok(());
    }

    for service in state.services() {
        let declaration = Declaration::of(&service.spec.labels, settings.traefik());
        if declaration
            .routers
            .iter()
            .any(|router| is_checked(state, router) && router.rule.hosts().contains(&host))
        {
            return Err(ApplyError::InvalidRoute(format!(
                "{host} is already routed to service {}: choose another host name for the dashboard",
                service.spec.name
            )));
        }
    }
    Ok(())
}

/// Requires that the new routes of a service of `owner` are valid, and that each would get
/// requests. Routes that the stored service already has do not prevent other changes.
///
/// # Errors
/// [`ApplyError::InvalidRoute`] with the label, and the other service of a conflict.
pub fn check_service(
    state: &State,
    owner: Option<&Tenant>,
    id: ServiceId,
    spec: &ServiceSpec,
) -> Result<(), ApplyError> {
    let old_labels = state.service(id).map(|service| &service.spec.labels);
    if !has_routes(&spec.labels) || old_labels == Some(&spec.labels) {
        return Ok(());
    }

    let old = old_labels.map(|labels| declare_checked(state, labels)).unwrap_or_default();
    let new = declare_checked(state, &spec.labels);
    if let Some(error) = new.invalid.iter().find(|error| !old.invalid.contains(error)) {
        return Err(rejection(error));
    }

    let mut added = new.routers;
    let old = RouterIndex::new(&old.routers);
    added.retain(|router| !old.sharing_host(router).into_iter().any(|old| match_equally(old, router)));

    if let Some(host) = stored_dashboard_host(state)
        && let Some(router) = added.iter().find(|router| router.rule.hosts().contains(&host))
    {
        let problem = format!("{host} is the dashboard's host name: choose another one");
        return Err(rejection(&LabelError::new(&router.label, problem)));
    }

    let hosts: Vec<&str> = added.iter().flat_map(|router| router.rule.hosts()).collect();
    if hosts.is_empty() {
        return Ok(());
    }

    // Most services do not mention the hosts, and need not be parsed.
    for other in siblings(state, owner, id).filter(|other| may_mention(&other.spec.labels, &hosts)) {
        check_conflicts(state, &added, other)?;
    }
    Ok(())
}

fn declare(state: &State, labels: &Labels) -> Declaration {
    Declaration::of(labels, state.ingress.traefik())
}

/// Returns the routes for which a write can be rejected.
pub(crate) fn declare_checked(state: &State, labels: &Labels) -> Declaration {
    let mut declaration = declare(state, labels);
    declaration.routers.retain(|router| is_checked(state, router));
    declaration
}

/// A manager of 0.3 ignores TCP routers, and must accept the same writes. Resolving the routes
/// enforces the ownership of hosts in any case.
fn is_checked(state: &State, router: &Router) -> bool {
    !router.is_passthrough || router.label == ROUTE.key || state.needs() >= ShoalVersion::new(0, 4)
}

fn rejection(error: &LabelError) -> ApplyError {
    ApplyError::InvalidRoute(format!("Spec.Labels.{error}"))
}

/// Returns whether two routers match the same requests with the same priority.
fn match_equally(a: &Router, b: &Router) -> bool {
    a.rule == b.rule
        && a.priority == b.priority
        && a.is_https == b.is_https
        && a.plain == b.plain
        && a.is_passthrough == b.is_passthrough
}

fn may_mention(labels: &Labels, hosts: &[&str]) -> bool {
    let mut values = labels.values().map(|value| value.to_ascii_lowercase());
    has_routes(labels)
        && (hosts.len() > SEARCHED_HOSTS_MAX
            || values.any(|value| hosts.iter().any(|host| value.contains(host))))
}

fn check_conflicts(state: &State, routers: &[Router], other: &Service) -> Result<(), ApplyError> {
    let theirs = declare_checked(state, &other.spec.labels).routers;
    let theirs = RouterIndex::new(&theirs);
    for router in routers {
        if let Some(host) = theirs.conflict_with(router) {
            let problem = format!(
                "{host}{} is already routed to service {}: remove that route, or choose another host or path",
                router.rule.path(),
                other.spec.name
            );
            return Err(rejection(&LabelError::new(&router.label, problem)));
        }
    }
    Ok(())
}

/// Returns the reasons why routes of a service of `owner` would not be served.
#[must_use]
pub fn warnings(state: &State, owner: Option<&Tenant>, service: &Service) -> Vec<String> {
    let ServiceSpec { labels, name, .. } = &service.spec;
    let mut warnings: Vec<String> = Vec::new();
    if state.ingress.enabled().is_none() {
        if ROUTE.is_set(labels) {
            warnings.push(format!(
                "the ingress is off, so the routes of {name} are not served: run `shoal ingress enable`"
            ));
        }
        return warnings;
    }

    let traefik = state.ingress.traefik().filter(|_| owner.is_none());
    let completed = traefik.map(|traefik| traefik.with_default_rules(name, labels));
    let declaration = declare(state, completed.as_deref().unwrap_or(labels));
    if !declaration.routers.is_empty() {
        for route in routes_of(state, owner, service) {
            if let Err(error) = &route.action {
                warnings.push(format!("route {} rejects its requests: {error}", route.name));
            }
        }
    }

    for problem in declaration.problems().map(LabelError::to_string).take(WARNINGS_MAX) {
        if !warnings.iter().any(|warning| warning.ends_with(&problem)) {
            warnings.push(problem);
        }
    }

    let is_misplaced =
        declaration.routers.is_empty() && traefik_hosts(&service.spec.task.container.labels).next().is_some();
    if is_misplaced && state.ingress.traefik().is_some() {
        warnings.push(
            "Traefik's labels are on its containers, where they have no effect: use deploy.labels".into(),
        );
    }

    warnings.iter().take(WARNINGS_MAX).map(|warning| format!("service {name}: {warning}")).collect()
}
