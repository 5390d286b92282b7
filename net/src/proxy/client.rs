//! The daemon's side of its proxies: starts one when necessary, and keeps all of them up to date.
//!
//! Each session sends the difference between the newest state and what its proxy has. A slow proxy
//! therefore skips intermediate states, and nothing queues up for it.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Write as _};
use std::os::unix::fs::FileTypeExt as _;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use imbl::OrdMap;
use imbl::ordmap::DiffItem;
use parking_lot::Mutex;
use shoal_agent::dns::ContainerResolver;
use shoal_agent::feed::{Subscriber, View};
use shoal_agent::mesh::{
    Exclusions, IngressConfig, OpenConnections, Origins, Perimeter, Route, RouteChange, RouteOwner, Routes,
};
use shoal_agent::traffic::{PathCounts, PathLabel};
use shoal_model::version::ShoalVersion;
use shoal_model::{AttachmentId, Backoff, GATEWAY_BRIDGE, NodeId, ServiceId, TaskId};
use tokio::io::AsyncWriteExt as _;
use tokio::net::UnixStream;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::Config;
use super::dirs::SocketDir;
use super::messages::{
    self, Answer, Call, HEARTBEAT_INTERVAL, Hello, QUERY, Query, Response, SESSION, ToDaemon, ToProxy,
};
use crate::dns::DnsStats;
use crate::handover;
use crate::host::addresses::networks_of;
use crate::host::namespace::Namespace;
use crate::limits::LogLimit;
use crate::mesh::{Addresses, CLOSING_PERIOD, Leader, MeshStats};
use crate::runtime::threads::EventThread;

/// Time after which a silent proxy is replaced. It is long, because that ends its connections.
const SILENCE_MAX: Duration = Duration::from_secs(30);
const HELLO_TIMEOUT: Duration = Duration::from_secs(2);
/// Queries block their caller.
const QUERY_TIMEOUT: Duration = Duration::from_millis(500);
const START_POLL_INTERVAL: Duration = Duration::from_millis(5);
const RETRY: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(10));
const END_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of a proxy's calls in progress.
const CALLS_MAX: usize = 256;

/// Returns the command that runs a supervisor or a proxy in this process's program.
pub type Launcher = Arc<dyn Fn() -> Command + Send + Sync>;

/// The services that the daemon provides to its proxies.
pub struct Daemon {
    pub launcher: Launcher,
    pub addresses: Arc<dyn Addresses>,
    pub leader: Arc<dyn Leader>,
    /// Receives the overlay namespace, or the reason why there is none, whenever a proxy is ready.
    pub set_namespace: Box<dyn Fn(Result<Namespace, String>) + Send + Sync>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum End {
    Stop,
    Leave,
}

/// The desired state of the proxies. Clones share unchanged data.
#[derive(Clone, Default)]
struct Desired {
    /// `None` until the daemon has routes. A proxy keeps those of the previous daemon meanwhile.
    routes: Option<OrdMap<RouteOwner, Arc<Route>>>,
    catalog: Option<View>,
    exclusions: Option<Exclusions>,
    perimeter: Option<Arc<Perimeter>>,
    ingress: Option<IngressConfig>,
    origins: Option<Arc<Origins>>,
    resolvers: OrdMap<AttachmentId, ContainerResolver>,
    /// The number of restarts that each peer has announced.
    restarts: OrdMap<NodeId, u64>,
    end: Option<End>,
}

impl Desired {
    /// Returns the messages for a proxy that knows `sent`.
    fn since(&self, sent: &Self, catalog: &mut Subscriber) -> Vec<ToProxy> {
        let mut messages = Vec::new();
        // A new proxy starts to serve with its first routes, so they come after the rest.
        let updates = self.catalog.as_ref().map(|view| catalog.updates(view, 0)).filter(|it| !it.is_empty());
        messages.extend(updates.map(ToProxy::Catalog));
        let origins = self.origins.as_deref().filter(|_| self.origins != sent.origins);
        messages.extend(origins.cloned().map(ToProxy::Origins));
        messages.extend(
            self.exclusions.clone().filter(|_| self.exclusions != sent.exclusions).map(ToProxy::Exclusions),
        );
        messages.extend(
            self.perimeter
                .as_deref()
                .filter(|_| self.perimeter != sent.perimeter)
                .cloned()
                .map(ToProxy::Perimeter),
        );
        messages.extend(
            changes(&sent.resolvers, &self.resolvers)
                .map(|(id, _, now)| ToProxy::Resolver(*id, now.cloned())),
        );
        messages
            .extend(changes(&sent.restarts, &self.restarts).map(|(node, ..)| ToProxy::PeerRestarting(*node)));
        let routes = match (&sent.routes, &self.routes) {
            (_, None) => Vec::new(),
            (None, Some(all)) => vec![Routes::Complete(all.values().cloned().collect())],
            (Some(before), Some(all)) => {
                let change = |(_, before, after): (_, Option<&Arc<Route>>, Option<&Arc<Route>>)| {
                    RouteChange { before: before.cloned(), after: after.cloned() }
                };
                Routes::of(&changes(before, all).map(change).collect::<Vec<_>>())
            }
        };
        let ingress = self.ingress.as_ref().map(|config| config.changes_since(sent.ingress.as_ref()));
        let mut last = [
            ingress.filter(|it| !it.is_empty()).map(ToProxy::Ingress),
            (!routes.is_empty()).then_some(ToProxy::Routes(routes)),
        ];
        // Later, an HTTP route must not arrive before the tasks of its service.
        if sent.routes.is_some() {
            last.reverse();
        }
        messages.extend(last.into_iter().flatten());
        messages.extend(self.end.filter(|_| self.end != sent.end).map(|end| match end {
            End::Stop => ToProxy::Stop,
            End::Leave => ToProxy::Leave,
        }));
        messages
    }
}

/// Returns each changed key with its old and new value.
fn changes<'a, K: Ord, V: PartialEq>(
    before: &'a OrdMap<K, V>,
    after: &'a OrdMap<K, V>,
) -> impl Iterator<Item = (&'a K, Option<&'a V>, Option<&'a V>)> {
    before.diff(after).map(|item| match item {
        DiffItem::Add(key, value) => (key, None, Some(value)),
        DiffItem::Update { old: (key, old), new: (_, new) } => (key, Some(old), Some(new)),
        DiffItem::Remove(key, value) => (key, Some(value), None),
    })
}

