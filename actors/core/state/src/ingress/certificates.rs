//! Decides which certificates the routes need, when they may be ordered, and when to alert.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use shoal_model::problems::{Problem, ProblemKind, Subject};
use shoal_model::units::format_duration;
use shoal_model::{
    Content, ContentId, ContentKind, ObjectId, Timestamp, covers_host, is_in_zone, wildcard_of,
};

use super::{HttpRoute, SecretError};
use crate::store::State;
use crate::tables::ingress::{Certificate, Failure, IngressSettings, Issued, Source};
use crate::tables::tenancy::Quota;

/// Precedes the name of a secret in the key of the certificate that it holds.
pub const SECRET_PREFIX: &str = "secret:";
/// The top-level domains for which no public CA issues certificates.
const PRIVATE_ZONES: [&str; 9] =
    ["corp", "example", "home", "home.arpa", "internal", "invalid", "lan", "local", "test"];
/// Let's Encrypt allows five failed validations for a name in an hour.
const ORDERS: RateLimit = RateLimit { count: 4, window: Duration::from_secs(3_600) };
/// Let's Encrypt issues five certificates for a name in a week. One is left for a scheduled
/// renewal.
const ISSUES: RateLimit = RateLimit { count: 4, window: Duration::from_secs(7 * 86_400) };
/// The remaining validity from which a certificate that Shoal cannot renew causes an alert.
const EXPIRY_WARNING: Duration = Duration::from_secs(21 * 86_400);

const QUOTA_REMEDY: &str = "the tenant's certificates have reached its quota of routes: an administrator can \
    raise it, or remove unused ones with `shoal certificate rm`";

/// How a certificate is obtained.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Method {
    Local,
    Http,
    Dns,
}

impl IngressSettings {
    /// Returns how the certificate of a name is obtained, or why that is not possible.
    fn method(&self, name: &str) -> Result<Method, &'static str> {
        let Some(directory) = &self.acme.directory else { return Ok(Method::Local) };

        let is_private = !name.trim_start_matches("*.").contains('.')
            || PRIVATE_ZONES.iter().any(|zone| is_in_zone(name, zone));
        let is_public_ca = directory.contains(".api.letsencrypt.org/");
        let mut zones = self.acme.dns.iter().flat_map(|dns| &dns.zones);

        if is_in_zone(name, "localhost") || is_private && is_public_ca {
            Ok(Method::Local)
        } else if zones.any(|zone| is_in_zone(name, zone)) {
            Ok(Method::Dns)
        } else if name.starts_with('*') {
            Err("a wildcard needs DNS-01: run `shoal ingress update --dns-provider PROVIDER --dns-zone ZONE \
                 --dns-secret SECRET`, or `shoal certificate add`")
        } else {
            Ok(Method::Http)
        }
    }
}

impl Issued {
    #[must_use]
    pub fn lifetime(&self) -> Duration {
        self.not_after.since(self.not_before)
    }
}

/// A limit on the number of events in any period of one length.
struct RateLimit {
    count: usize,
    window: Duration,
}

impl RateLimit {
    /// Returns when another event is allowed, or zero if `times` has fewer than the limit.
    fn next_allowed(&self, times: &[Timestamp]) -> Timestamp {
        times.iter().rev().nth(self.count - 1).map(|oldest| oldest.plus(self.window)).unwrap_or_default()
    }

    /// Appends an event, and removes those that no longer matter.
    fn record(&self, times: &mut Vec<Timestamp>, now: Timestamp) {
        times.push(now);
        times.drain(..times.len().saturating_sub(self.count));
    }
}

impl Certificate {
    /// Returns the last failure, unless a change of the settings has ended its delay.
    #[must_use]
    pub fn current_failure(&self, settings: &IngressSettings) -> Option<&Failure> {
        self.failure
            .as_ref()
            .filter(|failure| failure.settings.is_none_or(|version| version == settings.version))
    }

    /// Returns the earliest time at which the leader may start or continue an order.
    #[must_use]
    pub fn next_attempt(&self, settings: &IngressSettings) -> Timestamp {
        let allowed = if self.order.is_some() { Timestamp::default() } else { self.next_order() };
        self.current_failure(settings).map_or(allowed, |failure| failure.retry_at.max(allowed))
    }

    /// Returns when the limit on failed validations allows another order.
    #[must_use]
    pub fn next_order(&self) -> Timestamp {
        ORDERS.next_allowed(&self.ordered_at)
    }

    /// Like [`Self::next_order`], but keeps one order in reserve.
    #[must_use]
    pub fn next_spare_order(&self) -> Timestamp {
        RateLimit { count: ORDERS.count - 1, ..ORDERS }.next_allowed(&self.ordered_at)
    }

