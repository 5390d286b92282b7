//! Prepares the new root CA for a rotation, either by generating it or by validating one supplied
//! by the user.

use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use shoal_model::{ClusterId, JoinTokens, NextRoot, NodeId, Role, RootCa, RootDigest, Secret, Timestamp};
use shoal_state::store::RootChange;

use crate::pki::ca::{CaError, CertificateAuthority, JoinToken, ROOT_VALIDITY};
use crate::pki::identity::{Credentials, Identity, NodeKey};
use crate::pki::{sha256, tls};

/// Maximum size of a user-supplied certificate or key.
const PEM_BYTES_MAX: usize = 64 << 10;
/// Maximum size of a node certificate plus the cross-signed root, since gossip must carry both.
const CERTIFICATES_BYTES_MAX: usize = 2_800;
/// Minimum remaining validity of a new root. A root that expires earlier would soon need another
/// rotation.
const VALIDITY_MIN_SECONDS: i64 = 365 * 24 * 3600;

/// A user-supplied root certificate and key in PEM format.
#[derive(Clone, Copy)]
pub struct SuppliedRoot<'a> {
    pub cert: &'a str,
    pub key: &'a str,
}

/// Failure to prepare the next root. Never contains key material.
#[derive(Debug, thiserror::Error)]
pub enum NextRootError {
    /// The supplied certificate is invalid.
    #[error("{0}")]
    Certificate(String),
    /// The supplied key is invalid.
    #[error("{0}")]
    Key(String),
    #[error("failed to create the new root CA: {0}")]
    Make(#[from] CaError),
}

fn certificate(why: impl Into<String>) -> NextRootError {
    NextRootError::Certificate(why.into())
}

/// Prepares a rotation from the `present` root to `given`, or to a newly generated root. Passing
/// the present root as `given` cancels a rotation in progress.
///
/// # Errors
/// Returns an error if `given` is not a CA that nodes can use, or if generating the root fails.
pub fn next_root(
    present: &RootCa,
    cluster: ClusterId,
    given: Option<SuppliedRoot<'_>>,
    now: Timestamp,
    forced: u64,
) -> Result<RootChange, NextRootError> {
    let current_digest = sha256(&present.cert_der);
    let until = now.plus(ROOT_VALIDITY);
    let next = match given {
        None => CertificateAuthority::create(cluster, now, until)?,
        Some(given) => {
            let root = read(given, now)?;
            if root.cert_der == present.cert_der {
                return Ok(RootChange { present: current_digest, next: None, forced });
            }
            if public_key(&root.cert_der) == public_key(&present.cert_der) {
                let why = "the certificate uses the same key as the current root CA: generate a new key";
                return Err(certificate(why));
            }
            CertificateAuthority::load(&root).map_err(|error| certificate(error.to_string()))?
        }
    };
    let cross_signed = CertificateAuthority::load(present)?.cross_sign(&next, now, until);
    let cross_signed = match cross_signed {
        Err(error) if given.is_some() => {
            return Err(certificate(format!(
                "the certificate's subject cannot be used in other certificates: {error}"
            )));
        }
        cross_signed => cross_signed?,
    };
    let ca = next.to_root_ca();
    if !is_usable(present, &next, &cross_signed, cluster, now)? {
        let why = "nodes would reject certificates issued by this CA because of its subject, constraints \
             or size: use a CA with a single plain name, no name constraints, and an Ed25519 or \
             ECDSA key";
        return Err(certificate(why));
    }
    let digest: RootDigest = sha256(&ca.cert_der);
    let token = || JoinToken::generate(&ca.cert_der).map(|token| token.to_string());
    let tokens = JoinTokens { worker: token()?, manager: token()? };
    let next = Some(NextRoot { digest, cross_signed, tokens, ca });
    Ok(RootChange { present: current_digest, next, forced })
}

fn public_key(cert_der: &[u8]) -> Option<Vec<u8>> {
    let (_, cert) = x509_parser::parse_x509_certificate(cert_der).ok()?;
    Some(cert.public_key().subject_public_key.data.to_vec())
}

/// Parses a user-supplied certificate and key and checks that they form a valid CA.
fn read(given: SuppliedRoot<'_>, now: Timestamp) -> Result<RootCa, NextRootError> {
    let key = |why: &str| NextRootError::Key(why.to_owned());
    if given.cert.len() > PEM_BYTES_MAX {
        return Err(certificate("larger than 64 KiB: expected a single certificate"));
    }
    if given.key.len() > PEM_BYTES_MAX {
        return Err(key("larger than 64 KiB: expected a single key"));
    }
    let certs: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(given.cert.as_bytes()).collect();
    let certs = certs.map_err(|_| certificate("expected a certificate in PEM format"))?;
    let [cert_der] = &certs[..] else {
        let count = certs.len();
        return Err(certificate(format!(
            "{count} certificates found in the PEM data: expected only the CA certificate"
        )));
    };
    check(cert_der, now)?;
    let key_der = match PrivateKeyDer::from_pem_slice(given.key.as_bytes()) {
        Ok(PrivateKeyDer::Pkcs8(key_der)) => key_der.secret_pkcs8_der().to_vec(),
        Ok(_) => {
            return Err(key("expected a PKCS #8 key (PRIVATE KEY): convert it with `openssl pkcs8 -topk8 \
                 -nocrypt -in FILE`"));
        }
        Err(_) => {
            return Err(key(
                "no key found in the PEM data, or the key is encrypted: remove the passphrase with \
                 `openssl pkcs8 -topk8 -nocrypt -in FILE`",
            ));
        }
    };
    let read = rcgen::KeyPair::try_from(&key_der[..]);
    let read = read.map_err(|_| {
        key("unsupported key type: expected Ed25519, ECDSA (P-256, P-384) or RSA with 2048 to 4096 bits")
    })?;
    if public_key(cert_der).as_deref() != Some(read.public_key_raw()) {
        return Err(key("the key does not match the certificate: provide a matching certificate and key"));
    }
    Ok(RootCa { cert_der: cert_der.to_vec(), key_der: Secret(key_der) })
}

fn check(cert_der: &[u8], now: Timestamp) -> Result<(), NextRootError> {
    let parsed = x509_parser::parse_x509_certificate(cert_der);
    let (_, cert) = parsed.map_err(|_| certificate("not a valid X.509 certificate"))?;
    let may_sign = match cert.key_usage() {
        Ok(Some(usage)) => usage.value.key_cert_sign(),
        Ok(None) => true,
        Err(_) => false,
    };
    if !cert.is_ca() || !may_sign {
        return Err(certificate(
            "not a CA certificate: expected CA:TRUE and a key usage that allows certificate signing",
        ));
    }
    let left =
        cert.validity().not_after.timestamp().saturating_sub(i64::try_from(now.0 / 1000).unwrap_or(i64::MAX));
    if left < VALIDITY_MIN_SECONDS {
        return Err(certificate("the certificate expires within a year: use one that is valid for longer"));
    }
    Ok(())
}

/// Checks that a certificate signed by `next` verifies against both roots and is small enough for
/// gossip.
fn is_usable(
    present: &RootCa,
    next: &CertificateAuthority,
    cross_signed: &[u8],
    cluster_id: ClusterId,
    now: Timestamp,
) -> Result<bool, CaError> {
    let key = || NodeKey::generate().map_err(|_| CaError::Key);
    let identity = Identity { node_id: NodeId::from_u128(0), role: Role::Manager, cluster_id, as_of: 0 };
    let probe = key()?;
    let csr = probe.csr().map_err(|_| CaError::Key)?;
    let mut certs = next.sign(&csr, &identity, now, now.plus(ROOT_VALIDITY / 2))?;
    certs.extend(cross_signed);
    let is_short = certs.len() <= CERTIFICATES_BYTES_MAX;
    let Ok(probe) = Credentials::new(probe, certs, next.to_root_ca().cert_der) else { return Ok(false) };
    let trusts = |root: &[u8]| {
        let reader = probe.trusting(root.to_vec());
        reader.is_ok_and(|reader| tls::is_trusted(&reader, &probe.shown(), now))
    };
    Ok(is_short && trusts(&present.cert_der) && trusts(probe.root()) && probe.trust().is_some())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use rcgen::{
        BasicConstraints, CertificateParams, DnType, IsCa, KeyPair, PKCS_ECDSA_P256_SHA256,
        PKCS_ECDSA_P384_SHA384, PKCS_ED25519,
    };

    use super::*;
    use crate::pki::identity::split;

    const NOW: Timestamp = Timestamp(1_800_000_000_000);
    const CLUSTER: ClusterId = ClusterId::from_u128(5);
    const DAY: Duration = Duration::from_secs(24 * 3600);

    fn present() -> RootCa {
        CertificateAuthority::create(CLUSTER, NOW, NOW.plus(ROOT_VALIDITY)).unwrap().to_root_ca()
    }

    /// Issues node credentials as managers do before a rotation (`next` is `None`) or during one.
    fn node(number: u128, present: &RootCa, next: Option<&NextRoot>) -> Credentials {
        let ca = CertificateAuthority::load(next.map_or(present, |next| &next.ca)).unwrap();
        let identity = Identity {
            node_id: NodeId::from_u128(number),
            role: Role::Worker,
            cluster_id: CLUSTER,
            as_of: 1,
        };
        let key = NodeKey::generate().unwrap();
        let mut certs = ca.sign(&key.csr().unwrap(), &identity, NOW, NOW.plus(DAY)).unwrap();
        let mut roots = present.cert_der.clone();
        if let Some(next) = next {
            certs.extend(&next.cross_signed);
            roots.extend(&next.ca.cert_der);
        }
        Credentials::new(key, certs, roots).unwrap()
    }

    fn trusts(one: &Credentials, other: &Credentials) -> bool {
        tls::is_trusted(one, &other.shown(), NOW)
    }

    #[test]
    fn both_roots_are_trusted_only_during_rotation() {
        let first = present();
        let change = next_root(&first, CLUSTER, None, NOW, 1).unwrap();
        let next = change.next.as_ref().unwrap();
        assert_eq!(change.present, sha256(&first.cert_der));
        let (before, moved) = (node(1, &first, None), node(2, &first, Some(next)));
        assert!(trusts(&before, &moved) && trusts(&moved, &before));
        assert_eq!(moved.trust().unwrap().issuer, next.digest);
        // A second rotation supersedes the first.
        let second = next_root(&first, CLUSTER, None, NOW, 2).unwrap().next.unwrap();
        let elsewhere = node(3, &first, Some(&second));
        assert!(trusts(&elsewhere, &moved) && trusts(&moved, &elsewhere));
        let after = node(4, &next.ca, None);
        assert!(trusts(&moved, &after) && trusts(&after, &moved) && !trusts(&after, &before));
        assert!(
            !trusts(&after, &node(1, &first, Some(&second))),
            "certificates signed with the old key should no longer be trusted"
        );
        assert_eq!(split(after.root()).unwrap().len(), 1);
    }

    #[test]
    fn node_accepts_only_root_cross_signed_by_trusted_root() {
        let first = present();
        let next = next_root(&first, CLUSTER, None, NOW, 1).unwrap().next.unwrap();
        let (before, moved, after) =
            (node(1, &first, None), node(1, &first, Some(&next)), node(1, &next.ca, None));
        assert!(moved.follows(&before) && after.follows(&moved) && node(1, &first, None).follows(&moved));
        assert!(
            !after.follows(&before),
            "the next root should be rejected without its cross-signed certificate"
        );
        assert!(
            !node(2, &first, Some(&next)).follows(&before),
            "another node's certificate should be rejected"
        );
        let foreign = present();
        let smuggled = moved.trusting([&first.cert_der[..], &foreign.cert_der].concat()).unwrap();
        assert!(!smuggled.follows(&before), "a root that is not cross-signed should be rejected");
    }

    /// Returns a self-signed CA certificate in PEM format, as a user would supply it.
    fn given(key: &KeyPair, change: impl FnOnce(&mut CertificateParams)) -> String {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::OrganizationName, "Ours");
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        change(&mut params);
        params.self_signed(key).unwrap().pem()
    }

