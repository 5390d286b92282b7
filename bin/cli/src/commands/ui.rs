//! `shoal ui`: a local proxy for the dashboard, which the node renders. It authenticates one
//! browser with a one-time link and forwards its requests.

use std::convert::Infallible;
use std::io::{self, Write as _};
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::combinators::BoxBody;
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::body::Incoming;
use hyper::header::{
    CONNECTION, CONTENT_TYPE, COOKIE, HOST, HeaderValue, LOCATION, ORIGIN, SET_COOKIE, TRANSFER_ENCODING,
};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{HeaderMap, Request, Response, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use parking_lot::Mutex;
use rand::Rng as _;
use tokio::net::TcpListener;
use tokio::sync::Semaphore;

use crate::args::UiArgs;
use crate::client::Client;
use crate::connection::MANAGER_PROBE;
use crate::error::{CliError, Outcome};
use crate::http_server::constant_time_eq;
use crate::output::{hex, print};
use crate::platform;

/// Maximum number of concurrent browser connections.
const CONNECTIONS_MAX: usize = 64;
/// Maximum size of a request body.
const FORM_BYTES_MAX: usize = 2 << 20;
const HEADER_TIMEOUT: Duration = Duration::from_secs(60);
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);
/// Path prefix of the printed link, which is followed by the token. The [`Launcher`] uses
/// `LAUNCHER_PATH` instead.
const LINK_PATH: &str = "/ui/?token=";
const LAUNCHER_PATH: &str = "/open?token=";

type Body = BoxBody<Bytes, hyper::Error>;

/// Serves the dashboard until the process is terminated.
pub(crate) async fn run(client: &Client, args: &UiArgs) -> Outcome {
    // Check access first, so that an error appears in the terminal instead of the browser.
    client.get(MANAGER_PROBE).await?;
    // Use a random loopback address, because browsers send cookies to all ports of an address.
    let [a, b, c, _] = rand::rng().next_u32().to_be_bytes();
    let address = Ipv4Addr::new(127, a.max(1), b, c.clamp(1, 254));
    let listener = TcpListener::bind((address, args.port))
        .await
        .map_err(|error| CliError::Failed(format!("failed to listen on --port {}: {error}", args.port)))?;
    let address = listener.local_addr().map_err(CliError::failed)?.to_string();
    let proxy = Arc::new(UiProxy::new(client.clone(), address));
    let token = proxy.issue_token();
    print(&format!("http://{}{LINK_PATH}{token}\n", proxy.address));
    print_status!("The link can be used once, in one browser. Press Ctrl-C to stop the dashboard.");
    if !args.no_open {
        *proxy.launcher.lock() = open(&format!("http://{}{LAUNCHER_PATH}{token}", proxy.address));
    }
    let permits = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    loop {
        let permit = Arc::clone(&permits).acquire_owned().await.map_err(CliError::failed)?;
        let Ok((stream, _)) = listener.accept().await else {
            tokio::time::sleep(ACCEPT_BACKOFF).await;
            continue;
        };
        // Live updates are small messages and must not be delayed by Nagle's algorithm.
        let _ = stream.set_nodelay(true);
        let proxy = Arc::clone(&proxy);
        tokio::spawn(async move {
            let service = service_fn(|request| {
                let proxy = Arc::clone(&proxy);
                async move { Ok::<_, Infallible>(proxy.reply(request).await) }
            });
            let mut server = http1::Builder::new();
            server.timer(TokioTimer::new()).header_read_timeout(HEADER_TIMEOUT);
            // Ignore errors: browsers may disconnect at any time.
            let _ = server.serve_connection(TokioIo::new(stream), service).await;
            drop(permit);
        });
    }
}

/// Opens the link in the user's browser, if one is available. Failures are ignored, because the
/// link is also printed.
fn open(link: &str) -> Option<Launcher> {
    let launcher = platform::has_desktop().then(|| Launcher::create(link))?.ok()?;
    platform::open_document(&launcher.0).ok()?;
    Some(launcher)
}

/// A private HTML file that redirects to a link. It keeps the token off command lines, which other
/// users can read. Removed on drop.
struct Launcher(PathBuf);

impl Launcher {
    fn create(link: &str) -> io::Result<Self> {
        let directory = std::env::var_os("XDG_RUNTIME_DIR").map_or_else(std::env::temp_dir, PathBuf::from);
        let path = directory.join(format!("shoal-ui-{:016x}.html", rand::rng().next_u64()));
        let mut file = platform::create_private(&path)?;
        let launcher = Self(path);
        file.write_all(refresh_page(link).as_bytes())?;
        Ok(launcher)
    }
}

impl Drop for Launcher {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(&self.0);
    }
}

fn refresh_page(to: &str) -> String {
    format!("<!DOCTYPE html><title>Shoal</title><meta http-equiv=\"refresh\" content=\"0;url={to}\">")
}

fn secret() -> String {
    let mut bytes = [0; 32];
    rand::rng().fill_bytes(&mut bytes);
    hex(&bytes)
}