    /// Returns when the limit on duplicate certificates allows a renewal that is not due.
    #[must_use]
    pub fn next_early_renewal(&self) -> Timestamp {
        ISSUES.next_allowed(&self.issued_at)
    }

    /// Returns until when the record of the orders must be kept.
    #[must_use]
    pub fn orders_count_until(&self) -> Timestamp {
        self.ordered_at.last().map(|latest| latest.plus(ORDERS.window)).unwrap_or_default()
    }

    pub fn count_order(&mut self, now: Timestamp) {
        ORDERS.record(&mut self.ordered_at, now);
    }

    /// Replaces the certificate, and schedules its renewal for two thirds of its lifetime.
    pub fn set_issued(&mut self, issued: Issued, now: Timestamp) {
        if matches!(issued.source, Source::Acme(_)) {
            ISSUES.record(&mut self.issued_at, now);
        }

        // A certificate that is due on arrival must not cause a series of orders.
        let earliest = now.plus(issued.not_after.since(now) / 3);
        self.renew_at = issued.not_before.plus(issued.lifetime() / 3 * 2).max(earliest);
        self.check_at = now;

        self.issued = Some(Arc::new(issued));
        self.order = None;
        self.failure = None;
        self.ordered_at.clear();
    }

    /// Returns the certificate, unless it has expired.
    #[must_use]
    pub fn valid(&self, now: Timestamp) -> Option<&Issued> {
        self.issued.as_deref().filter(|issued| now < issued.not_after)
    }
}

/// Returns the newest version of a secret that no tenant owns.
///
/// # Errors
/// Fails if there is no such secret, or if it belongs to a tenant.
pub fn admin_secret<'a>(state: &'a State, name: &str) -> Result<&'a Content, SecretError> {
    match state.content_versions(ContentKind::Secret, name).first() {
        Some(secret) if state.tenants.owner(ObjectId::Content(secret.id)).is_none() => Ok(*secret),
        Some(_) => Err(SecretError::OwnedByTenant(name.to_owned())),
        None => Err(SecretError::NotFound(name.to_owned())),
    }
}

/// Returns the part of the ingress that reads one of these versions of secrets, with the remedy.
#[must_use]
pub fn user_of_secret(state: &State, versions: &[ContentId]) -> Option<String> {
    let is_among =
        |name: &String| admin_secret(state, name).is_ok_and(|secret| versions.contains(&secret.id));

    if let Some((name, _)) = supplied(state).find(|(_, it)| it.secrets.iter().any(is_among)) {
        return Some(format!("a certificate: run `shoal certificate rm {name}` first"));
    }

    let dns = state.ingress.settings.as_ref()?.acme.dns.as_ref()?;
    is_among(&dns.secret).then(|| "the ingress: run `shoal ingress update --dns-provider=` first".to_owned())
}

fn supplied(state: &State) -> impl Iterator<Item = (&String, &Arc<Certificate>)> {
    let rest = state.ingress.certificates.range(SECRET_PREFIX.to_owned()..);
    rest.take_while(|(key, _)| key.starts_with(SECRET_PREFIX))
}

/// Returns the key and the record of the valid certificate that serves a host. One from a secret
/// comes first, then the host's own, and then a wildcard.
#[must_use]
pub fn serving<'a>(state: &'a State, host: &str, now: Timestamp) -> Option<(&'a String, &'a Certificate)> {
    let own_keys = [Some(host.to_owned()), wildcard_of(host)].into_iter().flatten();
    let own = own_keys.filter_map(|key| state.ingress.certificates.get_key_value(&key));

    for (key, certificate) in supplied(state).chain(own) {
        if let Some(issued) = certificate.valid(now)
            && issued.names.iter().any(|name| covers_host(name, host))
        {
            return Some((key, certificate));
        }
    }
    None
}

/// Returns the names for which Shoal must keep a certificate of its own, each with how to obtain
/// it.
#[must_use]
pub fn needs(
    state: &State,
    routes: &[HttpRoute],
    now: Timestamp,
) -> BTreeMap<String, Result<Method, &'static str>> {
    let Some(settings) = state.ingress.enabled() else { return BTreeMap::new() };
    let names = secure_names(settings, routes);

    let mut needs = BTreeMap::new();
    for name in &names {
        let is_supplied = serving(state, name, now).is_some_and(|(_, it)| !it.secrets.is_empty());
        if !is_supplied && !has_wildcard(state, settings, &names, name, now) {
            needs.insert((*name).to_owned(), settings.method(name));
        }
    }

    apply_quotas(state, &mut needs);
    needs
}

/// Returns the names that are served over HTTPS, and the obtainable wildcards that routes ask for.
fn secure_names<'a>(settings: &IngressSettings, routes: &'a [HttpRoute]) -> BTreeSet<&'a str> {
    let mut names = BTreeSet::new();
    for route in routes.iter().filter(|route| route.is_https) {
        // A client that connects to an address sends no name by which to select a certificate.
        names.extend(route.rule.hosts().into_iter().filter(|host| host.parse::<IpAddr>().is_err()));
        names.extend(route.wildcards.iter().map(String::as_str).filter(|name| settings.method(name).is_ok()));
    }
    names
}

