//! TLS for the TCP listeners. Clients of the Docker API must present a certificate from the
//! configured CA.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustls::RootCertStore;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};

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

fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let found: Vec<_> = CertificateDer::pem_file_iter(path)
        .and_then(Iterator::collect)
        .map_err(|error| file_error(path, error))?;
    if found.is_empty() { Err(file_error(path, "no certificate found")) } else { Ok(found) }
}

/// Returns the common name of the certificate's subject.
pub(super) fn common_name(certificate: &CertificateDer<'_>) -> Option<String> {
    let (_, parsed) = x509_parser::parse_x509_certificate(certificate).ok()?;
    parsed.subject().iter_common_name().next()?.as_str().ok().map(str::to_owned)
}

/// Builds a TLS acceptor that requires client certificates.
///
/// # Errors
/// Fails if a file is missing or malformed, or the key does not match the certificate.
pub(super) fn acceptor(files: &TlsFiles) -> Result<tokio_rustls::TlsAcceptor, TlsError> {
    let mut roots = RootCertStore::empty();
    for certificate in certificates(&files.ca)? {
        roots.add(certificate).map_err(|error| file_error(&files.ca, error))?;
    }
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider)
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
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let key = PrivateKeyDer::from_pem_file(key).map_err(|error| file_error(key, error))?;
    let mut config = rustls::ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .map_err(|error| TlsError::Config(error.to_string()))?
        .with_client_cert_verifier(verifier)
        .with_single_cert(certificates(cert)?, key)
        .map_err(|error| TlsError::Config(error.to_string()))?;
    // Disable session resumption, which would skip certificate verification.
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    Ok(tokio_rustls::TlsAcceptor::from(Arc::new(config)))
}

/// Formats a handshake error concisely for logging.
pub(super) fn handshake_error(error: &io::Error) -> String {
    error.get_ref().map_or_else(|| error.to_string(), ToString::to_string)
}
