//! Fake workers: real Shoal nodes with a fake engine, whose containers exist only in memory.

use parking_lot::{Mutex, MutexGuard};
use std::collections::BTreeMap;
use std::io::{BufRead as _, Write as _};
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context as _, Result, bail, ensure};
use shoal_actors::api::{JoinOptions, NodeApi as _};
use shoal_actors::clock::system_clock;
use shoal_actors::node::{Node, NodeConfig, Storage};
use shoal_actors::task_runner::Limits;
use shoal_agent::task::{Controller, ControllerError, ExitStatus, LocalContainer, Progress, RunState};
use shoal_model::time_scale::TimeScale;
use shoal_model::{
    Availability, BoxFuture, ContainerStatus, NodeDescription, Platform, Resources, Task, TaskId,
};
use shoal_net::EndpointConfig;
use shoal_net::runtime::task_scope::Scope;
use tokio::sync::{oneshot, watch};

use super::watch::now;

/// Subcommand that runs the fake workers. It is also the engine label that placement constraints
/// use to select them.
pub(crate) const SUBCOMMAND: &str = "pretend";
/// Listen port of the first fake worker. The others use consecutive ports.
const FIRST_PORT: u16 = 7000;
/// The first fake worker is named `h100`, so that its hostname cannot collide with a lab host's.
const FIRST_HOST: u16 = 100;

/// Joins the workers to a cluster, then stops the container of each task ID read from stdin. `args`
/// is `DATA_DIR LISTEN_IP WORKER_COUNT MANAGER_ADDR JOIN_TOKEN`.
pub(crate) fn run(args: &[String]) -> Result<()> {
    let [dir, address, count, manager, token] = args else {
        bail!("expected the arguments DATA_DIR LISTEN_IP WORKER_COUNT MANAGER_ADDR JOIN_TOKEN")
    };
    let (address, count) = (address.parse()?, count.parse()?);
    actix_rt::System::new().block_on(async {
        let (mut engines, mut nodes) = (Vec::new(), Vec::new());
        for number in 0..count {
            // Each node needs its own engine, because it removes the containers of unknown tasks.
            let engine = Engine::default();
            let node = node(&engine, &Path::new(dir).join(number.to_string()), address, number).await?;
            let join = JoinOptions {
                remotes: vec![manager.clone()],
                token: token.clone(),
                listen: None,
                advertise: None,
                availability: Availability::Active,
            };
            node.join(join)
                .await
                .with_context(|| format!("fake worker {number} failed to join the cluster"))?;
            engines.push(engine);
            nodes.push(node);
        }
        println!("ready");
        let (sender, receiver) = oneshot::channel();
        std::thread::spawn(move || sender.send(stop_tasks_from_stdin(&engines)));
        receiver.await.context("the thread that reads task IDs from stdin panicked")?
    })
}

async fn node(engine: &Engine, dir: &Path, address: IpAddr, number: u16) -> Result<Node> {
    std::fs::create_dir_all(dir)?;
    let listen = SocketAddr::new(address, FIRST_PORT + number);
    let (clock, engine) = (system_clock(), engine.clone());
    let config = NodeConfig {
        data_dir: dir.to_owned(),
        listen,
        advertise: Some(listen.to_string()),
        hostname: format!("h{}", FIRST_HOST + number),
        labels: BTreeMap::from([(SUBCOMMAND.to_owned(), "yes".to_owned())]),
        controller: Arc::new(move |_| Arc::new(engine.clone())),
        clock: clock.clone(),
        seed: number.into(),
        force_new_cluster: false,
        socket: EndpointConfig {
            reset_key: None,
            wire: shoal_net::bind_udp(listen)?,
            scope: Scope::new(),
            clock,
        },
        storage: Storage::default(),
        limits: Limits { prepares: 64, starts: 64, ..Limits::default() },
        backups: Default::default(),
        membership: None,
        mesh: None,
        engine: None,
        api_sockets: None,
        probe: None,
        inspect_host: None,
        acme: None,
        look_up_image: None,
        open_repository: None,
        logs: None,
        measures: None,
        time_scale: TimeScale::DEFAULT,
    };
    Ok(Node::start(config).await?)
}

/// Stops the container of each task ID read from stdin and prints when it was stopped, in
/// nanoseconds of the monotonic clock.
fn stop_tasks_from_stdin(engines: &[Engine]) -> Result<()> {
    for line in std::io::stdin().lock().lines() {
        let task: TaskId = line?.parse().map_err(|error| anyhow::anyhow!("invalid task ID: {error}"))?;
        let at = now();
        let exit = ExitStatus { code: 1, ..ExitStatus::default() };
        let ended = engines.iter().any(|engine| engine.set(task, RunState::Exited(exit.clone())).is_ok());
        ensure!(ended, "no fake worker has a container for task {task}");
        println!("{}", at.as_nanos());
        std::io::stdout().flush()?;
    }
    Ok(())
}

