//! Several hosts on one Linux machine, each with its own real Docker engine.
//!
//! Needs root, iproute2, nftables, docker.io and busybox-static ([`crate::requirements`]). A host is a set of namespaces under a
//! keeper process; when the keeper ends, so does everything on that host. Nothing of a lab is visible in the machine's own
//! network, nor in another lab's. One process at a time has labs on a machine.

mod engine;
mod host;
mod image;
mod leftovers;
mod lock;
mod namespace;
mod network;
mod node;
mod processes;
mod reset;
mod systemd;

use std::collections::hash_map::DefaultHasher;
use std::hash::{Hash, Hasher};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, anyhow};

pub use self::engine::{Engine, ImageStore};
pub use self::host::Host;
pub use self::image::NAMES as IMAGES;
pub use self::namespace::Namespace;
pub use self::network::{address, address_v6};
pub use self::node::{NODE_PORT, binary};
pub use self::processes::{ContainerProcess, container_processes};
pub use self::systemd::Systemd;
use crate::{requirements, sh};

/// How long one `docker` command may take, unless a caller names another limit.
pub const DOCKER_MAX: Duration = Duration::from_secs(60);

/// The right to have labs on this machine: one process has it at a time, and its labs share it.
#[derive(Debug, Clone)]
pub struct Machine {
    base: PathBuf,
    lock: Arc<lock::Lock>,
}

impl Machine {
    /// Wait for it, and remove what earlier labs left.
    ///
    /// # Errors
    /// The machine lacks something, or another process keeps it.
    pub fn take() -> Result<Self> {
        if let Some(missing) = requirements::missing() {
            return Err(anyhow!("needs {missing}"));
        }
        let lock = Arc::new(lock::Lock::take()?);
        let base = std::env::var_os("SHOAL_LAB_DIR").map_or_else(|| PathBuf::from("/var/tmp"), PathBuf::from);
        leftovers::clean(&base);
        Ok(Self { base, lock })
    }

    /// Start lab `number`, of `hosts` hosts with an engine and the test images each.
    pub fn lab(&self, number: usize, hosts: usize) -> Result<Lab> {
        let group = format!("{}{}-{number}", leftovers::PREFIX, checkout_id());
        let dir = self.base.join(&group);
        std::fs::create_dir_all(&dir).with_context(|| format!("making {}", dir.display()))?;
        std::fs::write(dir.join("resolv.conf"), "nameserver 127.0.0.1\noptions timeout:1 attempts:1\n")?;
        let switch = network::Switch::start(&dir)?;
        let mut lab =
            Lab { dir, group, hosts: Vec::new(), switch, reusable: true, _lock: Arc::clone(&self.lock) };
        for number in 1..=hosts {
            let host = Host::start(&lab.dir, &lab.group, number, Engine::from_env()?)?;
            lab.switch.connect(number, host.inside())?;
            lab.hosts.push(host);
        }
        lab.start_engines()?;
        Ok(lab)
    }
}

/// A lab that is up. Dropped, it is gone.
#[derive(Debug)]
pub struct Lab {
    dir: PathBuf,
    group: String,
    // Before the switch: dropped in this order.
    hosts: Vec<Host>,
    switch: network::Switch,
    reusable: bool,
    _lock: Arc<lock::Lock>,
}

impl Lab {
    /// The only lab on this machine, with `count` hosts.
    ///
    /// # Errors
    /// The machine lacks something, or an engine does not start.
    pub fn up(count: usize) -> Result<Self> {
        Machine::take()?.lab(1, count)
    }

    fn start_engines(&mut self) -> Result<()> {
        for host in &mut self.hosts {
            host.spawn_engine()?;
        }
        image::write(&self.dir)?;
        for host in &mut self.hosts {
            host.await_engine()?;
        }
        self.hosts.iter().try_for_each(|host| self.import_images(host))
    }

    fn import_images(&self, host: &Host) -> Result<()> {
        host.engine_setup.verify(&host.engine().get("/info")?)?;
        let docker = |args: &[&str]| sh::must(docker(&host.engine_socket()).args(args), DOCKER_MAX);
        docker(&["import", &self.dir.join(image::ARCHIVE).display().to_string(), image::NAMES[0]])?;
        image::NAMES[1..].iter().try_for_each(|name| docker(&["tag", image::NAMES[0], name]).map(drop))
    }

    /// Reboots a host with a fresh installation of another engine.
    pub fn reinstall_engine(&mut self, number: usize, engine: Engine) -> Result<()> {
        self.discard_after_use();
        self.power_off(&[number]);
        self.boot(number)?;
        let host = self.host_mut(number);
        std::fs::remove_dir_all(host.dir().join("engine"))?;
        host.engine_setup = engine;
        host.start_engine()?;
        self.import_images(self.host(number))
    }

    /// Kills all processes of these hosts at once and discards their mounts and network state.
    /// Unlike in a real power loss, writes that were not synced survive.
    pub fn power_off(&mut self, numbers: &[usize]) {
        numbers.iter().for_each(|&number| self.host_mut(number).power_off());
    }

