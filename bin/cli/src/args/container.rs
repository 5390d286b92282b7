//! Arguments of `shoal container` and `shoal simulate container`.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use clap_complete::ArgValueCandidates;
use serde_json::Value;

use super::ListArgs;
use crate::args::values;
use crate::output::Format;
use crate::{completion, parse};

/// Subcommands of `container`.
#[derive(Debug, Subcommand)]
pub enum ContainerCommand {
    /// List the cluster containers of all nodes, including stopped ones.
    #[command(aliases = ["list", "ps"])]
    Ls {
        /// Only list the containers of this node.
        #[arg(long, add = ArgValueCandidates::new(completion::nodes))]
        node: Option<String>,
        /// Do not truncate IDs and messages.
        #[arg(long)]
        no_trunc: bool,
        /// Output options.
        #[command(flatten)]
        list: ListArgs,
    },
    /// Explain a container's placement: how eligible nodes rank and why others are excluded.
    Explain {
        /// Container ID or name.
        #[arg(add = ArgValueCandidates::new(completion::containers))]
        container: String,
        /// List every node, even in large clusters.
        #[arg(long, short)]
        all: bool,
        /// Output format.
        #[arg(long, value_enum, default_value_t)]
        format: Format,
    },
}

/// Subcommands of `plan container`.
#[derive(Debug, Subcommand)]
pub enum PlanContainerCommand {
    /// Preview where `docker run` would place a container. Fails if no node is suitable.
    #[command(alias = "create")]
    Run(Box<RunArgs>),
}

/// The flags of `docker run` that affect placement.
#[derive(Debug, Args)]
#[command(after_help = "Also accepts and ignores -d, -i, -t, -u, -w, --rm, --init, --read-only, --restart, \
         --entrypoint, --hostname and --network-alias.")]
pub struct RunArgs {
    /// Container name.
    #[arg(long)]
    pub name: Option<String>,
    /// Set an environment variable, constraint or affinity, such as constraint:storage==ssd
    /// (repeatable).
    #[arg(long, short, value_name = "ENTRY")]
    pub env: Vec<String>,
    /// Set a container label (repeatable).
    #[arg(long, short, value_name = "K=V", value_parser = parse::pair)]
    pub label: Vec<(String, String)>,
    /// Memory to reserve.
    #[arg(long, short, value_name = "BYTES", value_parser = parse::bytes)]
    pub memory: Option<i64>,
    /// CPUs to reserve.
    #[arg(long, value_name = "CPUS", value_parser = parse::cpus)]
    pub cpus: Option<i64>,
    /// CPU shares. A value up to the CPU count of a manager or two nodes reserves that many CPUs.
    #[arg(long, short, value_name = "N")]
    pub cpu_shares: Option<u32>,
    /// Publish a port: [[ADDRESS:]HOST_PORT:]PORT[/PROTOCOL] (repeatable).
    #[arg(long, short, value_name = "PORT", value_parser = values::ports)]
    pub publish: Vec<Value>,
    /// Publish all exposed ports on ports that the cluster allocates.
    #[arg(long, short = 'P')]
    pub publish_all: bool,
    /// Expose a port. With --network host, it must be free on the node (repeatable).
    #[arg(long, value_name = "PORT", value_parser = values::target_port)]
    pub expose: Vec<(u16, String)>,
    /// Mount a volume or a host path: [SOURCE:]TARGET[:OPTIONS] (repeatable).
    #[arg(long, short, value_name = "MOUNT")]
    pub volume: Vec<String>,
    /// Mount the volumes of another container (repeatable).
    #[arg(long, value_name = "CONTAINER")]
    pub volumes_from: Vec<String>,
    /// Link to another container: NAME[:ALIAS] (repeatable).
    #[arg(long, value_name = "CONTAINER")]
    pub link: Vec<String>,
    /// Network name, host, or container:NAME.
    #[arg(long, alias = "net")]
    pub network: Option<String>,
    /// Request privileged mode, which the cluster must allow.
    #[arg(long)]
    pub privileged: bool,
    /// Hides the global `--out`, because a container plan cannot be saved.
    #[arg(long, hide = true)]
    pub out: Option<PathBuf>,
    #[command(flatten)]
    ignored: IgnoredRunArgs,
    /// Image name.
    pub image: String,
    /// Command and arguments. They do not affect placement.
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    pub command: Vec<String>,
}

// Common flags of `docker run` that do not affect placement.
#[derive(Debug, Args)]
struct IgnoredRunArgs {
    #[arg(long, short, hide = true)]
    detach: bool,
    #[arg(long, short, hide = true)]
    interactive: bool,
    #[arg(long, short, hide = true)]
    tty: bool,
    #[arg(long, short, hide = true)]
    user: Option<String>,
    #[arg(long, short, hide = true)]
    workdir: Option<String>,
    #[arg(long, hide = true)]
    rm: bool,
    #[arg(long, hide = true)]
    init: bool,
    #[arg(long, hide = true)]
    read_only: bool,
    #[arg(long, hide = true)]
    restart: Option<String>,
    #[arg(long, hide = true)]
    entrypoint: Option<String>,
    #[arg(long, hide = true)]
    hostname: Option<String>,
    #[arg(long, hide = true)]
    network_alias: Vec<String>,
}
