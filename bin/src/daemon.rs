//! The daemon: starts the node, its API listeners and the metrics server, and shuts them down.

use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use rand::Rng as _;
use shoal_actors::api::{ApiError, InitOptions, JoinOptions, LocalState, NodeApi as _};
use shoal_actors::clock::system_clock;
use shoal_actors::engine::EngineConnector;
use shoal_actors::logs::{LogStore, Retention};
use shoal_actors::mesh;
use shoal_actors::node::{
    ApiSockets, ControllerFactory, MetricsConfig, MetricsSource, Node, NodeConfig as ActorsConfig, Storage,
};
use shoal_actors::task_runner::Limits;
use shoal_agent::task::Controller;
use shoal_consul::{ConsulApi, HostListener};
use shoal_model::time_scale::TimeScale;
use shoal_model::{Backoff, ClusterSpec, NodeId};
use shoal_net::runtime::task_scope::Scope;
use shoal_net::runtime::timer_slots;
use shoal_net::{EndpointConfig, EventThread, handover};
use shoal_raft::check_version;
use shoal_raft::disk::retry_while_disk_full;
use shoal_runtime_docker::{DockerController, Freezer};
pub use shoal_runtime_docker::{WATCH_PAUSE, watch_pause};
use shoal_runtime_process::ProcessController;
pub use shoal_runtime_process::write_logs;
use tokio::sync::watch;
use tokio::task::JoinHandle;

use crate::engine::DockerConnector;
use crate::process_logs::ProcessConnector;
use crate::signals::{Signals, StopReason};
use shoal_api::{ApiListener, EngineProxy, ListenAddr, ServeOptions, TlsFiles, serve, serve_metrics};
use shoal_config::{ApiListen, DataDir, Engine, NodeConfig, Start};

/// Initial and maximum delay between attempts of `--init` and `--join`.
const START_RETRY: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(10));
/// Timeout for a graceful shutdown.
const STOP_MAX: Duration = Duration::from_secs(20);
/// Timeout for stopping the tasks of a host that shuts down. The unit's `TimeoutStopSec` must exceed
/// the sum of this and [`STOP_MAX`].
const TASKS_STOP_MAX: Duration = Duration::from_secs(90);
/// Timeout for querying `systemctl`.
const SYSTEMCTL_TIMEOUT: Duration = Duration::from_secs(3);

/// Name of the metrics history file in the data directory.
const METRICS_FILE: &str = "metrics";
/// Subdirectory of the data directory for retained logs.
const LOGS: &str = "logs";
/// Subdirectory of the data directory for tasks of the process runtime.
const PROCESSES: &str = "processes";
/// Marker file in the data directory. It records that container processes are visible in `/proc`,
/// so that a restarted daemon can detect exited containers while the engine is down.
const PROCESS_MARKER: &str = "containers-visible";
/// File in the data directory that lists the images that this node has added to its engine.
const FETCHED_IMAGES: &str = "fetched-images.json";
/// The directory in the data directory that records the `exec` streams in progress.
const EXEC_STREAMS: &str = "exec-streams";
/// The file in the data directory that records which tenants may use each image.
const IMAGE_OWNERS: &str = "image-owners.json";
/// The file in the data directory that lists the loaded images that may not be on disk yet.
const IMAGE_LOADS: &str = "image-loads.json";
/// Subdirectory of the data directory for the uploads that a manager holds.
const UPLOADS: &str = "uploads";
/// File in the data directory that lists the cgroups of the containers that are paused.
const PAUSED_CONTAINERS: &str = "paused-containers";
/// Subdirectory of the data directory for restic's cache.
const RESTIC_CACHE: &str = "restic-cache";
/// Subdirectory of the data directory for the temporary files of a restore.
const RESTIC_STAGING: &str = "restic-staging";
/// Name of the read-only socket in the data directory, used if the API has no Unix socket.
const READ_ONLY_SOCKET: &str = "shoal.sock.ro";
/// Internal subcommand that writes the logs of process-runtime tasks. It takes the log directory as
/// its argument.
pub const WRITE_LOGS: &str = "write-logs";
/// Internal subcommand that holds a stopped daemon's sockets. It takes the data directory as its
/// argument.
pub const HOLD_SOCKETS: &str = "hold-sockets";

