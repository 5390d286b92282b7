//! rustls configurations for mutual TLS 1.3. Session resumption is disabled because it would bypass
//! the client verifier.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use quinn::crypto::rustls::{QuicClientConfig, QuicServerConfig};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{Resumption, WebPkiServerVerifier};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};
use rustls::time_provider::TimeProvider;
use rustls::{CertificateError, DigitallySignedStruct, Error, RootCertStore, SignatureScheme};
use shoal_model::Timestamp;
use shoal_wire::Protocol;

use crate::pki::identity::Credentials;
use crate::pki::{Proof, sha256};

/// A function that returns the current wall-clock time.
pub(crate) type Clock = Arc<dyn Fn() -> Timestamp + Send + Sync>;

/// Failure to set up TLS.
#[derive(Debug, thiserror::Error)]
pub(crate) enum TlsError {
    #[error("TLS: {0}")]
    Rustls(#[from] Error),
    #[error("TLS verifier: {0}")]
    Verifier(#[from] rustls::client::VerifierBuilderError),
    /// No configured cipher suite supports QUIC's initial packets.
    #[error("TLS: {0}")]
    Suite(#[from] quinn::crypto::rustls::NoInitialCipherSuite),
}

struct WallClock(Clock);

impl fmt::Debug for WallClock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("WallClock")
    }
}

impl TimeProvider for WallClock {
    fn current_time(&self) -> Option<UnixTime> {
        Some(UnixTime::since_unix_epoch(Duration::from_millis((self.0)().0)))
    }
}

/// Returns the algorithms for all TLS connections.
#[expect(deprecated, reason = "ring lacks post-quantum key exchange, but deny.toml allows no other provider")]
#[must_use]
pub fn crypto_provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}

fn roots(credentials: &Credentials) -> Result<Arc<RootCertStore>, Error> {
    let mut roots = RootCertStore::empty();
    for root in credentials.roots() {
        roots.add(root.clone())?;
    }
    Ok(Arc::new(roots))
}

/// Builds a store with only the roots of one peer cluster. They must never be added to the store of
/// [`roots`]: the subject of a certificate names its role and cluster, so the peer's CA could then
/// issue itself a manager certificate for this cluster.
fn peer_roots(certificates: &[Vec<u8>]) -> Result<Arc<RootCertStore>, Error> {
    let mut roots = RootCertStore::empty();
    for root in certificates {
        roots.add(CertificateDer::from(&root[..]))?;
    }
    Ok(Arc::new(roots))
}

fn alpn(protocols: &[Protocol]) -> Vec<Vec<u8>> {
    protocols.iter().flat_map(|p| p.alpn()).map(|name| name.as_bytes().to_vec()).collect()
}

/// Builds the server configuration. Clients may connect without a certificate, and the access table
/// then limits what they can do.
pub(crate) fn server(credentials: &Credentials, clock: &Clock) -> Result<QuicServerConfig, TlsError> {
    let verifier = WebPkiClientVerifier::builder_with_provider(roots(credentials)?, crypto_provider())
        .allow_unauthenticated()
        .build()?;
    let mut config =
        rustls::ServerConfig::builder_with_details(crypto_provider(), Arc::new(WallClock(clock.clone())))
            .with_protocol_versions(&[&rustls::version::TLS13])?
            .with_client_cert_verifier(verifier)
            .with_single_cert(credentials.shown(), credentials.key())?;
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    config.max_early_data_size = 0;
    config.alpn_protocols = alpn(&Protocol::ALL);
    Ok(QuicServerConfig::try_from(config)?)
}

/// Builds the client configuration with this node's certificate. The server's certificate must
/// match the dialed node or role name.
pub(crate) fn client(
    credentials: &Credentials,
    protocol: Protocol,
    clock: &Clock,
) -> Result<QuicClientConfig, TlsError> {
    let mut config =
        rustls::ClientConfig::builder_with_details(crypto_provider(), Arc::new(WallClock(clock.clone())))
            .with_protocol_versions(&[&rustls::version::TLS13])?
            .with_root_certificates(roots(credentials)?)
            .with_client_auth_cert(credentials.shown(), credentials.key())?;
    finish(&mut config, protocol);
    Ok(QuicClientConfig::try_from(config)?)
}

/// Builds a client configuration without a certificate, for joining or for calling a peer cluster.
pub(crate) fn anonymous(
    proof: &Proof,
    protocol: Protocol,
    clock: &Clock,
) -> Result<QuicClientConfig, TlsError> {
    let mut config =
        rustls::ClientConfig::builder_with_details(crypto_provider(), Arc::new(WallClock(clock.clone())))
            .with_protocol_versions(&[&rustls::version::TLS13])?
            .dangerous()
            .with_custom_certificate_verifier(server_verifier(proof)?)
            .with_no_client_auth();
    finish(&mut config, protocol);
    Ok(QuicClientConfig::try_from(config)?)
}

