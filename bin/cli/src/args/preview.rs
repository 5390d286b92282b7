//! Arguments of `shoal preview`.

use clap::{Args, Subcommand};
use clap_complete::ArgValueCandidates;

use super::{ListArgs, TenantSettings};
use crate::completion;

/// Subcommands of `preview`.
#[derive(Debug, Subcommand)]
pub enum PreviewCommand {
    /// Allow previews of a stack in the tenant STACK-preview, or change their settings.
    Enable(PreviewEnable),
    /// Remove the tenant of a stack's previews. It must have no previews and no users.
    Disable {
        /// Stack name.
        #[arg(add = ArgValueCandidates::new(completion::stacks))]
        stack: String,
    },
    /// List previews with their addresses.
    #[command(alias = "list")]
    Ls {
        /// Only list the previews of this stack.
        #[arg(add = ArgValueCandidates::new(completion::stacks))]
        stack: Option<String>,
        /// Output options.
        #[command(flatten)]
        list: ListArgs,
    },
    /// Remove previews before they expire, and delete their volumes.
    #[command(alias = "remove")]
    Rm {
        /// Stack of which the previews are copies.
        #[arg(add = ArgValueCandidates::new(completion::stacks))]
        stack: String,
        /// Names of previews or of their branches.
        #[arg(required = true)]
        names: Vec<String>,
    },
}

/// Flags of `preview enable`. Omitted settings keep their values.
#[derive(Debug, Args)]
pub struct PreviewEnable {
    /// Stack name.
    #[arg(add = ArgValueCandidates::new(completion::stacks))]
    pub stack: String,
    /// Domain that only the previews use, such as preview.example.com. Required at first.
    #[arg(long)]
    pub domain: Option<String>,
    /// Maximum number of previews (initially 10).
    #[arg(long, value_name = "COUNT")]
    pub max: Option<u32>,
    /// Time from a preview's last release until it is deleted with its volumes (initially 3d).
    #[arg(long, value_name = "DURATION")]
    pub lifetime: Option<String>,
    /// Grants and quotas of all previews together.
    #[command(flatten)]
    pub settings: TenantSettings,
}
