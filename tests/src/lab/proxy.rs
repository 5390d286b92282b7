//! Inspects and kills a host's proxies, the processes that carry traffic and outlive the daemon.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::time::Duration;

use anyhow::{Result, ensure};

use super::{Host, Namespace};
use crate::wait;

/// The directory with the proxies' sockets and network namespaces.
pub(super) const PROXY_DIR: &str = "/run/shoal-proxy";
/// The socket of the network driver.
pub(super) const PLUGIN_SOCKET: &str = "/run/docker/plugins/shoal.sock";
const TIMEOUT: Duration = Duration::from_secs(30);
const POLL: Duration = Duration::from_millis(20);

impl Host {
    /// Returns the process IDs of the supervisors, including retired ones and `node network-driver`.
    pub fn proxies(&self) -> Result<Vec<u32>> {
        self.proxies_named("shoal-proxy", "proxy-supervisor")
    }

    /// Returns the process IDs of the supervisors' children.
    fn sandboxed_proxies(&self) -> Result<Vec<u32>> {
        self.proxies_named("shoal-proxy-io", "proxy")
    }

    /// Returns the supervisors and their children.
    pub(super) fn proxy_processes(&self) -> Result<Vec<u32>> {
        Ok([self.proxies()?, self.sandboxed_proxies()?].concat())
    }

    fn proxies_named(&self, name: &str, subcommand: &str) -> Result<Vec<u32>> {
        let is_proxy = |pid: &u32| {
            let read = |file| self.process_file(*pid, file).unwrap_or_default();
            let status = read("status");
            let has = |line: &str| status.lines().any(|it| it == line);
            // A process has its sockets until the last of its threads has exited.
            let has_exited = has("State:\tZ (zombie)") && has("Threads:\t1");
            // A proxy starts as `/proc/self/exe`, and then renames itself.
            let is_starting =
                has("Name:\texe") && read("cmdline").starts_with(&format!("node\0{subcommand}\0"));
            (has(&format!("Name:\t{name}")) || is_starting) && !has_exited
        };
        let entries = fs::read_dir(self.inside().path("/proc"))?.flatten();
        Ok(entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).filter(is_proxy).collect())
    }

    pub(super) fn signal_processes(&self, signal: &str, pids: &[u32]) -> Result<()> {
        if pids.is_empty() {
            return Ok(());
        }
        let pids: Vec<_> = pids.iter().map(u32::to_string).collect();
        // A process may have exited meanwhile.
        self.inside().script(&format!("kill -{signal} {} || true", pids.join(" "))).map(drop)
    }

    /// Kills the proxies with SIGKILL, and waits for their exit. A running daemon starts a new one.
    pub fn kill_proxies(&self) -> Result<()> {
        self.kill_and_wait(&self.proxy_processes()?)
    }

    /// Like [`Self::kill_proxies`], but spares the supervisors.
    pub fn kill_sandboxed_proxies(&self) -> Result<()> {
        self.kill_and_wait(&self.sandboxed_proxies()?)
    }

    fn kill_and_wait(&self, killed: &[u32]) -> Result<()> {
        self.signal_processes("KILL", killed)?;
        wait::until(&format!("the proxies of h{} to exit", self.number()), TIMEOUT, POLL, || {
            let running = self.proxy_processes()?;
            wait::seen(!killed.iter().any(|pid| running.contains(pid)), || format!("{running:?}"))
        })
        .map(drop)
    }

    /// Waits until the host's rules pass other hosts' clients of `port` to the proxy. Unlike a
    /// request, this does not wake a service that is scaled to zero.
    pub fn await_published(&self, port: u16) -> Result<()> {
        wait::until(&format!("the rules for port {port} on h{}", self.number()), TIMEOUT, POLL, || {
            let rules = self.port_rules()?;
            ensure!(rules.contains(&format!(" . {port}")) && rules.contains("dnat ip to"), "{rules}");
            Ok(())
        })
        .map(drop)
    }

    /// Returns the nftables rules for published ports.
    pub fn port_rules(&self) -> Result<String> {
        self.inside().run(&["nft", "list", "table", "inet", "shoal_ports"])
    }

    fn overlay_namespace(&self) -> Result<String> {
        let host = fs::metadata(format!("/proc/{}/ns/net", self.inside().pid()))?.ino();
        Ok(format!("{PROXY_DIR}/{host}/overlay.ns"))
    }

    /// Runs a bash script in the network namespace with the overlay bridges and the tunnel.
    pub fn overlay_script(&self, script: &str) -> Result<String> {
        let net = format!("--net={}", self.overlay_namespace()?);
        self.inside().run(&["nsenter", &net, "bash", "-ec", script])
    }

    /// Like [`Namespace::in_network`], but in the namespace of [`Self::overlay_script`].
    pub fn in_overlay<T: Send>(&self, work: impl FnOnce() -> Result<T> + Send) -> Result<T> {
        Namespace::enter_network(&self.inside().path(&self.overlay_namespace()?), work)
    }
}
