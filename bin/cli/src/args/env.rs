//! Arguments of `shoal env`.

use std::path::PathBuf;

use clap::{Args, Subcommand};

use super::{ConvergeArgs, ListArgs, ProjectName};

/// Commands that manage the variables of a Compose project's stack.
#[derive(Debug, Subcommand)]
pub enum EnvCommand {
    /// List the names of the stored variables.
    #[command(alias = "list")]
    Ls {
        /// The variables.
        #[command(flatten)]
        scope: EnvScope,
        /// Output options.
        #[command(flatten)]
        list: ListArgs,
    },
    /// Print the value of a variable.
    Get {
        /// Variable name.
        name: String,
        /// The variables.
        #[command(flatten)]
        scope: EnvScope,
    },
    /// Set variables, and release the running code with them.
    Set {
        /// Variables. A single NAME without a value reads it from standard input.
        #[arg(required = true, value_name = "NAME[=VALUE]")]
        variables: Vec<String>,
        /// How the change is stored and released.
        #[command(flatten)]
        edit: EnvEdit,
    },
    /// Remove variables, and release the running code without them.
    #[command(alias = "unset")]
    Rm {
        /// Variable names.
        #[arg(required = true, value_name = "NAME")]
        names: Vec<String>,
        /// How the change is stored and released.
        #[command(flatten)]
        edit: EnvEdit,
    },
    /// Set the variables of a file in the format of .env, and release the running code with them.
    Import {
        /// The file, or - for standard input. A SOPS file is decrypted.
        #[arg(value_name = "FILE")]
        source: PathBuf,
        /// How the change is stored and released.
        #[command(flatten)]
        edit: EnvEdit,
    },
    /// Release the running code with the pending variables.
    Apply {
        /// The stack.
        #[command(flatten)]
        project: ProjectName,
        /// Wait options.
        #[command(flatten)]
        converge: ConvergeArgs,
    },
}

/// Selects stored variables.
#[derive(Debug, Default, Args)]
pub struct EnvScope {
    /// The stack.
    #[command(flatten)]
    pub project: ProjectName,
    /// Use the variables that the stack's previews share.
    #[arg(long)]
    pub previews: bool,
    /// Use only the variables of this untracked `env_file`. An empty path selects those that the Compose
    /// files interpolate.
    #[arg(long, value_name = "PATH")]
    pub file: Option<String>,
}

/// Flags of the commands that change variables.
#[derive(Debug, Args)]
pub struct EnvEdit {
    /// The variables.
    #[command(flatten)]
    pub scope: EnvScope,
    /// Only store the change. It stays pending until the next release.
    #[arg(long)]
    pub no_deploy: bool,
    /// Wait options.
    #[command(flatten)]
    pub converge: ConvergeArgs,
}
