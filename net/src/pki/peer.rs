//! Authentication between clusters: peering tokens, and the certificates of a peer's managers.

use std::fmt;
use std::net::SocketAddr;
use std::str::FromStr;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use ring::rand::{SecureRandom as _, SystemRandom};
use rustls::pki_types::CertificateDer;
use serde::{Deserialize, Serialize};
use shoal_model::version::ShoalVersion;
use shoal_model::{ClusterId, KeyDigest, Role, RootDigest, Secret, Timestamp};
use shoal_state::peering::{MANAGERS_MAX, Profile, SecretDigest};
use shoal_wire::codec;

use crate::pki::identity::{Identity, key_digest};
use crate::pki::{sha256, tls};

const TOKEN_PREFIX: &str = "SHLPEER-1-";
const TOKEN_CHARS_MAX: usize = 2048;
const SECRET_BYTES: usize = 32;

/// A single-use token with which another cluster becomes a peer of its issuer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerToken {
    /// The issuer's datacenter name.
    pub datacenter: String,
    /// The addresses of the issuer's managers.
    pub managers: Vec<SocketAddr>,
    /// The digest of the issuer's root certificate.
    pub root: RootDigest,
    pub secret: Secret,
}

/// Error for a malformed peering token. It omits the input, which may contain a secret.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "invalid peering token: expected the whole output of `shoal peer token`, which starts with {TOKEN_PREFIX}"
)]
pub struct ParsePeerTokenError;

impl PeerToken {
    /// Generates a token of the cluster with this name and profile. Returns `None` if the system's
    /// random number generator is unavailable.
    #[must_use]
    pub fn generate(datacenter: &str, profile: &Profile) -> Option<Self> {
        let mut secret = vec![0; SECRET_BYTES];
        SystemRandom::new().fill(&mut secret).ok()?;
        Some(Self {
            datacenter: datacenter.to_owned(),
            managers: profile.addrs().collect(),
            root: sha256(profile.roots.first()?),
            secret: Secret(secret),
        })
    }

    /// Returns the token's text, which contains the secret.
    #[must_use]
    pub fn reveal(&self) -> String {
        format!(
            "{TOKEN_PREFIX}{}",
            URL_SAFE_NO_PAD.encode(codec::encode(self, ShoalVersion::BASE).unwrap_or_default())
        )
    }
}

impl FromStr for PeerToken {
    type Err = ParsePeerTokenError;

    fn from_str(text: &str) -> Result<Self, ParsePeerTokenError> {
        let parse = || {
            let encoded = text.strip_prefix(TOKEN_PREFIX).filter(|_| text.len() <= TOKEN_CHARS_MAX)?;
            let token: Self =
                codec::decode(&URL_SAFE_NO_PAD.decode(encoded).ok()?, ShoalVersion::BASE).ok()?;
            let is_valid = (1..=MANAGERS_MAX).contains(&token.managers.len())
                && token.secret.0.len() == SECRET_BYTES
                && shoal_model::is_datacenter_name(&token.datacenter);
            is_valid.then_some(token)
        };
        parse().ok_or(ParsePeerTokenError)
    }
}

/// Returns the digest under which the issuer of a token stores its secret.
#[must_use]
pub fn secret_digest(secret: &Secret) -> SecretDigest {
    sha256(&secret.0)
}

/// A certificate whose key the other end of a connection has. Its subject is only a claim until
/// [`Self::is_manager_of`] confirms it. The type deliberately does not expose an [`Identity`], which
/// would give the holder a role in this cluster.
#[derive(Clone)]
pub struct PeerCertificate {
    chain: Vec<CertificateDer<'static>>,
    identity: Identity,
    key: KeyDigest,
}

impl fmt::Debug for PeerCertificate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "PeerCertificate({} of {})", self.identity.node_id, self.identity.cluster_id)
    }
}

impl PeerCertificate {
    pub(crate) fn new(chain: Vec<CertificateDer<'static>>) -> Option<Self> {
        let first = chain.first()?;
        Some(Self { identity: Identity::of(first).ok()?, key: key_digest(first)?, chain })
    }

    /// Returns the cluster that the certificate claims to belong to.
    #[must_use]
    pub const fn claimed_cluster(&self) -> ClusterId {
        self.identity.cluster_id
    }

