//! Arguments of `shoal consul-token`, `shoal kv` and `shoal catalog`.

use std::ffi::OsString;
use std::path::PathBuf;

use clap::{Args, Subcommand};
use clap_complete::ArgValueCandidates;

use super::ListArgs;
use crate::completion;
use crate::output::Format;

/// Subcommands of `token`.
#[derive(Debug, Subcommand)]
pub enum TokenCommand {
    /// Create a token and print its secret, which cannot be shown again.
    Create {
        /// Token name.
        name: String,
        /// Allow access to services, keys, nodes or addresses, such as service:web:read or
        /// key:app/*:write. Repeatable.
        #[arg(long, required = true, value_name = "GRANT")]
        grant: Vec<String>,
        /// Lifetime of the token, such as 12h or 30d. By default, it never expires.
        #[arg(long, value_name = "DURATION")]
        expires_in: Option<String>,
    },
    /// List the tokens and their grants.
    #[command(alias = "list")]
    Ls {
        /// Output options.
        #[command(flatten)]
        list: ListArgs,
    },
    /// Revoke tokens and end their blocking queries.
    #[command(alias = "remove")]
    Rm {
        /// Token names.
        #[arg(required = true, add = ArgValueCandidates::new(completion::tokens))]
        names: Vec<String>,
    },
}

/// Subcommands of `kv`.
#[derive(Debug, Subcommand)]
pub enum KvCommand {
    /// Print the value of a key. If stdout is not a terminal, print exactly the stored bytes.
    Get {
        /// Key.
        key: String,
        /// Read options.
        #[command(flatten)]
        read: ReadArgs,
        /// Output format. With json, also print the indexes, flags and lock holder.
        #[arg(long, value_enum, default_value_t)]
        format: Format,
    },
    /// Set the value of a key.
    Put {
        /// Key.
        key: String,
        /// Value.
        #[arg(required_unless_present = "file", allow_negative_numbers = true)]
        value: Option<OsString>,
        /// Read the value from this file, or from stdin if it is -.
        #[arg(long, conflicts_with = "value", value_name = "PATH")]
        file: Option<PathBuf>,
        /// Write options.
        #[command(flatten)]
        write: WriteArgs,
    },
    /// List the keys that start with a prefix.
    #[command(alias = "list")]
    Ls {
        /// Prefix. By default, list all keys.
        prefix: Option<String>,
        /// Read options.
        #[command(flatten)]
        read: ReadArgs,
        /// Output options.
        #[command(flatten)]
        list: ListArgs,
    },
    /// Delete a key.
    #[command(alias = "remove")]
    Rm {
        /// Key.
        #[arg(value_parser = clap::builder::NonEmptyStringValueParser::new())]
        key: String,
        /// Delete all keys that start with KEY.
        #[arg(long, conflicts_with = "cas")]
        recursive: bool,
        /// Write options.
        #[command(flatten)]
        write: WriteArgs,
    },
}

/// Subcommands of `catalog`.
#[derive(Debug, Subcommand)]
pub enum CatalogCommand {
    /// List the services and their tags.
    #[command(alias = "ls")]
    Services {
        /// Read options.
        #[command(flatten)]
        read: ReadArgs,
        /// Output options.
        #[command(flatten)]
        list: ListArgs,
    },
    /// List the instances of a service, with their addresses and health.
    Instances {
        /// Service name.
        service: String,
        /// Only list instances whose checks all pass. If there are none, list those of the service's
        /// failover datacenter.
        #[arg(long)]
        passing: bool,
        /// Read options.
        #[command(flatten)]
        read: ReadArgs,
        /// Output options.
        #[command(flatten)]
        list: ListArgs,
    },
    /// List the cluster's members and the registered external nodes.
    Nodes {
        /// Read options.
        #[command(flatten)]
        read: ReadArgs,
        /// Output options.
        #[command(flatten)]
        list: ListArgs,
    },
    /// List the health checks.
    Checks {
        /// Read options.
        #[command(flatten)]
        read: ReadArgs,
        /// Output options.
        #[command(flatten)]
        list: ListArgs,
    },
}

/// Flags of reads from the catalog and the key-value store.
#[derive(Debug, Args)]
pub struct ReadArgs {
    /// Read from this peer datacenter.
    #[arg(long, value_name = "NAME", add = ArgValueCandidates::new(completion::peers))]
    pub datacenter: Option<String>,
    /// Accept a result that may be outdated. This works without quorum.
    #[arg(long)]
    pub stale: bool,
}

/// Flags of writes to the key-value store.
#[derive(Debug, Args)]
pub struct WriteArgs {
    /// Write to this peer datacenter.
    #[arg(long, value_name = "NAME", add = ArgValueCandidates::new(completion::peers))]
    pub datacenter: Option<String>,
    /// Fail unless the key has this modify index. Index 0 requires that the key does not exist.
    #[arg(long, value_name = "INDEX")]
    pub cas: Option<u64>,
}
