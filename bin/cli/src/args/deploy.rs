//! Arguments of `shoal deploy`.

use std::ffi::OsString;
use std::path::PathBuf;

use clap::Args;
use clap::builder::{NonEmptyStringValueParser, PossibleValuesParser, TypedValueParser};
use clap_complete::ArgValueCandidates;
use shoal_stack::deploy::paths::PathFlag;
use shoal_stack::deploy::variables::Choice;

use super::{ConvergeArgs, PsArgs};
use crate::completion;

/// Selects the stack of a Compose project.
#[derive(Debug, Clone, Default, Args)]
pub struct ProjectName {
    /// Name of the project's stack [default: that of the Compose project in this directory].
    #[arg(long, short, value_name = "NAME", add = ArgValueCandidates::new(completion::stacks))]
    pub project_name: Option<String>,
}

pub(super) fn variable_choice() -> impl TypedValueParser<Value = Choice> {
    PossibleValuesParser::new(["keep", "replace"])
        .try_map(|name| Choice::named(&name).ok_or("invalid choice"))
}

/// Flags of `deploy`.
#[derive(Debug, Args)]
pub struct DeployArgs {
    /// Compose file. Later files override earlier ones [default: compose.yaml and its override].
    #[arg(long, short, value_name = "FILE")]
    pub file: Vec<PathBuf>,
    /// The stack.
    #[command(flatten)]
    pub project: ProjectName,
    /// Deploy a temporary copy with its own host names. NAME can be a branch.
    #[arg(long, value_name = "NAME", value_parser = NonEmptyStringValueParser::new())]
    #[arg(conflicts_with_all = ["backup", "copy", "print", "push"])]
    pub preview: Option<String>,
    /// Read variables from a file (repeatable) [default: .env].
    #[arg(long, value_name = "FILE", value_hint = clap::ValueHint::FilePath)]
    pub env_file: Vec<OsString>,
    /// Keep the stack's variables and secrets if local ones differ, or replace them [default: ask].
    #[arg(long, value_name = "CHOICE", value_parser = variable_choice())]
    pub variables: Option<Choice>,
    /// For files that both the project and the application have changed: keep the application's version,
    /// or replace it and move it to another volume [default: fail].
    #[arg(long, value_name = "CHOICE", value_parser = ["keep", "replace"])]
    pub conflicts: Option<String>,
    /// Intended changes.
    #[command(flatten)]
    pub accept: super::stack::AcceptArgs,
    /// Deploy even if this checkout lacks the commit of the live release.
    #[arg(long)]
    pub allow_outdated: bool,
    /// Enable the services of a profile, or * for all (repeatable).
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    pub profile: Vec<String>,
    /// Remove services that are no longer in the project.
    #[arg(long, alias = "prune")]
    pub remove_orphans: bool,
    /// Send your registry credentials to the cluster.
    #[arg(long)]
    pub with_registry_auth: bool,
    /// Replace a stack that `stack deploy` has deployed, which reads its files with other rules.
    #[arg(long)]
    pub change_dialect: bool,
    /// Check the project and show the changes, without building or deploying.
    #[arg(long)]
    pub dry_run: bool,
    /// Print the specs of a first deployment as JSON, without a cluster.
    #[arg(long, conflicts_with = "dry_run")]
    pub print: bool,
    /// Wait options.
    #[command(flatten)]
    pub converge: ConvergeArgs,
    /// Settings that the stack stores.
    #[command(flatten, next_help_heading = "Stored with the stack")]
    pub remembered: RememberedArgs,
    /// Build options.
    #[command(flatten, next_help_heading = "Builds")]
    pub builds: BuildArgs,
    /// Inputs from a Git source.
    #[command(flatten)]
    pub source: ConfinedArgs,
}

/// The hidden flags with which a Git source runs `deploy`.
#[derive(Debug, Args)]
pub struct ConfinedArgs {
    /// Let the project use no file outside this checkout, and no variable of this process.
    #[arg(long, hide = true, value_name = "DIR")]
    pub confine: Option<PathBuf>,
    /// A JSON object with the variables that a source of version 0.4 has in its settings.
    #[arg(long, hide = true, value_name = "FILE", requires = "confine")]
    pub source_variables: Option<PathBuf>,
    /// A copy of the checkout without decrypted files, from which builds take their contexts.
    #[arg(long, hide = true, value_name = "DIR", requires = "confine")]
    pub build_from: Option<PathBuf>,
    /// The commit to record.
    #[arg(long, hide = true, value_name = "HASH")]
    pub commit: Option<String>,
    /// The number that the stack's latest release must have, or 0 if it must have none.
    #[arg(long, hide = true, value_name = "NUMBER")]
    pub expect_release: Option<u32>,
}

/// The flags of `deploy` that a stack stores.
#[derive(Debug, Args)]
pub struct RememberedArgs {
    /// Serve a service on another host name over HTTPS (repeatable). HOST=off removes one, and
    /// SERVICE=off all of a service.
    #[arg(long, value_name = "[SERVICE=]HOST[:PORT]")]
    pub route: Vec<String>,
    /// Back up volumes: hourly, daily, weekly, a duration, or off (repeatable).
    #[arg(long, value_name = "[SERVICE=]INTERVAL")]
    pub backup: Vec<String>,
    /// Make a mounted path a copy whose writes are discarded (files), a volume that releases update
    /// (volume), or a volume with only data (empty, import). Or stop sending an ignored path (repeatable).
    #[arg(long, value_name = "PATH=files|volume|empty|import|ignore")]
    pub path: Vec<PathFlag>,
    /// Use none of the volumes, networks, ports, host names and backups that the files name [default:
    /// true for a new stack whose name is not the project's].
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub copy: Option<bool>,
}

/// The flags of `deploy` that concern builds.
#[derive(Debug, Args)]
pub struct BuildArgs {
    /// Set a build argument (repeatable). Without a value, it gets the local one.
    #[arg(long, value_name = "K[=V]")]
    pub build_arg: Vec<String>,
    /// Do not use the build cache.
    #[arg(long)]
    pub no_cache: bool,
    /// Pull newer versions of the base images.
    #[arg(long)]
    pub pull: bool,
    /// Push the images to their registries instead of uploading them.
    #[arg(long)]
    pub push: bool,
    /// Buildx builder [default: that of the local engine].
    #[arg(long, value_name = "NAME", env = "BUILDX_BUILDER")]
    pub builder: Option<String>,
    /// Build in the engine of this node instead of a local one (administrators only). This permits
    /// pruning its unused build cache.
    #[arg(long, value_name = "NODE")]
    pub build_node: Option<String>,
    /// Accepted for compatibility with Compose. The images are always built.
    #[arg(long, hide = true)]
    pub build: bool,
}

/// Flags of `ps`.
#[derive(Debug, Args)]
pub struct ProjectPsArgs {
    /// Services [default: all services of the project].
    #[arg(value_name = "SERVICE", add = ArgValueCandidates::new(completion::services))]
    pub services: Vec<String>,
    /// The stack.
    #[command(flatten)]
    pub project: ProjectName,
    /// Filter and output options.
    #[command(flatten)]
    pub ps: PsArgs,
}
