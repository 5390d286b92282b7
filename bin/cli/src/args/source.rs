//! Arguments of `shoal source`.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use clap_complete::ArgValueCandidates;

use super::{ConvergeArgs, ListArgs, SignatureArgs};
use crate::completion;
use crate::output::Format;

/// Subcommands of `source`.
#[derive(Debug, Subcommand)]
pub enum SourceCommand {
    /// Make a stack follow a Git branch. Repeat the command to replace all of its settings.
    #[command(alias = "create")]
    Add(Box<SourceAdd>),
    /// List the sources with their commits, last polls and errors.
    #[command(alias = "list")]
    Ls {
        /// Output options.
        #[command(flatten)]
        list: ListArgs,
    },
    /// Show the settings, branches, errors and drift of sources.
    Inspect {
        /// Source names.
        #[arg(required = true, value_name = "NAME")]
        names: Vec<String>,
        /// Output format.
        #[arg(long, value_enum, default_value_t)]
        format: Format,
    },
    /// Deploy the branch's head again, after a rollback or a failed commit.
    Resume {
        /// Source name.
        name: String,
    },
    /// Remove sources and their credentials. The stacks keep running.
    #[command(alias = "remove")]
    Rm {
        /// Source names. A stack's name includes the source of its previews.
        #[arg(required = true, value_name = "NAME")]
        names: Vec<String>,
    },
    /// Poll and deploy, as the task of a source does.
    #[command(hide = true)]
    Run,
}

/// Flags of `source add`.
#[derive(Debug, Args)]
pub struct SourceAdd {
    /// Stack to deploy. The source gets the same name.
    #[arg(add = ArgValueCandidates::new(completion::stacks))]
    pub stack: String,
    /// The repository's HTTP(S) or SSH address, without a password.
    pub url: String,
    /// Branch to follow.
    #[arg(long, short, default_value = "main")]
    pub branch: String,
    /// Receive webhooks on this host name of the ingress [default: only poll, once a minute].
    #[arg(long, value_name = "HOST", requires = "webhook_secret_file")]
    pub webhook: Option<String>,
    /// File with the secret that authenticates the webhooks.
    #[arg(long, value_name = "FILE", requires = "webhook")]
    pub webhook_secret_file: Option<PathBuf>,
    /// Archive of the CLI's image, or a directory or https:// address with the release's files
    /// [default: the image of an existing source, or else the download address of this release].
    #[arg(long, value_name = "FILE|DIR|URL")]
    pub package: Option<String>,
    /// Verification options.
    #[command(flatten)]
    pub signature: SignatureArgs,
    /// Run the CLI's image from a registry, instead of uploading it.
    #[arg(long, value_name = "NAME", conflicts_with = "package")]
    pub image: Option<String>,
    /// Do not ask before moving an existing stack to a new tenant, or before using an unverified image.
    #[arg(long, short)]
    pub yes: bool,
    /// Wait options.
    #[command(flatten)]
    pub converge: ConvergeArgs,
    /// The Compose project.
    #[command(flatten, next_help_heading = "Project")]
    pub project: SourceProject,
    /// Access to the repository.
    #[command(flatten, next_help_heading = "Repository access")]
    pub login: SourceLogin,
    /// The source's permissions.
    #[command(flatten, next_help_heading = "Permissions")]
    pub permissions: SourcePermissions,
    /// Previews of other branches.
    #[command(flatten, next_help_heading = "Previews")]
    pub previews: SourcePreviews,
}

