//! Node identity: certificates, private keys and their storage format.

use std::fmt;

use rcgen::{CertificateParams, DistinguishedName, KeyPair, PKCS_ED25519};
use ring::digest::{SHA256, digest};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer};
use shoal_model::{ClusterId, KeyDigest, NodeId, NodeTrust, Role, Timestamp};

use crate::pki::ca::CLOCK_SKEW;
use crate::pki::{sha256, tls};

/// The subject of a node's certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Identity {
    /// Stored as the common name.
    pub node_id: NodeId,
    /// Stored as the organizational unit.
    pub role: Role,
    /// Stored as the organization.
    pub cluster_id: ClusterId,
    /// Raft index of the state from which the certificate was issued, stored in the serial number.
    /// A cluster state with a lower index is older than the certificate, so it cannot prove that
    /// the certificate's role is outdated.
    pub as_of: u64,
}

/// Error for an invalid certificate or key.
#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    /// The certificate cannot be parsed, or lacks a node ID, role or cluster ID.
    #[error("invalid certificate: {0}")]
    Certificate(&'static str),
    /// The key cannot be generated or parsed.
    #[error("node key error: {0}")]
    Key(String),
    /// The stored root certificates cannot be parsed.
    #[error("invalid root certificate: expected X.509 in DER format")]
    Root,
}

/// Returns the name of `role` in certificates.
#[must_use]
pub const fn role_name(role: Role) -> &'static str {
    match role {
        Role::Manager => "swarm-manager",
        Role::Worker => "swarm-worker",
    }
}

/// A TLS server name that is valid for every node in a cluster.
pub const ANY_NODE: &str = "swarm-node";

/// Returns the TLS server name of a node. The suffix is needed because an all-digit ID is not a
/// valid host name.
#[must_use]
pub fn node_name(node: NodeId) -> String {
    format!("{node}.node")
}

impl Identity {
    /// Parses a certificate's subject. The caller must already have verified the signature.
    ///
    /// # Errors
    /// Fails if the certificate lacks a node ID, role or cluster ID.
    pub fn of(cert: &CertificateDer<'_>) -> Result<Self, IdentityError> {
        parse(cert).map(|(identity, _, _)| identity)
    }
}

/// First byte of every serial number. It keeps the number positive and prevents leading zeros from
/// being stripped.
const SERIAL_PREFIX: u8 = 1;

/// Builds a serial number from the Raft index `as_of` and a hash of the CSR, making it unique per
/// key.
pub(crate) fn serial(as_of: u64, csr_der: &[u8]) -> Vec<u8> {
    let mut serial = vec![SERIAL_PREFIX];
    serial.extend(as_of.to_be_bytes());
    serial.extend(&digest(&SHA256, csr_der).as_ref()[..8]);
    serial
}

fn index_from_serial(serial: &[u8]) -> Option<u64> {
    match serial {
        [SERIAL_PREFIX, rest @ ..] if rest.len() == 16 => Some(u64::from_be_bytes(*rest.first_chunk()?)),
        _ => None,
    }
}

fn parse(cert: &[u8]) -> Result<(Identity, Timestamp, Timestamp), IdentityError> {
    let bad = IdentityError::Certificate;
    let (_, cert) = x509_parser::parse_x509_certificate(cert).map_err(|_| bad("expected X.509 format"))?;
    let subject = cert.subject();
    let one = |mut values: Box<dyn Iterator<Item = &x509_parser::x509::AttributeTypeAndValue<'_>> + '_>,
               what| {
        let first = values.next().and_then(|v| v.as_str().ok()).ok_or_else(|| bad(what))?;
        if values.next().is_some() { Err(bad(what)) } else { Ok(first.to_owned()) }
    };
    let node = one(Box::new(subject.iter_common_name()), "expected exactly one common name")?;
    let role = one(Box::new(subject.iter_organizational_unit()), "expected exactly one organizational unit")?;
    let cluster = one(Box::new(subject.iter_organization()), "expected exactly one organization")?;
    let identity = Identity {
        node_id: node.parse().map_err(|_| bad("the common name is not a node ID"))?,
        role: match role.as_str() {
            "swarm-manager" => Role::Manager,
            "swarm-worker" => Role::Worker,
            _ => return Err(bad("the organizational unit is not a node role")),
        },
        cluster_id: cluster.parse().map_err(|_| bad("the organization is not a cluster ID"))?,
        as_of: index_from_serial(cert.raw_serial()).ok_or_else(|| bad("unexpected serial number format"))?,
    };
    let millis = |t: i64| Timestamp(u64::try_from(t).unwrap_or(0).saturating_mul(1000));
    let validity = cert.validity();
    Ok((identity, millis(validity.not_before.timestamp()), millis(validity.not_after.timestamp())))
}

