//! The supervisor's side of its proxy: keeps one running, and serves its requests.

use std::io::{self, Write as _};
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::FutureExt as _;
use parking_lot::Mutex;
use shoal_agent::mesh::OpenConnections;
use shoal_agent::traffic::{PathCounts, PathLabel};
use shoal_model::version::ShoalVersion;
use shoal_model::{Backoff, BoxFuture, ServiceId};
use tokio::net::UnixStream;
use tokio::net::unix::ReadHalf;
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::{Instant, sleep, timeout};

use super::channel::{self, FromChild, Outbox, Question, Status, ToChild};
use super::{Launcher, messages};
use crate::mesh::messages::{Event, EventSink, Outcome, Refusal, RequestSink};
use crate::mesh::{self, Broker, MeshStats, Report};
use crate::sandbox;

const RESTART: Backoff = Backoff::new(Duration::from_millis(20), Duration::from_secs(5));
const PROBE_INTERVAL: Duration = Duration::from_secs(2);
/// Number of intervals without an answer after which the proxy is killed. They are counted, so that
/// a pause of the whole host is only one.
const SILENT_INTERVALS_MAX: usize = 10;
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum number of requests that wait for the daemon or for a name lookup.
const WAITING_REQUESTS_MAX: usize = 4_096;
/// The variables that select the system's root certificates.
const ROOT_VARIABLES: [&str; 2] = ["SSL_CERT_FILE", "SSL_CERT_DIR"];

type Link = Outbox<ToChild, Status>;

impl EventSink for Link {
    fn notify(&self, event: Event, socket: Option<OwnedFd>) {
        self.send(ToChild::Event(event), socket);
    }

    fn ready(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.room())
    }
}

/// A process that is killed when this is dropped.
struct Process(std::process::Child);

impl Process {
    fn end(&mut self) -> io::Result<std::process::ExitStatus> {
        self.0.kill()?;
        self.0.wait()
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.end();
    }
}

/// The broker with its proxy.
pub(super) struct Child {
    pub(super) broker: Broker,
    launcher: Launcher,
    /// The link to the proxy, or the reason why none is running.
    link: Mutex<Result<Arc<Link>, String>>,
    task: Mutex<Option<JoinHandle<()>>>,
    restarts: AtomicU64,
}

impl Child {
    pub(super) fn start(config: mesh::Config, launcher: Launcher) -> io::Result<Arc<Self>> {
        let broker = Broker::start(config)?;
        let child = Arc::new(Self {
            broker,
            launcher,
            link: Mutex::new(Err(String::new())),
            task: Mutex::default(),
            restarts: AtomicU64::new(0),
        });
        *child.task.lock() = Some(child.broker.runtime().spawn(Arc::clone(&child).keep_running()));
        Ok(child)
    }

    /// Returns `None` if no proxy is running.
    async fn ask(&self, question: Question) -> Option<Status> {
        let link = self.link.lock().clone().ok()?;
        link.call(|number| ToChild::Question(number, question)).await
    }

    pub(super) async fn stats(&self) -> MeshStats {
        let restarts = self.restarts.load(Ordering::Relaxed);
        if let Some(Status::Report(report)) = self.ask(Question::Report).await {
            return MeshStats { restarts, ..self.broker.stats(*report) };
        }
        let warning = self.link.lock().clone().err().unwrap_or_default();
        let mut stats = self.broker.stats(Report::default());
        // The ports are open, but nothing serves their clients.
        for port in stats.ports.iter_mut().filter(|port| port.error.is_empty()) {
            port.error.clone_from(&warning);
        }
        MeshStats { warning, restarts, ..stats }
    }

    /// Returns the paths as the proxy has sent them, or `None` if it does not respond.
    pub(super) async fn paths(&self, service: ServiceId) -> Option<Vec<(PathLabel, PathCounts)>> {
        match self.ask(Question::Paths(service)).await? {
            Status::Paths(paths) => Some(paths),
            _ => None,
        }
    }

    pub(super) async fn count(&self, question: Question) -> OpenConnections {
        match self.ask(question).await {
            Some(Status::Open(open)) => open,
            _ => OpenConnections::default(),
        }
    }

    /// Returns whether no port is served and no connection is open.
    pub(super) async fn is_idle(&self) -> bool {
        if self.broker.is_serving() {
            return false;
        }
        let status = timeout(STATUS_TIMEOUT, self.ask(Question::IsIdle)).await;
        matches!(status, Ok(None | Some(Status::IsIdle(true))))
    }

