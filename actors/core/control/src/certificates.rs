//! Decides what the leader does next for each certificate of the ingress.
//!
//! Each step depends only on the committed record, so another leader continues an order where it
//! was left. An order is committed, and counted, before the CA is asked to validate it.

use std::collections::BTreeMap;
use std::time::Duration;

use shoal_model::{Backoff, ContentId, Timestamp, sanitize_text};
use shoal_state::ingress::{
    self, Certificate, Failure, HttpRoute, IngressSettings, Method, Source, admin_secret,
};
use shoal_state::store::State;

/// The delay after the CA has rejected an order. With it, four orders take more than an hour.
const REJECTED_RETRY: Backoff =
    Backoff::new(Duration::from_secs(120), Duration::from_secs(6 * 3_600)).with_growth_percent(300);
/// The delay after a failure that does not count against the CA's limits.
const UNAVAILABLE_RETRY: Backoff = Backoff::new(Duration::from_secs(5), Duration::from_secs(900));
/// The range of intervals between two requests for a renewal window (RFC 9773, section 4.3.2).
const CHECK_INTERVALS: (Duration, Duration) = (Duration::from_secs(60), Duration::from_secs(6 * 3_600));
/// The longest delay that a CA can request.
const RATE_LIMIT_MAX: Duration = Duration::from_secs(7 * 86_400);
/// Maximum number of certificates that are kept in case their routes return.
const UNUSED_MAX: usize = 1_000;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Step {
    /// Reads a new version of the certificate's secrets.
    Load,
    IssueLocally,
    /// Completes the stored order.
    Complete,
    /// Creates an order, whose challenge is HTTP-01 unless it uses DNS.
    Order {
        uses_dns: bool,
    },
    /// Asks the CA when to renew.
    Check,
    Remove,
}

/// The work that is due.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Plan {
    /// The steps by certificate, the most urgent first.
    pub steps: Vec<(String, Step)>,
    /// When another step becomes due.
    pub next_at: Option<Timestamp>,
}

/// Why a step has failed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StepError {
    /// The step can be repeated, and its order stays valid.
    Unavailable(String),
    /// The order has failed, and another one is needed.
    Rejected(String),
    /// The CA accepts no further order for this long.
    RateLimited(String, Duration),
    /// The CA does not know the account, which must be created again.
    UnknownAccount(String),
}

/// The time in which a CA wants a certificate to be renewed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RenewalWindow {
    pub start: Timestamp,
    pub end: Timestamp,
    /// When to ask again.
    pub retry_after: Duration,
}

/// Returns the newest versions of a certificate's secrets.
///
/// # Errors
/// Returns a message if one is missing.
pub fn secret_versions(state: &State, certificate: &Certificate) -> Result<Vec<ContentId>, String> {
    certificate.secrets.iter().map(|name| admin_secret(state, name).map(|secret| secret.id)).collect()
}

/// Returns the next step for a needed certificate, and when it is due.
fn next_step(settings: &IngressSettings, certificate: &Certificate, method: Method) -> (Step, Timestamp) {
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
        (Step::IssueLocally, renew_at.max(allowed))
    } else if certificate.order.as_ref().is_some_and(|order| Some(&order.directory) == directory) {
        (Step::Complete, allowed)
    } else if matches!(source, Some(Source::Acme(_))) && certificate.check_at < renew_at {
        (Step::Check, certificate.check_at)
    } else {
        (Step::Order { uses_dns: method == Method::Dns }, renew_at.max(allowed).max(certificate.next_order()))
    }
}

/// Returns the steps that are due. There are none while the ingress is off.
#[must_use]
pub fn plan(state: &State, routes: &[HttpRoute], now: Timestamp) -> Plan {
    let Some(settings) = state.ingress().enabled() else { return Plan::default() };
    let (stored, needs, new) =
        (&state.ingress().certificates, ingress::needs(state, routes, now), Certificate::default());
    let mut steps = BTreeMap::new();
    for (name, method) in needs.iter().filter_map(|(name, method)| Some((name, method.ok()?))) {
        steps.insert(name, next_step(settings, stored.get(name).map_or(&new, AsRef::as_ref), method));
    }
    let mut unused = Vec::new();
    for (name, certificate) in stored.iter().filter(|(name, _)| !needs.contains_key(*name)) {
        let issued = certificate.issued.as_deref();
        if certificate.secrets.is_empty() {
            let expiry = issued.map(|issued| issued.not_after).unwrap_or_default();
            unused.push((expiry.max(certificate.orders_count_until()), name));
        } else if secret_versions(state, certificate).ok().map(Source::Secrets).as_ref()
            != issued.map(|it| &it.source)
            || certificate.failure.is_some()
        {
            steps.insert(name, (Step::Load, certificate.next_attempt(settings)));
        }
    }
    unused.sort_unstable();
    let excess = unused.len().saturating_sub(UNUSED_MAX);
    for (position, (at, name)) in unused.into_iter().enumerate() {
        steps.insert(name, (Step::Remove, if position < excess { now } else { at }));
    }
    let next_at = steps.values().map(|(_, at)| *at).filter(|at| *at > now).min();
    let mut due: Vec<_> = steps.into_iter().filter(|(_, (_, at))| *at <= now).collect();
    // Renewals come before new names, and names that keep failing come last.
    due.sort_by_key(|(name, (step, _))| {
        let certificate = stored.get(*name).map_or(&new, AsRef::as_ref);
        (*step, certificate.issued.is_none(), certificate.failure.as_ref().map(|failure| failure.count))
    });
    Plan { steps: due.into_iter().map(|(name, (step, _))| (name.clone(), step)).collect(), next_at }
}

