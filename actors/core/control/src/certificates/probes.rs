//! Tests a name before an order is spent on it, and chooses between HTTP-01 and TLS-ALPN-01.
//!
//! The leader may see a name differently than the CA, such as behind NAT, so a failed probe only
//! delays an order. That delay is committed, and the results of probes stay in the leader's memory.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use shoal_model::version::ShoalVersion;
use shoal_model::{Backoff, Timestamp, is_local, sanitize_text};
use shoal_state::ingress::{self, Certificate, Challenge, Failure, IngressSettings, Source};
use shoal_state::store::State;

use super::{ChallengeKind, Next, Step};

/// How long failed probes delay the first order.
const ORDER_DELAY: Duration = Duration::from_secs(90);
const PROBE_RETRY: Backoff = Backoff::new(Duration::from_secs(2), Duration::from_secs(20));

/// Where a name leads, as the leader sees it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Reach {
    /// To this cluster, on port 80 or at least on port 443.
    Cluster {
        is_http_open: bool,
        /// The IPv6 addresses to which the leader has no route. A CA prefers them.
        unchecked: Vec<IpAddr>,
    },
    /// Holds the cause.
    Elsewhere(String),
    /// No name server responds.
    Unknown,
}

impl Reach {
    const fn has_passed(&self) -> bool {
        matches!(self, Self::Cluster { .. })
    }

    fn unchecked(&self) -> &[IpAddr] {
        match self {
            Self::Cluster { unchecked, .. } => unchecked,
            Self::Elsewhere(_) | Self::Unknown => &[],
        }
    }

    /// Returns whether no correction of the name's records is to be expected.
    fn is_flawless(&self) -> bool {
        self.has_passed() && self.unchecked().is_empty()
    }
}

/// A name to probe, and the limits for doing so.
#[derive(Debug, Clone, Default)]
pub struct ProbeTarget {
    pub name: String,
    /// The response of this cluster's ingress nodes.
    pub cluster: String,
    /// A tenant controls the name's addresses and reads the result, which must reveal no details.
    pub is_tenants: bool,
    pub ingress_nodes: Vec<IpAddr>,
    /// The HTTP and HTTPS ports of the ingress.
    pub ports: (u16, u16),
}

impl ProbeTarget {
    #[must_use]
    pub fn of(state: &State, settings: &IngressSettings, name: &str) -> Self {
        Self {
            name: name.to_owned(),
            cluster: state.cluster().map(|cluster| cluster.id.to_string()).unwrap_or_default(),
            is_tenants: state.tenants().iter().any(|tenant| tenant.has_host(name)),
            ingress_nodes: ingress::nodes(state).flat_map(ingress::public_addresses).collect(),
            ports: (settings.http_port, settings.https_port),
        }
    }

    /// Returns whether the leader may connect to one of the name's addresses.
    #[must_use]
    pub fn allows(&self, address: IpAddr) -> bool {
        let address = address.to_canonical();
        if self.is_tenants {
            !is_local(address) && (is_public(address) || self.ingress_nodes.contains(&address))
        } else {
            // Many hosts resolve their own name to a loopback address.
            !is_local(address) || address.is_loopback()
        }
    }
}

const fn is_public(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(v4) => {
            // The last one is Azure's service for its virtual machines.
            let is_reserved = matches!(
                v4.octets(),
                [0 | 224..=255, ..]
                    | [100, 64..=127, ..]
                    | [192, 0, 0, _]
                    | [198, 18 | 19, ..]
                    | [168, 63, 129, 16]
            );
            !v4.is_private() && !is_reserved
        }
        // Addresses for 6to4 can contain any IPv4 address.
        IpAddr::V6(v6) => matches!(v6.segments()[0], 0x2001 | 0x2003..=0x3fff),
    }
}

#[derive(Debug)]
struct Probed {
    reach: Reach,
    count: u32,
    repeat_at: Timestamp,
}

/// The last probe of each name that waits for a certificate.
#[derive(Debug, Default)]
pub struct Probes(BTreeMap<String, Probed>);

impl Probes {
    #[must_use]
    pub fn last(&self, name: &str) -> Option<&Reach> {
        self.0.get(name).map(|probed| &probed.reach)
    }

    pub fn insert(&mut self, name: String, reach: Reach, now: Timestamp) {
        let count = self.0.get(&name).map_or(0, |probed| probed.count.saturating_add(1));
        self.0.insert(name, Probed { reach, count, repeat_at: now.plus(PROBE_RETRY.delay_after(count)) });
    }

    /// Makes the next order wait for another probe. A failure is kept, to notice its correction.
    pub fn expire(&mut self, name: &str) {
        if self.last(name).is_some_and(Reach::is_flawless) {
            self.0.remove(name);
        }
    }

