//! HTTP and HTTPS client for external URLs. It fetches autoscaling metrics, such as a queue length
//! or a Prometheus query result, and calls webhooks, Loki, certificate authorities and DNS providers.
//!
//! It does not follow redirects. Paths and queries may contain credentials, so errors and logs
//! include only the host.

use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use bytes::Bytes;
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::header::{AUTHORIZATION, CONTENT_TYPE, HOST, HeaderValue};
use hyper::http::uri::Scheme;
use hyper::{Request, Response, Uri};
use hyper_rustls::{ConfigBuilderExt as _, HttpsConnector, MaybeHttpsStream};
use hyper_util::rt::TokioIo;
use rustls::ClientConfig;
use serde_json::Value;
use shoal_actors::leader::autoscaler::{Destinations, FetchMetric};
use shoal_http_proxy::Proxy;
use shoal_model::labels::{LOCAL_URLS, NotAllowed};
use shoal_model::{is_local, is_local_host};
use shoal_net::limits::LogLimit;
use tokio::net::{TcpStream, lookup_host};
use tokio::sync::OnceCell;
use tower::{Service as _, service_fn};

/// Maximum size of a response body.
const RESPONSE_BYTES_MAX: usize = 64 << 10;
/// Behind a proxy, queries for external names may get no answer.
const PROXIED_LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);

pub(crate) fn query() -> FetchMetric {
    static FAILURES: LazyLock<LogLimit> = LazyLock::new(LogLimit::default);
    Arc::new(|url, destinations| {
        Box::pin(async move {
            let response = get(&url, destinations).await;
            let value = response.and_then(|body| {
                number(&body).ok_or_else(|| "expected a number or a Prometheus query result".to_owned())
            });
            if let Err(error) = &value
                && let Some(times) = FAILURES.should_log()
            {
                let uri = url.parse::<Uri>().unwrap_or_default();
                tracing::warn!(host = uri.host(), error, times, "failed to fetch an autoscaling metric");
            }
            value.ok()
        })
    })
}

/// Builds a POST request. Credentials in the URL are sent with basic authentication.
pub(crate) fn post(url: &str, content_type: &str, body: String) -> Result<Request<Bytes>, String> {
    let uri: Uri = url.parse().map_err(|_| "the URL is invalid")?;
    let mut request = Request::post(&uri).header(CONTENT_TYPE, content_type);
    if let Some(credentials) = user_info(&uri) {
        request = request.header(AUTHORIZATION, format!("Basic {}", BASE64_STANDARD.encode(credentials)));
    }
    request.body(Bytes::from(body)).map_err(|error| error.to_string())
}

/// Returns the decoded part of a URL before its `@`.
pub(crate) fn user_info(uri: &Uri) -> Option<String> {
    let (encoded, _) = uri.authority()?.as_str().rsplit_once('@')?;
    Some(percent_encoding::percent_decode_str(encoded).decode_utf8_lossy().into_owned())
}

/// Describes a response whose status is not a success. The body is omitted, because it can repeat
/// the request.
pub(crate) fn rejection<B>(response: &Response<B>) -> Option<String> {
    (!response.status().is_success()).then(|| format!("the server returned {}", response.status()))
}

/// Resolves the host once and connects to a checked address, so DNS cannot change it in between.
async fn connect(host: &str, port: u16, destinations: Destinations) -> Result<TcpStream, String> {
    static REJECTIONS: LazyLock<LogLimit> = LazyLock::new(LogLimit::default);
    let resolved =
        lookup_host((host.trim_matches(['[', ']']), port)).await.map_err(|error| error.to_string())?;
    let (allowed, rejected): (Vec<SocketAddr>, Vec<SocketAddr>) =
        resolved.partition(|address| destinations == Destinations::Any || !is_local(address.ip()));
    if let ([], [address, ..]) = (&allowed[..], &rejected[..]) {
        let error = format!("{host} resolves to {}, and {}", address.ip(), NotAllowed(LOCAL_URLS));
        if let Some(times) = REJECTIONS.should_log() {
            tracing::warn!(error, times, "rejected a scaling or webhook URL");
        }
        return Err(error);
    }
    TcpStream::connect(&allowed[..]).await.map_err(|error| error.to_string())
}

