//! The supervisor process: its start, its connections and its end.

use std::cell::{Cell, RefCell};
use std::io::{self, Write as _};
use std::os::fd::{AsFd as _, AsRawFd as _};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use rustix::process::{Signal, kill_process};
use shoal_agent::mesh::OpenConnections;
use shoal_model::version::ShoalVersion;
use tokio::io::AsyncReadExt as _;
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::Notify;
use tokio::task::{LocalSet, spawn_blocking, spawn_local};
use tokio::time::{Instant, timeout};

use super::channel::Question;
use super::child::Child;
use super::dirs::{self, SocketDir};
use super::messages::{self, Answer, Hello, QUERY, Query, RETIRE, SESSION};
use super::namespaces::Namespaces;
use super::session::{Calls, Ended, Session, Tables};
use super::{Config, Launcher};
use crate::dns::{self, DnsServer};
use crate::driver::Driver;
use crate::handover;
use crate::limits::open_files;
use crate::mesh::{self, CLOSING_PERIOD, MeshStats, Presence, RESTART_TIMEOUT};

const TICK: Duration = Duration::from_secs(2);
/// How long a proxy with nothing to serve waits for a daemon. The engine may be restarting containers.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a proxy that started before the engine waits for the daemon.
const BOOT_TIMEOUT: Duration = Duration::from_secs(600);
/// Time for the previous proxy to hand over its sockets, after which it is killed.
const RETIRE_TIMEOUT: Duration = Duration::from_secs(15);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// Runs a supervisor, with the [`Config`] on standard input, until it has nothing left to do.
/// `launcher` starts [`run_sandboxed`](super::run_sandboxed).
///
/// # Errors
/// Fails if the configuration is invalid, or the proxy cannot create its threads or its socket.
pub fn run(launcher: Launcher) -> io::Result<()> {
    let config: Config = messages::receive_blocking(&mut io::stdin())?;
    serve(&SocketDir::of(&config)?, Some(&config), Some(launcher))
}

/// Runs a supervisor with only the network driver, so that the engine can start containers before the
/// daemon runs. Returns at once if the host has a proxy.
///
/// # Errors
/// Same as [`run`].
pub fn run_at_boot() -> io::Result<()> {
    serve(&SocketDir::open(&dirs::host_dir()?)?, None, None)
}

fn serve(dir: &SocketDir, config: Option<&Config>, launcher: Option<Launcher>) -> io::Result<()> {
    // Signals for the daemon's terminal or process group must not reach the proxy.
    let _ = rustix::process::setsid();
    open_files::raise_limit();
    let starting = dir.lock()?;
    for (pid, predecessor) in dir.list().into_iter().map(|pid| (pid, connect(dir, pid))) {
        match predecessor {
            Ok(_) if config.is_none() => return Ok(()),
            Ok(predecessor) => take_over(&predecessor),
            Err(_) => drop(std::fs::remove_file(dir.socket(pid))),
        }
    }
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let path = dir.socket(std::process::id());
    LocalSet::new().block_on(&runtime, async {
        let server = Rc::new(Server::start(config, launcher)?);
        spawn_local(Rc::clone(&server).accept(UnixListener::bind(&path)?));
        drop(starting);
        tracing::info!(pid = std::process::id(), "proxy started");
        server.until_unused().await;
        // A daemon that starts now must not find this proxy, and its own must not see a partial cleanup.
        let _ = std::fs::remove_file(&path);
        // A successor that holds the lock may be waiting for this proxy to retire.
        let locking = dir.try_clone()?;
        let _exiting = spawn_blocking(move || locking.lock()).await??;
        if !server.is_retired.get() {
            server.clean_up(dir.list().into_iter().all(|pid| connect(dir, pid).is_err())).await;
        }
        if let Some(child) = &server.child {
            child.stop().await;
        }
        tracing::info!(pid = std::process::id(), "proxy stopped");
        Ok(())
    })
}

fn connect(dir: &SocketDir, pid: u32) -> io::Result<std::os::unix::net::UnixStream> {
    let stream = std::os::unix::net::UnixStream::connect(dir.socket(pid))?;
    handover::require_same_user(&stream).map(|()| stream)
}

/// Retires a running proxy and receives its sockets. One that is already retired sends none.
fn take_over(mut predecessor: &std::os::unix::net::UnixStream) {
    match predecessor.write_all(&[RETIRE]).and_then(|()| handover::receive_all(predecessor, RETIRE_TIMEOUT)) {
        Ok(count) => tracing::debug!(count, "took over sockets from the previous proxy"),
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
            tracing::warn!("the previous proxy does not respond; killing it");
            let _ = rustix::net::sockopt::socket_peercred(predecessor)
                .and_then(|it| kill_process(it.pid, Signal::KILL));
            // The stream ends when the process has exited.
            let _ = handover::receive_all(predecessor, RETIRE_TIMEOUT);
        }
        Err(error) => tracing::debug!(%error, "the previous proxy has exited"),
    }
}

