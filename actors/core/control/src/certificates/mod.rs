//! Decides what the leader does next for each certificate of the ingress.
//!
//! Each step depends only on the committed record, so another leader continues an order where it
//! was left. An order is committed, and counted, before the CA is asked to validate it.

mod probes;

use std::fmt::Display;
use std::time::Duration;

use shoal_model::{Backoff, Timestamp, sanitize_text};
use shoal_state::ingress::{
    self, Certificate, Failure, HttpRoute, IngressSettings, Method, Source, admin_secret,
};
use shoal_state::store::State;

pub use self::probes::{ProbeTarget, Probes, Reach, record_probe, switch_challenge};

/// The delay after the CA has rejected an order. With it, four orders take more than an hour.
const REJECTED_RETRY: Backoff =
    Backoff::new(Duration::from_secs(120), Duration::from_secs(6 * 3_600)).with_growth_percent(300);
/// The delay after a failure that does not count against the CA's limits.
const UNAVAILABLE_RETRY: Backoff = Backoff::new(Duration::from_secs(5), Duration::from_secs(900));
/// The limits of the interval between two requests for a renewal window (RFC 9773, section 4.3.2).
const CHECK_INTERVAL_MIN: Duration = Duration::from_secs(60);
const CHECK_INTERVAL_MAX: Duration = Duration::from_secs(6 * 3_600);
/// The longest delay that a CA can request.
const RATE_LIMIT_MAX: Duration = Duration::from_secs(7 * 86_400);
/// Maximum number of certificates that are kept in case their routes return.
const UNUSED_MAX: usize = 1_000;
/// Let's Encrypt allows an account 100 orders in an hour. Failing names may use half of them.
const FAILED_ORDERS_MAX: usize = 50;
const FAILED_ORDERS_WINDOW: Duration = Duration::from_secs(3_600);
/// When an order that exceeds this limit is planned again.
const POSTPONEMENT: Duration = Duration::from_secs(10);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Step {
    /// Reads a new version of the certificate's secrets.
    Load,
    IssueLocally,
    /// Completes the stored order.
    Complete,
    Order(ChallengeKind),
    /// Tests whether the name leads to this cluster.
    Probe,
    /// Asks the CA when to renew.
    Check,
    Remove,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ChallengeKind {
    Http,
    TlsAlpn,
    Dns,
}

/// The next step for one certificate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PlannedStep {
    /// The certificate's key.
    pub name: String,
    pub step: Step,
    pub due_at: Timestamp,
    /// Whether the step is likely to fail, and so must not delay those of other names.
    pub is_doubtful: bool,
}

/// The work that is due.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Plan {
    /// The most urgent comes first.
    pub steps: Vec<PlannedStep>,
    /// When another step becomes due.
    pub next_at: Option<Timestamp>,
}

/// Why a step has failed. Each variant has the cause as it is stored and shown.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum StepError {
    /// The step can be repeated, and its order stays valid.
    #[error("{0}")]
    Unavailable(String),
    /// The order has failed, and another one is needed.
    #[error("{0}")]
    Rejected(String),
    /// The CA accepts no further order until `delay` has passed.
    #[error("{cause}")]
    RateLimited { cause: String, delay: Duration },
    /// The CA does not know the account, which must be created again.
    #[error("{0}")]
    UnknownAccount(String),
}

impl StepError {
    pub fn unavailable(cause: impl Display) -> Self {
        Self::Unavailable(cause.to_string())
    }

    pub fn rejected(cause: impl Display) -> Self {
        Self::Rejected(cause.to_string())
    }
}

/// The time in which a CA wants a certificate to be renewed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RenewalWindow {
    pub start: Timestamp,
    pub end: Timestamp,
    /// When to ask again.
    pub retry_after: Duration,
}

/// Returns whether a name is that of a single preview, whose routes are not expected to return.
fn is_of_preview(state: &State, name: &str) -> bool {
    !name.starts_with('*') && state.tenants().iter().any(|it| it.previews.is_some() && it.has_host(name))
}

