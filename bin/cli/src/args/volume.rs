//! Arguments of `shoal volume`.

use clap::{Args, Subcommand};
use clap_complete::ArgValueCandidates;

use super::ListArgs;
use crate::completion;
use crate::output::Format;

/// Subcommands of `volume`.
#[derive(Debug, Subcommand)]
pub enum VolumeCommand {
    /// List the named volumes of all nodes.
    #[command(visible_alias = "list")]
    Ls {
        /// Output options.
        #[command(flatten)]
        list: ListArgs,
    },
    /// Show as JSON which nodes have each volume, its pins and the services that use it.
    Inspect {
        /// Volume names.
        #[arg(required = true, add = ArgValueCandidates::new(completion::volumes))]
        volumes: Vec<String>,
        /// Always json; accepted for consistency.
        #[arg(long, value_enum, default_value = "json", hide = true)]
        format: Format,
    },
    /// Pin a volume to the node that has its data. Its tasks restart there. No data is copied.
    Pin(VolumePin),
    /// Remove the pins of volumes that no task uses. No data is deleted.
    Unpin {
        /// Volume names.
        #[arg(required = true, add = ArgValueCandidates::new(completion::volumes))]
        volumes: Vec<String>,
    },
}

/// Flags of `volume pin`.
#[derive(Debug, Args)]
pub struct VolumePin {
    /// Volume name.
    #[arg(add = ArgValueCandidates::new(completion::volumes))]
    pub volume: String,
    /// Node ID or name.
    #[arg(add = ArgValueCandidates::new(completion::nodes))]
    pub node: String,
    /// Change the pin of this service only.
    #[arg(long, add = ArgValueCandidates::new(completion::services))]
    pub service: Option<String>,
    /// Accept a node that does not have the volume. Tasks then start with an empty one.
    #[arg(long)]
    pub allow_empty: bool,
}
