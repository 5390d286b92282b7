//! Derives the caller from a connection's peer and the statements of trusted proxies.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use hyper::HeaderMap;
use hyper::header::HeaderName;
use ipnet::IpNet;

use super::downstream::Peer;

pub(super) const FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");
pub(super) const FORWARDED_PROTO: HeaderName = HeaderName::from_static("x-forwarded-proto");

/// Maximum number of addresses in `X-Forwarded-For` that are read.
const HOPS_MAX: usize = 32;

/// The trusted proxies, and the addresses that identify no client.
#[derive(Debug, Default)]
pub(super) struct Trust {
    proxies: Vec<IpNet>,
    /// The addresses that a tenant's task can have after NAT. Sorted and disjoint.
    shared: Vec<IpNet>,
}

impl Trust {
    pub(super) fn new(proxies: &[IpNet], shared: &[IpNet]) -> Self {
        let mut shared = IpNet::aggregate(&shared.to_vec());
        shared.sort_unstable();
        Self { proxies: proxies.to_vec(), shared }
    }

    /// Returns whether the user of an address may name its own client.
    pub(super) fn is_proxy(&self, ip: IpAddr) -> bool {
        self.proxies.iter().any(|range| range.contains(&ip)) && !self.is_shared(ip)
    }

    fn is_shared(&self, ip: IpAddr) -> bool {
        let position = self.shared.partition_point(|range| range.broadcast() < ip);
        self.shared.get(position).is_some_and(|range| range.contains(&ip))
    }

    /// Returns the address by which access is decided. One that proves nothing becomes the
    /// unspecified address, so that only a rule for all addresses admits it.
    pub(super) fn identity(&self, ip: IpAddr) -> IpAddr {
        if self.is_shared(ip) { anonymous(ip) } else { ip }
    }
}

/// The client of a request. Middlewares cannot change it.
#[derive(Debug, Clone)]
pub(super) struct Caller {
    /// The nearest hop that is not a trusted proxy. For limits, logs and headers.
    pub(super) ip: IpAddr,
    /// For allowlists and rules. See [`Trust::identity`].
    pub(super) identity: IpAddr,
    /// Whether the client uses HTTPS, to this node or to a trusted proxy.
    pub(super) is_secure: bool,
    /// Whether the request comes from a trusted proxy.
    pub(super) is_proxied: bool,
    /// The identities in a trusted proxy's `X-Forwarded-For`, nearest first.
    hops: Vec<IpAddr>,
}

impl Caller {
    pub(super) fn of(peer: &Peer, headers: &HeaderMap, trust: &Trust) -> Self {
        let ip = peer.addr.ip().to_canonical();
        let mut caller = Self {
            ip,
            identity: trust.identity(ip),
            is_secure: peer.is_secure,
            is_proxied: trust.is_proxy(ip),
            hops: Vec::new(),
        };
        if !caller.is_proxied {
            return caller;
        }

        let hops = || nearest_first(headers, FORWARDED_FOR).map(parse_hop);
        caller.hops = hops().take(HOPS_MAX).map_while(|hop| Some(trust.identity(hop?))).collect();
        let proxies = caller.follow(hops(), trust);

        // Each proxy replaces the scheme or appends one. Any further ones are the client's.
        if let Some(scheme) = nearest_first(headers, FORWARDED_PROTO).take(proxies.max(1)).last() {
            caller.is_secure = scheme.eq_ignore_ascii_case(b"https") || scheme.eq_ignore_ascii_case(b"wss");
        }
        caller
    }

    /// Moves from each trusted proxy to its client, and returns the number of those proxies.
    fn follow(&mut self, mut hops: impl Iterator<Item = Option<IpAddr>>, trust: &Trust) -> usize {
        let mut proxies = 0;
        while trust.is_proxy(self.ip)
            && let Some(hop) = hops.next()
        {
            proxies += 1;
            let Some(ip) = hop.filter(|_| proxies <= HOPS_MAX) else {
                // An unknown client must not get the access that its proxy has.
                self.identity = anonymous(self.ip);
                break;
            };

            self.ip = ip;
            self.identity = trust.identity(ip);
        }
        proxies
    }

    /// Returns whether an allowlist admits the caller.
    pub(super) fn is_listed(&self, ranges: &[IpNet], depth: usize, excluded: &[IpNet]) -> bool {
        self.select(depth, excluded).is_some_and(|client| ranges.iter().any(|range| range.contains(&client)))
    }

    /// Returns the identity that Traefik's `ipstrategy` selects, if the request has such a hop.
    pub(super) fn select(&self, depth: usize, excluded: &[IpNet]) -> Option<IpAddr> {
        if depth == 0 && excluded.is_empty() {
            return Some(self.identity);
        }

        // The hops before an anonymous one may have been written by a tenant.
        let is_selected = |position: usize, hop: &IpAddr| match depth {
            _ if hop.is_unspecified() => true,
            0 => !excluded.iter().any(|range| range.contains(hop)),
            _ => position + 1 == depth,
        };
        self.hops.iter().enumerate().find(|(position, hop)| is_selected(*position, hop)).map(|(_, hop)| *hop)
    }
}

const fn anonymous(ip: IpAddr) -> IpAddr {
    match ip {
        IpAddr::V4(_) => IpAddr::V4(Ipv4Addr::UNSPECIFIED),
        IpAddr::V6(_) => IpAddr::V6(Ipv6Addr::UNSPECIFIED),
    }
}

/// Returns the items of all lines of a header, from the last to the first. They are split as bytes,
/// so that a client's invalid text does not hide what a proxy has appended to it.
fn nearest_first(headers: &HeaderMap, name: HeaderName) -> impl Iterator<Item = &[u8]> {
    let lines = headers.get_all(name).into_iter().rev();
    lines.flat_map(|line| line.as_bytes().rsplit(|byte| *byte == b',')).map(<[u8]>::trim_ascii)
}

/// Parses an address, which may have a port or brackets.
fn parse_hop(item: &[u8]) -> Option<IpAddr> {
    let text = std::str::from_utf8(item).ok()?;
    let bare = text.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(text);
    let ip = bare.parse::<IpAddr>().or_else(|_| text.parse::<SocketAddr>().map(|addr| addr.ip())).ok()?;
    Some(ip.to_canonical())
}
