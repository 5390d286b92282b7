//! Resets a host between scenarios, which is much faster than creating a new one.

use anyhow::{Context, Result, ensure};

use super::host::Host;
use super::network;

impl Host {
    /// Removes the node and its data, restores the host's address, and leaves the engine running,
    /// empty and in no swarm.
    ///
    /// # Errors
    /// Returns an error if a step fails.
    pub(super) fn reset(&mut self) -> Result<()> {
        self.kill_node_if_running()?;
        self.use_node(None);
        self.inside().script(&self.cleanup_script())?;
        self.readdress(&network::address(self.number()))?;
        std::fs::remove_file(self.node_log()).ok();
        if !self.has_engine() {
            self.start_engine()?;
        }
        if !self.is_alone()? {
            self.engine().call("POST", "/swarm/leave?force=1", None)?;
        }
        self.remove_containers()?;
        self.remove_volumes()?;
        self.remove_networks()?;
        ensure!(self.is_alone()?, "the engine of h{} is still in a swarm after the reset", self.number());
        Ok(())
    }

    /// Returns a script that kills tasks run as plain processes, which outlive the node, deletes
    /// the node's data and restores the host's network settings. Steps with nothing to undo fail
    /// silently.
    fn cleanup_script(&self) -> String {
        let data = self.node_data();
        let data = data.display();
        format!(
            "exec 2>/dev/null; set +e
            grep -hos '\"pid\":[0-9]*' {data}/processes/*/record.json | cut -d: -f2 | xargs -rI{{}} kill -KILL -- -{{}}
            umount {data}; rm -rf {data}
            ip link set dev eth0 mtu 1500
            sysctl -qw net.bridge.bridge-nf-call-iptables=1
            nft delete table inet shoal
            for family in -4 -6; do ip $family rule del pref 5300; ip $family route flush table 5300; done
            [ ! -e {data} ] || {{ echo 'failed to remove {data}'; exit 1; }}"
        )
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

    /// Removes the local bridges of overlay networks.
    fn remove_networks(&self) -> Result<()> {
        let list = self.engine().get("/networks")?;
        for network in list.as_array().into_iter().flatten() {
            if let (Some(_), Some(id)) =
                (network["Labels"]["shoal.network.id"].as_str(), network["Id"].as_str())
            {
                self.engine().call("DELETE", &format!("/networks/{id}"), None)?;
            }
        }
        Ok(())
    }
}