/// Keeps a URL from reaching the local addresses of the proxy's machine. A name that only the proxy
/// can resolve is left to the proxy's own rules.
async fn check_proxied(host: &str, destinations: Destinations) -> Result<(), String> {
    if destinations == Destinations::Any {
        return Ok(());
    }

    let lookup = tokio::time::timeout(PROXIED_LOOKUP_TIMEOUT, lookup_host((host, 0))).await;
    let mut addresses = lookup.ok().and_then(Result::ok).into_iter().flatten();
    if is_local_host(host) || addresses.any(|address| is_local(address.ip())) {
        return Err(format!("{host} is a local address, and {}", NotAllowed(LOCAL_URLS)));
    }
    Ok(())
}

/// Returns the TLS configuration with the system's root certificates, or those in `SSL_CERT_FILE`
/// and `SSL_CERT_DIR`. They are loaded on first use, and only a success is cached.
pub(crate) async fn tls_config() -> Result<Arc<ClientConfig>, String> {
    static CONFIG: OnceCell<Arc<ClientConfig>> = OnceCell::const_new();
    let load = || {
        let provider = shoal_net::pki::crypto_provider();
        let builder = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
        let builder = builder.map_err(|error| error.to_string())?.with_native_roots().map_err(|error| {
            format!("failed to load CA certificates: {error}: install ca-certificates or set SSL_CERT_FILE")
        })?;
        Ok(Arc::new(builder.with_no_client_auth()))
    };
    let loading =
        || async move { tokio::task::spawn_blocking(load).await.map_err(|error| error.to_string())? };
    CONFIG.get_or_try_init(loading).await.cloned()
}

/// Connects to `host`. For an `https` URL, also performs the TLS handshake and verifies the
/// server's certificate.
async fn open(
    uri: &Uri,
    host: &str,
    proxy: Option<&Proxy>,
    (destinations, tls): (Destinations, Option<Arc<ClientConfig>>),
) -> Result<MaybeHttpsStream<TokioIo<TcpStream>>, String> {
    let is_https = uri.scheme() == Some(&Scheme::HTTPS);
    let port = uri.port_u16().unwrap_or(if is_https { 443 } else { 80 });
    let stream = TokioIo::new(match proxy {
        None => connect(host, port, destinations).await?,
        Some(proxy) => {
            check_proxied(host, destinations).await?;
            let opened =
                if is_https { proxy.tunnel(&format!("{host}:{port}")).await } else { proxy.connect().await };
            opened.map_err(|error| error.to_string())?
        }
    });
    if !is_https {
        return Ok(MaybeHttpsStream::Http(stream));
    }
    let tls = match tls {
        Some(tls) => tls,
        None => tls_config().await?,
    };
    handshake(stream, tls, host).await
}

/// Performs a TLS handshake with the server `host` on an open connection.
pub(crate) async fn handshake(
    stream: TokioIo<TcpStream>,
    config: Arc<ClientConfig>,
    host: &str,
) -> Result<MaybeHttpsStream<TokioIo<TcpStream>>, String> {
    let uri = format!("https://{host}").parse().map_err(|_| format!("invalid TLS server name {host:?}"))?;
    // Give the connector the checked connection, so that it does not resolve the host again.
    let mut stream = Some(stream);
    let connected = service_fn(move |_: Uri| {
        std::future::ready(stream.take().ok_or_else(|| io::Error::from(io::ErrorKind::NotConnected)))
    });
    let handshake = HttpsConnector::from((connected, config)).call(uri);
    handshake.await.map_err(|error| format!("TLS handshake with {host} failed: {error}"))
}

/// Returns the path and query. Unlike `path_and_query`, it has the slash that `http://host?query`
/// lacks.
pub(crate) fn origin_form(uri: &Uri) -> String {
    uri.query().map_or_else(|| uri.path().to_owned(), |query| format!("{}?{query}", uri.path()))
}

pub(crate) async fn get(url: &str, destinations: Destinations) -> Result<Bytes, String> {
    let request = Request::get(url).body(Bytes::new()).map_err(|error| error.to_string())?;
    let response = exchange(request, destinations, None).await?;
    rejection(&response).map_or_else(|| Ok(response.body().clone()), Err)
}

/// Like [`send`], but also reads the response's body.
pub(crate) async fn exchange(
    request: Request<Bytes>,
    destinations: Destinations,
    tls: Option<Arc<ClientConfig>>,
) -> Result<Response<Bytes>, String> {
    let (head, body) = send(request, destinations, tls).await?.into_parts();
    let body = Limited::new(body, RESPONSE_BYTES_MAX).collect().await.map_err(|error| error.to_string())?;
    Ok(Response::from_parts(head, body.to_bytes()))
}

