//! A lab: several hosts on one Linux machine, each with its own real Docker engine.
//!
//! Requires root, iproute2, nftables, docker.io and busybox-static ([`crate::requirements`]). A
//! host is a set of namespaces held by a keeper process. When the keeper exits, so does everything
//! on that host. A lab's network is isolated from the machine's and from other labs'. Only one
//! process per machine runs labs at a time.

mod cgroups;
mod engine;
mod host;
mod image;
mod leftovers;
mod lock;
mod namespace;
mod network;
mod node;
mod process;
mod processes;
mod proxy;
mod reset;
mod systemd;
mod wan;

use std::collections::hash_map::DefaultHasher;
use std::hash::{Hash, Hasher};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, anyhow};

pub use self::cgroups::Cgroups;
pub use self::engine::{Engine, ImageStore};
pub use self::host::Host;
pub use self::image::NAMES as IMAGES;
pub use self::namespace::Namespace;
pub use self::network::{address, address_v6};
pub use self::node::{NODE_PORT, binary};
pub(crate) use self::node::{built_binary, profile_dir};
pub use self::process::Process;
pub use self::processes::{ContainerProcess, container_processes};
pub use self::systemd::Systemd;
pub use self::wan::Wan;
use crate::{requirements, sh};

/// Default timeout for a `docker` command.
pub const DOCKER_TIMEOUT: Duration = Duration::from_secs(60);

/// Exclusive permission to run labs on this machine. All labs of a process share it.
#[derive(Debug, Clone)]
pub struct Machine {
    base: PathBuf,
    lock: Arc<lock::Lock>,
}

impl Machine {
    /// Waits for the machine-wide lock and cleans up after earlier labs.
    ///
    /// # Errors
    /// Returns an error if a requirement is missing or the wait for the lock times out.
    pub fn take() -> Result<Self> {
        if let Some(missing) = requirements::missing() {
            return Err(anyhow!("starting the test hosts needs {missing}"));
        }
        let lock = Arc::new(lock::Lock::take()?);
        let base = std::env::var_os("SHOAL_LAB_DIR").map_or_else(|| PathBuf::from("/var/tmp"), PathBuf::from);
        leftovers::clean(&base);
        Ok(Self { base, lock })
    }

    /// Starts lab `number` with `hosts` hosts, each with a running engine and the test images.
    pub fn lab(&self, number: usize, hosts: usize, cgroups: Cgroups) -> Result<Lab> {
        let group = format!("{}{}-{number}", leftovers::PREFIX, checkout_id());
        let mut lab = Lab::connect(self.base.join(&group), group, cgroups, Arc::clone(&self.lock), hosts)?;
        lab.start_engines()?;
        Ok(lab)
    }
}

/// A running lab. Dropping it tears it down.
#[derive(Debug)]
pub struct Lab {
    dir: PathBuf,
    group: String,
    cgroups: Cgroups,
    // Declared before `switch` so that the hosts are dropped first.
    hosts: Vec<Host>,
    switch: network::Switch,
    /// See [`Self::without_engines`].
    bare: Option<Box<Self>>,
    reusable: bool,
    lock: Arc<lock::Lock>,
}

impl Lab {
    /// Locks the machine and starts a single lab with `count` hosts, for measurements. The hosts
    /// have the resource controllers, which affect the CPU share of containers and the cost of
    /// metrics.
    ///
    /// # Errors
    /// Returns an error if a requirement is missing or an engine fails to start.
    pub fn up(count: usize) -> Result<Self> {
        Machine::take()?.lab(1, count, Cgroups::WithControllers)
    }

    /// Starts a separate lab of up to 253 hosts that have no engines. It runs until the next call
    /// or reset, so that its logs can be saved after a failure.
    pub fn without_engines(&mut self, count: usize) -> Result<&mut Self> {
        self.bare = None;
        let group = format!("{}-bare", self.group);
        let bare = Self::connect(
            self.dir.with_file_name(&group),
            group,
            self.cgroups,
            Arc::clone(&self.lock),
            count,
        )?;
        Ok(self.bare.insert(Box::new(bare)))
    }

    fn connect(
        dir: PathBuf,
        group: String,
        cgroups: Cgroups,
        lock: Arc<lock::Lock>,
        hosts: usize,
    ) -> Result<Self> {
        std::fs::create_dir_all(&dir).with_context(|| format!("failed to create {}", dir.display()))?;
        std::fs::write(dir.join("resolv.conf"), "nameserver 127.0.0.1\noptions timeout:1 attempts:1\n")?;
        let switch = network::Switch::start(&dir)?;
        let mut lab =
            Self { dir, group, cgroups, hosts: Vec::new(), switch, bare: None, reusable: true, lock };
        for number in 1..=hosts {
            let host = Host::start(&lab.dir, &lab.group, cgroups, number, Engine::from_env()?)?;
            lab.switch.connect(number, host.inside())?;
            lab.hosts.push(host);
        }
        Ok(lab)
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
        let docker =
            |args: &[&str]| sh::run_checked(docker(&host.engine_socket()).args(args), DOCKER_TIMEOUT);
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

    /// Boots a powered-off host without starting its engine or its node.
    pub fn boot(&mut self, number: usize) -> Result<()> {
        self.hosts[number - 1].boot(&self.dir)?;
        self.switch.connect(number, self.host(number).inside())
    }

    /// Marks the lab to be discarded after the current scenario. Use this after changes that
    /// [`Self::reset`] does not undo.
    pub fn discard_after_use(&mut self) {
        self.reusable = false;
    }

    pub(crate) fn cgroups(&self) -> Cgroups {
        self.cgroups
    }

    pub(crate) fn is_reusable(&self) -> bool {
        self.reusable
    }

    /// Returns the name of the cgroup that contains all of the lab's containers.
    pub fn cgroup(&self) -> &str {
        &self.group
    }

    /// Returns the lab's directory. Its subdirectories `h1`, `h2`, … contain the hosts' logs.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    pub fn size(&self) -> usize {
        self.hosts.len()
    }