#[derive(Default)]
struct Proxies {
    /// The process IDs of the proxies with a session, and of the one that accepts clients.
    connected: BTreeSet<u32>,
    active: Option<u32>,
    /// The version of the format for each proxy with a session.
    formats: BTreeMap<u32, ShoalVersion>,
    /// Why no proxy is active.
    error: String,
    /// Whether all proxies have been told about the end.
    has_ended: bool,
}

struct Shared {
    config: Config,
    daemon: Daemon,
    dir: SocketDir,
    desired: watch::Sender<Desired>,
    proxies: watch::Sender<Proxies>,
    /// The last statistics of each proxy. Those of proxies that have exited still count, because a
    /// counter that decreases would look like a reset.
    counted: Mutex<BTreeMap<u32, MeshStats>>,
}

/// Handle to a node's proxies. Dropping it leaves them running.
pub struct ProxyClient {
    shared: Arc<Shared>,
    _thread: EventThread,
}

impl ProxyClient {
    /// Connects to the node's proxies in the background.
    ///
    /// # Errors
    /// Fails if their directory or a thread cannot be created.
    pub fn start(config: Config, daemon: Daemon) -> io::Result<Self> {
        let (dir, (desired, proxies, counted)) = (SocketDir::of(&config)?, Default::default());
        let shared = Arc::new(Shared { config, daemon, dir, desired, proxies, counted });
        let thread = EventThread::start("proxy")?;
        thread.runtime().spawn(supervise(Arc::clone(&shared), messages::fingerprint(Some(&shared.config))?));
        Ok(Self { shared, _thread: thread })
    }

    pub fn follow(&self, changes: &[RouteChange]) {
        self.shared.desired.send_modify(|desired| {
            let routes = desired.routes.get_or_insert_default();
            for change in changes {
                match (&change.before, &change.after) {
                    (_, Some(route)) => routes.insert(route.owner, Arc::clone(route)),
                    (before, None) => before.as_ref().and_then(|route| routes.remove(&route.owner)),
                };
            }
        });
    }

    pub fn set_catalog(&self, view: &View) {
        self.shared.desired.send_modify(|desired| desired.catalog = Some(view.clone()));
    }

    pub fn set_exclusions(&self, exclusions: &Exclusions) {
        self.shared.desired.send_modify(|desired| desired.exclusions = Some(exclusions.clone()));
    }

