//! Arguments of `shoal cluster` and `shoal node add`.

use std::path::PathBuf;

use clap::{Args, Subcommand};

use super::{BackupCommand, SwarmCommand};
use crate::host::SshHost;

/// Subcommands of `cluster`.
#[derive(Debug, Subcommand)]
pub enum ClusterCommand {
    /// Install Shoal on hosts over SSH, form a cluster and save a context for it.
    Create(ClusterCreate),
    /// Upgrade Shoal over SSH, one node at a time. Stop at the first problem.
    Upgrade(ClusterUpgrade),
    /// Back up and restore the cluster state, and set up the storage for all backups.
    #[command(subcommand, after_help = "To back up the data in a volume, run `shoal volume backup`.")]
    Backup(BackupCommand),
    /// The commands that Docker has under `swarm`.
    #[command(flatten)]
    Swarm(SwarmCommand),
}

/// Flags of `cluster create`.
#[derive(Debug, Args)]
pub struct ClusterCreate {
    /// The hosts and their setup.
    #[command(flatten)]
    pub setup: SetupArgs,
    /// Number of managers: 1, 3, 5 or 7. They are the first hosts [default: 3, or 1 with fewer than
    /// three hosts].
    #[arg(long, value_name = "N")]
    pub managers: Option<usize>,
    /// Name of the Docker context to save.
    #[arg(long, default_value = "shoal", value_parser = context_name)]
    pub name: String,
}

/// Flags of `cluster upgrade`.
#[derive(Debug, Args)]
pub struct ClusterUpgrade {
    /// Hosts to upgrade, as [USER@]HOST[:PORT] [default: all nodes, each at the address in its
    /// ssh-address label, or else as root at its advertised address].
    #[arg(value_name = "HOST", value_parser = ssh_host)]
    pub hosts: Vec<SshHost>,
    /// Start although some services lack running tasks. Stop only if they lose more.
    #[arg(long)]
    pub allow_degraded: bool,
    /// Installation options.
    #[command(flatten)]
    pub install: InstallArgs,
}

/// Flags of the commands that turn hosts into nodes.
#[derive(Debug, Args)]
pub struct SetupArgs {
    /// Hosts, as [USER@]HOST[:PORT]. The user must be root, or able to run sudo without a password.
    #[arg(required = true, value_name = "HOST", value_parser = ssh_host)]
    pub hosts: Vec<SshHost>,
    /// Network interface whose IPv4 address each host advertises to the other nodes [default: the
    /// one that receives the SSH connection].
    #[arg(long, value_name = "NAME")]
    pub advertise_interface: Option<String>,
    /// Accept hosts that are in a Docker Swarm, for example to run `shoal import-swarm` afterwards.
    #[arg(long)]
    pub allow_swarm: bool,
    /// Leave /var/run/docker.sock to the engine. By default, Shoal serves it on hosts that are not in
    /// a Swarm, so that `docker` on them reaches the cluster.
    #[arg(long)]
    pub keep_docker_socket: bool,
    /// Installation options.
    #[command(flatten)]
    pub install: InstallArgs,
}

/// Flags that select the trusted packages.
#[derive(Debug, Clone, Default, Args)]
pub struct SignatureArgs {
    /// File with the OpenSSH public key that must have signed the packages [default: the key of this
    /// release, if it has one].
    #[arg(long, value_name = "FILE", env = "SHOAL_SIGNING_KEY")]
    pub signing_key: Option<PathBuf>,
    /// Accept packages without a signature, such as your own build.
    #[arg(long)]
    pub allow_unsigned: bool,
}

/// Flags of the commands that install the package.
#[derive(Debug, Clone, Default, Args)]
pub struct InstallArgs {
    /// A deb or rpm package, or a directory or https:// address with packages and SHA256SUMS
    /// [default: the download address of this release, if it has one].
    #[arg(long, value_name = "FILE|DIR|URL")]
    pub package: Option<String>,
    /// Verification options.
    #[command(flatten)]
    pub signature: SignatureArgs,
    /// Do not ask for confirmation.
    #[arg(long, short)]
    pub yes: bool,
}

fn ssh_host(text: &str) -> Result<SshHost, &'static str> {
    let host = SshHost::parse(text.strip_prefix("ssh://").unwrap_or(text));
    host.filter(|host| host.socket.is_none()).ok_or("expected [USER@]HOST[:PORT]")
}

/// Accepts a subset of Docker's context names that `--context` cannot mistake for files.
fn context_name(text: &str) -> Result<String, &'static str> {
    let is_valid = text.len() > 1
        && text != "default"
        && text.starts_with(|c: char| c.is_ascii_alphanumeric())
        && text.chars().all(|c| c.is_ascii_alphanumeric() || "_-".contains(c));
    is_valid
        .then(|| text.to_owned())
        .ok_or("expected two or more letters, digits, - or _, other than default")
}