fn server_name(name: &str) -> Result<ServerName<'static>, Error> {
    ServerName::try_from(name.to_owned()).map_err(|error| Error::General(error.to_string()))
}

fn unix(now: Timestamp) -> UnixTime {
    UnixTime::since_unix_epoch(Duration::from_millis(now.0))
}

fn server_verifier(proof: &Proof) -> Result<Arc<dyn ServerCertVerifier>, TlsError> {
    let roots = match proof {
        Proof::Certificate(credentials) => roots(credentials)?,
        Proof::PeerRoots(roots) => peer_roots(roots)?,
        Proof::Pinned(pin) => return Ok(Arc::new(PinnedRoot { pin: *pin, provider: crypto_provider() })),
    };
    Ok(WebPkiServerVerifier::builder_with_provider(roots, crypto_provider()).build()?)
}

/// Verifies a server's certificate chain as the TLS handshake would.
pub(crate) fn verify_server(
    proof: &Proof,
    name: &str,
    chain: &[CertificateDer<'_>],
    now: Timestamp,
) -> Result<(), TlsError> {
    let verifier = server_verifier(proof)?;
    let (first, rest) = chain.split_first().ok_or_else(|| Error::General("no certificate".into()))?;
    verifier.verify_server_cert(first, rest, &server_name(name)?, &[], unix(now))?;
    Ok(())
}

/// Verifies a client's certificate chain as the TLS handshake would.
pub(crate) fn verify_client(
    server: &Credentials,
    chain: &[CertificateDer<'_>],
    now: Timestamp,
) -> Result<(), TlsError> {
    verify_with(roots(server)?, chain, now)
}

fn verify_with(
    roots: Arc<RootCertStore>,
    chain: &[CertificateDer<'_>],
    now: Timestamp,
) -> Result<(), TlsError> {
    let verifier = WebPkiClientVerifier::builder_with_provider(roots, crypto_provider()).build()?;
    let (first, rest) = chain.split_first().ok_or_else(|| Error::General("no certificate".into()))?;
    verifier.verify_client_cert(first, rest, unix(now))?;
    Ok(())
}

/// Returns whether `chain` verifies against the roots in `own`.
pub(crate) fn is_trusted(own: &Credentials, chain: &[CertificateDer<'_>], now: Timestamp) -> bool {
    verify_client(own, chain, now).is_ok()
}

/// Returns whether `chain` verifies against the roots of a peer cluster.
pub(crate) fn is_trusted_by_peer(roots: &[Vec<u8>], chain: &[CertificateDer<'_>], now: Timestamp) -> bool {
    peer_roots(roots).is_ok_and(|roots| verify_with(roots, chain, now).is_ok())
}

/// Returns whether `root` signed `certificate` directly.
pub(crate) fn is_issued_by(root: &CertificateDer<'static>, certificate: &[u8], now: Timestamp) -> bool {
    let mut roots = RootCertStore::empty();
    roots.add(root.clone()).is_ok()
        && verify_with(Arc::new(roots), &[CertificateDer::from(certificate)], now).is_ok()
}

fn finish(config: &mut rustls::ClientConfig, protocol: Protocol) {
    config.resumption = Resumption::disabled();
    config.enable_early_data = false;
    config.alpn_protocols = alpn(&[protocol]);
}

/// Verifies a chain against the one root in it that has the pinned digest.
#[derive(Debug)]
struct PinnedRoot {
    pin: [u8; 32],
    provider: Arc<CryptoProvider>,
}

impl ServerCertVerifier for PinnedRoot {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let root = intermediates.iter().find(|cert| sha256(cert) == self.pin);
        let root = root.ok_or(Error::InvalidCertificate(CertificateError::UnknownIssuer))?;
        let mut roots = RootCertStore::empty();
        roots.add(root.clone().into_owned())?;
        let verifier = WebPkiServerVerifier::builder_with_provider(Arc::new(roots), self.provider.clone())
            .build()
            .map_err(|error| Error::General(error.to_string()))?;
        // During a CA rotation, the certificate may be issued by the next root, which the pinned
        // root has cross-signed.
        verifier.verify_server_cert(end_entity, intermediates, server_name, ocsp_response, now)
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Err(Error::General("TLS 1.2 is not supported".into()))
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        rustls::crypto::verify_tls13_signature(message, cert, dss, algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}
