//! The DNS servers that tasks specify instead of the host's.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use shoal_model::{NetworkInfo, TaskId};

/// Maximum number of servers to query, as in the engine's resolver. Each can delay a query.
const SERVERS_MAX: usize = 3;

struct Settings {
    task: TaskId,
    addresses: Vec<IpAddr>,
    servers: Vec<IpAddr>,
}

/// The custom DNS servers of this host's tasks.
#[derive(Default)]
pub(super) struct CustomServers {
    by_client: BTreeMap<IpAddr, Arc<Settings>>,
    /// The overlay networks on this host.
    networks: Vec<Arc<NetworkInfo>>,
}

impl CustomServers {
    pub(super) fn set_networks(&mut self, networks: Vec<Arc<NetworkInfo>>) {
        self.networks = networks;
    }

    pub(super) fn set(&mut self, task: TaskId, addresses: Vec<IpAddr>, servers: Vec<IpAddr>) {
        let settings = Arc::new(Settings { task, addresses, servers });
        for address in &settings.addresses {
            if settings.servers.is_empty() {
                self.by_client.remove(address);
            } else {
                self.by_client.insert(*address, Arc::clone(&settings));
            }
        }
    }

    /// Addresses are reused while the stopped containers of earlier tasks still exist, so settings
    /// end when an address gets a new owner, not when a container is removed.
    pub(super) fn assign(&mut self, owner: TaskId, addresses: &[IpAddr]) {
        self.by_client.retain(|client, settings| settings.task == owner || !addresses.contains(client));
    }

    /// Returns the servers for `client`, or `None` if it uses the host's. Omits those in overlay
    /// networks that the task is not in: the host can reach them, but the task must not.
    pub(super) fn servers(&self, client: IpAddr) -> Option<Vec<IpAddr>> {
        let settings = self.by_client.get(&client)?;
        let is_joined = |network: &NetworkInfo| settings.addresses.iter().any(|it| network.contains(*it));
        let is_reachable = |server: &IpAddr| {
            self.networks.iter().all(|network| !network.contains(*server) || is_joined(network))
        };
        Some(
            settings
                .servers
                .iter()
                .map(IpAddr::to_canonical)
                .filter(is_reachable)
                .take(SERVERS_MAX)
                .collect(),
        )
    }
}