/// Runs the daemon until SIGTERM or SIGINT, or until the node fails. After SIGTERM, its API sockets
/// stay open for a few seconds, so that the next daemon can take them over.
///
/// # Errors
/// Returns an error if the data directory, a port or a socket is unavailable, or the stored state
/// cannot be read.
pub async fn run(config: NodeConfig) -> anyhow::Result<ExitCode> {
    let mut signals = Signals::new()?;
    let consul_listeners = consul_listeners(&config)?;
    // The future holds the directory's lock, so it must outlive the handover below.
    let mut starting = Box::pin(start(&config));
    let (dir, node, listeners) = tokio::select! {
        biased;
        // Startup may be waiting for disk space. Cancelling it is as safe as a crash.
        reason = signals.requested() => {
            tracing::info!("received stop signal during startup");
            if reason == StopReason::Restart && handover::is_resuming() {
                handover::begin();
                pass_on_sockets(&config.data_dir);
            }
            return Ok(ExitCode::SUCCESS);
        }
        started = &mut starting => started?,
    };
    let (stop, stopped) = watch::channel(false);
    for listener in &listeners {
        tracing::info!(api = %listener.addr(), "API ready");
    }
    let consul = ConsulApi::new(Arc::new(node.clone()));
    let extensions = shoal_dashboard::router().merge(consul.router());
    let options = ServeOptions {
        extensions,
        checks_swarm: true,
        isolates_users: true,
        exec_directory: Some(config.data_dir.join(EXEC_STREAMS)),
        remote_ip: Some(config.listen.ip()),
        ..ServeOptions::default()
    };
    let rejections = Box::new(options.rejections.clone());
    node.metrics().with_registry(|registry| registry.register_collector(rejections));
    // Serve the API on its own thread, so that API load cannot delay the work that other nodes
    // depend on.
    let front = EventThread::start("front").context("failed to start the API thread")?;
    let api = front.runtime().spawn(serve(
        listeners,
        Arc::new(node.clone()),
        EngineProxy { socket: engine_socket(&config) },
        options,
        stopped.clone(),
    ));
    let consul = front.runtime().spawn(shoal_consul::serve(consul, consul_listeners, stopped.clone()));
    let metrics = start_metrics(&config, &node, &front, stopped.clone()).await?;
    let join_task = actix_rt::spawn(enter(node.clone(), config.clone()));
    let trim_task = front.runtime().spawn(crate::heap::trim_periodically(node.clone()));
    let reason = wait(&node, &mut signals).await;
    let is_host_stopping = is_host_shutting_down().await;
    if reason == StopReason::Restart && !is_host_stopping {
        handover::begin();
    }
    join_task.abort();
    trim_task.abort();
    if is_host_stopping {
        stop_tasks(&node).await;
    }

    let stopping = async {
        // Stop the API first, so that it accepts no requests that would not be carried out.
        let _ = stop.send(true);
        let _ = api.await;
        let _ = consul.await;
        if let Some(metrics) = metrics {
            let _ = metrics.await;
        }
        if is_host_stopping {
            node.stop_with_host().await;
        } else {
            node.stop().await;
        }
    };
    if tokio::time::timeout(STOP_MAX, stopping).await.is_err() {
        tracing::warn!("graceful shutdown timed out; exiting");
    }
    // Keep the directory locked until the helper is ready, so that the next daemon finds it.
    if handover::has_begun() {
        pass_on_sockets(&config.data_dir);
    }
    drop(dir);
    tracing::info!("stopped");
    Ok(if reason == StopReason::Failure { ExitCode::FAILURE } else { ExitCode::SUCCESS })
}

/// Must precede the end of the APIs, through which a stopping database releases its leader lock.
async fn stop_tasks(node: &Node) {
    tracing::info!("host is shutting down; stopping its tasks");
    if tokio::time::timeout(TASKS_STOP_MAX, node.stop_tasks()).await.is_err() {
        tracing::warn!("failed to stop all tasks in time; the engine stops the others");
    }
}

