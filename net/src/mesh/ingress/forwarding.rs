//! The headers that describe a request's client to its task.

use hyper::HeaderMap;
use hyper::header::{HeaderName, HeaderValue};

use super::downstream::Peer;
use super::headers::{items, remove_headers, value};

pub(super) const FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");
pub(super) const FORWARDED_HOST: HeaderName = HeaderName::from_static("x-forwarded-host");
const FORWARDED_PORT: HeaderName = HeaderName::from_static("x-forwarded-port");
const FORWARDED_PROTO: HeaderName = HeaderName::from_static("x-forwarded-proto");
const REAL_IP: HeaderName = HeaderName::from_static("x-real-ip");

fn is_forwarding(name: &str) -> bool {
    name.starts_with("x-forwarded-") || matches!(name, "forwarded" | "x-real-ip" | "x-replaced-path")
}

/// Removes the forwarding headers, except for those of a trusted proxy in their usual spelling.
pub(super) fn remove_untrusted(headers: &mut HeaderMap, is_trusted: bool) {
    let mut kept = Vec::new();
    if is_trusted {
        for (name, value) in headers.iter() {
            if is_forwarding(name.as_str()) && !name.as_str().contains(['_', '.']) {
                kept.push((name.clone(), value.clone()));
            }
        }
    }

    remove_headers(headers, is_forwarding);
    for (name, value) in kept {
        headers.append(name, value);
    }
}

/// Adds the forwarding headers that a trusted proxy has not sent. Returns whether the client uses
/// HTTPS.
pub(super) fn describe_client(headers: &mut HeaderMap, peer: &Peer, authority: HeaderValue) -> bool {
    let client = items(headers, FORWARDED_FOR).next_back().map_or_else(|| peer.ip_header.clone(), value);
    let chain = if headers.contains_key(FORWARDED_FOR) {
        let earlier = Vec::from_iter(items(headers, FORWARDED_FOR)).join(", ");
        value(&format!("{earlier}, {}", peer.addr.ip()))
    } else {
        peer.ip_header.clone()
    };
    headers.insert(FORWARDED_FOR, chain);
    headers.entry(REAL_IP).or_insert(client);
    headers.entry(FORWARDED_HOST).or_insert(authority);

    let own_scheme = HeaderValue::from_static(if peer.is_tls { "https" } else { "http" });
    let scheme = headers.entry(FORWARDED_PROTO).or_insert(own_scheme);
    let is_secure = peer.is_tls || matches!(scheme.as_bytes(), b"https" | b"wss");

    // A proxy that has terminated TLS was reached on another port than this one.
    let port =
        if is_secure == peer.is_tls { peer.port_header.clone() } else { HeaderValue::from_static("443") };
    headers.entry(FORWARDED_PORT).or_insert(port);

    is_secure
}
