//! Turns a client's request into one whose host, path, framing and forwarding headers can be
//! trusted.

use std::borrow::Cow;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use hyper::header::{
    AsHeaderName, CONNECTION, CONTENT_LENGTH, CONTENT_TYPE, COOKIE, HOST, HeaderName, HeaderValue, TE,
    TRANSFER_ENCODING, UPGRADE,
};
use hyper::http::request::Parts;
use hyper::http::uri::Authority;
use hyper::{HeaderMap, Method, StatusCode, Uri, Version};
use parking_lot::Mutex;
use shoal_model::ingress::{RequestView, Rule};
use shoal_model::{BoxFuture, normalize_path};

use crate::mesh::Shared;

pub(super) const FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");
pub(super) const FORWARDED_HOST: HeaderName = HeaderName::from_static("x-forwarded-host");
const FORWARDED_PORT: HeaderName = HeaderName::from_static("x-forwarded-port");
const FORWARDED_PROTO: HeaderName = HeaderName::from_static("x-forwarded-proto");
const REAL_IP: HeaderName = HeaderName::from_static("x-real-ip");
/// Maximum length of a path with its query.
pub(super) const TARGET_BYTES_MAX: usize = 16 << 10;

/// The client of a connection.
pub(super) struct Peer {
    pub(super) shared: Arc<Shared>,
    pub(super) addr: SocketAddr,
    /// The address that it has connected to.
    pub(super) server: SocketAddr,
    pub(super) is_tls: bool,
    /// The client's IP address and the server's port, as header values.
    texts: (HeaderValue, HeaderValue),
    /// Relays the protocol to which the connection was upgraded.
    pub(super) tunnel: Mutex<Option<BoxFuture<'static, ()>>>,
}

impl Peer {
    pub(super) fn new(shared: Arc<Shared>, addr: SocketAddr, server: SocketAddr, is_tls: bool) -> Self {
        let texts = (value(&addr.ip().to_string()), server.port().into());
        Self { shared, addr, server, is_tls, texts, tunnel: Mutex::default() }
    }
}

/// Converts a text to a header value. An invalid one becomes empty.
pub(super) fn value(text: &str) -> HeaderValue {
    HeaderValue::from_str(text).unwrap_or(HeaderValue::from_static(""))
}

/// Returns the items of all headers with this name, which hold comma-separated lists.
pub(super) fn items(headers: &HeaderMap, name: impl AsHeaderName) -> impl DoubleEndedIterator<Item = &str> {
    let values = headers.get_all(name).into_iter().map(|value| value.to_str().unwrap_or_default());
    values.flat_map(|list| list.split(',')).map(str::trim)
}

/// Removes the headers that `is_removed` selects. It gets each name with `-` for other punctuation,
/// because many servers do not distinguish `X-User` from `X_User`.
pub(super) fn remove_headers(headers: &mut HeaderMap, is_removed: impl Fn(&str) -> bool) {
    let is_other = |it: char| !it.is_ascii_alphanumeric() && it != '-';
    let is_selected = |name: &&HeaderName| {
        is_removed(name.as_str())
            || name.as_str().contains(is_other) && is_removed(&name.as_str().replace(is_other, "-"))
    };
    let names: Vec<_> = headers.keys().filter(is_selected).cloned().collect();
    names.iter().for_each(|name| drop(headers.remove(name)));
}

/// Replaces a header in all of its spellings, or removes it if `text` is empty.
pub(super) fn set_header(headers: &mut HeaderMap, name: &str, text: &str) {
    let canonical = name.replace(|it: char| !it.is_ascii_alphanumeric(), "-");
    remove_headers(headers, |other| other == canonical);
    if let Some(name) = HeaderName::try_from(name).ok().filter(|_| !text.is_empty()) {
        headers.insert(name, value(text));
    }
}

/// Removes the headers that concern only one connection (RFC 9110, section 7.6.1).
pub(super) fn remove_hop_by_hop(headers: &mut HeaderMap) {
    let is_fixed = |name: &str| {
        matches!(
            name,
            "connection"
                | "keep-alive"
                | "proxy-connection"
                | "proxy-authenticate"
                | "proxy-authorization"
                | "te"
                | "transfer-encoding"
                | "upgrade"
                | "http2-settings"
        )
    };
    let listed = items(headers, CONNECTION).filter(|name| !name.eq_ignore_ascii_case("keep-alive"));
    let listed: Vec<_> = listed.filter_map(|name| HeaderName::try_from(name).ok()).collect();
    listed.iter().for_each(|name| drop(headers.remove(name)));
    remove_headers(headers, is_fixed);
}

