//! The ACME client (RFC 8555) with which the leader obtains the certificates of the ingress.

mod cloudflare;
mod dns;
mod rfc2136;

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use http_body_util::BodyExt as _;
use hyper::Request;
use hyper::header::RETRY_AFTER;
use instant_acme::{
    Account, AccountBuilder, AuthorizationStatus, BodyWrapper, BytesResponse, CertificateIdentifier,
    ChallengeStatus, ChallengeType, Error, HttpClient, Identifier, NewAccount, NewOrder,
    Order as RemoteOrder, OrderStatus, Problem,
};
use rcgen::{CertificateParams, DistinguishedName, KeyPair};
use rustls::pki_types::CertificateDer;
use rustls::{ClientConfig, RootCertStore};
use shoal_actors::leader::autoscaler::Destinations;
use shoal_actors::leader::certificates::{Access, Acme, ChallengeRecord};
use shoal_control::certificates::{ChallengeKind, RenewalWindow, StepError};
use shoal_model::{Backoff, BoxFuture, Secret, Timestamp, is_in_zone};
use shoal_net::pki::web;
use shoal_state::ingress::{AcmeAccount, AcmeSettings, Challenge, DnsProvider, Issued, Order, Source};
use time::OffsetDateTime;
use time::format_description::well_known::Rfc2822;
use tokio::time::{sleep, timeout};

use self::dns::{Change, UpdateError};
use crate::http_client;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
const POLL: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(5));
/// The delay after a rate limit for which the CA names none.
const RATE_LIMIT_DELAY: Duration = Duration::from_secs(3_600);

pub(crate) struct Client;

/// Sends the requests of one operation.
#[derive(Clone)]
struct Transport {
    tls: Option<Arc<ClientConfig>>,
    /// The seconds in the last `Retry-After` header, which instant-acme does not pass on with an
    /// error.
    retry_after: Arc<AtomicU64>,
}

/// The state of an order at the CA.
enum Progress {
    Pending,
    /// Holds the certificate chain, in PEM format.
    Issued(String),
    /// Holds the CA's explanation, if it has given one.
    Failed(Option<String>),
}

fn retry_seconds(text: &str) -> Option<u64> {
    if let Ok(seconds) = text.parse() {
        return Some(seconds);
    }

    let until = OffsetDateTime::parse(text, &Rfc2822).ok()?;
    (until - OffsetDateTime::now_utc()).whole_seconds().try_into().ok()
}

impl HttpClient for Transport {
    fn request(
        &self,
        request: Request<BodyWrapper<Bytes>>,
    ) -> BoxFuture<'static, Result<BytesResponse, Error>> {
        let Self { tls, retry_after } = self.clone();
        Box::pin(async move {
            let (head, body) = request.into_parts();
            let host = head.uri.host().unwrap_or_default().to_owned();
            let body = body.collect().await.map(|body| body.to_bytes()).unwrap_or_default();

            let sent = http_client::exchange(Request::from_parts(head, body), Destinations::Any, tls);
            let response =
                timeout(REQUEST_TIMEOUT, sent).await.unwrap_or_else(|_| Err("the request timed out".into()));
            let unreachable =
                |cause| Error::Other(format!("failed to reach the CA at {host}: {cause}").into());
            let (parts, body) = response.map_err(unreachable)?.into_parts();

            let seconds =
                parts.headers.get(RETRY_AFTER).and_then(|value| retry_seconds(value.to_str().ok()?));
            retry_after.store(seconds.unwrap_or_default(), Relaxed);

            Ok(BytesResponse { parts, body: Box::new(body) })
        })
    }
}

/// Returns the last part of a problem's type, such as `rateLimited`.
fn kind_of(problem: &Problem) -> Option<&str> {
    problem.r#type.as_deref()?.rsplit(':').next()
}

fn describe(problem: &Problem) -> String {
    let causes = problem.subproblems.iter().filter_map(|it| it.detail.as_deref());
    let details = Vec::from_iter(problem.detail.as_deref().into_iter().chain(causes)).join(": ");
    let kind = kind_of(problem).unwrap_or("error");
    format!("the CA reports: {details:.600} ({kind:.40})")
}

