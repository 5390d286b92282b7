//! Listeners for the HTTP API.

use listenfd::ListenFd;
use nix::unistd::Group;
use parking_lot::Mutex;
use shoal_net::handover::{self, Inheritable};
use std::fmt;
use std::fs;
use std::io;
use std::net::SocketAddr;
use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::sync::{Arc, OnceLock};

use tokio::net::{TcpListener, UnixListener};
use tokio::sync::OwnedSemaphorePermit;

use super::tls::{self, TlsError, TlsFiles};

/// A listen address for the API.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ListenAddr {
    /// `unix://PATH`
    Unix(PathBuf),
    /// `tcp://ADDR:PORT`. Requires TLS with client certificates.
    Tcp(SocketAddr),
}

/// Error returned when parsing an invalid `ListenAddr`.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid listen address {0:?}: expected unix://PATH or tcp://ADDR:PORT")]
pub struct ParseListenError(String);

impl FromStr for ListenAddr {
    type Err = ParseListenError;

    fn from_str(text: &str) -> Result<Self, ParseListenError> {
        let bad = || ParseListenError(text.chars().take(128).collect());
        if let Some(path) = text.strip_prefix("unix://") {
            return if path.is_empty() { Err(bad()) } else { Ok(Self::Unix(path.into())) };
        }
        let addr = text.strip_prefix("tcp://").ok_or_else(bad)?;
        addr.parse().map(Self::Tcp).map_err(|_| bad())
    }
}

impl fmt::Display for ListenAddr {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unix(path) => write!(f, "unix://{}", path.display()),
            Self::Tcp(addr) => write!(f, "tcp://{addr}"),
        }
    }
}

/// Error returned by `ApiListener::bind`.
#[derive(Debug, thiserror::Error)]
pub enum BindError {
    /// Another process is listening on the address.
    #[error("{0} is in use by another process")]
    InUse(ListenAddr),
    /// The path exists and is not a socket.
    #[error("{0} is not a socket: remove it or listen on another path")]
    NotASocket(PathBuf),
    /// A TCP address was given without TLS files.
    #[error(
        "{0} requires TLS: specify the CA, certificate and key. Without client certificates, \
         anyone on the network would have root access to this host"
    )]
    TlsMissing(ListenAddr),
    /// TLS could not be set up.
    #[error(transparent)]
    Tls(#[from] TlsError),
    #[error("{addr}: {source}")]
    Io { addr: ListenAddr, source: io::Error },
}

pub(crate) enum Socket {
    Unix {
        listener: Inheritable<UnixListener>,
        path: PathBuf,
        inode: u64,
    },
    /// A socket from systemd, which owns the file and keeps the socket open.
    Activated(UnixListener),
    /// A socket whose clients each pass a connection that they have accepted.
    Relayed {
        listener: UnixListener,
        path: PathBuf,
    },
    Tls {
        listener: Inheritable<TcpListener>,
        acceptor: tokio_rustls::TlsAcceptor,
        /// Whether `acceptor` verifies that client certificates are from the administrators' CA.
        verifies_clients: bool,
    },
}

/// The set of requests that a listener allows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Access {
    Full,
    /// All requests, with the whole cluster in place of the local engine.
    Cluster,
    /// Only the dashboard.
    Page,
    /// Only the requests listed in [`crate::access::read_only`].
    ReadOnly,
}

/// An open listener. A unix socket's file is removed when it is dropped, except during a handover.
pub struct ApiListener {
    pub(crate) socket: Socket,
    pub(crate) access: Access,
    addr: ListenAddr,
}

impl fmt::Debug for ApiListener {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ApiListener({})", self.addr)
    }
}

