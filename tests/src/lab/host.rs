//! A lab host with its own network, UTS, mount and PID namespaces and its own Docker engine.

use std::path::{Path, PathBuf};
use std::process::Child;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use rustix::process::{Pid, Signal, kill_process};

use super::namespace::Namespace;
use super::proxy::PROXY_DIR;
use super::{Cgroups, Engine, container_processes, network};
use crate::http::Api;
use crate::{sh, wait};

const ENGINE_START_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout for simple engine requests.
const CALL_TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Debug)]
pub struct Host {
    number: usize,
    dir: PathBuf,
    group: String,
    cgroups: Cgroups,
    address: String,
    inside: Namespace,
    engine: Option<Child>,
    pub(super) engine_setup: Engine,
    pub(super) node: Option<Child>,
    /// Path of a `node` binary to run instead of the current build.
    pub(super) node_program: Option<PathBuf>,
}

impl Host {
    /// Creates the host's namespaces, without a network link or an engine.
    pub(super) fn start(
        lab: &Path,
        group: &str,
        cgroups: Cgroups,
        number: usize,
        engine_setup: Engine,
    ) -> Result<Self> {
        let dir = lab.join(format!("h{number}"));
        std::fs::create_dir_all(&dir)?;
        // Each host gets its own runtime state of the engine and the proxy, which a reboot discards.
        // The lab's resolv.conf makes DNS lookups fail immediately instead of timing out.
        let script = format!(
            "for dir in /run/docker /run/containerd {PROXY_DIR}; do mkdir -p $dir; mount -t tmpfs none $dir; done
             mount --bind {} /etc/resolv.conf",
            lab.join("resolv.conf").display()
        );
        let cgroup_root = cgroups.namespace_root(group);
        let inside =
            Namespace::start(&format!("h{number}"), cgroup_root.as_deref(), &script, &dir.join("host.log"))?;
        Ok(Self {
            number,
            dir,
            group: group.to_owned(),
            cgroups,
            address: network::address(number),
            inside,
            engine: None,
            engine_setup,
            node: None,
            node_program: None,
        })
    }

    /// Returns the host number, starting at 1.
    pub fn number(&self) -> usize {
        self.number
    }

    /// Returns the path at which the host sees the lab's cgroup, without a trailing slash.
    pub(super) fn group(&self) -> String {
        match self.cgroups.namespace_root(&self.group) {
            Some(_) => String::new(),
            None => format!("/{}", self.group),
        }
    }

    /// Returns the host's directory, which has the same path inside and outside the host.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Returns the host's IP address on the lab network.
    pub fn address(&self) -> &str {
        &self.address
    }

    /// Formats the host's address with `port`, adding brackets for IPv6.
    pub fn address_with(&self, port: u16) -> String {
        if self.address.contains(':') {
            format!("[{}]:{port}", self.address)
        } else {
            format!("{}:{port}", self.address)
        }
    }

    /// Changes the host's IPv4 address, or switches to its existing IPv6 address. Running programs
    /// are not notified.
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

    /// Returns the data directory of a local volume.
    pub fn volume_dir(&self, name: &str) -> PathBuf {
        self.dir.join("engine/volumes").join(name).join("_data")
    }

    /// Returns a client for the host's Docker engine, bypassing the cluster.
    pub fn engine(&self) -> Api {
        Api::new(&self.engine_socket(), CALL_TIMEOUT)
    }