/// Returns the TLS settings for a CA whose server has a certificate from the roots in `pem`.
fn trusting(pem: &str) -> Result<Arc<ClientConfig>, StepError> {
    let chain = web::parse_chain(pem.as_bytes()).map_err(StepError::unavailable)?;
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(chain.into_iter().map(CertificateDer::from));

    let builder = ClientConfig::builder_with_provider(shoal_net::pki::crypto_provider());
    let builder = builder.with_safe_default_protocol_versions().map_err(StepError::unavailable)?;
    Ok(Arc::new(builder.with_root_certificates(roots).with_no_client_auth()))
}

impl Transport {
    fn new(settings: &AcmeSettings) -> Result<Self, StepError> {
        let tls = if settings.roots.is_empty() { None } else { Some(trusting(&settings.roots)?) };
        Ok(Self { tls, retry_after: Arc::default() })
    }

    fn builder(&self) -> AccountBuilder {
        Account::builder_with_http(Box::new(self.clone()))
    }

    async fn open(&self, account: &AcmeAccount) -> Result<Account, StepError> {
        let Ok(credentials) = serde_json::from_slice(&account.credentials.0) else {
            return Err(StepError::UnknownAccount("the stored account is invalid".into()));
        };
        self.builder().from_credentials(credentials).await.map_err(|error| self.classify(error))
    }

    fn classify(&self, error: Error) -> StepError {
        let Error::Api(problem) = &error else { return StepError::unavailable(error) };

        let cause = describe(problem);
        match kind_of(problem) {
            Some("rateLimited") => match self.retry_after.load(Relaxed) {
                0 => StepError::RateLimited { cause, delay: RATE_LIMIT_DELAY },
                seconds => StepError::RateLimited { cause, delay: Duration::from_secs(seconds) },
            },
            Some("accountDoesNotExist") => StepError::UnknownAccount(cause),
            Some("badNonce" | "serverInternal" | "orderNotReady") => StepError::Unavailable(cause),
            _ if problem.status >= Some(500) => StepError::Unavailable(cause),
            _ => StepError::Rejected(cause),
        }
    }
}

const fn challenge_type(kind: ChallengeKind) -> ChallengeType {
    match kind {
        ChallengeKind::Http => ChallengeType::Http01,
        ChallengeKind::TlsAlpn => ChallengeType::TlsAlpn01,
        ChallengeKind::Dns => ChallengeType::Dns01,
    }
}

fn identifier(issued: &Issued) -> Option<CertificateIdentifier<'static>> {
    let own = CertificateDer::from(&issued.chain.first()?[..]);
    CertificateIdentifier::try_from(&own).ok().map(CertificateIdentifier::into_owned)
}

fn signing_request(name: &str, key: &Secret) -> Result<Vec<u8>, rcgen::Error> {
    let mut params = CertificateParams::new([name.to_owned()])?;
    params.distinguished_name = DistinguishedName::new();
    Ok(params.serialize_request(&KeyPair::try_from(&key.0[..])?)?.der().to_vec())
}

const fn challenge_kind(order: &Order) -> ChallengeKind {
    match order.challenge {
        Some(Challenge::Http { .. }) | None => ChallengeKind::Http,
        Some(Challenge::TlsAlpn(_)) => ChallengeKind::TlsAlpn,
        Some(Challenge::Dns(_)) => ChallengeKind::Dns,
    }
}

/// Creates an order, as a renewal if it `replaces` a certificate and the CA accepts that.
async fn new_order(account: &Account, name: &str, replaces: Option<&Issued>) -> Result<RemoteOrder, Error> {
    let names = [Identifier::Dns(name.to_owned())];
    if let Some(old) = replaces.and_then(identifier) {
        match account.new_order(&NewOrder::new(&names).replaces(old)).await {
            Ok(order) => return Ok(order),
            Err(error @ Error::Other(_)) => return Err(error),
            // The CA may lack ARI, or have an earlier order that replaces the certificate.
            Err(_) => {}
        }
    }
    account.new_order(&NewOrder::new(&names)).await
}

