//! Bind addresses of published ports.
//!
//! A service lists addresses or CIDR ranges that apply to all nodes. Each node listens on its own
//! addresses that match, and does not listen if none do. Docker's service spec has no field for
//! this, so it is stored in labels.

use std::collections::BTreeMap;
use std::net::IpAddr;

use ipnet::IpNet;

use crate::labels::{LabelError, PUBLISH};
use crate::objects::{PortConfig, Protocol};

/// Parses an IP address or CIDR range. `0.0.0.0` and `::` match their whole address family.
///
/// # Errors
/// Returns an error message if the text is malformed or the address cannot be listened on.
pub fn bind_address(text: &str) -> Result<IpNet, String> {
    let invalid = || {
        format!(
            "invalid address {text:?}: expected an IP address or subnet such as 192.0.2.7, 10.0.0.0/8 \
         or ::1"
        )
    };
    let net = match text.parse::<IpAddr>() {
        Ok(address) if address.is_unspecified() => IpNet::new(address, 0).map_err(|_| invalid())?,
        Ok(address) => IpNet::from(address),
        Err(_) => text.parse::<IpNet>().map_err(|_| invalid())?.trunc(),
    };
    let address = net.network();
    let (is_mapped, is_near) = match address {
        IpAddr::V4(v4) => (false, v4.is_broadcast()),
        IpAddr::V6(v6) => (v6.to_ipv4_mapped().is_some(), v6.is_unicast_link_local()),
    };
    if is_mapped {
        return Err(format!(
            "invalid address {text:?}: expected plain IPv4 such as 192.0.2.7, not an IPv4-mapped \
             IPv6 address"
        ));
    }
    if is_near || address.is_multicast() {
        return Err(format!(
            "invalid address {text:?}: cannot listen on a multicast, broadcast or IPv6 link-local \
             address"
        ));
    }
    Ok(net)
}

/// Formats a range, omitting the prefix length for a single address.
#[must_use]
pub fn format_bind_address(bind_address: &IpNet) -> String {
    let is_single = bind_address.prefix_len() == bind_address.max_prefix_len();
    if is_single { bind_address.addr().to_string() } else { bind_address.to_string() }
}

/// Parses a label suffix such as `53` or `53/udp` into a port and optional protocol.
fn port_of(name: &str) -> Option<(u16, Option<Protocol>)> {
    let (number, protocol) = match name.split_once('/') {
        None => (name, None),
        Some((number, "tcp")) => (number, Some(Protocol::Tcp)),
        Some((number, "udp")) => (number, Some(Protocol::Udp)),
        Some((number, "sctp")) => (number, Some(Protocol::Sctp)),
        Some(_) => return None,
    };
    let is_number = !number.starts_with('0') && number.bytes().all(|b| b.is_ascii_digit());
    let number = number.parse().ok().filter(|_| is_number)?;
    Some((number, protocol))
}

/// Sets each port's bind addresses from the service's labels. A label with a protocol takes
/// precedence over one without.
///
/// # Errors
/// Returns an error if a label is invalid or refers to a port that is not published.
pub fn apply_bind_address_labels(
    labels: &BTreeMap<String, String>,
    ports: &mut [PortConfig],
) -> Result<(), LabelError> {
    let ours =
        labels.iter().filter_map(|(label, text)| Some((label, label.strip_prefix(PUBLISH.key)?, text)));
    for (label, name, text) in ours {
        let invalid = |problem: String| LabelError::new(label, problem);
        let (number, protocol) = port_of(name).ok_or_else(|| {
            invalid(format!(
                "invalid port {name:?}: expected a label such as {PUBLISH}8080 or \
                 {PUBLISH}53/udp"
            ))
        })?;
        let mut bind_addresses = PUBLISH.parse(text).map_err(|error| invalid(error.problem))?;
        bind_addresses.sort_unstable();
        bind_addresses.dedup();
        let is_selected = |port: &&mut PortConfig| {
            port.published_port == number && protocol.is_none_or(|protocol| protocol == port.protocol)
        };
        let mut found = false;
        for port in ports.iter_mut().filter(is_selected) {
            port.at.clone_from(&bind_addresses);
            found = true;
        }
        if !found {
            return Err(invalid(format!("port {name} is not published: publish it, or remove the label")));
        }
    }
    Ok(())
}

