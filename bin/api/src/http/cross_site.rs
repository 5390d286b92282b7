//! Detects cross-site requests (CSRF). Browsers present the user's client certificate
//! automatically, even for requests from other sites.

use hyper::HeaderMap;
use hyper::header::{HOST, ORIGIN, UPGRADE};

fn text<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    headers.get(name)?.to_str().ok()
}

/// Returns whether the `Origin` header is absent or matches `Host`.
fn has_same_origin(headers: &HeaderMap) -> bool {
    let origin = text(headers, ORIGIN.as_str());
    let host = origin.map(|origin| origin.split_once("://").map_or(origin, |(_, host)| host));
    host.is_none_or(|host| Some(host) == text(headers, HOST.as_str()))
}

/// Returns whether a form was submitted by the dashboard itself. Non-browser clients do not send
/// these headers and are accepted.
pub fn is_same_origin_form(headers: &HeaderMap) -> bool {
    text(headers, "sec-fetch-site").is_none_or(|site| site == "same-origin") && has_same_origin(headers)
}

/// Returns whether a page on another site is calling the API. A foreign `Origin` alone does not
/// prove this, because tools such as Portainer forward the headers of their users' browsers.
pub fn is_cross_site_call(headers: &HeaderMap) -> bool {
    let crosses = text(headers, "sec-fetch-site").is_some_and(|site| !matches!(site, "same-origin" | "none"));
    // For WebSocket requests, browsers send only `Origin`.
    let is_socket = text(headers, UPGRADE.as_str()).is_some_and(|to| to.eq_ignore_ascii_case("websocket"));
    crosses || is_socket && !has_same_origin(headers)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(all: &[(&'static str, &str)]) -> HeaderMap {
        let all = [&[("host", "node:2376")], all].concat();
        all.iter().map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap())).collect()
    }

    #[test]
    fn cross_site_calls_are_detected_but_proxied_ones_pass() {
        for foreign in [
            &[("sec-fetch-site", "cross-site")][..],
            &[("sec-fetch-site", "same-site"), ("origin", "https://other:1")],
            &[("upgrade", "WebSocket"), ("origin", "https://evil.example")],
        ] {
            assert!(is_cross_site_call(&headers(foreign)), "{foreign:?}");
        }
        for fine in [
            &[][..],
            &[("upgrade", "tcp")],
            &[("sec-fetch-site", "same-origin"), ("origin", "https://portainer:9443")],
            &[("upgrade", "websocket"), ("origin", "https://node:2376")],
        ] {
            assert!(!is_cross_site_call(&headers(fine)), "{fine:?}");
        }
    }
}
