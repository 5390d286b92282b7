//! Helpers for tests against a real engine: a busybox image, task builders and a proxy socket that
//! simulates outages.
#![allow(dead_code, reason = "each test binary uses only some of the helpers")]

use parking_lot::Mutex;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::{Arc, Weak};
use std::time::Duration;

use shoal_agent::task::Progress;
use shoal_model::{ContainerSpec, NodeId, ServiceId, Slot, Task, TaskId, TaskSpec, TaskStatus};
use shoal_runtime_docker::DockerController;
use tokio::net::{UnixListener, UnixStream};
use tokio::task::AbortHandle;

/// Returns the engine's socket path, which `SHOAL_TEST_ENGINE` can override.
pub(crate) fn socket() -> String {
    std::env::var("SHOAL_TEST_ENGINE").unwrap_or_else(|_| "/var/run/docker.sock".into())
}

/// Builds a `docker` CLI command for that engine.
pub(crate) fn docker(args: &[&str]) -> Command {
    let mut command = Command::new("docker");
    command.arg("-H").arg(format!("unix://{}", socket())).args(args);
    command
}

/// An image that contains only busybox. It is removed on drop.
pub(crate) struct Image(pub(crate) String);

impl Drop for Image {
    fn drop(&mut self) {
        let _ = docker(&["rmi", "-f", &self.0]).stdout(Stdio::null()).status();
    }
}

/// Returns the shared test image. Panics if the engine or BusyBox is unavailable.
pub(crate) fn image() -> Arc<Image> {
    static SHARED: Mutex<Weak<Image>> = Mutex::new(Weak::new());
    let socket = socket();
    assert!(Path::new(&socket).exists(), "failed to find {socket}: start Docker, or set SHOAL_TEST_ENGINE");
    assert!(Path::new("/bin/busybox").exists(), "failed to find /bin/busybox: install busybox-static");

    let mut shared = SHARED.lock();
    if let Some(image) = shared.upgrade() {
        return image;
    }
    let name = format!("shoaltest-runtime-{}:1", std::process::id());
    let script = format!("tar -C / -c bin/busybox | docker -H unix://{socket} import - {name}");
    let status = Command::new("sh").args(["-c", &script]).stdout(Stdio::null()).status().unwrap();
    assert!(status.success(), "docker import failed");
    let image = Arc::new(Image(name));
    *shared = Arc::downgrade(&image);
    image
}

fn unique() -> u128 {
    use std::sync::atomic::{AtomicU64, Ordering};
    static COUNT: AtomicU64 = AtomicU64::new(1);
    let count = COUNT.fetch_add(1, Ordering::Relaxed);
    let boot = std::fs::read_to_string("/proc/sys/kernel/random/uuid").unwrap();
    let random = u128::from_str_radix(&boot.trim().replace('-', ""), 16).unwrap();
    (random & !0xffff_ffff) | u128::from(count << 12)
}

/// Creates a controller on `socket` with a unique node ID, to isolate each test.
pub(crate) fn controller(socket: &str) -> DockerController {
    DockerController::connect(socket, NodeId::from_u128(unique()))
}

pub(crate) fn task(container: ContainerSpec) -> Task {
    Task {
        status: TaskStatus::default(),
        ..Task::new(
            TaskId::from_u128(unique()),
            ServiceId::from_u128(3),
            "shoaltest",
            Slot::Replica(1),
            Arc::new(TaskSpec { container, ..TaskSpec::default() }),
        )
    }
}

pub(crate) fn program(image: &Image, args: &[&str]) -> ContainerSpec {
    ContainerSpec {
        image: image.0.clone(),
        command: vec!["/bin/busybox".into()],
        args: args.iter().map(ToString::to_string).collect(),
        // As PID 1, busybox would ignore SIGTERM.
        init: Some(true),
        stop_grace_period: Some(Duration::from_secs(1)),
        ..ContainerSpec::default()
    }
}

pub(crate) fn silent() -> Progress {
    Arc::new(|_| {})
}

/// A proxy for the engine's socket that can be disconnected, made to hang and restored.
pub(crate) struct EngineProxy {
    pub(crate) path: PathBuf,
    dir: tempfile::TempDir,
    work: Option<AbortHandle>,
}

impl EngineProxy {
    pub(crate) fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        Self { path: dir.path().join("engine.sock"), dir, work: None }
    }

    pub(crate) fn socket(&self) -> &str {
        self.path.to_str().unwrap()
    }

    /// Removes the socket and breaks open connections.
    pub(crate) fn cut(&mut self) {
        if let Some(work) = self.work.take() {
            work.abort();
        }
        let _ = std::fs::remove_file(&self.path);
    }

    pub(crate) fn reconnect(&mut self) {
        self.cut();
        let listener = UnixListener::bind(&self.path).unwrap();
        let work = tokio::spawn(async move {
            let mut pipes = tokio::task::JoinSet::new();
            loop {
                let (mut near, _) = listener.accept().await.unwrap();
                pipes.spawn(async move {
                    let mut far = UnixStream::connect(socket()).await.unwrap();
                    let _ = tokio::io::copy_bidirectional(&mut near, &mut far).await;
                });
            }
        });
        self.work = Some(work.abort_handle());
    }

    /// Accepts connections and never responds.
    pub(crate) fn hang(&mut self) {
        self.cut();
        let listener = UnixListener::bind(&self.path).unwrap();
        let work = tokio::spawn(async move {
            let mut held = Vec::new();
            loop {
                held.push(listener.accept().await.unwrap());
            }
        });
        self.work = Some(work.abort_handle());
    }
}

impl Drop for EngineProxy {
    fn drop(&mut self) {
        self.cut();
    }
}
