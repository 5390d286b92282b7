//! The HTTP and TCP probes of the catalog's health checks.
//!
//! Clients choose the targets. A probe therefore connects only to addresses that its check allows,
//! follows no redirects, and never reads a response body. Its output has no path or query, because
//! they may contain credentials.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, LazyLock};

use bytes::Bytes;
use http_body_util::Full;
use hyper::header::{ACCEPT, CONNECTION, HOST, HeaderValue, USER_AGENT};
use hyper::http::uri::Scheme;
use hyper::{Request, StatusCode, Uri};
use hyper_rustls::MaybeHttpsStream;
use hyper_util::rt::TokioIo;
use rustls::ClientConfig;
use shoal_actors::discovery::ProbeCheck;
use shoal_net::pki::unverified;
use shoal_net::{EventThread, Namespace};
use shoal_state::catalog::{Check, CheckKind, CheckStatus, Health, HttpCheck};
use tokio::net::{TcpSocket, TcpStream, lookup_host};
use tokio::task::JoinSet;

use crate::http_client::{handshake, origin_form, tls_config};

/// Maximum size of a response's status line and headers.
const HEAD_BYTES_MAX: usize = 32 << 10;

/// Returns a callback that runs probes on their own thread, so that TLS handshakes cannot delay the
/// actors. The thread starts with the first probe.
pub(crate) fn probe_check() -> ProbeCheck {
    static THREAD: LazyLock<io::Result<EventThread>> = LazyLock::new(|| EventThread::start("checks"));
    Arc::new(|check, addresses, overlay| {
        Box::pin(async move {
            // Dropping the set cancels the probe.
            let mut task = JoinSet::new();
            if let Ok(thread) = &*THREAD {
                task.spawn_on(
                    async move { probe(&check, &addresses, overlay.as_ref()).await },
                    thread.runtime(),
                );
            }
            let status = task.join_next().await.and_then(Result::ok);
            status.unwrap_or_else(|| critical("failed to run the probe".into()))
        })
    })
}

fn critical(output: String) -> CheckStatus {
    CheckStatus { health: Health::Critical, output }
}

async fn probe(check: &Check, addresses: &[IpAddr], overlay: Option<&Namespace>) -> CheckStatus {
    let target = Target { check, addresses, overlay };
    let result = match &check.spec.kind {
        CheckKind::Http { request, timeout, .. } => {
            tokio::time::timeout(*timeout, target.http(request)).await
        }
        CheckKind::Tcp { address, timeout, .. } => tokio::time::timeout(*timeout, target.tcp(address)).await,
        _ => return critical("the check has no probe".into()),
    };
    result.unwrap_or_else(|_| Err("the check timed out".into())).unwrap_or_else(critical)
}

struct Target<'a> {
    check: &'a Check,
    /// The addresses of the target's name in an overlay network, if it has any.
    addresses: &'a [IpAddr],
    /// The namespace of the check's overlay network.
    overlay: Option<&'a Namespace>,
}

