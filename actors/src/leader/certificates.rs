//! Obtains and renews the certificates of the ingress, following [`shoal_control::certificates`].

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use shoal_control::certificates::{
    self, ChallengeKind, PlannedStep, ProbeTarget, Probes, Reach, RenewalWindow, Step, StepError,
};
use shoal_model::{ObjectId, Secret};
use shoal_net::pki::web::{self, CertificateError};
use shoal_raft::RaftHandle;
use shoal_state::ingress::{
    self, AcmeAccount, AcmeSettings, Certificate, Challenge, DnsSettings, IngressSettings, IngressWrite,
    Issued, Order, SecretError, Source, admin_secret,
};
use shoal_state::store::{Command, Event, EventKind, State};
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::{Mutex, watch};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::term::while_leading;
use crate::clock::Clock;
use crate::name_watch::NameProber;

/// The delay that batches changes into one plan, which looks at all routes.
const PLAN_DELAY: Duration = Duration::from_millis(50);
/// The delay grows with the routes, so that planning takes a constant share of the time.
const PLAN_DELAY_PER_ROUTE: Duration = Duration::from_micros(200);
/// The longest time without a plan. Certificates expire, and the clock can jump.
const PLAN_INTERVAL: Duration = Duration::from_secs(60);
/// How long a validation waits for the ingress nodes. One that does not respond must not prevent
/// it.
const DISTRIBUTION_TIMEOUT: Duration = Duration::from_secs(10);
/// The time for a node's daemon to pass a challenge on to its proxy.
const PROXY_DELAY: Duration = Duration::from_millis(200);
/// Timeout for one operation of the CA or the DNS provider.
const CALL_TIMEOUT: Duration = Duration::from_secs(120);
const COMMIT_RETRY_DELAY: Duration = Duration::from_secs(1);

/// An account at a CA, with the settings for reaching that CA.
#[derive(Debug, Clone, Copy)]
pub struct Access<'a> {
    pub settings: &'a AcmeSettings,
    pub account: &'a AcmeAccount,
}

/// The TXT record of a DNS-01 challenge.
#[derive(Debug, Clone, Copy)]
pub struct ChallengeRecord<'a> {
    pub settings: &'a DnsSettings,
    pub credentials: &'a Secret,
    /// The certificate's name, without `*.`.
    pub domain: &'a str,
    pub value: &'a str,
}