    /// Resets all connections, and removes the mesh's rules and devices from this host.
    pub(super) async fn close(&self) {
        let _ = timeout(STATUS_TIMEOUT, self.ask(Question::Reset)).await;
        self.broker.close();
    }

    /// Ends the proxy, and waits for its exit.
    pub(super) async fn stop(&self) {
        let task = self.task.lock().take();
        if let Some(task) = task {
            task.abort();
            let _ = task.await;
        }
    }

    async fn keep_running(self: Arc<Self>) {
        let mut backoff = RESTART;
        while !self.broker.is_retired() {
            let started_at = Instant::now();
            let error = match self.launch() {
                Ok((process, stream)) => self.supervise(process, stream).await,
                Err(error) => format!("failed to start the proxy: {error}"),
            };
            tracing::error!(error, "the proxy is unavailable");
            self.restarts.fetch_add(1, Ordering::Relaxed);

            let link = std::mem::replace(&mut *self.link.lock(), Err(error));
            link.into_iter().for_each(|link| link.abandon_calls());

            if started_at.elapsed() > RESTART.max_delay() {
                backoff.reset();
            }
            sleep(backoff.next_delay()).await;
        }
    }

    fn launch(&self) -> io::Result<(Process, UnixStream)> {
        let (mut ours, theirs) = std::os::unix::net::UnixStream::pair()?;
        ours.write_all(&messages::encode(&self.broker.setup(), ShoalVersion::CURRENT)?)?;
        ours.set_nonblocking(true)?;

        let mut command = (self.launcher)();
        sandbox::prepare(&mut command);
        command.envs(ROOT_VARIABLES.into_iter().filter_map(|name| Some((name, std::env::var_os(name)?))));
        let process = Process(command.stdin(OwnedFd::from(theirs)).stderr(sandbox::log_pipe()?).spawn()?);
        Ok((process, UnixStream::from_std(ours)?))
    }

    /// Serves a proxy until it exits, hangs or sends an invalid message. Returns the cause.
    async fn supervise(&self, mut process: Process, mut stream: UnixStream) -> String {
        let link = Arc::new(Link::new());
        self.broker.attach(Arc::clone(&link) as _);
        *self.link.lock() = Ok(Arc::clone(&link));

        let (reader, writer) = stream.split();
        let result = tokio::select! {
            biased;
            result = probe(&link) => result,
            result = link.write_to(writer) => result,
            result = serve(reader, &link, self.broker.requests()) => result,
        };
        self.broker.detach();

        let status = process.end().map_or_else(|error| error.to_string(), |status| status.to_string());
        match result.map_err(|error| error.kind()) {
            Err(io::ErrorKind::TimedOut) => "the proxy was killed, because it did not respond".into(),
            Err(io::ErrorKind::InvalidData) => {
                "the proxy was killed, because it sent an invalid message".into()
            }
            _ => format!("the proxy has ended with {status}: see the node's log"),
        }
    }
}

/// Fails when one of the proxy's threads hangs.
async fn probe(link: &Link) -> io::Result<()> {
    loop {
        sleep(PROBE_INTERVAL).await;
        let silence = async {
            for _ in 0..SILENT_INTERVALS_MAX {
                sleep(PROBE_INTERVAL).await;
            }
        };
        tokio::select! {
            biased;
            _ = link.call(|number| ToChild::Question(number, Question::IsIdle)) => {}
            () = silence => return Err(io::ErrorKind::TimedOut.into()),
        }
    }
}

/// Serves the proxy's messages for as long as it reads the replies.
async fn serve(mut reader: ReadHalf<'_>, link: &Arc<Link>, broker: Arc<dyn RequestSink>) -> io::Result<()> {
    let mut waiting = JoinSet::new();
    loop {
        link.room().await;
        for (message, _) in channel::receive_untrusted::<FromChild>(&mut reader).await? {
            let (number, request) = match message {
                FromChild::Request(number, request) => (number, request),
                FromChild::Status(number, status) => {
                    link.resolve(number, status);
                    continue;
                }
            };

            // Most requests complete at once, so those that wait cannot keep them out.
            let (broker, own_link) = (Arc::clone(&broker), Arc::clone(link));
            let mut respond =
                Box::pin(async move { reply(&own_link, number, broker.request(request).await) });
            if respond.as_mut().now_or_never().is_some() {
                continue;
            }

            while waiting.try_join_next().is_some() {}
            if waiting.len() < WAITING_REQUESTS_MAX {
                waiting.spawn(respond);
            } else {
                reply(link, number, Err(Refusal::Denied("too many requests are waiting".into())));
            }
        }
    }
}

