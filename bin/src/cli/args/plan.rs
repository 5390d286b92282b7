//! `shoal plan …` and `shoal apply`.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use clap_complete::ArgValueCandidates;

use super::super::names;
use super::super::output::Format;
use super::super::spec::values;
use super::{ConvergeArgs, CreateArgs, StackDeploy, UpdateArgs};

/// Flags of `plan`.
#[derive(Debug, Args)]
#[command(
    after_help = "+ starts or is created, - stops or is removed, ~ is changed or replaced where it is, > moves, ! waits for a node,\n\
    = stays on a drained or lost node.\n\
    With --detailed-exitcode: 0 nothing would change, 1 failed, 2 something would change."
)]
pub struct PlanArgs {
    /// How it is told.
    #[command(flatten)]
    pub flags: PlanFlags,
    /// The change.
    #[command(subcommand)]
    pub verb: PlanVerb,
}

/// How a plan is told, and whether it is kept.
#[derive(Debug, Clone, Default, Args)]
#[command(next_help_heading = "Plan")]
pub struct PlanFlags {
    /// Keep the plan in this file, for `shoal apply`.
    #[arg(long, global = true, value_name = "FILE")]
    pub out: Option<PathBuf>,
    /// table or json.
    #[arg(long, global = true, value_enum, default_value_t)]
    pub format: Format,
    /// List every task of large services, too.
    #[arg(long, global = true)]
    pub all: bool,
    /// End with 0 if nothing would change, with 1 after a failure, with 2 if something would change.
    #[arg(long, global = true)]
    pub detailed_exitcode: bool,
}

/// What can be planned. The words and flags are those of the commands that do it.
#[derive(Debug, Subcommand)]
pub enum PlanVerb {
    /// A change of services.
    #[command(subcommand)]
    Service(PlanServiceVerb),
    /// A change of stacks.
    #[command(subcommand)]
    Stack(PlanStackVerb),
    /// A change, or the loss, of nodes.
    #[command(subcommand)]
    Node(PlanNodeVerb),
    /// Tell what the present load makes of services that are scaled by it.
    Load,
    /// Tell again what a plan that was kept would do.
    Show {
        /// The file.
        file: PathBuf,
    },
}

/// Changes of services that can be planned.
#[derive(Debug, Subcommand)]
pub enum PlanServiceVerb {
    /// A new service.
    Create(Box<CreateArgs>),
    /// A changed one.
    Update(Box<UpdateArgs>),
    /// Other numbers of replicas.
    Scale {
        /// Which and how many.
        #[arg(required = true, value_name = "SERVICE=REPLICAS", value_parser = values::scale)]
        targets: Vec<(String, u64)>,
    },
    /// The last change taken back.
    Rollback {
        /// Id or name.
        #[arg(add = ArgValueCandidates::new(names::services))]
        service: String,
    },
    /// Services removed.
    Rm {
        /// Ids or names.
        #[arg(required = true, add = ArgValueCandidates::new(names::services))]
        services: Vec<String>,
    },
}

/// Changes of stacks that can be planned.
#[derive(Debug, Subcommand)]
pub enum PlanStackVerb {
    /// What files say, laid over what is there.
    Deploy(Box<StackDeploy>),
    /// Stacks removed.
    Rm {
        /// Their names.
        #[arg(required = true, add = ArgValueCandidates::new(names::stacks))]
        stacks: Vec<String>,
    },
}

/// What can happen to nodes.
#[derive(Debug, Subcommand)]
pub enum PlanNodeVerb {
    /// They take tasks again.
    Active(NodeNames),
    /// They take no new tasks.
    Pause(NodeNames),
    /// They give their tasks away.
    Drain {
        /// The nodes.
        #[command(flatten)]
        names: NodeNames,
        /// Stop the remaining tasks this long after the drain began.
        #[arg(long, value_name = "DURATION")]
        drain_deadline: Option<String>,
    },
    /// They are lost, all at once.
    Lost(NodeNames),
    /// They are removed.
    Rm {
        /// Which.
        #[command(flatten)]
        names: NodeNames,
        /// Also if a node is not down.
        #[arg(long, short)]
        force: bool,
    },
}

/// Some nodes.
#[derive(Debug, Clone, Args)]
pub struct NodeNames {
    /// Ids or names.
    #[arg(required = true, add = ArgValueCandidates::new(names::nodes))]
    pub nodes: Vec<String>,
}

/// Flags of `apply`.
#[derive(Debug, Clone, Args)]
pub struct ApplyArgs {
    /// File that `shoal plan --out` wrote.
    pub file: PathBuf,
    /// How to wait.
    #[command(flatten)]
    pub converge: ConvergeArgs,
}