/// A fake engine that tracks container states in memory.
#[derive(Clone, Default)]
struct Engine(Arc<Mutex<BTreeMap<TaskId, watch::Sender<RunState>>>>);

impl Engine {
    fn containers(&self) -> MutexGuard<'_, BTreeMap<TaskId, watch::Sender<RunState>>> {
        self.0.lock()
    }

    /// Sets a container's state, unless it has already exited.
    fn set(&self, task: TaskId, to: RunState) -> Result<ContainerStatus, ControllerError> {
        let containers = self.containers();
        let container = containers.get(&task).ok_or(ControllerError::NotFound(task))?;
        if !matches!(*container.borrow(), RunState::Exited(_)) {
            container.send_replace(to);
        }
        Ok(ContainerStatus { container_id: task.to_string(), ..ContainerStatus::default() })
    }

    fn watch(&self, task: TaskId) -> Result<watch::Receiver<RunState>, ControllerError> {
        self.containers().get(&task).map(watch::Sender::subscribe).ok_or(ControllerError::NotFound(task))
    }

    fn local(&self, task: TaskId) -> Result<LocalContainer, ControllerError> {
        let state = self.watch(task)?.borrow().clone();
        let exit_code = if let RunState::Exited(exit) = &state { Some(exit.code) } else { None };
        let status =
            ContainerStatus { container_id: task.to_string(), exit_code, ..ContainerStatus::default() };
        Ok(LocalContainer { task_id: task, state, status })
    }
}

impl Controller for Engine {
    fn describe(&self) -> BoxFuture<'_, Result<NodeDescription, ControllerError>> {
        Box::pin(std::future::ready(Ok(NodeDescription {
            platform: Platform { os: "linux".into(), architecture: "x86_64".into() },
            resources: Resources { nano_cpus: 8_000_000_000, memory_bytes: 16 << 30, ..Resources::default() },
            ..NodeDescription::default()
        })))
    }

    fn prepare<'a>(
        &'a self,
        task: &'a Task,
        _: Progress,
    ) -> BoxFuture<'a, Result<ContainerStatus, ControllerError>> {
        self.containers().entry(task.id).or_insert_with(|| watch::channel(RunState::Created).0);
        Box::pin(std::future::ready(self.local(task.id).map(|found| found.status)))
    }

    fn start<'a>(&'a self, task: &'a Task) -> BoxFuture<'a, Result<ContainerStatus, ControllerError>> {
        Box::pin(std::future::ready(self.set(task.id, RunState::Running { healthy: None })))
    }

    fn wait_healthy<'a>(&'a self, task: &'a Task) -> BoxFuture<'a, Result<RunState, ControllerError>> {
        Box::pin(std::future::ready(self.local(task.id).map(|found| found.state)))
    }

    fn wait<'a>(&'a self, task: &'a Task) -> BoxFuture<'a, Result<ExitStatus, ControllerError>> {
        Box::pin(async move {
            let mut state = self.watch(task.id)?;
            loop {
                if let RunState::Exited(exit) = &*state.borrow_and_update() {
                    return Ok(exit.clone());
                }
                state.changed().await.map_err(|_| ControllerError::NotFound(task.id))?;
            }
        })
    }

    fn stop<'a>(&'a self, task: &'a Task) -> BoxFuture<'a, Result<ExitStatus, ControllerError>> {
        let exit = ExitStatus { code: 143, ..ExitStatus::default() };
        let ended = self.set(task.id, RunState::Exited(exit.clone()));
        Box::pin(std::future::ready(ended.map(|_| exit)))
    }

    fn remove(&self, task: TaskId) -> BoxFuture<'_, Result<(), ControllerError>> {
        self.containers().remove(&task);
        Box::pin(std::future::ready(Ok(())))
    }

    fn inspect(&self, task: TaskId) -> BoxFuture<'_, Result<LocalContainer, ControllerError>> {
        Box::pin(std::future::ready(self.local(task)))
    }

    fn list(&self) -> BoxFuture<'_, Result<Vec<LocalContainer>, ControllerError>> {
        let tasks: Vec<TaskId> = self.containers().keys().copied().collect();
        let all = tasks.into_iter().map(|task| self.local(task)).collect();
        Box::pin(std::future::ready(all))
    }
}
