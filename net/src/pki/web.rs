//! Certificates for browsers and HTTP clients: private CAs, and certificates in PEM format.
//!
//! All generated keys are ECDSA P-256, because browsers do not support the Ed25519 keys that nodes
//! use.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use rcgen::{
    BasicConstraints, Certificate, CertificateParams, CustomExtension, DistinguishedName, DnType,
    ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose, PKCS_ECDSA_P256_SHA256,
};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::CertifiedKey;
use shoal_model::{ClusterId, RootCa, Secret, Timestamp, parse_host, sanitize_text};
use shoal_state::ingress::{Issued, Source};
use time::{Duration, OffsetDateTime};
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::GeneralName;
use x509_parser::time::ASN1Time;

const CA_VALIDITY: Duration = Duration::days(20 * 365);
/// The longest validity that all browsers accept.
const SERVER_VALIDITY: Duration = Duration::days(397);
/// Tolerance for clients whose clock is behind.
const BACKDATING: Duration = Duration::days(1);
/// Maximum size of a certificate with its chain and key, in PEM format.
const PEM_BYTES_MAX: usize = 64 << 10;

/// Why a certificate cannot be issued or used.
#[derive(Debug, thiserror::Error)]
pub enum CertificateError {
    #[error("failed to issue a certificate: {0}")]
    Issue(#[from] rcgen::Error),
    #[error("invalid certificate: expected at most {max} bytes", max = PEM_BYTES_MAX)]
    TooLong,
    #[error("invalid certificate: expected PEM format")]
    NotPem,
    #[error("invalid certificate: expected X.509")]
    NotX509,
    #[error("invalid certificate: expected a host name among its subject alternative names")]
    NoHostName,
    #[error("invalid certificate: {0}")]
    Unusable(rustls::CertificateError),
    #[error("invalid private key: expected PEM format without a password")]
    KeyNotPem,
    #[error("invalid private key: expected RSA with at least 2048 bits, ECDSA or Ed25519")]
    UnsupportedKey,
    #[error("invalid private key: expected the key of the first certificate")]
    WrongKey,
}

/// Converts a certificate from DER to PEM format.
#[must_use]
pub fn pem(der: &[u8]) -> String {
    let mut text = String::from("-----BEGIN CERTIFICATE-----\n");
    for line in STANDARD.encode(der).as_bytes().chunks(64) {
        text.push_str(&String::from_utf8_lossy(line));
        text.push('\n');
    }
    text + "-----END CERTIFICATE-----\n"
}

/// A certificate that is not signed yet, with its new key.
struct Template {
    params: CertificateParams,
    key: KeyPair,
}

impl Template {
    fn new(name: &str, hosts: Vec<String>, validity: Duration) -> Result<Self, rcgen::Error> {
        let mut params = CertificateParams::new(hosts)?;
        params.distinguished_name = DistinguishedName::new();
        params.distinguished_name.push(DnType::CommonName, name);
        params.not_before = OffsetDateTime::now_utc() - BACKDATING;
        params.not_after = params.not_before + validity;

        Ok(Self { params, key: KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)? })
    }

    fn issue(
        self,
        ca: &RootCa,
        usage: ExtendedKeyUsagePurpose,
    ) -> Result<(Certificate, KeyPair), CertificateError> {
        let ca_key = KeyPair::try_from(&ca.key_der.0[..])?;
        let issuer = Issuer::from_ca_cert_der(&CertificateDer::from(&ca.cert_der[..]), ca_key)?;

        let Self { mut params, key } = self;
        params.is_ca = IsCa::ExplicitNoCa;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![usage];
        params.use_authority_key_identifier_extension = true;

        Ok((params.signed_by(&key, &issuer)?, key))
    }
}

/// Creates a CA with this common name.
///
/// # Errors
/// Fails if no key can be generated.
pub fn create_ca(name: &str, cluster: ClusterId) -> Result<RootCa, CertificateError> {
    let Template { mut params, key } = Template::new(name, Vec::new(), CA_VALIDITY)?;
    params.distinguished_name.push(DnType::OrganizationName, cluster.to_string());
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];

    let certificate = params.self_signed(&key)?;
    Ok(RootCa { cert_der: certificate.der().to_vec(), key_der: Secret(key.serialize_der()) })
}

/// Issues a server's certificate for the host names and addresses in `hosts`.
///
/// # Errors
/// Fails if a host or the CA is invalid.
pub fn for_server(
    ca: &RootCa,
    name: &str,
    hosts: Vec<String>,
) -> Result<(Certificate, KeyPair), CertificateError> {
    Template::new(name, hosts, SERVER_VALIDITY)?.issue(ca, ExtendedKeyUsagePurpose::ServerAuth)
}

/// Issues a user's certificate. It outlasts the user, whose expiry is checked for each request, so
/// that a client gets an explanation instead of a failed handshake.
///
/// # Errors
/// Fails if the CA is invalid.
pub fn for_user(ca: &RootCa, name: &str) -> Result<(Certificate, KeyPair), CertificateError> {
    Template::new(name, Vec::new(), CA_VALIDITY)?.issue(ca, ExtendedKeyUsagePurpose::ClientAuth)
}

/// Issues the ingress's certificate for one host name or wildcard.
///
/// # Errors
/// Same as [`for_server`].
pub fn issue_locally(ca: &RootCa, host: &str) -> Result<Issued, CertificateError> {
    let (certificate, key) = for_server(ca, "Shoal ingress", vec![host.to_owned()])?;
    describe(vec![certificate.der().to_vec()], Secret(key.serialize_der()), Source::Local)
}

