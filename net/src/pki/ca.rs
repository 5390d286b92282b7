//! The managers' certificate authority (CA) and join tokens.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use rcgen::{
    BasicConstraints, CertificateParams, CertificateSigningRequestParams, DistinguishedName, DnType, DnValue,
    ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose, PKCS_ED25519, SerialNumber,
};
use rustls::pki_types::{CertificateDer, CertificateSigningRequestDer, PrivateKeyDer};
use shoal_model::{ClusterId, RootCa, Secret, Timestamp};
use time::OffsetDateTime;
use x509_parser::der_parser::asn1_rs::Tag;

use crate::pki::identity::{ANY_NODE, Identity, node_name, role_name, serial};
use crate::pki::sha256;

const TOKEN_PREFIX: &str = "SWMTKN-1-";
const DIGEST_CHARS: usize = 50;
const SECRET_CHARS: usize = 25;
const SECRET_BYTES: usize = 16;

/// How far certificates are backdated to tolerate clock skew. Clocks can be half a day off if a
/// host treats its local time as UTC.
pub const CLOCK_SKEW: Duration = Duration::from_secs(24 * 3600);

/// Validity period of a root certificate.
pub const ROOT_VALIDITY: Duration = Duration::from_secs(20 * 365 * 24 * 3600);
/// OID of the `serialNumber` name attribute. It distinguishes a cluster's root certificates without
/// checking signatures.
const SERIAL_NUMBER: &[u64] = &[2, 5, 4, 5];

/// Error returned by CA operations.
#[derive(Debug, thiserror::Error)]
pub enum CaError {
    /// A key or the certificate parameters are invalid.
    #[error("failed to generate a key or certificate: {0}")]
    Generate(#[from] rcgen::Error),
    #[error("failed to parse the root CA key")]
    Key,
    /// The time cannot be represented in a certificate.
    #[error("invalid certificate validity time {0:?}: out of range")]
    Time(Timestamp),
}

/// Returns the start of the validity period for a certificate issued at `now`.
fn backdated(now: Timestamp) -> Timestamp {
    Timestamp(now.0.saturating_sub(u64::try_from(CLOCK_SKEW.as_millis()).unwrap_or(u64::MAX)))
}

fn date(at: Timestamp) -> Result<OffsetDateTime, CaError> {
    let seconds = i64::try_from(at.0 / 1000).map_err(|_| CaError::Time(at))?;
    OffsetDateTime::from_unix_timestamp(seconds).map_err(|_| CaError::Time(at))
}

/// Signs the certificates of a cluster's nodes.
pub struct CertificateAuthority {
    cert_der: Vec<u8>,
    issuer: Issuer<'static, KeyPair>,
}

impl CertificateAuthority {
    /// Creates a CA with a new key and a self-signed root certificate.
    ///
    /// # Errors
    /// Fails if key generation fails or a time is out of range.
    pub fn create(cluster: ClusterId, now: Timestamp, until: Timestamp) -> Result<Self, CaError> {
        let key = KeyPair::generate_for(&PKCS_ED25519)?;
        let mut params = CertificateParams::new(Vec::new())?;
        params.distinguished_name = DistinguishedName::new();
        params.distinguished_name.push(DnType::CommonName, "swarm-ca");
        params.distinguished_name.push(DnType::OrganizationName, cluster.to_string());
        let digest = sha256(key.public_key_raw());
        let number: String = digest[..8].iter().map(|byte| format!("{byte:02x}")).collect();
        params.distinguished_name.push(DnType::from_oid(SERIAL_NUMBER), number);
        // Allow one intermediate: the cross-signed next root during a CA rotation.
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(1));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        params.not_before = date(backdated(now))?;
        params.not_after = date(until)?;
        let cert = params.self_signed(&key)?;
        Ok(Self { cert_der: cert.der().to_vec(), issuer: Issuer::new(params, key) })
    }

    /// Loads the CA from the cluster state.
    ///
    /// # Errors
    /// Fails if the certificate or key is malformed.
    pub fn load(root: &RootCa) -> Result<Self, CaError> {
        let der = PrivateKeyDer::try_from(root.key_der.0.clone()).map_err(|_| CaError::Key)?;
        // User-supplied roots may use key types other than Ed25519.
        let key = KeyPair::try_from(&der).map_err(|_| CaError::Key)?;
        let cert = CertificateDer::from(root.cert_der.clone());
        Ok(Self { issuer: Issuer::from_ca_cert_der(&cert, key)?, cert_der: root.cert_der.clone() })
    }

    /// Cross-signs the root of `other`, so that nodes that only trust this root can verify
    /// certificates issued by `other`.
    ///
    /// # Errors
    /// Fails if the subject name or a time cannot be encoded.
    pub fn cross_sign(&self, other: &Self, now: Timestamp, until: Timestamp) -> Result<Vec<u8>, CaError> {
        let mut params = CertificateParams::new(Vec::new())?;
        params.distinguished_name = name_of(&other.cert_der)?;
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        params.not_before = date(backdated(now))?;
        params.not_after = date(until)?;
        Ok(params.signed_by(other.issuer.key(), &self.issuer)?.der().to_vec())
    }

