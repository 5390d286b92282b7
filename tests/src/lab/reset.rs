//! A host as new, for the next scenario: much faster than another host.

use anyhow::{Context, Result, ensure};

use super::host::Host;
use super::network;

impl Host {
    /// Without a node and its data, with its own address, its engine up and empty and in no swarm.
    ///
    /// # Errors
    /// Something resists.
    pub(super) fn reset(&mut self) -> Result<()> {
        self.end_node()?;
        self.use_node(None);
        self.inside().script(&self.remains())?;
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
        ensure!(self.is_alone()?, "h{} is in a swarm", self.number());
        Ok(())
    }

    /// Ends tasks without an engine, which outlive the node, and removes what node and scenario left outside the engine. Most of it is
    /// there after few scenarios only.
    fn remains(&self) -> String {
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
            [ ! -e {data} ] || {{ echo '{data} is left'; exit 1; }}"
        )
    }

    fn is_alone(&self) -> Result<bool> {
        Ok(self.engine().get("/info")?["Swarm"]["LocalNodeState"] == "inactive")
    }

    fn remove_containers(&self) -> Result<()> {
        let list = self.engine().get("/containers/json?all=1")?;
        for container in list.as_array().context("no list of containers")? {
            let id = container["Id"].as_str().context("a container without an ID")?;
            self.engine().call("DELETE", &format!("/containers/{id}?force=1&v=1"), None)?;
        }
        Ok(())
    }

    /// A leftover volume would decide where the next scenario's tasks run.
    fn remove_volumes(&self) -> Result<()> {
        let list = self.engine().get("/volumes")?;
        for volume in list["Volumes"].as_array().into_iter().flatten() {
            let name = volume["Name"].as_str().context("a volume has no name")?;
            let response = self.engine().call("DELETE", &format!("/volumes/{name}?force=1"), None)?;
            ensure!(response.status == 204, "failed to remove volume {name}: {}", response.text());
        }
        Ok(())
    }

    /// The bridges of networks that span hosts.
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