    pub(super) fn retain(&mut self, is_needed: impl Fn(&str) -> bool) {
        self.0.retain(|name, _| is_needed(name));
    }

    pub(super) fn is_doubtful(&self, name: &str, certificate: &Certificate) -> bool {
        let has_passed = self.last(name).map(Reach::has_passed);
        match &certificate.failure {
            Some(failure) => has_passed != Some(true) || failure.count > 1,
            None => has_passed == Some(false) && certificate.issued.is_none(),
        }
    }

    /// Replaces an order with the probe that comes before it.
    pub(super) fn precede(
        &self,
        next: Next,
        name: &str,
        certificate: &Certificate,
        settings: &IngressSettings,
        now: Timestamp,
    ) -> Next {
        let is_validated_here = matches!(next.step, Step::Order(kind) if kind != ChallengeKind::Dns);
        if !is_validated_here || has_worked(certificate, now) {
            return next;
        }

        let probe = |due_at| Next { step: Step::Probe, due_at };
        let failure = certificate.current_failure(settings).filter(|failure| failure.settings.is_some());
        match (self.0.get(name), failure) {
            (Some(probed), _) if probed.reach.is_flawless() => next,
            (Some(probed), None) if probed.reach.has_passed() => next,
            (Some(Probed { reach: Reach::Unknown, .. }), None) => next,
            (_, None) => probe(next.due_at),
            (None, Some(_)) => probe(now),
            (Some(probed), Some(failure)) => {
                // Repeated orders leave one for the moment at which the name is corrected.
                let spare_at = if failure.count > 0 { certificate.next_spare_order() } else { next.due_at };
                let due_at = next.due_at.max(spare_at);

                // A probe also goes first while the order waits behind those of other failing names.
                if probed.repeat_at <= due_at.max(now) {
                    probe(probed.repeat_at)
                } else {
                    Next { due_at, ..next }
                }
            }
        }
    }
}

/// Returns whether the last order has succeeded, which is better evidence than a probe.
fn has_worked(certificate: &Certificate, now: Timestamp) -> bool {
    let is_from_ca = certificate.valid(now).is_some_and(|issued| issued.source != Source::Local);
    is_from_ca && certificate.ordered_at.is_empty()
}

/// The leader's own choice must not raise the cluster's minimum version.
fn has_tls_challenge(cluster: ShoalVersion) -> bool {
    cluster >= ShoalVersion::new(0, 4)
}

/// Starts or ends the delay of an order. `cluster` is the cluster's minimum version.
pub fn record_probe(
    certificate: &mut Certificate,
    previous: Option<&Reach>,
    reach: &Reach,
    settings: &IngressSettings,
    cluster: ShoalVersion,
    now: Timestamp,
) {
    let failure = certificate.current_failure(settings);
    // The delay that a CA has set is over before a probe starts.
    let failure = failure.filter(|failure| failure.settings.is_some());

    match reach {
        Reach::Cluster { is_http_open, unchecked } => {
            let has_changed =
                |it: &Reach| !it.has_passed() || it.unchecked().iter().any(|it| !unchecked.contains(it));
            let is_corrected = previous.is_some_and(has_changed) || failure.is_some_and(|it| it.count == 0);
            if is_corrected {
                certificate.failure = None;
            }
            if is_corrected || certificate.ordered_at.is_empty() {
                certificate.prefers_tls = !is_http_open && has_tls_challenge(cluster);
            }
        }
        Reach::Elsewhere(cause) if failure.is_none() => {
            let remedy = "point the name to the ingress nodes. If it already leads to them from the internet, do \
                          nothing: Shoal will request the certificate in spite of this check";
            certificate.failure = Some(Failure {
                cause: sanitize_text(&format!("{cause}: {remedy}")),
                count: 0,
                retry_at: now.plus(ORDER_DELAY),
                settings: Some(settings.version),
            });
        }
        Reach::Elsewhere(_) | Reach::Unknown => {}
    }
}

/// Selects the other challenge after the failure of `rejected` has been recorded.
pub fn switch_challenge(
    certificate: &mut Certificate,
    rejected: &Challenge,
    reach: Option<&Reach>,
    cluster: ShoalVersion,
    now: Timestamp,
) {
    if matches!(rejected, Challenge::Dns(_)) || !has_tls_challenge(cluster) {
        return;
    }
    certificate.prefers_tls = matches!(rejected, Challenge::Http { .. });

    // Unless the name is wrong, a firewall is the likely cause, and waiting does not help.
    if certificate.ordered_at.len() == 1
        && !matches!(reach, Some(Reach::Elsewhere(_)))
        && let Some(failure) = &mut certificate.failure
    {
        failure.retry_at = now;
    }
}