    /// Returns the certificate and private key for storage in the cluster state.
    #[must_use]
    pub fn to_root_ca(&self) -> RootCa {
        RootCa { cert_der: self.cert_der.clone(), key_der: Secret(self.issuer.key().serialize_der()) }
    }

    /// Issues a node certificate for a CSR.
    ///
    /// Only the public key is taken from the CSR, whose signature proves possession of the private
    /// key. The CA sets the name, role and key usage.
    ///
    /// # Errors
    /// Fails if the CSR is malformed or a time is out of range.
    pub fn sign(
        &self,
        csr_der: &[u8],
        identity: &Identity,
        now: Timestamp,
        until: Timestamp,
    ) -> Result<Vec<u8>, CaError> {
        let csr_der = CertificateSigningRequestDer::from(csr_der.to_vec());
        let mut request = CertificateSigningRequestParams::from_der(&csr_der)?;
        let (node, role) = (identity.node_id.to_string(), role_name(identity.role));
        let mut params =
            CertificateParams::new(vec![node_name(identity.node_id), role.to_owned(), ANY_NODE.to_owned()])?;
        params.distinguished_name = DistinguishedName::new();
        params.distinguished_name.push(DnType::CommonName, node);
        params.distinguished_name.push(DnType::OrganizationalUnitName, role);
        params.distinguished_name.push(DnType::OrganizationName, identity.cluster_id.to_string());
        params.is_ca = IsCa::ExplicitNoCa;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages =
            vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        params.use_authority_key_identifier_extension = true;
        params.serial_number = Some(SerialNumber::from(serial(identity.as_of, &csr_der)));
        params.not_before = date(backdated(now))?;
        params.not_after = date(until)?;
        request.params = params;
        Ok(request.signed_by(&self.issuer)?.der().to_vec())
    }
}

/// Returns the digest of the key in a CSR, as [`key_digest`](super::identity::key_digest) does for a
/// certificate.
///
/// # Errors
/// Fails if the CSR is malformed, or not signed with that key.
pub fn requested_key(csr_der: &[u8]) -> Result<shoal_model::KeyDigest, CaError> {
    let request = CertificateSigningRequestParams::from_der(&CertificateSigningRequestDer::from(csr_der))?;
    Ok(sha256(rcgen::PublicKeyData::der_bytes(&request.public_key)))
}

/// Returns a certificate's subject name, preserving its string encodings.
fn name_of(cert_der: &[u8]) -> Result<DistinguishedName, CaError> {
    let malformed = || CaError::Generate(rcgen::Error::CouldNotParseCertificate);
    let (_, cert) = x509_parser::parse_x509_certificate(cert_der).map_err(|_| malformed())?;
    let mut name = DistinguishedName::new();
    for attribute in cert.subject().iter_attributes() {
        let oid: Vec<u64> = attribute.attr_type().iter().ok_or_else(malformed)?.collect();
        let value = attribute.attr_value();
        let text = std::str::from_utf8(value.data).map_err(|_| malformed())?;
        let value = match value.header.tag() {
            Tag::Utf8String => DnValue::Utf8String(text.to_owned()),
            Tag::PrintableString => DnValue::PrintableString(text.try_into()?),
            Tag::Ia5String => DnValue::Ia5String(text.try_into()?),
            _ => return Err(malformed()),
        };
        name.push(DnType::from_oid(&oid), value);
    }
    Ok(name)
}

/// A join token: `SWMTKN-1-<digest of the root certificate>-<secret>`.
#[derive(Clone, PartialEq, Eq)]
pub struct JoinToken {
    digest: [u8; 32],
    secret: [u8; SECRET_BYTES],
}

impl fmt::Debug for JoinToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("JoinToken(…)")
    }
}

/// Error for a malformed join token. The error omits the input, because the input may be a real
/// token with a typo and would then reveal the secret.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "expected SWMTKN-1-DIGEST-SECRET, where DIGEST has 50 and SECRET has 25 characters (0-9, a-z): \
     copy the whole token from `shoal cluster join-token`"
)]
pub struct ParseTokenError;

impl JoinToken {
    /// Generates a token with a new secret from the system's random number generator.
    ///
    /// # Errors
    /// Fails if the random number generator is unavailable.
    pub fn generate(ca_cert_der: &[u8]) -> Result<Self, CaError> {
        let mut secret = [0; SECRET_BYTES];
        let rng = ring::rand::SystemRandom::new();
        ring::rand::SecureRandom::fill(&rng, &mut secret).map_err(|_| CaError::Key)?;
        Ok(Self { digest: sha256(ca_cert_der), secret })
    }