/// Sends a request with an absolute URI on a new connection. `tls` replaces the system's roots.
pub(crate) async fn send(
    request: Request<Bytes>,
    destinations: Destinations,
    tls: Option<Arc<ClientConfig>>,
) -> Result<Response<hyper::body::Incoming>, String> {
    let (mut head, body) = request.into_parts();
    let uri = head.uri.clone();
    let host = uri.host().ok_or("the URL has no host")?;
    let text = |error: &dyn std::error::Error| error.to_string();
    let proxy = Proxy::for_destination(&uri).map_err(|error| text(&error))?;
    let stream = open(&uri, host, proxy.as_ref(), (destinations, tls)).await?;
    let (mut sender, connection) =
        hyper::client::conn::http1::handshake(stream).await.map_err(|error| text(&error))?;
    // The connection task ends when `sender` and the response are dropped.
    tokio::spawn(connection);
    let authority = uri.authority().and_then(|it| it.as_str().rsplit('@').next()).unwrap_or(host);
    head.headers.insert(HOST, HeaderValue::try_from(authority).map_err(|error| text(&error))?);

    let mut target = origin_form(&uri);
    if let Some(proxy) = proxy.filter(|_| uri.scheme() != Some(&Scheme::HTTPS)) {
        proxy.authorize(&mut head.headers);
        target = format!("http://{authority}{target}");
    }
    head.uri = Uri::try_from(target).map_err(|error| text(&error))?;
    sender.send_request(Request::from_parts(head, Full::new(body))).await.map_err(|error| text(&error))
}

/// Parses a plain number, or the first value of a Prometheus query response.
fn number(response: &[u8]) -> Option<f64> {
    let text = std::str::from_utf8(response).ok()?.trim();
    if let Ok(number) = text.parse() {
        return Some(number);
    }
    let response: Value = serde_json::from_str(text).ok()?;
    let result = &response["data"]["result"];
    // A vector result is a list of series with `[time, value]` pairs. A scalar is one such pair.
    let value = result.pointer("/0/value/1").or_else(|| result.get(1))?;
    value.as_str()?.parse().ok()
}

#[cfg(test)]
pub(crate) mod tests {
    use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
    use rustls::ServerConfig;
    use rustls::pki_types::PrivateKeyDer;
    use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
    use tokio::net::TcpListener;
    use tokio_rustls::TlsAcceptor;

    use super::*;

    #[test]
    fn plain_and_prometheus_numbers_are_parsed() {
        let vector = r#"{"status":"success","data":{"resultType":"vector","result":[{"metric":{},"value":[1,"42.5"]}]}}"#;
        let scalar = r#"{"status":"success","data":{"resultType":"scalar","result":[1,"7"]}}"#;
        let empty = r#"{"status":"success","data":{"resultType":"vector","result":[]}}"#;
        let read = ["12\n", vector, scalar, empty, "many", "{}", ""].map(|text| number(text.as_bytes()));
        assert_eq!(read, [Some(12.0), Some(42.5), Some(7.0), None, None, None, None]);
    }

    #[test]
    fn loopback_and_link_local_hosts_are_local() {
        for host in ["LocalHost", "127.9.9.9", "169.254.169.254", "[::1]", "[fe80::1]", "[::ffff:a9fe:a9fe]"]
        {
            assert!(is_local_host(host), "{host}");
        }
        assert!(!["10.0.0.1", "[fd00::1]", "prometheus"].into_iter().any(is_local_host));
    }

