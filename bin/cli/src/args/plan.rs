//! Arguments of `shoal simulate`, `--dry-run` and `shoal apply`.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use clap_complete::ArgValueCandidates;

use super::{ConvergeArgs, CreateArgs, PlanContainerCommand, StackDeploy, StackRollback, UpdateArgs};
use crate::args::values;
use crate::completion;
use crate::output::Format;

/// Flags of `plan`.
#[derive(Debug, Args)]
#[command(
    after_help = "+ start or create, - stop or remove, ~ change or replace in place, > move, ! wait for a \
         node,\n= stay on a drained or lost node.\nExit codes with --detailed-exitcode: 0 no \
         changes, 1 failure, 2 changes pending."
)]
pub struct PlanArgs {
    /// Output options.
    #[command(flatten)]
    pub flags: PlanFlags,
    /// Change to preview.
    #[command(subcommand)]
    pub subcommand: PlanCommand,
}

/// Options for printing and saving a plan.
#[derive(Debug, Clone, Default, Args)]
#[command(next_help_heading = "Plan")]
pub struct PlanFlags {
    /// Save the plan to a file for `shoal apply`.
    #[arg(long, global = true, value_name = "FILE")]
    pub out: Option<PathBuf>,
    /// Output format.
    #[arg(long, global = true, value_enum, default_value_t)]
    pub format: Format,
    /// List every task, even for large services.
    #[arg(long, global = true)]
    pub all: bool,
    /// Exit with 0 if there are no changes, 1 on error and 2 if there are changes.
    #[arg(long, global = true)]
    pub detailed_exitcode: bool,
}

/// Subcommands of `plan`. They mirror the commands that make the changes.
#[derive(Debug, Subcommand)]
pub enum PlanCommand {
    /// Preview a change to services.
    #[command(subcommand, hide = true)]
    Service(PlanServiceCommand),
    /// Preview a change to stacks.
    #[command(subcommand, hide = true)]
    Stack(PlanStackCommand),
    /// Preview the placement of a cluster container.
    #[command(subcommand)]
    Container(PlanContainerCommand),
    /// Preview a change to nodes, or their failure.
    #[command(subcommand)]
    Node(PlanNodeCommand),
    /// Preview how the current load would scale autoscaled services.
    Load,
    /// Show a saved plan.
    #[command(hide = true)]
    Show {
        /// Plan file.
        file: PathBuf,
    },
}

/// Subcommands of `plan service`.
#[derive(Debug, Subcommand)]
pub enum PlanServiceCommand {
    /// Preview creating a service.
    Create(Box<CreateArgs>),
    /// Preview updating a service.
    Update(Box<UpdateArgs>),
    /// Preview scaling services.
    Scale {
        /// Services and their new replica counts.
        #[arg(required = true, value_name = "SERVICE=REPLICAS", value_parser = values::scale)]
        targets: Vec<(String, u64)>,
    },
    /// Preview rolling back a service.
    Rollback {
        /// Service ID or name.
        #[arg(add = ArgValueCandidates::new(completion::services))]
        service: String,
    },
    /// Preview removing services.
    Rm {
        /// Service IDs or names.
        #[arg(required = true, add = ArgValueCandidates::new(completion::services))]
        services: Vec<String>,
    },
}

/// Subcommands of `plan stack`.
#[derive(Debug, Subcommand)]
pub enum PlanStackCommand {
    /// Preview deploying or updating a stack.
    Deploy(Box<StackDeploy>),
    /// Preview rolling back a stack.
    Rollback(StackRollback),
    /// Preview removing stacks.
    Rm {
        /// Stack names.
        #[arg(required = true, add = ArgValueCandidates::new(completion::stacks))]
        stacks: Vec<String>,
    },
}

/// Subcommands of `plan node`.
#[derive(Debug, Subcommand)]
pub enum PlanNodeCommand {
    /// Preview making nodes active.
    Active(NodeNames),
    /// Preview pausing nodes.
    Pause(NodeNames),
    /// Preview draining nodes.
    Drain {
        /// Nodes to drain.
        #[command(flatten)]
        names: NodeNames,
        /// Stop the remaining tasks this long after the drain starts.
        #[arg(long, value_name = "DURATION")]
        drain_deadline: Option<String>,
    },
    /// Preview the simultaneous failure of nodes.
    Lost(NodeNames),
    /// Preview removing nodes.
    Rm {
        /// Nodes to remove.
        #[command(flatten)]
        names: NodeNames,
        /// Remove nodes even if they are not down.
        #[arg(long, short)]
        force: bool,
    },
}

/// A list of nodes.
#[derive(Debug, Clone, Args)]
pub struct NodeNames {
    /// Node IDs or names.
    #[arg(required = true, add = ArgValueCandidates::new(completion::nodes))]
    pub nodes: Vec<String>,
}

/// Flags of `apply`.
#[derive(Debug, Clone, Args)]
pub struct ApplyArgs {
    /// Plan file written by `--dry-run --out`.
    pub file: PathBuf,
    /// Wait options.
    #[command(flatten)]
    pub converge: ConvergeArgs,
}