fn pass_on_sockets(data_dir: &Path) {
    // `/proc/self/exe` is the running binary, even after an upgrade has replaced the file.
    let mut helper = std::process::Command::new("/proc/self/exe");
    helper.arg0("node").arg(HOLD_SOCKETS).arg(data_dir);
    match handover::pass_on(data_dir, helper) {
        Ok(count) => tracing::info!(count, "left sockets open for the next daemon"),
        Err(error) => tracing::warn!(%error, "failed to keep sockets open for the next daemon"),
    }
}

/// Performs the startup steps that need disk space, waiting while the disk is full.
async fn start(config: &NodeConfig) -> anyhow::Result<(DataDir, Node, Vec<ApiListener>)> {
    // Both version checks precede any change to the directory, including its mode and its lock.
    check_version(&config.data_dir.join("raft"))
        .with_context(|| format!("failed to use the data directory {}", config.data_dir.display()))?;
    let open = || std::future::ready(DataDir::open_for_node(&config.data_dir));
    let dir = retry_while_disk_full(&config.data_dir, |_| {}, open).await?;
    crate::reserve::adjust(&config.data_dir);
    // Do not raise the open file limit for the process runtime, whose tasks would inherit it.
    if config.engine != Engine::Process {
        shoal_net::limits::open_files::raise_limit();
    }
    match handover::take_over(&config.data_dir) {
        Ok(0) => {}
        Ok(count) => tracing::info!(count, "took over sockets from the previous daemon"),
        Err(error) => tracing::warn!(%error, "failed to take over sockets from the previous daemon"),
    }
    crate::task_cache::set_aside_if_corrupt(&config.data_dir).await?;
    let node = start_node(config).await?;
    Ok((dir, node, listeners(config).await?))
}

async fn start_node(config: &NodeConfig) -> anyhow::Result<Node> {
    let hostname = config.name.clone().map_or_else(hostname, Ok)?;
    let clock = system_clock();
    let socket = EndpointConfig {
        reset_key: None,
        wire: shoal_net::bind_udp(config.listen)?,
        scope: Scope::new(),
        clock: clock.clone(),
    };
    let cpu_count = std::thread::available_parallelism().map_or(1, usize::from);
    let names = shoal_net::dns::Config {
        outside: config.names,
        consul: config.consul_dns.clone(),
        ..Default::default()
    };
    let proxy = shoal_net::proxy::Settings {
        data_dir: std::path::absolute(&config.data_dir)?,
        has_engine: config.engine != Engine::Process,
        threads: cpu_count,
        at: config.publish.clone(),
        names,
    };
    let logs = start_logs(config, &hostname)?;
    let actors = ActorsConfig {
        data_dir: config.data_dir.clone(),
        listen: config.listen,
        advertise: config.advertise.map(|addr| addr.to_string()),
        hostname: hostname.clone(),
        labels: config.labels.clone(),
        controller: controller(config, &hostname, logs.clone()).await?,
        clock,
        seed: rand::rng().next_u64(),
        force_new_cluster: config.start == Start::ForceNewCluster,
        socket,
        storage: Storage::default(),
        backups: shoal_actors::backup::BackupConfig {
            dir: config.backup_dir.clone(),
            interval: config.backup_interval,
            keep: config.backup_keep,
            disk: None,
        },
        limits: Limits::for_cpus(cpu_count),
        membership: None,
        mesh: Some(mesh::real(proxy, crate::proxy::launcher(config))),
        engine: Some(engine_connector(config)),
        api_sockets: api_sockets(config)?,
        probe: Some(crate::probes::probe_check()),
        inspect_host: Some(crate::doctor::inspect_host(config)),
        acme: Some(Arc::new(crate::acme::Client)),
        look_up_image: engine_socket(config).map(shoal_api::image_lookup),
        open_repository: Some(crate::restic::open_repository(
            config.data_dir.join(RESTIC_CACHE),
            config.data_dir.join(RESTIC_STAGING),
        )),
        logs: logs.map(|(store, _)| store),
        measures: Some(MetricsConfig {
            file: config.data_dir.join(METRICS_FILE),
            source: MetricsSource::Host { dir: config.data_dir.clone() },
            query: crate::http_client::query(),
            send_message: crate::notify::send_message(),
        }),
        time_scale: TimeScale::DEFAULT,
    };
    let node = Node::start(actors).await.context("failed to start the node")?;
    tracing::info!(listen = %config.listen, engine = %config.engine, data = %config.data_dir.display(), "node started");
    Ok(node)
}