    pub fn set_perimeter(&self, perimeter: Perimeter) {
        self.shared.desired.send_modify(|desired| desired.perimeter = Some(Arc::new(perimeter)));
    }

    /// Sends `origins` together with the subnets of this host's gateway bridge.
    pub fn set_origins(&self, origins: &Origins) {
        let bridges = networks_of(GATEWAY_BRIDGE).unwrap_or_default();
        let origins = Arc::new(Origins { bridges, ..origins.clone() });
        self.shared.desired.send_modify(|desired| desired.origins = Some(origins));
    }

    pub fn set_ingress(&self, config: &IngressConfig) {
        self.shared.desired.send_modify(|desired| desired.ingress = Some(config.clone()));
    }

    pub fn set_resolver(&self, id: AttachmentId, resolver: Option<ContainerResolver>) {
        self.shared.desired.send_modify(|desired| {
            match resolver {
                Some(resolver) => desired.resolvers.insert(id, resolver),
                None => desired.resolvers.remove(&id),
            };
        });
    }

    /// Makes clients prefer other tasks to those of a node whose daemon is about to stop or
    /// restart.
    pub fn peer_restarting(&self, node: NodeId) {
        self.shared.desired.send_modify(|desired| *desired.restarts.entry(node).or_default() += 1);
    }

    /// Returns the statistics of all proxies together. Blocks briefly.
    #[must_use]
    pub fn stats(&self) -> MeshStats {
        let (connected, active, error) = self.shared.proxies();
        let mut counted = self.shared.counted.lock();
        for pid in &connected {
            if let Ok(Answer::Mesh(stats)) = self.shared.query(*pid, Query::Mesh) {
                counted.insert(*pid, stats);
            }
        }
        let mut total = active.and_then(|pid| counted.get(&pid).cloned()).unwrap_or_default();
        for (pid, stats) in counted.iter_mut().filter(|(pid, _)| Some(**pid) != active) {
            if !connected.contains(pid) {
                stats.close();
            }
            total.add(stats);
        }
        if active.is_none() {
            // The entries of a proxy that crashes repeatedly must not accumulate.
            counted.retain(|pid, _| connected.contains(pid));
            total.warning = error;
        }
        total
    }

    /// Returns the recent paths in the HTTP routes of a service, which are untrusted. Returns `None` if
    /// the proxy does not respond.
    pub async fn paths(&self, service: ServiceId) -> Option<Vec<(PathLabel, PathCounts)>> {
        let (shared, active) = (Arc::clone(&self.shared), self.shared.proxies().1?);

        match tokio::task::spawn_blocking(move || shared.query(active, Query::Paths(service))).await {
            Ok(Ok(Answer::Paths(paths))) => paths,
            _ => None,
        }
    }

    /// Returns the statistics of the DNS server. Blocks briefly.
    #[must_use]
    pub fn names(&self) -> DnsStats {
        match self.shared.proxies().1.map(|pid| self.shared.query(pid, Query::Names)) {
            Some(Ok(Answer::Names(stats))) => stats,
            _ => DnsStats::default(),
        }
    }

    /// Stops new traffic to a local task, and returns the connections that it still has.
    pub async fn drain(&self, task: TaskId) -> OpenConnections {
        self.count(self.shared.proxies().0, Query::Drain(task)).await
    }

    /// Adds up the answers of these proxies. One that is too busy to answer may have a request.
    async fn count(&self, proxies: BTreeSet<u32>, query: Query) -> OpenConnections {
        let shared = Arc::clone(&self.shared);
        let add = move |sum: OpenConnections, pid| {
            let open = match shared.query(pid, query) {
                Ok(Answer::Open(open)) => open,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    OpenConnections { requests: 1, all: 1 }
                }
                _ => OpenConnections::default(),
            };
            OpenConnections {
                requests: sum.requests.saturating_add(open.requests),
                all: sum.all.saturating_add(open.all),
            }
        };
        let counted =
            tokio::task::spawn_blocking(move || proxies.into_iter().fold(OpenConnections::default(), add));
        counted.await.unwrap_or_default()
    }

    /// Closes the published ports to new clients, and waits a few seconds for the requests that
    /// need this daemon's tunnel. The proxies exit when nothing depends on them.
    pub async fn stop(&self) {
        let (proxies, ..) = self.shared.proxies();
        let finished = async {
            self.end(End::Stop).await;
            while self.count(proxies.clone(), Query::TunneledRequests).await.requests > 0 {
                sleep(RETRY.min_delay()).await;
            }
        };
        let _ = timeout(CLOSING_PERIOD + END_TIMEOUT, finished).await;
    }

    /// Makes the proxies close their connections, clean up the host and exit.
    pub async fn leave(&self) {
        if timeout(END_TIMEOUT, self.end(End::Leave)).await.is_err() {
            tracing::warn!("failed to confirm that the proxy has removed its rules from this host");
        }
    }

    async fn end(&self, end: End) {
        self.shared.desired.send_modify(|desired| desired.end = desired.end.or(Some(end)));
        let _ = self.shared.proxies.subscribe().wait_for(|proxies| proxies.has_ended).await;
    }
}