fn describe_failure(error: &io::Error) -> String {
    if error.kind() == io::ErrorKind::PermissionDenied {
        return format!("failed to create the overlay namespace ({error}): the daemon must run as root");
    }

    tracing::error!(%error, "failed to create the overlay namespace");
    format!("failed to create the overlay namespace: {error}")
}

struct Server {
    fingerprint: Vec<u8>,
    shares_host: bool,
    namespaces: RefCell<Result<Namespaces, String>>,
    names: Arc<DnsServer>,
    driver: RefCell<Option<Driver>>,
    /// `None` at boot.
    child: Option<Arc<Child>>,
    calls: Arc<Calls>,
    tables: RefCell<Tables>,
    /// How and when the last session has ended, or `None` while there is one.
    ended: Cell<Option<(Ended, Instant)>>,
    /// Whether the session lasts only for the rest of the [`CLOSING_PERIOD`].
    is_closing: Cell<bool>,
    is_retired: Cell<bool>,
    changed: Notify,
}

impl Server {
    fn start(config: Option<&Config>, launcher: Option<Launcher>) -> io::Result<Self> {
        let namespaces = match config {
            Some(config) if config.shares_host() && !config.settings.has_engine => {
                Err("this node has no engine".into())
            }
            _ => Namespaces::open(config).map_err(|error| describe_failure(&error)),
        };
        let available = namespaces.as_ref().ok();
        let overlay = available.map(|namespaces| namespaces.overlay.clone());
        let names = config.map_or_else(dns::Config::default, |config| config.settings.names.clone());
        let names = Arc::new(DnsServer::start(names, overlay.clone())?);
        let driver = available.filter(|_| config.is_none_or(|config| config.settings.has_engine));
        let driver =
            driver.map(|it| Driver::start(&it.dir, it.overlay.clone(), Arc::clone(&names))).transpose()?;
        let calls = Arc::<Calls>::default();
        let child = config.zip(launcher).map(|(config, launcher)| {
            let config = mesh::Config {
                node: config.node,
                addr: config.addr,
                addresses: Arc::clone(&calls) as _,
                leader: Arc::clone(&calls) as _,
                threads: config.settings.threads,
                at: config.settings.at.clone(),
                overlay,
                ingress: available.and_then(|namespaces| namespaces.ingress.as_deref().cloned()),
            };
            Child::start(config, launcher)
        });
        Ok(Self {
            fingerprint: messages::fingerprint(config)?,
            shares_host: config.is_some_and(Config::shares_host),
            namespaces: RefCell::new(namespaces),
            names,
            driver: RefCell::new(driver),
            child: child.transpose()?,
            calls,
            tables: RefCell::default(),
            ended: Cell::new(Some((Ended::Lost, Instant::now()))),
            is_closing: Cell::new(false),
            is_retired: Cell::new(false),
            changed: Notify::new(),
        })
    }

    fn presence(&self) -> Presence {
        match self.ended.get() {
            None if self.is_closing.get() => Presence::Closing,
            None => Presence::Connected,
            Some((Ended::Lost, at)) if at.elapsed() < RESTART_TIMEOUT => Presence::Away,
            Some((Ended::Lost, _)) => Presence::Gone,
            Some((Ended::Stopped | Ended::Left, _)) => Presence::Stopped,
        }
    }

    /// Follows the daemon's presence until nothing depends on this process.
    async fn until_unused(&self) {
        loop {
            let _ = timeout(TICK, self.changed.notified()).await;
            let mut has_traffic = false;
            if let Some(child) = &self.child {
                child.broker.set_presence(self.presence());
                child.broker.refresh();
                has_traffic = !child.is_idle().await;
            }
            let driver = self.driver.borrow();
            // The other nodes' names are up to date.
            let is_yielding = self.shares_host && self.presence() >= Presence::Gone;
            driver.iter().for_each(|driver| driver.set_yielding(is_yielding));
            let is_idle =
                !has_traffic && (is_yielding || !driver.as_ref().is_some_and(Driver::has_endpoints));
            let patience = if self.child.is_some() { IDLE_TIMEOUT } else { BOOT_TIMEOUT };
            let is_unused = match self.ended.get() {
                Some((Ended::Left, _)) => true,
                _ if self.is_retired.get() => is_idle && self.names.has_stopped(),
                Some((Ended::Stopped, _)) => is_idle,
                Some((Ended::Lost, at)) => is_idle && at.elapsed() >= patience,
                None => false,
            };
            if is_unused {
                return;
            }
        }
    }