/// The store of retained logs, and the thread that writes to it.
type Logs = (Arc<LogStore>, Arc<EventThread>);

/// Returns `None` if the node retains no logs. The output of plain processes has no timestamps.
fn start_logs(config: &NodeConfig, hostname: &str) -> anyhow::Result<Option<Logs>> {
    if config.engine == Engine::Process || config.task_log_retention.is_zero() {
        anyhow::ensure!(
            config.loki_url.is_none(),
            "--loki-url requires a Docker engine, and a --task-log-retention other than off"
        );
        return Ok(None);
    }
    let (dir, thread) = (config.data_dir.join(LOGS), EventThread::start("logs"));
    let thread = thread.context("failed to start the thread for logs")?;
    let retention = Retention { age: config.task_log_retention, bytes: config.task_log_size };
    let store = Arc::new(LogStore::new(dir.clone(), retention, system_clock()));
    thread.runtime().spawn(Arc::clone(&store).run());
    if let Some(url) = &config.loki_url {
        thread.runtime().spawn(crate::loki::forward(
            Arc::clone(&store),
            dir,
            url.clone(),
            hostname.to_owned(),
        ));
    }
    Ok(Some((store, Arc::new(thread))))
}

/// Returns the sockets that tasks may mount, or `None` if tasks are plain processes.
fn api_sockets(config: &NodeConfig) -> anyhow::Result<Option<ApiSockets>> {
    let Some(engine) = engine_socket(config) else { return Ok(None) };
    let unix = |listeners: &[ApiListen]| -> Vec<PathBuf> {
        listeners.iter().filter_map(ApiListen::path).map(Path::to_owned).collect()
    };
    let (full, mut cluster) = (unix(&config.api), unix(&config.cluster_api));
    cluster.extend(config.default_cluster_socket().map(std::path::absolute).transpose()?);
    let read_only = match full.first() {
        Some(path) => path.with_added_extension("ro"),
        None => std::path::absolute(config.data_dir.join(READ_ONLY_SOCKET))?,
    };
    Ok(Some(ApiSockets { full, read_only, engine, cluster }))
}

fn engine_connector(config: &NodeConfig) -> Arc<dyn EngineConnector> {
    match &config.engine {
        Engine::Docker(path) => Arc::new(DockerConnector(path.clone())),
        Engine::Process => Arc::new(ProcessConnector(config.data_dir.join(PROCESSES))),
    }
}

fn hostname() -> anyhow::Result<String> {
    let name = nix::unistd::gethostname().context("failed to get the hostname (specify one with --name)")?;
    Ok(name.to_string_lossy().into_owned())
}

fn engine_socket(config: &NodeConfig) -> Option<PathBuf> {
    match &config.engine {
        Engine::Docker(path) => Some(path.clone()),
        Engine::Process => None,
    }
}

async fn controller(
    config: &NodeConfig,
    hostname: &str,
    logs: Option<Logs>,
) -> anyhow::Result<ControllerFactory> {
    let hostname = hostname.to_owned();
    match &config.engine {
        Engine::Docker(path) => {
            let path = path.to_str().context("--engine: the path is not UTF-8")?.to_owned();
            let marker = config.data_dir.join(PROCESS_MARKER);
            let (fetched, threshold) = (config.data_dir.join(FETCHED_IMAGES), config.image_cleanup);
            let (uploads, owners) = (config.data_dir.join(UPLOADS), config.data_dir.join(IMAGE_OWNERS));
            let loads = config.data_dir.join(IMAGE_LOADS);
            let freezer =
                Arc::new(Freezer::new(config.data_dir.join(PAUSED_CONTAINERS), "/proc/self/exe".into()));
            Ok(Arc::new(move |node| -> Arc<dyn Controller> {
                let runtime = DockerController::connect(&path, node).with_process_marker(marker.clone());
                let runtime = runtime
                    .with_image_cleanup(fetched.clone(), threshold, shoal_config::disk_space)
                    .with_image_owners(owners.clone())
                    .with_image_loads(loads.clone())
                    .with_upload_store(uploads.clone())
                    .with_listeners(shoal_net::all_listeners);
                let runtime = match &logs {
                    Some((store, thread)) => runtime.with_logs(store.clone(), thread.runtime().clone()),
                    None => runtime,
                };
                Arc::new(runtime.with_addresses(shoal_net::own_addresses).with_freezer(Arc::clone(&freezer)))
            }))
        }
        Engine::Process => {
            let dir = config.data_dir.join(PROCESSES);
            // Create the directory now, so that a failure shows at startup rather than at the first
            // join.
            create_private_dir(&dir).await.with_context(|| {
                format!("failed to create directory {} for --engine process", dir.display())
            })?;
            Ok(Arc::new(move |node| -> Arc<dyn Controller> { process_runtime(&dir, node, &hostname) }))
        }
    }
}

