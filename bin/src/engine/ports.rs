//! Connects to a container's TCP ports from inside its network namespace.
//!
//! This reaches listeners on the container's loopback interface, and nothing that the container
//! could not reach itself. A node without root cannot enter the namespace. It connects from the
//! host instead, and therefore only for clients that may reach the host's network.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;

use serde::Deserialize;
use shoal_actors::engine::ForwardRequest;
use shoal_net::Namespace;
use tokio::net::{TcpSocket, TcpStream};

/// The engine's description of a container. An unknown container has the defaults.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct Container {
    state: State,
    network_settings: NetworkSettings,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct State {
    running: bool,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct NetworkSettings {
    /// The path of the network namespace. Unlike a process ID, it is never reused.
    sandbox_key: PathBuf,
    networks: BTreeMap<String, Endpoint>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Endpoint {
    #[serde(rename = "IPAddress")]
    address: String,
}

impl Container {
    pub(super) async fn connect(&self, request: &ForwardRequest) -> io::Result<TcpStream> {
        match self.namespace(request) {
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied && request.allows_host_network => {
                self.connect_from_host(request.port).await
            }
            namespace => self.connect_from(&namespace?, request.port).await,
        }
    }

    async fn connect_from_host(&self, port: u16) -> io::Result<TcpStream> {
        let addresses: Vec<_> = self.addresses().map(|address| SocketAddr::new(address, port)).collect();
        let stream = TcpStream::connect(&addresses[..]).await.map_err(|error| {
            io::Error::other(format!("{error}: the node must run as root to reach a loopback listener"))
        })?;

        stream.set_nodelay(true)?;
        Ok(stream)
    }

    fn addresses(&self) -> impl Iterator<Item = IpAddr> {
        self.network_settings.networks.values().filter_map(|it| it.address.parse().ok())
    }

    /// Tries the loopback addresses, and then the container's address on each of its networks.
    async fn connect_from(&self, namespace: &Namespace, port: u16) -> io::Result<TcpStream> {
        let connect = |address: IpAddr| connect_inside(namespace, SocketAddr::new(address, port));

        match connect(Ipv4Addr::LOCALHOST.into()).await {
            Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => {}
            result => return result,
        }

        let mut others = vec![IpAddr::from(Ipv6Addr::LOCALHOST)];
        others.extend(self.addresses());
        for address in others {
            if let Ok(stream) = connect(address).await {
                return Ok(stream);
            }
        }
        Err(io::Error::other("connection refused: the task does not listen on this port"))
    }

    fn namespace(&self, request: &ForwardRequest) -> io::Result<Namespace> {
        if !self.state.running {
            return Err(io::Error::other("its container is not running"));
        }

        let namespace = Namespace::open(&self.network_settings.sandbox_key).map_err(|error| {
            let remedy = "the node must run as root on the engine's host";
            io::Error::new(error.kind(), format!("failed to open its network namespace: {error}: {remedy}"))
        })?;
        if !request.allows_host_network && namespace == Namespace::current()? {
            return Err(io::Error::other("it uses the host's network, which only administrators may reach"));
        }
        Ok(namespace)
    }
}

async fn connect_inside(namespace: &Namespace, address: SocketAddr) -> io::Result<TcpStream> {
    let socket = namespace.enter(if address.is_ipv4() { TcpSocket::new_v4 } else { TcpSocket::new_v6 })?;
    socket.set_nodelay(true)?;
    socket.connect(address).await
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use tokio::net::TcpListener;

    use super::*;

    /// Connects to a listener on `address`, in a container that has the address 127.0.0.2.
    async fn connect(address: &str, allows_host_network: bool) -> Result<(), String> {
        connect_with("/proc/self/ns/net", address, allows_host_network).await
    }

    async fn connect_with(namespace: &str, address: &str, allows_host_network: bool) -> Result<(), String> {
        let networks = json!({"a": {"IPAddress": ""}, "b": {"IPAddress": "127.0.0.2"}});
        let settings = json!({"SandboxKey": namespace, "Networks": networks});
        let container: Container =
            serde_json::from_value(json!({"State": {"Running": true}, "NetworkSettings": settings})).unwrap();

        let listener = TcpListener::bind((address, 0)).await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let request = ForwardRequest { container: String::new(), port, allows_host_network };
        container.connect(&request).await.map(drop).map_err(|error| error.to_string())
    }

    #[tokio::test]
    async fn only_the_addresses_of_the_container_are_reached() {
        assert_eq!(connect("127.0.0.1", true).await, Ok(()));
        assert_eq!(connect("127.0.0.2", true).await, Ok(()));
        assert!(connect("127.0.0.3", true).await.unwrap_err().contains("does not listen"));
    }

    #[tokio::test]
    async fn host_network_is_rejected_unless_allowed() {
        assert!(connect("127.0.0.1", false).await.unwrap_err().contains("only administrators"));
    }

    #[tokio::test]
    async fn node_without_root_connects_only_administrators_to_the_containers_address() {
        // Not even root may open this file for reading.
        let denied = "/proc/sys/vm/drop_caches";

        assert_eq!(connect_with(denied, "127.0.0.2", true).await, Ok(()));
        assert!(connect_with(denied, "127.0.0.1", true).await.unwrap_err().contains("loopback"));
        assert!(connect_with(denied, "127.0.0.2", false).await.unwrap_err().contains("as root"));
    }
}
