//! The ACME client (RFC 8555) with which the leader obtains the certificates of the ingress.

mod cloudflare;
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
    ChallengeStatus, ChallengeType, Error, HttpClient, Identifier, NewAccount, NewOrder, OrderStatus,
    Problem,
};
use rcgen::{CertificateParams, DistinguishedName, KeyPair};
use rustls::pki_types::CertificateDer;
use rustls::{ClientConfig, RootCertStore};
use shoal_actors::leader::autoscaler::Destinations;
use shoal_actors::leader::certificates::{Access, Acme, ChallengeRecord};
use shoal_control::certificates::{RenewalWindow, StepError};
use shoal_model::{Backoff, BoxFuture, Secret, Timestamp, is_in_zone};
use shoal_net::pki::web;
use shoal_state::ingress::{AcmeSettings, Challenge, DnsProvider, Issued, Order, Source};
use time::OffsetDateTime;
use time::format_description::well_known::Rfc2822;
use tokio::time::{sleep, timeout};

use crate::http_client;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
const POLL: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(5));
/// The delay after a rate limit for which the CA names none.
const RATE_LIMIT_DELAY: Duration = Duration::from_secs(3_600);
/// The lifetime of a challenge's record in caches, in seconds.
const RECORD_TTL: u32 = 60;

pub(crate) struct Client;

/// Sends the requests of one operation.
#[derive(Clone)]
struct Transport {
    tls: Option<Arc<ClientConfig>>,
    /// The seconds in the last `Retry-After` header, which instant-acme does not pass on with an
    /// error.
    retry_after: Arc<AtomicU64>,
}

fn unavailable(cause: impl ToString) -> StepError {
    StepError::Unavailable(cause.to_string())
}

fn retry_seconds(text: &str) -> Option<u64> {
    let until = || OffsetDateTime::parse(text, &Rfc2822).ok();
    text.parse().ok().or_else(|| (until()? - OffsetDateTime::now_utc()).whole_seconds().try_into().ok())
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
            let (parts, body) = response
                .map_err(|cause| Error::Other(format!("failed to reach the CA at {host}: {cause}").into()))?
                .into_parts();
            let seconds =
                parts.headers.get(RETRY_AFTER).and_then(|value| retry_seconds(value.to_str().ok()?));
            retry_after.store(seconds.unwrap_or_default(), Relaxed);
            Ok(BytesResponse { parts, body: Box::new(body) })
        })
    }
}

fn describe(problem: &Problem) -> String {
    let causes = problem.subproblems.iter().filter_map(|it| it.detail.as_deref());
    let details = Vec::from_iter(problem.detail.as_deref().into_iter().chain(causes)).join(": ");
    let kind = problem.r#type.as_deref().and_then(|kind| kind.rsplit(':').next()).unwrap_or("error");
    format!("the CA reports: {details:.600} ({kind:.40})")
}

impl Transport {
    fn new(settings: &AcmeSettings) -> Result<Self, StepError> {
        let trusting = |pem: &String| {
            let mut roots = RootCertStore::empty();
            roots.add_parsable_certificates(
                web::parse_chain(pem.as_bytes()).map_err(unavailable)?.into_iter().map(CertificateDer::from),
            );
            let builder =
                ClientConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()));
            let builder = builder.with_safe_default_protocol_versions().map_err(unavailable)?;
            Ok(Arc::new(builder.with_root_certificates(roots).with_no_client_auth()))
        };
        let tls = Some(&settings.roots).filter(|pem| !pem.is_empty()).map(trusting).transpose()?;
        Ok(Self { tls, retry_after: Arc::default() })
    }

    fn builder(&self) -> AccountBuilder {
        Account::builder_with_http(Box::new(self.clone()))
    }

    async fn open(access: Access<'_>) -> Result<(Self, Account), StepError> {
        let transport = Self::new(access.settings)?;
        let credentials = serde_json::from_slice(&access.account.credentials.0);
        let credentials =
            credentials.map_err(|_| StepError::UnknownAccount("the stored account is invalid".into()))?;
        let account = transport
            .builder()
            .from_credentials(credentials)
            .await
            .map_err(|error| transport.classify(error))?;
        Ok((transport, account))
    }

    fn classify(&self, error: Error) -> StepError {
        let Error::Api(problem) = &error else { return unavailable(error) };
        let (cause, seconds) = (describe(problem), self.retry_after.load(Relaxed));
        match problem.r#type.as_deref().and_then(|kind| kind.rsplit(':').next()) {
            Some("rateLimited") if seconds == 0 => StepError::RateLimited(cause, RATE_LIMIT_DELAY),
            Some("rateLimited") => StepError::RateLimited(cause, Duration::from_secs(seconds)),
            Some("accountDoesNotExist") => StepError::UnknownAccount(cause),
            Some("badNonce" | "serverInternal" | "orderNotReady") => StepError::Unavailable(cause),
            _ if problem.status >= Some(500) => StepError::Unavailable(cause),
            _ => StepError::Rejected(cause),
        }
    }
}