impl Shared {
    fn proxies(&self) -> (BTreeSet<u32>, Option<u32>, String) {
        let proxies = self.proxies.borrow();
        (proxies.connected.clone(), proxies.active, proxies.error.clone())
    }

    fn query(&self, pid: u32, query: Query) -> io::Result<Answer> {
        // A non-blocking connect fails instead of waiting when a frozen proxy's queue is full.
        let socket = socket2::Socket::new(socket2::Domain::UNIX, socket2::Type::STREAM.nonblocking(), None)?;
        socket.connect(&socket2::SockAddr::unix(self.dir.socket(pid))?)?;
        socket.set_nonblocking(false)?;
        socket.set_read_timeout(Some(QUERY_TIMEOUT))?;
        let format = self.proxies.borrow().formats.get(&pid).copied().unwrap_or(ShoalVersion::BASE);
        (&socket).write_all(&[&[QUERY], &messages::encode(&query, format)?[..]].concat())?;
        messages::receive_blocking(&mut &socket)
    }

    async fn connect(&self, pid: u32) -> io::Result<(UnixStream, Hello)> {
        let mut stream = UnixStream::connect(self.dir.socket(pid)).await?;
        handover::require_same_user(&stream)?;
        stream.write_u8(SESSION).await?;
        let (hello, _) = timeout(HELLO_TIMEOUT, messages::receive(&mut stream)).await??;
        Ok((stream, hello))
    }

    fn launch(&self) -> io::Result<Child> {
        // The reader of a pipe or terminal would wait for the proxy to exit, or exit before it.
        let log = std::fs::metadata("/proc/self/fd/2").map(|log| log.file_type());
        let log =
            if log.is_ok_and(|it| it.is_file() || it.is_socket()) { Stdio::inherit() } else { Stdio::null() };
        let mut command = (self.daemon.launcher)();
        let mut child =
            command.current_dir("/").stdin(Stdio::piped()).stdout(Stdio::null()).stderr(log).spawn()?;
        // If the write fails, the proxy exits.
        let _ = child
            .stdin
            .take()
            .map(|mut input| input.write_all(&messages::encode(&self.config, ShoalVersion::CURRENT)?));
        Ok(child)
    }

    fn fail(&self, error: String) {
        tracing::warn!(error, "the proxy is unavailable");
        self.proxies.send_modify(|proxies| proxies.error = error);
    }
}

