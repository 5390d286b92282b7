//! A Shoal or Docker Swarm cluster in a lab, controlled through the public CLI and API.

mod disaster;
mod nodes;
mod tasks;

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Result, ensure};

pub use self::nodes::{Node, Role};
pub use self::tasks::bare;
pub use self::tasks::containers;
use crate::http::Api;
use crate::lab::{self, DOCKER_TIMEOUT, Lab, binary};
use crate::sh;

/// A requested backup can wait for an earlier one, and each runs restic many times.
const SHOAL_TIMEOUT: Duration = Duration::from_secs(180);

/// Timeout for API calls that are not expected to block.
pub const CALL_TIMEOUT: Duration = Duration::from_secs(20);
/// Interval between checks while waiting for a change in the cluster.
pub const POLL: Duration = Duration::from_millis(50);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Peer {
    Shoal,
    /// Docker Swarm, built into the engines.
    Swarm,
}

#[derive(Debug)]
pub struct Cluster<'lab> {
    pub lab: &'lab mut Lab,
    peer: Peer,
}

impl<'lab> Cluster<'lab> {
    /// Wraps a lab without starting or joining any node.
    pub fn new(lab: &'lab mut Lab, peer: Peer) -> Self {
        Self { lab, peer }
    }

    /// Forms a cluster. Hosts `1..=managers` become managers and the next `workers` hosts become
    /// workers.
    ///
    /// # Errors
    /// Returns an error if a node fails to start or join.
    pub fn form(lab: &'lab mut Lab, peer: Peer, managers: usize, workers: usize) -> Result<Self> {
        let mut cluster = Self::new(lab, peer);
        for host in 1..=managers + workers {
            cluster.start(host)?;
        }
        cluster.init(1)?;
        for host in 2..=managers + workers {
            let role = if host <= managers { Role::Manager } else { Role::Worker };
            cluster.join(host, role, 1)?;
        }
        cluster.await_ready(1, managers + workers)?;
        Ok(cluster)
    }

    pub fn peer(&self) -> Peer {
        self.peer
    }

    /// Starts the daemon on a host. Does nothing for Swarm, whose daemon is the running engine.
    pub fn start(&mut self, host: usize) -> Result<()> {
        match self.peer {
            Peer::Swarm => Ok(()),
            Peer::Shoal => self.lab.host_mut(host).start_node(&[]).map(drop),
        }
    }

    /// Kills a host's daemon with SIGKILL.
    pub fn kill(&mut self, host: usize) -> Result<()> {
        match self.peer {
            Peer::Swarm => self.lab.kill_engine(host),
            Peer::Shoal => self.lab.host_mut(host).kill_node(),
        }
    }

    /// Restarts a host's daemon after it was killed or stopped.
    pub fn restart(&mut self, host: usize) -> Result<()> {
        match self.peer {
            Peer::Swarm => self.lab.start_engine(host),
            Peer::Shoal => self.lab.host_mut(host).start_node(&[]).map(drop),
        }
    }

    pub fn socket(&self, host: usize) -> PathBuf {
        match self.peer {
            Peer::Swarm => self.lab.host(host).engine_socket(),
            Peer::Shoal => self.lab.host(host).node_socket(),
        }
    }

    pub fn api(&self, host: usize) -> Api {
        self.api_with_timeout(host, CALL_TIMEOUT)
    }

    /// Returns a client for a host's API with the request timeout `limit`.
    pub fn api_with_timeout(&self, host: usize, limit: Duration) -> Api {
        Api::new(&self.socket(host), limit)
    }

    /// Runs `docker` against a host's API and returns its output, whatever the exit code.
    ///
    /// # Errors
    /// Returns an error if the command cannot be started or times out.
    pub fn try_docker(&self, host: usize, args: &[&str]) -> Result<sh::Output> {
        sh::run(lab::docker(&self.socket(host)).args(args), DOCKER_TIMEOUT)
    }

    /// Runs `docker` and returns its trimmed stdout. Fails on a non-zero exit code.
    pub fn docker(&self, host: usize, args: &[&str]) -> Result<String> {
        let output = self.try_docker(host, args)?;
        ensure!(
            output.ok(),
            "on h{host}, docker {} exited with {:?}: {}",
            args.join(" "),
            output.code,
            output.text()
        );
        Ok(output.stdout.trim().to_owned())
    }

    /// Runs a `docker` command that is expected to fail and returns its output.
    pub fn docker_fails(&self, host: usize, args: &[&str]) -> Result<String> {
        let output = self.try_docker(host, args)?;
        ensure!(
            !output.ok(),
            "on h{host}, docker {} succeeded unexpectedly: {}",
            args.join(" "),
            output.text()
        );
        Ok(output.text())
    }

    /// Runs `shoal` against a host's API and returns its output, whatever the exit code.
    ///
    /// # Errors
    /// Returns an error if the command cannot be started or times out.
    pub fn try_shoal(&self, host: usize, args: &[&str]) -> Result<sh::Output> {
        let socket = format!("unix://{}", self.socket(host).display());
        let mut command = sh::command(binary("shoal")?);
        sh::run(command.args(["--host", &socket]).args(args), SHOAL_TIMEOUT)
    }

    /// Runs `shoal` and returns its trimmed stdout. Fails on a non-zero exit code.
    pub fn shoal(&self, host: usize, args: &[&str]) -> Result<String> {
        let output = self.try_shoal(host, args)?;
        ensure!(
            output.ok(),
            "on h{host}, shoal {} exited with {:?}: {}",
            args.join(" "),
            output.code,
            output.text()
        );
        Ok(output.stdout.trim().to_owned())
    }
}
