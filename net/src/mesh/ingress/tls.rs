//! The TLS settings for clients, and for the servers that the ingress connects to.

use std::io;
use std::sync::{Arc, OnceLock};

use hyper_rustls::ConfigBuilderExt as _;
use parking_lot::RwLock;
use rustls::client::Resumption;
use rustls::crypto::ring::Ticketer;
use rustls::pki_types::CertificateDer;
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{ClientConfig, ConfigBuilder, RootCertStore, ServerConfig, WantsVerifier};

use super::site::Site;
use crate::pki::{unverified, web};

/// The application protocol of TLS-ALPN-01.
pub(super) const ACME_PROTOCOL: &[u8] = b"acme-tls/1";

#[derive(Debug)]
struct Resolver {
    site: Arc<RwLock<Arc<Site>>>,
    /// A self-signed certificate for other names, so that their clients can get a response.
    fallback: Arc<CertifiedKey>,
}

impl ResolvesServerCert for Resolver {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let site = self.site.read().clone();
        let own = hello.server_name().and_then(|name| site.certificate(name.trim_end_matches('.')));
        own.or_else(|| Some(Arc::clone(&self.fallback)))
    }
}

pub(super) fn server(site: Arc<RwLock<Arc<Site>>>) -> io::Result<Arc<ServerConfig>> {
    let fallback = Arc::new(web::placeholder().map_err(io::Error::other)?);
    let mut config = presenting(Arc::new(Resolver { site, fallback }))?;

    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    config.ticketer = Ticketer::new().map_err(io::Error::other)?;
    config.send_tls13_tickets = 1;
    Ok(Arc::new(config))
}

/// Returns the settings for a CA that validates `name` with TLS-ALPN-01.
pub(super) fn challenge_server(name: &str, key_authorization: &str) -> io::Result<Arc<ServerConfig>> {
    let certificate = web::for_challenge(name, key_authorization).map_err(io::Error::other)?;
    let mut config = presenting(Arc::new(SingleCertAndKey::from(certificate)))?;

    config.alpn_protocols = vec![ACME_PROTOCOL.to_vec()];
    config.send_tls13_tickets = 0;
    Ok(Arc::new(config))
}

fn presenting(resolver: Arc<dyn ResolvesServerCert>) -> io::Result<ServerConfig> {
    let builder = ServerConfig::builder_with_provider(crate::pki::crypto_provider());
    let builder = builder.with_safe_default_protocol_versions().map_err(io::Error::other)?;
    Ok(builder.with_no_client_auth().with_cert_resolver(resolver))
}

fn client() -> io::Result<ConfigBuilder<ClientConfig, WantsVerifier>> {
    let builder = ClientConfig::builder_with_provider(crate::pki::crypto_provider());
    builder.with_safe_default_protocol_versions().map_err(io::Error::other)
}

/// Returns the settings for a server whose certificate is from this root.
pub(super) fn client_trusting(root: &[u8]) -> io::Result<Arc<ClientConfig>> {
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from(root)).map_err(io::Error::other)?;
    Ok(Arc::new(client()?.with_root_certificates(roots).with_no_client_auth()))
}

/// Returns the settings for a server outside the cluster, with the system's roots.
/// The first call reads them, so it must precede the sandbox.
pub(crate) fn public_client() -> io::Result<Arc<ClientConfig>> {
    static CONFIG: OnceLock<io::Result<Arc<ClientConfig>>> = OnceLock::new();
    let config = CONFIG.get_or_init(|| Ok(Arc::new(client()?.with_native_roots()?.with_no_client_auth())));
    config.as_ref().map(Arc::clone).map_err(|error| io::Error::new(error.kind(), error.to_string()))
}

/// Returns the settings for a task. Its certificate is not verified, because the mesh has connected
/// to the task itself, on this host or through the authenticated tunnel.
pub(super) fn task_client(is_http2: bool) -> io::Result<Arc<ClientConfig>> {
    static CONFIGS: [OnceLock<Arc<ClientConfig>>; 2] = [OnceLock::new(), OnceLock::new()];
    let cached = &CONFIGS[usize::from(is_http2)];
    if let Some(config) = cached.get() {
        return Ok(Arc::clone(config));
    }

    let mut config = unverified::client_config().map_err(io::Error::other)?;
    config.alpn_protocols = vec![if is_http2 { b"h2".to_vec() } else { b"http/1.1".to_vec() }];
    config.resumption = Resumption::disabled();
    Ok(Arc::clone(cached.get_or_init(|| Arc::new(config))))
}