/// Keeps a session with every proxy, and starts one if none has this daemon's program and settings.
async fn supervise(shared: Arc<Shared>, fingerprint: Vec<u8>) {
    let (mut sessions, mut backoff) = (JoinSet::new(), RETRY);
    let (mut starting, mut children) = (None::<Child>, Vec::<Child>::new());
    let (mut active_since, mut desired) = (Instant::now(), shared.desired.subscribe());
    // The last proxy that was found serving clients.
    let mut serving = None;
    loop {
        let is_ending = desired.borrow().end.is_some();
        children.retain_mut(|child| matches!(child.try_wait(), Ok(None)));
        let (known, mut is_taken) = (shared.proxies().0, false);
        for pid in shared.dir.list().into_iter().filter(|pid| !known.contains(pid)) {
            let Ok((stream, hello)) = shared.connect(pid).await else { continue };
            is_taken |= hello.is_taken;
            if hello.is_taken {
                continue;
            }
            let is_active = !hello.is_retired && hello.fingerprint == fingerprint;
            serving = (!hello.is_retired && hello.has_routes).then_some(pid).or(serving);
            if !hello.is_retired && (is_active || hello.overlay.is_ok()) {
                let open = |fd| {
                    Namespace::open(Path::new(&format!("/proc/{pid}/fd/{fd}"))).map_err(|it| it.to_string())
                };
                // The tunnel resumes without waiting for the successor, which gets the same
                // namespace.
                (shared.daemon.set_namespace)(hello.overlay.and_then(open));
            }
            let format = hello.version.negotiated();
            shared.proxies.send_modify(|proxies| {
                proxies.connected.insert(pid);
                proxies.formats.insert(pid, format);
                proxies.active = is_active.then_some(pid).or(proxies.active);
            });
            if is_active {
                active_since = Instant::now();
                children.extend(starting.take());
            }
            sessions.spawn(session(Arc::clone(&shared), pid, stream, format));
        }
        if is_ending && starting.is_none() {
            break;
        }
        let pause = match (shared.proxies().1, starting.as_mut().map(Child::try_wait)) {
            (Some(_), _) if !is_taken => SILENCE_MAX,
            (None, Some(Ok(None))) => START_POLL_INTERVAL,
            (None, Some(exited)) => {
                starting = None;
                let status =
                    exited.ok().flatten().map(|status| format!(" with {status}")).unwrap_or_default();
                shared.fail(format!("failed to start the proxy: it has ended{status}"));
                backoff.next_delay()
            }
            // The proxy may not have noticed the exit of the previous daemon yet.
            _ if is_taken => {
                let delay = backoff.next_delay();
                if delay > HELLO_TIMEOUT {
                    shared.fail("another daemon on this host uses the proxy: stop it".into());
                }
                delay
            }
            // Without cached routes, a successor could serve nothing until there is a leader.
            _ if desired.borrow().routes.is_none()
                && serving.is_some_and(|pid| shared.proxies().0.contains(&pid)) =>
            {
                RETRY.min_delay()
            }
            _ => match shared.launch() {
                Ok(child) => {
                    starting = Some(child);
                    START_POLL_INTERVAL
                }
                Err(error) => {
                    shared.fail(format!("failed to start the proxy: {error}"));
                    backoff.next_delay()
                }
            },
        };
        let was_active = shared.proxies().1.is_some();
        tokio::select! {
            biased;
            () = async { drop(desired.wait_for(|it| it.end.is_some()).await) }, if !is_ending => {}
            Some(_) = sessions.join_next() => {}
            () = sleep(pause) => {}
        }
        if was_active && shared.proxies().1.is_none() && shared.desired.borrow().end.is_none() {
            shared.fail("lost the connection to the proxy; connecting again".into());
            if active_since.elapsed() > RETRY.max_delay() {
                backoff.reset();
            }
            sleep(backoff.next_delay()).await;
        }
    }
    sessions.join_all().await;
    shared.proxies.send_modify(|proxies| proxies.has_ended = true);
    // This daemon may keep running, and must not leave zombies.
    for mut child in children {
        let _ = std::thread::Builder::new().name("proxy-exit".into()).spawn(move || child.wait());
    }
}

async fn session(shared: Arc<Shared>, pid: u32, mut stream: UnixStream, format: ShoalVersion) {
    let ((mut reader, mut writer), (calls, mut called)) =
        (stream.split(), mpsc::channel::<(u64, Call)>(CALLS_MAX));
    let read = async {
        while let Ok(Ok((message, _))) = timeout(SILENCE_MAX, messages::receive(&mut reader)).await {
            if let ToDaemon::Call(number, call) = message {
                // Without a response, the call times out.
                let _ = calls.try_send((number, call));
            }
        }
    };
    let respond = async |number: u64, call: Call| {
        let response = match call {
            Call::Locate(task) => shared.daemon.addresses.of(task).await.map(Response::Location),
            Call::Wake(service) => shared.daemon.leader.wake(service).await.map(Response::Hold),
        };
        ToProxy::Response(number, response)
    };
    let write = async {
        let (mut desired, mut catalog) = (shared.desired.subscribe(), Subscriber::new(NodeId::default()));
        // Earlier announcements of restarts are out of date.
        let mut sent = Desired { restarts: desired.borrow().restarts.clone(), ..Desired::default() };
        let (mut responses, mut heartbeat_at) = (FuturesUnordered::new(), Instant::now());
        let withheld = LogLimit::default();
        desired.mark_changed();
        loop {
            let messages = tokio::select! {
                biased;
                () = sleep_until(heartbeat_at) => {
                    heartbeat_at = Instant::now() + HEARTBEAT_INTERVAL;
                    vec![ToProxy::Heartbeat]
                }
                Some(response) = responses.next() => vec![response],
                Some((number, call)) = called.recv(), if responses.len() < CALLS_MAX => {
                    responses.push(respond(number, call));
                    continue;
                }
                Ok(()) = desired.changed() => {
                    let now = desired.borrow_and_update().clone();
                    now.since(&std::mem::replace(&mut sent, now.clone()), &mut catalog)
                }
            };
            for message in messages {
                let encoded = messages::encode_for_proxy(&message, format, |error| {
                    if let Some(times) = withheld.should_log() {
                        tracing::warn!(pid, %error, times, "withheld an object from the proxy of an older version");
                    }
                });
                let Ok(bytes) = encoded else { return };
                if writer.write_all(&bytes).await.is_err() {
                    return;
                }
            }
        }
    };
    tokio::select! {
        biased;
        () = read => {}
        () = write => {}
    }
    shared.proxies.send_modify(|proxies| {
        proxies.connected.remove(&pid);
        proxies.formats.remove(&pid);
        proxies.active.take_if(|active| *active == pid);
    });
}