/// Returns the challenge of a new order, or `None` if the CA has validated its name recently.
async fn challenge_of(
    transport: &Transport,
    order: &mut RemoteOrder,
    kind: ChallengeKind,
) -> Result<Option<Challenge>, StepError> {
    let mut authorizations = order.authorizations();
    let Some(authorization) = authorizations.next().await else { return Ok(None) };
    let mut authorization = authorization.map_err(|error| transport.classify(error))?;
    if authorization.status != AuthorizationStatus::Pending {
        return Ok(None);
    }

    let offers_tls = authorization.challenges.iter().any(|it| it.r#type == ChallengeType::TlsAlpn01);
    let kind = if kind == ChallengeKind::TlsAlpn && !offers_tls { ChallengeKind::Http } else { kind };
    let Some(offered) = authorization.challenge(challenge_type(kind)) else {
        return Err(StepError::rejected("the CA does not offer the required challenge"));
    };

    let key = offered.key_authorization();
    let response = key.as_str().to_owned();
    Ok(Some(match kind {
        ChallengeKind::Http => Challenge::Http { token: offered.token.clone(), response },
        ChallengeKind::TlsAlpn => Challenge::TlsAlpn(response),
        ChallengeKind::Dns => Challenge::Dns(key.dns_value()),
    }))
}

/// Advances an order by one step.
async fn advance(account: &Account, name: &str, order: &Order) -> Result<Progress, Error> {
    let mut remote = account.order(order.url.clone()).await?;
    let status = remote.state().status;

    match status {
        OrderStatus::Pending => request_validation(&mut remote, challenge_kind(order)).await?,
        OrderStatus::Ready => {
            let request = signing_request(name, &order.key).map_err(|error| Error::Other(error.into()))?;
            remote.finalize_csr(&request).await?;
        }
        OrderStatus::Processing => {}
        OrderStatus::Valid => {
            return Ok(remote.certificate().await?.map_or(Progress::Pending, Progress::Issued));
        }
        OrderStatus::Invalid => return Ok(Progress::Failed(cause_of_failure(&mut remote).await?)),
    }
    Ok(Progress::Pending)
}

/// Asks the CA to validate the challenge of an order, unless it has been asked.
async fn request_validation(order: &mut RemoteOrder, kind: ChallengeKind) -> Result<(), Error> {
    let mut authorizations = order.authorizations();
    let mut authorization = authorizations.next().await.ok_or("authorization")??;

    if authorization.status == AuthorizationStatus::Pending
        && let Some(mut challenge) = authorization.challenge(challenge_type(kind))
        && challenge.status == ChallengeStatus::Pending
    {
        challenge.set_ready().await?;
    }
    Ok(())
}

/// Returns the error of an order's challenge, or else that of the order.
async fn cause_of_failure(order: &mut RemoteOrder) -> Result<Option<String>, Error> {
    let of_order = order.state().error.as_ref().map(describe);

    let mut authorizations = order.authorizations();
    let authorization = authorizations.next().await.ok_or("authorization")??;
    let of_challenge = authorization.challenges.iter().find_map(|it| it.error.as_ref()).map(describe);

    Ok(of_challenge.or(of_order))
}

fn rejection(order: &Order, cause: Option<String>) -> StepError {
    let cause = cause.as_deref().unwrap_or("the order has expired");
    let remedy = if challenge_kind(order) == ChallengeKind::Dns {
        "check the DNS zone, or raise --dns-delay"
    } else {
        "the name must resolve to the ingress nodes, with port 80 or 443 open"
    };
    StepError::Rejected(format!("{cause}: {remedy}"))
}

/// Checks the certificate chain with which the CA has completed an order.
fn accept(pem: &str, name: &str, order: &Order) -> Result<Issued, StepError> {
    let chain = web::parse_chain(pem.as_bytes()).map_err(StepError::rejected)?;
    let source = Source::Acme(order.directory.clone());
    let issued = web::describe(chain, order.key.clone(), source).map_err(StepError::rejected)?;

    if issued.names != [name] || issued.not_after <= timestamp(OffsetDateTime::now_utc()) {
        return Err(StepError::rejected(
            "the certificate has expired or is for another name: check the clock",
        ));
    }
    Ok(issued)
}

#[async_trait]
impl Acme for Client {
    async fn register(&self, directory: &str, settings: &AcmeSettings) -> Result<Secret, StepError> {
        let transport = Transport::new(settings)?;
        let address = format!("mailto:{}", settings.email);
        let contact: &[&str] = if settings.email.is_empty() { &[] } else { &[&address] };
        let account = NewAccount { contact, terms_of_service_agreed: true, only_return_existing: false };

        let created = transport.builder().create(&account, directory.to_owned(), None).await;
        let (_, credentials) = created.map_err(|error| transport.classify(error))?;

        serde_json::to_vec(&credentials).map(Secret).map_err(StepError::unavailable)
    }

    async fn order(
        &self,
        access: Access<'_>,
        name: &str,
        kind: ChallengeKind,
        replaces: Option<&Issued>,
    ) -> Result<Order, StepError> {
        let transport = Transport::new(access.settings)?;
        let account = transport.open(access.account).await?;

        let mut order =
            new_order(&account, name, replaces).await.map_err(|error| transport.classify(error))?;
        let challenge = challenge_of(&transport, &mut order, kind).await?;
        let key = KeyPair::generate().map_err(StepError::unavailable)?;

        Ok(Order {
            directory: access.account.directory.clone(),
            url: order.url().to_owned(),
            key: Secret(key.serialize_der()),
            challenge,
        })
    }

    async fn complete(&self, access: Access<'_>, name: &str, order: &Order) -> Result<Issued, StepError> {
        let transport = Transport::new(access.settings)?;
        let account = transport.open(access.account).await?;

        let mut backoff = POLL;
        loop {
            let progress = advance(&account, name, order).await.map_err(|error| transport.classify(error))?;
            match progress {
                Progress::Pending => sleep(backoff.next_delay()).await,
                Progress::Issued(pem) => return accept(&pem, name, order),
                Progress::Failed(cause) => return Err(rejection(order, cause)),
            }
        }
    }

    async fn renewal_window(&self, access: Access<'_>, issued: &Issued) -> Option<RenewalWindow> {
        let transport = Transport::new(access.settings).ok()?;
        let account = transport.open(access.account).await.ok()?;
        let (info, retry_after) = account.renewal_info(&identifier(issued)?).await.ok()?;

        let start = timestamp(info.suggested_window.start);
        let end = timestamp(info.suggested_window.end);
        (start <= end).then_some(RenewalWindow { start, end, retry_after })
    }

    async fn set_record(&self, record: ChallengeRecord<'_>, is_present: bool) -> Result<(), StepError> {
        set_record(record, is_present).await.map_err(StepError::unavailable)
    }
}

/// Why the record of a DNS-01 challenge was not changed.
#[derive(Debug, thiserror::Error)]
enum RecordError {
    #[error("{name} is in none of the DNS zones")]
    NoZone { name: String },
    #[error("failed to update the DNS zone {zone}: {cause}")]
    Update { zone: String, cause: UpdateError },
}

async fn set_record(record: ChallengeRecord<'_>, is_present: bool) -> Result<(), RecordError> {
    let zones = record.settings.zones.iter().filter(|zone| is_in_zone(record.domain, zone));
    let Some(zone) = zones.max_by_key(|zone| zone.len()) else {
        return Err(RecordError::NoZone { name: record.domain.to_owned() });
    };

    let name = format!("_acme-challenge.{}", record.domain);
    let credentials = String::from_utf8_lossy(&record.credentials.0);
    let change =
        Change { zone, name: &name, value: record.value, credentials: credentials.trim(), is_present };

    let update = async {
        match &record.settings.provider {
            DnsProvider::Rfc2136(server) => rfc2136::apply(server, change).await,
            DnsProvider::Cloudflare(api) => cloudflare::apply(api, change).await,
        }
    };
    let updated = timeout(REQUEST_TIMEOUT, update).await.unwrap_or(Err(UpdateError::TimedOut));
    updated.map_err(|cause| RecordError::Update { zone: zone.clone(), cause })
}

fn timestamp(at: OffsetDateTime) -> Timestamp {
    Timestamp(u64::try_from(at.unix_timestamp()).unwrap_or_default().saturating_mul(1_000))
}