/// Returns the expiry time of a node certificate.
pub(crate) fn valid_until(cert: &[u8]) -> Option<Timestamp> {
    parse(cert).ok().map(|(_, _, until)| until)
}

/// Returns the digest of the public key in the first of these DER certificates.
#[must_use]
pub fn key_digest(certificates: &[u8]) -> Option<KeyDigest> {
    let (_, certificate) = x509_parser::parse_x509_certificate(certificates).ok()?;
    Some(sha256(&certificate.public_key().subject_public_key.data))
}

/// A node's private key.
pub struct NodeKey(KeyPair);

impl NodeKey {
    /// Generates an Ed25519 key. Its fixed signature length keeps simulations deterministic.
    ///
    /// # Errors
    /// Fails if the system's random number generator is unavailable.
    pub fn generate() -> Result<Self, IdentityError> {
        KeyPair::generate_for(&PKCS_ED25519).map(Self).map_err(|e| IdentityError::Key(e.to_string()))
    }

    /// Parses a key in the format of [`Self::to_der`].
    ///
    /// # Errors
    /// Fails if the bytes are not an Ed25519 key.
    pub fn from_der(der: &[u8]) -> Result<Self, IdentityError> {
        let der = PrivateKeyDer::from(PrivatePkcs8KeyDer::from(der));
        let key = KeyPair::from_der_and_sign_algo(&der, &PKCS_ED25519);
        key.map(Self).map_err(|error| IdentityError::Key(error.to_string()))
    }

    /// Returns the private key in DER-encoded PKCS #8.
    #[must_use]
    pub fn to_der(&self) -> Vec<u8> {
        self.0.serialize_der()
    }

    /// Returns a DER-encoded certificate signing request. It contains only the public key, since
    /// the CA sets all other fields.
    ///
    /// # Errors
    /// Fails if signing fails.
    pub fn csr(&self) -> Result<Vec<u8>, IdentityError> {
        let key_error = |e: rcgen::Error| IdentityError::Key(e.to_string());
        let mut params = CertificateParams::new(Vec::new()).map_err(key_error)?;
        params.distinguished_name = DistinguishedName::new();
        Ok(params.serialize_request(&self.0).map_err(key_error)?.der().to_vec())
    }
}

/// A node's certificate and private key, and the root certificates that it trusts.
pub struct Credentials {
    identity: Identity,
    key_der: Vec<u8>,
    /// The node certificate, optionally followed by a cross-signed copy of the root that issued it.
    /// The copy lets peers verify the node certificate if they do not trust that root yet.
    certs_der: Vec<u8>,
    certs: Vec<CertificateDer<'static>>,
    /// The concatenated root certificates.
    ca_der: Vec<u8>,
    roots: Vec<CertificateDer<'static>>,
    not_before: Timestamp,
    not_after: Timestamp,
    renew_at: Timestamp,
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Credentials({:?}, until {:?})", self.identity, self.not_after)
    }
}

/// File that holds the private key followed by the certificate. They share one file so that a crash
/// cannot leave a key stored without its matching certificate.
pub const KEY_FILE: &str = "node.key";
/// File that holds only the certificate, for users to inspect.
pub const CERT_FILE: &str = "node.crt";
/// File that holds the root certificate, or two concatenated roots during a CA rotation.
pub const CA_FILE: &str = "ca.crt";

/// Maximum number of concatenated certificates.
const CERTIFICATES_MAX: usize = 4;

/// Returns the end of a DER certificate's validity, or `None` if it cannot be parsed.
#[must_use]
pub fn expiry(der: &[u8]) -> Option<Timestamp> {
    let (_, certificate) = x509_parser::parse_x509_certificate(der).ok()?;
    let seconds = u64::try_from(certificate.validity().not_after.timestamp()).unwrap_or(0);
    Some(Timestamp(seconds.saturating_mul(1000)))
}

