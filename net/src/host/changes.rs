//! Notifications of changes to the host's network interfaces and addresses.

use std::io;

use netlink_sys::{Socket, SocketAddr};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

/// A subscription to the kernel's rtnetlink notifications.
#[derive(Debug)]
pub struct InterfaceChanges(AsyncFd<Socket>);

impl InterfaceChanges {
    /// Subscribes in the current network namespace. Must be called inside a runtime.
    ///
    /// # Errors
    /// Fails if the netlink socket cannot be opened.
    pub fn subscribe() -> io::Result<Self> {
        let groups = libc::RTMGRP_LINK | libc::RTMGRP_IPV4_IFADDR | libc::RTMGRP_IPV6_IFADDR;
        let socket = Socket::new(libc::NETLINK_ROUTE)?;
        socket.bind(&SocketAddr::new(0, groups.cast_unsigned()))?;
        socket.set_nonblocking(true)?;
        // SAFETY: the socket owns its descriptor and is never replaced inside the `AsyncFd`.
        Ok(Self(unsafe { AsyncFd::register_with_interest(socket, Interest::READABLE) }?))
    }

    /// Waits until a link or an address has changed since the previous call.
    pub async fn changed(&self) {
        // Only the fact matters, so messages may be truncated. An error means that some were lost.
        let receive = |socket: &Socket| socket.recv(&mut [0; 16], 0);
        let _ = self.0.async_io(Interest::READABLE | Interest::ERROR, receive).await;
        while self.0.try_io(Interest::READABLE, receive).is_ok() {}
    }
}