impl ApiListener {
    /// Binds to `addr`. TCP addresses require `tls`.
    ///
    /// # Errors
    /// Fails if the address cannot be bound, or the TLS files are missing or invalid.
    pub async fn bind(addr: &ListenAddr, tls: Option<&TlsFiles>) -> Result<Self, BindError> {
        let io = |source| BindError::Io { addr: addr.clone(), source };
        match addr {
            ListenAddr::Unix(path) => {
                if let Some(listener) = inherited(path) {
                    let socket = Socket::Activated(listener.map_err(io)?);
                    return Ok(Self { socket, access: Access::Full, addr: addr.clone() });
                }
                // The previous daemon's socket is only reachable if its file is still in place.
                let name = |inode: u64| format!("unix {inode} {}", path.display());
                let previous = fs::metadata(path).ok().and_then(|file| handover::claim(&name(file.ino())));
                let listener = match previous {
                    Some(listener) => listener,
                    None => {
                        clear_stale(path, addr).await?;
                        bind_unix(path).map_err(io)?
                    }
                };
                let inode = fs::metadata(path).map_err(io)?.ino();
                let listener = Inheritable::new(&name(inode), listener).map_err(io)?;
                let socket = Socket::Unix { listener, path: path.clone(), inode };
                Ok(Self { socket, access: Access::Full, addr: addr.clone() })
            }
            ListenAddr::Tcp(at) => Self::bind_tls(*at, tls, Access::Full),
        }
    }

    /// Binds a listener for connections from [`handover::send_connection`]. The next daemon does not
    /// inherit it, so that a sender can detect a running daemon and identify its process.
    ///
    /// # Errors
    /// Fails if the path cannot be bound.
    pub async fn bind_relayed(path: PathBuf) -> Result<Self, BindError> {
        let addr = ListenAddr::Unix(path.clone());
        clear_stale(&path, &addr).await?;

        let listener = bind_unix(&path).map_err(|source| BindError::Io { addr: addr.clone(), source })?;
        Ok(Self { socket: Socket::Relayed { listener, path }, access: Access::Full, addr })
    }

    /// Binds a listener that serves only the dashboard. Clients without a certificate can log in.
    ///
    /// # Errors
    /// Same as [`Self::bind`].
    pub fn bind_dashboard(at: SocketAddr, tls: Option<&TlsFiles>) -> Result<Self, BindError> {
        Self::bind_tls(at, tls, Access::Page)
    }

    fn bind_tls(at: SocketAddr, tls: Option<&TlsFiles>, access: Access) -> Result<Self, BindError> {
        let addr = ListenAddr::Tcp(at);
        let io = |source| BindError::Io { addr: addr.clone(), source };
        let files = tls.ok_or_else(|| BindError::TlsMissing(addr.clone()))?;
        let acceptor = tls::acceptor(files, access == Access::Page)?;
        let listener = handover::listen(at).map_err(|source| match source.kind() {
            io::ErrorKind::AddrInUse => BindError::InUse(addr.clone()),
            _ => io(source),
        })?;
        let addr = ListenAddr::Tcp(listener.local_addr().map_err(io)?);
        Ok(Self { socket: Socket::Tls { listener, acceptor, verifies_clients: true }, access, addr })
    }

    /// Creates a listener whose clients must be users of the cluster.
    pub(crate) fn for_users(
        listener: Inheritable<TcpListener>,
        acceptor: tokio_rustls::TlsAcceptor,
        at: SocketAddr,
        access: Access,
    ) -> Self {
        Self {
            socket: Socket::Tls { listener, acceptor, verifies_clients: false },
            access,
            addr: ListenAddr::Tcp(at),
        }
    }

    /// Makes the listener a cluster endpoint, which presents all nodes as one Docker host.
    #[must_use]
    pub fn cluster(self) -> Self {
        Self { access: Access::Cluster, ..self }
    }

    /// Restricts the listener to the dashboard.
    #[must_use]
    pub fn dashboard_only(self) -> Self {
        Self { access: Access::Page, ..self }
    }

    /// Restricts the listener to requests that change nothing and reveal no secrets or files.
    #[must_use]
    pub fn read_only(self) -> Self {
        Self { access: Access::ReadOnly, ..self }
    }

    /// Returns the bound address, including the actual port if port 0 was requested.
    #[must_use]
    pub fn addr(&self) -> &ListenAddr {
        &self.addr
    }

    /// Returns the path of the listener if it is a Unix socket of the cluster endpoint.
    pub(crate) fn cluster_socket(&self) -> Option<PathBuf> {
        let ListenAddr::Unix(path) = &self.addr else { return None };
        (self.access == Access::Cluster).then(|| path.clone())
    }
}

