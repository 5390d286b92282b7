//! Runs systemd on a lab host to supervise the node with the packaged unit.

use std::path::{Path, PathBuf};
use std::process::Child;
use std::time::Duration;

use anyhow::{Context, Result, ensure};

use super::host::Host;
use crate::{requirements, sh, wait};

/// Path of the packaged unit file.
const UNIT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../packaging/shoal-node.service");
const NAME: &str = "shoal-node.service";
/// Targets that the services depend on. They are stubbed out, because the real ones would start
/// the machine's services.
const EMPTY: [&str; 3] = ["sysinit.target", "basic.target", "multi-user.target"];
const START_MAX: Duration = Duration::from_secs(60);
/// Boots the host. Its output goes to `systemd.log`.
const SCRIPT: &str = include_str!("systemd.sh");
/// The files in the host's directory that [`SCRIPT`] describes.
const DISK: &str = "disk.img";
const POWER_CUT: &str = "power-cut";
/// Exists while the host is off and its disk is not mounted.
const OFF: &str = "off";
const SAVED_DISK: &str = "saved.img";
const POLL: Duration = Duration::from_millis(50);

/// A systemd instance that supervises the host's node. Dropping it kills both.
#[derive(Debug)]
pub struct Systemd<'host> {
    host: &'host Host,
    child: Child,
    pid_file: PathBuf,
}

impl<'host> Systemd<'host> {
    /// Starts systemd, which runs the node binary under the packaged unit. The host must not have a
    /// running node.
    ///
    /// # Errors
    /// Returns an error if systemd is not installed or fails to start.
    pub fn start(host: &'host Host) -> Result<Self> {
        let units = stub_units(host)?;
        let more = units.join(format!("{NAME}.d"));
        std::fs::create_dir_all(&more)?;
        std::fs::copy(UNIT, units.join(NAME)).with_context(|| format!("failed to copy {UNIT}"))?;
        let (program, log) = (host.node_program(&[])?.join(" "), host.node_log());
        let lines = format!(
            "[Service]\nExecStart=\nExecStart={program}\nStandardOutput=append:{0}\nStandardError=append:{0}\n",
            log.display()
        );
        std::fs::write(more.join("lab.conf"), lines)?;
        std::fs::write(units.join("default.target"), format!("[Unit]\nWants={NAME}\n"))?;
        let systemd = Self::boot(host, None)?;
        // Only wait for systemd to respond. The node may be in any state.
        systemd.until_up(|systemd| systemd.node().map(drop))
    }

    /// Installs a Debian package and starts systemd without starting any unit. The host's engine is
    /// available at `/run/docker.sock`.
    ///
    /// # Errors
    /// Returns an error if systemd or dpkg is missing, or the installation fails.
    pub fn install(host: &'host Host, package: &Path) -> Result<Self> {
        Self::without_units(host, &stub_units(host)?, Some(package))
    }

    /// Starts systemd without the package. The host's engine must be stopped: it runs as a unit
    /// instead, with the same images, so that it shares its mounts with the node.
    ///
    /// The host survives `systemctl reboot`: it keeps its files, and starts the enabled units.
    pub fn bare(host: &'host Host) -> Result<Self> {
        let program = host.engine_program()?.join(" ");
        let unit = format!(
            "[Service]\nType=notify\nDelegate=yes\nKillMode=process\nStandardOutput=append:{}\n\
             ExecStart=/usr/bin/{program} --exec-opt native.cgroupdriver=cgroupfs\n",
            host.dir().join("dockerd.log").display()
        );
        let units = stub_units(host)?;
        std::fs::write(units.join("docker.service"), unit)?;
        let (more, log) = (units.join(format!("{NAME}.d")), host.node_log());
        std::fs::create_dir_all(&more)?;
        std::fs::write(
            more.join("lab.conf"),
            format!("[Service]\nStandardOutput=append:{}\n", log.display()),
        )?;
        let systemd = Self::without_units(host, &units, None)?;
        systemd.run(&["systemctl", "start", "docker"])?;
        Ok(systemd)
    }

    /// Makes [`Self::bare`] keep the host's files and its engine's data on an XFS file system of this
    /// size, such as `4G`, which can fill up and lose power.
    pub fn create_disk(host: &Host, size: &str) -> Result<()> {
        requirements::command("mkfs.xfs", "xfsprogs")?;

        let disk = host.dir().join(DISK).display().to_string();
        host.inside().script(&format!("truncate -s {size} {disk}; mkfs.xfs -q {disk}")).map(drop)
    }

    /// Suspends or resumes every process of the host, like a paused virtual machine.
    pub fn freeze(&self, is_frozen: bool) -> Result<()> {
        let script = format!("echo {} >/sys/fs/cgroup/cgroup.freeze", u8::from(is_frozen));
        self.run(&["sh", "-c", &script]).map(drop)
    }

