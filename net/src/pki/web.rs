//! Certificates for browsers and HTTP clients: private CAs, and certificates in PEM format.
//!
//! All generated keys are ECDSA P-256, because browsers do not support the Ed25519 keys that nodes
//! use.

use std::fmt::Display;

use rcgen::{
    BasicConstraints, Certificate, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose,
    IsCa, Issuer, KeyPair, KeyUsagePurpose, PKCS_ECDSA_P256_SHA256,
};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::CertifiedKey;
use shoal_model::{ClusterId, RootCa, Secret, Timestamp, parse_host, sanitize_text};
use shoal_state::ingress::{Issued, Source};
use time::{Duration, OffsetDateTime};
use x509_parser::extensions::GeneralName;

const CA_VALIDITY: Duration = Duration::days(20 * 365);
/// The longest validity that all browsers accept.
const SERVER_VALIDITY: Duration = Duration::days(397);
/// Tolerance for clients whose clock is behind.
const BACKDATING: Duration = Duration::days(1);
/// Maximum size of a certificate with its chain and key, in PEM format.
const PEM_BYTES_MAX: usize = 64 << 10;

fn failed(cause: impl Display) -> String {
    format!("failed to issue a certificate: {cause}")
}

fn template(
    name: &str,
    hosts: Vec<String>,
    validity: Duration,
) -> Result<(CertificateParams, KeyPair), String> {
    let mut params = CertificateParams::new(hosts).map_err(failed)?;
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, name);
    params.not_before = OffsetDateTime::now_utc() - BACKDATING;
    params.not_after = params.not_before + validity;
    Ok((params, KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(failed)?))
}

/// Creates a CA with this common name.
///
/// # Errors
/// Returns a message if no key can be generated.
pub fn create_ca(name: &str, cluster: ClusterId) -> Result<RootCa, String> {
    let (mut params, key) = template(name, Vec::new(), CA_VALIDITY)?;
    params.distinguished_name.push(DnType::OrganizationName, cluster.to_string());
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    let certificate = params.self_signed(&key).map_err(failed)?;
    Ok(RootCa { cert_der: certificate.der().to_vec(), key_der: Secret(key.serialize_der()) })
}

/// Issues a server's certificate for the host names and addresses in `hosts`.
///
/// # Errors
/// Returns a message if a host or the CA is invalid.
pub fn for_server(ca: &RootCa, name: &str, hosts: Vec<String>) -> Result<(Certificate, KeyPair), String> {
    issue(ca, template(name, hosts, SERVER_VALIDITY)?, ExtendedKeyUsagePurpose::ServerAuth)
}

/// Issues a user's certificate. It outlasts the user, whose expiry is checked for each request, so
/// that a client gets an explanation instead of a failed handshake.
///
/// # Errors
/// Returns a message if the CA is invalid.
pub fn for_user(ca: &RootCa, name: &str) -> Result<(Certificate, KeyPair), String> {
    issue(ca, template(name, Vec::new(), CA_VALIDITY)?, ExtendedKeyUsagePurpose::ClientAuth)
}

fn issue(
    ca: &RootCa,
    (mut params, key): (CertificateParams, KeyPair),
    usage: ExtendedKeyUsagePurpose,
) -> Result<(Certificate, KeyPair), String> {
    let ca_key = KeyPair::try_from(&ca.key_der.0[..]).map_err(failed)?;
    let issuer = Issuer::from_ca_cert_der(&CertificateDer::from(&ca.cert_der[..]), ca_key).map_err(failed)?;
    params.is_ca = IsCa::ExplicitNoCa;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![usage];
    params.use_authority_key_identifier_extension = true;
    Ok((params.signed_by(&key, &issuer).map_err(failed)?, key))
}

/// Issues the ingress's certificate for one host name or wildcard.
///
/// # Errors
/// Same as [`for_server`].
pub fn issue_locally(ca: &RootCa, host: &str) -> Result<Issued, String> {
    let (certificate, key) = for_server(ca, "Shoal ingress", vec![host.to_owned()])?;
    describe(vec![certificate.der().to_vec()], Secret(key.serialize_der()), Source::Local)
}

