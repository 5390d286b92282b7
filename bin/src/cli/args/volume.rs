//! `shoal volume …`.

use clap::{Args, Subcommand};
use clap_complete::ArgValueCandidates;

use super::super::names;
use super::super::output::Format;
use super::ListArgs;

/// Subcommands of `volume`.
#[derive(Debug, Subcommand)]
pub enum VolumeVerb {
    /// List the named volumes of all nodes.
    #[command(visible_alias = "list")]
    Ls {
        /// Output options.
        #[command(flatten)]
        list: ListArgs,
    },
    /// Show the copies, pins and services of volumes as JSON.
    Inspect {
        /// Volume names.
        #[arg(required = true, add = ArgValueCandidates::new(names::volumes))]
        volumes: Vec<String>,
        /// Always json; accepted for consistency.
        #[arg(long, value_enum, default_value = "json", hide = true)]
        format: Format,
    },
    /// Choose the node that has a volume's data. Its tasks restart there. No data is copied.
    Pin(VolumePin),
    /// Forget the location of volumes that no task uses. No data is deleted.
    Unpin {
        /// Volume names.
        #[arg(required = true, add = ArgValueCandidates::new(names::volumes))]
        volumes: Vec<String>,
    },
}

/// Flags of `volume pin`.
#[derive(Debug, Args)]
pub struct VolumePin {
    /// Volume name.
    #[arg(add = ArgValueCandidates::new(names::volumes))]
    pub volume: String,
    /// Node ID or name.
    #[arg(add = ArgValueCandidates::new(names::nodes))]
    pub node: String,
    /// Change the pin of this service only.
    #[arg(long, add = ArgValueCandidates::new(names::services))]
    pub service: Option<String>,
    /// Accept a node that does not have the volume. Tasks then start with an empty one.
    #[arg(long)]
    pub allow_empty: bool,
}
