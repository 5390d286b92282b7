//! Arguments of `shoal stack`.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use clap_complete::ArgValueCandidates;
use shoal_stack::deploy::variables::Choice;

use super::{ConvergeArgs, ListArgs, LogOptions, PsArgs};
use crate::completion;

/// Subcommands of `stack`.
#[derive(Debug, Subcommand)]
pub enum StackCommand {
    /// Create or update a stack as one release. Unchanged services are left alone.
    #[command(alias = "up")]
    Deploy(Box<StackDeploy>),
    /// List the releases of a stack, or show the steps and changes of one.
    History {
        /// Stack name.
        #[arg(add = ArgValueCandidates::new(completion::stacks))]
        stack: String,
        /// Number of the release to show.
        #[arg(conflicts_with = "quiet")]
        release: Option<u32>,
        /// Output options.
        #[command(flatten)]
        list: ListArgs,
    },
    /// Return all services of a stack to an earlier release. Migrations are neither run nor undone.
    Rollback {
        /// The release to return to.
        #[command(flatten)]
        target: StackRollback,
        /// Wait options.
        #[command(flatten)]
        converge: ConvergeArgs,
    },
    /// Stop the release that is in progress, and any that waits for it.
    Cancel {
        /// Stack name.
        #[arg(add = ArgValueCandidates::new(completion::stacks))]
        stack: String,
        /// Wait options.
        #[command(flatten)]
        converge: ConvergeArgs,
    },
    /// Validate Compose files and print the merged result with variables substituted.
    Config {
        /// Compose file options.
        #[command(flatten)]
        files: ProjectArgs,
    },
    /// List stacks.
    #[command(alias = "list")]
    Ls {
        /// Output options.
        #[command(flatten)]
        list: ListArgs,
    },
    /// List the services in a stack.
    Services {
        /// Stack name.
        #[arg(add = ArgValueCandidates::new(completion::stacks))]
        stack: String,
        /// Output options.
        #[command(flatten)]
        list: ListArgs,
    },
    /// List the tasks in a stack.
    Ps {
        /// Stack name.
        #[arg(add = ArgValueCandidates::new(completion::stacks))]
        stack: String,
        /// Filter and output options.
        #[command(flatten)]
        ps: PsArgs,
    },
    /// Fetch the logs of all services in a stack.
    #[command(hide = true)]
    Logs {
        /// Stack name.
        #[arg(add = ArgValueCandidates::new(completion::stacks))]
        stack: String,
        /// Log options.
        #[command(flatten)]
        options: LogOptions,
    },
    /// Remove one or more stacks with their networks, secrets and configs. Volumes are kept by default.
    #[command(aliases = ["remove", "down"])]
    Rm {
        /// Stack names.
        #[arg(required = true, add = ArgValueCandidates::new(completion::stacks))]
        stacks: Vec<String>,
        /// Also delete the settings, variables and volumes of the stacks, except external volumes and
        /// those that others use. It lists the data, and asks first.
        #[arg(long)]
        volumes: bool,
        /// Do not ask for confirmation.
        #[arg(long, short, requires = "volumes")]
        yes: bool,
        /// Wait options.
        #[command(flatten)]
        converge: ConvergeArgs,
    },
}

/// Options that select the files of a Compose project.
#[derive(Debug, Clone, Default, Args)]
pub struct ProjectArgs {
    /// Compose file, or - for stdin. Later files override earlier ones [default: compose.yaml or
    /// similar in the current directory].
    #[arg(long, short, value_name = "FILE")]
    pub compose_file: Vec<PathBuf>,
    /// Read variables from a file (repeatable) [default: .env next to the first Compose file].
    #[arg(long, value_name = "FILE")]
    pub env_file: Vec<PathBuf>,
    /// Enable the services of a profile, or * for all (repeatable).
    #[arg(long, value_name = "NAME", env = "COMPOSE_PROFILES", value_delimiter = ',')]
    pub profile: Vec<String>,
}

/// Flags that confirm changes which would otherwise stop a release.
#[derive(Debug, Clone, Default, Args)]
pub struct AcceptArgs {
    /// Let services start without the data in this volume or host directory, which is kept (repeatable).
    #[arg(long, value_name = "VOLUME")]
    pub leave_data: Vec<String>,
    /// Keep the release even if requests that have succeeded now get 4xx, as after adding a login.
    #[arg(long = "accept-4xx")]
    pub accepts_client_errors: bool,
}

impl From<AcceptArgs> for shoal_stack::submission::Accepted {
    fn from(flags: AcceptArgs) -> Self {
        Self { left_data: flags.leave_data, client_errors: flags.accepts_client_errors }
    }
}

/// Flags of `stack deploy`.
#[derive(Debug, Clone, Default, Args)]
pub struct StackDeploy {
    /// Stack name [default: the Compose file's top-level name].
    pub stack: Option<String>,
    /// Compose file options.
    #[command(flatten)]
    pub files: ProjectArgs,
    /// Remove services that are no longer in the Compose files.
    #[arg(long)]
    pub prune: bool,
    /// Send your registry credentials to the cluster.
    #[arg(long)]
    pub with_registry_auth: bool,
    /// Replace a stack that `shoal deploy` has deployed, which reads its files with other rules.
    #[arg(long)]
    pub change_dialect: bool,
    /// Intended changes.
    #[command(flatten)]
    pub accept: AcceptArgs,
    /// Wait options.
    #[command(flatten)]
    pub converge: ConvergeArgs,
}

/// Arguments of `stack rollback`.
#[derive(Debug, Clone, Args)]
pub struct StackRollback {
    /// Stack name.
    #[arg(add = ArgValueCandidates::new(completion::stacks))]
    pub stack: String,
    /// Release number from `shoal stack history` [default: the previous successful release].
    #[arg(long, value_name = "RELEASE")]
    pub to: Option<u32>,
    /// Keep the stack's variables if that release has others, or replace them [default: ask].
    #[arg(long, value_name = "CHOICE", value_parser = super::deploy::variable_choice())]
    pub variables: Option<Choice>,
    /// For files that both the project and the application have changed: keep the application's version,
    /// or replace it and move it to another volume [default: fail].
    #[arg(long, value_name = "CHOICE", value_parser = ["keep", "replace"])]
    pub conflicts: Option<String>,
    /// Let services start without the data in this volume or host directory, which is kept (repeatable).
    #[arg(long, value_name = "VOLUME")]
    pub leave_data: Vec<String>,
}
