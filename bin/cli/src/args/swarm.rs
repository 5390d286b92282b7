//! Arguments of the `shoal cluster` commands that Docker has under `swarm`.

use std::path::PathBuf;

use clap::{Args, Subcommand, ValueEnum};

use crate::output::Format;
use crate::parse;

/// Subcommands of `cluster` for membership, settings and keys.
#[derive(Debug, Subcommand)]
pub enum SwarmCommand {
    /// Start a cluster on this node, after installing Shoal by hand.
    Init(Box<InitArgs>),
    /// Join a cluster as a worker or manager, depending on the token.
    Join(JoinArgs),
    /// Show or rotate a join token.
    JoinToken {
        /// Role that the token grants.
        role: TokenRole,
        /// Generate a new token and invalidate the old one.
        #[arg(long)]
        rotate: bool,
        /// Only display the token.
        #[arg(long, short)]
        quiet: bool,
        /// Output format.
        #[arg(long, value_enum, default_value_t)]
        format: Format,
    },
    /// Set the manager addresses that this node connects to, after the managers have moved.
    SetManagers {
        /// Manager addresses.
        #[arg(required = true, value_name = "HOST[:PORT]")]
        remotes: Vec<String>,
    },
    /// Leave the cluster.
    Leave {
        /// Leave even if the cluster may lose its quorum or its last manager, or containers remain.
        #[arg(long, short)]
        force: bool,
    },
    /// Update the cluster's settings.
    Update(Box<SwarmUpdate>),
    /// Unlock a locked manager. The key is read from stdin.
    Unlock,
    /// Show or rotate the key that unlocks managers after a restart.
    UnlockKey {
        /// Generate a new key. Running managers switch to it immediately.
        #[arg(long)]
        rotate: bool,
        /// Only display the key.
        #[arg(long, short)]
        quiet: bool,
        /// Output format.
        #[arg(long, value_enum, default_value_t)]
        format: Format,
    },
    /// Display or rotate the root CA certificate.
    Ca(CaArgs),
}

/// Flags of `ca`.
#[derive(Debug, Clone, Default, Args)]
pub struct CaArgs {
    /// Rotate the root CA. Every node gets a new certificate without dropping connections, and then
    /// the join tokens change.
    #[arg(long)]
    pub rotate: bool,
    /// PEM certificate of your own CA to rotate to (requires --rotate).
    #[arg(long, value_name = "FILE", requires = "rotate", requires = "ca_key")]
    pub ca_cert: Option<PathBuf>,
    /// PEM key (PKCS #8) for --ca-cert.
    #[arg(long, value_name = "FILE", requires = "rotate", requires = "ca_cert")]
    pub ca_key: Option<PathBuf>,
    /// New validity period for node certificates (requires --rotate).
    #[arg(long, value_parser = parse::duration, value_name = "DURATION", requires = "rotate")]
    pub cert_expiry: Option<i64>,
    /// Docker flag that is always rejected, because the cluster signs its own certificates.
    #[arg(long, value_name = "TEXT", requires = "rotate", hide = true)]
    pub external_ca: Option<String>,
    /// Exit immediately instead of waiting for the rotation (requires --rotate).
    #[arg(long, short, requires = "rotate")]
    pub detach: bool,
    /// Output format (table prints PEM).
    #[arg(long, value_enum, default_value_t)]
    pub format: Format,
}

/// Whether the root CA is rotated automatically after a manager leaves, because that manager had
/// the CA key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum RotateCa {
    /// Rotate ten minutes after the first manager leaves, at most once per hour.
    Auto,
    /// Rotate only on request.
    Manual,
}

/// Role that a join token grants.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum TokenRole {
    /// Token for joining as a worker.
    Worker,
    /// Token for joining as a manager.
    Manager,
}