/// Returns a self-signed certificate that is valid for no name.
pub(crate) fn placeholder() -> Result<CertifiedKey, String> {
    let (params, key) =
        template("Shoal ingress: no certificate", vec!["ingress.invalid".into()], CA_VALIDITY)?;
    let certificate = params.self_signed(&key).map_err(failed)?;
    combine(&[certificate.der().to_vec()], &key.serialize_der())
}

/// Returns the certificates in a PEM text, in DER format.
///
/// # Errors
/// Returns a message if the text has none, or is too long.
pub fn parse_chain(pem: &[u8]) -> Result<Vec<Vec<u8>>, String> {
    if pem.len() > PEM_BYTES_MAX {
        return Err(format!("invalid certificate: expected at most {PEM_BYTES_MAX} bytes"));
    }
    let chain = CertificateDer::pem_slice_iter(pem)
        .map(|der| der.map(|der| der.to_vec()))
        .collect::<Result<Vec<_>, _>>();
    let is_valid = |chain: &Vec<Vec<u8>>| {
        !chain.is_empty() && chain.iter().all(|der| x509_parser::parse_x509_certificate(der).is_ok())
    };
    chain.ok().filter(is_valid).ok_or_else(|| "invalid certificate: expected PEM format".to_owned())
}

/// Parses a PEM text with a certificate, its chain and its private key.
///
/// # Errors
/// Returns a message if a part is missing or invalid, or the key belongs to another certificate.
pub fn parse(pem: &[u8], source: Source) -> Result<Issued, String> {
    let chain = parse_chain(pem)?;
    let key = PrivateKeyDer::from_pem_slice(pem)
        .map_err(|_| "invalid private key: expected PEM format without a password")?;
    describe(chain, Secret(key.secret_der().to_vec()), source)
}

/// Reads the names and the validity of the first certificate in `chain`.
///
/// # Errors
/// Returns a message if it has no host name, or the key belongs to another certificate.
pub fn describe(chain: Vec<Vec<u8>>, key: Secret, source: Source) -> Result<Issued, String> {
    combine(&chain, &key.0)?;
    let own = chain.first().and_then(|der| x509_parser::parse_x509_certificate(der).ok());
    let (_, own) = own.ok_or("invalid certificate: expected X.509")?;
    let alternatives = own.subject_alternative_name().ok().flatten();
    let names = alternatives.iter().flat_map(|extension| &extension.value.general_names);
    let names: Vec<_> = names
        .filter_map(|it| if let GeneralName::DNSName(name) = it { parse_host(name).ok() } else { None })
        .collect();
    if names.is_empty() {
        return Err("invalid certificate: expected a host name among its subject alternative names".into());
    }
    let issuer = own
        .issuer()
        .iter_common_name()
        .find_map(|name| name.as_str().ok())
        .map(sanitize_text)
        .unwrap_or_default();
    let validity = [own.validity().not_before, own.validity().not_after];
    let [not_before, not_after] =
        validity.map(|at| Timestamp(u64::try_from(at.timestamp()).unwrap_or(0).saturating_mul(1_000)));
    Ok(Issued { chain, key, names, issuer, not_before, not_after, source })
}

pub(crate) fn certified_key(issued: &Issued) -> Result<CertifiedKey, String> {
    combine(&issued.chain, &issued.key.0)
}

fn combine(chain: &[Vec<u8>], key: &[u8]) -> Result<CertifiedKey, String> {
    let unsupported =
        || "invalid private key: expected RSA with at least 2048 bits, ECDSA or Ed25519".to_owned();
    let key = PrivateKeyDer::try_from(key.to_vec()).map_err(|_| unsupported())?;
    let chain = chain.iter().cloned().map(CertificateDer::from).collect();
    CertifiedKey::from_der(chain, key, &rustls::crypto::ring::default_provider()).map_err(|error| match error
    {
        rustls::Error::InconsistentKeys(_) => {
            "invalid private key: expected the key of the first certificate".into()
        }
        rustls::Error::InvalidCertificate(cause) => format!("invalid certificate: {cause}"),
        _ => unsupported(),
    })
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
        assert!(with(&other.serialize_pem()).unwrap_err().contains("the key of the first certificate"));
        assert!(with("").unwrap_err().starts_with("invalid private key"));
    }
}