fn reply(link: &Link, number: u64, outcome: Outcome) {
    match outcome {
        Ok((reply, socket)) => link.send(ToChild::Reply(number, Ok(reply)), socket),
        Err(refusal) => link.send(ToChild::Reply(number, Err(refusal)), None),
    }
}

#[cfg(test)]
mod tests {
    use std::net::{Ipv4Addr, TcpListener};
    use std::process::Command;

    use shoal_agent::mesh::{IngressConfig, Listeners};
    use shoal_model::{NodeId, ServiceId, TaskId};

    use super::*;
    use crate::mesh::messages::{Reply, Request};
    use crate::proxy::session::Calls;

    /// Never answers a request that needs the leader.
    struct Leaderless;

    impl RequestSink for Leaderless {
        fn request(&self, request: Request) -> BoxFuture<'_, Outcome> {
            match request {
                Request::Wake(_) => Box::pin(std::future::pending()),
                _ => Box::pin(async { Ok((Reply::Done, None)) }),
            }
        }
    }

    #[tokio::test]
    async fn waiting_requests_are_limited_and_delay_no_other() {
        let proxy = Outbox::<FromChild, ()>::new();
        for _ in 0..=WAITING_REQUESTS_MAX {
            proxy.send(FromChild::Request(1, Request::Wake(ServiceId::from_u128(1))), None);
        }
        proxy.send(FromChild::Request(2, Request::Relocate(TaskId::from_u128(1))), None);

        let (link, (mut ours, mut theirs)) = (Arc::new(Link::new()), UnixStream::pair().unwrap());
        let ((reader, writer), (mut replies, requests)) = (ours.split(), theirs.split());
        let received = tokio::select! {
            biased;
            result = proxy.write_to(requests) => panic!("{result:?}"),
            result = link.write_to(writer) => panic!("{result:?}"),
            result = serve(reader, &link, Arc::new(Leaderless)) => panic!("{result:?}"),
            received = channel::receive::<ToChild>(&mut replies) => received.unwrap(),
        };

        assert!(matches!(received[..], [(ToChild::Reply(1, Err(_)), _), (ToChild::Reply(2, Ok(_)), _)]));
    }

    #[tokio::test(start_paused = true)]
    async fn silent_proxy_fails_its_probe() {
        assert_eq!(probe(&Link::new()).await.unwrap_err().kind(), io::ErrorKind::TimedOut);
    }

    fn ingress_on_free_ports() -> IngressConfig {
        let sockets = [(); 2].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
        let [http_port, https_port] = sockets.map(|socket| socket.local_addr().unwrap().port());
        let listeners = Listeners {
            http_port,
            https_port,
            trusted_proxies: Vec::new(),
            accepts_proxy_protocol: false,
            has_access_log: false,
            dashboard: None,
            entry: None,
            withdrawn: [].into(),
        };
        IngressConfig { listeners: Some(Arc::new(listeners)), ..IngressConfig::default() }
    }

    #[tokio::test]
    async fn failed_starts_are_counted_and_fail_the_ports() {
        let config = mesh::Config {
            node: NodeId::from_u128(1),
            addr: (Ipv4Addr::LOCALHOST, 0).into(),
            addresses: Arc::new(Calls::default()),
            leader: Arc::new(Calls::default()),
            threads: 1,
            at: vec![Ipv4Addr::LOCALHOST.into()],
            overlay: None,
            ingress: None,
        };
        let child = Child::start(config, Arc::new(|| Command::new("/nonexistent"))).unwrap();
        child.broker.follow(&[]);
        child.broker.set_ingress(&ingress_on_free_ports());

        let failed_twice = async {
            while child.stats().await.restarts < 2 {
                sleep(Duration::from_millis(5)).await;
            }
        };
        timeout(Duration::from_secs(30), failed_twice).await.unwrap();
        let stats = child.stats().await;
        child.stop().await;

        assert!(stats.warning.starts_with("failed to start the proxy"), "{stats:?}");
        assert_eq!(stats.ports.len(), 2);
        assert!(stats.ports.iter().all(|port| !port.error.is_empty()), "{stats:?}");
    }
}
