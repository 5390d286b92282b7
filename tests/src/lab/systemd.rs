//! Runs systemd on a lab host to supervise the node with the packaged unit.

use std::path::{Path, PathBuf};
use std::process::Child;
use std::time::Duration;

use anyhow::{Context, Result};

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
        wait::until("systemd", START_MAX, Duration::from_millis(50), || is_responding(&self)).with_context(
            || format!("systemd failed to start; see {}", self.host.dir().join("systemd.log").display()),
        )?;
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
