//! Arguments of `shoal secret` and `shoal config`.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use clap_complete::ArgValueCandidates;

use super::{ConvergeArgs, ListArgs};
use crate::output::Format;
use crate::{completion, parse};

/// Subcommands of `secret` and `config`.
#[derive(Debug, Subcommand)]
pub enum ContentCommand {
    /// Create a secret or config from a file or stdin.
    Create(ContentCreate),
    /// Replace the content and roll it out to the services that use it (undo with `shoal service
    /// rollback`).
    Update {
        /// Name of the secret or config.
        name: String,
        /// File to read the content from, or - for stdin.
        file: PathBuf,
        /// Wait options.
        #[command(flatten)]
        converge: ConvergeArgs,
    },
    /// List secrets or configs.
    #[command(alias = "list")]
    Ls {
        /// Output options.
        #[command(flatten)]
        list: ListArgs,
    },
    /// Display detailed information (never the content of a secret).
    Inspect {
        /// IDs or names.
        #[arg(required = true)]
        wanted: Vec<String>,
        /// Always json; accepted for consistency.
        #[arg(long, value_enum, default_value = "json", hide = true)]
        format: Format,
    },
    /// Remove one or more secrets or configs.
    #[command(alias = "remove")]
    Rm {
        /// IDs or names.
        #[arg(required = true)]
        wanted: Vec<String>,
    },
}

/// Flags of `secret create` and `config create`.
#[derive(Debug, Clone, Args)]
pub struct ContentCreate {
    /// Name of the secret or config.
    pub name: String,
    /// File to read the content from, or - for stdin.
    pub file: PathBuf,
    /// Set a label (repeatable).
    #[arg(long, short, value_name = "K=V", value_parser = parse::pair)]
    pub label: Vec<(String, String)>,
    /// Make it part of a stack, which a deployer must do. A deployer must also start the name with
    /// STACK_.
    #[arg(long, add = ArgValueCandidates::new(completion::stacks))]
    pub stack: Option<String>,
    /// Treat the content as a template in this language, expanded for each task.
    #[arg(long, value_parser = ["golang"], value_name = "LANGUAGE")]
    pub template_driver: Option<String>,
}
