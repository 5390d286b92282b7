//! Arguments of `shoal network`.

use std::net::IpAddr;

use clap::{Args, Subcommand};
use clap_complete::ArgValueCandidates;

use super::ListArgs;
use crate::completion;
use crate::output::Format;
use crate::parse;

/// Subcommands of `network`.
#[derive(Debug, Subcommand)]
pub enum NetworkCommand {
    /// Create a cluster network.
    Create(Box<NetworkCreate>),
    /// List overlay networks and this node's local networks.
    #[command(alias = "list")]
    Ls {
        /// Output options.
        #[command(flatten)]
        list: ListArgs,
    },
    /// Display detailed information on one or more networks.
    Inspect {
        /// Network IDs or names.
        #[arg(required = true, add = ArgValueCandidates::new(completion::networks))]
        networks: Vec<String>,
        /// Include the attached services and their tasks.
        #[arg(long, short)]
        verbose: bool,
        /// Print in a human-friendly format.
        #[arg(long)]
        pretty: bool,
        /// Always json; accepted for consistency.
        #[arg(long, value_enum, default_value = "json", hide = true)]
        format: Format,
    },
    /// Show the addresses that service names resolve to and the tasks that receive traffic.
    Names {
        /// Only show this service.
        service: Option<String>,
        /// Output options.
        #[command(flatten)]
        list: ListArgs,
    },
    /// Show which services connect to which, and which connections fail.
    ///
    /// It lists the open connections and those of the last two minutes. It watches for 3 seconds, because
    /// refused connections leave no trace.
    Connections {
        /// Only show the connections from and to this stack.
        stack: Option<String>,
        /// Output format.
        #[arg(long, value_enum, default_value_t)]
        format: Format,
    },
    /// Remove unused overlay networks and this node's unused local networks.
    Prune {
        /// Filter networks: until=24h, label=K[=V] or label!=K[=V] (repeatable).
        #[arg(long, value_name = "KEY=VALUE", value_parser = parse::pair)]
        filter: Vec<(String, String)>,
    },
    /// Remove one or more networks.
    #[command(alias = "remove")]
    Rm {
        /// Network IDs or names.
        #[arg(required = true, add = ArgValueCandidates::new(completion::networks))]
        networks: Vec<String>,
    },
}

/// Flags of `network create`.
#[derive(Debug, Clone, Args)]
pub struct NetworkCreate {
    /// Network name.
    pub name: String,
    /// Network driver. Only overlay connects containers on different nodes.
    #[arg(long, short, default_value = "overlay", value_parser = ["overlay", "bridge", "ipvlan", "macvlan"])]
    pub driver: String,
    /// Take the subnets and options from this config-only network on each node.
    #[arg(long, value_name = "NETWORK")]
    pub config_from: Option<String>,
    /// Allow standalone containers to attach.
    #[arg(long)]
    pub attachable: bool,
    /// Block traffic to addresses outside the network.
    #[arg(long)]
    pub internal: bool,
    /// Enable IPv6.
    #[arg(long)]
    pub ipv6: bool,
    /// Subnet, such as 10.20.0.0/16. At most one IPv4 and one IPv6 subnet [default: allocated
    /// automatically].
    #[arg(long, value_name = "CIDR")]
    pub subnet: Vec<String>,
    /// Gateway for the corresponding --subnet [default: its first address].
    #[arg(long, value_name = "ADDRESS")]
    pub gateway: Vec<IpAddr>,
    /// Allocate addresses from this part of the corresponding --subnet [default: the whole subnet].
    #[arg(long, value_name = "CIDR")]
    pub ip_range: Vec<String>,
    /// Set a label (repeatable).
    #[arg(long, short, value_name = "K=V", value_parser = parse::pair)]
    pub label: Vec<(String, String)>,
    /// Set a driver option (repeatable).
    #[arg(long, short, value_name = "K=V", value_parser = parse::pair)]
    pub opt: Vec<(String, String)>,
}