const fn challenge_type(uses_dns: bool) -> ChallengeType {
    if uses_dns { ChallengeType::Dns01 } else { ChallengeType::Http01 }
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

/// Advances an order by one step. Returns the certificate chain once there is one.
async fn advance(
    account: &Account,
    name: &str,
    order: &Order,
) -> Result<Result<Option<String>, String>, Error> {
    let uses_dns = matches!(order.challenge, Some(Challenge::Dns(_)));
    let mut remote = account.order(order.url.clone()).await?;
    let (status, mut cause) = (remote.state().status, remote.state().error.as_ref().map(describe));
    match status {
        OrderStatus::Ready => {
            let request = signing_request(name, &order.key).map_err(|error| Error::Other(error.into()))?;
            remote.finalize_csr(&request).await?;
        }
        OrderStatus::Processing => {}
        OrderStatus::Valid => return remote.certificate().await.map(Ok),
        OrderStatus::Pending | OrderStatus::Invalid => {
            let mut authorizations = remote.authorizations();
            let mut authorization = authorizations.next().await.ok_or("authorization")??;
            cause = authorization.challenges.iter().find_map(|it| it.error.as_ref()).map(describe).or(cause);
            let is_open =
                status == OrderStatus::Pending && authorization.status == AuthorizationStatus::Pending;
            let challenge = authorization.challenge(challenge_type(uses_dns));
            if let Some(mut challenge) =
                challenge.filter(|it| is_open && it.status == ChallengeStatus::Pending)
            {
                challenge.set_ready().await?;
            }
        }
    }
    if status != OrderStatus::Invalid {
        return Ok(Ok(None));
    }
    let remedy = if uses_dns {
        "check the DNS zone, or raise --dns-delay"
    } else {
        "the name must resolve to the ingress nodes, with port 80 open"
    };
    Ok(Err(format!("{}: {remedy}", cause.unwrap_or_else(|| "the order has expired".to_owned()))))
}

#[async_trait]
impl Acme for Client {
    async fn register(&self, directory: &str, settings: &AcmeSettings) -> Result<Secret, StepError> {
        let (transport, contact) = (Transport::new(settings)?, format!("mailto:{}", settings.email));
        let contact: &[&str] = if settings.email.is_empty() { &[] } else { &[&contact] };
        let account = NewAccount { contact, terms_of_service_agreed: true, only_return_existing: false };
        let created = transport.builder().create(&account, directory.to_owned(), None).await;
        let (_, credentials) = created.map_err(|error| transport.classify(error))?;
        serde_json::to_vec(&credentials).map(Secret).map_err(unavailable)
    }

    async fn order(
        &self,
        access: Access<'_>,
        name: &str,
        uses_dns: bool,
        replaces: Option<&Issued>,
    ) -> Result<Order, StepError> {
        let (transport, account) = Transport::open(access).await?;
        let (names, failed) = ([Identifier::Dns(name.to_owned())], |error| transport.classify(error));
        let renewal = match replaces.and_then(identifier) {
            Some(old) => Some(account.new_order(&NewOrder::new(&names).replaces(old)).await),
            None => None,
        };
        let mut order = match renewal {
            Some(Ok(order)) => order,
            Some(Err(Error::Other(cause))) => return Err(unavailable(cause)),
            // The CA may lack ARI, or have an earlier order that replaces the certificate.
            _ => account.new_order(&NewOrder::new(&names)).await.map_err(failed)?,
        };
        let url = order.url().to_owned();
        let mut authorizations = order.authorizations();
        let mut challenge = None;
        if let Some(mut authorization) = authorizations.next().await.transpose().map_err(failed)?
            && authorization.status == AuthorizationStatus::Pending
        {
            let offered = authorization.challenge(challenge_type(uses_dns));
            let offered = offered
                .ok_or_else(|| StepError::Rejected("the CA does not offer the required challenge".into()))?;
            let (token, key) = (offered.token.clone(), offered.key_authorization());
            challenge = Some(match uses_dns {
                true => Challenge::Dns(key.dns_value()),
                false => Challenge::Http { token, response: key.as_str().to_owned() },
            });
        }
        let key = Secret(KeyPair::generate().map_err(unavailable)?.serialize_der());
        Ok(Order { directory: access.account.directory.clone(), url, key, challenge })
    }

    async fn complete(&self, access: Access<'_>, name: &str, order: &Order) -> Result<Issued, StepError> {
        let ((transport, account), mut backoff) = (Transport::open(access).await?, POLL);
        loop {
            let advanced = advance(&account, name, order).await.map_err(|error| transport.classify(error))?;
            if let Some(pem) = advanced.map_err(StepError::Rejected)? {
                let source = Source::Acme(order.directory.clone());
                let issued = web::parse_chain(pem.as_bytes())
                    .and_then(|chain| web::describe(chain, order.key.clone(), source));
                let issued = issued.map_err(StepError::Rejected)?;
                let is_usable =
                    issued.names == [name] && timestamp(OffsetDateTime::now_utc()) < issued.not_after;
                let unusable = || {
                    StepError::Rejected(
                        "the certificate has expired or is for another name: check the clock".into(),
                    )
                };
                return is_usable.then_some(issued).ok_or_else(unusable);
            }
            sleep(backoff.next_delay()).await;
        }
    }

    async fn renewal_window(&self, access: Access<'_>, issued: &Issued) -> Option<RenewalWindow> {
        let (_, account) = Transport::open(access).await.ok()?;
        let (info, retry_after) = account.renewal_info(&identifier(issued)?).await.ok()?;
        let [start, end] = [info.suggested_window.start, info.suggested_window.end].map(timestamp);
        (start <= end).then_some(RenewalWindow { start, end, retry_after })
    }

    async fn set_record(&self, record: ChallengeRecord<'_>, is_present: bool) -> Result<(), String> {
        let zones = record.settings.zones.iter().filter(|zone| is_in_zone(record.domain, zone));
        let zone = zones.max_by_key(|zone| zone.len()).ok_or("the name is in none of the DNS zones")?;
        let name = format!("_acme-challenge.{}", record.domain);
        let credentials = String::from_utf8_lossy(&record.credentials.0);
        let change =
            Change { zone, name: &name, value: record.value, credentials: credentials.trim(), is_present };
        let changed = async {
            match &record.settings.provider {
                DnsProvider::Rfc2136(server) => rfc2136::apply(server, change).await,
                DnsProvider::Cloudflare(api) => cloudflare::apply(api, change).await,
            }
        };
        let changed =
            timeout(REQUEST_TIMEOUT, changed).await.unwrap_or_else(|_| Err("the request timed out".into()));
        changed.map_err(|cause| format!("failed to update the DNS zone {zone}: {cause}"))
    }
}

fn timestamp(at: OffsetDateTime) -> Timestamp {
    Timestamp(u64::try_from(at.unix_timestamp()).unwrap_or_default().saturating_mul(1_000))
}

/// Adds or removes one value of a TXT record. A name and its wildcard share the record.
#[derive(Clone, Copy)]
struct Change<'a> {
    zone: &'a str,
    name: &'a str,
    value: &'a str,
    credentials: &'a str,
    is_present: bool,
}