/// The flags of `source add` that select the Compose project.
#[derive(Debug, Args)]
pub struct SourceProject {
    /// The project's directory in the repository [default: the top directory].
    #[arg(long, value_name = "DIR")]
    pub directory: Option<String>,
    /// Compose file in that directory (repeatable) [default: compose.yaml and its override].
    #[arg(long, short, value_name = "FILE")]
    pub file: Vec<String>,
    /// Read variables from a file in that directory (repeatable) [default: .env].
    #[arg(long, value_name = "FILE")]
    pub env_file: Vec<String>,
    /// Store a variable, like `shoal env set` (repeatable). Without a value, it gets the local one.
    #[arg(long, short, value_name = "K[=V]")]
    pub env: Vec<String>,
    /// File with the age key that decrypts the repository's SOPS files.
    #[arg(long, value_name = "FILE")]
    pub age_key: Option<PathBuf>,
    /// Log in to a private registry with the read-only token in a file (repeatable).
    #[arg(long, value_name = "USER@REGISTRY=FILE")]
    pub with_registry_auth: Vec<String>,
    /// Enable the services of a profile, or * for all (repeatable).
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    pub profile: Vec<String>,
    /// Serve a service on a host name over HTTPS, or off (repeatable). Also grants that name.
    #[arg(long, value_name = "[SERVICE=]HOST[:PORT]")]
    pub route: Vec<String>,
    /// Make a mounted path a copy whose writes are discarded (files), a volume that releases update
    /// (volume), or an empty volume (repeatable).
    #[arg(long, value_name = "PATH=files|volume|empty")]
    pub path: Vec<String>,
    /// Remove services that are no longer in the project. Their volumes are kept.
    #[arg(long, alias = "remove-orphans")]
    pub prune: bool,
}

/// The flags of `source add` with the repository's credentials.
#[derive(Debug, Args)]
pub struct SourceLogin {
    /// File with a token or password for HTTP(S), or - for stdin.
    #[arg(long, value_name = "FILE")]
    pub token_file: Option<PathBuf>,
    /// User name for the token, if the server requires a specific one.
    #[arg(long, value_name = "NAME", requires = "token_file")]
    pub username: Option<String>,
    /// CA certificate of the Git server [default: the public CAs].
    #[arg(long, value_name = "FILE")]
    pub ca_file: Option<PathBuf>,
    /// Private SSH key without a passphrase, such as a read-only deploy key.
    #[arg(long, value_name = "FILE", requires = "known_hosts", conflicts_with = "token_file")]
    pub ssh_key: Option<PathBuf>,
    /// File with the Git server's SSH host keys, in the format of ssh-keyscan.
    #[arg(long, value_name = "FILE", requires = "ssh_key")]
    pub known_hosts: Option<PathBuf>,
}

/// The flags of `source add` that extend a source's permissions.
#[derive(Debug, Args)]
pub struct SourcePermissions {
    /// Grant to add to the stack's tenant, such as host:shop.example.com or port:8080 (repeatable).
    #[arg(long, value_name = "KIND:VALUE")]
    pub allow: Vec<String>,
    /// Let the source reach a Git server on a node's address (repeatable).
    #[arg(long, value_name = "ADDRESS[@PORT]")]
    pub allow_outbound: Vec<String>,
    /// Build images in this node's engine. This trusts the repository with the node, and permits
    /// pruning its unused build cache.
    #[arg(long, value_name = "NODE")]
    pub build_node: Option<String>,
    /// Deploy as an administrator, for a stack that needs host access. This trusts the branch with
    /// the cluster.
    #[arg(long, conflicts_with = "allow")]
    pub administrator: bool,
}

/// The flags of `source add` that concern previews.
#[derive(Debug, Args)]
pub struct SourcePreviews {
    /// Keep a preview of each matching branch, such as 'preview/*'.
    #[arg(long = "previews", value_name = "PATTERN")]
    pub pattern: Option<String>,
    /// Store a variable for the previews, which get neither --env nor --env-file (repeatable).
    #[arg(long, value_name = "K[=V]", requires = "pattern")]
    pub preview_env: Vec<String>,
    /// File with the age key of the previews, which do not get --age-key.
    #[arg(long, value_name = "FILE", requires = "pattern")]
    pub preview_age_key: Option<PathBuf>,
    /// Registry login of the previews, which do not get --with-registry-auth (repeatable).
    #[arg(long, value_name = "USER@REGISTRY=FILE", requires = "pattern")]
    pub preview_registry_auth: Vec<String>,
    /// Build the previews in this node's engine. This trusts their branches with the node, so it
    /// should differ from --build-node.
    #[arg(long, value_name = "NODE", requires = "pattern")]
    pub preview_build_node: Option<String>,
    /// Receive webhooks for the previews on this second host name, with the same secret.
    #[arg(long, value_name = "HOST", requires_all = ["pattern", "webhook"])]
    pub preview_webhook: Option<String>,
}