/// Splits concatenated DER certificates.
pub(crate) fn split(mut der: &[u8]) -> Result<Vec<CertificateDer<'static>>, IdentityError> {
    let mut all = Vec::new();
    while !der.is_empty() {
        let (rest, _) = x509_parser::parse_x509_certificate(der)
            .ok()
            .filter(|_| all.len() < CERTIFICATES_MAX)
            .ok_or(IdentityError::Certificate("expected X.509 format"))?;
        all.push(CertificateDer::from(der[..der.len() - rest.len()].to_vec()));
        der = rest;
    }
    Ok(all)
}

impl Credentials {
    /// Combines a key with its certificate and the trusted roots. `certs_der` may also contain a
    /// cross-signed root, and `ca_der` a second root.
    ///
    /// # Errors
    /// Fails if the certificate lacks a node ID, role or cluster ID, or does not match the key.
    pub fn new(key: NodeKey, certs_der: Vec<u8>, ca_der: Vec<u8>) -> Result<Self, IdentityError> {
        Self::from_parts(key.to_der(), certs_der, ca_der)
    }

    /// Returns a copy of the private key, to request another certificate for it.
    ///
    /// # Errors
    /// If the key cannot be parsed.
    pub fn node_key(&self) -> Result<NodeKey, IdentityError> {
        NodeKey::from_der(&self.key_der)
    }

    /// Returns a copy of these credentials that trusts the roots in `ca_der` instead.
    ///
    /// # Errors
    /// Fails if `ca_der` cannot be parsed.
    pub fn trusting(&self, ca_der: Vec<u8>) -> Result<Self, IdentityError> {
        Self::from_parts(self.key_der.clone(), self.certs_der.clone(), ca_der)
    }

    fn from_parts(key_der: Vec<u8>, certs_der: Vec<u8>, ca_der: Vec<u8>) -> Result<Self, IdentityError> {
        let (certs, roots) = (split(&certs_der)?, split(&ca_der)?);
        let cert_der = certs.first().ok_or(IdentityError::Certificate("the certificate chain is empty"))?;
        let (identity, not_before, not_after) = parse(cert_der)?;
        let NodeKey(key) = NodeKey::from_der(&key_der)?;
        let (_, cert) = x509_parser::parse_x509_certificate(cert_der)
            .map_err(|_| IdentityError::Certificate("expected X.509 format"))?;
        if cert.public_key().subject_public_key.data.as_ref() != key.public_key_raw() {
            return Err(IdentityError::Certificate("it does not match the private key"));
        }
        let drawn = digest(&SHA256, cert_der);
        let share = u64::from(u16::from_be_bytes([drawn.as_ref()[0], drawn.as_ref()[1]]));
        let renew_at = renewal(issued_at(not_before, not_after), not_after, share);
        Ok(Self { identity, key_der, certs_der, certs, ca_der, roots, not_before, not_after, renew_at })
    }

    #[must_use]
    pub const fn identity(&self) -> &Identity {
        &self.identity
    }

    #[must_use]
    pub const fn not_after(&self) -> Timestamp {
        self.not_after
    }

    /// Returns the latest expiry among the trusted roots.
    #[must_use]
    pub fn root_expiry(&self) -> Option<Timestamp> {
        self.roots.iter().filter_map(|root| expiry(root)).max()
    }

    /// Returns the time of issue, according to the signing manager's clock.
    #[must_use]
    pub fn issued_at(&self) -> Timestamp {
        issued_at(self.not_before, self.not_after)
    }

    /// Returns the renewal time: 50–80% of the way from issue (not `not_before`) to expiry.
    ///
    /// The fraction is derived from the certificate's hash. It is therefore stable across restarts,
    /// and differs between nodes that joined together.
    #[must_use]
    pub const fn renew_at(&self) -> Timestamp {
        self.renew_at
    }

    /// Returns the DER-encoded node certificate.
    #[must_use]
    pub fn certificate(&self) -> &[u8] {
        self.certs.first().map_or(&[], |cert| cert.as_ref())
    }

    /// Returns the DER chain that peers need: the node certificate, then its cross-signed root if
    /// any.
    #[must_use]
    pub fn certificates(&self) -> &[u8] {
        &self.certs_der
    }

    /// Returns the trusted root certificates as concatenated DER.
    #[must_use]
    pub fn root(&self) -> &[u8] {
        &self.ca_der
    }