/// Proxy that authenticates one browser and forwards its requests to the node.
struct UiProxy {
    client: Client,
    /// Listen address, as it appears in the `Host` header.
    address: String,
    /// One-time token of the link, or `None` once it has been used.
    token: Mutex<Option<String>>,
    /// Temporary file that opened the link in the browser. Removed once the token is used.
    launcher: Mutex<Option<Launcher>>,
    /// Session cookie value, which authenticates all later requests.
    session: String,
}

impl UiProxy {
    fn new(client: Client, address: String) -> Self {
        Self { client, address, token: Mutex::default(), launcher: Mutex::default(), session: secret() }
    }

    fn issue_token(&self) -> String {
        self.token.lock().insert(secret()).clone()
    }

    fn cookie(&self) -> String {
        format!("shoal={}", self.session)
    }

    /// Returns whether `token` is valid, and if so invalidates it.
    fn redeem(&self, token: &str) -> bool {
        let is_valid = self.token.lock().take_if(|wanted| constant_time_eq(wanted, token)).is_some();
        if is_valid {
            *self.launcher.lock() = None;
        }
        is_valid
    }

    fn with_cookie(&self, mut response: Response<Body>) -> Response<Body> {
        if let Ok(cookie) = format!("{}; Path=/; HttpOnly; SameSite=Strict", self.cookie()).parse() {
            response.headers_mut().insert(SET_COOKIE, cookie);
        }
        response
    }

    async fn reply(&self, request: Request<Incoming>) -> Response<Body> {
        let path = request.uri().path_and_query().map_or("/", |path| path.as_str()).to_owned();
        let headers = request.headers();
        // Guard against DNS rebinding: another site's name may resolve to this address.
        if !self.matches_address(headers, HOST.as_str(), "")
            || !self.matches_address(headers, ORIGIN.as_str(), "http://")
        {
            return reject("the Host or Origin header does not match the dashboard's address");
        }
        if path.strip_prefix(LINK_PATH).is_some_and(|token| self.redeem(token)) {
            return self.with_cookie(redirect("/ui/"));
        }
        if path.strip_prefix(LAUNCHER_PATH).is_some_and(|token| self.redeem(token)) {
            // Use a meta refresh: after an HTTP redirect, the navigation would still count as
            // cross-site because it began at the launcher file.
            let mut page = text(StatusCode::OK, &refresh_page("/ui/"));
            page.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("text/html; charset=utf-8"));
            return self.with_cookie(page);
        }
        // Pages on other ports of this address count as the same site and can make the browser send
        // the cookie, so reject requests from other origins.
        if headers.get("sec-fetch-site").is_some_and(|site| site != "same-origin" && site != "none") {
            return reject("requests from other sites are not allowed");
        }
        let cookies = headers.get_all(COOKIE).iter().filter_map(|cookies| cookies.to_str().ok());
        let own = self.cookie();
        if !cookies.flat_map(|cookies| cookies.split("; ")).any(|cookie| constant_time_eq(cookie, &own)) {
            return reject(
                "this link has already been used or belongs to another browser: run `shoal ui` again",
            );
        }
        match path.as_str() {
            "/" => redirect("/ui/"),
            // Browsers request this for the redirect page, and log an error if it is missing.
            "/favicon.ico" => redirect("/ui/icon.svg"),
            path if path.starts_with("/ui/") => self.pass(path, request).await,
            _ => text(StatusCode::NOT_FOUND, "not found: the dashboard is at /ui/"),
        }
    }

    /// Returns whether a header matches the proxy's address. A missing header is accepted, except
    /// `Host`.
    fn matches_address(&self, headers: &HeaderMap, name: &str, scheme: &str) -> bool {
        let Some(value) = headers.get(name) else { return name != HOST.as_str() };
        value.as_bytes() == format!("{scheme}{}", self.address).as_bytes()
    }

    async fn pass(&self, path: &str, request: Request<Incoming>) -> Response<Body> {
        let method = request.method().clone();
        let kind = request.headers().get(CONTENT_TYPE).and_then(|kind| kind.to_str().ok()).map(str::to_owned);
        let headers: Vec<(&str, String)> = kind.into_iter().map(|kind| ("content-type", kind)).collect();
        let Ok(form) = Limited::new(request.into_body(), FORM_BYTES_MAX).collect().await else {
            return text(StatusCode::PAYLOAD_TOO_LARGE, "the form is too large or incomplete");
        };
        match self.client.relay(method, path, &headers, form.to_bytes()).await {
            Ok(reply) => {
                let (mut head, body) = reply.into_parts();
                head.headers.remove(CONNECTION);
                head.headers.remove(TRANSFER_ENCODING);
                Response::from_parts(head, body.boxed())
            }
            Err(error) => text(StatusCode::BAD_GATEWAY, &error.to_string()),
        }
    }
}

fn text(status: StatusCode, text: &str) -> Response<Body> {
    let body = Full::new(Bytes::from(format!("{text}\n"))).map_err(|never| match never {}).boxed();
    let mut reply = Response::new(body);
    *reply.status_mut() = status;
    reply
}

fn reject(why: &str) -> Response<Body> {
    text(StatusCode::FORBIDDEN, why)
}

fn redirect(to: &'static str) -> Response<Body> {
    let mut reply = text(StatusCode::SEE_OTHER, to);
    reply.headers_mut().insert(LOCATION, HeaderValue::from_static(to));
    reply
}
