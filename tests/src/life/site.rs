//! Four servers and their operator's laptop.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result};
use serde_json::Value;

use crate::lab::{Lab, Systemd, address};
use crate::laptop::{Laptop, install_plugins};
use crate::ssh::{self, BUILD};
use crate::{postgres, requirements, sh, wait};

pub const SERVERS: [usize; 4] = [1, 2, 3, 4];
/// The last host of the lab.
pub const LAPTOP: usize = 5;
/// The flags that install the result of [`Site::build_packages`].
pub const INSTALL: &str = "--package ~/packages --signing-key ~/publisher.pub --yes";

/// Returns the SSH addresses of hosts, as arguments of a command.
pub fn logins(hosts: &[usize]) -> String {
    hosts.iter().map(|&host| format!("root@{}", address(host))).collect::<Vec<_>>().join(" ")
}

/// Retries for as long as a boot or a copy of a volume can take.
pub fn until<T>(what: &str, attempt: impl FnMut() -> Result<T>) -> Result<T> {
    Ok(wait::until(what, Duration::from_secs(180), Duration::from_millis(500), attempt)?.0)
}

pub struct Site<'lab> {
    pub lab: &'lab Lab,
    laptop: Laptop<'lab>,
    /// The servers that have not been destroyed.
    servers: BTreeMap<usize, Systemd<'lab>>,
}

impl<'lab> Site<'lab> {
    /// Boots the servers, without Shoal.
    pub fn boot(lab: &'lab mut Lab) -> Result<Self> {
        requirements::command("apt-get", "apt")?;
        requirements::command("curl", "curl")?;
        lab.discard_after_use();
        postgres::import_image(lab, &SERVERS)?;
        SERVERS.into_iter().try_for_each(|host| lab.host_mut(host).stop_engine())?;

        let lab = &*lab;
        let laptop = ssh::laptop(lab.host(LAPTOP))?;
        install_plugins(Path::new(&laptop.home()))?;

        let mut servers = BTreeMap::new();
        for host in SERVERS {
            servers.insert(host, ssh::boot(lab.host(host), laptop)?);
            ssh::trust(lab.host(host), laptop)?;
        }
        Ok(Self { lab, laptop, servers })
    }

    /// Packages and signs the test binaries, in `~/packages` on the laptop.
    pub fn build_packages(&self) -> Result<()> {
        let script = format!(
            "ssh-keygen -q -t ed25519 -N '' -f publisher
            LEVEL=1 {BUILD} --programs {} --signing-key ~/publisher --output ~/packages",
            ssh::programs()?
        );
        self.run(&script).map(drop)
    }

    /// Creates the cluster with these flags of `shoal cluster create`.
    pub fn create_cluster(&self, hosts: &[usize], flags: &str) -> Result<()> {
        self.show(&format!("env -u SHOAL_CONTEXT shoal cluster create {flags} {}", logins(hosts))).map(drop)
    }

    /// Runs a script on the laptop, and returns its stdout. In it, `docker` uses the laptop's engine.
    pub fn run(&self, script: &str) -> Result<String> {
        Ok(ssh::check(self.laptop, &self.with_variables(script), 0, &[])?.stdout.trim().to_owned())
    }

    /// Like [`Self::run`], for a script that may fail.
    ///
    /// # Errors
    /// Returns an error if the script is still running after `limit`.
    pub fn try_run(&self, script: &str, limit: Duration) -> Result<sh::Output> {
        let command = self.laptop.command(&self.with_variables(script));
        sh::run(&mut self.laptop.0.inside().command(command), limit)
    }

    fn with_variables(&self, script: &str) -> String {
        let engine = self.laptop.0.engine_socket();
        format!("export SHOAL_CONTEXT=shoal DOCKER_HOST=unix://{}\n{script}", engine.display())
    }

    /// Returns the user's home directory on the laptop.
    pub fn home(&self) -> PathBuf {
        self.laptop.home().into()
    }

    /// Like [`Self::run`], but includes stderr, and prints the script and its output.
    pub fn show(&self, script: &str) -> Result<String> {
        println!("$ {script}");
        let output = self.run(&format!("exec 2>&1\n{script}"))?;
        println!("{output}");
        Ok(output)
    }

    pub fn server(&self, host: usize) -> Result<&Systemd<'lab>> {
        self.servers.get(&host).with_context(|| format!("h{host} has been destroyed"))
    }

    /// Runs a script on a server, and returns its stdout.
    pub fn on(&self, host: usize, script: &str) -> Result<String> {
        Ok(self
            .server(host)?
            .run(&["env", "DOCKER_HOST=unix:///run/docker.sock", "bash", "-ec", script])?
            .trim()
            .to_owned())
    }

    /// Reads a path of Shoal's API on a manager.
    pub fn get(&self, host: usize, path: &str) -> Result<Value> {
        let curl =
            format!("curl -fsS --max-time 20 --unix-socket /run/shoal/shoal.sock http://localhost{path}");
        Ok(serde_json::from_str(&self.on(host, &curl)?)?)
    }

    /// Ends a server for good. Its peers see only packet loss.
    pub fn destroy(&mut self, host: usize) -> Result<()> {
        self.lab.cut(host)?;
        self.servers.remove(&host);
        Ok(())
    }
}
