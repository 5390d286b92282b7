//! Ends the TCP connections between this host's containers and lost tasks.
//!
//! The tunnel answers every segment for a lost task with a reset. An nftables rule could not, because its
//! reset bypasses the translation of a virtual IP.
//!
//! A client that waits for a response sends no segment, and a forged reset would need its exact sequence
//! number. Each connection therefore gets a SYN-ACK in the lost task's name, which its kernel answers with
//! a challenge ACK (RFC 5961, section 4).

use std::io;
use std::net::{IpAddr, SocketAddr};

use shoal_agent::overlay::OverlayTable;
use shoal_model::NodeId;

use super::device::Device;
use super::packet::{Endpoints, VIRTIO_HEADER};
use crate::host::checksum::checksum;
use crate::host::conntrack::{self, Direction};

const TCP: u8 = 6;
const TTL: u8 = 64;
/// The size of an IPv4 or TCP header without options.
const HEADER_BYTES: u8 = 20;
const IPV6_HEADER_BYTES: usize = 40;

const SYN: u8 = 0x02;
const RST: u8 = 0x04;
const ACK: u8 = 0x10;

/// Challenges the connections to the lost tasks of other nodes, and returns their number. Must be called
/// inside the overlay namespace.
pub(super) fn challenge(device: &Device, table: &OverlayTable, here: NodeId) -> io::Result<usize> {
    let is_lost = |address| table.lost_task(address).is_some_and(|task| task.node != here);
    let connections = conntrack::connections_from(is_lost)?;

    let mut packets = connections.iter().filter_map(|direction| segment(*direction, SYN | ACK, [0; 4]));
    packets.try_for_each(|packet| device.try_send(&packet))?;
    Ok(connections.len())
}

/// Returns the reset for a packet of an established TCP connection. A connection attempt gets none,
/// because it moves to another task.
pub(super) fn reset_of(packet: &[u8], ends: Endpoints) -> Option<Vec<u8>> {
    let ip = packet.get(VIRTIO_HEADER..)?;
    let (protocol, offset) = match ends.to {
        IpAddr::V4(_) => (*ip.get(9)?, usize::from(ip.first()? & 15) * 4),
        IpAddr::V6(_) => (*ip.get(6)?, IPV6_HEADER_BYTES),
    };

    let tcp: &[u8; HEADER_BYTES as usize] = ip.get(offset..)?.first_chunk()?;
    if protocol != TCP || tcp[13] & (SYN | RST | ACK) != ACK {
        return None;
    }

    let from = SocketAddr::new(ends.to, u16::from_be_bytes([tcp[2], tcp[3]]));
    let to = SocketAddr::new(ends.from, u16::from_be_bytes([tcp[0], tcp[1]]));
    segment(Direction { from, to }, RST, *tcp[8..].first_chunk()?)
}

/// Returns an empty segment with a virtio header, or `None` if the address families differ.
fn segment(Direction { from, to }: Direction, flags: u8, sequence_number: [u8; 4]) -> Option<Vec<u8>> {
    let (ip, addresses) = match (from.ip(), to.ip()) {
        (IpAddr::V4(from), IpAddr::V4(to)) => {
            let mut header = vec![0x45, 0, 0, 2 * HEADER_BYTES, 0, 0, 0, 0, TTL, TCP];
            let addresses = [from.octets(), to.octets()].concat();
            header.extend(checksum(&[&header, &addresses]));
            (header, addresses)
        }
        (IpAddr::V6(from), IpAddr::V6(to)) => {
            (vec![0x60, 0, 0, 0, 0, HEADER_BYTES, TCP, TTL], [from.octets(), to.octets()].concat())
        }
        _ => return None,
    };

    let mut tcp = [0; HEADER_BYTES as usize];
    tcp[..2].copy_from_slice(&from.port().to_be_bytes());
    tcp[2..4].copy_from_slice(&to.port().to_be_bytes());
    tcp[4..8].copy_from_slice(&sequence_number);
    (tcp[12], tcp[13]) = ((HEADER_BYTES / 4) << 4, flags);

    let sum = checksum(&[&addresses, &[0, TCP, 0, HEADER_BYTES], &tcp]);
    tcp[16..18].copy_from_slice(&sum);
    Some([&[0; VIRTIO_HEADER][..], &ip, &addresses, &tcp].concat())
}

#[cfg(test)]
mod tests {
    use super::super::packet::ends;
    use super::*;

    #[test]
    fn only_segments_of_established_connections_are_reset() {
        for (from, to) in [("10.1.0.2:4000", "10.1.0.3:80"), ("[fd00::2]:4000", "[fd00::3]:80")] {
            let (from, to) = (from.parse().unwrap(), to.parse().unwrap());
            let reset = |flags| {
                let packet = segment(Direction { from, to }, flags, [9; 4]).unwrap();
                reset_of(&packet, ends(&packet).unwrap())
            };

            assert_eq!(reset(ACK), segment(Direction { from: to, to: from }, RST, [0; 4]));
            assert_eq!([SYN, SYN | ACK, RST | ACK].map(reset), [None, None, None]);
        }
    }
}
