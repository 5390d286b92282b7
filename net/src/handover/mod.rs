//! Passes open sockets from a process to its successor, so that a restart refuses no client.
//!
//! Each listener is created by [`open`], which registers a duplicate under a name. Once a process has
//! received its predecessor's sockets, [`open`] returns the one with the same name instead of
//! creating one. A proxy sends them directly, with `send_all` and `receive_all`.
//!
//! Only one daemon can own a data directory, so two daemons never run at the same time. A small
//! helper process holds their sockets in between, and the kernel queues new clients meanwhile:
//!
//! 1. After [`begin`], the duplicates stay registered when their listeners stop.
//! 2. [`pass_on`] starts the helper, which runs [`hold`].
//! 3. The next daemon calls [`take_over`].
//!
//! Different Shoal versions exchange these names, so a name must keep its meaning.

mod connection;
mod transfer;

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::ops::Deref;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use parking_lot::Mutex;
use socket2::SockRef;
use tokio::net::{TcpListener, TcpSocket, UdpSocket, UnixListener};

pub use connection::{
    ConnectionSender, ReceivedConnection, SentConnection, receive_connection, send_connection,
};
pub use transfer::hold;
pub(crate) use transfer::require_same_user;

use crate::host::namespace::Namespace;

/// Time after which inherited sockets that no listener has claimed are closed, so that their clients
/// do not wait forever.
const CLAIM_TIMEOUT: Duration = Duration::from_secs(10);
/// Length of the accept queue of a listener created by [`listen`].
const BACKLOG: u32 = 1024;

/// The sockets of this process. They are global because file descriptors are.
static REGISTRY: Mutex<Registry> = Mutex::new(Registry::new());

/// A descriptor and its name.
type Named = (String, OwnedFd);

#[derive(Debug)]
struct Registry {
    /// Duplicates for the next daemon, by registration number.
    registered: BTreeMap<u64, Named>,
    last_number: u64,
    /// Descriptors from the previous daemon that have not been claimed.
    inherited: BTreeMap<String, Vec<OwnedFd>>,
    is_resuming: bool,
    has_begun: bool,
}

impl Registry {
    const fn new() -> Self {
        Self {
            registered: BTreeMap::new(),
            last_number: 0,
            inherited: BTreeMap::new(),
            is_resuming: false,
            has_begun: false,
        }
    }

    fn register(&mut self, name: &str, fd: OwnedFd) -> u64 {
        self.last_number += 1;
        self.registered.insert(self.last_number, (name.to_owned(), fd));
        self.last_number
    }

    /// Returns the duplicate to close, unless the next daemon needs it.
    fn release(&mut self, number: u64) -> Option<Named> {
        if self.has_begun { None } else { self.registered.remove(&number) }
    }

    fn inherit(&mut self, descriptors: Vec<Named>) {
        self.is_resuming = true;
        for (name, fd) in descriptors {
            self.inherited.entry(name).or_default().push(fd);
        }
    }

    fn claim(&mut self, name: &str) -> Option<OwnedFd> {
        self.inherited.get_mut(name)?.pop()
    }

    /// Closes the unclaimed sockets whose address conflicts with `addr`.
    fn free_address(&mut self, addr: SocketAddr) {
        let address_of = |fd: &OwnedFd| SockRef::from(fd).local_addr().ok()?.as_socket();
        let conflicts = |other: SocketAddr| {
            other.port() == addr.port()
                && (other.ip() == addr.ip() || other.ip().is_unspecified() || addr.ip().is_unspecified())
        };
        self.inherited.values_mut().for_each(|fds| fds.retain(|fd| !address_of(fd).is_some_and(conflicts)));
    }

    /// Removes and returns the unclaimed descriptors.
    fn expire(&mut self) -> Vec<Named> {
        self.is_resuming = false;
        let inherited = std::mem::take(&mut self.inherited).into_iter();
        inherited.flat_map(|(name, fds)| fds.into_iter().map(move |fd| (name.clone(), fd))).collect()
    }

    /// Removes and returns everything that the next daemon should receive.
    fn take_all(&mut self) -> Vec<Named> {
        std::mem::take(&mut self.registered).into_values().chain(self.expire()).collect()
    }
}