impl Target<'_> {
    /// Resolves the host once and connects to a checked address, so DNS cannot change it in between.
    async fn connect(&self, host: &str, port: u16) -> Result<TcpStream, String> {
        let mut addresses: Vec<_> = self.addresses.iter().map(|ip| SocketAddr::new(*ip, port)).collect();
        if addresses.is_empty() {
            let name = host.trim_matches(['[', ']']);
            if self.check.is_confined && name.parse::<IpAddr>().is_err() {
                return Err(format!("failed to resolve {host}: it is not a name in the client's network"));
            }
            let resolved = lookup_host((name, port)).await;
            addresses.extend(resolved.map_err(|error| format!("failed to resolve {host}: {error}"))?);
        }
        let allowed = &self.check.allowed_targets;
        addresses.retain(|address| allowed.iter().any(|range| range.contains(&address.ip().to_canonical())));
        if addresses.is_empty() {
            return Err(format!(
                "failed to connect to {host}: it is not the client's own address, and no address grant covers it"
            ));
        }
        let mut stream = Err(io::ErrorKind::AddrNotAvailable.into());
        for address in addresses {
            if stream.is_err() {
                stream = self.open(address).await;
            }
        }
        stream.map_err(|error| format!("failed to connect to {host}:{port}: {error}"))
    }

    /// Connects inside the overlay namespace if it has a route to `address`, and otherwise on the host.
    async fn open(&self, address: SocketAddr) -> io::Result<TcpStream> {
        if let Some(overlay) = self.overlay.filter(|_| !address.ip().is_loopback()) {
            let socket =
                overlay.enter(if address.is_ipv4() { TcpSocket::new_v4 } else { TcpSocket::new_v6 })?;
            match socket.connect(address).await {
                Err(error) if error.kind() == io::ErrorKind::NetworkUnreachable => {}
                connected => return connected,
            }
        }
        TcpStream::connect(address).await
    }

    async fn tcp(&self, address: &str) -> Result<CheckStatus, String> {
        let parts = address.rsplit_once(':').and_then(|(host, port)| Some((host, port.parse().ok()?)));
        let (host, port) = parts.ok_or("invalid TCP address: expected HOST:PORT")?;
        self.connect(host, port).await?;
        Ok(CheckStatus { health: Health::Passing, output: format!("TCP connect {address}: Success") })
    }

    async fn http(&self, check: &HttpCheck) -> Result<CheckStatus, String> {
        let uri: Uri = check.url.parse().map_err(|error| format!("invalid URL: {error}"))?;
        let host = uri.host().ok_or("invalid URL: expected a host")?;
        let is_https = uri.scheme() == Some(&Scheme::HTTPS);
        let port = uri.port_u16().unwrap_or(if is_https { 443 } else { 80 });
        let request = request(check, &uri).map_err(|error| format!("invalid request: {error}"))?;
        let method = request.method().clone();
        let stream = TokioIo::new(self.connect(host, port).await?);
        let stream = if is_https {
            let config = if check.tls_skip_verify { unverified_tls_config()? } else { tls_config().await? };
            let name = if check.tls_server_name.is_empty() { host } else { &check.tls_server_name };
            handshake(stream, config, name).await?
        } else {
            MaybeHttpsStream::Http(stream)
        };
        let failed = |error: hyper::Error| format!("failed to get a response from {host}:{port}: {error}");
        let mut builder = hyper::client::conn::http1::Builder::new();
        let (mut sender, connection) =
            builder.max_buf_size(HEAD_BYTES_MAX).handshake(stream).await.map_err(failed)?;
        let mut task = JoinSet::new();
        task.spawn(connection);
        let status = sender.send_request(request).await.map_err(failed)?.status();
        let health = match status {
            StatusCode::TOO_MANY_REQUESTS => Health::Warning,
            _ if status.is_success() => Health::Passing,
            _ => Health::Critical,
        };
        Ok(CheckStatus { health, output: format!("HTTP {method} {host}:{port}: {status}") })
    }
}

/// The default headers are Consul's.
fn request(check: &HttpCheck, uri: &Uri) -> Result<Request<Full<Bytes>>, hyper::http::Error> {
    let method = if check.method.is_empty() { "GET" } else { &check.method };
    let mut builder = Request::builder().method(method).uri(origin_form(uri));
    for (name, value) in &check.headers {
        builder = builder.header(name, &value.0[..]);
    }
    let mut request = builder.body(Full::new(Bytes::from(check.body.0.clone())))?;
    let authority = uri.authority().map_or("", |authority| authority.as_str());
    let (user, host) = authority.rsplit_once('@').unwrap_or(("", authority));
    let defaults = [
        (HOST, host),
        (USER_AGENT, "Consul Health Check"),
        (ACCEPT, "text/plain, text/*, */*"),
        (CONNECTION, "close"),
    ];
    for (name, value) in defaults {
        request.headers_mut().entry(name).or_insert(HeaderValue::from_bytes(value.as_bytes())?);
    }
    if !user.is_empty() {
        let mut credentials: Vec<u8> = percent_encoding::percent_decode_str(user).collect();
        credentials.extend((!user.contains(':')).then_some(b':'));
        let value =
            format!("Basic {}", base64::Engine::encode(&base64::prelude::BASE64_STANDARD, credentials));
        request.headers_mut().entry(hyper::header::AUTHORIZATION).or_insert(HeaderValue::from_str(&value)?);
    }
    Ok(request)
}