    /// Removes what this proxy has added to the host. Its rules stay if a successor has started.
    async fn clean_up(&self, is_last: bool) {
        if let Some(driver) = self.driver.take() {
            driver.remove().await;
        }
        if is_last || matches!(self.ended.get(), Some((Ended::Left, _))) {
            if let Some(child) = &self.child {
                child.close().await;
            }
            self.namespaces.replace(Err(String::new())).into_iter().for_each(Namespaces::remove);
        }
    }

    async fn accept(self: Rc<Self>, listener: UnixListener) {
        loop {
            let Ok((stream, _)) = listener.accept().await else {
                tokio::time::sleep(Duration::from_millis(100)).await;
                continue;
            };
            let server = Rc::clone(&self);
            spawn_local(async move {
                if let Err(error) = server.connection(stream).await {
                    tracing::debug!(%error, "connection to the proxy failed");
                }
            });
        }
    }

    async fn connection(&self, mut stream: UnixStream) -> io::Result<()> {
        handover::require_same_user(&stream)?;
        match timeout(REQUEST_TIMEOUT, stream.read_u8()).await?? {
            SESSION => self.session(stream).await,
            QUERY => timeout(REQUEST_TIMEOUT, self.query(stream)).await?,
            RETIRE if !self.is_retired.get() => self.retire(stream).await,
            _ => Ok(()),
        }
    }

    async fn session(&self, mut stream: UnixStream) -> io::Result<()> {
        let overlay =
            self.namespaces.borrow().as_ref().map(|it| it.overlay.as_fd().as_raw_fd()).map_err(Clone::clone);
        let is_taken = self.ended.get().is_none();
        let hello = Hello {
            version: ShoalVersion::CURRENT,
            fingerprint: self.fingerprint.clone(),
            is_retired: self.is_retired.get(),
            has_routes: self.tables.borrow().has_routes,
            is_taken,
            overlay,
        };
        if is_taken {
            return messages::send(&mut stream, &hello, ShoalVersion::BASE).await;
        }
        let set_ended = |ended| {
            self.ended.set(ended);
            self.child.iter().for_each(|child| child.broker.set_presence(self.presence()));
        };
        set_ended(None);
        let Self { names, child, driver, calls, tables, .. } = self;
        let session = Session { names, broker: child.as_ref().map(|it| &it.broker), driver, calls, tables };
        let (ended, heard_at) = session.run(&mut stream, &hello).await;
        if ended == Ended::Stopped {
            self.close_ports().await;
        }

        set_ended(Some((ended, heard_at)));
        self.changed.notify_one();
        // The daemon waits for the end of the stream, which the exit of this process causes.
        if matches!(self.ended.get(), Some((Ended::Left, _))) {
            std::future::pending::<()>().await;
        }
        Ok(())
    }

    /// Closes the ports while the tunnel still works. The daemon waits for the end of its session.
    async fn close_ports(&self) {
        let Some(child) = self.child.as_ref().filter(|child| child.broker.is_serving()) else { return };

        self.is_closing.set(true);
        child.broker.set_presence(self.presence());
        tokio::time::sleep(CLOSING_PERIOD).await;
        self.is_closing.set(false);
    }

    async fn query(&self, mut stream: UnixStream) -> io::Result<()> {
        let (query, version) = messages::receive::<Query>(&mut stream).await?;
        let answer = match (query, &self.child) {
            (Query::Names, _) => Answer::Names(self.names.stats()),
            (Query::Mesh, Some(child)) => Answer::Mesh(child.stats().await),
            (Query::Mesh, None) => Answer::Mesh(MeshStats::default()),
            (Query::Paths(service), Some(child)) => Answer::Paths(child.paths(service).await),
            (Query::Paths(_), None) => Answer::Paths(Some(Vec::new())),
            (Query::Drain(task), Some(child)) => Answer::Open(child.count(Question::Drain(task)).await),
            (Query::TunneledRequests, Some(child)) => {
                Answer::Open(child.count(Question::TunneledRequests).await)
            }
            (Query::Drain(_) | Query::TunneledRequests, None) => Answer::Open(OpenConnections::default()),
        };
        messages::send(&mut stream, &answer, version).await
    }

    /// Passes the sockets to a newer proxy, which starts when the stream ends.
    async fn retire(&self, successor: UnixStream) -> io::Result<()> {
        let mut driver = self.driver.take();
        if let Some(driver) = &mut driver {
            driver.stop().await;
        }
        let successor = successor.into_std()?;
        let sent = successor.set_nonblocking(false).and_then(|()| handover::send_all(&successor));
        self.child.iter().for_each(|child| child.broker.retire());
        self.is_retired.set(true);
        self.namespaces.borrow().iter().for_each(Namespaces::disown);
        drop(successor);
        self.names.close().await;
        drop(driver);
        self.names.stop();
        sent
    }
}