impl Drop for Socket {
    fn drop(&mut self) {
        if let Self::Relayed { path, .. } = self {
            let _ = fs::remove_file(path);
        }
        if let Self::Unix { path, inode, .. } = self
            && !handover::has_begun()
            && fs::metadata(&*path).is_ok_and(|found| found.ino() == *inode)
        {
            // Nothing can be done about a failure here, and the next start clears the file anyway.
            let _ = fs::remove_file(path);
        }
    }
}

/// Sockets from systemd socket activation that have not been claimed yet.
static INHERITED: Mutex<Vec<std::os::unix::net::UnixListener>> = Mutex::new(Vec::new());

/// Takes ownership of the sockets passed by systemd. Modifies the environment, so it must be called
/// before any other thread starts.
pub fn inherit() {
    let mut given = ListenFd::from_env();
    let sockets = (0..given.len()).filter_map(|at| given.take_unix_listener(at).ok().flatten());
    INHERITED.lock().extend(sockets);
}

/// Claims the socket at `path` if systemd passed one. Such a socket survives daemon restarts, so
/// bind mounts in containers stay valid.
fn inherited(path: &Path) -> Option<io::Result<UnixListener>> {
    let mut sockets = INHERITED.lock();
    let is_match = |socket: &std::os::unix::net::UnixListener| {
        socket.local_addr().is_ok_and(|addr| addr.as_pathname() == Some(path))
    };
    let at = sockets.iter().position(is_match)?;
    let socket = sockets.swap_remove(at);
    Some(socket.set_nonblocking(true).and_then(|()| UnixListener::from_std(socket)))
}

/// Removes the socket file at `path` if no process is listening on it.
async fn clear_stale(path: &Path, addr: &ListenAddr) -> Result<(), BindError> {
    let found = match fs::symlink_metadata(path) {
        Ok(found) => found,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(source) => return Err(BindError::Io { addr: addr.clone(), source }),
    };
    // The engine creates a directory if it starts a container that mounts the socket too early.
    if found.is_dir() && fs::remove_dir(path).is_ok() {
        return Ok(());
    }
    if !found.file_type().is_socket() {
        return Err(BindError::NotASocket(path.to_owned()));
    }
    match tokio::net::UnixStream::connect(path).await {
        Ok(_) => Err(BindError::InUse(addr.clone())),
        Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => {
            fs::remove_file(path).map_err(|source| BindError::Io { addr: addr.clone(), source })
        }
        Err(source) => Err(BindError::Io { addr: addr.clone(), source }),
    }
}

/// Binds to a temporary path, sets the mode and group, then renames the socket to `path`, so that
/// it never appears there with the wrong permissions.
fn bind_unix(path: &Path) -> io::Result<UnixListener> {
    if let Some(dir) = path.parent().filter(|f| !f.as_os_str().is_empty()) {
        fs::create_dir_all(dir)?;
    }
    let mut draft = path.as_os_str().to_owned();
    draft.push(format!(".{}", std::process::id()));
    let draft = PathBuf::from(draft);
    match fs::remove_file(&draft) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let listener = UnixListener::bind(&draft)?;
    let placed = fs::set_permissions(&draft, fs::Permissions::from_mode(0o660)).and_then(|()| {
        if let Ok(Some(group)) = Group::from_name("docker")
            && let Err(error) = std::os::unix::fs::chown(&draft, None, Some(group.gid.as_raw()))
        {
            tracing::warn!(%error, "failed to set the socket's group to docker");
        }
        fs::rename(&draft, path)
    });
    if placed.is_err() {
        let _ = fs::remove_file(&draft);
    }
    placed.map(|()| listener)
}

/// A connection's permit from the connection limit. A handler that hijacks the connection must hold
/// on to it. A TLS connection gets its permit once the client has authenticated.
pub(crate) type ConnectionPermit = Arc<OnceLock<OwnedSemaphorePermit>>;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn listen_addr_round_trips_and_rejects_invalid_input() {
        for text in ["unix:///run/shoal.sock", "tcp://127.0.0.1:2376", "tcp://[::1]:2376"] {
            assert_eq!(text.parse::<ListenAddr>().unwrap().to_string(), text);
        }
        for text in ["", "unix://", "tcp://", "tcp://host:1", "tcp://1.2.3.4", "http://1.2.3.4:5", "/run/x"] {
            assert!(text.parse::<ListenAddr>().is_err(), "{text}");
        }
    }
}