/// Returns whether a wildcard covers `name`: one among `names` that can be obtained, or a stored
/// one that is not due for renewal.
fn has_wildcard(
    state: &State,
    settings: &IngressSettings,
    names: &BTreeSet<&str>,
    name: &str,
    now: Timestamp,
) -> bool {
    let Some(wildcard) = wildcard_of(name).filter(|wildcard| wildcard != name) else { return false };
    // Browsers reject a wildcard directly below a top-level domain.
    if name.matches('.').count() < 2 {
        return false;
    }

    if names.contains(wildcard.as_str()) && settings.method(&wildcard).is_ok() {
        return true;
    }

    let Some(stored) = state.ingress.certificates.get(&wildcard) else { return false };
    let is_current = |issued: &Issued| match &issued.source {
        Source::Acme(directory) => settings.acme.directory.as_ref() == Some(directory),
        source => *source == Source::Imported,
    };
    stored.valid(now).is_some_and(is_current) && now < stored.renew_at
}

/// Rejects the new names that exceed a tenant's quota. Otherwise, a tenant that keeps changing its
/// names would use up the CA's limits for the cluster.
fn apply_quotas(state: &State, needs: &mut BTreeMap<String, Result<Method, &'static str>>) {
    let stored = &state.ingress.certificates;
    let mut new = Vec::from_iter(needs.iter_mut().filter(|(name, _)| !stored.contains_key(*name)));

    for tenant in state.tenants.iter() {
        let own = Vec::from_iter(new.extract_if(.., |(name, _)| tenant.has_host(name)));
        if own.is_empty() {
            continue;
        }

        let limit = usize::try_from(tenant.limit(Quota::Routes)).unwrap_or(usize::MAX);
        let used = stored.keys().filter(|name| tenant.has_host(name)).count();
        for (_, method) in own.into_iter().skip(limit.saturating_sub(used)) {
            *method = Err(QUOTA_REMEDY);
        }
    }
}

/// Returns the failures and approaching expiries of the certificates in use. A problem is critical
/// if clients have no valid certificate, or soon will have none.
#[must_use]
pub fn certificate_problems(state: &State, routes: &[HttpRoute], now: Timestamp) -> Vec<Problem> {
    let of_secrets = supplied(state).filter(|_| state.ingress.enabled().is_some());
    let of_secrets =
        of_secrets.map(|(key, _)| (key.clone(), Err("update the secret with `shoal secret update`")));
    let services = tenant_services(state, routes);

    let problem = |(name, method): (String, Result<Method, &str>)| {
        let certificate = state.ingress.certificates.get(&name);
        let issued = certificate.and_then(|it| it.issued.as_deref());
        let left = issued.map(|issued| issued.not_after.since(now));
        let is_urgent = issued
            .zip(left)
            .is_none_or(|(issued, left)| left < (issued.lifetime() / 6).min(EXPIRY_WARNING / 3));

        let cause = match (certificate.and_then(|it| it.failure.as_ref()), method) {
            (Some(failure), _) => &failure.cause,
            (None, Err(remedy)) if left.is_none_or(|left| left < EXPIRY_WARNING) => remedy,
            (None, Ok(_)) if is_urgent && issued.is_some() => "it has not been renewed yet",
            _ => return None,
        };
        let status = match left {
            None => "is missing".to_owned(),
            Some(Duration::ZERO) => "has expired".to_owned(),
            Some(left) => format!("expires in {}", format_duration(left)),
        };

        let cause = format!("the certificate of {name} {status}: {cause}");
        let service = services.get(name.as_str()).map(|service| (*service).to_owned());
        let subject = Subject::Certificate { name, service };
        Some(Problem::new(ProblemKind::CertificateFailing, subject, cause).critical_if(is_urgent))
    };

    needs(state, routes, now).into_iter().chain(of_secrets).filter_map(problem).collect()
}

/// Returns a service for each name in the routes of tenants. A tenant chooses the number of its
/// names, so their problems must not count as those of the cluster.
fn tenant_services<'a>(state: &'a State, routes: &'a [HttpRoute]) -> BTreeMap<&'a str, &'a str> {
    let mut services = BTreeMap::new();

    for route in routes {
        let id = route.service.filter(|id| state.tenants.owner(ObjectId::Service(*id)).is_some());
        let Some(service) = id.and_then(|id| state.service(id)) else { continue };

        for name in route.rule.hosts().into_iter().chain(route.wildcards.iter().map(String::as_str)) {
            services.entry(name).or_insert(service.spec.name.as_str());
        }
    }

    services
}
