//! Tests of the HTTP client against stub servers on a Unix socket and with mutual TLS.

use std::convert::Infallible;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, ExtendedKeyUsagePurpose, IsCa, KeyPair};
use rustls::pki_types::PrivateKeyDer;
use rustls::server::WebPkiClientVerifier;
use rustls::{RootCertStore, ServerConfig};
use serde_json::{Value, json};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, UnixListener};

use crate::client::{encode, filters};
use crate::connection::Connection;
use crate::connection::tls::{Credentials, Pem, TlsFiles};
use crate::{CliError, Client, ClientError, Host};

async fn response(request: Request<Incoming>) -> Result<Response<Full<Bytes>>, Infallible> {
    let (status, body) = match request.uri().path() {
        "/echo" => (
            200,
            json!({"query": request.uri().query(), "token": request.headers().get("authorization").map(|it| it.to_str().ok())})
                .to_string(),
        ),
        "/empty" => (200, String::new()),
        "/refused" => (409, json!({"message": "name conflicts with an existing object"}).to_string()),
        "/bare" => (502, "bad gateway".to_owned()),
        "/garbled" => (200, "<html>".to_owned()),
        "/slow" => {
            tokio::time::sleep(Duration::from_secs(60)).await;
            (200, String::new())
        }
        _ => (404, json!({"message": "no such thing"}).to_string()),
    };
    let mut response = Response::new(Full::new(Bytes::from(body)));
    *response.status_mut() = hyper::StatusCode::from_u16(status).expect("the status code should be valid");
    Ok(response)
}

async fn serve(stream: impl AsyncRead + AsyncWrite + Unpin) {
    let _ = hyper::server::conn::http1::Builder::new()
        .serve_connection(TokioIo::new(stream), service_fn(response))
        .await;
}

/// Starts a server on a Unix socket in a temporary directory. Returns the directory and a client.
fn unix() -> (tempfile::TempDir, Client) {
    let dir = tempfile::tempdir().expect("a temporary directory should be created");
    let path = dir.path().join("x.sock");
    let listener = UnixListener::bind(&path).expect("the socket should bind");
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(serve(stream));
        }
    });
    (dir, Client::new(Host::Unix(path)))
}

#[tokio::test]
async fn error_status_returns_server_message() {
    let (_dir, client) = unix();
    let error = client.post("/refused", &json!({})).await.expect_err("the request should fail");
    assert_eq!(error.to_string(), "name conflicts with an existing object");
    assert_eq!(CliError::from(error).code(), 1);
    assert_eq!(client.get("/bare").await.expect_err("the request should fail").to_string(), "bad gateway");
    assert!(client.delete("/none").await.expect_err("the request should fail").is_not_found());
}

#[tokio::test]
async fn empty_body_is_null_and_invalid_json_is_error() {
    let (_dir, client) = unix();
    assert_eq!(client.post("/empty", &Value::Null).await.expect("the request should succeed"), Value::Null);
    assert!(matches!(client.get("/garbled").await, Err(ClientError::InvalidResponse { .. })));
}

