//! A UDP socket that serves several addresses and ports.

use std::cell::RefCell;
use std::io::{self, IoSlice, IoSliceMut};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::fd::{AsFd, AsRawFd as _, BorrowedFd, OwnedFd};

use bytes::Bytes;
use nix::sys::socket::{
    ControlMessage, ControlMessageOwned, MsgFlags, SockaddrIn, SockaddrIn6, SockaddrStorage, recvmsg,
    sendmsg, setsockopt, sockopt,
};
use socket2::Socket;
use tokio::io::Interest;
use tokio::net::UdpSocket;

pub(super) const DATAGRAM_BYTES_MAX: usize = 65_535;
/// The receive buffer is large because all clients of all ports may share it.
const RECEIVE_BUFFER_BYTES: usize = 4 << 20;

/// A client's address, and the address that its datagrams are sent to.
pub(super) type Ends = (SocketAddr, SocketAddr);

thread_local! {
    /// Receive buffer shared by all sockets on this thread, because a separate buffer for each flow
    /// could add up to gigabytes.
    pub(super) static BUFFER: RefCell<Vec<u8>> = RefCell::new(vec![0; DATAGRAM_BYTES_MAX]);
}

#[derive(Debug)]
pub(super) struct DatagramSocket(UdpSocket);

impl DatagramSocket {
    pub(super) fn new(socket: OwnedFd) -> io::Result<Self> {
        UdpSocket::from_std(socket.into()).map(Self)
    }

    /// Receives a datagram. Calls `on_empty` if it has to wait for one.
    pub(super) async fn receive(&self, on_empty: impl Fn()) -> io::Result<(Ends, Bytes)> {
        let receive = |buffer: &mut Vec<u8>| {
            let (mut slices, mut control) = ([IoSliceMut::new(buffer)], nix::cmsg_space!(libc::sockaddr_in6));
            let message = recvmsg::<SockaddrStorage>(
                self.0.as_raw_fd(),
                &mut slices,
                Some(&mut control),
                MsgFlags::empty(),
            )
            .inspect_err(|_| on_empty())?;
            let to = message.cmsgs()?.find_map(|control| match control {
                ControlMessageOwned::Ipv4OrigDstAddr(to) => Some(SocketAddr::from(SockaddrIn::from(to))),
                ControlMessageOwned::Ipv6OrigDstAddr(to) => Some(SockaddrIn6::from(to).into()),
                _ => None,
            });
            let from = message.address.and_then(|from| match from.as_sockaddr_in() {
                Some(from) => Some(SocketAddr::from(*from)),
                None => from.as_sockaddr_in6().map(|from| (*from).into()),
            });
            let (ends, length) = (from.zip(to).ok_or(io::ErrorKind::InvalidData)?, message.bytes);
            Ok((ends, Bytes::copy_from_slice(&buffer[..length])))
        };
        self.0.async_io(Interest::READABLE, || BUFFER.with_borrow_mut(receive)).await
    }
}

impl AsFd for DatagramSocket {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

/// Binds a socket for a [`DatagramSocket`].
pub(super) fn bind(socket: Socket, at: SocketAddr) -> io::Result<Socket> {
    setsockopt(&socket, sockopt::Ipv4OrigDstAddr, &true)?;
    if at.is_ipv6() {
        setsockopt(&socket, sockopt::Ipv6OrigDstAddr, &true)?;
    }
    // Only root can exceed the host's limit.
    let _ = setsockopt(&socket, sockopt::RcvBufForce, &RECEIVE_BUFFER_BYTES);
    allow_fragments(&socket);
    socket.bind(&at.into())?;
    Ok(socket)
}

/// Sends `parts` as one packet from the local address `from`. Fails if the socket's buffer is full.
pub(super) fn send_from(
    socket: &impl AsFd,
    from: IpAddr,
    to: SocketAddr,
    parts: &[IoSlice<'_>],
) -> io::Result<()> {
    let send = |control: ControlMessage<'_>| {
        let (fd, to) = (socket.as_fd().as_raw_fd(), SockaddrStorage::from(to));
        sendmsg(fd, parts, &[control], MsgFlags::MSG_DONTWAIT, Some(&to)).map(drop).map_err(io::Error::from)
    };
    let v4 = |ip: Ipv4Addr| libc::in_addr { s_addr: u32::from_ne_bytes(ip.octets()) };
    match from {
        IpAddr::V4(from) => {
            let info = libc::in_pktinfo {
                ipi_ifindex: 0,
                ipi_spec_dst: v4(from),
                ipi_addr: v4(Ipv4Addr::UNSPECIFIED),
            };
            send(ControlMessage::Ipv4PacketInfo(&info))
        }
        IpAddr::V6(from) => {
            let info =
                libc::in6_pktinfo { ipi6_addr: libc::in6_addr { s6_addr: from.octets() }, ipi6_ifindex: 0 };
            send(ControlMessage::Ipv6PacketInfo(&info))
        }
    }
}

/// Allows IP fragmentation, so that replies larger than the path MTU are not lost.
pub(super) fn allow_fragments(socket: &Socket) {
    use rustix::net::sockopt::{self, Ipv4PathMtuDiscovery, Ipv6PathMtuDiscovery};
    // A call has no effect if the socket is of another address family.
    let _ = sockopt::set_ip_mtu_discover(socket, Ipv4PathMtuDiscovery::DONT);
    let _ = sockopt::set_ipv6_mtu_discover(socket, Ipv6PathMtuDiscovery::DONT);
}