/// Returns the steps that are due. There are none while the ingress is off.
#[must_use]
pub fn plan(state: &State, routes: &[HttpRoute], probes: &mut Probes, now: Timestamp) -> Plan {
    let Some(settings) = state.ingress().enabled() else { return Plan::default() };
    let stored = &state.ingress().certificates;
    let missing = Certificate::default();
    let certificate_of = |name: &str| stored.get(name).map_or(&missing, AsRef::as_ref);

    let needs = ingress::needs(state, routes, now);
    probes.retain(|name| needs.contains_key(name));

    let mut steps = Vec::new();
    for (name, method) in &needs {
        if let Ok(method) = method {
            let certificate = certificate_of(name);
            let next = next_step(settings, certificate, *method);
            let Next { step, due_at } = probes.precede(next, name, certificate, settings, now);
            let is_doubtful = probes.is_doubtful(name, certificate);
            steps.push(PlannedStep { name: name.clone(), step, due_at, is_doubtful });
        }
    }

    if failed_orders(state, now) >= FAILED_ORDERS_MAX {
        for planned in steps.iter_mut().filter(|it| it.is_doubtful && matches!(it.step, Step::Order(_))) {
            if certificate_of(&planned.name).valid(now).is_none() {
                planned.due_at = planned.due_at.max(now.plus(POSTPONEMENT));
            }
        }
    }

    let mut removals = Vec::new();
    for (name, certificate) in stored.iter().filter(|(name, _)| !needs.contains_key(*name)) {
        if certificate.secrets.is_empty() {
            let kept = certificate.issued.as_ref().filter(|_| !is_of_preview(state, name));
            let expiry = kept.map(|issued| issued.not_after).unwrap_or_default();
            let due_at = expiry.max(certificate.orders_count_until());
            removals.push(PlannedStep { name: name.clone(), step: Step::Remove, due_at, is_doubtful: false });
        } else if needs_loading(state, certificate) {
            let due_at = certificate.next_attempt(settings);
            steps.push(PlannedStep { name: name.clone(), step: Step::Load, due_at, is_doubtful: false });
        }
    }

    removals.sort_by_key(|removal| removal.due_at);
    let excess = removals.len().saturating_sub(UNUSED_MAX);
    for removal in &mut removals[..excess] {
        removal.due_at = now;
    }
    steps.append(&mut removals);

    let next_at = steps.iter().map(|planned| planned.due_at).filter(|due_at| *due_at > now).min();
    steps.retain(|planned| planned.due_at <= now);

    // Renewals come before new names, and names that keep failing come last.
    steps.sort_by_cached_key(|planned| {
        let certificate = certificate_of(&planned.name);
        let failures = certificate.failure.as_ref().map(|failure| failure.count);
        // Probes repeat without an end, so they take turns.
        let turn = (planned.step == Step::Probe).then_some(planned.due_at);
        (planned.step, turn, certificate.issued.is_none(), failures, planned.name.clone())
    });
    Plan { steps, next_at }
}

/// Returns the number of recent orders that have not led to a certificate.
fn failed_orders(state: &State, now: Timestamp) -> usize {
    let times = state.ingress().certificates.values().flat_map(|certificate| &certificate.ordered_at);
    times.filter(|at| now.since(**at) < FAILED_ORDERS_WINDOW).count()
}

/// Returns whether a certificate has failed to load, or its secrets have changed since.
fn needs_loading(state: &State, certificate: &Certificate) -> bool {
    let newest = |name: &String| admin_secret(state, name).ok().map(|secret| secret.id);
    let versions: Option<Vec<_>> = certificate.secrets.iter().map(newest).collect();
    let loaded = certificate.issued.as_ref().map(|issued| &issued.source);

    certificate.failure.is_some() || versions.map(Source::Secrets).as_ref() != loaded
}

#[derive(Debug, PartialEq, Eq)]
struct Next {
    step: Step,
    due_at: Timestamp,
}