/// Records a failed step, and when to try again.
pub fn record_failure(
    certificate: &mut Certificate,
    error: StepError,
    settings: &IngressSettings,
    now: Timestamp,
) {
    let earlier = certificate
        .failure
        .as_ref()
        .filter(|it| it.settings.is_none_or(|version| version == settings.version));
    let count = earlier.map_or(0, |failure| failure.count);
    certificate.order.take_if(|_| matches!(error, StepError::Rejected(_) | StepError::UnknownAccount(_)));
    let (cause, delay, settings) = match error {
        StepError::Unavailable(cause) | StepError::UnknownAccount(cause) => {
            (cause, UNAVAILABLE_RETRY.delay_after(count), Some(settings.version))
        }
        StepError::Rejected(cause) => {
            let orders = certificate.ordered_at.len().saturating_sub(1) as u32;
            // Failures to reach the CA do not lengthen the delay after the first rejections.
            let steps = if (1..4).contains(&certificate.ordered_at.len()) { orders } else { count };
            (cause, REJECTED_RETRY.delay_after(steps), Some(settings.version))
        }
        StepError::RateLimited(cause, delay) => {
            (cause, delay.clamp(REJECTED_RETRY.min_delay(), RATE_LIMIT_MAX), None)
        }
    };
    let count = count.saturating_add(1);
    certificate.failure =
        Some(Failure { cause: sanitize_text(&cause), count, retry_at: now.plus(delay), settings });
}

/// Schedules the renewal within the CA's window, if it has named one.
pub fn record_window(certificate: &mut Certificate, window: Option<RenewalWindow>, now: Timestamp) {
    let (shortest, longest) = CHECK_INTERVALS;
    certificate.check_at =
        now.plus(window.map_or(longest, |window| window.retry_after.clamp(shortest, longest)));
    let (Some(RenewalWindow { start, end, .. }), Some(issued)) = (window, &certificate.issued) else {
        return;
    };
    // The signature's last byte spreads renewals over the window, and is the same for every leader.
    let position = issued.chain.first().and_then(|der| der.last()).map_or(0, |byte| u32::from(*byte));
    let latest = issued.not_after.minus(issued.lifetime() / 6);
    // A CA that always wants an immediate renewal must not cause a series of orders.
    let earliest = certificate.next_early_renewal().min(issued.not_before.plus(issued.lifetime() / 3));
    certificate.renew_at = start.plus(end.since(start) / 256 * position).min(latest).max(earliest);
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use shoal_model::Secret;
    use shoal_state::ingress::{Issued, LETS_ENCRYPT, Order};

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

    fn next(certificate: &Certificate) -> (Step, Timestamp) {
        next_step(&IngressSettings::default(), certificate, Method::Http)
    }

    #[test]
    fn renewal_follows_the_window_or_two_thirds_of_the_lifetime() {
        let mut certificate = issued_by(LETS_ENCRYPT);
        assert_eq!((next(&certificate), certificate.renew_at), ((Step::Check, START), START.plus(DAY * 60)));
        let (start, end) = (START.plus(DAY * 10), START.plus(DAY * 12));
        record_window(&mut certificate, Some(RenewalWindow { start, end, retry_after: DAY }), end);
        assert_eq!(next(&certificate), (Step::Order { uses_dns: false }, START.plus(DAY * 11)));
    }

    #[test]
    fn certificate_of_another_ca_is_replaced_at_once() {
        let staging = issued_by("https://acme-staging-v02.api.letsencrypt.org/directory");
        assert_eq!(next(&staging), (Step::Order { uses_dns: false }, Timestamp::default()));
    }

    #[test]
    fn rate_limit_outlasts_a_change_of_the_settings() {
        let (mut certificate, mut settings) = (Certificate::default(), IngressSettings::default());
        record_failure(&mut certificate, StepError::RateLimited("too many".into(), DAY), &settings, START);
        settings.version += 1;
        assert_eq!(next_step(&settings, &certificate, Method::Http).1, START.plus(DAY));
    }

    proptest! {
        #[test]
        fn no_hour_has_more_than_four_orders(events in prop::collection::vec(0..4u8, 0..200)) {
            let (mut certificate, mut settings) = (Certificate::default(), IngressSettings::default());
            let (mut now, mut orders) = (START, Vec::new());
            for event in events {
                let (step, at) = next_step(&settings, &certificate, Method::Http);
                now = now.max(at);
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
