//! Extracts the source address, destination address and flow hash from an IP packet.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// Size of the virtio header that the kernel prepends to each packet.
pub(super) const VIRTIO_HEADER: usize = 10;
/// Maximum packet size, including the virtio header.
pub(super) const PACKET_MAX: usize = VIRTIO_HEADER + 65_535;
/// Size of the length prefix before each packet on a stream.
pub(super) const LENGTH: usize = 4;

/// A packet's addresses and flow hash.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Endpoints {
    pub(super) from: IpAddr,
    pub(super) to: IpAddr,
    /// Hash that is equal for all packets in one direction of a flow.
    pub(super) flow: u32,
}

/// Parses a packet that starts with a virtio header. Returns `None` if it is not an IP packet.
pub(super) fn ends(bytes: &[u8]) -> Option<Endpoints> {
    let packet = bytes.get(VIRTIO_HEADER..)?;
    match packet.first()? >> 4 {
        4 => {
            let header: &[u8; 20] = packet.first_chunk()?;
            let from = Ipv4Addr::from(*header[12..16].first_chunk::<4>()?);
            let to = Ipv4Addr::from(*header[16..20].first_chunk::<4>()?);
            let length = usize::from(header[0] & 15) * 4;
            if length < header.len() {
                return None;
            }
            // Only the first fragment of a packet contains the ports. Hash every fragment without
            // ports, so that all fragments get the same flow hash.
            let fragment = u16::from_be_bytes([header[6], header[7]]) & 0x3fff != 0;
            let ports = if fragment { None } else { packet.get(length..length + 4) };
            Some(Endpoints {
                from: from.into(),
                to: to.into(),
                flow: hash(&[&header[9..10], &header[12..20], ports.unwrap_or_default()]),
            })
        }
        6 => {
            let header: &[u8; 40] = packet.first_chunk()?;
            let from = Ipv6Addr::from(*header[8..24].first_chunk::<16>()?);
            let to = Ipv6Addr::from(*header[24..40].first_chunk::<16>()?);
            let ports = packet.get(40..44).filter(|_| matches!(header[6], 6 | 17));
            Some(Endpoints {
                from: from.into(),
                to: to.into(),
                flow: hash(&[&header[6..7], &header[8..40], ports.unwrap_or_default()]),
            })
        }
        _ => None,
    }
}

/// Computes a 32-bit FNV-1a hash of `fields` and folds the high bits into the low ones.
fn hash(fields: &[&[u8]]) -> u32 {
    let bytes = fields.iter().flat_map(|field| field.iter());
    let hash = shoal_model::checksum::fnv1a(bytes);
    hash ^ hash >> 15
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn v4(protocol: u8, port: u16) -> Vec<u8> {
        let mut bytes = vec![0; VIRTIO_HEADER];
        bytes.extend([0x45, 0, 0, 24, 0, 0, 0, 0, 64, protocol, 0, 0, 10, 1, 0, 1, 10, 1, 0, 2]);
        bytes.extend(port.to_be_bytes());
        bytes.extend([0, 80]);
        bytes
    }

    #[test]
    fn addresses_are_parsed_and_flow_hash_uses_ports() {
        let one = ends(&v4(6, 1000)).unwrap();
        assert_eq!((one.from, one.to), ("10.1.0.1".parse().unwrap(), "10.1.0.2".parse().unwrap()));
        assert_ne!(one.flow, ends(&v4(6, 1001)).unwrap().flow);
        let mut fragment = v4(17, 1000);
        fragment[VIRTIO_HEADER + 6] = 0x20;
        let mut later = v4(17, 7);
        later[VIRTIO_HEADER + 7] = 1;
        assert_eq!(ends(&fragment).unwrap().flow, ends(&later).unwrap().flow);
    }

    #[test]
    fn malformed_packet_is_rejected() {
        for bytes in [&[][..], &[0; VIRTIO_HEADER], &[0; 30], &v4(6, 1)[..20]] {
            assert_eq!(ends(bytes), None);
        }
        let mut short = v4(6, 1);
        short[VIRTIO_HEADER] = 0x44;
        assert_eq!(ends(&short), None);
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_never_panic(bytes: Vec<u8>) {
            let _ = ends(&bytes);
        }
    }
}
