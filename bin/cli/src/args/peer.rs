//! Arguments of `shoal peer`.

use clap::{ArgGroup, Args, Subcommand};
use clap_complete::ArgValueCandidates;

use super::ListArgs;
use crate::completion;
use crate::output::Format;

/// Subcommands of `peer`.
#[derive(Debug, Subcommand)]
pub enum PeerCommand {
    /// Create a single-use token with which another datacenter becomes a peer.
    Token {
        /// Datacenter name of the other cluster.
        name: String,
        /// Exports.
        #[command(flatten)]
        exports: PeerExports,
        /// Lifetime of the token, at most 7d.
        #[arg(long, value_name = "DURATION", default_value = "1h")]
        expires_in: String,
    },
    /// Peer with the datacenter that created a token.
    Add {
        /// Datacenter name of the other cluster.
        name: String,
        /// The output of `shoal peer token` on that cluster, or - to read it from stdin.
        token: String,
        /// Exports.
        #[command(flatten)]
        exports: PeerExports,
    },
    /// List the peers and the unused tokens.
    #[command(alias = "list")]
    Ls {
        /// Output options.
        #[command(flatten)]
        list: ListArgs,
    },
    /// Show as JSON the managers, exports and imported services of peers.
    Inspect {
        /// Datacenter names.
        #[arg(required = true, add = ArgValueCandidates::new(completion::peers))]
        names: Vec<String>,
        /// Always json; accepted for consistency.
        #[arg(long, value_enum, default_value = "json", hide = true)]
        format: Format,
    },
    /// Replace the services and keys that a peer may access.
    #[command(group(ArgGroup::new("change").required(true).args(["export", "no_exports"])))]
    Update {
        /// Datacenter name.
        #[arg(add = ArgValueCandidates::new(completion::peers))]
        name: String,
        /// Exports.
        #[command(flatten)]
        exports: PeerExports,
        /// Export nothing to the peer.
        #[arg(long)]
        no_exports: bool,
    },
    /// Remove peers and their unused tokens, and close their connections.
    #[command(alias = "remove")]
    Rm {
        /// Datacenter names.
        #[arg(required = true, add = ArgValueCandidates::new(completion::peers))]
        names: Vec<String>,
    },
}

/// The grants that this cluster gives to a peer.
#[derive(Debug, Args)]
pub struct PeerExports {
    /// Allow the peer to access a service or keys of this cluster, such as service:web:read or
    /// key:app/*:write. Repeatable.
    #[arg(long, value_name = "GRANT")]
    pub export: Vec<String>,
}
