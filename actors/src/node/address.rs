//! Selects the address that a node advertises to its peers.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs, UdpSocket};

use crate::api::ApiError;

/// Default port for node-to-node traffic.
pub const PORT_DEFAULT: u16 = 2377;

/// Resolves `host[:port]`, using `port` as the default.
///
/// # Errors
/// Returns an error if the text is malformed or the name does not resolve.
pub fn resolve(text: &str, port: u16) -> Result<SocketAddr, ApiError> {
    let bad = |why: String| ApiError::Invalid(format!("invalid address {text:?}: {why}"));
    if let Ok(addr) = text.parse::<SocketAddr>() {
        return Ok(addr);
    }
    if let Ok(ip) = text.trim_matches(['[', ']']).parse::<IpAddr>() {
        return Ok(SocketAddr::new(ip, port));
    }
    let with_port = if text.contains(':') { text.to_owned() } else { format!("{text}:{port}") };
    let mut found = with_port.to_socket_addrs().map_err(|error| bad(error.to_string()))?;
    found.next().ok_or_else(|| bad("the name does not resolve to an address".into()))
}

/// Resolves an interface such as `eth0` or `eth0:2377` to its first address. Returns `None` if
/// there is no such interface.
fn of_interface(text: &str, port: u16) -> Option<SocketAddr> {
    let named = |name: &str, port| Some(SocketAddr::new(shoal_net::address_of_interface(name)?, port));
    let with_port = || {
        let (name, port) = text.rsplit_once(':')?;
        named(name, port.parse().ok()?)
    };
    named(text, port).or_else(with_port)
}

/// Resolves a local address given as an interface, IP or hostname, such as `eth0:2377` or
/// `10.0.0.1`.
///
/// # Errors
/// Returns an error if the text is malformed or the name does not resolve.
pub(super) fn of_host(given: &str, port: u16) -> Result<SocketAddr, ApiError> {
    of_interface(given, port).map_or_else(|| resolve(given, port), Ok)
}

/// Returns the address to advertise. The given address is preferred, followed by the listen
/// address. The last resort is the source address of the route to `towards`.
///
/// # Errors
/// Returns an error if the given address is invalid or unspecified, or if none is given and none
/// can be detected.
pub fn choose(
    given: Option<&str>,
    listen: SocketAddr,
    towards: Option<SocketAddr>,
) -> Result<SocketAddr, ApiError> {
    if let Some(given) = given {
        let addr = of_host(given, listen.port())?;
        if addr.ip().is_unspecified() {
            return Err(ApiError::Invalid(format!(
                "invalid advertise address {given:?}: expected an address that other nodes can \
                 reach"
            )));
        }
        return Ok(addr);
    }
    if !listen.ip().is_unspecified() {
        return Ok(listen);
    }
    let towards = towards.unwrap_or_else(|| SocketAddr::from((Ipv4Addr::new(192, 0, 2, 1), 9)));
    match route_source(towards) {
        Some(ip) => Ok(SocketAddr::new(ip, listen.port())),
        _ => Err(ApiError::Invalid(
            "could not choose an IP address to advertise: specify one with --advertise ADDR[:PORT] \
             (or --advertise-addr)"
                .into(),
        )),
    }
}

/// Returns the source address of the route to `towards`.
pub(super) fn route_source(towards: SocketAddr) -> Option<IpAddr> {
    let any: IpAddr =
        if towards.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    // Connecting a UDP socket sends nothing but makes the kernel select the source address.
    let found = UdpSocket::bind((any, 0)).and_then(|s| s.connect(towards).and_then(|()| s.local_addr()));
    found.ok().map(|addr| addr.ip()).filter(|ip| !ip.is_unspecified())
}

/// Returns whether this host has the address, or `true` if that cannot be determined.
pub(super) fn is_local(ip: IpAddr) -> bool {
    // The route lookup is much cheaper than listing interfaces, but misses secondary addresses.
    ip.is_loopback()
        || route_source(SocketAddr::new(ip, PORT_DEFAULT)) == Some(ip)
        || shoal_net::own_addresses().map_or(true, |own| own.contains(&ip))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn advertise_address_without_port_uses_listen_port() {
        let listen = "0.0.0.0:2400".parse().unwrap();
        assert_eq!(choose(Some("10.1.2.3"), listen, None), Ok("10.1.2.3:2400".parse().unwrap()));
        assert_eq!(choose(Some("10.1.2.3:9"), listen, None), Ok("10.1.2.3:9".parse().unwrap()));
        assert_eq!(choose(Some("[fd00::1]:9"), listen, None), Ok("[fd00::1]:9".parse().unwrap()));
        assert_eq!(choose(Some("fd00::1"), listen, None), Ok("[fd00::1]:2400".parse().unwrap()));
        assert_eq!(choose(Some("lo"), listen, None), Ok("127.0.0.1:2400".parse().unwrap()));
        assert_eq!(choose(Some("lo:9"), listen, None), Ok("127.0.0.1:9".parse().unwrap()));
    }

    #[test]
    fn unspecified_advertise_address_is_rejected() {
        assert!(choose(Some("0.0.0.0"), "0.0.0.0:2377".parse().unwrap(), None).is_err());
    }

    #[test]
    fn specific_listen_address_is_advertised() {
        let listen = "127.0.0.2:2377".parse().unwrap();
        assert_eq!(choose(None, listen, None), Ok(listen));
    }

    #[test]
    fn address_is_detected_from_route_to_manager() {
        let towards = "127.0.0.1:2377".parse().unwrap();
        assert_eq!(
            choose(None, "0.0.0.0:5".parse().unwrap(), Some(towards)),
            Ok("127.0.0.1:5".parse().unwrap())
        );
    }
}
