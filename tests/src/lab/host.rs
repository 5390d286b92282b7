//! One host: its own network, name, mounts and processes, and its own Docker engine.

use std::path::{Path, PathBuf};
use std::process::Child;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};

use super::namespace::Namespace;
use super::{Engine, container_processes, network};
use crate::http::Api;
use crate::{sh, wait};

const ENGINE_START_MAX: Duration = Duration::from_secs(60);
/// An engine that does not answer a small question within this is not well.
const CALL_MAX: Duration = Duration::from_secs(20);

#[derive(Debug)]
pub struct Host {
    number: usize,
    dir: PathBuf,
    group: String,
    address: String,
    inside: Namespace,
    engine: Option<Child>,
    pub(super) engine_setup: Engine,
    pub(super) node: Option<Child>,
    /// Another program than the present build's.
    pub(super) node_program: Option<PathBuf>,
}

impl Host {
    /// A host without a network cable and without an engine yet.
    pub(super) fn start(lab: &Path, group: &str, number: usize, engine_setup: Engine) -> Result<Self> {
        let dir = lab.join(format!("h{number}"));
        std::fs::create_dir_all(&dir)?;
        // /run/docker is private, lest the engines meet there; DNS fails at once rather than after a time-out.
        let script = format!(
            "for dir in /run/docker /run/containerd; do mkdir -p $dir; mount -t tmpfs none $dir; done
             mount --bind {} /etc/resolv.conf",
            lab.join("resolv.conf").display()
        );
        let inside = Namespace::start(&format!("h{number}"), &script, &dir.join("host.log"))?;
        Ok(Self {
            number,
            dir,
            group: group.to_owned(),
            address: network::address(number),
            inside,
            engine: None,
            engine_setup,
            node: None,
            node_program: None,
        })
    }

    /// From 1.
    pub fn number(&self) -> usize {
        self.number
    }

    /// The lab's control group, which all of its own are in.
    pub(super) fn group(&self) -> &str {
        &self.group
    }

    /// Its folder, seen from inside and outside.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Its address on the lab's wire.
    pub fn address(&self) -> &str {
        &self.address
    }

    /// Its address with a port, as it is written.
    pub fn address_with(&self, port: u16) -> String {
        if self.address.contains(':') {
            format!("[{}]:{port}", self.address)
        } else {
            format!("{}:{port}", self.address)
        }
    }

    /// Move it to another address, or let it be called by its other one. Programs on it are not notified.
    pub fn readdress(&mut self, to: &str) -> Result<()> {
        if !to.contains(':') {
            self.inside.script(&format!(
                "ip -4 addr flush dev eth0; ip addr add {to}/24 dev eth0; ip route replace default via {}",
                network::address(254)
            ))?;
        }
        self.address = to.to_owned();
        Ok(())
    }

    pub fn inside(&self) -> &Namespace {
        &self.inside
    }

    pub fn engine_socket(&self) -> PathBuf {
        self.dir.join("docker.sock")
    }

    /// The directory with the data of a local volume.
    pub fn volume_dir(&self, name: &str) -> PathBuf {
        self.dir.join("engine/volumes").join(name).join("_data")
    }

    /// Calls to its engine, past whatever cluster it is in.
    pub fn engine(&self) -> Api {
        Api::new(&self.engine_socket(), CALL_MAX)
    }

    /// Start its engine, and do not wait for it.
    pub(super) fn spawn_engine(&mut self) -> Result<()> {
        ensure!(self.engine.is_none(), "the engine of h{} runs already", self.number);
        let at = |name: &str| self.dir.join(name).display().to_string();
        // A killed engine leaves its pid file, and would refuse to start beside it.
        std::fs::remove_file(self.dir.join("docker.pid")).ok();
        std::fs::write(at("daemon.json"), self.engine_setup.config().to_string())?;
        let program = [
            "env",
            &format!("PATH={}", self.engine_setup.path()?),
            "dockerd",
            "--config-file",
            &at("daemon.json"),
            "--data-root",
            &at("engine"),
            "--exec-root",
            &at("exec"),
            "--pidfile",
            &at("docker.pid"),
            "--host",
            &format!("unix://{}", at("docker.sock")),
            "--cgroup-parent",
            &format!("/{}/h{}", self.group, self.number),
            "--bip",
            &format!("172.20.{}.1/24", self.number),
        ]
        .map(str::to_owned);
        let child =
            self.inside.spawn(&program, &self.dir.join("dockerd.log"), &self.dir.join("engine.pid"))?;
        self.engine = Some(child);
        Ok(())
    }

