//! Arguments of `shoal node`.

use std::fmt;

use clap::{Args, Subcommand, ValueEnum};
use clap_complete::ArgValueCandidates;

use super::{ConvergeArgs, ListArgs, NodeRemove, NodeReplace, PsArgs, SetupArgs};
use crate::completion;
use crate::output::Format;
use crate::parse;

/// Subcommands of `node`.
#[derive(Debug, Subcommand)]
pub enum NodeCommand {
    /// List nodes.
    #[command(alias = "list")]
    Ls {
        /// Output options.
        #[command(flatten)]
        list: ListArgs,
    },
    /// List the tasks and cluster containers on one or more nodes (default: this node).
    Ps {
        /// Node IDs or names.
        #[arg(add = ArgValueCandidates::new(completion::nodes))]
        nodes: Vec<String>,
        /// Filter and output options.
        #[command(flatten)]
        ps: PsArgs,
    },
    /// Display detailed information on one or more nodes.
    Inspect {
        /// Node IDs, names or self.
        #[arg(required = true, add = ArgValueCandidates::new(completion::nodes))]
        nodes: Vec<String>,
        /// Print in a human-friendly format.
        #[arg(long)]
        pretty: bool,
        /// Always json; accepted for consistency.
        #[arg(long, value_enum, default_value = "json", hide = true)]
        format: Format,
    },
    /// Install Shoal on hosts over SSH, and join them to the cluster.
    Add {
        /// The hosts and their setup.
        #[command(flatten)]
        setup: SetupArgs,
        /// Role of the new nodes [default: a cluster of three or more nodes gets three managers].
        #[arg(long, value_name = "WORD")]
        role: Option<Role>,
    },
    /// Replace a live or dead node with a new host, which gets its role and labels.
    Replace(Box<NodeReplace>),
    /// Update a node. Draining waits until all tasks that can move have stopped.
    Update(NodeUpdate),
    /// Drain a node, and wait until all tasks that can move have stopped.
    Drain {
        /// Node ID or name.
        #[arg(add = ArgValueCandidates::new(completion::nodes))]
        node: String,
        /// First move the volumes that pin tasks to the node. If a move fails, the node is not drained.
        #[arg(long, conflicts_with = "detach")]
        with_volumes: bool,
        /// Options for waiting for the moves and the drain.
        #[command(flatten)]
        converge: ConvergeArgs,
    },
    /// Promote one or more nodes to manager, and wait until they are reachable managers.
    Promote {
        /// Node IDs or names.
        #[arg(required = true, add = ArgValueCandidates::new(completion::nodes))]
        nodes: Vec<String>,
    },
    /// Demote one or more managers to worker.
    Demote {
        /// Node IDs or names.
        #[arg(required = true, add = ArgValueCandidates::new(completion::nodes))]
        nodes: Vec<String>,
    },
    /// Move the tasks and volumes off nodes, remove the nodes, and uninstall Shoal over SSH.
    #[command(alias = "remove")]
    Rm(NodeRemove),
}

/// Scheduling availability of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Availability {
    /// Accept new tasks.
    Active,
    /// Keep existing tasks but accept no new ones.
    Pause,
    /// Accept no new tasks and move existing ones to other nodes.
    Drain,
}

impl fmt::Display for Availability {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Active => "active",
            Self::Pause => "pause",
            Self::Drain => "drain",
        })
    }
}

/// Role of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Role {
    /// Run tasks.
    Worker,
    /// Take part in managing the cluster.
    Manager,
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Worker => "worker",
            Self::Manager => "manager",
        })
    }
}

/// Flags of `node update`.
#[derive(Debug, Args)]
pub struct NodeUpdate {
    /// Node ID or name.
    #[arg(add = ArgValueCandidates::new(completion::nodes))]
    pub node: String,
    /// Availability of the node.
    #[arg(long, value_name = "WORD")]
    pub availability: Option<Availability>,
    /// Stop the remaining tasks this long after a drain starts. Also applies to later drains.
    #[arg(long, value_name = "DURATION")]
    pub drain_deadline: Option<String>,
    /// Role of the node.
    #[arg(long, value_name = "WORD")]
    pub role: Option<Role>,
    /// Add or update a label (repeatable).
    #[arg(long, value_name = "K=V", value_parser = parse::pair)]
    pub label_add: Vec<(String, String)>,
    /// Remove a label (repeatable).
    #[arg(long, value_name = "K")]
    pub label_rm: Vec<String>,
    /// Options for waiting for a drain.
    #[command(flatten)]
    pub converge: ConvergeArgs,
}
