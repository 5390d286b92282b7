//! A node's gossip entry, which announces its liveness, address and role. The node signs it so that
//! other nodes cannot forge it.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD_NO_PAD as BASE64;
use chitchat::{ChitchatId, Serializable as _};
use shoal_model::version::ShoalVersion;
use shoal_model::{Role, Timestamp};
use shoal_wire::codec;
use shoal_wire::v1::NodeSignature;

use crate::pki::identity::Credentials;
use crate::pki::signature;

/// The only chitchat key that nodes set.
pub(super) const KEY: &str = "entry";
/// Maximum size of an entry's text, most of which is a certificate.
pub(super) const TEXT_BYTES_MAX: usize = 4 << 10;

const CONTEXT: &[u8] = b"shoal: a node's entry in gossip";

/// Returns the bytes to sign: the node's ID, incarnation and address, and the entry's version. The
/// version increases while the node is alive.
fn signed_bytes(id: &ChitchatId, version: u64) -> Vec<u8> {
    [id.serialize_to_vec(), version.to_le_bytes().to_vec()].concat()
}

/// Signs an entry with `credentials` and returns it as `<role> <base64 signature>`.
pub(super) fn write(credentials: &Credentials, id: &ChitchatId, version: u64) -> Option<String> {
    let signed = signature::sign(credentials, CONTEXT, &signed_bytes(id, version))?;
    let signed = BASE64.encode(codec::encode(&signed, ShoalVersion::BASE).ok()?);
    Some(format!("{} {signed}", credentials.identity().role))
}

/// Returns the role that an entry claims.
pub(super) fn role(text: &str) -> Option<Role> {
    match text.split_once(' ')?.0 {
        "manager" => Some(Role::Manager),
        "worker" => Some(Role::Worker),
        _ => None,
    }
}

fn signed(text: &str) -> Option<NodeSignature> {
    codec::decode(&BASE64.decode(text.split_once(' ')?.1).ok()?, ShoalVersion::BASE).ok()
}

/// Returns whether `text` was signed by the node in `id` and states its true role. If the
/// certificate is the same as in the earlier entry `before`, it is not verified again.
pub(super) fn is_genuine(
    own: &Credentials,
    id: &ChitchatId,
    version: u64,
    text: &str,
    before: Option<&str>,
    now: Timestamp,
) -> bool {
    let Some(new) = signed(text) else { return false };
    let before = before.and_then(signed).map(|before| before.certificate);
    let signer = signature::signer(own, CONTEXT, &signed_bytes(id, version), &new, before.as_deref(), now);
    signer.is_some_and(|signer| signer.node_id.to_string() == *id.node_id && role(text) == Some(signer.role))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use shoal_model::{ClusterId, NodeId};

    use super::*;
    use crate::pki::ca::CertificateAuthority;
    use crate::pki::identity::{Identity, NodeKey};
    use crate::released::released;

    const NOW: Timestamp = Timestamp(1_800_000_000_000);
    const DAY: Duration = Duration::from_secs(24 * 3600);

    fn ca() -> CertificateAuthority {
        CertificateAuthority::create(ClusterId::from_u128(5), NOW, NOW.plus(DAY * 365)).unwrap()
    }

    fn credentials(ca: &CertificateAuthority, number: u128, role: Role) -> Credentials {
        let (node_id, cluster_id) = (NodeId::from_u128(number), ClusterId::from_u128(5));
        let key = NodeKey::generate().unwrap();
        let identity = Identity { node_id, role, cluster_id, as_of: 1 };
        let certificate = ca.sign(&key.csr().unwrap(), &identity, NOW, NOW.plus(DAY)).unwrap();
        Credentials::new(key, certificate, ca.to_root_ca().cert_der).unwrap()
    }

    fn id(number: u128, incarnation: u64, port: u16) -> ChitchatId {
        ChitchatId::new(NodeId::from_u128(number).to_string(), incarnation, ([10, 0, 0, 1], port).into())
    }

    #[test]
    fn entry_is_valid_only_if_signed_by_its_node() {
        let ours = ca();
        let reader = credentials(&ours, 1, Role::Worker);
        let two = credentials(&ours, 2, Role::Worker);
        let text = write(&two, &id(2, 7, 9), 4).unwrap();
        assert!(
            text.len() < TEXT_BYTES_MAX / 2,
            "the entry should use less than half the size limit, but has {} bytes",
            text.len()
        );
        assert_eq!(role(&text), Some(Role::Worker));
        let genuine =
            |id: &ChitchatId, version, text: &str| is_genuine(&reader, id, version, text, None, NOW);
        assert!(genuine(&id(2, 7, 9), 4, &text));
        for (id, version) in [(id(3, 7, 9), 4), (id(2, 8, 9), 4), (id(2, 7, 10), 4), (id(2, 7, 9), 5)] {
            assert!(
                !genuine(&id, version, &text),
                "the entry should be invalid for {id:?} at version {version}"
            );
        }
        assert!(
            !genuine(&id(2, 7, 9), 4, &text.replace("worker", "manager")),
            "a role that the certificate does not grant should be rejected"
        );
        let signed_by_other = write(&credentials(&ours, 3, Role::Manager), &id(2, 7, 9), 4).unwrap();
        assert!(
            !genuine(&id(2, 7, 9), 4, &signed_by_other),
            "an entry signed by another node should be rejected"
        );
        let foreign_signed = write(&credentials(&ca(), 2, Role::Worker), &id(2, 7, 9), 4).unwrap();
        assert!(
            !genuine(&id(2, 7, 9), 4, &foreign_signed),
            "a certificate from another CA should be rejected"
        );
        for garbage in ["", "worker", "worker ", "worker AAAA", "worker !", &text[..text.len() / 2]] {
            assert!(!genuine(&id(2, 7, 9), 4, garbage), "{garbage}");
        }
    }

    #[test]
    fn signature_is_verified_even_when_certificate_is_already_known() {
        let ours = ca();
        let (reader, two) = (credentials(&ours, 1, Role::Worker), credentials(&ours, 2, Role::Worker));
        let (first, second) = (write(&two, &id(2, 7, 9), 4).unwrap(), write(&two, &id(2, 7, 9), 5).unwrap());
        let later = NOW.plus(DAY * 2);
        let genuine = |text: &str, before| is_genuine(&reader, &id(2, 7, 9), 5, text, before, later);
        assert!(!genuine(&second, None), "an unknown, expired certificate should be rejected");
        assert!(genuine(&second, Some(&first)));
        assert!(!genuine(&first, Some(&first)), "an entry signed for another version should be rejected");
    }

    #[test]
    fn released_entry_is_genuine() {
        let signer = credentials(&ca(), 2, Role::Worker);
        let [(_, root), _, (_, key)] = signer.files();
        let current =
            codec::encode(&(root, key, KEY, write(&signer, &id(2, 7, 9), 4).unwrap()), ShoalVersion::BASE)
                .unwrap();
        for recorded in released("records/gossip-entry", &current) {
            let (root, key, name, text): (Vec<u8>, Vec<u8>, String, String) =
                codec::decode(&recorded, ShoalVersion::BASE).unwrap();
            let reader = Credentials::from_files(&key, root).unwrap();
            assert_eq!(name, KEY);
            assert!(is_genuine(&reader, &id(2, 7, 9), 4, &text, None, NOW));
        }
    }
}
