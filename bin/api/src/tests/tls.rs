//! Tests for client certificate authentication on TCP listeners.

use std::path::Path;
use std::sync::Arc;

use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, IsCa, KeyPair};
use rustls::RootCertStore;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::watch;

use super::fake::Fake;
use super::harness::reply;
use crate::{ApiListener, EngineProxy, ListenAddr, ServeOptions, TlsFiles, serve};

pub(super) fn new_ca() -> CertifiedIssuer<'static, KeyPair> {
    let mut params = CertificateParams::new(Vec::<String>::new()).unwrap();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap()
}

pub(super) fn issue(ca: &CertifiedIssuer<'static, KeyPair>) -> (String, String) {
    let key = KeyPair::generate().unwrap();
    let params = CertificateParams::new(vec!["localhost".to_owned()]).unwrap();
    (params.signed_by(&key, ca).unwrap().pem(), key.serialize_pem())
}

pub(super) async fn connect(
    port: u16,
    ca: &str,
    client: Option<&(String, String)>,
) -> Result<tokio_rustls::client::TlsStream<tokio::net::TcpStream>, Box<dyn std::error::Error>> {
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_slice(ca.as_bytes())?)?;
    let provider = shoal_net::pki::crypto_provider();
    let config = rustls::ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()?
        .with_root_certificates(roots);
    let config = match client {
        Some((cert, key)) => config.with_client_auth_cert(
            vec![CertificateDer::from_pem_slice(cert.as_bytes())?],
            PrivateKeyDer::from_pem_slice(key.as_bytes())?,
        )?,
        None => config.with_no_client_auth(),
    };
    let stream = tokio::net::TcpStream::connect(("127.0.0.1", port)).await?;
    let connector = tokio_rustls::TlsConnector::from(Arc::new(config));
    Ok(connector.connect(ServerName::try_from("localhost")?, stream).await?)
}

pub(super) async fn call(
    port: u16,
    ca: &str,
    client: Option<&(String, String)>,
) -> Result<u16, Box<dyn std::error::Error>> {
    let mut stream = connect(port, ca, client).await?;
    stream.write_all(b"GET /_ping HTTP/1.1\r\nHost: d\r\nConnection: close\r\n\r\n").await?;
    let mut raw = Vec::new();
    stream.read_to_end(&mut raw).await?;
    Ok(reply(&raw).status)
}

fn write(dir: &Path, name: &str, content: &str) -> std::path::PathBuf {
    let path = dir.join(name);
    std::fs::write(&path, content).unwrap();
    path
}

#[tokio::test]
async fn only_client_certificates_from_configured_ca_are_accepted() {
    let dir = tempfile::tempdir().unwrap();
    let (ours, other) = (new_ca(), new_ca());
    let (cert, key) = issue(&ours);
    let files = TlsFiles {
        ca: write(dir.path(), "ca.pem", &ours.pem()),
        cert: write(dir.path(), "cert.pem", &cert),
        key: write(dir.path(), "key.pem", &key),
    };
    let addr: ListenAddr = "tcp://127.0.0.1:0".parse().unwrap();
    let listener = ApiListener::bind(&addr, Some(&files)).await.unwrap();
    let ListenAddr::Tcp(at) = *listener.addr() else { unreachable!() };
    let (_stop, stopped) = watch::channel(false);
    tokio::spawn(serve(
        vec![listener],
        Fake::manager(),
        EngineProxy::default(),
        ServeOptions { connections_max: 4, ..ServeOptions::default() },
        stopped,
    ));
    // Unauthenticated connections do not count toward the connection limit.
    let mut silent = Vec::new();
    for _ in 0..20 {
        silent.push(tokio::net::TcpStream::connect(("127.0.0.1", at.port())).await.unwrap());
    }
    assert_eq!(call(at.port(), &ours.pem(), Some(&issue(&ours))).await.unwrap(), 200);
    assert!(call(at.port(), &ours.pem(), None).await.is_err());
    assert!(call(at.port(), &ours.pem(), Some(&issue(&other))).await.is_err());
    // The server still works after rejecting clients.
    assert_eq!(call(at.port(), &ours.pem(), Some(&issue(&ours))).await.unwrap(), 200);

    let missing = TlsFiles { key: dir.path().join("none"), ..files.clone() };
    assert!(ApiListener::bind(&addr, Some(&missing)).await.is_err());
    let swapped = TlsFiles { key: write(dir.path(), "other.pem", &issue(&ours).1), ..files };
    assert!(ApiListener::bind(&addr, Some(&swapped)).await.is_err());
}
