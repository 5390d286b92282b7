//! Turns a client's request into one whose host, path, framing and forwarding headers can be
//! trusted.

use std::borrow::Cow;
use std::net::Ipv6Addr;
use std::sync::Arc;

use hyper::header::{
    CONNECTION, CONTENT_LENGTH, CONTENT_TYPE, COOKIE, HOST, HeaderValue, TE, TRANSFER_ENCODING, UPGRADE,
};
use hyper::http::request::Parts;
use hyper::http::uri::Authority;
use hyper::{HeaderMap, Method, StatusCode, Uri, Version};
use percent_encoding::percent_decode_str;
use shoal_model::ingress::{RequestView, Rule, Work};
use shoal_model::{ServiceId, has_dot_segment, normalize_path};

use super::caller::{Caller, Trust};
use super::downstream::Peer;
use super::forwarding;
use super::headers::{has_item, items, remove_hop_by_hop, value};
use super::login::Login;

/// Maximum length of a path with its query.
pub(super) const TARGET_BYTES_MAX: usize = 16 << 10;
/// The work of decoding an empty query parameter.
const PARAMETER_STEPS: usize = 8;

/// A request on its way to a task.
#[derive(Clone)]
pub(super) struct Exchange {
    /// Has a path without dot segments, and one `Host` header.
    pub(super) head: Parts,
    /// `None` if the path is known to be in its normal form.
    normal_path: Option<String>,
    /// The work that rules and expressions have taken so far.
    pub(super) matching_steps: usize,
    /// In lowercase, without a port.
    pub(super) host: String,
    /// The value of `Host` that has selected the route. Middlewares do not change it.
    pub(super) requested_authority: HeaderValue,
    pub(super) caller: Caller,
    /// Set after the middlewares, which can change the credentials.
    pub(super) login: Option<Arc<Login>>,
    /// The protocol to which the client wants to switch.
    pub(super) upgrade: Option<HeaderValue>,
    /// The stopped services whose routes the request for a maintenance page does not match.
    pub(super) skipped: Vec<ServiceId>,
}

impl Exchange {
    /// Returns the status with which a request is rejected if it is malformed or ambiguous.
    pub(super) fn new(mut head: Parts, peer: &Peer, trust: &Trust) -> Result<Self, StatusCode> {
        if head.method == Method::CONNECT {
            return Err(StatusCode::METHOD_NOT_ALLOWED);
        }
        if head.uri.path_and_query().is_some_and(|target| target.as_str().len() > TARGET_BYTES_MAX) {
            return Err(StatusCode::URI_TOO_LONG);
        }

        let authority = authority_of(&head).ok_or(StatusCode::BAD_REQUEST)?;
        let host = host_of(&authority).ok_or(StatusCode::BAD_REQUEST)?;
        let upgrade = requested_upgrade(&head);
        let caller = Caller::of(peer, &head.headers, trust);

        let headers = &mut head.headers;
        check_framing(headers)?;
        replace_hop_by_hop(headers, upgrade.as_ref());
        join_cookies(headers)?;
        headers.insert(HOST, authority.clone());

        forwarding::describe(headers, &caller, peer, authority.clone());

        let normal_path = check_path(head.uri.path())?;
        head.uri = origin_form(&head.uri).ok_or(StatusCode::BAD_REQUEST)?;

        Ok(Self {
            head,
            normal_path,
            matching_steps: 0,
            host,
            requested_authority: authority,
            caller,
            login: None,
            upgrade,
            skipped: Vec::new(),
        })
    }

    /// Returns the path to compare with the configuration.
    pub(super) fn normal_path(&self) -> &str {
        self.normal_path.as_deref().unwrap_or_else(|| self.path())
    }

    /// Returns the normal path and the query.
    pub(super) fn normal_target(&self) -> String {
        self.with_query(self.normal_path())
    }

    fn with_query(&self, path: &str) -> String {
        match self.head.uri.query() {
            Some(query) => format!("{path}?{query}"),
            None => path.to_owned(),
        }
    }

    /// Returns the path as the task gets it.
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

    /// Replaces the path, and keeps the query.
    pub(super) fn set_path(&mut self, path: &str) -> Result<(), StatusCode> {
        let path = path.replace('?', "%3F").replace('#', "%23");
        self.normal_path = check_path(&path)?;
        self.head.uri = self.with_query(&path).try_into().map_err(|_| StatusCode::BAD_REQUEST)?;
        Ok(())
    }

    /// Returns whether the request would match `rule` if it had this path.
    pub(super) fn matches(&self, rule: &Rule, path: &str, work: &Work) -> bool {
        let request = RequestView {
            host: &self.host,
            path,
            method: self.head.method.as_str(),
            client: self.caller.identity,
            has_header: &|name, test| self.has_header(name, test, work),
            has_parameter: &|name, test| self.has_parameter(name, test, work),
        };
        rule.matches(&request, work)
    }

    fn has_header(&self, name: &str, test: &dyn Fn(&str) -> bool, work: &Work) -> bool {
        let values = self.head.headers.get_all(name).into_iter();
        values.take_while(|value| work.spend(value.len() + 1)).any(|value| value.to_str().is_ok_and(test))
    }

