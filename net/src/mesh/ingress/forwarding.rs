//! The headers that describe a request's client to its task.

use hyper::HeaderMap;
use hyper::header::{HeaderName, HeaderValue};

use super::caller::{Caller, FORWARDED_FOR, FORWARDED_PROTO};
use super::downstream::Peer;
use super::headers::{is_unusual, remove_headers, value};

pub(super) const FORWARDED_HOST: HeaderName = HeaderName::from_static("x-forwarded-host");
const FORWARDED_PORT: HeaderName = HeaderName::from_static("x-forwarded-port");
const REAL_IP: HeaderName = HeaderName::from_static("x-real-ip");

fn is_forwarding(name: &str) -> bool {
    name.starts_with("x-forwarded-") || matches!(name, "forwarded" | "x-real-ip" | "x-replaced-path")
}

/// Removes the forwarding headers, except for those of a trusted proxy in their usual spelling.
fn remove_untrusted(headers: &mut HeaderMap, is_trusted: bool) {
    let mut kept = Vec::new();
    if is_trusted {
        for (name, value) in headers.iter() {
            if is_forwarding(name.as_str()) && !name.as_str().contains(is_unusual) {
                kept.push((name.clone(), value.clone()));
            }
        }
    }

    remove_headers(headers, is_forwarding);
    for (name, value) in kept {
        headers.append(name, value);
    }
}

/// Makes the forwarding headers of a request agree with its caller.
pub(super) fn describe(headers: &mut HeaderMap, caller: &Caller, peer: &Peer, authority: HeaderValue) {
    remove_untrusted(headers, caller.is_proxied);

    let client = client(caller, peer);
    let chain = if caller.is_proxied { chain(headers, &client, peer) } else { client.clone() };
    headers.insert(FORWARDED_FOR, chain);
    headers.insert(REAL_IP, client);
    headers.insert(FORWARDED_PROTO, scheme(caller));
    headers.entry(FORWARDED_HOST).or_insert(authority);
    headers.entry(FORWARDED_PORT).or_insert_with(|| port(caller, peer));
}

/// Replaces all forwarding headers with those that the ingress can vouch for. Proxies pass on the
/// ones that they do not know, and a route's middlewares can set any.
pub(super) fn describe_strictly(
    headers: &mut HeaderMap,
    caller: &Caller,
    peer: &Peer,
    authority: HeaderValue,
) {
    remove_headers(headers, is_forwarding);

    let client = value(&caller.identity.to_string());
    headers.insert(FORWARDED_FOR, client.clone());
    headers.insert(REAL_IP, client);
    headers.insert(FORWARDED_PROTO, scheme(caller));
    headers.insert(FORWARDED_HOST, authority);
    headers.insert(FORWARDED_PORT, port(caller, peer));
}

fn client(caller: &Caller, peer: &Peer) -> HeaderValue {
    if caller.ip == peer.addr.ip() { peer.ip_header.clone() } else { value(&caller.ip.to_string()) }
}

/// Returns a trusted proxy's `X-Forwarded-For` as one line that ends with that proxy.
fn chain(headers: &HeaderMap, client: &HeaderValue, peer: &Peer) -> HeaderValue {
    let mut lines = Vec::from_iter(headers.get_all(FORWARDED_FOR).into_iter().map(HeaderValue::as_bytes));
    // The header is gone if `Connection` has named it.
    if lines.is_empty() && *client != peer.ip_header {
        lines.push(client.as_bytes());
    }

    lines.push(peer.ip_header.as_bytes());
    HeaderValue::from_bytes(&lines.join(&b", "[..])).unwrap_or_else(|_| client.clone())
}

const fn scheme(caller: &Caller) -> HeaderValue {
    HeaderValue::from_static(if caller.is_secure { "https" } else { "http" })
}

fn port(caller: &Caller, peer: &Peer) -> HeaderValue {
    if caller.is_secure == peer.is_tls {
        return peer.port_header.clone();
    }

    // A proxy that has changed the scheme was reached on another port than this one.
    HeaderValue::from_static(if caller.is_secure { "443" } else { "80" })
}