/// Returns whether two lists of bind addresses overlap. An empty list matches every address.
#[must_use]
pub fn bind_addresses_overlap(a: &[IpNet], b: &[IpNet]) -> bool {
    let overlap = |a: &IpNet, b: &IpNet| a.contains(&b.network()) || b.contains(&a.network());
    a.is_empty() || b.is_empty() || a.iter().any(|a| b.iter().any(|b| overlap(a, b)))
}

/// Returns the addresses to bind on a host that has the addresses `own`.
///
/// `bind_addresses` must not be empty. A range that covers a whole address family yields `0.0.0.0`
/// or `::`.
#[must_use]
pub fn addresses_to_bind(bind_addresses: &[IpNet], own: &[IpAddr]) -> Vec<IpAddr> {
    let mut found: Vec<IpAddr> = Vec::new();
    let (whole, ranges): (Vec<&IpNet>, Vec<&IpNet>) =
        bind_addresses.iter().partition(|bind_address| bind_address.prefix_len() == 0);
    let is_covered = |address: &IpAddr| whole.iter().any(|bind_address| bind_address.contains(address));
    found.extend(whole.iter().map(|bind_address| bind_address.network()));
    for bind_address in ranges {
        let is_single = bind_address.prefix_len() == bind_address.max_prefix_len();
        if is_single && bind_address.addr().is_loopback() {
            // Every host has all of 127.0.0.0/8, even if its interface lists only one address.
            found.push(bind_address.addr());
        }
        found.extend(own.iter().filter(|address| bind_address.contains(*address)));
    }
    found.retain(|address| address.is_unspecified() || !is_covered(address));
    found.sort_unstable();
    found.dedup();
    found
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::labels::{LabelError, PUBLISH};

    fn nets(texts: &[&str]) -> Vec<IpNet> {
        texts.iter().map(|text| bind_address(text).unwrap()).collect()
    }

    fn addresses(texts: &[&str]) -> Vec<IpAddr> {
        texts.iter().map(|text| text.parse().unwrap()).collect()
    }

    fn port(number: u16, protocol: Protocol) -> PortConfig {
        PortConfig { target_port: 80, published_port: number, protocol, ..PortConfig::default() }
    }

    fn read(labels: &[(&str, &str)], ports: &mut [PortConfig]) -> Result<(), LabelError> {
        let labels = labels.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect();
        apply_bind_address_labels(&labels, ports)
    }

    #[test]
    fn publish_label_with_protocol_overrides_label_without_protocol() {
        let mut ports = [port(53, Protocol::Tcp), port(53, Protocol::Udp), port(80, Protocol::Tcp)];
        let labels =
            [("shoal.publish.53", "10.1.2.3/8, ::1"), ("shoal.publish.53/udp", "127.0.0.1"), ("a", "b")];
        read(&labels, &mut ports).unwrap();
        assert_eq!(ports[0].at, nets(&["10.0.0.0/8", "::1"]));
        assert_eq!(ports[1].at, nets(&["127.0.0.1"]));
        assert!(ports[2].at.is_empty());
    }

    #[test]
    fn invalid_publish_labels_are_rejected() {
        let many = vec!["10.0.0.1"; 17].join(",");
        for (label, value, expected) in [
            ("shoal.publish.81", "127.0.0.1", "port 81 is not published"),
            ("shoal.publish.80/udp", "127.0.0.1", "port 80/udp is not published"),
            ("shoal.publish.80/icmp", "127.0.0.1", "invalid port"),
            ("shoal.publish.", "127.0.0.1", "invalid port"),
            ("shoal.publish.+80", "127.0.0.1", "invalid port"),
            ("shoal.publish.080", "127.0.0.1", "invalid port"),
            ("shoal.publish.0", "127.0.0.1", "invalid port"),
            ("shoal.publish.80", "", "expected an IP address or subnet"),
            ("shoal.publish.80", "eth0", "expected an IP address or subnet"),
            ("shoal.publish.80", "10.0.0.0/33", "expected an IP address or subnet"),
            ("shoal.publish.80", "224.0.0.1", "cannot listen on"),
            ("shoal.publish.80", "fe80::1", "cannot listen on"),
            ("shoal.publish.80", "::ffff:10.0.0.1", "IPv4-mapped IPv6 address"),
            ("shoal.publish.80", many.as_str(), "at most 16"),
        ] {
            let error = read(&[(label, value)], &mut [port(80, Protocol::Tcp)]).unwrap_err();
            assert_eq!(error.label, label);
            assert!(error.problem.contains(expected), "wrong error for {label}={value}: {error}");
        }
    }

    #[test]
    fn overlapping_bind_addresses_are_detected() {
        for (a, b, expected) in [
            (vec![], vec![], true),
            (vec![], vec!["127.0.0.1"], true),
            (vec!["127.0.0.1"], vec!["127.0.0.1"], true),
            (vec!["127.0.0.1"], vec!["10.0.0.0/8"], false),
            (vec!["10.1.0.0/16"], vec!["10.0.0.0/8"], true),
            (vec!["10.1.0.0/16"], vec!["10.2.0.0/16", "::/0"], false),
            (vec!["0.0.0.0"], vec!["192.0.2.1"], true),
            (vec!["0.0.0.0"], vec!["::"], false),
            (vec!["::"], vec!["::1"], true),
        ] {
            assert_eq!(
                bind_addresses_overlap(&nets(&a), &nets(&b)),
                expected,
                "wrong overlap result for {a:?} and {b:?}"
            );
        }
    }

    #[test]
    fn host_binds_only_its_own_addresses_that_match_publish_label() {
        let own = addresses(&["127.0.0.1", "10.0.0.7", "10.9.0.7", "192.0.2.7", "::1", "2001:db8::7"]);
        for (bind_addresses, expected) in [
            (vec!["192.0.2.8"], vec![]),
            (vec!["192.0.2.7"], vec!["192.0.2.7"]),
            (vec!["10.0.0.0/8"], vec!["10.0.0.7", "10.9.0.7"]),
            (vec!["10.0.0.0/8", "10.0.0.7"], vec!["10.0.0.7", "10.9.0.7"]),
            (vec!["127.0.0.2", "::1"], vec!["127.0.0.2", "::1"]),
            (vec!["0.0.0.0", "127.0.0.1"], vec!["0.0.0.0"]),
            (vec!["::", "127.0.0.1"], vec!["127.0.0.1", "::"]),
        ] {
            assert_eq!(
                addresses_to_bind(&nets(&bind_addresses), &own),
                addresses(&expected),
                "{bind_addresses:?}"
            );
        }
    }

    proptest! {
        /// A host binds only addresses in the port's ranges, and ports with disjoint ranges share
        /// none.
        #[test]
        fn non_overlapping_subnets_never_select_the_same_bind_address(
            a in prop::collection::vec((any::<[u8; 4]>(), 0u8..=32), 1..4),
            b in prop::collection::vec((any::<[u8; 4]>(), 0u8..=32), 1..4),
            own in prop::collection::vec(any::<[u8; 4]>(), 0..8),
        ) {
            let nets = |all: &[([u8; 4], u8)]| -> Vec<IpNet> {
                all.iter().map(|(octets, length)| IpNet::new(IpAddr::from(*octets), *length).unwrap().trunc()).collect()
            };
            let own: Vec<IpAddr> = own.into_iter().map(IpAddr::from).collect();
            let (a, b) = (nets(&a), nets(&b));
            let (at_a, at_b) = (addresses_to_bind(&a, &own), addresses_to_bind(&b, &own));
            prop_assert!(at_a.iter().all(|address| a.iter().any(|net| net.contains(address))));
            prop_assert!(bind_addresses_overlap(&a, &b) || !at_a.iter().any(|address| at_b.contains(address)));
        }

        #[test]
        fn publish_label_parsing_never_panics(name: String, text: String) {
            let _ = read(&[(&format!("{PUBLISH}{name}"), &text)], &mut [port(80, Protocol::Tcp)]);
        }
    }
}