    /// Returns the trusted root that directly issued this node's certificate.
    pub(crate) fn issuer(&self) -> Option<&CertificateDer<'static>> {
        self.roots.iter().find(|root| tls::is_issued_by(root, self.certificate(), self.not_after))
    }

    /// Returns the digests of this node's issuer and trusted roots, or `None` if no trusted root
    /// directly issued its certificate.
    #[must_use]
    pub fn trust(&self) -> Option<NodeTrust> {
        let issuer = sha256(self.issuer()?);
        Some(NodeTrust { issuer, roots: self.roots.iter().map(|root| sha256(root)).collect() })
    }

    /// Returns whether a trusted root signed the certificate, directly or through a cross-signed
    /// root. Ignores expiry.
    #[must_use]
    pub fn is_signed_by_root(&self) -> bool {
        self.trust().is_some() || tls::is_trusted(self, &self.certs, self.not_after)
    }

    /// Returns whether these credentials may replace `earlier`.
    ///
    /// They must be for the same node and cluster, and their certificate must verify against the
    /// earlier roots. Any new root must be cross-signed.
    #[must_use]
    pub fn follows(&self, earlier: &Self) -> bool {
        let (was, is) = (earlier.identity, self.identity);
        let certified =
            |root: &CertificateDer<'static>| self.certs[1..].iter().any(|cert| is_same_key(cert, root));
        (was.node_id, was.cluster_id) == (is.node_id, is.cluster_id)
            && !self.roots.is_empty()
            && tls::is_trusted(earlier, &self.certs, self.not_after)
            && self.roots.iter().all(|root| earlier.roots.contains(root) || certified(root))
    }

    /// Returns whether `now` is within the certificate's validity period.
    #[must_use]
    pub fn is_valid_at(&self, now: Timestamp) -> bool {
        self.not_before <= now && now <= self.not_after
    }

    /// Returns the certificate chain to present in a TLS handshake.
    pub(crate) fn shown(&self) -> Vec<CertificateDer<'static>> {
        // Include the roots, because a joining node knows only the root certificate's digest.
        self.certs.iter().chain(&self.roots).cloned().collect()
    }

    /// Returns the trusted root certificates. There are several during a CA rotation.
    #[must_use]
    pub fn roots(&self) -> &[CertificateDer<'static>] {
        &self.roots
    }

    /// Returns a symmetric key for `purpose` that only the holder of the private key can compute.
    #[must_use]
    pub fn derive_key(&self, purpose: &str) -> ring::hmac::Tag {
        ring::hmac::sign(&ring::hmac::Key::new(ring::hmac::HMAC_SHA256, &self.key_der), purpose.as_bytes())
    }

    pub(crate) fn key(&self) -> PrivateKeyDer<'static> {
        PrivatePkcs8KeyDer::from(self.key_der.clone()).into()
    }

    /// Returns the files to store, in write order. The credentials take effect when the last file
    /// is written.
    #[must_use]
    pub fn files(&self) -> [(&'static str, Vec<u8>); 3] {
        let mut both = u32::try_from(self.key_der.len()).unwrap_or(0).to_be_bytes().to_vec();
        both.extend(&self.key_der);
        both.extend(&self.certs_der);
        [(CA_FILE, self.ca_der.clone()), (CERT_FILE, self.certificate().to_vec()), (KEY_FILE, both)]
    }

    /// Parses the contents of [`KEY_FILE`] and [`CA_FILE`].
    ///
    /// # Errors
    /// Fails if either is malformed.
    pub fn from_files(both: &[u8], ca_der: Vec<u8>) -> Result<Self, IdentityError> {
        if !split(&ca_der).is_ok_and(|roots| !roots.is_empty()) {
            return Err(IdentityError::Root);
        }
        let cut = || IdentityError::Key("node.key is truncated".into());
        let (len, rest) = both.split_first_chunk::<4>().ok_or_else(cut)?;
        let (key, cert) = rest.split_at_checked(u32::from_be_bytes(*len) as usize).ok_or_else(cut)?;
        Self::from_parts(key.to_vec(), cert.to_vec(), ca_der)
    }
}

/// Returns whether two certificates have the same subject and public key.
fn is_same_key(one: &[u8], other: &[u8]) -> bool {
    let parse = |der| x509_parser::parse_x509_certificate(der).ok().map(|(_, cert)| cert);
    parse(one).zip(parse(other)).is_some_and(|(one, other)| {
        one.subject().as_raw() == other.subject().as_raw() && one.public_key().raw == other.public_key().raw
    })
}