/// Returns the next step for a needed certificate.
fn next_step(settings: &IngressSettings, certificate: &Certificate, method: Method) -> Next {
    let directory = settings.acme.directory.as_ref().filter(|_| method != Method::Local);
    let source = certificate.issued.as_ref().map(|issued| &issued.source);
    let is_current = match source {
        Some(Source::Acme(issuer)) => Some(issuer) == directory,
        Some(Source::Local) => directory.is_none(),
        Some(Source::Imported) => true,
        Some(Source::Secrets(_)) | None => false,
    };

    let renew_at = if is_current { certificate.renew_at } else { Timestamp::default() };
    let allowed = certificate.next_attempt(settings);

    if method == Method::Local {
        Next { step: Step::IssueLocally, due_at: renew_at.max(allowed) }
    } else if certificate.order.as_ref().is_some_and(|order| Some(&order.directory) == directory) {
        Next { step: Step::Complete, due_at: allowed }
    } else if matches!(source, Some(Source::Acme(_))) && certificate.check_at < renew_at {
        Next { step: Step::Check, due_at: certificate.check_at }
    } else {
        let due_at = renew_at.max(allowed).max(certificate.next_order());
        let kind = match method {
            Method::Dns => ChallengeKind::Dns,
            _ if certificate.prefers_tls => ChallengeKind::TlsAlpn,
            _ => ChallengeKind::Http,
        };
        Next { step: Step::Order(kind), due_at }
    }
}

/// Records a failed step, and when to try again.
pub fn record_failure(
    certificate: &mut Certificate,
    error: StepError,
    settings: &IngressSettings,
    now: Timestamp,
) {
    let failures = certificate.current_failure(settings).map_or(0, |failure| failure.count);
    let delay = match error {
        StepError::Unavailable(_) | StepError::UnknownAccount(_) => UNAVAILABLE_RETRY.delay_after(failures),
        StepError::Rejected(_) => match certificate.ordered_at.len() {
            // Failures to reach the CA do not lengthen the delay after the first rejections.
            orders @ 1..4 => REJECTED_RETRY.delay_after(orders as u32 - 1),
            _ => REJECTED_RETRY.delay_after(failures),
        },
        StepError::RateLimited { delay, .. } => delay.clamp(REJECTED_RETRY.min_delay(), RATE_LIMIT_MAX),
    };

    if matches!(error, StepError::Rejected(_) | StepError::UnknownAccount(_)) {
        certificate.order = None;
    }

    let is_set_by_ca = matches!(error, StepError::RateLimited { .. });
    certificate.failure = Some(Failure {
        cause: sanitize_text(&error.to_string()),
        count: failures.saturating_add(1),
        retry_at: now.plus(delay),
        settings: (!is_set_by_ca).then_some(settings.version),
    });
}