    /// Writes the engine's configuration, and returns its command line.
    pub(super) fn engine_program(&self) -> Result<Vec<String>> {
        let at = |name: &str| self.dir.join(name).display().to_string();
        // A killed engine leaves its PID file behind, which would prevent a restart.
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
            &format!("{}/h{}", self.group(), self.number),
            "--bip",
            &format!("172.20.{}.1/24", self.number),
        ]
        .map(str::to_owned);
        Ok(program.into())
    }

    /// Starts the engine without waiting for it.
    pub(super) fn spawn_engine(&mut self) -> Result<()> {
        ensure!(self.engine.is_none(), "the engine of h{} is already running", self.number);
        let program = self.engine_program()?;
        let child =
            self.inside.spawn(&program, &self.dir.join("dockerd.log"), &self.dir.join("engine.pid"))?;
        self.engine = Some(child);
        Ok(())
    }

    /// Starts the engine and waits until it responds.
    pub(super) fn start_engine(&mut self) -> Result<()> {
        self.spawn_engine()?;
        self.await_engine()
    }

    /// Waits until the engine responds.
    pub(super) fn await_engine(&mut self) -> Result<()> {
        let api = self.engine();
        let log = self.dir.join("dockerd.log");
        let (number, child) = (self.number, &mut self.engine);
        wait::until(
            &format!("the engine of h{number}"),
            ENGINE_START_TIMEOUT,
            Duration::from_millis(30),
            || {
                if let Some(Ok(Some(status))) = child.as_mut().map(Child::try_wait) {
                    return Ok(Err(status));
                }
                api.get("/version").map(|_| Ok(()))
            },
        )
        .with_context(|| format!("the engine failed to start; see {}", log.display()))
        .and_then(|(response, _)| {
            response.or_else(|status| bail!("dockerd exited ({status}); see {}", log.display()))
        })
    }

    /// Kills the engine with SIGKILL.
    pub(super) fn kill_engine(&mut self) -> Result<()> {
        self.inside.signal("KILL", &self.dir.join("engine.pid"))?;
        if let Some(mut child) = self.engine.take() {
            ensure!(
                sh::wait(&mut child, wait::TIMEOUT_MIN).is_some(),
                "dockerd is still running after SIGKILL"
            );
        }
        Ok(())
    }

    /// Suspends or resumes the engine. While it is suspended, its sockets stay open.
    pub fn hang_engine(&self, hang: bool) -> Result<()> {
        self.inside.suspend(hang, &self.dir.join("engine.pid"), self.engine.as_ref())
    }

    /// Stops the engine cleanly.
    pub fn stop_engine(&mut self) -> Result<()> {
        self.inside.signal("TERM", &self.dir.join("engine.pid"))?;
        let mut child = self.engine.take().context("the engine is not running")?;
        sh::wait(&mut child, ENGINE_START_TIMEOUT).map(drop).context("dockerd did not exit after SIGTERM")
    }

    /// Stops the engine cleanly and starts another version on the same data.
    pub fn upgrade_engine(&mut self, engine: Engine) -> Result<()> {
        self.stop_engine()?;
        self.engine_setup = engine;
        self.start_engine()
    }

    /// Suspends the node, its proxies, the engine and all containers, like a paused virtual machine.
    pub fn pause(&self, duration: Duration) -> Result<()> {
        let signal = |pid, signal| {
            let _ = Pid::from_raw(pid).map(|pid| kill_process(pid, signal));
        };
        self.freeze_node(true)?;
        let proxies = self.proxy_processes()?;
        self.signal_processes("STOP", &proxies)?;
        self.hang_engine(true)?;
        let processes = container_processes(&self.group).into_iter();
        let pids: Vec<_> = processes.filter(|it| it.host == self.number).map(|it| it.pid).collect();
        for &pid in &pids {
            signal(pid, Signal::STOP);
        }
        std::thread::sleep(duration);
        for pid in pids {
            signal(pid, Signal::CONT);
        }
        self.hang_engine(false)?;
        self.signal_processes("CONT", &proxies)?;
        self.freeze_node(false)
    }

    pub(super) fn power_off(&mut self) {
        self.inside.kill();
    }

    /// Replaces a powered-off host's namespaces and runtime state. Its data directories remain.
    pub(super) fn boot(&mut self, lab: &Path) -> Result<()> {
        self.inside.await_exit()?;
        for child in self.node.iter_mut().chain(&mut self.engine) {
            sh::wait(child, CALL_TIMEOUT);
        }
        if self.dir.join("exec").exists() {
            std::fs::remove_dir_all(self.dir.join("exec"))?;
        }
        *self = Self::start(lab, &self.group, self.cgroups, self.number, self.engine_setup.clone())?;
        Ok(())
    }

    /// Returns whether the lab has started the engine and not killed it. Does not check the
    /// process.
    pub fn has_engine(&self) -> bool {
        self.engine.is_some()
    }
}