    /// Start its engine, and wait for it.
    pub(super) fn start_engine(&mut self) -> Result<()> {
        self.spawn_engine()?;
        self.await_engine()
    }

    /// Wait until its engine answers.
    pub(super) fn await_engine(&mut self) -> Result<()> {
        let api = self.engine();
        let log = self.dir.join("dockerd.log");
        let (number, child) = (self.number, &mut self.engine);
        wait::until(&format!("the engine of h{number}"), ENGINE_START_MAX, Duration::from_millis(30), || {
            if let Some(Ok(Some(status))) = child.as_mut().map(Child::try_wait) {
                return Ok(Err(status));
            }
            api.get("/version").map(|_| Ok(()))
        })
        .with_context(|| format!("see {}", log.display()))
        .and_then(|(answer, _)| {
            answer.or_else(|status| bail!("dockerd ended ({status}); see {}", log.display()))
        })
    }

    /// kill -9 of its engine.
    pub(super) fn kill_engine(&mut self) -> Result<()> {
        self.inside.signal("KILL", &self.dir.join("engine.pid"))?;
        if let Some(mut child) = self.engine.take() {
            ensure!(sh::wait(&mut child, Duration::from_secs(10)).is_some(), "the engine outlived kill -9");
        }
        Ok(())
    }

    /// Stop its engine in its tracks (it hangs, its sockets stay open), or let it go on.
    pub fn hang_engine(&self, hang: bool) -> Result<()> {
        self.inside.suspend(hang, &self.dir.join("engine.pid"), self.engine.as_ref())
    }

    /// Stops the engine cleanly and starts another version on the same data.
    pub fn upgrade_engine(&mut self, engine: Engine) -> Result<()> {
        self.inside.signal("TERM", &self.dir.join("engine.pid"))?;
        let mut child = self.engine.take().context("the engine is not running")?;
        sh::wait(&mut child, ENGINE_START_MAX).context("the engine did not stop")?;
        self.engine_setup = engine;
        self.start_engine()
    }

    /// Suspends the node, the engine and all containers, like a paused virtual machine.
    pub fn pause(&self, duration: Duration) -> Result<()> {
        // SAFETY: kill has no memory safety requirements.
        let signal = |pid, signal| unsafe { libc::kill(pid, signal) };
        self.freeze_node(true)?;
        self.hang_engine(true)?;
        let processes = container_processes(&self.group).into_iter();
        let pids: Vec<_> = processes.filter(|it| it.host == self.number).map(|it| it.pid).collect();
        for &pid in &pids {
            signal(pid, libc::SIGSTOP);
        }
        std::thread::sleep(duration);
        for pid in pids {
            signal(pid, libc::SIGCONT);
        }
        self.hang_engine(false)?;
        self.freeze_node(false)
    }

    pub(super) fn power_off(&mut self) {
        self.inside.kill();
    }

    /// Replaces a powered-off host's namespaces and runtime state. Its data directories remain.
    pub(super) fn boot(&mut self, lab: &Path) -> Result<()> {
        self.inside.await_exit()?;
        for child in self.node.iter_mut().chain(&mut self.engine) {
            sh::wait(child, CALL_MAX);
        }
        std::fs::remove_dir_all(self.dir.join("exec"))?;
        *self = Self::start(lab, &self.group, self.number, self.engine_setup.clone())?;
        Ok(())
    }

    /// Whether its engine runs, as far as the lab started and killed it.
    pub fn has_engine(&self) -> bool {
        self.engine.is_some()
    }
}
