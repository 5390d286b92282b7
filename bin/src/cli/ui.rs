//! `shoal ui`: the cluster's page for a browser on this machine. The node makes it; this program lets in who has the link, and passes requests on.

use std::convert::Infallible;
use std::net::Ipv4Addr;
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::combinators::BoxBody;
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::body::Incoming;
use hyper::header::{
    CONNECTION, CONTENT_TYPE, COOKIE, HOST, LOCATION, ORIGIN, SET_COOKIE, TRANSFER_ENCODING,
};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{HeaderMap, Request, Response, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use parking_lot::Mutex;
use rand::RngCore as _;
use tokio::net::TcpListener;
use tokio::sync::Semaphore;

use super::args::UiArgs;
use super::client::Client;
use super::error::{CliError, Outcome};
use super::output::print;

/// Connections of browsers at once.
const CONNECTIONS_MAX: usize = 64;
/// Bytes that a form may have.
const FORM_BYTES_MAX: usize = 64 << 10;
const HEADER_TIMEOUT: Duration = Duration::from_secs(60);
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);

type Body = BoxBody<Bytes, hyper::Error>;

/// Serve the page until the program is ended.
pub(super) async fn run(client: &Client, args: &UiArgs) -> Outcome {
    // Whoever may not see the cluster is told so here, and not in the browser.
    client.get("/swarm").await?;
    // Browsers show cookies to all ports of an address: this one is nobody else's.
    let [a, b, c, _] = rand::rng().next_u32().to_be_bytes();
    let address = Ipv4Addr::new(127, a.max(1), b, c.clamp(1, 254));
    let listener = TcpListener::bind((address, args.port))
        .await
        .map_err(|error| CliError::Failed(format!("--port {}: {error}", args.port)))?;
    let address = listener.local_addr().map_err(CliError::failed)?.to_string();
    let door = Arc::new(Door::new(client.clone(), address));
    let link = format!("http://{}/ui/?token={}", door.address, door.invite());
    print(&format!("{link}\n"));
    say!("The link opens one browser, once. Ctrl-C ends the page.");
    if !args.no_open {
        open(&link);
    }
    let places = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    loop {
        let place = Arc::clone(&places).acquire_owned().await.map_err(CliError::failed)?;
        let Ok((stream, _)) = listener.accept().await else {
            tokio::time::sleep(ACCEPT_BACKOFF).await;
            continue;
        };
        // A change is a small message, and must not wait for the browser to acknowledge the one before.
        let _ = stream.set_nodelay(true);
        let door = Arc::clone(&door);
        tokio::spawn(async move {
            let service = service_fn(|request| {
                let door = Arc::clone(&door);
                async move { Ok::<_, Infallible>(door.answer(request).await) }
            });
            let mut server = http1::Builder::new();
            server.timer(TokioTimer::new()).header_read_timeout(HEADER_TIMEOUT);
            // A browser that breaks off is no error.
            let _ = server.serve_connection(TokioIo::new(stream), service).await;
            drop(place);
        });
    }
}

/// Open the link in the user's browser, where there is one.
fn open(link: &str) {
    let has_screen = ["DISPLAY", "WAYLAND_DISPLAY"].iter().any(|name| std::env::var_os(name).is_some());
    if has_screen {
        let mut opener = tokio::process::Command::new("xdg-open");
        let quiet = opener.arg(link).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        // The link was printed: who has no opener clicks it.
        let _ = quiet.spawn();
    }
}

fn secret() -> String {
    let mut bytes = [0; 32];
    rand::rng().fill_bytes(&mut bytes);
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Whether they are equal, without telling by the time it takes how far they are.
fn are_equal(a: &str, b: &str) -> bool {
    let hash = |text: &str| ring::digest::digest(&ring::digest::SHA256, text.as_bytes());
    hash(a).as_ref() == hash(b).as_ref()
}

/// Lets one browser in, and passes on what it asks.
struct Door {
    client: Client,
    /// Where it listens, as browsers name it.
    address: String,
    /// Of the link; none once it was used.
    token: Mutex<Option<String>>,
    /// What the browser shows from then on.
    session: String,
}

impl Door {
    fn new(client: Client, address: String) -> Self {
        Self { client, address, token: Mutex::default(), session: secret() }
    }

    fn invite(&self) -> String {
        self.token.lock().insert(secret()).clone()
    }

    fn cookie(&self) -> String {
        format!("shoal={}", self.session)
    }

    async fn answer(&self, request: Request<Incoming>) -> Response<Body> {
        let path = request.uri().path_and_query().map_or("/", |path| path.as_str()).to_owned();
        let headers = request.headers();
        // Another site's name may lead to this address, and its pages must not read ours.
        if !self.is_here(headers, HOST.as_str(), "") || !self.is_here(headers, ORIGIN.as_str(), "http://") {
            return refuse("this page answers to its own address alone");
        }
        if let Some(token) = path.strip_prefix("/ui/?token=") {
            let mut invited = self.token.lock();
            if invited.as_deref().is_some_and(|wanted| are_equal(wanted, token)) {
                *invited = None;
                let cookie = format!("{}; Path=/; HttpOnly; SameSite=Strict", self.cookie());
                return lead("/ui/", Some(&cookie));
            }
        }
        let cookies = headers.get_all(COOKIE).iter().filter_map(|cookies| cookies.to_str().ok());
        let own = self.cookie();
        if !cookies.flat_map(|cookies| cookies.split("; ")).any(|cookie| are_equal(cookie, &own)) {
            return refuse("this link was used already, or belongs to another browser: run `shoal ui` again");
        }
        match path.as_str() {
            "/" => lead("/ui/", None),
            path if path.starts_with("/ui/") => self.pass(path, request).await,
            _ => text(StatusCode::NOT_FOUND, "there is only /ui/ here"),
        }
    }

    /// Whether a header, if it is there, names this door. A host is always there.
    fn is_here(&self, headers: &HeaderMap, name: &str, scheme: &str) -> bool {
        let Some(value) = headers.get(name) else { return name != HOST.as_str() };
        value.as_bytes() == format!("{scheme}{}", self.address).as_bytes()
    }

    async fn pass(&self, path: &str, request: Request<Incoming>) -> Response<Body> {
        let method = request.method().clone();
        let kind = request.headers().get(CONTENT_TYPE).and_then(|kind| kind.to_str().ok()).map(str::to_owned);
        let headers: Vec<(&str, String)> = kind.into_iter().map(|kind| ("content-type", kind)).collect();
        let Ok(form) = Limited::new(request.into_body(), FORM_BYTES_MAX).collect().await else {
            return text(StatusCode::PAYLOAD_TOO_LARGE, "the form is too large, or broke off");
        };
        match self.client.relay(method, path, &headers, form.to_bytes()).await {
            Ok(answer) => {
                let (mut head, body) = answer.into_parts();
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
    let mut answer = Response::new(body);
    *answer.status_mut() = status;
    answer
}

fn refuse(why: &str) -> Response<Body> {
    text(StatusCode::FORBIDDEN, why)
}

fn lead(to: &'static str, cookie: Option<&str>) -> Response<Body> {
    let mut answer = text(StatusCode::SEE_OTHER, to);
    answer.headers_mut().insert(LOCATION, hyper::header::HeaderValue::from_static(to));
    if let Some(cookie) = cookie.and_then(|cookie| cookie.parse().ok()) {
        answer.headers_mut().insert(SET_COOKIE, cookie);
    }
    answer
}
