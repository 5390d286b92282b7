//! Arguments of `shoal volume`.

use std::path::PathBuf;

use clap::builder::NonEmptyStringValueParser;
use clap::{Args, Subcommand};
use clap_complete::ArgValueCandidates;

use super::{ConvergeArgs, ListArgs};
use crate::completion;
use crate::output::Format;

/// Subcommands of `volume`.
#[derive(Debug, Subcommand)]
pub enum VolumeCommand {
    /// List the named volumes of all nodes.
    #[command(alias = "list")]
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
    /// Delete volumes and their replicas on all nodes. Backups are kept.
    ///
    /// It lists the data, and asks first. No service may mount the volumes.
    #[command(alias = "remove")]
    Rm {
        /// Volume names.
        #[arg(required = true, add = ArgValueCandidates::new(completion::volumes))]
        volumes: Vec<String>,
        /// Delete only this node's copy, to which no service may be pinned.
        #[arg(long, value_parser = NonEmptyStringValueParser::new(), add = ArgValueCandidates::new(completion::nodes))]
        node: Option<String>,
        /// Do not ask for confirmation.
        #[arg(long, short)]
        yes: bool,
    },
    /// Move a volume, its data and its tasks to another node.
    ///
    /// The data is copied while the tasks run. They are stopped only to copy the last changes.
    /// Volumes that the same tasks mount move along.
    Move {
        /// Volume name, or the name of a service to move all of its pinned volumes.
        #[arg(add = ArgValueCandidates::new(completion::volumes))]
        name: String,
        /// ID or name of the target node.
        #[arg(add = ArgValueCandidates::new(completion::nodes))]
        node: String,
        /// Move only the copies that are pinned to this node.
        #[arg(long, value_name = "NODE", add = ArgValueCandidates::new(completion::nodes))]
        from: Option<String>,
        /// Options for waiting for the move.
        #[command(flatten)]
        converge: ConvergeArgs,
    },
    /// List the unfinished and recent volume moves.
    Moves {
        /// Output options.
        #[command(flatten)]
        list: ListArgs,
    },
    /// Cancel a move. The volume and its tasks stay on their node, or return to it.
    Cancel {
        /// Volume or service name.
        #[arg(add = ArgValueCandidates::new(completion::volumes))]
        name: String,
        /// Go back even if tasks have written to the target's copy.
        #[arg(long, short)]
        force: bool,
    },
    /// List the replicas of volumes, and their age.
    Replicas {
        /// Volume name [default: all volumes].
        #[arg(add = ArgValueCandidates::new(completion::volumes))]
        volume: Option<String>,
        /// Output options.
        #[command(flatten)]
        list: ListArgs,
    },
    /// Start a volume's services on a replica, after the volume's node was lost.
    ///
    /// The writes since the replica's last update are lost. If the old node returns, it keeps its
    /// data under another name. Volumes that the same tasks mount fail over together.
    #[command(name = "failover", alias = "promote")]
    Promote(VolumePromote),
    /// Back up a volume to the backup destination now.
    Backup {
        /// Volume name.
        #[arg(add = ArgValueCandidates::new(completion::volumes))]
        volume: String,
        /// Options for waiting for the backup.
        #[command(flatten)]
        converge: ConvergeArgs,
    },
    /// Test a volume's backup: start its service on a restored copy, and run a check command.
    ///
    /// The container has no network, and production is not changed. The command is repeated until it
    /// succeeds, so that a database has time to recover. Exits with 1 if it does not.
    Drill(VolumeDrill),
    /// List the backups of volumes at the backup destination.
    Backups {
        /// Volume name [default: all volumes].
        #[arg(add = ArgValueCandidates::new(completion::volumes))]
        volume: Option<String>,
        /// Output options.
        #[command(flatten)]
        list: ListArgs,
    },
    /// List the files in a backup of a volume.
    Files(VolumeFiles),
    /// Restore a backup into a new volume, replace a volume with it, or restore one of its files.
    Restore(VolumeRestore),
    /// Write a volume as a tar archive.
    Export {
        /// Volume name.
        #[arg(add = ArgValueCandidates::new(completion::volumes))]
        volume: String,
        /// Write to a file instead of stdout.
        #[arg(long, short, value_name = "FILE")]
        output: Option<PathBuf>,
        /// Export even if a container uses the volume. The archive may be inconsistent.
        #[arg(long)]
        live: bool,
        /// Export this node's copy instead of the one that the services use.
        #[arg(long, add = ArgValueCandidates::new(completion::nodes))]
        node: Option<String>,
    },
    /// Create a volume on the connected node from a tar archive.
    Import {
        /// Name of the new volume.
        volume: String,
        /// Read from a file instead of stdin.
        #[arg(long, short, value_name = "FILE")]
        input: Option<PathBuf>,
        /// If services are pinned to a volume of this name, restart them with the imported data.
        #[arg(long, short)]
        force: bool,
    },
    /// Move the volumes of this host to btrfs, whose snapshots keep pauses short at any size.
    ///
    /// Run it as root on the host. It stops the engine while it copies the volumes, and keeps the
    /// originals. To enlarge the store later, run it again with --size.
    Store(VolumeStore),
}

