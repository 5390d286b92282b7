//! Arguments of `shoal cluster`, and of the `shoal node` commands that add and remove hosts.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};
use clap_complete::ArgValueCandidates;
use shoal_model::units::parse_duration;

use super::{BackupCommand, SwarmCommand};
use crate::completion;
use crate::host::SshHost;

/// Subcommands of `cluster`.
#[derive(Debug, Subcommand)]
pub enum ClusterCommand {
    /// Install Shoal on hosts over SSH, form a cluster and save a context for it.
    Create(ClusterCreate),
    /// Upgrade Shoal over SSH, one node at a time. Stop at the first problem.
    Upgrade(ClusterUpgrade),
    /// Patch and reboot hosts over SSH, one at a time. Stop at the first problem.
    Reboot(ClusterReboot),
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
    /// Name of the Docker context to save, and of the cluster in notifications.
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

/// Flags of `node rm`.
#[derive(Debug, Args)]
pub struct NodeRemove {
    /// Node IDs or names.
    #[arg(required = true, add = ArgValueCandidates::new(completion::nodes))]
    pub nodes: Vec<String>,
    /// Remove the nodes at once, without SSH or confirmation. Move nothing, and name the data that is
    /// lost.
    #[arg(long, short)]
    pub force: bool,
    /// Stop a removal that is in progress. Tasks and volumes that have moved do not move back.
    #[arg(long, conflicts_with_all = ["force", "leave_data", "keep_installed", "rotate_keys"])]
    pub cancel: bool,
    /// Removal options.
    #[command(flatten)]
    pub removal: RemovalArgs,
    /// Do not ask for confirmation.
    #[arg(long, short)]
    pub yes: bool,
}

/// Flags of `cluster reboot`.
#[derive(Debug, Args)]
pub struct ClusterReboot {
    /// Nodes to reboot [default: all].
    #[arg(value_name = "NODE", add = ArgValueCandidates::new(completion::nodes))]
    pub nodes: Vec<String>,
    /// Shell command to run as root before each reboot, such as "apt-get update && apt-get -y upgrade".
    #[arg(long, value_name = "COMMAND")]
    pub run: Option<String>,
    /// Time limit for each step on a host, such as the command or the boot.
    #[arg(long, value_name = "DURATION", default_value = "15m", value_parser = step_timeout)]
    pub timeout: Duration,
    /// Start although some services lack running tasks. Stop only if they lose more.
    #[arg(long)]
    pub allow_degraded: bool,
    /// Reboot a manager although the cluster has fewer than three, and so has no quorum meanwhile.
    #[arg(long)]
    pub force: bool,
    /// Do not ask for confirmation.
    #[arg(long, short)]
    pub yes: bool,
}

/// Flags of `node replace`.
#[derive(Debug, Args)]
pub struct NodeReplace {
    /// ID or name of the node to remove.
    #[arg(add = ArgValueCandidates::new(completion::nodes))]
    pub old: String,
    /// The new host, as [USER@]HOST[:PORT].
    #[arg(value_parser = ssh_host)]
    pub new: SshHost,
    /// Give up the data that cannot be saved, and do not log in to the old host.
    #[arg(long, short)]
    pub force: bool,
    /// Removal options.
    #[command(flatten)]
    pub removal: RemovalArgs,
    /// The setup of the new host.
    #[command(flatten)]
    pub options: HostOptions,
}

/// Flags of the commands that remove nodes.
#[derive(Debug, Clone, Args)]
pub struct RemovalArgs {
    /// Give up this volume, and still save the others (repeatable). Its data stays on the host's disk.
    #[arg(long, value_name = "VOLUME")]
    pub leave_data: Vec<String>,
    /// Leave Shoal installed on a removed host, and do not log in to it.
    #[arg(long)]
    pub keep_installed: bool,
    /// Then replace the backup key and the root CA, which a former manager knows. Prints the new backup
    /// key.
    #[arg(long)]
    pub rotate_keys: bool,
}

/// Flags of the commands that turn hosts into nodes.
#[derive(Debug, Args)]
pub struct SetupArgs {
    /// Hosts, as [USER@]HOST[:PORT]. The user must be root, or able to run sudo without a password.
    #[arg(required = true, value_name = "HOST", value_parser = ssh_host)]
    pub hosts: Vec<SshHost>,
    /// The setup of each host.
    #[command(flatten)]
    pub options: HostOptions,
}

/// Flags for the setup of a host.
#[derive(Debug, Args)]
pub struct HostOptions {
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

fn step_timeout(text: &str) -> Result<Duration, &'static str> {
    let timeout = parse_duration(text).filter(|timeout| (1..=12 * 3600).contains(&timeout.as_secs()));
    timeout.ok_or("expected a duration from 1s to 12h, such as 30m")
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
