//! The daemon: puts the node, its front doors and its metrics together, and takes them apart at the stop.

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use rand::RngCore as _;
use shoal_actors::api::{ApiError, InitOptions, JoinOptions, LocalState, NodeApi as _};
use shoal_actors::clock::system_clock;
use shoal_actors::disk::with_room;
use shoal_actors::engine::EngineDoor;
use shoal_actors::mesh;
use shoal_actors::node::{
    ControllerFactory, FigureSource, Measures, Node, NodeConfig as ActorsConfig, Storage,
};
use shoal_actors::raft::check_release;
use shoal_actors::task_runner::Limits;
use shoal_core::model::{ClusterSpec, NodeId};
use shoal_core::task::Controller;
use shoal_core::time_scale::TimeScale;
use shoal_net::task_scope::Scope;
use shoal_net::{EndpointConfig, EventThread, timer_slots};
use shoal_runtime_docker::DockerController;
use shoal_runtime_process::ProcessController;
pub use shoal_runtime_process::write_logs;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::watch;
use tokio::task::JoinHandle;

use crate::config::{ApiListen, DataDir, Engine, NodeConfig, Start};
use crate::engine::DockerDoor;
use crate::http::{ApiListener, EngineProxy, ListenAddr, ServeOptions, TlsFiles, serve, serve_metrics};
use crate::process_door::ProcessDoor;

/// Tries of `--init` and `--join` are this far apart, at first and at most.
const START_RETRY: (Duration, Duration) = (Duration::from_millis(250), Duration::from_secs(10));
/// The clean stop is given up after this long.
const STOP_MAX: Duration = Duration::from_secs(20);
/// How often it is looked whether the node can go on.
const FAILED_LOOK_EVERY: Duration = Duration::from_secs(1);
/// Systemd answers within this, or is not asked again.
const SYSTEMCTL_MAX: Duration = Duration::from_secs(1);

/// The file of measured figures, in the data folder.
const FIGURES: &str = "figures";
/// The folder of tasks without an engine, in the data folder.
const PROCESSES: &str = "processes";
/// Marker file in the data directory: container processes are visible to the daemon.
const PROCESS_MARKER: &str = "containers-visible";
/// The argument with which this program writes the output of tasks without an engine, into the folder that follows.
pub const WRITE_LOGS: &str = "write-logs";

/// Run the daemon until it is asked to stop (SIGTERM, SIGINT).
///
/// # Errors
/// If the data folder, a port or a socket cannot be had, or what is on disk cannot be read.
pub async fn run(config: NodeConfig) -> anyhow::Result<ExitCode> {
    let mut signals = Signals::new()?;
    let (folder, node, listeners) = tokio::select! {
        biased;
        // A start may wait for space on the disk. Whatever it has done is as after a crash.
        () = signals.asked() => {
            tracing::info!("asked to stop before the node had started");
            return Ok(ExitCode::SUCCESS);
        }
        started = start(&config) => started?,
    };
    let (stop, stopped) = watch::channel(false);
    for listener in &listeners {
        tracing::info!(api = %listener.addr(), "API ready");
    }
    let options = ServeOptions::default();
    let refusals = Box::new(options.refusals.clone());
    node.metrics().with_registry(|registry| registry.register_collector(refusals));
    // However much is asked of the API, it holds up nothing that other nodes wait for.
    let front = EventThread::start("front").context("the API has no thread")?;
    let api = front.runtime().spawn(serve(
        listeners,
        Arc::new(node.clone()),
        EngineProxy { socket: engine_socket(&config) },
        options,
        stopped.clone(),
    ));
    let metrics = start_metrics(&config, &node, &front, stopped.clone()).await?;
    let entering = actix_rt::spawn(enter(node.clone(), config.clone()));
    let trimming = front.runtime().spawn(crate::heap::keep_trimmed(node.clone()));
    let code = wait(&node, &mut signals).await;
    entering.abort();
    trimming.abort();
    let stopping = async {
        // The API first: nothing is promised that would not be done.
        let _ = stop.send(true);
        let _ = api.await;
        if let Some(metrics) = metrics {
            let _ = metrics.await;
        }
        if host_goes_down().await {
            tracing::info!("the host goes down, and its tasks with it");
            node.stop_with_host().await;
        } else {
            node.stop().await;
        }
    };
    if tokio::time::timeout(STOP_MAX, stopping).await.is_err() {
        tracing::warn!("the clean stop took too long; leaving as it is");
    }
    drop(folder);
    tracing::info!("stopped");
    Ok(code)
}

