//! The CA of the TLS API, and the certificates that it issues to managers and users.
//!
//! All keys are ECDSA P-256, because browsers do not support the Ed25519 keys that nodes use.

use std::fmt::Display;

use rcgen::{
    BasicConstraints, Certificate, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose,
    IsCa, Issuer, KeyPair, KeyUsagePurpose, PKCS_ECDSA_P256_SHA256,
};
use rustls::pki_types::CertificateDer;
use shoal_model::{ClusterId, RootCa, Secret};
use time::{Duration, OffsetDateTime};

use super::error::HttpError;

/// Common name of the CA. It stays the same when the CA is replaced, so that clients keep offering
/// their certificates.
pub(crate) const CA_NAME: &str = "Shoal API CA";
const CA_VALIDITY: Duration = Duration::days(20 * 365);
/// The longest validity that all browsers accept.
const SERVER_VALIDITY: Duration = Duration::days(397);
/// Tolerance for clients whose clock is behind.
const BACKDATING: Duration = Duration::days(1);

fn failed(cause: impl Display) -> HttpError {
    HttpError::internal(format!("failed to issue a certificate: {cause}"))
}

fn template(
    name: &str,
    hosts: Vec<String>,
    validity: Duration,
) -> Result<(CertificateParams, KeyPair), HttpError> {
    let mut params = CertificateParams::new(hosts).map_err(failed)?;
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, name);
    params.not_before = OffsetDateTime::now_utc() - BACKDATING;
    params.not_after = params.not_before + validity;
    Ok((params, KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(failed)?))
}

pub(crate) fn create_ca(cluster: ClusterId) -> Result<RootCa, HttpError> {
    let (mut params, key) = template(CA_NAME, Vec::new(), CA_VALIDITY)?;
    params.distinguished_name.push(DnType::OrganizationName, cluster.to_string());
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    let certificate = params.self_signed(&key).map_err(failed)?;
    Ok(RootCa { cert_der: certificate.der().to_vec(), key_der: Secret(key.serialize_der()) })
}

/// Issues a manager's certificate for the host names and addresses in `hosts`.
pub(crate) fn for_server(ca: &RootCa, hosts: Vec<String>) -> Result<(Certificate, KeyPair), HttpError> {
    issue(ca, template("Shoal manager", hosts, SERVER_VALIDITY)?, ExtendedKeyUsagePurpose::ServerAuth)
}

/// Issues a user's certificate. It outlasts the user, whose expiry is checked for each request, so
/// that a client gets an explanation instead of a failed handshake.
pub(crate) fn for_user(ca: &RootCa, name: &str) -> Result<(Certificate, KeyPair), HttpError> {
    issue(ca, template(name, Vec::new(), CA_VALIDITY)?, ExtendedKeyUsagePurpose::ClientAuth)
}

fn issue(
    ca: &RootCa,
    (mut params, key): (CertificateParams, KeyPair),
    usage: ExtendedKeyUsagePurpose,
) -> Result<(Certificate, KeyPair), HttpError> {
    let ca_key = KeyPair::try_from(&ca.key_der.0[..]).map_err(failed)?;
    let issuer = Issuer::from_ca_cert_der(&CertificateDer::from(&ca.cert_der[..]), ca_key).map_err(failed)?;
    params.is_ca = IsCa::ExplicitNoCa;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![usage];
    params.use_authority_key_identifier_extension = true;
    Ok((params.signed_by(&key, &issuer).map_err(failed)?, key))
}

/// Returns whether `name` is a host name or an IP address that a certificate can have.
pub(crate) fn is_host(name: &str) -> bool {
    rustls::pki_types::ServerName::try_from(name).is_ok()
}
