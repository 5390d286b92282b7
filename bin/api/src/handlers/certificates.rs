//! `/shoal/v1/certificates`: the certificates of the HTTP ingress.

use shoal_actors::leader::certificates::load_secrets;
use shoal_api_types::Empty;
use shoal_api_types::v1;
use shoal_api_types::v1::operations::{
    AddCertificate, ListCertificates, RemoveCertificate, RenewCertificate,
};
use shoal_model::units::format_duration;
use shoal_model::{ObjectId, Timestamp};
use shoal_net::pki::web;
use shoal_state::ingress::{self, Certificate, IngressWrite, Issued, Method, SECRET_PREFIX, Source};
use shoal_state::store::State;

use crate::context::Context;
use crate::http::error::HttpError;
use crate::http::reply::{Handled, Reply};
use crate::{clock, status};

/// Maximum number of host names in an imported certificate, which is the limit of Let's Encrypt.
const NAMES_MAX: usize = 100;

/// Why a well-formed certificate is not stored.
#[derive(Debug, thiserror::Error)]
enum Unusable {
    #[error("the certificate expired at {at}")]
    Expired { at: String },
    #[error("the certificate is from the staging CA of Let's Encrypt, which no client trusts")]
    Staging,
    #[error("too many host names: expected at most {max}", max = NAMES_MAX)]
    TooManyNames,
}

pub(crate) async fn list(context: &Context, _: ListCertificates) -> Handled<Vec<v1::Certificate>> {
    let snapshot = context.read().await?;
    Ok(snapshot.mark(Reply::list(status::ingress::certificates(&snapshot.state).into_iter())))
}

/// Returns the certificates that it has stored.
pub(crate) async fn add(
    context: &Context,
    AddCertificate { request }: AddCertificate,
) -> Handled<Vec<v1::Certificate>> {
    let state = context.read().await?.state;
    let now = clock::now();
    let secrets = request.secrets.clone().unwrap_or_default();
    let issued = load(&state, request, now)?;

    let stored = |name: &str| state.ingress().certificates.get(name).map(AsRef::as_ref);
    // An import does not replace a certificate of a public CA that lasts at least as long.
    let is_better = |name: &String| {
        stored(name)
            .and_then(|it| it.valid(now))
            .is_none_or(|old| old.source == Source::Local || old.not_after < issued.not_after)
    };
    let names: Vec<_> = match secrets.first() {
        Some(secret) => vec![format!("{SECRET_PREFIX}{secret}")],
        None => issued.names.iter().filter(|name| is_better(name)).cloned().collect(),
    };

    let write = |name: &String| {
        let mut certificate =
            Certificate { secrets: secrets.clone(), ..stored(name).cloned().unwrap_or_default() };
        certificate.set_issued(issued.clone(), now);
        IngressWrite::Certificate(name.clone(), certificate).into()
    };
    if let Some(name) = names.first() {
        let writes = names.iter().map(write).collect();
        let description = format!("added certificate {name}");
        context.propose_described_if(Vec::new(), writes, ObjectId::Cluster, description).await?;
    }

    let all = status::ingress::certificates(&context.api.state()?);
    Ok(Reply::list(all.into_iter().filter(move |it| names.contains(&it.name))))
}

/// Reads the certificate from the request's secrets or from its PEM text.
fn load(state: &State, request: v1::CertificateRequest, now: Timestamp) -> Result<Issued, HttpError> {
    let field = if request.secrets.is_some() { "Secrets" } else { "PEM" };
    let invalid = |problem: String| HttpError::field(field, problem);

    let issued = match (request.secrets, request.pem) {
        (Some(secrets), None) if (1..=2).contains(&secrets.len()) => {
            load_secrets(state, &secrets).map_err(|error| invalid(error.to_string()))?
        }
        (None, Some(pem)) => {
            web::parse(pem.as_bytes(), Source::Imported).map_err(|error| invalid(error.to_string()))?
        }
        _ => {
            let problem = "invalid request: expected one or two secrets, or else PEM";
            return Err(HttpError::field("Secrets", problem));
        }
    };

    check(&issued, now).map_err(|error| invalid(error.to_string()))?;
    Ok(issued)
}

fn check(issued: &Issued, now: Timestamp) -> Result<(), Unusable> {
    if issued.not_after <= now {
        Err(Unusable::Expired { at: clock::text(issued.not_after) })
    } else if issued.source == Source::Imported && issued.issuer.starts_with("(STAGING)") {
        Err(Unusable::Staging)
    } else if issued.source == Source::Imported && issued.names.len() > NAMES_MAX {
        Err(Unusable::TooManyNames)
    } else {
        Ok(())
    }
}

fn find<'a>(state: &'a State, name: &str) -> Result<&'a Certificate, HttpError> {
    let found = state.ingress().certificates.get(name).map(AsRef::as_ref);
    found.ok_or_else(|| {
        HttpError::not_found(format!("certificate {name} not found: see `shoal certificate ls`"))
    })
}

/// Returns how the certificate of a name is obtained, if a route needs it.
fn need(state: &State, name: &str) -> Option<Result<Method, &'static str>> {
    ingress::needs(state, &ingress::routes(state), clock::now()).remove(name)
}

/// Makes the next order due, within the CA's limits.
pub(crate) async fn renew(context: &Context, RenewCertificate { name }: RenewCertificate) -> Handled<Empty> {
    let state = context.read().await?.state;
    let now = clock::now();
    let failed = |cause: &str| HttpError::conflict(format!("failed to renew certificate {name}: {cause}"));

    let method = need(&state, &name).transpose().map_err(failed)?;
    let mut certificate = find(&state, &name)?.clone();
    let Some(method) = method else {
        let is_own = certificate.secrets.is_empty();
        return Err(failed(if is_own {
            "no route uses it"
        } else {
            "update its secret with `shoal secret update`"
        }));
    };

    let by_ca = certificate.failure.iter().filter(|it| it.settings.is_none()).map(|it| it.retry_at);
    let early = certificate
        .valid(now)
        .filter(|_| now < certificate.renew_at)
        .map(|_| certificate.next_early_renewal());
    let allowed = by_ca.chain(early).fold(certificate.next_order(), Timestamp::max);
    if method != Method::Local && now < allowed {
        return Err(failed(&format!(
            "the CA's rate limits allow the next order in {}",
            format_duration(allowed.since(now))
        )));
    }

    // The CA's renewal window must not postpone the order again.
    certificate.renew_at = now;
    certificate.check_at = now;
    certificate.failure = None;

    let write = IngressWrite::Certificate(name.to_owned(), certificate).into();
    context
        .propose_described(write, ObjectId::Cluster, format!("requested the renewal of certificate {name}"))
        .await?;
    Ok(Reply::empty_object())
}

pub(crate) async fn remove(
    context: &Context,
    RemoveCertificate { name }: RemoveCertificate,
) -> Handled<Empty> {
    let state = context.read().await?.state;
    let version = find(&state, &name)?.version;

    // Its record counts the orders, and clients would have no certificate until the next one.
    if need(&state, &name).is_some_and(|method| method.is_ok()) {
        return Err(HttpError::conflict(format!(
            "failed to remove certificate {name}: a route uses it; to replace it, run `shoal certificate renew {name}`"
        )));
    }

    let write = IngressWrite::RemoveCertificate(name.to_owned(), version).into();
    context.propose_described(write, ObjectId::Cluster, format!("removed certificate {name}")).await?;
    Ok(Reply::empty_object())
}
