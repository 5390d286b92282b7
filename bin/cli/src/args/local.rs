//! Arguments of `shoal demo`, `top`, `ui` and the demo server.

use std::path::PathBuf;

use clap::{Args, Subcommand};

/// Subcommands of `demo`.
#[derive(Debug, Subcommand)]
pub enum DemoCommand {
    /// Start a local three-node cluster with a demo service.
    Up(UpArgs),
    /// Stop and remove the local cluster.
    Down(DownArgs),
}

/// Location of the local cluster.
#[derive(Debug, Clone, Args)]
pub struct DirArgs {
    /// State directory of the local cluster [default: $XDG_STATE_HOME/shoal or
    /// ~/.local/state/shoal].
    #[arg(long, env = "SHOAL_DIR", value_name = "DIR")]
    pub dir: Option<PathBuf>,
}

/// Flags of `up`.
#[derive(Debug, Clone, Args)]
pub struct UpArgs {
    /// State directory.
    #[command(flatten)]
    pub dir: DirArgs,
    /// UDP port that the nodes listen on, at 127.0.0.1, 127.0.0.2 and 127.0.0.3.
    #[arg(long, default_value_t = 2377, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..))]
    pub port: u16,
    /// Metrics TCP port of the first node on 127.0.0.1. The other nodes use the next two ports.
    #[arg(long, default_value_t = 9421, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..65533))]
    pub metrics_port: u16,
    /// Container runtime: unix://PATH of a Docker engine, or process [default: the local engine, if
    /// reachable].
    #[arg(long, value_name = "URL|process")]
    pub engine: Option<String>,
    /// Number of replicas of the demo service.
    #[arg(long, default_value_t = 6, value_name = "N")]
    pub replicas: u64,
    /// Start the cluster without the demo service.
    #[arg(long)]
    pub no_demo: bool,
}

/// Flags of `down`.
#[derive(Debug, Clone, Args)]
pub struct DownArgs {
    /// State directory.
    #[command(flatten)]
    pub dir: DirArgs,
}

/// Flags of `top`.
#[derive(Debug, Clone, Copy, Args)]
pub struct TopArgs {
    /// Print one plain-text snapshot and exit (default when stdout is not a terminal).
    #[arg(long)]
    pub once: bool,
}

/// Flags of `ui`.
#[derive(Debug, Clone, Copy, Args)]
pub struct UiArgs {
    /// TCP port to listen on (0 picks a free port).
    #[arg(long, default_value_t = 0, value_name = "PORT")]
    pub port: u16,
    /// Print the URL without opening a browser.
    #[arg(long)]
    pub no_open: bool,
}

/// Flags of the demo server.
#[derive(Debug, Clone, Args)]
pub struct DemoServerArgs {
    /// HTTP listen address (port 0 picks a free port).
    #[arg(long, default_value = "0.0.0.0:8080")]
    pub listen: std::net::SocketAddr,
}