/// An ACME client. Each operation can be cancelled, and repeated by another leader.
#[async_trait]
pub trait Acme: NameProber {
    /// Creates an account, and returns its credentials.
    async fn register(&self, directory: &str, settings: &AcmeSettings) -> Result<Secret, StepError>;
    /// Creates an order and a key for one name. It does not request the validation.
    async fn order(
        &self,
        access: Access<'_>,
        name: &str,
        kind: ChallengeKind,
        replaces: Option<&Issued>,
    ) -> Result<Order, StepError>;
    /// Requests the validation, finalizes the order and fetches the certificate, as far as is still
    /// needed.
    async fn complete(&self, access: Access<'_>, name: &str, order: &Order) -> Result<Issued, StepError>;
    /// Returns `None` if the CA does not name a window.
    async fn renewal_window(&self, access: Access<'_>, issued: &Issued) -> Option<RenewalWindow>;
    /// Adds or removes a record, unless that has already happened.
    async fn set_record(&self, record: ChallengeRecord<'_>, is_present: bool) -> Result<(), StepError>;
}

/// Why secrets do not provide a certificate.
#[derive(Debug, thiserror::Error)]
pub enum LoadError {
    #[error(transparent)]
    Secret(#[from] SecretError),
    #[error(transparent)]
    Certificate(#[from] CertificateError),
}

/// Steps wait only for others in their own lane.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Lane {
    Local,
    Ca { is_doubtful: bool },
    Probe { is_doubtful: bool },
}

impl Lane {
    const fn of(planned: &PlannedStep) -> Self {
        let is_doubtful = planned.is_doubtful;
        match planned.step {
            Step::Load | Step::IssueLocally | Step::Remove => Self::Local,
            Step::Order(_) | Step::Complete | Step::Check => Self::Ca { is_doubtful },
            Step::Probe => Self::Probe { is_doubtful },
        }
    }

    /// Returns the maximum number of steps in progress.
    const fn width(self) -> usize {
        match self {
            Self::Local | Self::Probe { .. } => 128,
            Self::Ca { is_doubtful: false } => 8,
            Self::Ca { is_doubtful: true } => 4,
        }
    }
}

/// The steps in progress, and those of the last plan that wait for room in their lane. A plan looks
/// at all names, so it must last for more than a few steps.
#[derive(Default)]
struct Lanes {
    /// By certificate.
    running: BTreeMap<String, Lane>,
    waiting: BTreeMap<Lane, VecDeque<PlannedStep>>,
}

impl Lanes {
    /// Replaces the waiting steps with those whose certificate is idle.
    fn set_plan(&mut self, steps: Vec<PlannedStep>) {
        self.waiting.clear();
        for planned in steps.into_iter().filter(|planned| !self.running.contains_key(&planned.name)) {
            self.waiting.entry(Lane::of(&planned)).or_default().push_back(planned);
        }
    }

    /// Registers and returns the steps whose lane has room.
    fn admit(&mut self) -> Vec<PlannedStep> {
        let mut admitted = Vec::new();
        for (lane, waiting) in &mut self.waiting {
            let used = self.running.values().filter(|other| *other == lane).count();
            let count = lane.width().saturating_sub(used).min(waiting.len());
            for planned in waiting.drain(..count) {
                self.running.insert(planned.name.clone(), *lane);
                admitted.push(planned);
            }
        }

        // Only a new plan knows how many orders are left for failing names.
        self.waiting.remove(&Lane::Ca { is_doubtful: true });
        admitted
    }
}

/// A step that has ended.
struct Finished {
    name: String,
    step: Step,
    /// The result of a probe, if its effect is committed.
    reach: Option<Reach>,
}

pub(crate) struct CertificateLoop {
    pub(crate) raft: RaftHandle,
    pub(crate) clock: Clock,
    pub(crate) acme: Arc<dyn Acme>,
    /// The log index as of which all live ingress nodes serve the challenges.
    pub(crate) served: watch::Receiver<u64>,
    /// Held while the account is looked up or created.
    pub(crate) registering: Mutex<()>,
}

fn stored(state: &State, name: &str) -> Certificate {
    state.ingress().certificates.get(name).map(|it| Certificate::clone(it)).unwrap_or_default()
}

fn is_relevant(event: &Event) -> bool {
    match event.object {
        ObjectId::Service(_) => event.kind != EventKind::StatusChanged,
        object => matches!(object, ObjectId::Cluster | ObjectId::Content(_)),
    }
}

async fn call<T>(operation: impl Future<Output = Result<T, StepError>>) -> Result<T, StepError> {
    let late = |_| Err(StepError::Unavailable(format!("no result within {} s", CALL_TIMEOUT.as_secs())));
    timeout(CALL_TIMEOUT, operation).await.unwrap_or_else(late)
}

/// Reads the certificate in the newest versions of some secrets.
///
/// # Errors
/// Fails if a secret is missing, or the secrets have no certificate with its key.
pub fn load_secrets(state: &State, names: &[String]) -> Result<Issued, LoadError> {
    let mut parts = Vec::new();
    let mut versions = Vec::new();
    for name in names {
        let secret = admin_secret(state, name)?;
        parts.push(&secret.spec.data.0[..]);
        versions.push(secret.id);
    }

    Ok(web::parse(&parts.join(&b'\n'), Source::Secrets(versions))?)
}

impl CertificateLoop {
    pub(crate) async fn run(self) {
        while_leading(&self.raft, |term| self.run_term(term)).await;
    }

    async fn run_term(&self, term: u64) {
        let mut events = self.raft.events();
        let mut running = FuturesUnordered::new();
        let mut lanes = Lanes::default();
        let mut planned_on = None;
        let mut probes = Probes::default();
        let mut plan_delay = PLAN_DELAY;
        let mut plan_at = Some(Instant::now());

        loop {
            let is_changed = tokio::select! {
                biased;
                Some(Finished { name, step, reach }) = running.next() => {
                    lanes.running.remove(&name);
                    match reach {
                        Some(reach) => probes.insert(name, reach, (self.clock)()),
                        None if step == Step::Complete => probes.expire(&name),
                        None => {}
                    }
                    true
                }
                () = sleep_until(plan_at.unwrap_or_else(Instant::now)), if plan_at.is_some() => {
                    let state = self.raft.state();
                    let now = (self.clock)();
                    let routes = state.ingress().enabled().map(|_| ingress::routes(&state));
                    let served = routes.as_deref().unwrap_or_default();
                    let plan = certificates::plan(&state, served, &mut probes, now);
                    plan_delay = PLAN_DELAY + PLAN_DELAY_PER_ROUTE * served.len() as u32;

                    lanes.set_plan(plan.steps);
                    planned_on = (!lanes.waiting.is_empty()).then_some(state);

                    let delay = plan.next_at.map_or(PLAN_INTERVAL, |at| at.since(now).min(PLAN_INTERVAL));
                    plan_at = routes.map(|_| Instant::now() + delay.max(plan_delay));
                    false
                }
                received = events.recv() => match received {
                    Ok(events) => events.is_empty() || events.iter().any(is_relevant),
                    Err(RecvError::Lagged(_)) => true,
                    Err(RecvError::Closed) => return,
                },
            };

            if let Some(state) = &planned_on {
                for planned in lanes.admit() {
                    let last = probes.last(&planned.name).cloned();
                    running.push(Box::pin(self.perform(term, State::clone(state), planned, last)));
                }
            }

            if is_changed && (plan_at.is_some() || self.raft.state().ingress().enabled().is_some()) {
                let soon = Instant::now() + plan_delay;
                plan_at = Some(plan_at.map_or(soon, |at| at.min(soon)));
            }
        }
    }

    async fn commit(&self, term: u64, write: IngressWrite) -> Result<u64, StepError> {
        let command = Command {
            term: Some(term),
            at: (self.clock)(),
            writes: vec![write.into()],
            ..Command::default()
        };
        self.raft.propose(command).await.map_err(StepError::unavailable)
    }

    /// Commits the result of a step, and returns whether that has succeeded.
    async fn store(&self, term: u64, name: &str, write: IngressWrite) -> bool {
        let Err(error) = self.commit(term, write).await else { return true };
        tracing::debug!(name, ?error, "failed to commit a certificate; retrying");
        sleep(COMMIT_RETRY_DELAY).await;
        false
    }

    /// Performs a step that was planned on `state`. `last` is the result of the name's last probe.
    async fn perform(&self, term: u64, state: State, planned: PlannedStep, last: Option<Reach>) -> Finished {
        let PlannedStep { name, step, .. } = planned;
        let mut reach = None;
        if step == Step::Probe {
            reach = self.probe(term, &state, &name, last.as_ref()).await;
        } else {
            self.advance(term, &state, &name, step, last.as_ref()).await;
        }
        Finished { name, step, reach }
    }

    async fn probe(&self, term: u64, state: &State, name: &str, last: Option<&Reach>) -> Option<Reach> {
        let settings = state.ingress().enabled()?;
        if last.is_none() {
            // The ingress may have been enabled a moment ago. Any configuration responds to probes.
            self.await_distribution(1).await;
        }
        let reach = self.acme.probe(&ProbeTarget::of(state, settings, name)).await;

        let before = stored(state, name);
        let mut after = before.clone();
        certificates::record_probe(&mut after, last, &reach, settings, state.needs(), (self.clock)());

        let is_stored = after == before
            || self.store(term, name, IngressWrite::Certificate(name.to_owned(), after)).await;
        is_stored.then_some(reach)
    }

    /// Performs a step other than a probe, and commits its result.
    async fn advance(&self, term: u64, state: &State, name: &str, step: Step, last: Option<&Reach>) {
        let Some(settings) = state.ingress().enabled() else { return };
        let mut certificate = stored(state, name);

        let obtained = match step {
            Step::Remove => Ok(None),
            Step::Load => load_secrets(state, &certificate.secrets).map(Some).map_err(StepError::unavailable),
            Step::IssueLocally => {
                web::issue_locally(&settings.local_ca, name).map(Some).map_err(StepError::unavailable)
            }
            _ => Box::pin(self.call_ca(term, settings, name, step, &mut certificate)).await,
        };

        match obtained {
            Ok(None) => {}
            Ok(Some(issued)) => {
                tracing::info!(name, issuer = issued.issuer, "obtained a certificate");
                certificate.set_issued(issued, (self.clock)());
            }
            Err(error) => {
                if matches!(error, StepError::UnknownAccount(_))
                    && self.raft.state().ingress().account == state.ingress().account
                {
                    let _ = self.commit(term, IngressWrite::Account(None)).await;
                }

                let now = (self.clock)();
                let is_rejected = matches!(error, StepError::Rejected(_));
                let challenge = certificate.order.as_ref().and_then(|order| order.challenge.clone());
                certificates::record_failure(&mut certificate, error, settings, now);
                if is_rejected && let Some(challenge) = challenge {
                    certificates::switch_challenge(&mut certificate, &challenge, last, state.needs(), now);
                }

                let cause = certificate.failure.as_ref().map(|failure| &failure.cause);
                tracing::warn!(name, cause, "failed to obtain a certificate");
            }
        }

        let write = match step {
            Step::Remove => IngressWrite::RemoveCertificate(name.to_owned(), certificate.version),
            _ => IngressWrite::Certificate(name.to_owned(), certificate),
        };
        self.store(term, name, write).await;
    }

    /// Returns the account at the configured CA, and creates it if there is none.
    async fn account(&self, term: u64, settings: &AcmeSettings) -> Result<Arc<AcmeAccount>, StepError> {
        let _registering = self.registering.lock().await;
        let directory = settings.directory.clone().unwrap_or_default();

        let stored = self.raft.state().ingress().account.clone();
        if let Some(account) = stored.filter(|it| it.directory == directory && it.email == settings.email) {
            return Ok(account);
        }

        let credentials = call(self.acme.register(&directory, settings)).await?;
        let account = AcmeAccount { directory, email: settings.email.clone(), credentials };
        self.commit(term, IngressWrite::Account(Some(account.clone()))).await?;
        Ok(Arc::new(account))
    }

    /// Performs a step of the ACME protocol. Returns the certificate if the step has obtained one.
    async fn call_ca(
        &self,
        term: u64,
        settings: &IngressSettings,
        name: &str,
        step: Step,
        certificate: &mut Certificate,
    ) -> Result<Option<Issued>, StepError> {
        let account = self.account(term, &settings.acme).await;
        let access = match &account {
            Ok(account) => Ok(Access { settings: &settings.acme, account }),
            Err(error) => Err(error.clone()),
        };

        if let Step::Order(kind) = step {
            self.order(access?, name, kind, certificate).await?;
        } else if step == Step::Complete
            && let Some(order) = &certificate.order
        {
            return self.complete(access?, name, order, certificate.version).await.map(Some);
        } else {
            // A failed check is not a failure of the certificate.
            let ask = async { self.acme.renewal_window(access.ok()?, certificate.issued.as_deref()?).await };
            let window = timeout(CALL_TIMEOUT, ask).await.ok().flatten();
            certificates::record_window(certificate, window, (self.clock)());
        }
        Ok(None)
    }

    /// Creates an order, and records it in `certificate`.
    async fn order(
        &self,
        access: Access<'_>,
        name: &str,
        kind: ChallengeKind,
        certificate: &mut Certificate,
    ) -> Result<(), StepError> {
        let source = Source::Acme(access.account.directory.clone());
        let replaces = certificate.issued.as_deref().filter(|issued| issued.source == source);
        let order = call(self.acme.order(access, name, kind, replaces)).await?;

        let now = (self.clock)();
        certificate.order = Some(order);
        certificate.count_order(now);

        // The cause stays visible until the order has a result.
        if let Some(failure) = &mut certificate.failure {
            failure.retry_at = now;
        }
        Ok(())
    }

    /// Publishes the challenge of an order that was committed at `index`, and completes the order.
    async fn complete(
        &self,
        access: Access<'_>,
        name: &str,
        order: &Order,
        index: u64,
    ) -> Result<Issued, StepError> {
        match &order.challenge {
            Some(Challenge::Dns(value)) => {
                return self.complete_with_record(access, name, order, value).await;
            }
            Some(Challenge::Http { .. } | Challenge::TlsAlpn(_)) => self.await_distribution(index).await,
            None => {}
        }
        call(self.acme.complete(access, name, order)).await
    }

    /// Waits until the ingress nodes serve the challenges that were committed up to `index`.
    async fn await_distribution(&self, index: u64) {
        let mut served = self.served.clone();
        let distributed = async { served.wait_for(|served| *served >= index).await.is_ok() };
        let _ = timeout(DISTRIBUTION_TIMEOUT, distributed).await;

        sleep(PROXY_DELAY).await;
    }

    /// Completes an order while the TXT record of its DNS-01 challenge has `value`.
    async fn complete_with_record(
        &self,
        access: Access<'_>,
        name: &str,
        order: &Order,
        value: &str,
    ) -> Result<Issued, StepError> {
        let Some(settings) = &access.settings.dns else {
            return Err(StepError::rejected("the DNS provider was removed"));
        };
        let credentials = admin_secret(&self.raft.state(), &settings.secret)
            .map_err(StepError::unavailable)?
            .spec
            .data
            .clone();
        let record = ChallengeRecord {
            settings,
            credentials: &credentials,
            domain: name.trim_start_matches("*."),
            value,
        };

        call(self.acme.set_record(record, true)).await?;
        sleep(settings.delay).await;
        let completed = call(self.acme.complete(access, name, order)).await;

        // The CA may still be validating an order that is continued later.
        if !matches!(completed, Err(StepError::Unavailable(_)))
            && let Err(error) = call(self.acme.set_record(record, false)).await
        {
            tracing::warn!(name, ?error, "failed to remove the record of a DNS-01 challenge");
        }
        completed
    }
}

#[cfg(test)]
mod tests {
    use shoal_model::Timestamp;

    use super::*;

    #[test]
    fn failing_names_leave_room_for_others() {
        for step in [Step::Probe, Step::Complete] {
            let planned = |name, is_doubtful| PlannedStep { name, step, due_at: Timestamp(0), is_doubtful };
            let mut lanes = Lanes::default();

            lanes.set_plan((0..1_000).map(|number| planned(number.to_string(), true)).collect());
            assert!(lanes.admit().len() < 1_000);
            lanes.set_plan(vec![planned("new".to_owned(), false)]);
            assert_eq!(lanes.admit().len(), 1);
        }
    }

    #[test]
    fn one_plan_lasts_for_all_names_unless_they_fail() {
        for (is_doubtful, expected) in [(false, 1_000), (true, 4)] {
            let planned =
                |name| PlannedStep { name, step: Step::Complete, due_at: Timestamp(0), is_doubtful };
            let mut lanes = Lanes::default();
            lanes.set_plan((0..1_000).map(|number| planned(number.to_string())).collect());

            let mut started = lanes.admit().len();
            while lanes.running.pop_first().is_some() {
                started += lanes.admit().len();
                assert!(lanes.running.len() <= 8);
            }
            assert_eq!(started, expected);
        }
    }
}