/// Everything that may find no space on a disk, and then waits for it.
async fn start(config: &NodeConfig) -> anyhow::Result<(DataDir, Node, Vec<ApiListener>)> {
    let open = || std::future::ready(DataDir::open(&config.data_dir));
    let folder = with_room(&config.data_dir, |_| {}, open).await?;
    check_release(&config.data_dir.join("raft"))?;
    crate::task_cache::set_aside_if_corrupt(&config.data_dir).await?;
    let node = start_node(config).await?;
    Ok((folder, node, listeners(config).await?))
}

async fn start_node(config: &NodeConfig) -> anyhow::Result<Node> {
    // Tasks of the process runtime would inherit it.
    if config.engine != Engine::Process {
        shoal_net::open_files::raise_limit();
    }
    let hostname = config.name.clone().map_or_else(hostname, Ok)?;
    let clock = system_clock();
    let socket = EndpointConfig {
        reset_key: None,
        wire: shoal_net::bind_udp(config.listen)?,
        scope: Scope::new(),
        clock: clock.clone(),
    };
    let processors = std::thread::available_parallelism().map_or(1, usize::from);
    let names = shoal_net::dns::Config { outside: config.names, ..Default::default() };
    let actors = ActorsConfig {
        data_dir: config.data_dir.clone(),
        listen: config.listen,
        advertise: config.advertise.map(|addr| addr.to_string()),
        hostname: hostname.clone(),
        labels: config.labels.clone(),
        controller: controller(config, &hostname).await?,
        clock,
        seed: rand::rng().next_u64(),
        force_new_cluster: config.start == Start::ForceNewCluster,
        socket,
        storage: Storage::default(),
        limits: Limits::for_processors(processors),
        membership: None,
        mesh: Some(mesh::real(processors, config.publish.clone(), names)),
        engine: Some(door(config)),
        api_socket: api_socket(config),
        measures: Some(Measures {
            file: config.data_dir.join(FIGURES),
            source: FigureSource::Host { folder: config.data_dir.clone() },
            ask: crate::outside::ask(),
            tell: crate::outside::tell(),
        }),
        time_scale: TimeScale::USUAL,
    };
    let node = Node::start(actors).await.context("the node cannot start")?;
    tracing::info!(listen = %config.listen, engine = %config.engine, data = %config.data_dir.display(), "node started");
    Ok(node)
}

/// The first unix socket of the API.
fn api_socket(config: &NodeConfig) -> Option<String> {
    config.api.iter().find_map(|listen| match listen {
        ApiListen::Unix(path) => std::path::absolute(path).ok()?.to_str().map(str::to_owned),
        ApiListen::Tcp(_) => None,
    })
}

fn door(config: &NodeConfig) -> Arc<dyn EngineDoor> {
    match &config.engine {
        Engine::Docker(path) => Arc::new(DockerDoor(path.clone())),
        Engine::Process => Arc::new(ProcessDoor(config.data_dir.join(PROCESSES))),
    }
}

fn hostname() -> anyhow::Result<String> {
    let name = nix::unistd::gethostname().context("the host's name cannot be had: say one with --name")?;
    Ok(name.to_string_lossy().into_owned())
}

fn engine_socket(config: &NodeConfig) -> Option<PathBuf> {
    match &config.engine {
        Engine::Docker(path) => Some(path.clone()),
        Engine::Process => None,
    }
}

async fn controller(config: &NodeConfig, hostname: &str) -> anyhow::Result<ControllerFactory> {
    let hostname = hostname.to_owned();
    match &config.engine {
        Engine::Docker(path) => {
            let path = path.to_str().context("--engine: the path is not UTF-8")?.to_owned();
            let marker = config.data_dir.join(PROCESS_MARKER);
            Ok(Arc::new(move |node| -> Arc<dyn Controller> {
                let runtime = DockerController::connect(&path, node).with_process_marker(marker.clone());
                Arc::new(runtime.with_addresses(shoal_net::own_addresses))
            }))
        }
        Engine::Process => {
            let folder = config.data_dir.join(PROCESSES);
            // Fails now rather than at the first join if the folder cannot be made.
            make_folder(&folder).await.with_context(|| format!("--engine process: {}", folder.display()))?;
            Ok(Arc::new(move |node| -> Arc<dyn Controller> { process_runtime(&folder, node, &hostname) }))
        }
    }
}