    /// Boots powered-off hosts and waits for their engines. Does not start their nodes.
    pub fn power_on(&mut self, numbers: &[usize]) -> Result<()> {
        for &number in numbers {
            self.boot(number)?;
            self.host_mut(number).spawn_engine()?;
        }
        numbers.iter().try_for_each(|&number| self.host_mut(number).await_engine())
    }

    fn boot(&mut self, number: usize) -> Result<()> {
        self.hosts[number - 1].boot(&self.dir)?;
        self.switch.connect(number, self.host(number).inside())
    }

    /// Gives the next scenario a new lab, after changes that [`Self::reset`] does not undo.
    pub fn discard_after_use(&mut self) {
        self.reusable = false;
    }

    pub(crate) fn is_reusable(&self) -> bool {
        self.reusable
    }

    /// The cgroup that contains all of the lab's containers.
    pub fn cgroup(&self) -> &str {
        &self.group
    }

    /// Folder of the lab: `h1`, `h2` … with the logs inside.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    pub fn size(&self) -> usize {
        self.hosts.len()
    }

    pub fn hosts(&self) -> &[Host] {
        &self.hosts
    }

    /// A host by its number, from 1.
    ///
    /// # Panics
    /// There is no such host: the test is wrong.
    pub fn host(&self, number: usize) -> &Host {
        &self.hosts[number - 1]
    }

    /// A host by its number, to change.
    ///
    /// # Panics
    /// There is no such host: the test is wrong.
    pub fn host_mut(&mut self, number: usize) -> &mut Host {
        &mut self.hosts[number - 1]
    }

    /// The `docker` command against a host's engine.
    ///
    /// # Errors
    /// It cannot be run, or takes too long.
    pub fn docker(&self, number: usize, args: &[&str]) -> Result<sh::Output> {
        sh::run(docker(&self.host(number).engine_socket()).args(args), DOCKER_MAX)
    }

    /// Pull a host's cable.
    pub fn cut(&self, number: usize) -> Result<()> {
        self.switch.cable(number, false)
    }

    /// Plug it in again.
    pub fn heal(&self, number: usize) -> Result<()> {
        self.switch.cable(number, true)
    }

    /// Let nothing pass between groups of hosts.
    pub fn split(&self, groups: &[&[usize]]) -> Result<()> {
        self.switch.split(groups)
    }

    /// Let nothing pass between two hosts.
    pub fn block(&self, one: usize, other: usize) -> Result<()> {
        self.switch.block(one, other)
    }

    /// Lose so many of a hundred packets.
    pub fn lossy(&self, percent: u8) -> Result<()> {
        self.switch.lossy(percent)
    }

    /// Undo splits and losses.
    pub fn mend(&self) -> Result<()> {
        self.switch.mend()
    }

    /// kill -9 of a host's engine.
    pub fn kill_engine(&mut self, number: usize) -> Result<()> {
        self.host_mut(number).kill_engine()
    }

    /// Start a host's engine again, and wait for it.
    pub fn start_engine(&mut self, number: usize) -> Result<()> {
        self.host_mut(number).start_engine()
    }

    /// As new: network whole, engines up and empty and in no swarm, no nodes. Much faster than another lab.
    ///
    /// # Errors
    /// Something resists; take the lab down then.
    pub fn reset(&mut self) -> Result<()> {
        self.mend()?;
        for number in 1..=self.size() {
            self.heal(number)?;
        }
        thread::scope(|scope| {
            let resets: Vec<_> = self.hosts.iter_mut().map(|host| scope.spawn(|| host.reset())).collect();
            resets.into_iter().try_for_each(|reset| reset.join().map_err(|_| anyhow!("a reset panicked"))?)
        })
    }

    /// Nodes that ended though nobody stopped or killed them, and how.
    pub fn ended_nodes(&mut self) -> Vec<String> {
        let ended = |host: &mut Host| {
            let status = host.node.as_mut()?.try_wait().ok()??;
            Some(format!("the node of h{} ended by itself ({status})", host.number()))
        };
        self.hosts.iter_mut().filter_map(ended).collect()
    }

    /// Keep a copy of all logs, as a failed scenario's evidence.
    pub fn keep_logs(&self, folder: &Path) -> Result<()> {
        std::fs::create_dir_all(folder)?;
        for host in &self.hosts {
            for log in ["node.log", "dockerd.log", "host.log"] {
                let from = host.dir().join(log);
                if from.exists() {
                    std::fs::copy(&from, folder.join(format!("h{}-{log}", host.number())))?;
                }
            }
        }
        Ok(())
    }
}

impl Drop for Lab {
    fn drop(&mut self) {
        self.hosts.clear();
        leftovers::remove(&self.dir, &self.group);
    }
}

/// The `docker` command against a socket.
pub fn docker(socket: &Path) -> Command {
    let mut command = Command::new("docker");
    command.arg("--host").arg(format!("unix://{}", socket.display()));
    command
}

/// A name for the labs of this checkout, the same in every run.
fn checkout_id() -> String {
    let mut hasher = DefaultHasher::new();
    env!("CARGO_MANIFEST_DIR").hash(&mut hasher);
    format!("{:04x}", hasher.finish() & 0xffff)
}
