//! Connects through the proxy that `HTTPS_PROXY`, `HTTP_PROXY` and `NO_PROXY` select.
//!
//! The variables can contain a password, so errors name only the proxy's address. Callers set the
//! time limits.
//!
//! # Example
//!
//! ```
//! use shoal_http_proxy::Proxy;
//!
//! let destination = hyper::Uri::from_static("https://localhost:2376");
//! assert!(Proxy::for_destination(&destination)?.is_none());
//! # Ok::<(), shoal_http_proxy::ProxyError>(())
//! ```

#![forbid(unsafe_code)]

#[cfg(test)]
mod tests;

use std::error::Error;
use std::io;
use std::net::IpAddr;

use hyper::client::conn::http1;
use hyper::header::{HOST, HeaderValue, PROXY_AUTHORIZATION};
use hyper::http::uri::Scheme;
use hyper::{HeaderMap, Request, StatusCode, Uri};
use hyper_util::client::proxy::matcher::Matcher;
use hyper_util::rt::TokioIo;
use tokio::net::TcpStream;

type Cause = Box<dyn Error + Send + Sync>;

/// Why a proxy could not be used.
#[derive(Debug, thiserror::Error)]
pub enum ProxyError {
    #[error(
        "invalid {variable}: expected http://[USER:PASSWORD@]HOST[:PORT], with a percent-encoded password"
    )]
    Invalid { variable: &'static str },
    #[error("failed to connect to the proxy {proxy}: {cause}; to bypass it, add the host to NO_PROXY")]
    Unreachable { proxy: String, cause: io::Error },
    #[error("failed to connect through the proxy {proxy}: {cause}; to bypass it, add the host to NO_PROXY")]
    Tunnel { proxy: String, cause: Cause },
}

/// An HTTP proxy.
#[derive(Debug)]
pub struct Proxy {
    /// `HOST:PORT`.
    address: String,
    authorization: Option<HeaderValue>,
}

impl Proxy {
    /// Returns the proxy for an `http` or `https` URL, or `None` for a direct connection.
    ///
    /// # Errors
    /// Fails if the variable that applies is not the URL of an HTTP proxy.
    pub fn for_destination(destination: &Uri) -> Result<Option<Self>, ProxyError> {
        Self::select(destination, |name| std::env::var(name).ok())
    }

    fn select(destination: &Uri, env: impl Fn(&str) -> Option<String>) -> Result<Option<Self>, ProxyError> {
        let read =
            |name: &str| [name, &name.to_lowercase()].into_iter().filter_map(&env).find(|it| !it.is_empty());
        let variable =
            if destination.scheme() == Some(&Scheme::HTTPS) { "HTTPS_PROXY" } else { "HTTP_PROXY" };

        let Some(url) = read(variable) else { return Ok(None) };
        if is_direct(destination, &read("NO_PROXY").unwrap_or_default()) {
            return Ok(None);
        }

        Self::parse(&url, destination).map(Some).ok_or(ProxyError::Invalid { variable })
    }

    fn parse(url: &str, destination: &Uri) -> Option<Self> {
        let found = Matcher::builder().all(url).build_lossy().intercept(destination)?;
        let (uri, authorization) = (found.uri(), found.basic_auth().cloned());

        // With an unescaped `/` or `@` in the password, a part of the credentials becomes the address.
        let has_clear_host = url.matches('@').count() == usize::from(authorization.is_some());
        let address = format!("{}:{}", uri.host()?, uri.port_u16().unwrap_or(80));

        (has_clear_host && uri.scheme() == Some(&Scheme::HTTP)).then_some(Self { address, authorization })
    }

    /// Connects to the proxy itself, which forwards requests for absolute `http` URLs.
    ///
    /// # Errors
    /// Fails if the proxy is unreachable.
    pub async fn connect(&self) -> Result<TcpStream, ProxyError> {
        let connected = TcpStream::connect(&self.address).await;
        connected.map_err(|cause| ProxyError::Unreachable { proxy: self.address.clone(), cause })
    }

    /// Adds the proxy's credentials to a request that is sent to the proxy itself.
    pub fn authorize(&self, headers: &mut HeaderMap) {
        if let Some(value) = &self.authorization {
            headers.insert(PROXY_AUTHORIZATION, value.clone());
        }
    }

    /// Opens a tunnel to `HOST:PORT`, for a protocol in which the client speaks first.
    ///
    /// # Errors
    /// Fails if the proxy is unreachable, or does not open the tunnel.
    pub async fn tunnel(&self, destination: &str) -> Result<TcpStream, ProxyError> {
        let stream = self.connect().await?;
        let opened = Box::pin(self.request_tunnel(stream, destination)).await;
        opened.map_err(|cause| ProxyError::Tunnel { proxy: self.address.clone(), cause })
    }

    // hyper-util's tunnel hides the status, which distinguishes a blocked port from a failed host.
    async fn request_tunnel(&self, stream: TcpStream, destination: &str) -> Result<TcpStream, Cause> {
        let mut request = Request::connect(destination).header(HOST, destination).body(String::new())?;
        self.authorize(request.headers_mut());

        let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
        let exchange = async {
            let response = sender.send_request(request).await?;
            match response.status() {
                StatusCode::OK => Ok(hyper::upgrade::on(response).await?),
                status => Err(Cause::from(format!("it returned {status}"))),
            }
        };
        let drive = async { connection.with_upgrades().await.map_err(Cause::from) };
        let (upgraded, ()) = tokio::try_join!(exchange, drive)?;

        let parts = upgraded.downcast::<TokioIo<TcpStream>>().map_err(|_| "the connection was lost")?;
        Ok(parts.io.into_inner())
    }
}

/// Returns whether the destination is this machine, or is among the `exceptions`.
fn is_direct(destination: &Uri, exceptions: &str) -> bool {
    let host = destination.host().unwrap_or_default().trim_matches(['[', ']']);
    if host.eq_ignore_ascii_case("localhost") || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback()) {
        return true;
    }

    // Docker also accepts `HOST:PORT` and `*.DOMAIN`, and applies `*` to addresses.
    let default_port = if destination.scheme() == Some(&Scheme::HTTPS) { 443 } else { 80 };
    let port = format!(":{}", destination.port_u16().unwrap_or(default_port));
    let entries = exceptions.split(',').map(|it| it.trim().trim_end_matches(&port).trim_start_matches("*."));
    let entries: Vec<_> = entries.collect();

    let matcher = Matcher::builder().all("http://any").no(entries.join(",")).build_lossy();
    entries.contains(&"*") || matcher.intercept(destination).is_none()
}
