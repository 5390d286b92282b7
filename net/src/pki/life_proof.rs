//! Signed liveness proofs. Other nodes relay them to the leader but cannot forge them.

use shoal_model::{NodeId, Timestamp};
use shoal_wire::v1::{LivenessChallenge, NodeSignature};

use crate::pki::identity::Credentials;
use crate::pki::signature;

const CONTEXT: &[u8] = b"shoal: the node lives that was asked";

/// Signs the leader's unpredictable challenge.
#[must_use]
pub fn sign(credentials: &Credentials, challenge: &LivenessChallenge) -> Option<NodeSignature> {
    signature::sign(credentials, CONTEXT, challenge)
}

/// Returns the node that signed the challenge, if `proof` verifies against the roots in `own`.
#[must_use]
pub fn signer(
    own: &Credentials,
    challenge: &LivenessChallenge,
    proof: &NodeSignature,
    now: Timestamp,
) -> Option<NodeId> {
    signature::signer(own, CONTEXT, challenge, proof, None, now).map(|identity| identity.node_id)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use shoal_model::{ClusterId, Role};

    use super::*;
    use crate::pki::ca::CertificateAuthority;
    use crate::pki::identity::{Identity, NodeKey};

    const NOW: Timestamp = Timestamp(1_800_000_000_000);
    const DAY: Duration = Duration::from_secs(24 * 3600);

    fn node(ca: &CertificateAuthority, number: u128) -> Credentials {
        let (node_id, cluster_id) = (NodeId::from_u128(number), ClusterId::from_u128(5));
        let identity = Identity { node_id, role: Role::Worker, cluster_id, as_of: 1 };
        let key = NodeKey::generate().unwrap();
        let certificate = ca.sign(&key.csr().unwrap(), &identity, NOW, NOW.plus(DAY)).unwrap();
        Credentials::new(key, certificate, ca.to_root_ca().cert_der).unwrap()
    }

    #[test]
    fn proof_is_valid_only_for_its_signer_and_challenge() {
        let ca = || CertificateAuthority::create(ClusterId::from_u128(5), NOW, NOW.plus(DAY * 365)).unwrap();
        let (ours, others) = (ca(), ca());
        let (leader, living, malicious) = (node(&ours, 1), node(&ours, 2), node(&ours, 3));
        let proof = sign(&living, &[7; 16]).unwrap();
        let signer = |challenge, proof: &NodeSignature| signer(&leader, challenge, proof, NOW);
        assert_eq!(signer(&[7; 16], &proof), Some(NodeId::from_u128(2)));
        assert_eq!(signer(&[8; 16], &proof), None, "a proof for another challenge should be rejected");
        let signed_by_liar = sign(&malicious, &[7; 16]).unwrap();
        let forged = NodeSignature { signature: signed_by_liar.signature.clone(), ..proof };
        assert_eq!(signer(&[7; 16], &forged), None, "another node's signature should be rejected");
        assert_eq!(signer(&[7; 16], &signed_by_liar), Some(NodeId::from_u128(3)));
        let foreign_signed = sign(&node(&others, 2), &[7; 16]).unwrap();
        assert_eq!(
            signer(&[7; 16], &foreign_signed),
            None,
            "a certificate from another CA should be rejected"
        );
        let garbage = NodeSignature { certificate: vec![1, 2, 3], signature: Vec::new() };
        assert_eq!(signer(&[7; 16], &garbage), None);
    }
}
