//! Ends the TCP connections between this host's containers and lost tasks.
//!
//! The rules reset every segment that is sent to a lost task, but a client that waits for a response
//! sends none. A forged reset would need the exact sequence number. Each connection therefore gets a
//! SYN-ACK in the lost task's name, which its kernel answers with a challenge ACK (RFC 5961, section 4).
//! The rules then reset that segment, or the task does that has the address by now.

use std::io;
use std::net::IpAddr;

use shoal_agent::overlay::OverlayTable;
use shoal_model::NodeId;

use super::device::Device;
use super::packet::VIRTIO_HEADER;
use crate::host::checksum::checksum;
use crate::host::conntrack::{self, Direction};

const TCP: u8 = 6;
const TTL: u8 = 64;
const HEADER_BYTES: u8 = 20;
const SYN_ACK: u8 = 0x12;

/// Challenges the connections to the lost tasks of other nodes, and returns their number. Must be called
/// inside the overlay namespace.
pub(super) fn challenge(device: &Device, table: &OverlayTable, here: NodeId) -> io::Result<usize> {
    let is_lost = |address| table.lost_task(address).is_some_and(|task| task.node != here);
    let connections = conntrack::connections_from(is_lost)?;

    connections.iter().filter_map(|it| syn_ack(*it)).try_for_each(|packet| device.try_send(&packet))?;
    Ok(connections.len())
}

/// Returns a packet with a virtio header, or `None` if the address families differ.
fn syn_ack(Direction { from, to }: Direction) -> Option<Vec<u8>> {
    let (mut ip, addresses) = match (from.ip(), to.ip()) {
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
    ip.extend(&addresses);

    // The sequence numbers and the window stay 0.
    let mut tcp = [0; HEADER_BYTES as usize];
    tcp[..2].copy_from_slice(&from.port().to_be_bytes());
    tcp[2..4].copy_from_slice(&to.port().to_be_bytes());
    (tcp[12], tcp[13]) = ((HEADER_BYTES / 4) << 4, SYN_ACK);

    let sum = checksum(&[&addresses, &[0, TCP, 0, HEADER_BYTES], &tcp]);
    tcp[16..18].copy_from_slice(&sum);
    Some([&[0; VIRTIO_HEADER][..], &ip, &tcp].concat())
}