/// Returns the TLS configuration for `TLSSkipVerify`.
fn unverified_tls_config() -> Result<Arc<ClientConfig>, String> {
    unverified::client_config().map(Arc::new).map_err(|error| error.to_string())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use shoal_state::catalog::CheckSpec;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;

    use super::*;
    use crate::http_client::tests::{authority, start_server};

    const LONG: Duration = Duration::from_secs(60);

    fn check(kind: CheckKind) -> Check {
        let spec = CheckSpec { kind, ..CheckSpec::default() };
        Check { spec, allowed_targets: vec!["127.0.0.1/32".parse().unwrap()], ..Check::default() }
    }

    fn http(url: String, tls_skip_verify: bool, timeout: Duration) -> Check {
        let request = Box::new(HttpCheck { url, tls_skip_verify, ..HttpCheck::default() });
        check(CheckKind::Http { request, interval: LONG, timeout })
    }

    #[tokio::test]
    async fn http_status_determines_health_and_output_has_no_secrets() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let check = Arc::new(http(format!("http://u:secret@{address}/up?secret"), false, LONG));
        for (code, health) in
            [(204, Health::Passing), (429, Health::Warning), (302, Health::Critical), (503, Health::Critical)]
        {
            let serving = async {
                let (mut stream, _) = listener.accept().await.unwrap();
                let mut request = [0; 1024];
                let read = stream.read(&mut request).await.unwrap();
                let request = String::from_utf8_lossy(&request[..read]);
                assert!(request.starts_with("GET /up?secret ") && request.contains("Basic dTpzZWNyZXQ="));
                let response = format!("HTTP/1.1 {code} secret\r\nLocation: /\r\n\r\nsecret");
                stream.write_all(response.as_bytes()).await.unwrap();
            };
            let (status, ()) = tokio::join!(probe_check()(Arc::clone(&check), Vec::new(), None), serving);
            assert_eq!(status.health, health, "{status:?}");
            assert!(status.output.contains(&format!(": {code} ")) && !status.output.contains("secret"));
        }
        let silent = http(format!("http://{address}"), false, Duration::from_millis(20));
        assert_eq!(probe(&silent, &[], None).await, critical("the check timed out".into()));
    }

    #[tokio::test]
    async fn probe_connects_only_to_allowed_addresses() {
        let listener = TcpListener::bind("0.0.0.0:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let [own, other] = [1, 2].map(|host| IpAddr::from([127, 0, 0, host]));
        for (host, overlay, health) in [
            ("localhost", vec![], Health::Passing),
            ("127.0.0.2", vec![], Health::Critical),
            ("web", vec![other, own], Health::Passing),
            ("web", vec![other], Health::Critical),
        ] {
            let tcp =
                check(CheckKind::Tcp { address: format!("{host}:{port}"), interval: LONG, timeout: LONG });
            assert_eq!(probe(&tcp, &overlay, None).await.health, health, "{host} {overlay:?}");
        }
    }

    #[tokio::test]
    async fn confined_check_does_not_resolve_names_on_the_host() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        for (host, health) in [("localhost", Health::Critical), ("127.0.0.1", Health::Passing)] {
            let tcp = CheckKind::Tcp { address: format!("{host}:{port}"), interval: LONG, timeout: LONG };
            assert_eq!(probe(&Check { is_confined: true, ..check(tcp) }, &[], None).await.health, health);
        }
    }

    #[tokio::test]
    async fn untrusted_certificate_passes_only_with_skip_verify() {
        let url = format!("https://localhost:{}/", start_server(&authority("other")).await);
        for (skips, health) in [(true, Health::Passing), (false, Health::Critical)] {
            assert_eq!(probe(&http(url.clone(), skips, LONG), &[], None).await.health, health);
        }
    }
}