/// Schedules the renewal within the CA's window, if it has named one.
pub fn record_window(certificate: &mut Certificate, window: Option<RenewalWindow>, now: Timestamp) {
    let Some(RenewalWindow { start, end, retry_after }) = window else {
        certificate.check_at = now.plus(CHECK_INTERVAL_MAX);
        return;
    };
    certificate.check_at = now.plus(retry_after.clamp(CHECK_INTERVAL_MIN, CHECK_INTERVAL_MAX));

    let Some(issued) = &certificate.issued else { return };
    // The signature's last byte spreads renewals over the window, and is the same for every leader.
    let position = issued.chain.first().and_then(|der| der.last()).map_or(0, |byte| u32::from(*byte));
    let chosen = start.plus(end.since(start) / 256 * position);

    let latest = issued.not_after.minus(issued.lifetime() / 6);
    // A CA that always wants an immediate renewal must not cause a series of orders.
    let earliest = certificate.next_early_renewal().min(issued.not_before.plus(issued.lifetime() / 3));
    certificate.renew_at = chosen.min(latest).max(earliest);
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use shoal_model::Secret;
    use shoal_state::ingress::{IngressWrite, Issued, LETS_ENCRYPT, Order};
    use shoal_state::testkit::{self, Cluster};

    use super::*;

    const DAY: Duration = Duration::from_secs(86_400);
    const START: Timestamp = Timestamp(1_000_000_000_000);

    fn issued_by(directory: &str) -> Certificate {
        let mut certificate = Certificate::default();
        let issued = Issued {
            chain: vec![vec![128]],
            key: Secret::default(),
            names: Vec::new(),
            issuer: String::new(),
            not_before: START,
            not_after: START.plus(DAY * 90),
            source: Source::Acme(directory.into()),
        };
        certificate.set_issued(issued, START);
        certificate
    }

    fn next(certificate: &Certificate) -> Next {
        next_step(&IngressSettings::default(), certificate, Method::Http)
    }

    #[test]
    fn renewal_follows_the_window_or_two_thirds_of_the_lifetime() {
        let mut certificate = issued_by(LETS_ENCRYPT);
        assert_eq!(next(&certificate), Next { step: Step::Check, due_at: START });
        assert_eq!(certificate.renew_at, START.plus(DAY * 60));

        let start = START.plus(DAY * 10);
        let end = START.plus(DAY * 12);
        record_window(&mut certificate, Some(RenewalWindow { start, end, retry_after: DAY }), end);
        assert_eq!(
            next(&certificate),
            Next { step: Step::Order(ChallengeKind::Http), due_at: START.plus(DAY * 11) }
        );
    }

    #[test]
    fn certificate_of_another_ca_is_replaced_at_once() {
        let staging = issued_by("https://acme-staging-v02.api.letsencrypt.org/directory");
        assert_eq!(
            next(&staging),
            Next { step: Step::Order(ChallengeKind::Http), due_at: Timestamp::default() }
        );
    }

    #[test]
    fn rate_limit_outlasts_a_change_of_the_settings() {
        let mut certificate = Certificate::default();
        let mut settings = IngressSettings::default();
        let error = StepError::RateLimited { cause: "too many".into(), delay: DAY };
        record_failure(&mut certificate, error, &settings, START);

        settings.version += 1;
        assert_eq!(next_step(&settings, &certificate, Method::Http).due_at, START.plus(DAY));
    }

    #[test]
    fn failing_names_leave_orders_of_the_account_to_others() {
        let mut cluster = Cluster::without_consul_api();
        let settings = IngressSettings { is_enabled: true, ..IngressSettings::default() };
        cluster.write(IngressWrite::Settings(settings).into());
        let failed = Certificate { ordered_at: vec![START; FAILED_ORDERS_MAX], ..Certificate::default() };
        cluster.write(IngressWrite::Certificate("others".into(), failed).into());

        let mut service = testkit::service(1, "web");
        service.spec.labels.insert("shoal.route".into(), "good.example.com:80,bad.example.com:80".into());
        let routes = ingress::routes_of(&cluster.state, None, &service);
        let mut probes = Probes::default();
        probes.insert(
            "good.example.com".into(),
            Reach::Cluster { is_http_open: true, unchecked: Vec::new() },
            START,
        );
        probes.insert("bad.example.com".into(), Reach::Unknown, START);

        let mut due = |now| {
            let steps = plan(&cluster.state, &routes, &mut probes, now).steps;
            Vec::from_iter(steps.into_iter().filter(|it| it.step != Step::Remove).map(|it| it.name))
        };
        assert_eq!(due(START), ["good.example.com"]);
        assert_eq!(due(START.plus(FAILED_ORDERS_WINDOW)).len(), 2);
    }

    proptest! {
        #[test]
        fn no_hour_has_more_than_four_orders(events in prop::collection::vec(0..4u8, 0..200)) {
            let (mut certificate, mut settings) = (Certificate::default(), IngressSettings::default());
            let (mut now, mut orders) = (START, Vec::new());
            for event in events {
                let Next { step, due_at } = next_step(&settings, &certificate, Method::Http);
                now = now.max(due_at);
                match (step, event) {
                    (_, 0) => settings.version += 1,
                    (_, 1) => record_failure(&mut certificate, StepError::Unavailable(String::new()), &settings, now),
                    (Step::Complete, _) => record_failure(&mut certificate, StepError::Rejected(String::new()), &settings, now),
                    _ => {
                        let (directory, url) = (LETS_ENCRYPT.into(), String::new());
                        certificate.order = Some(Order { directory, url, key: Secret::default(), challenge: None });
                        certificate.count_order(now);
                        orders.push(now);
                    }
                }
            }
            prop_assert!(orders.windows(5).all(|it| it[4].since(it[0]) >= DAY / 24), "{orders:?}");
        }
    }
}
