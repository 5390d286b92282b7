//! Arguments of `shoal cluster backup`.

use std::path::PathBuf;

use clap::{Args, Subcommand};

use super::{ConvergeArgs, ListArgs};

/// Subcommands of `backup`.
#[derive(Debug, Subcommand)]
pub enum BackupCommand {
    /// Print the key that encrypts the backups. The first use creates it and starts automatic
    /// backups.
    Key {
        /// Replace the key. Earlier backups still need the earlier key.
        #[arg(long)]
        rotate: bool,
    },
    /// Manage the off-site storage for the backups of volumes and of the cluster.
    #[command(subcommand)]
    Destination(DestinationCommand),
    /// Take a backup on this manager now, and print its name. With a destination, also upload one.
    Create {
        /// Also download the backup to this new file.
        #[arg(short, long, value_name = "FILE")]
        output: Option<PathBuf>,
    },
    /// List this manager's backups.
    #[command(alias = "list")]
    Ls {
        /// Output options.
        #[command(flatten)]
        list: ListArgs,
    },
    /// Download one of this manager's backups, or the newest one at a destination.
    Download {
        /// Backup name, or with --from its restic ID [default: the newest].
        name: Option<String>,
        /// The file to create.
        #[arg(short, long, value_name = "FILE")]
        output: PathBuf,
        /// Download from this destination. Works on any node that has restic, also outside a
        /// cluster.
        #[arg(long, value_name = "URL", requires = "key_file")]
        from: Option<String>,
        /// File with the backup key, or - for stdin.
        #[arg(long, value_name = "FILE", requires = "from")]
        key_file: Option<PathBuf>,
        /// The credentials for `--from`.
        #[command(flatten)]
        credentials: DestinationCredentials,
    },
    /// Check that a backup file is intact and matches a key. Works on any node.
    Verify {
        /// The file and its key.
        #[command(flatten)]
        backup: BackupFile,
    },
    /// Restore a cluster whose managers are all lost, with this node as its manager.
    Restore {
        /// The file and its key.
        #[command(flatten)]
        backup: BackupFile,
        /// Address at which other nodes reach this one, if it is not a member yet.
        #[arg(long, value_name = "ADDR[:PORT]")]
        advertise_addr: Option<String>,
        /// Return once the cluster accepts writes, without waiting for the nodes.
        #[arg(short, long)]
        detach: bool,
        /// Only list what would be restored. Changes nothing, and contacts no other node.
        #[arg(long = "dry-run", alias = "trial", conflicts_with_all = ["detach", "advertise_addr"])]
        trial: bool,
    },
    /// Make this node leave its working cluster for the restored copy that is waiting for it.
    ///
    /// A manager first writes a last backup. The changes that its cluster has made since the
    /// restore are lost.
    Follow,
    /// Show the nodes and services that have not recovered from a restore.
    Status {
        /// Output format.
        #[arg(long, value_enum, default_value_t)]
        format: crate::output::Format,
        /// Wait up to a minute for them, and exit with code 3 if any remain.
        #[arg(long)]
        wait: bool,
    },
    /// Let services that a restore holds start their missing tasks.
    Resume {
        /// Held services. Check first that their volumes are pinned to the nodes with the data.
        #[arg(required_unless_present = "node")]
        services: Vec<String>,
        /// Let a node continue, which removes its unknown containers. Repeatable.
        #[arg(long, value_name = "NODE")]
        node: Vec<String>,
    },
}

/// A backup file and its key.
#[derive(Debug, Args)]
pub struct BackupFile {
    /// The backup file.
    pub file: PathBuf,
    /// File with the backup key, or - for stdin.
    #[arg(long, value_name = "FILE")]
    pub key_file: PathBuf,
}

/// Subcommands of `backup destination`.
#[derive(Debug, Subcommand)]
pub enum DestinationCommand {
    /// Set the destination, or change its credentials. Creates a restic repository there.
    Set {
        /// s3:https://HOST/BUCKET/PATH, sftp:USER@HOST:PATH, sftp://USER@HOST:PORT//PATH, or a
        /// directory that all managers share.
        #[allow(rustdoc::bare_urls, reason = "the comment is the help text")]
        url: String,
        /// The credentials for the destination.
        #[command(flatten)]
        credentials: DestinationCredentials,
        /// Time between two verifications, each of which reads a thirtieth of the data [default:
        /// 1d].
        #[arg(long, value_name = "DURATION")]
        verify_interval: Option<String>,
    },
    /// Show the destination, and the results of the last upload and verification.
    Inspect {
        /// Output format.
        #[arg(long, value_enum, default_value_t)]
        format: crate::output::Format,
    },
    /// Read and verify all data at the destination now.
    Verify {
        /// Options for waiting for the result.
        #[command(flatten)]
        converge: ConvergeArgs,
    },
    /// Make this cluster the one that writes to the destination, after a restore or a recovery of
    /// the quorum.
    ///
    /// The cluster that has written there so far stores no more backups. No backup is deleted.
    Takeover {
        /// Do not ask for confirmation.
        #[arg(long, short)]
        yes: bool,
    },
    /// Stop backing up to the destination. No backup is deleted.
    #[command(alias = "remove")]
    Rm,
}

/// The credentials for a destination. The files are read on this machine.
#[derive(Debug, Args)]
pub struct DestinationCredentials {
    /// The S3 access key ID [default: $AWS_ACCESS_KEY_ID].
    #[arg(long, value_name = "ID")]
    pub access_key_id: Option<String>,
    /// File with the S3 secret access key [default: $AWS_SECRET_ACCESS_KEY].
    #[arg(long, value_name = "FILE")]
    pub secret_key_file: Option<PathBuf>,
    /// The S3 region, if the server needs one [default: $AWS_DEFAULT_REGION].
    #[arg(long)]
    pub region: Option<String>,
    /// File with the root certificates of the S3 server, if the managers do not trust it.
    #[arg(long, value_name = "FILE")]
    pub ca_file: Option<PathBuf>,
    /// File with the private key for SFTP, without a passphrase.
    #[arg(long, value_name = "FILE")]
    pub ssh_key_file: Option<PathBuf>,
    /// File with the SFTP server's keys, as printed by `ssh-keyscan`.
    #[arg(long, value_name = "FILE")]
    pub known_hosts_file: Option<PathBuf>,
}
