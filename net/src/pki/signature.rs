//! Signs and verifies messages with the key of a node's certificate.

use ring::signature::{ED25519, Ed25519KeyPair, UnparsedPublicKey};
use rustls::pki_types::CertificateDer;
use shoal_model::Timestamp;
use shoal_wire::v1::NodeSignature;

use crate::pki::identity::{Credentials, Identity, split};
use crate::pki::tls;

/// Builds the bytes to sign. The context prefix prevents reusing a signature for another purpose.
fn signing_input(context: &[u8], message: &[u8]) -> Vec<u8> {
    [context, b"\0", message].concat()
}

/// Signs `message`. Returns `None` if the key is not Ed25519.
pub(crate) fn sign(credentials: &Credentials, context: &[u8], message: &[u8]) -> Option<NodeSignature> {
    let key = Ed25519KeyPair::from_pkcs8_maybe_unchecked(credentials.key().secret_der()).ok()?;
    let signature = key.sign(&signing_input(context, message)).as_ref().to_vec();
    Some(NodeSignature { certificate: credentials.certificates().to_vec(), signature })
}

/// Returns the certificate chain whose key made the signature. Does not verify the chain.
pub(crate) fn signing_chain(
    context: &[u8],
    message: &[u8],
    signed: &NodeSignature,
) -> Option<Vec<CertificateDer<'static>>> {
    let certificates = split(&signed.certificate).ok()?;
    let (_, parsed) = x509_parser::parse_x509_certificate(certificates.first()?).ok()?;
    let key = UnparsedPublicKey::new(&ED25519, &parsed.public_key().subject_public_key.data);
    key.verify(&signing_input(context, message), &signed.signature).ok()?;
    Some(certificates)
}

/// Verifies the signature and returns the signer's identity if the signer belongs to the same
/// cluster as `own`. Skips chain verification if the signer's certificate equals `good`, a
/// certificate that was verified earlier.
pub(crate) fn signer(
    own: &Credentials,
    context: &[u8],
    message: &[u8],
    signed: &NodeSignature,
    good: Option<&[u8]>,
    now: Timestamp,
) -> Option<Identity> {
    let certificates = signing_chain(context, message, signed)?;
    let certificate = certificates.first()?;
    if good != Some(&signed.certificate) {
        tls::verify_client(own, &certificates, now).ok()?;
    }
    let identity = Identity::of(certificate).ok()?;
    (identity.cluster_id == own.identity().cluster_id).then_some(identity)
}