/// A type that can be restored from an inherited descriptor.
pub trait Inherit: AsFd + Sized {
    /// Takes ownership of a descriptor that belonged to a value of this type. It is still
    /// non-blocking and has its socket options.
    ///
    /// # Errors
    /// Fails if the descriptor cannot be registered with the current runtime.
    fn inherit(fd: OwnedFd) -> io::Result<Self>;
}

macro_rules! inherit_from_std {
    ($($socket:ty),*) => {$(
        impl Inherit for $socket {
            fn inherit(fd: OwnedFd) -> io::Result<Self> {
                Self::from_std(fd.into())
            }
        }
    )*};
}

inherit_from_std!(TcpListener, UdpSocket, UnixListener);

impl Inherit for Namespace {
    fn inherit(fd: OwnedFd) -> io::Result<Self> {
        Self::from_fd(fd)
    }
}

impl Inherit for socket2::Socket {
    fn inherit(fd: OwnedFd) -> io::Result<Self> {
        Ok(fd.into())
    }
}

/// A socket or device that the next daemon inherits. Before [`begin`], dropping it closes it.
#[derive(Debug)]
pub struct Inheritable<T> {
    inner: T,
    number: u64,
}

impl<T: AsFd> Inheritable<T> {
    /// Registers `inner` under `name`. Several descriptors can have the same name.
    ///
    /// # Errors
    /// Fails if the process is out of file descriptors.
    pub fn new(name: &str, inner: T) -> io::Result<Self> {
        let duplicate = inner.as_fd().try_clone_to_owned()?;
        Ok(Self { inner, number: REGISTRY.lock().register(name, duplicate) })
    }
}

impl<T> Deref for Inheritable<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.inner
    }
}

impl<T> Drop for Inheritable<T> {
    fn drop(&mut self) {
        let duplicate = REGISTRY.lock().release(self.number);
        drop(duplicate);
    }
}

/// Takes one of the descriptors that the previous daemon registered under `name`.
#[must_use]
pub fn claim<T: Inherit>(name: &str) -> Option<T> {
    let fd = REGISTRY.lock().claim(name)?;
    T::inherit(fd).inspect_err(|error| tracing::warn!(name, %error, "failed to use inherited socket")).ok()
}

/// Like [`open`], but creates nothing.
pub(crate) fn inherited<T: Inherit>(name: &str) -> Option<Inheritable<T>> {
    Inheritable::new(name, claim(name)?).ok()
}

/// Returns the inherited socket named `name`, or else the result of `create`.
///
/// # Errors
/// Fails if `create` does, or if the process is out of file descriptors.
pub fn open<T: Inherit>(name: &str, create: impl FnOnce() -> io::Result<T>) -> io::Result<Inheritable<T>> {
    Inheritable::new(name, claim(name).map_or_else(create, Ok)?)
}

/// Returns the inherited listener for `addr`, or else the result of `bind`.
///
/// # Errors
/// Same as [`open`].
pub fn tcp_listener(
    addr: SocketAddr,
    bind: impl Fn(SocketAddr) -> io::Result<TcpListener>,
) -> io::Result<Inheritable<TcpListener>> {
    open(&format!("tcp {addr}"), || match bind(addr) {
        // The previous daemon may have been configured with the same port on another address.
        Err(error) if error.kind() == io::ErrorKind::AddrInUse => {
            REGISTRY.lock().free_address(addr);
            bind(addr)
        }
        bound => bound,
    })
}

/// Like [`tcp_listener`], with default socket options.
///
/// # Errors
/// Fails if the address is in use or does not belong to this host.
pub fn listen(addr: SocketAddr) -> io::Result<Inheritable<TcpListener>> {
    tcp_listener(addr, |addr| {
        let socket = if addr.is_ipv6() { TcpSocket::new_v6() } else { TcpSocket::new_v4() }?;
        socket.set_reuseaddr(true)?;
        socket.bind(addr)?;
        socket.listen(BACKLOG)
    })
}

/// Starts the handover: from now on, listeners that stop leave their sockets open.
pub fn begin() {
    REGISTRY.lock().has_begun = true;
}