async fn create_private_dir(dir: &Path) -> std::io::Result<()> {
    retry_while_disk_full(dir, |_| {}, || std::future::ready(std::fs::create_dir_all(dir))).await
}

fn process_runtime(dir: &Path, node: NodeId, hostname: &str) -> Arc<dyn Controller> {
    // `/proc/self/exe` is the running binary, even after an upgrade has replaced the file.
    let log_writer = vec!["/proc/self/exe".to_owned(), WRITE_LOGS.to_owned()];
    match ProcessController::open(dir, node, hostname, log_writer) {
        Ok(runtime) => Arc::new(runtime),
        // The directory was created at startup, so it has since become unusable. The operator must
        // restore it and restart the node.
        Err(error) => {
            tracing::error!(%error, dir = %dir.display(), "failed to open the process runtime directory");
            std::process::exit(1)
        }
    }
}

async fn listeners(config: &NodeConfig) -> anyhow::Result<Vec<ApiListener>> {
    let tls = config.api_tls.as_ref().map(|tls| TlsFiles {
        ca: tls.ca.clone(),
        cert: tls.cert.clone(),
        key: tls.key.clone(),
    });
    let mut listeners = Vec::new();
    for listen in &config.api {
        listeners.push(bind(listen, "--api", tls.as_ref()).await?);
    }
    for listen in &config.cluster_api {
        listeners.push(bind(listen, "--cluster-api", tls.as_ref()).await?.cluster());
    }
    if let Some(path) = config.default_cluster_socket() {
        // The user did not ask for this socket, so the node must be able to run without it.
        match bind(&ApiListen::Unix(path), "--cluster-api", None).await {
            Ok(listener) => listeners.push(listener.cluster()),
            Err(error) => tracing::warn!(
                error = crate::logs::describe(&error),
                "failed to listen on the default cluster socket; specify another one with --cluster-api"
            ),
        }
    }
    if let Some(ApiSockets { read_only, .. }) = api_sockets(config)? {
        let addr = ListenAddr::Unix(read_only.clone());
        let directory = read_only.parent().unwrap_or(&read_only);
        listeners.push(
            retry_while_disk_full(directory, |_| {}, || ApiListener::bind(&addr, None)).await?.read_only(),
        );
    }
    if let Some(path) = crate::docker_socket::daemon_socket(config) {
        let directory = path.parent().unwrap_or(&path);
        listeners.push(
            retry_while_disk_full(directory, |_| {}, || ApiListener::bind_relayed(path.clone())).await?,
        );
    }
    if let Some(addr) = config.ui {
        listeners.push(ApiListener::bind_dashboard(addr, tls.as_ref())?);
    }
    Ok(listeners)
}

/// Loads the TLS files now, so that an error shows at startup and not when the API is turned on.
fn consul_listeners(config: &NodeConfig) -> anyhow::Result<Vec<HostListener>> {
    let files = config.consul_tls.as_ref();
    let tls = files.map(|files| shoal_api::server_only_acceptor(&files.cert, &files.key)).transpose()?;
    let listener = |&addr: &std::net::SocketAddr| HostListener {
        addr,
        tls: tls.clone().filter(|_| !addr.ip().is_loopback()),
    };
    Ok(config.consul_listen.iter().map(listener).collect())
}