#[tokio::test]
async fn filters_are_percent_encoded() {
    let (_dir, client) = unix();
    let response = client
        .get(&format!("/echo?{}", filters(&[("label", &["a=b c", "é"])])))
        .await
        .expect("the request should succeed");
    let query = response["query"].as_str().expect("the response should contain the query");
    assert_eq!(query, format!("filters={}", encode(r#"{"label":["a=b c","é"]}"#)));
    assert!(query.is_ascii() && !query.contains([' ', '"', '{']), "{query}");
}

#[tokio::test]
async fn slow_response_times_out() {
    let (_dir, client) = unix();
    let client = client.with_timeout(Duration::from_millis(50));
    let error = client.get("/slow").await.expect_err("the request should time out").to_string();
    assert!(error.contains("no response within"), "{error}");
}

#[tokio::test]
async fn unreachable_error_includes_host_and_hint() {
    let client = Client::new(Host::Unix("/nowhere/x.sock".into()));
    let error = client.get("/info").await.expect_err("the request should fail");
    assert!(error.is_unreachable());
    let text = error.to_string();
    assert!(text.contains("unix:///nowhere/x.sock") && text.contains("--host"), "{text}");
}

/// Writes a CA, a certificate and a key to the files `NAME.ca`, `NAME.cert` and `NAME.key`.
fn certificates(dir: &Path, issuer: &CertifiedIssuer<'_, KeyPair>, name: &str) -> TlsFiles {
    let key = KeyPair::generate().expect("a key should be generated");
    let mut params = CertificateParams::new(vec!["localhost".into(), "127.0.0.1".into()])
        .expect("the certificate parameters should be valid");
    params.distinguished_name.push(rcgen::DnType::CommonName, name);
    params.extended_key_usages =
        vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    let cert = params.signed_by(&key, issuer).expect("the certificate should be signed");
    let path = |kind: &str| dir.join(format!("{name}.{kind}"));
    std::fs::write(path("ca"), issuer.pem()).expect("the file should be written");
    std::fs::write(path("cert"), cert.pem()).expect("the file should be written");
    std::fs::write(path("key"), key.serialize_pem()).expect("the file should be written");
    let read = |kind| Some(Pem::read(&path(kind)).expect("the file should be read"));
    TlsFiles { ca: read("ca"), cert: read("cert"), key: read("key") }
}

pub(crate) fn new_ca(name: &str) -> CertifiedIssuer<'static, KeyPair> {
    let mut params = CertificateParams::new(Vec::new()).expect("the certificate parameters should be valid");
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.distinguished_name.push(rcgen::DnType::CommonName, name);
    CertifiedIssuer::self_signed(params, KeyPair::generate().expect("a key should be generated"))
        .expect("the CA should sign its own certificate")
}

/// Starts a server that requires client certificates from `issuer` and returns its address.
async fn tls_server(issuer: &CertifiedIssuer<'_, KeyPair>) -> String {
    let key = KeyPair::generate().expect("a key should be generated");
    let params =
        CertificateParams::new(vec!["127.0.0.1".into()]).expect("the certificate parameters should be valid");
    let cert = params.signed_by(&key, issuer).expect("the certificate should be signed");
    let mut roots = RootCertStore::empty();
    roots.add(issuer.der().clone()).expect("the root certificate should be accepted");
    let provider = crate::connection::tls::crypto_provider();
    let verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider.clone())
        .build()
        .expect("the client verifier should be built");
    let config = ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .expect("the default TLS versions should be supported")
        .with_client_cert_verifier(verifier)
        .with_single_cert(vec![cert.der().clone()], PrivateKeyDer::Pkcs8(key.serialize_der().into()))
        .expect("the TLS configuration should be valid");
    let acceptor = tokio_rustls::TlsAcceptor::from(Arc::new(config));
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("the socket should bind");
    let addr = listener.local_addr().expect("the socket should have an address").to_string();
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            if let Ok(stream) = acceptor.accept(stream).await {
                tokio::spawn(serve(stream));
            }
        }
    });
    addr
}

#[tokio::test]
async fn mutual_tls_verifies_client_and_server() {
    let dir = tempfile::tempdir().expect("a temporary directory should be created");
    let (ours, theirs) = (new_ca("ours"), new_ca("theirs"));
    let addr = tls_server(&ours).await;
    let good = certificates(dir.path(), &ours, "good");
    let outsider = certificates(dir.path(), &theirs, "outsider");

    let request = async |files: &TlsFiles| {
        let credentials = Credentials::new(files, None).expect("failed to load the TLS files");
        let client = Client::from(Connection::new(Host::Tls(addr.clone()), Vec::new(), Some(&credentials)));
        client.get("/echo").await
    };
    request(&good).await.expect("valid client and server certificates must be accepted");
    request(&TlsFiles { ca: outsider.ca.clone(), ..good.clone() })
        .await
        .expect_err("a server certificate from another CA must be rejected");
    let rejected = TlsFiles { ca: good.ca.clone(), ..outsider.clone() };
    let error = request(&rejected).await.expect_err("a client certificate from another CA must be rejected");
    assert!(error.is_unreachable());
}

#[tokio::test]
async fn token_is_sent_only_over_tls() {
    let (dir, plain) = unix();
    let ca = new_ca("a");
    let credentials = Credentials::new(&certificates(dir.path(), &ca, "x"), Some("secret\n")).unwrap();
    let tls = Host::Tls(tls_server(&ca).await);
    for (host, expected) in [(tls, json!("Bearer secret")), (plain.host(), Value::Null)] {
        let client = Client::from(Connection::new(host, Vec::new(), Some(&credentials)));
        assert_eq!(client.get("/echo").await.unwrap()["token"], expected);
    }
}

#[tokio::test]
async fn tls_file_errors_name_flag_or_file() {
    let dir = tempfile::tempdir().expect("a temporary directory should be created");
    let files = certificates(dir.path(), &new_ca("a"), "x");
    let missing = TlsFiles { key: None, ..files.clone() };
    let error = missing.load().expect_err("the missing key should be reported");
    assert!(error.to_string().contains("--tls-key") && error.code() == 2);
    let corrupt = TlsFiles { cert: Some(Pem { origin: "x.cert".into(), data: "not PEM".into() }), ..files };
    assert!(corrupt.load().expect_err("the corrupt file should be rejected").to_string().contains("x.cert"));
}