#[cfg(test)]
mod tests {
    use shoal_state::ingress::Method;

    use super::super::{StepError, next_step, record_failure};
    use super::ChallengeKind::{Http, TlsAlpn};
    use super::*;

    const START: Timestamp = Timestamp(1_000_000_000_000);
    const NEW: ShoalVersion = ShoalVersion::new(0, 4);
    const OPEN: Reach = Reach::Cluster { is_http_open: true, unchecked: Vec::new() };

    /// Returns the second and the challenge of each order in the first hour. All of them fail.
    fn orders(cluster: ShoalVersion, reach_at: impl Fn(u64) -> Reach) -> Vec<(u64, ChallengeKind)> {
        let settings = IngressSettings::default();
        let (mut certificate, mut probes) = (Certificate::default(), Probes::default());
        let (mut now, mut orders) = (START, Vec::new());

        loop {
            let next = next_step(&settings, &certificate, Method::Http);
            let Next { step, due_at } = probes.precede(next, "a", &certificate, &settings, now);
            now = now.max(due_at);
            let second = now.since(START).as_secs();
            if second >= 3_600 {
                return orders;
            }

            let Step::Order(kind) = step else {
                record_probe(&mut certificate, probes.last("a"), &reach_at(second), &settings, cluster, now);
                probes.insert("a".into(), reach_at(second), now);
                continue;
            };
            let challenge = match kind {
                Http => Challenge::Http { token: String::new(), response: String::new() },
                _ => Challenge::TlsAlpn(String::new()),
            };
            orders.push((second, kind));
            certificate.count_order(now);
            record_failure(&mut certificate, StepError::rejected(""), &settings, now);
            switch_challenge(&mut certificate, &challenge, probes.last("a"), cluster, now);
            probes.expire("a");
        }
    }

    fn wrong() -> Reach {
        Reach::Elsewhere(String::new())
    }

    #[test]
    fn failed_probe_only_delays_the_orders() {
        assert_eq!(orders(NEW, |_| wrong()), [(90, Http), (210, TlsAlpn), (570, Http)]);
        assert_eq!(orders(NEW, |_| Reach::Unknown)[0], (0, Http));
    }

    #[test]
    fn order_follows_a_correction_at_any_time() {
        for at in (1..3_500).step_by(37) {
            let orders = orders(NEW, |second| if second < at { wrong() } else { OPEN });
            assert!(orders.iter().any(|(second, _)| (at..=at + 20).contains(second)), "{at}: {orders:?}");
        }
    }

    #[test]
    fn order_follows_the_removal_of_an_unchecked_address() {
        let stale = || Reach::Cluster { is_http_open: true, unchecked: vec!["2001:db8::1".parse().unwrap()] };

        for at in (1..3_500).step_by(37) {
            let orders = orders(NEW, |second| if second < at { stale() } else { OPEN });
            assert!(orders.iter().any(|(second, _)| (at..=at + 20).contains(second)), "{at}: {orders:?}");
        }
    }

    #[test]
    fn name_that_keeps_changing_stays_within_the_rate_limit() {
        assert_eq!(orders(NEW, |second| if second % 4 == 0 { wrong() } else { OPEN }).len(), 4);
    }

    #[test]
    fn closed_http_port_selects_tls_once_the_upgrade_is_final() {
        let closed = |_| Reach::Cluster { is_http_open: false, unchecked: Vec::new() };
        assert_eq!(orders(NEW, |_| OPEN)[..2], [(0, Http), (0, TlsAlpn)]);
        assert_eq!(orders(NEW, closed)[..2], [(0, TlsAlpn), (0, Http)]);
        assert_eq!(orders(ShoalVersion::new(0, 3), closed)[..2], [(0, Http), (120, Http)]);
    }

    #[test]
    fn name_of_a_tenant_leads_only_to_public_addresses_and_ingress_nodes() {
        let ingress_nodes = vec![[10, 0, 0, 1].into()];
        let target = ProbeTarget { is_tenants: true, ingress_nodes, ..ProbeTarget::default() };
        let allows = |address: &str| target.allows(address.parse().unwrap());

        assert!(["10.0.0.1", "203.0.113.9", "2001:db8::1"].into_iter().all(allows));
        let internal = "10.0.0.2 127.0.0.1 0.0.0.0 169.254.169.254 100.100.100.200 ::1 fd00::1 ::ffff:10.0.0.2 \
            64:ff9b::a00:2";
        assert_eq!(internal.split(' ').find(|address| allows(address)), None);
    }
}