#[cfg(test)]
mod tests {
    use shoal_model::ServiceId;
    use shoal_wire::codec;

    use super::*;

    fn route(number: u128, has_new_field: bool) -> Arc<Route> {
        Arc::new(Route {
            owner: RouteOwner::Service(ServiceId::from_u128(number)),
            name: format!("s{number}"),
            ports: Vec::new(),
            options: Default::default(),
            backends: Default::default(),
            networks: Vec::new(),
            others: Default::default(),
            stack: None,
            http: Default::default(),
            next_version_field: has_new_field,
        })
    }

    #[test]
    fn old_proxy_follows_all_routes_except_those_with_a_new_field() {
        let mut sent = Desired::default();
        let mut known = BTreeMap::new();
        // Each step has the routes that set the field, and those that the proxy then serves.
        for (with_field, served) in
            [(&[2][..], &["s1", "s3"][..]), (&[2, 3], &["s1"]), (&[], &["s1", "s2", "s3"])]
        {
            let routes = (1..=3).map(|number| route(number, with_field.contains(&number)));
            let now =
                Desired { routes: Some(routes.map(|it| (it.owner, it)).collect()), ..Desired::default() };

            let mut is_withheld = false;
            for message in now.since(&sent, &mut Subscriber::new(NodeId::default())) {
                let bytes =
                    messages::encode_for_proxy(&message, ShoalVersion::BASE, |_| is_withheld = true).unwrap();
                // A proxy of 0.3 knows neither tags nor the field.
                let Ok(ToProxy::Routes(updates)) = codec::decode_record(&bytes[4..], ShoalVersion::BASE)
                else {
                    panic!("the proxy should get routes")
                };
                for update in updates {
                    update.apply_to(&mut known);
                }
            }

            assert_eq!(Vec::from_iter(known.values().map(|route| route.name.as_str())), served);
            assert_eq!(is_withheld, !with_field.is_empty());
            sent = now;
        }
    }

    #[tokio::test]
    async fn proxy_learns_the_format_from_each_message() {
        for version in [ShoalVersion::BASE, ShoalVersion::CURRENT] {
            let bytes = messages::encode(&Query::Mesh, version).unwrap();
            let received = messages::receive(&mut &bytes[..]).await.unwrap();
            assert!(matches!(received, (Query::Mesh, format) if format == version));
        }
    }

    #[test]
    fn proxy_keeps_its_routes_until_the_daemon_knows_them() {
        let since = |now: &Desired, sent: &Desired| now.since(sent, &mut Subscriber::new(NodeId::default()));
        let starting = Desired::default();
        assert!(since(&starting, &starting).is_empty());

        let known = Desired { routes: Some(OrdMap::new()), ..Desired::default() };
        let complete = [Routes::Complete(Vec::new())];
        assert!(matches!(&since(&known, &starting)[..], [ToProxy::Routes(routes)] if *routes == complete));
        assert!(since(&known, &known).is_empty());

        let stopped = Desired { end: Some(End::Stop), ..known.clone() };
        assert!(matches!(since(&stopped, &starting)[..], [ToProxy::Routes(_), ToProxy::Stop]));
        assert!(since(&stopped, &stopped).is_empty());
    }
}
