//! Simulated visitors of an HTTP route, whose service fails in a different way every few minutes.

use std::collections::BTreeMap;
use std::time::Duration;

use shoal_agent::traffic::{ClientGroup, Outcome, RouteLog, RouteReport};
use shoal_model::{ServiceId, Timestamp};
use shoal_state::ingress::HttpRoute;

/// The service that has the route.
pub const SITE: &str = "site";
pub const SITE_ROUTE: &str = "site.test:80/http";

/// The managers, which serve the ingress.
const INGRESS_HOSTS: [usize; 3] = [1, 2, 3];
const PHASE_SECONDS: u64 = 120;

/// What the visitors get during one phase.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Experience {
    AllSucceed,
    /// There is one visitor, and all of its requests fail.
    OnlyClientFails,
    /// Three of every visitor's four requests fail.
    MostFail,
    /// One client causes most requests and gets only errors, while the others succeed.
    OneClientAttacks,
}

impl Experience {
    const CYCLE: [Self; 5] =
        [Self::AllSucceed, Self::OnlyClientFails, Self::AllSucceed, Self::MostFail, Self::OneClientAttacks];

    /// Returns the experience at `elapsed` after the start, and how long it has lasted.
    #[must_use]
    pub const fn at(elapsed: Duration) -> (Self, Duration) {
        let phase = (elapsed.as_secs() / PHASE_SECONDS) as usize;
        (Self::CYCLE[phase % Self::CYCLE.len()], Duration::from_secs(elapsed.as_secs() % PHASE_SECONDS))
    }

    fn outcomes(self, client: u8) -> &'static [Outcome] {
        match (self, client) {
            (Self::OnlyClientFails, 1) => &[Outcome::Error],
            (Self::OnlyClientFails, _) => &[],
            (Self::MostFail, _) => &[Outcome::Error, Outcome::Success, Outcome::Error, Outcome::Error],
            (Self::OneClientAttacks, 1) => &[Outcome::Error; 20],
            (Self::AllSucceed | Self::OneClientAttacks, _) => &[Outcome::Success],
        }
    }
}

/// The logs of the hosts' proxies, which outlive their daemons.
#[derive(Debug, Default)]
pub(super) struct Visitors {
    route: Option<(ServiceId, String)>,
    logs: BTreeMap<usize, RouteLog>,
}

impl Visitors {
    /// Sends a round of requests through each ingress node. `lying_host` claims the opposite.
    pub(super) fn visit(&mut self, route: &HttpRoute, lying_host: usize, elapsed: Duration) {
        self.route = route.service.map(|service| (service, route.name.clone()));

        let (real, _) = Experience::at(elapsed);
        let forged =
            if real == Experience::AllSucceed { Experience::MostFail } else { Experience::AllSucceed };

        for (host, experience) in
            INGRESS_HOSTS.map(|host| (host, real)).into_iter().chain([(lying_host, forged)])
        {
            let log = self.logs.entry(host).or_default();
            for client in 1..=3 {
                let group = ClientGroup::of([192, 0, 2, client].into());
                for outcome in experience.outcomes(client) {
                    log.record(group, *outcome, Timestamp::default().plus(elapsed));
                }
            }
        }
    }

    pub(super) fn report(&mut self, host: usize, elapsed: Duration) -> Option<RouteReport> {
        let (service, name) = self.route.as_ref()?;
        let responses =
            self.logs.get_mut(&host)?.report(*service, name, Timestamp::default().plus(elapsed))?;
        Some(RouteReport { responses: vec![responses], ..RouteReport::default() })
    }
}