fn is_forwarding(name: &str) -> bool {
    name.starts_with("x-forwarded-") || matches!(name, "forwarded" | "x-real-ip" | "x-replaced-path")
}

pub(super) fn is_grpc(head: &Parts) -> bool {
    let rest = head.headers.get(CONTENT_TYPE).and_then(|it| it.as_bytes().strip_prefix(b"application/grpc"));
    head.version == Version::HTTP_2 && rest.is_some_and(|rest| !rest.starts_with(b"-"))
}

/// A request on its way to a task.
pub(super) struct Exchange {
    /// Has a normalized path and one `Host` header.
    pub(super) head: Parts,
    /// In lowercase, without a port.
    pub(super) host: String,
    pub(super) client: IpAddr,
    /// Whether the client uses HTTPS, to this node or to a trusted proxy.
    pub(super) is_secure: bool,
    /// The protocol to which the client wants to switch.
    pub(super) upgrade: Option<HeaderValue>,
}

/// Returns the value of `Host`, which the authority in the request's target overrides.
fn authority(head: &Parts) -> Option<(HeaderValue, String)> {
    let mut headers = head.headers.get_all(HOST).into_iter();
    let header = headers.next().cloned();
    let text = head
        .uri
        .authority()
        .map(|authority| value(authority.as_str()))
        .or(header)
        .filter(|_| headers.next().is_none())?;
    let is_plain =
        text.as_bytes().iter().all(|byte| byte.is_ascii_alphanumeric() || b"-._:[]".contains(byte));
    let authority = Authority::from_maybe_shared(text.clone()).ok().filter(|_| is_plain)?;
    // An application that splits the value differently must not see another host.
    let port = authority.as_str().strip_prefix(authority.host())?;
    let host = authority.host().trim_matches(['[', ']']);
    let host = host.strip_suffix('.').unwrap_or(host).to_ascii_lowercase();
    (port.is_empty() || authority.port_u16().is_some()).then_some((text, host))
}

impl Exchange {
    /// Returns the status with which a request is rejected if it is malformed or ambiguous.
    pub(super) fn new(mut head: Parts, peer: &Peer, is_trusted: bool) -> Result<Self, StatusCode> {
        if head.method == Method::CONNECT {
            return Err(StatusCode::METHOD_NOT_ALLOWED);
        }
        if head.uri.path_and_query().is_some_and(|target| target.as_str().len() > TARGET_BYTES_MAX) {
            return Err(StatusCode::URI_TOO_LONG);
        }
        let (authority, host) = authority(&head).ok_or(StatusCode::BAD_REQUEST)?;
        let headers = &mut head.headers;
        if headers.contains_key(TRANSFER_ENCODING) {
            if !items(headers, TRANSFER_ENCODING).map(str::to_ascii_lowercase).eq(["chunked"]) {
                return Err(StatusCode::NOT_IMPLEMENTED);
            }
            headers.remove(CONTENT_LENGTH);
        }
        let is_upgrade = head.version == Version::HTTP_11
            && items(headers, CONNECTION).any(|it| it.eq_ignore_ascii_case("upgrade"));
        // After a switch to HTTP/2, the task would get requests that no route has checked.
        let is_http = |protocol: &str| {
            ["h2", "http", "tls"].iter().any(|it| protocol.to_ascii_lowercase().starts_with(it))
        };
        let upgrade =
            headers.get(UPGRADE).filter(|_| is_upgrade && !items(headers, UPGRADE).any(is_http)).cloned();
        let accepts_trailers = items(headers, TE).any(|it| it.eq_ignore_ascii_case("trailers"));
        remove_hop_by_hop(headers);
        headers.extend(accepts_trailers.then_some((TE, HeaderValue::from_static("trailers"))));
        if let Some(protocol) = &upgrade {
            headers.extend([(CONNECTION, HeaderValue::from_static("Upgrade")), (UPGRADE, protocol.clone())]);
        }
        if headers.get_all(COOKIE).into_iter().nth(1).is_some() {
            let cookies = Vec::from_iter(headers.get_all(COOKIE).into_iter().map(HeaderValue::as_bytes))
                .join(&b"; "[..]);
            headers.insert(COOKIE, HeaderValue::from_bytes(&cookies).map_err(|_| StatusCode::BAD_REQUEST)?);
        }
        headers.insert(HOST, authority.clone());
        let is_secure = add_forwarding_headers(headers, peer, authority, is_trusted);
        let mut exchange = Self { head, host, client: peer.addr.ip(), is_secure, upgrade };
        match normalize_path(exchange.head.uri.path()).ok_or(StatusCode::BAD_REQUEST)? {
            Cow::Borrowed(_) => {
                exchange.head.uri =
                    exchange.head.uri.path_and_query().cloned().map(Uri::from).unwrap_or_default()
            }
            Cow::Owned(path) => exchange.set_path(&path)?,
        }
        Ok(exchange)
    }

