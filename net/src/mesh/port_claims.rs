//! Keeps the mesh from sharing a port with another program.
//!
//! The mesh binds one socket per thread with `SO_REUSEPORT`. If another program of the same user
//! has bound the port with that option too, the bind would succeed and take some of its clients.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use shoal_model::Protocol;
use socket2::{Domain, Socket, Type};

/// The ports on which this process has sockets.
static CLAIMS: Mutex<BTreeMap<(Protocol, u16), Weak<Claim>>> = Mutex::new(BTreeMap::new());

/// Marks a port as this process's own. It must outlive the socket.
#[derive(Debug)]
pub(super) struct Claim;

/// Opens a socket for a port. `open` receives whether the process has one already.
pub(super) fn open<T>(
    port: (Protocol, u16),
    open: impl FnOnce(bool) -> io::Result<T>,
) -> io::Result<(T, Arc<Claim>)> {
    // The lock keeps a thread's probe from colliding with the socket of another thread.
    let mut claims = CLAIMS.lock();
    let existing = claims.get(&port).and_then(Weak::upgrade);
    let socket = open(existing.is_some())?;
    let claim = existing.unwrap_or_else(|| Arc::new(Claim));
    claims.insert(port, Arc::downgrade(&claim));
    Ok((socket, claim))
}

/// Fails with `AddrInUse` if any socket has the port, whatever its options.
pub(super) fn probe(protocol: Protocol, ip: IpAddr, port: u16, only_v6: bool) -> io::Result<()> {
    let (addr, is_tcp) = (SocketAddr::new(ip, port), protocol == Protocol::Tcp);
    let socket =
        Socket::new(Domain::for_address(addr), if is_tcp { Type::STREAM } else { Type::DGRAM }, None)?;
    if only_v6 {
        socket.set_only_v6(true)?;
    }
    // Ignores the connections of an earlier listener.
    socket.set_reuse_address(is_tcp)?;
    socket.bind(&addr.into())
}