    fn has_parameter(&self, name: &str, test: &dyn Fn(&str) -> bool, work: &Work) -> bool {
        let decode =
            |text: &str| percent_decode_str(&text.replace('+', " ")).decode_utf8_lossy().into_owned();

        let parameters = self.head.uri.query().unwrap_or_default().split('&');
        parameters.take_while(|parameter| work.spend(parameter.len() + PARAMETER_STEPS)).any(|parameter| {
            let (key, value) = parameter.split_once('=').unwrap_or((parameter, ""));
            decode(key) == name && test(&decode(value))
        })
    }
}

/// Removes the scheme and the authority, after which the path may be empty.
fn origin_form(uri: &Uri) -> Option<Uri> {
    let target = uri.path_and_query()?;
    match target.as_str() {
        "/" => Some(Uri::default()),
        query if query.starts_with('?') => format!("/{query}").parse().ok(),
        _ => Some(target.clone().into()),
    }
}

/// Rejects a path that is malformed or has a dot segment. Returns its normal form, if that may differ.
fn check_path(path: &str) -> Result<Option<String>, StatusCode> {
    match normalize_path(path) {
        Some(Cow::Borrowed(_)) => Ok(None),
        Some(Cow::Owned(normal)) if !has_dot_segment(path) => Ok(Some(normal)),
        _ => Err(StatusCode::BAD_REQUEST),
    }
}

pub(super) fn is_grpc(head: &Parts) -> bool {
    let rest = head.headers.get(CONTENT_TYPE).and_then(|it| it.as_bytes().strip_prefix(b"application/grpc"));
    head.version == Version::HTTP_2 && rest.is_some_and(|rest| !rest.starts_with(b"-"))
}

/// Returns the value of `Host`, which the authority in the request's target overrides. Returns
/// `None` if there are several.
fn authority_of(head: &Parts) -> Option<HeaderValue> {
    let mut headers = head.headers.get_all(HOST).into_iter();
    let header = headers.next();
    if headers.next().is_some() {
        return None;
    }

    match head.uri.authority() {
        Some(authority) => Some(value(authority.as_str())),
        None => header.cloned(),
    }
}

/// Returns the lowercase host in an authority, unless that is malformed.
fn host_of(authority: &HeaderValue) -> Option<String> {
    if !authority.as_bytes().iter().all(|byte| byte.is_ascii_alphanumeric() || b"-._:[]".contains(byte)) {
        return None;
    }
    let authority = Authority::from_maybe_shared(authority.clone()).ok()?;

    // An application that splits the value differently must not see another host.
    let port = authority.as_str().strip_prefix(authority.host())?;
    if !port.is_empty() {
        port.strip_prefix(':')?.parse::<u16>().ok()?;
    }

    let host = authority.host();
    let name = match host.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')) {
        Some(address) if address.parse::<Ipv6Addr>().is_ok() => address,
        _ if host.contains(['[', ']']) => return None,
        _ => host.strip_suffix('.').unwrap_or(host),
    };
    Some(name.to_ascii_lowercase())
}

/// Leaves a request with at most one way to find the end of its body.
fn check_framing(headers: &mut HeaderMap) -> Result<(), StatusCode> {
    if !headers.contains_key(TRANSFER_ENCODING) {
        return Ok(());
    }
    if !items(headers, TRANSFER_ENCODING).map(str::to_ascii_lowercase).eq(["chunked"]) {
        return Err(StatusCode::NOT_IMPLEMENTED);
    }

    headers.remove(CONTENT_LENGTH);
    Ok(())
}

/// Returns the protocol to which the client wants to switch, if the ingress allows that.
fn requested_upgrade(head: &Parts) -> Option<HeaderValue> {
    if head.version != Version::HTTP_11 || !has_item(&head.headers, CONNECTION, "upgrade") {
        return None;
    }

    // After a switch to HTTP/2, the task would get requests that no route has checked.
    let is_http =
        |protocol: &str| ["h2", "http", "tls"].iter().any(|it| protocol.to_ascii_lowercase().starts_with(it));
    if items(&head.headers, UPGRADE).any(is_http) {
        return None;
    }

    // The check above cannot read a value that is not ASCII.
    head.headers.get(UPGRADE).filter(|value| value.to_str().is_ok()).cloned()
}

/// Replaces the headers of the client's connection with those for the task's.
fn replace_hop_by_hop(headers: &mut HeaderMap, upgrade: Option<&HeaderValue>) {
    let accepts_trailers = has_item(headers, TE, "trailers");
    remove_hop_by_hop(headers);

    if accepts_trailers {
        headers.insert(TE, HeaderValue::from_static("trailers"));
    }
    if let Some(protocol) = upgrade {
        headers.insert(CONNECTION, HeaderValue::from_static("Upgrade"));
        headers.insert(UPGRADE, protocol.clone());
    }
}

/// Joins the `Cookie` headers, which HTTP/2 splits and HTTP/1 servers expect as one.
fn join_cookies(headers: &mut HeaderMap) -> Result<(), StatusCode> {
    if headers.get_all(COOKIE).into_iter().nth(1).is_none() {
        return Ok(());
    }

    let cookies = Vec::from_iter(headers.get_all(COOKIE).into_iter().map(HeaderValue::as_bytes));
    let joined = HeaderValue::from_bytes(&cookies.join(&b"; "[..])).map_err(|_| StatusCode::BAD_REQUEST)?;
    headers.insert(COOKIE, joined);
    Ok(())
}