/// Cluster settings.
#[derive(Debug, Clone, Default, Args)]
pub struct SwarmUpdate {
    /// Require the unlock key to start a manager (the flag alone means true).
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "BOOL")]
    pub autolock: Option<bool>,
    /// Validity period for node certificates.
    #[arg(long, value_parser = parse::duration, value_name = "DURATION")]
    pub cert_expiry: Option<i64>,
    /// Interval between node heartbeats.
    #[arg(long, value_parser = parse::duration, value_name = "DURATION")]
    pub dispatcher_heartbeat: Option<i64>,
    /// How long a node must be down before its tasks are replaced: a duration, never, or default.
    #[arg(long, value_name = "DURATION")]
    pub failure_delay: Option<String>,
    /// How to choose a node for a cluster container: spread, binpack, random, or default.
    #[arg(long, value_name = "STRATEGY")]
    pub placement_strategy: Option<String>,
    /// Fraction by which cluster containers may exceed a node's CPUs and memory, such as 0.05, or
    /// default.
    #[arg(long, value_name = "FRACTION", allow_negative_numbers = true)]
    pub placement_overcommit: Option<String>,
    /// Serve the Consul API and the .consul DNS zone on every node (the flag alone means true).
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "BOOL")]
    pub consul_api: Option<bool>,
    /// The cluster's name in the service catalog and for its peers, or default.
    #[arg(long, value_name = "NAME")]
    pub datacenter: Option<String>,
    /// Shortest TTL that a session of the key-value store may have: a duration, or default.
    #[arg(long, value_name = "DURATION")]
    pub session_ttl_min: Option<String>,
    /// Size up to which the cluster state may grow: a size such as 1g, or default.
    #[arg(long, value_name = "SIZE")]
    pub state_budget: Option<String>,
    /// Number of stopped tasks to keep per slot.
    #[arg(long, value_name = "N")]
    pub task_history_limit: Option<i64>,
    /// Number of log entries between Raft snapshots.
    #[arg(long, value_name = "N")]
    pub snapshot_interval: Option<u64>,
    /// Number of old Raft snapshots to keep.
    #[arg(long, value_name = "N")]
    pub max_snapshots: Option<u64>,
    /// Set the host access that services and cluster containers may use: all, none, or a
    /// comma-separated list of privileged, devices, gpus, ipc, pid and local-urls.
    #[arg(long, value_name = "WORDS")]
    pub allow: Option<String>,
    /// Finalize an upgrade to this version, such as 0.4. Older nodes can no longer join or be
    /// managers. This cannot be undone.
    #[arg(long, value_name = "VERSION")]
    pub min_version: Option<String>,
    /// Whether to rotate the root CA and join tokens automatically after a manager is demoted or
    /// removed, since it had access to both.
    #[arg(long, value_enum, value_name = "WORD")]
    pub rotate_ca: Option<RotateCa>,
}

/// Flags of `init`.
#[derive(Debug, Args)]
pub struct InitArgs {
    /// Address advertised to other nodes.
    #[arg(long, value_name = "ADDR[:PORT]", default_value = "")]
    pub advertise_addr: String,
    /// IP address or interface on which this node receives UDP traffic from other nodes. Overrides
    /// the daemon's --listen, except that the default value leaves it unchanged.
    #[arg(long, value_name = "ADDR[:PORT]", default_value = "0.0.0.0:2377", hide_short_help = true)]
    pub listen_addr: String,
    /// Availability of the node.
    #[arg(long, default_value = "active", value_name = "WORD")]
    pub availability: super::node::Availability,
    /// Create a single-manager cluster from this node's state after quorum is permanently lost.
    /// It keeps all settings, and only --autolock can be added.
    #[arg(long)]
    pub force_new_cluster: bool,
    /// Address pool for network subnets (repeatable) [default: 10.128.0.0/9].
    #[arg(long, value_name = "CIDR")]
    pub default_addr_pool: Vec<String>,
    /// Prefix length of subnets from the pool [default: 24 with --default-addr-pool, otherwise 20].
    #[arg(long, value_name = "N")]
    pub default_addr_pool_mask_length: Option<u8>,
    /// Has no effect, because overlay traffic uses the port of --advertise-addr.
    #[arg(long, value_name = "PORT", hide_short_help = true)]
    pub data_path_port: Option<u16>,
    /// Cluster settings.
    #[command(flatten)]
    pub settings: SwarmUpdate,
}

/// Flags of `join`.
#[derive(Debug, Args)]
pub struct JoinArgs {
    /// Join token.
    #[arg(long, env = "SHOAL_JOIN_TOKEN", hide_env_values = true)]
    pub token: String,
    /// Address advertised to other nodes.
    #[arg(long, value_name = "ADDR[:PORT]", default_value = "")]
    pub advertise_addr: String,
    /// IP address or interface on which this node receives UDP traffic from other nodes. Overrides
    /// the daemon's --listen, except that the default value leaves it unchanged.
    #[arg(long, value_name = "ADDR[:PORT]", default_value = "0.0.0.0:2377", hide_short_help = true)]
    pub listen_addr: String,
    /// Availability of the node.
    #[arg(long, default_value = "active", value_name = "WORD")]
    pub availability: super::node::Availability,
    /// Manager addresses.
    #[arg(required = true, value_name = "HOST:PORT")]
    pub remotes: Vec<String>,
}