    /// Ends a host that has a disk, and discards the writes that it has not synced.
    ///
    /// # Errors
    /// Returns an error if the host is not running, for example because it reboots.
    pub fn cut_power(&self) -> Result<()> {
        let (dir, power_cut) = (self.host.dir(), self.host.dir().join(POWER_CUT));
        self.freeze(true)?;

        std::fs::write(power_cut, "")?;

        // No program can start once the disk has stopped, and this one ends with the host.
        let script = r#"exec 3>/sys/fs/cgroup/cgroup.kill; xfs_io -x -c shutdown "$0" && echo 1 >&3"#;
        self.run(&["sh", "-c", script, &dir.join("engine").to_string_lossy()]).ok();

        let is_off = || wait::seen(self.is_off(), || "its disk is still mounted".to_owned());
        wait::until("the host to be off", START_MAX, POLL, is_off).map(drop)
    }

    pub fn is_off(&self) -> bool {
        self.host.dir().join(OFF).exists()
    }

    /// Boots the host after [`Self::cut_power`], without waiting for it.
    pub fn restore_power(&self) -> Result<()> {
        std::fs::remove_file(self.host.dir().join(POWER_CUT)).context("the host has power")
    }

    /// Copies the disk of a host that is off, for [`Self::revert_disk`].
    pub fn save_disk(&self) -> Result<()> {
        self.copy_disk(DISK, SAVED_DISK)
    }

    /// Gives a host that is off the disk that it had at [`Self::save_disk`].
    pub fn revert_disk(&self) -> Result<()> {
        self.copy_disk(SAVED_DISK, DISK)
    }

    fn copy_disk(&self, from: &str, to: &str) -> Result<()> {
        ensure!(self.is_off(), "h{} is running", self.host.number());

        let mut copy = sh::command("cp");
        sh::run_checked(copy.args(["--sparse=always", from, to]).current_dir(self.host.dir()), START_MAX)
            .map(drop)
    }

    fn without_units(host: &'host Host, units: &Path, package: Option<&Path>) -> Result<Self> {
        requirements::command("dpkg", "dpkg")?;
        std::fs::write(units.join("default.target"), "[Unit]\nWants=multi-user.target docker.service\n")?;
        let systemd = Self::boot(host, package)?;
        systemd.until_up(|systemd| systemd.run(&["systemctl", "show", "--property=Version"]).map(drop))
    }

    fn boot(host: &'host Host, package: Option<&Path>) -> Result<Self> {
        requirements::command("systemd", "systemd")?;
        let pid_file = host.dir().join("systemd.pid");
        std::fs::remove_file(&pid_file).ok();
        let log = std::fs::File::create(host.dir().join("systemd.log"))?;
        let group = format!("{}/systemd{}", host.group(), host.number());
        let child = host
            .inside()
            .command(["unshare", "--mount", "bash", "-c", SCRIPT, "systemd"])
            .arg(host.dir())
            .arg(group)
            .arg(package.unwrap_or_else(|| Path::new("")))
            .stdin(std::process::Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log)
            .spawn()
            .context("failed to start systemd")?;
        Ok(Self { host, child, pid_file })
    }

    fn until_up(self, is_responding: impl Fn(&Self) -> Result<()>) -> Result<Self> {
        wait::until("systemd", START_MAX, POLL, || is_responding(&self)).with_context(|| {
            format!("systemd failed to start; see {}", self.host.dir().join("systemd.log").display())
        })?;
        Ok(self)
    }

    /// Returns the node's PID if it is running, or else the unit's state as the inner error.
    pub fn node(&self) -> Result<Result<u32, String>> {
        let show = ["systemctl", "show", NAME, "--property=MainPID,ActiveState,SubState,Result"];
        let text = self.run(&show)?;
        let pid = text
            .lines()
            .find_map(|line| line.strip_prefix("MainPID="))
            .context("`systemctl show` printed no MainPID")?
            .parse()?;
        Ok(if pid == 0 { Err(text.replace('\n', " ")) } else { Ok(pid) })
    }

    /// Kills the node with SIGKILL.
    pub fn kill_node(&self, pid: u32) -> Result<()> {
        self.run(&["kill", "-KILL", &pid.to_string()]).map(drop)
    }

    /// Runs a command in systemd's namespaces and returns its stdout. Fails on a non-zero exit
    /// code.
    pub fn run(&self, program: &[&str]) -> Result<String> {
        let pid = std::fs::read_to_string(&self.pid_file).context("systemd has not started")?;
        let enter = ["nsenter", "--target", pid.trim(), "--mount", "--pid", "--root", "--wd", "--"];
        self.host.inside().run(&[&enter[..], program].concat())
    }
}

impl Drop for Systemd<'_> {
    fn drop(&mut self) {
        // Killing PID 1 kills every process in the namespace.
        self.host.inside().signal("KILL", &self.pid_file).ok();
        if sh::wait(&mut self.child, Duration::from_secs(10)).is_none() {
            self.child.kill().ok();
            self.child.wait().ok();
        }
    }
}

/// Creates a fresh unit directory that contains only the stub targets.
fn stub_units(host: &Host) -> Result<PathBuf> {
    let units = host.dir().join("units");
    std::fs::remove_dir_all(&units).ok();
    std::fs::create_dir_all(&units)?;
    for name in EMPTY {
        std::fs::write(units.join(name), "[Unit]\n")?;
    }
    Ok(units)
}
