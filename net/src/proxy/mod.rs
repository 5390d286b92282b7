//! The two processes that hold everything that must outlive the daemon.
//!
//! The *supervisor* owns the network namespaces and the listeners, and serves DNS and the engine's
//! network driver. The daemon starts it, and sends it the routes over a Unix socket. Without a
//! daemon, it keeps the last routes that it received. Its child, the *proxy*, handles the traffic of
//! published ports in a sandbox. To the daemon, the two are one proxy.
//!
//! When the daemon's program or settings change, it starts another proxy, which takes over the
//! listeners. The old one is *retired*: it accepts no clients, but still follows the routes, and exits
//! after its last connection.

mod channel;
mod child;
mod client;
mod dirs;
mod messages;
mod namespaces;
mod sandboxed;
mod server;
mod session;

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use shoal_model::NodeId;

pub use client::{Daemon, Launcher, ProxyClient};
pub use sandboxed::run_sandboxed;
pub use server::{run, run_at_boot};

/// The settings of a proxy, which it reads from its standard input.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Config {
    pub node: NodeId,
    /// The node's advertised address. Nodes with a loopback address share their host with others.
    pub addr: SocketAddr,
    pub settings: Settings,
}

/// The part of [`Config`] that is known before the node joins a cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Settings {
    /// The daemon's data directory, as an absolute path.
    pub data_dir: PathBuf,
    /// Whether tasks are containers of a Docker engine.
    pub has_engine: bool,
    /// Number of traffic threads.
    pub threads: usize,
    /// Default bind addresses for published ports. Empty means all addresses.
    pub at: Vec<IpAddr>,
    pub names: crate::dns::Config,
}

impl Config {
    fn shares_host(&self) -> bool {
        self.addr.ip().is_loopback()
    }

    /// Returns whether the node is the only one that uses its host's engine and ports.
    fn owns_host(&self) -> bool {
        self.settings.has_engine && !self.shares_host()
    }
}
