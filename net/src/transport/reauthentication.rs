//! Post-handshake authentication: both ends of an open connection prove their identity again with
//! newer certificates.
//!
//! Streams may outlive the certificates of their handshake as long as the root is trusted. After a
//! CA rotation, a connection could belong to an attacker with the old CA key. The connection
//! therefore stays open only if the peer presents a certificate from the new root. Signatures are
//! bound to the connection by a secret that only its two ends share.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use shoal_model::Role;
use shoal_model::version::ShoalVersion;
use shoal_wire::v1::NodeSignature;
use shoal_wire::{Kind, codec};

use crate::pki::identity::{Credentials, split, valid_until};
use crate::pki::{signature, tls};
use crate::transport::Connection;
use crate::transport::endpoint::{Endpoint, EndpointState, exchange};
use crate::transport::server::{Rejection, close, identity_of};

const DIALER_CONTEXT: &[u8] = b"shoal: who dialled this connection has this certificate now";
const ACCEPTOR_CONTEXT: &[u8] = b"shoal: who accepted this connection has this certificate now";
/// Timeout for a reauthentication response.
const WITHIN: Duration = Duration::from_secs(2);
const TRIES: usize = 3;

/// Verifies that `proof` was signed by the connection's peer, and returns its certificates.
fn proven(
    inner: &EndpointState,
    connection: &dyn Connection,
    context: &[u8],
    proof: NodeSignature,
) -> Option<Vec<u8>> {
    let (own, binding) = (inner.credentials()?, connection.binding()?);
    let signer = signature::signer(&own, context, &binding, &proof, None, (inner.clock)())?;
    let known = identity_of(connection)?;
    // A demoted node must not keep manager privileges on a connection that it opened as a manager.
    let may = signer.node_id == known.node_id && (signer.role == Role::Manager || known.role == Role::Worker);
    may.then_some(proof.certificate)
}

impl EndpointState {
    /// Handles a reauthentication request from the dialing side and returns this node's proof.
    pub(crate) fn reauthenticate(&self, connection: usize, body: &[u8]) -> Result<Vec<u8>, Rejection> {
        let rejected = || Rejection::new("the reauthentication proof does not match the connected node");
        let connection = self.tracked.find(connection).ok_or_else(rejected)?;
        let proof = codec::decode::<NodeSignature>(body, ShoalVersion::BASE)
            .map_err(|error| Rejection::new(error.to_string()))?;
        let certificates = proven(self, &*connection, DIALER_CONTEXT, proof).ok_or_else(rejected)?;
        self.tracked.set_proven(connection.id(), certificates);
        let own = self.credentials().zip(connection.binding());
        let proof = own.and_then(|(own, binding)| signature::sign(&own, ACCEPTOR_CONTEXT, &binding));
        codec::encode(&proof.ok_or_else(rejected)?, ShoalVersion::BASE)
            .map_err(|error| Rejection::new(error.to_string()))
    }

    /// Sends this node's current certificate to the peer and records the certificate that the peer
    /// returns.
    async fn prove(&self, own: &Credentials, connection: Arc<dyn Connection>) {
        let signed = connection.binding().and_then(|binding| signature::sign(own, DIALER_CONTEXT, &binding));
        let Some(Ok(body)) = signed.map(|proof| codec::encode(&proof, ShoalVersion::BASE)) else { return };
        for _ in 0..TRIES {
            if connection.closed().is_some() {
                return;
            }
            let response = exchange(&*connection, Kind::Reauthenticate, &body);
            let Ok(Ok(response)) = tokio::time::timeout(WITHIN, response).await else { continue };
            let proof = codec::decode::<NodeSignature>(&response, ShoalVersion::BASE).ok();
            if let Some(certificates) =
                proof.and_then(|proof| proven(self, &*connection, ACCEPTOR_CONTEXT, proof))
            {
                self.tracked.set_proven(connection.id(), certificates);
            }
            return;
        }
    }

    /// Returns whether a peer's certificates chain to a trusted root, ignoring expiry.
    pub(crate) fn is_trusted(&self, certificates: &[u8]) -> bool {
        let Some((own, chain)) = self.credentials().zip(split(certificates).ok()) else { return false };
        let Some(during) = chain.first().and_then(|first| valid_until(first)) else {
            return false;
        };
        tls::is_trusted(&own, &chain, (self.clock)().min(during))
    }
}

impl Endpoint {
    /// Installs renewed credentials whose trusted roots have changed. Reauthenticates open
    /// connections and closes those whose peer has no certificate from a trusted root. Streams
    /// between current members are not interrupted.
    pub async fn change_roots(&self, credentials: Arc<Credentials>) {
        self.set_credentials(Some(credentials.clone()));
        let dialled = self.0.tracked.dialled();
        join_all(dialled.into_iter().map(|connection| self.0.prove(&credentials, connection))).await;
        for (connection, certificates) in self.0.tracked.shown() {
            if !certificates.is_some_and(|certificates| self.0.is_trusted(&certificates)) {
                connection.close(close::STALE, "the certificate is signed by a root CA that was replaced");
            }
        }
    }
}