async fn make_folder(folder: &Path) -> std::io::Result<()> {
    with_room(folder, |_| {}, || std::future::ready(std::fs::create_dir_all(folder))).await
}

fn process_runtime(folder: &Path, node: NodeId, hostname: &str) -> Arc<dyn Controller> {
    // The running program, also after another was installed in its place.
    let log_writer = vec!["/proc/self/exe".to_owned(), WRITE_LOGS.to_owned()];
    match ProcessController::open(folder, node, hostname, log_writer) {
        Ok(runtime) => Arc::new(runtime),
        // The folder was there at the start: whoever removed it must put it back, and the node be started anew.
        Err(error) => {
            tracing::error!(%error, folder = %folder.display(), "the process runtime cannot use its folder");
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
        listeners.push(match listen {
            ApiListen::Unix(path) => {
                let folder = path.parent().unwrap_or(path);
                make_folder(folder).await.with_context(|| format!("--api: {}", folder.display()))?;
                let addr = ListenAddr::Unix(path.clone());
                with_room(folder, |_| {}, || ApiListener::bind(&addr, None)).await?
            }
            ApiListen::Tcp(addr) => ApiListener::bind(&ListenAddr::Tcp(*addr), tls.as_ref()).await?,
        });
    }
    if let Some(addr) = config.ui {
        let listener = ApiListener::bind(&ListenAddr::Tcp(addr), tls.as_ref()).await?;
        listeners.push(listener.for_page());
    }
    Ok(listeners)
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
            tracing::error!(%addr, %error, "metrics are not served");
        }
    });
    let at: Result<std::net::SocketAddr, ()> = receiver.await.unwrap_or(Err(()));
    let at = at.map_err(|()| anyhow::anyhow!("--metrics {addr}: the address is in use or refused"))?;
    tracing::info!(metrics = %at, "metrics ready");
    Ok(Some(serving))
}

/// `--init` and `--join`, for a node that is in no cluster yet. Tried again until it works or cannot.
async fn enter(node: Node, config: NodeConfig) {
    let mut delay = START_RETRY.0;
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
        match result.await {
            Ok(id) => return tracing::info!(node = %id, "member of the cluster"),
            Err(error @ (ApiError::Invalid(_) | ApiError::Conflict(_))) => {
                return tracing::error!(%error, "cannot enter the cluster; waiting for the API");
            }
            Err(error) => tracing::warn!(%error, again_in = ?delay, "not in the cluster yet"),
        }
        tokio::time::sleep(delay).await;
        delay = (delay * 2).min(START_RETRY.1);
    }
}

/// What asks the daemon to stop.
struct Signals {
    term: Signal,
    int: Signal,
}

impl Signals {
    fn new() -> std::io::Result<Self> {
        Ok(Self { term: signal(SignalKind::terminate())?, int: signal(SignalKind::interrupt())? })
    }

    async fn asked(&mut self) {
        tokio::select! {
            biased;
            _ = self.term.recv() => {}
            _ = self.int.recv() => {}
        }
    }
}

/// Until a signal comes, or the node cannot go on (then a restart may help, and an exit code says so).
async fn wait(node: &Node, signals: &mut Signals) -> ExitCode {
    loop {
        tokio::select! {
            biased;
            () = signals.asked() => break,
            () = tokio::time::sleep_until(timer_slots::end_of(FAILED_LOOK_EVERY)) => {
                if let Some(why) = node.failed() {
                    tracing::error!(why, "the node cannot go on");
                    return ExitCode::FAILURE;
                }
            }
        }
    }
    tracing::info!("stopping");
    ExitCode::SUCCESS
}

/// Whether systemd stops the whole host, and the engine's containers with it.
async fn host_goes_down() -> bool {
    if !Path::new("/run/systemd/system").exists() {
        return false;
    }
    let asked =
        tokio::process::Command::new("systemctl").arg("is-system-running").kill_on_drop(true).output();
    let answer = tokio::time::timeout(SYSTEMCTL_MAX, asked).await;
    answer.is_ok_and(|answer| answer.is_ok_and(|answer| answer.stdout.trim_ascii() == b"stopping"))
}
