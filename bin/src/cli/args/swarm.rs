//! `shoal swarm …`.

use std::path::PathBuf;

use clap::{Args, Subcommand, ValueEnum};

use super::super::output::Format;
use super::super::parse;

/// What to do with the cluster.
#[derive(Debug, Subcommand)]
pub enum SwarmVerb {
    /// Begin a cluster with this node.
    Init(InitArgs),
    /// Join a cluster as what the token allows.
    Join(JoinArgs),
    /// Show, or change, the token that lets nodes in.
    JoinToken {
        /// For workers or managers.
        role: TokenRole,
        /// Make a new token; the old one is refused from then on.
        #[arg(long)]
        rotate: bool,
        /// Print the token alone.
        #[arg(long, short)]
        quiet: bool,
        /// table or json.
        #[arg(long, value_enum, default_value_t)]
        format: Format,
    },
    /// Give this node the new addresses of managers that have moved.
    SetManagers {
        /// Manager addresses.
        #[arg(required = true, value_name = "HOST[:PORT]")]
        remotes: Vec<String>,
    },
    /// Leave the cluster.
    Leave {
        /// Leave though the cluster may lose its quorum or its last manager by it.
        #[arg(long, short)]
        force: bool,
    },
    /// Change the cluster's settings.
    Update(SwarmUpdate),
    /// Unlock a manager that was started locked. The key is read from standard input.
    Unlock,
    /// Show, or change, the key that unlocks managers after their start.
    UnlockKey {
        /// Make a new key; managers that are up are locked with it at once.
        #[arg(long)]
        rotate: bool,
        /// Print the key alone.
        #[arg(long, short)]
        quiet: bool,
        /// table or json.
        #[arg(long, value_enum, default_value_t)]
        format: Format,
    },
    /// Print the cluster's root certificate, or replace it.
    Ca(CaArgs),
}

/// Flags of `ca`.
#[derive(Debug, Clone, Default, Args)]
pub struct CaArgs {
    /// Replace the root: every node gets a new certificate, no connection breaks, and the join tokens change at the end.
    #[arg(long)]
    pub rotate: bool,
    /// With --rotate: the certificate of an authority of yours, PEM.
    #[arg(long, value_name = "FILE", requires = "rotate", requires = "ca_key")]
    pub ca_cert: Option<PathBuf>,
    /// Its key, PEM (PKCS #8).
    #[arg(long, value_name = "FILE", requires = "rotate", requires = "ca_cert")]
    pub ca_key: Option<PathBuf>,
    /// With --rotate: life of node certificates from now on.
    #[arg(long, value_parser = parse::duration, value_name = "DURATION", requires = "rotate")]
    pub cert_expiry: Option<i64>,
    /// Known from Docker, and refused: the cluster signs its certificates itself.
    #[arg(long, value_name = "TEXT", requires = "rotate", hide = true)]
    pub external_ca: Option<String>,
    /// With --rotate: return at once.
    #[arg(long, short, requires = "rotate")]
    pub detach: bool,
    /// table (PEM) or json.
    #[arg(long, value_enum, default_value_t)]
    pub format: Format,
}

/// Whether the cluster replaces its root by itself when a manager has left that knows the key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum RotateCa {
    /// Ten minutes after the first has left, and once an hour at most.
    Auto,
    /// Only when it is told to.
    Manual,
}

/// Whom a token lets in.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum TokenRole {
    /// Workers.
    Worker,
    /// Managers.
    Manager,
}

/// Settings of a cluster.
#[derive(Debug, Clone, Default, Args)]
pub struct SwarmUpdate {
    /// Lock managers: after a start each needs the unlock key [default where the flag is given: true].
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "BOOL")]
    pub autolock: Option<bool>,
    /// Life of node certificates.
    #[arg(long, value_parser = parse::duration, value_name = "DURATION")]
    pub cert_expiry: Option<i64>,
    /// Time between two heartbeats of a node.
    #[arg(long, value_parser = parse::duration, value_name = "DURATION")]
    pub dispatcher_heartbeat: Option<i64>,
    /// How long a node must be down before its tasks are replaced: a duration, never, or default.
    #[arg(long, value_name = "DURATION")]
    pub failure_delay: Option<String>,
    /// Ended tasks kept for each slot.
    #[arg(long, value_name = "N")]
    pub task_history_limit: Option<i64>,
    /// Raft entries between two snapshots.
    #[arg(long, value_name = "N")]
    pub snapshot_interval: Option<u64>,
    /// Old raft snapshots kept.
    #[arg(long, value_name = "N")]
    pub max_snapshots: Option<u64>,
    /// What of their hosts services may ask for: privileged, devices, gpus, ipc, pid, with commas between; all, or none.
    #[arg(long, value_name = "WORDS")]
    pub allow: Option<String>,
    /// End an upgrade: nodes that run an older release than this, such as 0.1, neither manage nor join from now on. It cannot be taken back.
    #[arg(long, value_name = "RELEASE")]
    pub release: Option<String>,
    /// Replace the root certificate by itself when a manager was demoted or removed: it knows the key, and the tokens. They change with it.
    #[arg(long, value_enum, value_name = "WORD")]
    pub rotate_ca: Option<RotateCa>,
}

/// Flags of `init`.
#[derive(Debug, Args)]
pub struct InitArgs {
    /// Address for the other nodes: ADDR[:PORT].
    #[arg(long, value_name = "ADDR[:PORT]", default_value = "")]
    pub advertise_addr: String,
    /// Address that Docker's command line would listen on; Shoal's is set when `node` starts.
    #[arg(long, value_name = "ADDR:PORT", default_value = "0.0.0.0:2377", hide_short_help = true)]
    pub listen_addr: String,
    /// active, pause or drain.
    #[arg(long, default_value = "active", value_name = "WORD")]
    pub availability: super::node::Availability,
    /// Go on alone from this node's state after the majority is lost for good.
    #[arg(long)]
    pub force_new_cluster: bool,
    /// Range that networks get theirs from; repeatable [default: 10.128.0.0/9].
    #[arg(long, value_name = "CIDR")]
    pub default_addr_pool: Vec<String>,
    /// Length of their prefix [default: 24, or 20 where no --default-addr-pool is said].
    #[arg(long, value_name = "N")]
    pub default_addr_pool_mask_length: Option<u8>,
    /// Settings.
    #[command(flatten)]
    pub settings: SwarmUpdate,
}

/// Flags of `join`.
#[derive(Debug, Args)]
pub struct JoinArgs {
    /// The join token.
    #[arg(long, env = "SHOAL_JOIN_TOKEN", hide_env_values = true)]
    pub token: String,
    /// Address for the other nodes: ADDR[:PORT].
    #[arg(long, value_name = "ADDR[:PORT]", default_value = "")]
    pub advertise_addr: String,
    /// Address that Docker's command line would listen on; Shoal's is set when `node` starts.
    #[arg(long, value_name = "ADDR:PORT", default_value = "0.0.0.0:2377", hide_short_help = true)]
    pub listen_addr: String,
    /// active, pause or drain.
    #[arg(long, default_value = "active", value_name = "WORD")]
    pub availability: super::node::Availability,
    /// Managers: HOST:PORT.
    #[arg(required = true, value_name = "HOST:PORT")]
    pub remotes: Vec<String>,
}