    pub(super) fn path(&self) -> &str {
        self.head.uri.path()
    }

    /// Returns the path and the query.
    pub(super) fn target(&self) -> &str {
        self.head.uri.path_and_query().map_or("/", |target| target.as_str())
    }

    /// Returns the value of `Host`.
    pub(super) fn authority(&self) -> &str {
        self.head.headers.get(HOST).and_then(|value| value.to_str().ok()).unwrap_or(&self.host)
    }

    /// Replaces the path with the normal form of `path`, and keeps the query.
    pub(super) fn set_path(&mut self, path: &str) -> Result<(), StatusCode> {
        let absolute = format!("/{path}");
        let path =
            normalize_path(&absolute).ok_or(StatusCode::BAD_REQUEST)?.replace('?', "%3F").replace('#', "%23");
        let target = self.head.uri.query().map_or_else(|| path.clone(), |query| format!("{path}?{query}"));
        self.head.uri = target.try_into().map_err(|_| StatusCode::BAD_REQUEST)?;
        Ok(())
    }

    /// Returns the address of the client, even if that is behind a trusted proxy.
    pub(super) fn origin(&self) -> IpAddr {
        let forwarded = items(&self.head.headers, FORWARDED_FOR).rev().nth(1);
        forwarded.and_then(|text| text.parse().ok()).unwrap_or(self.client)
    }

    /// Returns whether the request would match `rule` if it had this path.
    pub(super) fn matches(&self, rule: &Rule, path: &str) -> bool {
        let decode = |text: &str| {
            percent_encoding::percent_decode_str(&text.replace('+', " ")).decode_utf8_lossy().into_owned()
        };
        rule.matches(&RequestView {
            host: &self.host,
            path,
            method: self.head.method.as_str(),
            client: self.client,
            has_header: &|name, test| {
                self.head.headers.get_all(name).into_iter().any(|it| it.to_str().is_ok_and(test))
            },
            has_parameter: &|name, test| {
                let pairs = self.head.uri.query().unwrap_or_default().split('&');
                pairs
                    .map(|it| it.split_once('=').unwrap_or((it, "")))
                    .any(|it| decode(it.0) == name && test(&decode(it.1)))
            },
        })
    }
}

/// Sets the headers that describe the client. Returns whether it uses HTTPS.
fn add_forwarding_headers(
    headers: &mut HeaderMap,
    peer: &Peer,
    authority: HeaderValue,
    is_trusted: bool,
) -> bool {
    let kept = headers.iter().filter(|(name, _)| {
        is_trusted && is_forwarding(name.as_str()) && !name.as_str().contains(['_', '.'])
    });
    let kept: Vec<_> = kept.map(|(name, value)| (name.clone(), value.clone())).collect();
    remove_headers(headers, is_forwarding);
    kept.into_iter().for_each(|(name, value)| _ = headers.append(name, value));
    let (ip, port) = &peer.texts;
    let chain = match headers.contains_key(FORWARDED_FOR) {
        true => value(&format!(
            "{}, {}",
            Vec::from_iter(items(headers, FORWARDED_FOR)).join(", "),
            peer.addr.ip()
        )),
        false => ip.clone(),
    };
    let client = items(headers, FORWARDED_FOR).next_back().map_or_else(|| ip.clone(), value);
    headers.insert(FORWARDED_FOR, chain);
    headers.entry(REAL_IP).or_insert(client);
    headers.entry(FORWARDED_HOST).or_insert(authority);
    let scheme = headers.entry(FORWARDED_PROTO).or_insert(HeaderValue::from_static(if peer.is_tls {
        "https"
    } else {
        "http"
    }));
    let is_secure = peer.is_tls || matches!(scheme.as_bytes(), b"https" | b"wss");
    // A proxy that has terminated TLS was reached on another port than this one.
    let port = if is_secure == peer.is_tls { port.clone() } else { HeaderValue::from_static("443") };
    headers.entry(FORWARDED_PORT).or_insert(port);
    is_secure
}