/// Returns the time of issue by undoing the backdating. Returns `not_before` for a certificate that
/// is too short-lived to have been backdated.
fn issued_at(not_before: Timestamp, not_after: Timestamp) -> Timestamp {
    let made = not_before.plus(CLOCK_SKEW);
    if made < not_after { made } else { not_before }
}

/// Returns the time that is `share`/65536 of the way from 50% to 80% of the lifetime.
fn renewal(from: Timestamp, until: Timestamp, share: u64) -> Timestamp {
    let life = until.0.saturating_sub(from.0);
    let least = life / 2;
    let most = life / 10 * 8;
    Timestamp(from.0 + least + (most - least) / 65_536 * share)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use proptest::prelude::*;

    use super::*;
    use crate::pki::ca::CertificateAuthority;

    fn credentials() -> Credentials {
        let (now, later) = (Timestamp(1_800_000_000_000), Timestamp(1_900_000_000_000));
        let cluster_id = ClusterId::from_u128(5);
        let ca = CertificateAuthority::create(cluster_id, now, later).unwrap();
        let key = NodeKey::generate().unwrap();
        let identity = Identity { node_id: NodeId::from_u128(7), role: Role::Worker, cluster_id, as_of: 9 };
        let cert = ca.sign(&key.csr().unwrap(), &identity, now, later).unwrap();
        Credentials::new(key, cert, ca.to_root_ca().cert_der).unwrap()
    }

    #[test]
    fn credentials_round_trip_and_truncation_is_rejected() {
        let kept = credentials();
        let [(_, ca), _, (_, both)] = kept.files();
        let read = Credentials::from_files(&both, ca.clone()).unwrap();
        assert_eq!(read.identity(), kept.identity());
        assert_eq!(read.not_after(), kept.not_after());
        for len in [0, 3, 10] {
            assert!(matches!(Credentials::from_files(&both[..len], ca.clone()), Err(IdentityError::Key(_))));
        }
        assert!(Credentials::from_files(&both[..both.len() - 1], ca).is_err());
    }

    #[test]
    fn short_lived_certificate_is_not_renewed_immediately() {
        let (now, hour) = (Timestamp(1_800_000_000_000), Duration::from_secs(3600));
        let cluster_id = ClusterId::from_u128(5);
        let ca = CertificateAuthority::create(cluster_id, now, now.plus(hour * 24)).unwrap();
        let identity = Identity { node_id: NodeId::from_u128(7), role: Role::Worker, cluster_id, as_of: 9 };
        for _ in 0..20 {
            let key = NodeKey::generate().unwrap();
            let cert = ca.sign(&key.csr().unwrap(), &identity, now, now.plus(hour)).unwrap();
            let due = Credentials::new(key, cert, ca.to_root_ca().cert_der).unwrap().renew_at();
            assert!(due >= now.plus(hour / 2) && due <= now.plus(hour / 10 * 8), "{due:?}");
        }
    }

    #[test]
    fn certificate_carries_identity_assigned_by_ca() {
        let identity = *credentials().identity();
        assert_eq!(
            (identity.node_id, identity.role, identity.as_of),
            (NodeId::from_u128(7), Role::Worker, 9)
        );
    }

    #[test]
    fn certificate_for_other_key_is_rejected() {
        let mine = credentials();
        let other = NodeKey::generate().unwrap();
        assert!(Credentials::new(other, mine.certs_der.clone(), mine.ca_der.clone()).is_err());
    }

    #[test]
    fn debug_output_omits_private_key() {
        let shown = format!("{:?}", credentials());
        assert!(shown.len() < 400 && !shown.contains("key"), "{shown}");
    }

    proptest! {
        #[test]
        fn renewal_is_between_50_and_80_percent_of_lifetime(from in 0u64..1 << 42, life in 1u64..1 << 42, share in 0u64..65_536) {
            let at = renewal(Timestamp(from), Timestamp(from + life), share).0;
            prop_assert!(at >= from + life / 2 && at <= from + life / 10 * 8 + 1 + life / 2 % 10, "{at}");
        }

        #[test]
        fn arbitrary_certificates_never_panic(bytes: Vec<u8>) {
            let _ = parse(&bytes);
        }
    }
}
