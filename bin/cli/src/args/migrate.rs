//! Flags of `migrate`.

use clap::Args;

use crate::host::Host;
use crate::parse;

/// Flags of `migrate`.
#[derive(Debug, Clone, Args)]
pub struct MigrateArgs {
    /// Stacks to move, or services that are not part of a stack [default: all].
    #[arg(value_name = "STACK")]
    pub stacks: Vec<String>,
    /// Move from Shoal back to Swarm.
    #[arg(long)]
    pub back: bool,
    /// Print the plan and change nothing. Exit with code 1 if it has incompatibilities.
    #[arg(long)]
    pub dry_run: bool,
    /// Do not ask for confirmation, including for reading the values of secrets.
    #[arg(long, short)]
    pub yes: bool,
    /// Docker engine of a Swarm manager: unix:///PATH, ssh://HOST/SOCKET or http://HOST:PORT (tunnel).
    #[arg(long, value_name = "URL", default_value = "unix:///var/run/docker.sock")]
    pub swarm_host: Host,
    /// Send your registry credentials with the services. They cannot be read from either cluster.
    #[arg(long)]
    pub with_registry_auth: bool,
    /// Maximum time to wait for a stack to stop, and again for it to start. Then exit with code 3.
    #[arg(long, value_parser = parse::duration, value_name = "DURATION", default_value = "5m")]
    pub timeout: i64,
}