    pub fn hosts(&self) -> &[Host] {
        &self.hosts
    }

    /// Returns a host by its number, starting at 1.
    ///
    /// # Panics
    /// Panics if there is no such host.
    pub fn host(&self, number: usize) -> &Host {
        &self.hosts[number - 1]
    }

    /// Returns a host mutably by its number, starting at 1.
    ///
    /// # Panics
    /// Panics if there is no such host.
    pub fn host_mut(&mut self, number: usize) -> &mut Host {
        &mut self.hosts[number - 1]
    }

    /// Runs `docker` against a host's engine.
    ///
    /// # Errors
    /// Returns an error if the command cannot be started or times out.
    pub fn docker(&self, number: usize, args: &[&str]) -> Result<sh::Output> {
        sh::run(docker(&self.host(number).engine_socket()).args(args), DOCKER_TIMEOUT)
    }

    /// Disconnects a host from the network.
    pub fn cut(&self, number: usize) -> Result<()> {
        self.switch.cable(number, false)
    }

    /// Reconnects a host after `cut`.
    pub fn heal(&self, number: usize) -> Result<()> {
        self.switch.cable(number, true)
    }

    /// Partitions the network into the given groups of hosts.
    pub fn split(&self, groups: &[&[usize]]) -> Result<()> {
        self.switch.split(groups)
    }

    /// Moves the hosts in `far` behind a link with this round-trip time. The lab is discarded after
    /// the scenario. [`Self::split`] and [`Self::block`] do not apply across the link.
    pub fn wan(&mut self, far: &[usize], round_trip: Duration) -> Result<Wan> {
        self.discard_after_use();
        self.switch.wan(far, round_trip)
    }

    /// Blocks all traffic between two hosts.
    pub fn block(&self, one: usize, other: usize) -> Result<()> {
        self.switch.block(one, other)
    }

    /// Randomly drops `percent` percent of all packets.
    pub fn lossy(&self, percent: u8) -> Result<()> {
        self.switch.lossy(percent)
    }

    /// Removes partitions and packet loss. Does not reconnect hosts disconnected by `cut`.
    pub fn heal_all(&self) -> Result<()> {
        self.switch.heal_all()
    }

    /// Kills a host's engine with SIGKILL.
    pub fn kill_engine(&mut self, number: usize) -> Result<()> {
        self.host_mut(number).kill_engine()
    }

    /// Restarts a host's engine and waits until it responds.
    pub fn start_engine(&mut self, number: usize) -> Result<()> {
        self.host_mut(number).start_engine()
    }

    /// Restores the initial state: a healthy network, running engines that are empty and in no
    /// swarm, and no nodes or proxies. Much faster than creating a new lab.
    ///
    /// # Errors
    /// Returns an error if a step fails. The lab must then be discarded.
    pub fn reset(&mut self) -> Result<()> {
        self.bare = None;
        self.heal_all()?;
        for number in 1..=self.size() {
            self.heal(number)?;
        }
        thread::scope(|scope| {
            let resets: Vec<_> = self.hosts.iter_mut().map(|host| scope.spawn(|| host.reset())).collect();
            resets.into_iter().try_for_each(|reset| {
                reset.join().map_err(|_| anyhow!("a thread that resets a host panicked"))?
            })
        })
    }

    /// Returns a message with the exit status of each node that exited unexpectedly.
    pub fn exited_nodes(&mut self) -> Vec<String> {
        let ended = |host: &mut Host| {
            let status = host.node.as_mut()?.try_wait().ok()??;
            Some(format!("the node of h{} exited unexpectedly ({status})", host.number()))
        };
        self.hosts.iter_mut().filter_map(ended).collect()
    }

    /// Copies all host logs to `dir`, to help debug a failed scenario.
    pub fn save_logs(&self, dir: &Path) -> Result<()> {
        std::fs::create_dir_all(dir)?;
        for host in &self.hosts {
            for log in ["node.log", "dockerd.log", "host.log"] {
                let from = host.dir().join(log);
                if from.exists() {
                    std::fs::copy(&from, dir.join(format!("h{}-{log}", host.number())))?;
                }
            }
        }
        self.bare.iter().try_for_each(|bare| bare.save_logs(&dir.join("bare")))
    }
}

impl Drop for Lab {
    fn drop(&mut self) {
        self.hosts.clear();
        leftovers::remove(&self.dir, &self.group);
    }
}

/// Returns a `docker` command that connects to `socket`.
pub fn docker(socket: &Path) -> Command {
    let mut command = Command::new("docker");
    command.arg("--host").arg(format!("unix://{}", socket.display()));
    command
}

/// Returns a stable ID for this checkout, used in lab names.
fn checkout_id() -> String {
    let mut hasher = DefaultHasher::new();
    env!("CARGO_MANIFEST_DIR").hash(&mut hasher);
    format!("{:04x}", hasher.finish() & 0xffff)
}