    #[must_use]
    pub const fn ca_digest(&self) -> [u8; 32] {
        self.digest
    }
}

impl fmt::Display for JoinToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let digest = to_base36(&self.digest, DIGEST_CHARS);
        write!(f, "{TOKEN_PREFIX}{digest}-{}", to_base36(&self.secret, SECRET_CHARS))
    }
}

impl FromStr for JoinToken {
    type Err = ParseTokenError;

    fn from_str(text: &str) -> Result<Self, ParseTokenError> {
        let rest = text.strip_prefix(TOKEN_PREFIX).ok_or(ParseTokenError)?;
        let (digest, secret) = rest.split_once('-').ok_or(ParseTokenError)?;
        if digest.len() != DIGEST_CHARS || secret.len() != SECRET_CHARS {
            return Err(ParseTokenError);
        }
        Ok(Self {
            digest: from_base36(digest).ok_or(ParseTokenError)?,
            secret: from_base36(secret).ok_or(ParseTokenError)?,
        })
    }
}

/// Compares two tokens without leaking through timing where they differ.
#[must_use]
pub fn tokens_equal(a: &str, b: &str) -> bool {
    // Comparing digests also hides the length. Empty tokens never match, so that a missing token
    // cannot grant access.
    let (a_sum, b_sum) = (sha256(a.as_bytes()), sha256(b.as_bytes()));
    let differ = a_sum.iter().zip(b_sum.iter()).fold(0u8, |acc, (x, y)| acc | (x ^ y));
    differ == 0 && !a.is_empty()
}

fn to_base36(bytes: &[u8], chars: usize) -> String {
    let mut number = bytes.to_vec();
    let mut out = vec![b'0'; chars];
    for digit in out.iter_mut().rev() {
        let mut rest = 0u32;
        for byte in &mut number {
            let value = rest * 256 + u32::from(*byte);
            *byte = u8::try_from(value / 36).unwrap_or(u8::MAX);
            rest = value % 36;
        }
        *digit = b"0123456789abcdefghijklmnopqrstuvwxyz"[rest as usize];
    }
    String::from_utf8(out).unwrap_or_default()
}

fn from_base36<const N: usize>(text: &str) -> Option<[u8; N]> {
    let mut number = [0u8; N];
    for c in text.bytes() {
        let mut carry = match c {
            b'0'..=b'9' => u32::from(c - b'0'),
            b'a'..=b'z' => u32::from(c - b'a') + 10,
            _ => return None,
        };
        for byte in number.iter_mut().rev() {
            let value = u32::from(*byte) * 36 + carry;
            *byte = (value & 0xff) as u8;
            carry = value >> 8;
        }
        if carry != 0 {
            return None;
        }
    }
    Some(number)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn join_token_round_trips(digest: [u8; 32], secret: [u8; 16]) {
            let token = JoinToken { digest, secret };
            let text = token.to_string();
            prop_assert_eq!(text.len(), "SWMTKN-1-".len() + 50 + 1 + 25);
            prop_assert_eq!(text.parse::<JoinToken>(), Ok(token));
        }

        #[test]
        fn join_token_parsing_never_panics(text: String) {
            let _ = text.parse::<JoinToken>();
            let _ = format!("SWMTKN-1-{text}").parse::<JoinToken>();
        }

        #[test]
        fn tokens_match_only_if_equal_and_non_empty(a in "[a-z]{0,4}", b in "[a-z]{0,4}") {
            prop_assert_eq!(tokens_equal(&a, &b), a == b && !a.is_empty());
        }
    }

    #[test]
    fn token_parse_error_does_not_leak_input() {
        let error = "SWMTKN-1-supersecret".parse::<JoinToken>().unwrap_err().to_string();
        assert!(!error.contains("supersecret"), "{error}");
    }

    #[test]
    fn cross_signed_root_keeps_its_subject() {
        let now = Timestamp(1_800_000_000_000);
        let root = |cluster| {
            CertificateAuthority::create(ClusterId::from_u128(cluster), now, now.plus(ROOT_VALIDITY))
        };
        let (one, other) = (root(1).unwrap(), root(2).unwrap());
        let subject =
            |der: &[u8]| x509_parser::parse_x509_certificate(der).unwrap().1.subject().as_raw().to_vec();
        let certified = one.cross_sign(&other, now, now.plus(ROOT_VALIDITY)).unwrap();
        assert_eq!(subject(&certified), subject(&other.cert_der));
        assert_ne!(
            subject(&one.cert_der),
            subject(&root(1).unwrap().cert_der),
            "two roots of one cluster should have different subjects"
        );
    }

    #[test]
    fn generated_tokens_are_unique_and_redacted() {
        let (a, b) = (JoinToken::generate(b"x").unwrap(), JoinToken::generate(b"x").unwrap());
        assert_ne!(a, b);
        assert!(!format!("{a:?}").contains(&a.to_string()[60..]));
    }
}
