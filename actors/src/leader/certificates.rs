//! Obtains and renews the certificates of the ingress, following [`shoal_control::certificates`].

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use shoal_control::certificates::{self, RenewalWindow, Step, StepError};
use shoal_model::{ObjectId, Secret};
use shoal_net::pki::web;
use shoal_raft::RaftHandle;
use shoal_state::ingress::{
    self, AcmeAccount, AcmeSettings, Certificate, Challenge, DnsSettings, IngressSettings, IngressWrite,
    Issued, Order, Source, admin_secret,
};
use shoal_state::store::{Command, Event, EventKind, State};
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::{Mutex, watch};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::term::while_leading;
use crate::clock::Clock;

/// Maximum number of steps in progress, and of those among them that call the CA.
const STEPS_MAX: (usize, usize) = (128, 8);
/// The delay that batches changes into one plan, which looks at all routes.
const PLAN_DELAY: Duration = Duration::from_millis(50);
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
pub trait Acme: Send + Sync + 'static {
    /// Creates an account, and returns its credentials.
    async fn register(&self, directory: &str, settings: &AcmeSettings) -> Result<Secret, StepError>;
    /// Creates an order and a key for one name. It does not request the validation.
    async fn order(
        &self,
        access: Access<'_>,
        name: &str,
        uses_dns: bool,
        replaces: Option<&Issued>,
    ) -> Result<Order, StepError>;
    /// Requests the validation, finalizes the order and fetches the certificate, as far as is still
    /// needed.
    async fn complete(&self, access: Access<'_>, name: &str, order: &Order) -> Result<Issued, StepError>;
    /// Returns `None` if the CA does not name a window.
    async fn renewal_window(&self, access: Access<'_>, issued: &Issued) -> Option<RenewalWindow>;
    /// Adds or removes a record, unless that has already happened.
    async fn set_record(&self, record: ChallengeRecord<'_>, is_present: bool) -> Result<(), String>;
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

const fn calls_ca(step: Step) -> bool {
    matches!(step, Step::Order { .. } | Step::Complete | Step::Check)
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
/// Returns a message if a secret is missing, or the secrets have no certificate with its key.
pub fn load_secrets(state: &State, names: &[String]) -> Result<Issued, String> {
    let secrets = names.iter().map(|name| admin_secret(state, name)).collect::<Result<Vec<_>, _>>()?;
    let pem = Vec::from_iter(secrets.iter().map(|secret| &secret.spec.data.0[..])).join(&b'\n');
    web::parse(&pem, Source::Secrets(secrets.iter().map(|secret| secret.id).collect()))
}

impl CertificateLoop {
    pub(crate) async fn run(self) {
        while_leading(&self.raft, |term| self.run_term(term)).await;
    }

    async fn run_term(&self, term: u64) {
        let (mut events, mut running) = (self.raft.events(), FuturesUnordered::new());
        let (mut busy, mut calls, mut plan_at) = (BTreeSet::new(), 0, Some(Instant::now()));
        loop {
            let is_changed = tokio::select! {
                biased;
                Some((name, step)) = running.next() => {
                    busy.remove(&name);
                    calls -= usize::from(calls_ca(step));
                    true
                }
                () = sleep_until(plan_at.unwrap_or_else(Instant::now)), if plan_at.is_some() => {
                    let (state, now) = (self.raft.state(), (self.clock)());
                    let routes = state.ingress().enabled().map(|_| ingress::routes(&state));
                    let plan = certificates::plan(&state, routes.as_deref().unwrap_or_default(), now);
                    for (name, step) in plan.steps {
                        let has_room = busy.len() < STEPS_MAX.0 && (!calls_ca(step) || calls < STEPS_MAX.1);
                        if has_room && busy.insert(name.clone()) {
                            calls += usize::from(calls_ca(step));
                            running.push(Box::pin(self.perform(term, state.clone(), name, step)));
                        }
                    }
                    let delay = plan.next_at.map_or(PLAN_INTERVAL, |at| at.since(now).min(PLAN_INTERVAL));
                    plan_at = routes.map(|_| Instant::now() + delay.max(PLAN_DELAY));
                    false
                }
                received = events.recv() => match received {
                    Ok(events) => events.is_empty() || events.iter().any(is_relevant),
                    Err(RecvError::Lagged(_)) => true,
                    Err(RecvError::Closed) => return,
                },
            };
            if is_changed && self.raft.state().ingress().enabled().is_some() {
                plan_at = plan_at.into_iter().chain([Instant::now() + PLAN_DELAY]).min();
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
        self.raft.propose(command).await.map_err(|error| StepError::Unavailable(error.to_string()))
    }

    /// Performs a step that was planned on `state`, and commits its result.
    async fn perform(&self, term: u64, state: State, name: String, step: Step) -> (String, Step) {
        let Some(settings) = state.ingress().enabled() else { return (name, step) };
        let mut certificate =
            state.ingress().certificates.get(&name).map(|it| Certificate::clone(it)).unwrap_or_default();
        let done = match step {
            Step::Remove => Ok(None),
            Step::Load => {
                load_secrets(&state, &certificate.secrets).map(Some).map_err(StepError::Unavailable)
            }
            Step::IssueLocally => {
                web::issue_locally(&settings.local_ca, &name).map(Some).map_err(StepError::Unavailable)
            }
            _ => Box::pin(self.call_ca(term, settings, (&name, step), &mut certificate)).await,
        };
        match done {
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
                certificates::record_failure(&mut certificate, error, settings, (self.clock)());
                tracing::warn!(
                    name,
                    cause = certificate.failure.as_ref().map(|it| &it.cause),
                    "failed to obtain a certificate"
                );
            }
        }
        let write = match step {
            Step::Remove => IngressWrite::RemoveCertificate(name.clone(), certificate.version),
            _ => IngressWrite::Certificate(name.clone(), certificate),
        };
        if let Err(error) = self.commit(term, write).await {
            tracing::debug!(name, ?error, "failed to commit a certificate; retrying");
            sleep(COMMIT_RETRY_DELAY).await;
        }
        (name, step)
    }

    /// Returns the account at the configured CA, and creates it if there is none.
    async fn account(&self, term: u64, settings: &AcmeSettings) -> Result<Arc<AcmeAccount>, StepError> {
        let _registering = self.registering.lock().await;
        let (directory, email) = (settings.directory.clone().unwrap_or_default(), settings.email.clone());
        let stored = self.raft.state().ingress().account.clone();
        if let Some(account) = stored.filter(|it| it.directory == directory && it.email == email) {
            return Ok(account);
        }
        let account = AcmeAccount {
            credentials: call(self.acme.register(&directory, settings)).await?,
            directory,
            email,
        };
        self.commit(term, IngressWrite::Account(Some(account.clone()))).await?;
        Ok(Arc::new(account))
    }

    /// Performs a step of the ACME protocol. Returns the certificate if the step has obtained one.
    async fn call_ca(
        &self,
        term: u64,
        settings: &IngressSettings,
        (name, step): (&str, Step),
        certificate: &mut Certificate,
    ) -> Result<Option<Issued>, StepError> {
        let account = self.account(term, &settings.acme).await;
        let access = account
            .as_deref()
            .map(|account| Access { settings: &settings.acme, account })
            .map_err(Clone::clone);
        match (step, certificate.order.clone(), certificate.issued.clone()) {
            (Step::Order { uses_dns }, _, issued) => {
                let access = access?;
                let replaces = issued
                    .as_deref()
                    .filter(|it| it.source == Source::Acme(access.account.directory.clone()));
                certificate.order = Some(call(self.acme.order(access, name, uses_dns, replaces)).await?);
                certificate.count_order((self.clock)());
                // The cause stays visible until the order has a result.
                certificate.failure.iter_mut().for_each(|failure| failure.retry_at = (self.clock)());
            }
            (Step::Complete, Some(order), _) => {
                return self.complete(access?, name, &order, certificate.version).await.map(Some);
            }
            (_, _, issued) => {
                let ask = async { self.acme.renewal_window(access.ok()?, issued.as_deref()?).await };
                certificates::record_window(
                    certificate,
                    timeout(CALL_TIMEOUT, ask).await.ok().flatten(),
                    (self.clock)(),
                );
            }
        }
        Ok(None)
    }

    /// Publishes the challenge of an order that was committed at `index`, and completes the order.
    async fn complete(
        &self,
        access: Access<'_>,
        name: &str,
        order: &Order,
        index: u64,
    ) -> Result<Issued, StepError> {
        let (value, settings) = match (&order.challenge, &access.settings.dns) {
            (Some(Challenge::Dns(value)), Some(settings)) => (value, settings),
            (Some(Challenge::Dns(_)), None) => {
                return Err(StepError::Rejected("the DNS provider was removed".into()));
            }
            (challenge, _) => {
                if challenge.is_some() {
                    let mut served = self.served.clone();
                    let _ = timeout(DISTRIBUTION_TIMEOUT, async {
                        served.wait_for(|it| *it >= index).await.is_ok()
                    })
                    .await;
                    sleep(PROXY_DELAY).await;
                }
                return call(self.acme.complete(access, name, order)).await;
            }
        };
        let credentials =
            admin_secret(&self.raft.state(), &settings.secret).map(|secret| secret.spec.data.clone());
        let credentials = &credentials.map_err(StepError::Unavailable)?;
        let record = ChallengeRecord { settings, credentials, domain: name.trim_start_matches("*."), value };
        let set = |is_present| {
            call(
                async move { self.acme.set_record(record, is_present).await.map_err(StepError::Unavailable) },
            )
        };
        set(true).await?;
        sleep(settings.delay).await;
        let completed = call(self.acme.complete(access, name, order)).await;
        // The CA may still be validating an order that is continued later.
        if !matches!(completed, Err(StepError::Unavailable(_)))
            && let Err(error) = set(false).await
        {
            tracing::warn!(name, ?error, "failed to remove the record of a DNS-01 challenge");
        }
        completed
    }
}