/// Returns a self-signed certificate that is valid for no name.
pub(crate) fn placeholder() -> Result<CertifiedKey, CertificateError> {
    let Template { params, key } =
        Template::new("Shoal ingress: no certificate", vec!["ingress.invalid".into()], CA_VALIDITY)?;
    let certificate = params.self_signed(&key)?;
    combine(&[certificate.der().to_vec()], &key.serialize_der())
}

/// Returns the certificate that responds to a TLS-ALPN-01 challenge (RFC 8737, section 3).
pub(crate) fn for_challenge(host: &str, key_authorization: &str) -> Result<CertifiedKey, CertificateError> {
    let Template { mut params, key } =
        Template::new("ACME challenge", vec![host.to_owned()], SERVER_VALIDITY)?;
    let digest = ring::digest::digest(&ring::digest::SHA256, key_authorization.as_bytes());
    params.custom_extensions.push(CustomExtension::new_acme_identifier(digest.as_ref()));
    let certificate = params.self_signed(&key)?;

    // `combine` would reject the critical extension.
    let key = rustls::crypto::ring::sign::any_ecdsa_type(&PrivateKeyDer::Pkcs8(key.serialize_der().into()));
    Ok(CertifiedKey::new(vec![certificate.der().clone()], key.map_err(|_| CertificateError::UnsupportedKey)?))
}

/// Returns the certificates in a PEM text, in DER format.
///
/// # Errors
/// Fails if the text has none, or is too long.
pub fn parse_chain(pem: &[u8]) -> Result<Vec<Vec<u8>>, CertificateError> {
    if pem.len() > PEM_BYTES_MAX {
        return Err(CertificateError::TooLong);
    }

    let mut chain = Vec::new();
    for der in CertificateDer::pem_slice_iter(pem) {
        let der = der.map_err(|_| CertificateError::NotPem)?;
        if x509_parser::parse_x509_certificate(&der).is_err() {
            return Err(CertificateError::NotPem);
        }
        chain.push(der.to_vec());
    }

    if chain.is_empty() {
        return Err(CertificateError::NotPem);
    }
    Ok(chain)
}

/// Parses a PEM text with a certificate, its chain and its private key.
///
/// # Errors
/// Fails if a part is missing or invalid, or the key belongs to another certificate.
pub fn parse(pem: &[u8], source: Source) -> Result<Issued, CertificateError> {
    let chain = parse_chain(pem)?;
    let key = PrivateKeyDer::from_pem_slice(pem).map_err(|_| CertificateError::KeyNotPem)?;
    describe(chain, Secret(key.secret_der().to_vec()), source)
}

/// Reads the names and the validity of the first certificate in `chain`.
///
/// # Errors
/// Fails if it has no host name, or the key belongs to another certificate.
pub fn describe(chain: Vec<Vec<u8>>, key: Secret, source: Source) -> Result<Issued, CertificateError> {
    combine(&chain, &key.0)?;

    let der = chain.first().ok_or(CertificateError::NotX509)?;
    let (_, own) = x509_parser::parse_x509_certificate(der).map_err(|_| CertificateError::NotX509)?;
    let names = host_names(&own);
    if names.is_empty() {
        return Err(CertificateError::NoHostName);
    }

    let common_name = own.issuer().iter_common_name().find_map(|name| name.as_str().ok());
    let issuer = common_name.map(sanitize_text).unwrap_or_default();
    let not_before = timestamp(own.validity().not_before);
    let not_after = timestamp(own.validity().not_after);

    Ok(Issued { chain, key, names, issuer, not_before, not_after, source })
}

fn host_names(certificate: &X509Certificate<'_>) -> Vec<String> {
    let Ok(Some(extension)) = certificate.subject_alternative_name() else { return Vec::new() };
    let names = extension.value.general_names.iter().filter_map(|name| match name {
        GeneralName::DNSName(name) => parse_host(name).ok(),
        _ => None,
    });
    names.collect()
}

fn timestamp(at: ASN1Time) -> Timestamp {
    Timestamp(u64::try_from(at.timestamp()).unwrap_or(0).saturating_mul(1_000))
}

pub(crate) fn certified_key(issued: &Issued) -> Result<CertifiedKey, CertificateError> {
    combine(&issued.chain, &issued.key.0)
}

fn combine(chain: &[Vec<u8>], key: &[u8]) -> Result<CertifiedKey, CertificateError> {
    let key = PrivateKeyDer::try_from(key.to_vec()).map_err(|_| CertificateError::UnsupportedKey)?;
    let chain = chain.iter().cloned().map(CertificateDer::from).collect();

    match CertifiedKey::from_der(chain, key, &crate::pki::crypto_provider()) {
        Ok(certified) => Ok(certified),
        Err(rustls::Error::InconsistentKeys(_)) => Err(CertificateError::WrongKey),
        Err(rustls::Error::InvalidCertificate(cause)) => Err(CertificateError::Unusable(cause)),
        Err(_) => Err(CertificateError::UnsupportedKey),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn certificate_is_accepted_only_with_its_own_key() {
        let ca = create_ca("Test CA", ClusterId::from_u128(1)).unwrap();
        let [(certificate, key), (_, other)] =
            [(); 2].map(|()| for_server(&ca, "a", vec!["*.A.test".into()]).unwrap());
        let with = |key: &str| parse((key.to_owned() + &certificate.pem()).as_bytes(), Source::Imported);
        let issued = with(&key.serialize_pem()).unwrap();
        assert_eq!((&issued.names[..], issued.issuer.as_str()), (&["*.a.test".to_owned()][..], "Test CA"));
        assert_eq!(issued.lifetime(), SERVER_VALIDITY);
        assert!(
            with(&other.serialize_pem())
                .unwrap_err()
                .to_string()
                .contains("the key of the first certificate")
        );
        assert!(with("").unwrap_err().to_string().starts_with("invalid private key"));
    }
}
