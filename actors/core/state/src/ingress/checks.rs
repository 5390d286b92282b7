//! Checks new settings, and the routes of a new or changed service.

use shoal_model::ingress::{Declaration, Router, traefik_hosts};
use shoal_model::labels::{LabelError, Labels, ROUTE, has_routes};
use shoal_model::{Protocol, Service, ServiceId, ServiceSpec};

use super::routes::{routes_of, siblings};
use crate::store::{ApplyError, State};
use crate::tables::ingress::IngressSettings;
use crate::tables::tenancy::Tenant;

/// Maximum number of warnings about one service's routes.
const WARNINGS_MAX: usize = 16;

/// Requires that no service or container publishes a port of the ingress, and that no service uses
/// a new host name of the dashboard.
///
/// # Errors
/// [`ApplyError::InvalidRoute`] with the other user of the port or the name.
pub fn check_settings(state: &State, settings: &IngressSettings) -> Result<(), ApplyError> {
    let services = state.services().map(|it| ("service", &it.spec.name, &it.spec.endpoint.ports));
    let containers = state.containers().map(|it| ("container", &it.name, &it.ports));
    for (kind, name, ports) in services.chain(containers) {
        let mut numbers = ports.iter().filter(|it| it.protocol == Protocol::Tcp).map(|it| it.published_port);
        if let Some(number) = numbers.find(|number| settings.ports().any(|port| port == *number)) {
            return Err(ApplyError::InvalidRoute(format!(
                "port {number} is already published by {kind} {name}: remove it there, or choose other \
                 ports with --http-port and --https-port"
            )));
        }
    }
    let old = state.ingress.settings.as_ref().and_then(|old| old.dashboard_host.as_deref());
    let Some(host) = settings.dashboard_host.as_deref().filter(|host| Some(*host) != old) else {
        return Ok(());
    };
    let uses_host = |labels| {
        Declaration::of(labels, settings.traefik()).routers.iter().any(|it| it.rule.hosts().contains(&host))
    };
    match state.services().find(|service| uses_host(&service.spec.labels)) {
        Some(service) => Err(ApplyError::InvalidRoute(format!(
            "{host} is already routed to service {}: choose another host name for the dashboard",
            service.spec.name
        ))),
        None => Ok(()),
    }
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
    let old = state.service(id).map(|service| &service.spec.labels);
    if !has_routes(&spec.labels) || old == Some(&spec.labels) {
        return Ok(());
    }
    let declare = |labels: &Labels| Declaration::of(labels, state.ingress.traefik());
    let reject = |error: &LabelError| Err(ApplyError::InvalidRoute(format!("Spec.Labels.{error}")));
    let (old, mut new) = (old.map(declare).unwrap_or_default(), declare(&spec.labels));
    new.invalid.iter().filter(|error| !old.invalid.contains(error)).try_for_each(reject)?;
    let key = |it: &Router| (it.rule.clone(), it.priority, it.is_https, it.plain);
    new.routers.retain(|router| !old.routers.iter().any(|old| key(old) == key(router)));
    let dashboard = state.ingress.settings.as_ref().and_then(|settings| settings.dashboard_host.as_deref());
    if let Some((router, host)) =
        new.routers.iter().find_map(|it| Some((it, dashboard.filter(|host| it.rule.hosts().contains(host))?)))
    {
        return reject(&LabelError::new(
            &router.label,
            format!("{host} is the dashboard's host name: choose another one"),
        ));
    }
    let hosts: Vec<&str> = new.routers.iter().flat_map(|router| router.rule.hosts()).collect();
    // Most services do not mention the hosts, and need not be parsed.
    let mentions = |service: &&Service| {
        let mut values = service.spec.labels.values().map(|value| value.to_ascii_lowercase());
        has_routes(&service.spec.labels) && values.any(|value| hosts.iter().any(|host| value.contains(host)))
    };
    for other in siblings(state, owner, id).take_while(|_| !hosts.is_empty()).filter(mentions) {
        let theirs = declare(&other.spec.labels).routers;
        let conflict =
            |router| theirs.iter().find_map(|their| Some((router, Router::conflict_with(router, their)?)));
        if let Some((router, host)) = new.routers.iter().find_map(conflict) {
            let (path, name) = (router.rule.path(), &other.spec.name);
            let problem = format!(
                "{host}{path} is already routed to service {name}: remove that route, or choose another host or path"
            );
            return reject(&LabelError::new(&router.label, problem));
        }
    }
    Ok(())
}

/// Returns the reasons why routes of a service of `owner` would not be served.
#[must_use]
pub fn warnings(state: &State, owner: Option<&Tenant>, service: &Service) -> Vec<String> {
    let ServiceSpec { labels, name, .. } = &service.spec;
    if state.ingress.enabled().is_none() {
        let text = || {
            format!("the ingress is off, so the routes of {name} are not served: run `shoal ingress enable`")
        };
        return Vec::from_iter(ROUTE.is_set(labels).then(text));
    }
    let declaration = Declaration::of(labels, state.ingress.traefik());
    let routes = if declaration.routers.is_empty() { Vec::new() } else { routes_of(state, owner, service) };
    let mut warnings: Vec<_> = routes
        .iter()
        .filter_map(|it| {
            Some(format!("route {} rejects its requests: {}", it.name, it.action.as_ref().err()?))
        })
        .collect();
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