    #[tokio::test]
    async fn names_that_resolve_to_local_addresses_are_rejected() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        for host in ["localhost", "127.1", "2130706433", "0x7f.0.0.1", "0.0.0.0", "[::ffff:127.0.0.1]"] {
            let error = connect(host, port, Destinations::Remote).await.unwrap_err();
            assert!(error.contains("--allow local-urls"), "{host}: {error}");
            check_proxied(host, Destinations::Remote).await.expect_err(host);
        }
        check_proxied("192.0.2.1", Destinations::Remote).await.unwrap();
        connect("localhost", port, Destinations::Any).await.unwrap();
    }

    #[tokio::test]
    async fn url_without_path_requests_the_root() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}?of=mail", listener.local_addr().unwrap());
        let serving = async {
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut request = [0; 1024];
            let read = stream.read(&mut request).await.unwrap();
            assert!(request[..read].starts_with(b"GET /?of=mail HTTP/1.1"));
        };
        tokio::join!(serving, query()(url, Destinations::Any));
    }

    #[tokio::test]
    async fn metric_url_yields_number_only_on_success() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}/length?of=mail", listener.local_addr().unwrap());
        let serving = tokio::spawn(async move {
            for status in ["200 OK", "500 Oops"] {
                let (mut stream, _) = listener.accept().await.unwrap();
                let mut request = [0; 1024];
                let read = stream.read(&mut request).await.unwrap();
                assert!(request[..read].starts_with(b"GET /length?of=mail HTTP/1.1"));
                let response = format!("HTTP/1.1 {status}\r\nContent-Length: 2\r\n\r\n17");
                stream.write_all(response.as_bytes()).await.unwrap();
            }
        });
        assert_eq!(
            (query()(url.clone(), Destinations::Any).await, query()(url, Destinations::Any).await),
            (Some(17.0), None)
        );
        serving.await.unwrap();
    }

    pub(crate) fn authority(name: &str) -> CertifiedIssuer<'static, KeyPair> {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.distinguished_name.push(DnType::CommonName, name);
        CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap()
    }

    async fn respond(mut stream: impl AsyncRead + AsyncWrite + Unpin) -> io::Result<()> {
        let _ = stream.read(&mut [0; 1024]).await?;
        stream.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n17").await?;
        stream.shutdown().await
    }

    /// Starts a server for `localhost` that accepts both HTTP and HTTPS, and returns its port.
    pub(crate) async fn start_server(issuer: &CertifiedIssuer<'static, KeyPair>) -> u16 {
        const TLS_HANDSHAKE: u8 = 22;
        let key = KeyPair::generate().unwrap();
        let certificate =
            CertificateParams::new(["localhost".to_owned()]).unwrap().signed_by(&key, issuer).unwrap();
        let config = ServerConfig::builder_with_provider(shoal_net::pki::crypto_provider())
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(
                vec![certificate.der().clone()],
                PrivateKeyDer::Pkcs8(key.serialize_der().into()),
            );
        let acceptor = TlsAcceptor::from(Arc::new(config.unwrap()));
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let mut first = [0];
                if stream.peek(&mut first).await.is_ok() && first != [TLS_HANDSHAKE] {
                    let _ = respond(stream).await;
                } else if let Ok(stream) = acceptor.accept(stream).await {
                    let _ = respond(stream).await;
                }
            }
        });
        port
    }

    /// Each request runs in a child process, because the roots come from the environment and are
    /// cached.
    #[tokio::test]
    async fn https_requires_certificate_from_system_roots() {
        const URL_VARIABLE: &str = "SHOAL_TEST_URL";
        if let Ok(url) = std::env::var(URL_VARIABLE) {
            return println!("{:?}", get(&url, Destinations::Any).await);
        }
        let issuer = authority("trusted");
        let port = start_server(&issuer).await;
        let roots = tempfile::NamedTempFile::new().unwrap();
        for (pem, origin, expected) in [
            (issuer.pem(), "https://localhost", r#"Ok(b"17")"#),
            (issuer.pem(), "https://127.0.0.1", "not valid for name"),
            (authority("other").pem(), "https://localhost", "UnknownIssuer"),
            (String::new(), "https://localhost", "install ca-certificates"),
            (String::new(), "http://localhost", r#"Ok(b"17")"#),
        ] {
            std::fs::write(&roots, pem).unwrap();
            let output = tokio::process::Command::new(std::env::current_exe().unwrap())
                .args(["https_requires_certificate_from_system_roots", "--nocapture"])
                .env(URL_VARIABLE, format!("{origin}:{port}/secret?secret"))
                .env("SSL_CERT_FILE", roots.path())
                .env_remove("SSL_CERT_DIR")
                .output();
            let output = String::from_utf8(output.await.unwrap().stdout).unwrap();
            assert!(output.contains(expected) && !output.contains("secret"), "{origin}: {output}");
        }
    }

    #[tokio::test]
    async fn https_to_local_address_is_rejected() {
        let sent = get("https://localhost/", Destinations::Remote).await;
        assert!(sent.unwrap_err().contains("--allow local-urls"));
    }
}
