//! Resets a host between scenarios, which is much faster than creating a new one.

use std::os::unix::net::UnixStream;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use super::host::Host;
use super::proxy::{PLUGIN_SOCKET, PROXY_DIR};
use super::{Process, binary, network};
use crate::wait;

/// The driver of Shoal's overlay networks in an engine.
const NETWORK_DRIVER: &str = "shoal";

const DRIVER_TIMEOUT: Duration = Duration::from_secs(30);

impl Host {
    /// Removes the node, its proxies and their data, restores the host's address, and leaves the
    /// engine running, empty and in no swarm.
    ///
    /// # Errors
    /// Returns an error if a step fails.
    pub(super) fn reset(&mut self) -> Result<()> {
        self.kill_node_if_running()?;
        // A proxy may be frozen or about to exit, so its network driver is not reliable.
        self.kill_proxies()?;
        self.use_node(None);
        self.inside().script(&self.cleanup_script())?;
        self.readdress(&network::address(self.number()))?;
        std::fs::remove_file(self.node_log()).ok();
        if !self.has_engine() {
            self.start_engine()?;
        }
        // Leave unconditionally, because `/info` blocks on a manager that has lost its quorum. An
        // engine that is not in a swarm rejects this request.
        self.engine().call("POST", "/swarm/leave?force=1", None)?;
        let has_overlays = self.networks()?.iter().any(|network| network["Driver"] == NETWORK_DRIVER);
        let driver = has_overlays.then(|| self.start_driver()).transpose()?;
        self.remove_containers()?;
        self.remove_volumes()?;
        self.remove_networks()?;
        drop(driver);
        self.inside().script(&data_path_script())?;
        ensure!(self.is_alone()?, "the engine of h{} is still in a swarm after the reset", self.number());
        let proxies = self.proxies()?;
        ensure!(proxies.is_empty(), "h{} still has the proxies {proxies:?} after the reset", self.number());
        Ok(())
    }

    /// Returns a script that kills tasks run as plain processes, which outlive the node, deletes
    /// the node's data and replicas, and restores the host's network settings. Steps with nothing to
    /// undo fail silently.
    fn cleanup_script(&self) -> String {
        let (data, replicas) = (self.node_data(), self.replica_dir());
        let (data, replicas) = (data.display(), replicas.display());
        format!(
            "exec 2>/dev/null; set +e
            grep -hos '\"pid\":[0-9]*' {data}/processes/*/record.json | cut -d: -f2 | xargs -rI{{}} kill -KILL -- -{{}}
            umount {data}; rm -rf {data} {replicas}
            ip link set dev eth0 mtu 1500
            sysctl -qw net.ipv4.ip_local_port_range='32768 60999'
            ip link delete shoal-ingress
            [ ! -e {data} ] || {{ echo 'failed to remove {data}'; exit 1; }}"
        )
    }

    /// Starts the network driver, without which the engine waits at least 15 s for each overlay
    /// network and each container in one.
    fn start_driver(&self) -> Result<Process<'_>> {
        let node = binary("node")?.display().to_string();
        let driver = Process::start(self, "network-driver", &[&node, "network-driver"])?;
        let socket = self.inside().path(PLUGIN_SOCKET);
        wait::until("the network driver", DRIVER_TIMEOUT, Duration::from_millis(10), || {
            UnixStream::connect(&socket).with_context(|| driver.output())
        })?;
        Ok(driver)
    }

    fn is_alone(&self) -> Result<bool> {
        Ok(self.engine().get("/info")?["Swarm"]["LocalNodeState"] == "inactive")
    }

    fn remove_containers(&self) -> Result<()> {
        let list = self.engine().get("/containers/json?all=1")?;
        for container in list.as_array().context("expected a list of containers")? {
            let id = container["Id"].as_str().context("a container has no ID")?;
            self.engine().call("DELETE", &format!("/containers/{id}?force=1&v=1"), None)?;
        }
        Ok(())
    }

    /// Removes all volumes, because a leftover one would affect where the next scenario's tasks
    /// run.
    fn remove_volumes(&self) -> Result<()> {
        let list = self.engine().get("/volumes")?;
        for volume in list["Volumes"].as_array().into_iter().flatten() {
            let name = volume["Name"].as_str().context("a volume has no name")?;
            let response = self.engine().call("DELETE", &format!("/volumes/{name}?force=1"), None)?;
            ensure!(response.status == 204, "failed to remove volume {name}: {}", response.text());
        }
        Ok(())
    }

    /// Lists the engine's networks, except the predefined ones.
    fn networks(&self) -> Result<Vec<Value>> {
        let mut all: Vec<Value> = serde_json::from_value(self.engine().get("/networks")?)?;
        all.retain(|network| !matches!(network["Name"].as_str(), Some("bridge" | "host" | "none")));
        Ok(all)
    }

    /// Removes all networks, including `docker_gwbridge`, whose settings a scenario may have chosen.
    fn remove_networks(&self) -> Result<()> {
        for network in self.networks()? {
            let id = network["Id"].as_str().context("a network has no ID")?;
            let response = self.engine().call("DELETE", &format!("/networks/{id}"), None)?;
            // A swarm releases its networks some time after the engine has left it.
            ensure!(
                response.status == 204 || network["Driver"] != NETWORK_DRIVER,
                "failed to remove network {}: {}",
                network["Name"],
                response.text()
            );
        }
        Ok(())
    }
}

/// Returns a script that removes the rules, namespaces and sockets of killed proxies.
fn data_path_script() -> String {
    format!(
        r#"exec 2>/dev/null; set +e
        nft delete table inet shoal_ports
        for tool in iptables ip6tables; do
          $tool -w -S | sed -n '/shoal-ingress/s/^-A/-D/p' | xargs -rL1 $tool -w
        done
        for family in -4 -6; do
          while ip $family rule delete fwmark 5301; do :; done
          ip $family route flush table 5301
        done
        umount --lazy {PROXY_DIR}/*/*.ns
        rm -rf {PROXY_DIR}/* {PLUGIN_SOCKET}
        left=$(ls {PROXY_DIR}; {{ nft list tables; iptables -w -S; ip6tables -w -S; }} | grep 'shoal_ports\|shoal-ingress')
        [ -z "$left" ] || {{ echo "failed to remove $left"; exit 1; }}"#
    )
}