async fn bind(listen: &ApiListen, flag: &str, tls: Option<&TlsFiles>) -> anyhow::Result<ApiListener> {
    match listen {
        ApiListen::Unix(path) => {
            let dir = path.parent().unwrap_or(path);
            create_private_dir(dir)
                .await
                .with_context(|| format!("failed to create directory {} for {flag}", dir.display()))?;
            let addr = ListenAddr::Unix(path.clone());
            Ok(retry_while_disk_full(dir, |_| {}, || ApiListener::bind(&addr, None)).await?)
        }
        ApiListen::Tcp(addr) => Ok(ApiListener::bind(&ListenAddr::Tcp(*addr), tls).await?),
    }
}

async fn start_metrics(
    config: &NodeConfig,
    node: &Node,
    front: &EventThread,
    stopped: watch::Receiver<bool>,
) -> anyhow::Result<Option<JoinHandle<()>>> {
    let Some(addr) = config.metrics else { return Ok(None) };
    let metrics = node.metrics();
    let (sender, receiver) = tokio::sync::oneshot::channel();
    let serving = front.runtime().spawn(async move {
        let render = Arc::new(move || metrics.encode());
        let bound = |at| {
            let _ = sender.send(Ok(at));
        };
        if let Err(error) = serve_metrics(addr, render, stopped, bound).await {
            tracing::error!(%addr, %error, "failed to serve metrics");
        }
    });
    let at: Result<std::net::SocketAddr, ()> = receiver.await.unwrap_or(Err(()));
    let at = at.map_err(|()| {
        anyhow::anyhow!("failed to listen on --metrics {addr}: the address is in use or unavailable")
    })?;
    tracing::info!(metrics = %at, "metrics ready");
    Ok(Some(serving))
}

/// Performs `--init` or `--join` if the node is not in a cluster. Retries until it succeeds or
/// fails permanently.
async fn enter(node: Node, config: NodeConfig) {
    let mut backoff = START_RETRY;
    loop {
        if node.local().state != LocalState::Inactive {
            return;
        }
        let result = match &config.start {
            Start::Idle | Start::ForceNewCluster => return,
            Start::Init => node.init(InitOptions {
                listen: None,
                advertise: None,
                spec: ClusterSpec { address_pools: config.address_pools.clone(), ..ClusterSpec::default() },
                availability: config.availability,
                force_new_cluster: false,
                unlock_key: None,
            }),
            Start::Join(target) => node.join(JoinOptions {
                remotes: target.remotes.clone(),
                token: target.token.clone(),
                listen: None,
                advertise: None,
                availability: config.availability,
            }),
        };
        let delay = backoff.next_delay();
        match result.await {
            Ok(id) => return tracing::info!(node = %id, "node is a cluster member"),
            Err(error @ (ApiError::Invalid(_) | ApiError::Conflict(_))) => {
                return tracing::error!(%error, "failed to initialize or join the cluster; waiting for an API request");
            }
            Err(error) => {
                tracing::warn!(%error, retry_in = ?delay, "failed to initialize or join the cluster; retrying")
            }
        }
        tokio::time::sleep(delay).await;
    }
}

/// Waits for a stop signal or a fatal node failure.
async fn wait(node: &Node, signals: &mut Signals) -> StopReason {
    let reason = loop {
        tokio::select! {
            biased;
            reason = signals.requested() => break reason,
            () = tokio::time::sleep_until(timer_slots::next_second(Default::default())) => {
                if let Some(why) = node.failed() {
                    tracing::error!(why, "node failed; exiting");
                    return StopReason::Failure;
                }
            }
        }
    };
    tracing::info!(?reason, "stopping");
    reason
}

/// Returns whether systemd is shutting down the host, which also stops the engine's containers.
async fn is_host_shutting_down() -> bool {
    if !Path::new("/run/systemd/system").exists() {
        return false;
    }
    let requested =
        tokio::process::Command::new("systemctl").arg("is-system-running").kill_on_drop(true).output();
    let response = tokio::time::timeout(SYSTEMCTL_TIMEOUT, requested).await;
    response.is_ok_and(|response| response.is_ok_and(|response| response.stdout.trim_ascii() == b"stopping"))
}