/// Flags of `volume store`.
#[derive(Debug, Args)]
pub struct VolumeStore {
    /// Size of the file that holds the store, such as 100G [default: half of the free space].
    #[arg(long, value_parser = parse_store_size)]
    pub size: Option<i64>,
    /// Use this empty disk or partition, which is faster than a file.
    #[arg(long, value_name = "PATH", conflicts_with = "size")]
    pub device: Option<PathBuf>,
    /// The engine's data directory [default: that of the running engine, or /var/lib/docker].
    #[arg(long, value_name = "DIR")]
    pub data_root: Option<PathBuf>,
    /// Do not ask for confirmation.
    #[arg(long, short)]
    pub yes: bool,
}

/// The shell computes with signed numbers.
fn parse_store_size(text: &str) -> Result<i64, &'static str> {
    let bytes = shoal_model::units::parse_size(text).and_then(|bytes| bytes.try_into().ok());
    bytes.ok_or("expected a size such as 100G")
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
    /// Accept a copy that lacks writes which another copy has received.
    #[arg(long, short)]
    pub force: bool,
}

/// Flags of `volume drill`.
#[derive(Debug, Args)]
pub struct VolumeDrill {
    /// Volume name.
    #[arg(add = ArgValueCandidates::new(completion::volumes))]
    pub volume: String,
    /// Shell command that checks the data [default: the label shoal.volume.drill.command].
    #[arg(long)]
    pub command: Option<String>,
    /// Time within which the command must succeed [default: the label shoal.volume.drill.timeout, or 1m].
    #[arg(long, value_name = "DURATION")]
    pub check_timeout: Option<String>,
    /// Node that gets the data and the secrets [default: the volume's node, if it is ready].
    #[arg(long, add = ArgValueCandidates::new(completion::nodes))]
    pub node: Option<String>,
    /// Options for waiting for the result.
    #[command(flatten)]
    pub converge: ConvergeArgs,
}

/// Flags of `volume failover`.
#[derive(Debug, Args)]
pub struct VolumePromote {
    /// Volume name.
    #[arg(add = ArgValueCandidates::new(completion::volumes))]
    pub volume: String,
    /// ID or name of the replica's node [default: the one with the newest replica].
    #[arg(add = ArgValueCandidates::new(completion::nodes))]
    pub node: Option<String>,
    /// Fail over even if the volume's own node has the current data, or the replica is not consistent.
    #[arg(long, short)]
    pub force: bool,
    /// Do not ask for confirmation.
    #[arg(long, short)]
    pub yes: bool,
    /// Options for waiting for the services.
    #[command(flatten)]
    pub converge: ConvergeArgs,
}

/// Flags of `volume files`.
#[derive(Debug, Args)]
pub struct VolumeFiles {
    /// Name of the volume that was backed up.
    #[arg(add = ArgValueCandidates::new(completion::volumes))]
    pub volume: String,
    /// ID from `shoal volume backups` [default: the newest backup].
    pub backup: Option<String>,
    /// List this file or directory, which is relative to the volume [default: its root].
    #[arg(long)]
    pub path: Option<String>,
    /// Also list the entries of subdirectories.
    #[arg(long, short)]
    pub recursive: bool,
    /// Output options.
    #[command(flatten)]
    pub list: ListArgs,
}

impl VolumeCommand {
    /// Returns the arguments that name existing volumes.
    pub(crate) fn volume_names(&mut self) -> Vec<&mut String> {
        match self {
            Self::Inspect { volumes, .. } | Self::Unpin { volumes } | Self::Rm { volumes, .. } => {
                volumes.iter_mut().collect()
            }
            Self::Replicas { volume, .. } | Self::Backups { volume, .. } => volume.iter_mut().collect(),
            Self::Move { name, .. } | Self::Cancel { name, .. } => vec![name],
            Self::Backup { volume, .. }
            | Self::Export { volume, .. }
            | Self::Pin(VolumePin { volume, .. })
            | Self::Promote(VolumePromote { volume, .. })
            | Self::Drill(VolumeDrill { volume, .. })
            | Self::Files(VolumeFiles { volume, .. })
            | Self::Restore(VolumeRestore { volume, .. }) => vec![volume],
            Self::Ls { .. } | Self::Moves { .. } | Self::Import { .. } | Self::Store(_) => Vec::new(),
        }
    }
}

/// Flags of `volume restore`.
#[derive(Debug, Args)]
pub struct VolumeRestore {
    /// Name of the volume that was backed up.
    #[arg(add = ArgValueCandidates::new(completion::volumes))]
    pub volume: String,
    /// ID from `shoal volume backups`, or a set-aside copy from `shoal volume ls`, which undoes a restore
    /// or a failover [default: the newest backup].
    pub backup: Option<String>,
    /// Restore only this file or directory, which is relative to the volume, while the tasks run.
    /// It returns to its place if that is free or with --replace, and otherwise to a new volume.
    #[arg(long)]
    pub path: Option<String>,
    /// Name of the new volume [default: VOLUME.restored-TIME, or VOLUME if that does not exist].
    #[arg(long, conflicts_with = "replace")]
    pub name: Option<String>,
    /// Node that gets the data [default: the volume's node, if it is ready].
    #[arg(long, add = ArgValueCandidates::new(completion::nodes))]
    pub node: Option<String>,
    /// Replace the volume, and those that were backed up with it, and restart their tasks. The
    /// present data is kept under other names.
    #[arg(long)]
    pub replace: bool,
    /// Replace the volume even if the backup is empty or not consistent.
    #[arg(long, short)]
    pub force: bool,
    /// Do not ask for confirmation.
    #[arg(long, short)]
    pub yes: bool,
    /// Options for waiting for the services, once the data has been copied.
    #[command(flatten)]
    pub converge: ConvergeArgs,
}
