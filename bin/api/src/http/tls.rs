//! TLS for the TCP listeners.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustls::client::danger::HandshakeSignatureValid;
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};
use rustls::{DigitallySignedStruct, DistinguishedName, RootCertStore, SignatureScheme};

/// Paths of the PEM files for a TLS listener.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TlsFiles {
    /// The CA that client certificates must be signed by.
    pub ca: PathBuf,
    /// The server's certificate chain.
    pub cert: PathBuf,
    pub key: PathBuf,
}

/// Error returned when TLS setup fails.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// A file is unreadable or has no valid contents.
    #[error("failed to load TLS file {path}: {reason}")]
    File { path: PathBuf, reason: String },
    /// The configuration is invalid, for example because the key does not match the certificate.
    #[error("invalid TLS configuration: {0}")]
    Config(String),
}

fn file_error(path: &Path, reason: impl ToString) -> TlsError {
    TlsError::File { path: path.to_owned(), reason: reason.to_string() }
}

/// Common name of the CA of the TLS API. It stays the same when the CA is replaced, so that clients
/// keep offering their certificates.
pub(crate) const CA_NAME: &str = "Shoal API CA";

/// Returns whether `name` is a host name or an IP address that a certificate can have.
pub(crate) fn is_host(name: &str) -> bool {
    rustls::pki_types::ServerName::try_from(name).is_ok()
}

fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let found: Vec<_> = CertificateDer::pem_file_iter(path)
        .and_then(Iterator::collect)
        .map_err(|error| file_error(path, error))?;
    if found.is_empty() { Err(file_error(path, "no certificate found")) } else { Ok(found) }
}

/// Checks only that a client has the key of its certificate, if it presents one. Each request then
/// looks up the certificate among the users.
#[derive(Debug)]
pub(crate) struct KeyVerifier {
    /// The CA's name. Browsers use it to decide whether to offer a certificate.
    hints: Vec<DistinguishedName>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl KeyVerifier {
    pub(crate) fn new(ca_der: &[u8]) -> Self {
        let name = x509_parser::parse_x509_certificate(ca_der).map(|(_, ca)| ca.subject().as_raw().to_vec());
        let algorithms = shoal_net::pki::crypto_provider().signature_verification_algorithms;
        Self { hints: name.into_iter().map(DistinguishedName::from).collect(), algorithms }
    }
}

impl ClientCertVerifier for KeyVerifier {
    fn client_auth_mandatory(&self) -> bool {
        false
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.hints
    }

    fn verify_client_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls12_signature(message, certificate, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature(message, certificate, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

/// Builds a TLS acceptor that verifies client certificates. With `allows_login`, a client may
/// connect without one.
///
/// # Errors
/// Fails if a file is missing or malformed, or the key does not match the certificate.
pub(crate) fn acceptor(files: &TlsFiles, allows_login: bool) -> Result<tokio_rustls::TlsAcceptor, TlsError> {
    let mut roots = RootCertStore::empty();
    for certificate in certificates(&files.ca)? {
        roots.add(certificate).map_err(|error| file_error(&files.ca, error))?;
    }
    let provider = shoal_net::pki::crypto_provider();
    let verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider);
    let verifier = if allows_login { verifier.allow_unauthenticated() } else { verifier }
        .build()
        .map_err(|error| TlsError::Config(error.to_string()))?;
    acceptor_with(verifier, &files.cert, &files.key)
}

/// Builds a TLS acceptor without client certificates, for a protocol that has its own
/// authentication.
///
/// # Errors
/// Fails if a file is missing or malformed, or the key does not match the certificate.
pub fn server_only_acceptor(cert: &Path, key: &Path) -> Result<tokio_rustls::TlsAcceptor, TlsError> {
    acceptor_with(WebPkiClientVerifier::no_client_auth(), cert, key)
}

fn acceptor_with(
    verifier: Arc<dyn ClientCertVerifier>,
    cert: &Path,
    key: &Path,
) -> Result<tokio_rustls::TlsAcceptor, TlsError> {
    let key = PrivateKeyDer::from_pem_file(key).map_err(|error| file_error(key, error))?;
    acceptor_of(verifier, certificates(cert)?, key)
}

pub(crate) fn acceptor_of(
    verifier: Arc<dyn ClientCertVerifier>,
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
) -> Result<tokio_rustls::TlsAcceptor, TlsError> {
    let provider = shoal_net::pki::crypto_provider();
    let mut config = rustls::ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .map_err(|error| TlsError::Config(error.to_string()))?
        .with_client_cert_verifier(verifier)
        .with_single_cert(chain, key)
        .map_err(|error| TlsError::Config(error.to_string()))?;
    // Disable session resumption, which would skip certificate verification.
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    Ok(tokio_rustls::TlsAcceptor::from(Arc::new(config)))
}
