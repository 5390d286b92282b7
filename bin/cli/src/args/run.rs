//! Arguments of `shoal run`.

use clap::Args;
use clap_complete::ArgValueCandidates;

use crate::completion;

/// Options of `run`.
#[derive(Debug, Args)]
pub struct OneOffArgs {
    /// The stack whose services have short names.
    #[command(flatten)]
    pub project: super::ProjectName,
    /// Forward stdin (default with a pseudo-TTY, and if stdin is a pipe or a file).
    #[arg(long, short, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub interactive: Option<bool>,
    /// Allocate a pseudo-TTY (default if stdin and stdout are terminals).
    #[arg(long, short)]
    pub tty: bool,
    /// Do not allocate a pseudo-TTY.
    #[arg(long, short = 'T', conflicts_with = "tty")]
    pub no_tty: bool,
    /// Run the command in the background, and print the name of its job.
    #[arg(long, short, conflicts_with_all = ["interactive", "tty"])]
    pub detach: bool,
    /// Set an environment variable (repeatable). Without a value, it gets the local one.
    #[arg(long, short, value_name = "K[=V]")]
    pub env: Vec<String>,
    /// User to run as: USER[:GROUP].
    #[arg(long, short)]
    pub user: Option<String>,
    /// Working directory inside the container.
    #[arg(long, short, value_name = "PATH")]
    pub workdir: Option<String>,
    /// Replace the service's entrypoint. An empty value runs the command without one.
    #[arg(long, value_name = "PROGRAM")]
    pub entrypoint: Option<String>,
    /// Run the command on a temporary copy of this backup, or of the `latest` one. The service's program
    /// starts first, without a network, so that a database can be queried. The command gets no input.
    #[arg(long, value_name = "ID", requires = "command", conflicts_with_all = ["interactive", "tty", "detach", "entrypoint"])]
    pub backup: Option<String>,
    /// Accepted for compatibility with Compose. The container is always removed.
    #[arg(long, hide = true)]
    pub rm: bool,
    /// Service whose image, variables, secrets, networks and volumes to use.
    #[arg(add = ArgValueCandidates::new(completion::services))]
    pub service: String,
    /// Command and its arguments (default: the service's, unless it has volumes).
    #[arg(num_args = 1.., trailing_var_arg = true, allow_hyphen_values = true)]
    pub command: Vec<String>,
}