    /// Returns whether the holder is a manager of the cluster that `profile` describes.
    #[must_use]
    pub fn is_manager_of(&self, profile: &Profile, now: Timestamp) -> bool {
        self.identity.cluster_id == profile.cluster_id
            && self.identity.role == Role::Manager
            && profile.lists(self.identity.node_id, &self.key)
            && tls::is_trusted_by_peer(&profile.roots, &self.chain, now)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use proptest::prelude::*;
    use shoal_model::{NodeId, NodeKeys};
    use shoal_state::peering::ProfileManager;

    use super::*;
    use crate::pki::ca::CertificateAuthority;
    use crate::pki::identity::{NodeKey, split};
    use crate::released::released;

    const NOW: Timestamp = Timestamp(1_800_000_000_000);
    const DAY: Duration = Duration::from_secs(24 * 3600);
    const CLUSTER: ClusterId = ClusterId::from_u128(5);

    fn authority() -> CertificateAuthority {
        CertificateAuthority::create(CLUSTER, NOW, NOW.plus(DAY * 365)).unwrap()
    }

    fn issue(ca: &CertificateAuthority, node: u128, role: Role, cluster_id: ClusterId) -> PeerCertificate {
        let identity = Identity { node_id: NodeId::from_u128(node), role, cluster_id, as_of: 1 };
        let csr = NodeKey::generate().unwrap().csr().unwrap();
        PeerCertificate::new(split(&ca.sign(&csr, &identity, NOW, NOW.plus(DAY)).unwrap()).unwrap()).unwrap()
    }

    fn profile(ca: &CertificateAuthority) -> Profile {
        let addr = SocketAddr::from(([192, 0, 2, 1], 2377));
        let managers = vec![ProfileManager { id: NodeId::from_u128(1), addr, keys: None }];
        Profile { cluster_id: CLUSTER, version: 1, roots: vec![ca.to_root_ca().cert_der], managers }
    }

    #[test]
    fn only_listed_managers_with_certificates_from_the_peer_are_accepted() {
        let ca = authority();
        let (profile, manager) = (profile(&ca), issue(&ca, 1, Role::Manager, CLUSTER));
        assert!(manager.is_manager_of(&profile, NOW));
        assert!(!manager.is_manager_of(&profile, NOW.plus(DAY * 2)), "the certificate has expired");
        for (case, certificate) in [
            ("worker", issue(&ca, 1, Role::Worker, CLUSTER)),
            ("unlisted node", issue(&ca, 2, Role::Manager, CLUSTER)),
            ("other cluster", issue(&ca, 1, Role::Manager, ClusterId::from_u128(6))),
            ("other CA", issue(&authority(), 1, Role::Manager, CLUSTER)),
        ] {
            assert!(!certificate.is_manager_of(&profile, NOW), "{case}");
        }
    }

    #[test]
    fn former_manager_with_the_ca_key_cannot_impersonate_a_manager_whose_key_is_listed() {
        let ca = authority();
        let (mut profile, manager) = (profile(&ca), issue(&ca, 1, Role::Manager, CLUSTER));
        profile.managers[0].keys = Some(NodeKeys::new(manager.key));
        assert!(manager.is_manager_of(&profile, NOW));
        assert!(!issue(&ca, 1, Role::Manager, CLUSTER).is_manager_of(&profile, NOW));
    }

    #[test]
    fn token_round_trips_and_truncation_is_rejected() {
        let token = PeerToken::generate("east", &profile(&authority())).unwrap();
        let text = token.reveal();
        assert_eq!(text.parse(), Ok(token));
        assert!((0..text.len()).all(|end| text[..end].parse::<PeerToken>().is_err()));
    }

    #[test]
    fn released_token_is_parsed() {
        let token = PeerToken {
            datacenter: "east".into(),
            managers: vec![SocketAddr::from(([192, 0, 2, 1], 2377))],
            root: [1; 32],
            secret: Secret(vec![2; 32]),
        };
        for text in released("records/peer-token", token.reveal().as_bytes()) {
            assert_eq!(String::from_utf8(text).unwrap().parse::<PeerToken>().unwrap(), token);
        }
    }

    proptest! {
        #[test]
        fn arbitrary_tokens_never_panic(bytes: Vec<u8>) {
            let _ = format!("{TOKEN_PREFIX}{}", URL_SAFE_NO_PAD.encode(bytes)).parse::<PeerToken>();
        }
    }
}