/// Returns whether this daemon is stopping in order to be replaced.
#[must_use]
pub fn has_begun() -> bool {
    REGISTRY.lock().has_begun
}

/// Returns whether this daemon has recently inherited sockets, so clients may already be waiting.
#[must_use]
pub fn is_resuming() -> bool {
    REGISTRY.lock().is_resuming
}

/// Passes all registered sockets to a new process, and returns their number. `helper` must call
/// [`hold`] with the same data directory.
///
/// # Errors
/// Fails if the helper cannot be started or does not read. The sockets are then closed.
pub fn pass_on(dir: &Path, helper: Command) -> io::Result<usize> {
    let descriptors = REGISTRY.lock().take_all();
    transfer::start_helper(dir, helper, &descriptors).map(|()| descriptors.len())
}

/// Takes the sockets that the previous daemon left for the data directory `dir`, and returns their
/// number. The caller must hold the directory's lock.
///
/// # Errors
/// Fails if a helper is waiting but the transfer fails. The sockets are then closed.
pub fn take_over(dir: &Path) -> io::Result<usize> {
    adopt(transfer::fetch(dir)?)
}

/// Sends all registered sockets to a running successor. This process can still use them.
pub(crate) fn send_all(to: &UnixStream) -> io::Result<()> {
    let descriptors = REGISTRY.lock().take_all();
    transfer::send(to, &descriptors)
}

/// Receives the sockets that a predecessor sends with [`send_all`], until it closes the stream.
pub(crate) fn receive_all(from: &UnixStream, timeout: Duration) -> io::Result<usize> {
    adopt(transfer::receive(from, timeout)?)
}

fn adopt(descriptors: Vec<Named>) -> io::Result<usize> {
    let count = descriptors.len();
    if count > 0 {
        // Use a thread, because the timeout must also apply if the daemon hangs during startup.
        std::thread::Builder::new().name("handover".into()).spawn(|| {
            std::thread::sleep(CLAIM_TIMEOUT);
            let unclaimed = REGISTRY.lock().expire();
            if let Some((first, _)) = unclaimed.first() {
                tracing::info!(count = unclaimed.len(), first, "closed unused inherited sockets");
            }
        })?;
        REGISTRY.lock().inherit(descriptors);
    }
    Ok(count)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn listener() -> (OwnedFd, SocketAddr) {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let addr = listener.local_addr().unwrap();
        (listener.into(), addr)
    }

    fn names(descriptors: &[Named]) -> Vec<&str> {
        descriptors.iter().map(|(name, _)| name.as_str()).collect()
    }

    #[test]
    fn released_socket_is_kept_only_during_handover() {
        let mut registry = Registry::new();
        let [before, during] = ["before", "during"].map(|name| registry.register(name, listener().0));
        assert!(registry.release(before).is_some());
        registry.has_begun = true;
        assert!(registry.release(during).is_none());
        assert_eq!(names(&registry.take_all()), ["during"]);
    }

    #[test]
    fn inherited_socket_is_claimed_once_and_unclaimed_ones_expire() {
        let mut registry = Registry::new();
        registry.inherit(["web", "web", "old"].map(|name| (name.to_owned(), listener().0)).into());
        assert_eq!(["web", "web", "web"].map(|name| registry.claim(name).is_some()), [true, true, false]);
        assert!(registry.is_resuming);
        assert_eq!(names(&registry.expire()), ["old"]);
        assert!(registry.claim("old").is_none() && !registry.is_resuming);
    }

    #[test]
    fn conflicting_port_is_freed_without_closing_others() {
        let (mut registry, (conflicting, addr)) = (Registry::new(), listener());
        registry.inherit(vec![("conflicting".into(), conflicting), ("other".into(), listener().0)]);
        registry.free_address((std::net::Ipv4Addr::new(127, 0, 0, 2), addr.port()).into());
        assert_eq!(registry.inherited["conflicting"].len(), 1, "another address should not conflict");
        registry.free_address((std::net::Ipv4Addr::UNSPECIFIED, addr.port()).into());
        assert_eq!(names(&registry.take_all()), ["other"]);
    }
}