    #[test]
    fn valid_user_ca_is_accepted_and_invalid_one_is_rejected_with_a_reason() {
        let first = present();
        let next =
            |cert: &str, key: &str| next_root(&first, CLUSTER, Some(SuppliedRoot { cert, key }), NOW, 0);
        for kind in [&PKCS_ED25519, &PKCS_ECDSA_P256_SHA256, &PKCS_ECDSA_P384_SHA384] {
            let key = KeyPair::generate_for(kind).unwrap();
            let change = next(&given(&key, |_| ()), &key.serialize_pem()).unwrap();
            let moved = node(2, &first, change.next.as_ref());
            assert!(trusts(&node(1, &first, None), &moved));
            let later = next_root(&change.next.unwrap().ca, CLUSTER, None, NOW, 0).unwrap();
            assert!(later.next.is_some(), "it should be possible to rotate the new root too");
        }
        let (key, other) = (KeyPair::generate().unwrap(), KeyPair::generate().unwrap());
        let good = given(&key, |_| ());
        let ends = |params: &mut CertificateParams| params.not_after = rcgen::date_time_ymd(2027, 6, 1);
        let in_certificate = [
            (String::new(), "0 certificates"),
            ([&good[..], &good].concat(), "2 certificates"),
            (given(&key, |params| params.is_ca = IsCa::ExplicitNoCa), "not a CA certificate"),
            (given(&key, ends), "within a year"),
        ];
        for (cert, why) in in_certificate {
            let error = next(&cert, &key.serialize_pem()).unwrap_err();
            assert!(matches!(&error, NextRootError::Certificate(text) if text.contains(why)), "{error}");
        }
        let sec1 = key.serialize_pem().replace("PRIVATE KEY", "EC PRIVATE KEY");
        for (key, why) in [
            (String::new(), "no key"),
            (other.serialize_pem(), "does not match the certificate"),
            (sec1, "PKCS #8"),
        ] {
            let error = next(&good, &key).unwrap_err();
            assert!(matches!(&error, NextRootError::Key(text) if text.contains(why)), "{error}");
        }
    }

    #[test]
    fn rotating_to_current_root_cancels_rotation_and_new_root_needs_new_key() {
        let key = KeyPair::generate().unwrap();
        let (cert, again) =
            (given(&key, |_| ()), given(&key, |params| params.serial_number = Some(7u64.into())));
        let pem = key.serialize_pem();
        let first = read(SuppliedRoot { cert: &cert, key: &pem }, NOW).unwrap();
        let back = next_root(&first, CLUSTER, Some(SuppliedRoot { cert: &cert, key: &pem }), NOW, 0).unwrap();
        assert_eq!(back.next, None);
        let error =
            next_root(&first, CLUSTER, Some(SuppliedRoot { cert: &again, key: &pem }), NOW, 0).unwrap_err();
        assert!(error.to_string().contains("generate a new key"), "{error}");
    }
}
