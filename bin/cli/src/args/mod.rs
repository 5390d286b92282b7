//! CLI definition. Each idea has one visible name. Earlier names and Docker's are hidden aliases.
//!
//! `create` makes something new, and `add` connects something that exists outside the cluster.

// Doc comments here are help texts, in which brackets mark optional parts.
#![allow(rustdoc::broken_intra_doc_links)]

mod access;
mod backup;
mod cluster;
mod container;
mod content;
mod deploy;
mod discovery;
mod dry_run;
mod env;
mod help;
mod ingress;
mod local;
mod migrate;
mod monitoring;
mod network;
mod node;
mod peer;
mod plan;
mod port_forward;
mod preview;
mod run;
mod service;
mod settings;
mod shared;
mod source;
mod stack;
mod swarm;
pub(crate) mod values;
mod volume;

use std::ffi::OsString;
use std::path::PathBuf;

use clap::{Args, Command, CommandFactory as _, FromArgMatches as _, Parser, Subcommand};

pub use access::{
    AuditArgs, Credentials, RemoteCommand, RemoteEnable, TenantCommand, TenantSettings, UserAdd, UserCommand,
    UserUpdate,
};
pub use backup::{BackupCommand, BackupFile, DestinationCommand, DestinationCredentials};
pub use cluster::{
    ClusterCommand, ClusterCreate, ClusterReboot, ClusterUpgrade, HostOptions, InstallArgs, NodeRemove,
    NodeReplace, RemovalArgs, SetupArgs, SignatureArgs,
};
pub use container::{ContainerCommand, PlanContainerCommand, RunArgs};
pub use content::{ContentCommand, ContentCreate};
pub use deploy::{BuildArgs, ConfinedArgs, DeployArgs, ProjectName, ProjectPsArgs, RememberedArgs};
pub use discovery::{CatalogCommand, KvCommand, ReadArgs, TokenCommand, WriteArgs};
pub use env::{EnvCommand, EnvEdit, EnvScope};
pub use ingress::{CertificateCommand, IngressCommand, IngressSettings, RouteCommand, TraefikSource};
pub use local::{DemoCommand, DemoServerArgs, DownArgs, TopArgs, UiArgs, UpArgs};
pub use migrate::MigrateArgs;
pub use monitoring::{LogSearchArgs, NotifyAdd, NotifyCommand};
pub use network::{NetworkCommand, NetworkCreate};
pub use node::{Availability, NodeCommand, NodeUpdate, Role};
pub use peer::{PeerCommand, PeerExports};
pub use plan::{
    ApplyArgs, NodeNames, PlanArgs, PlanCommand, PlanFlags, PlanNodeCommand, PlanServiceCommand,
    PlanStackCommand,
};
pub use port_forward::{ForwardedPorts, PortForwardArgs};
pub use preview::{PreviewCommand, PreviewEnable};
pub use run::OneOffArgs;
pub use service::{
    ConvergeArgs, CreateArgs, ExecArgs, LogOptions, LogsArgs, Mode, ServiceCommand, UpdateArgs,
};
pub(crate) use settings::SettingChange;
pub use settings::SettingsArgs;
pub use shared::{EndpointMode, FailureAction, RestartCondition, SharedArgs, UpdateOrder};
pub use source::{SourceAdd, SourceCommand, SourceLogin, SourcePermissions, SourcePreviews, SourceProject};
pub use stack::{ProjectArgs, StackCommand, StackDeploy, StackRollback};
pub use swarm::{CaArgs, InitArgs, JoinArgs, RotateCa, SwarmCommand, SwarmUpdate, TokenRole};
pub use volume::{
    VolumeCommand, VolumeDrill, VolumeFiles, VolumePin, VolumePromote, VolumeRestore, VolumeStore,
};

use crate::connection::ConnectionArgs;
use crate::output::Format;

/// Shoal: run and manage services on a cluster of hosts.
#[derive(Debug, Parser)]
#[command(name = "shoal", version, max_term_width = 110, disable_help_subcommand = true)]
#[command(
    after_help = "Exit codes: 0 success, 1 failure, 2 usage error, 3 started but not converged when the \
         command exited, 4 tasks fail or make no progress."
)]
pub struct Cli {
    /// Connection options.
    #[command(flatten)]
    pub connection: ConnectionArgs,
    /// Subcommand to run.
    #[command(subcommand)]
    pub subcommand: CliCommand,
}

/// Returns the complete definition: that of [`Cli`], with the grouped help and `--dry-run`.
pub(crate) fn command() -> Command {
    complete(Cli::command(), &[]).override_help(help::OVERVIEW)
}

fn complete(command: Command, path: &[&str]) -> Command {
    let command = match path {
        ["service", "create" | "update"] => help::group_service_flags(command),
        _ => command,
    };

    dry_run::add_flags(command, path).mut_subcommands(|subcommand| {
        let name = subcommand.get_name().to_owned();
        let mut path: Vec<&str> = path.to_vec();
        path.push(&name);
        complete(subcommand, &path)
    })
}

/// Parses a command line. All spellings of a command give the same value.
pub(crate) fn parse_command_line(words: Vec<OsString>) -> Result<Cli, clap::Error> {
    let matches = command().try_get_matches_from(words)?;
    let Cli { connection, subcommand } = Cli::from_arg_matches(&matches)?;

    let subcommand = match subcommand {
        CliCommand::Up(flags) => CliCommand::Demo(DemoCommand::Up(flags)),
        CliCommand::Down(flags) => CliCommand::Demo(DemoCommand::Down(flags)),
        CliCommand::Backup(backup) => CliCommand::Cluster(ClusterCommand::Backup(backup)),
        other => dry_run::resolve(other, &matches)?,
    };
    Ok(Cli { connection, subcommand })
}

/// Top-level subcommands.
#[derive(Debug, Subcommand)]
pub enum CliCommand {
    /// Build the Compose project in this directory, and run it in the cluster.
    Deploy(Box<DeployArgs>),
    /// List the tasks of the Compose project in this directory.
    Ps(ProjectPsArgs),
    /// Manage the variables of a Compose project's stack.
    #[command(subcommand)]
    Env(EnvCommand),
    /// Try Shoal with a three-node cluster on this machine.
    #[command(subcommand)]
    Demo(DemoCommand),
    /// Alias of `demo up`.
    #[command(hide = true)]
    Up(UpArgs),
    /// Alias of `demo down`.
    #[command(hide = true)]
    Down(DownArgs),
    /// Create, upgrade, reboot, configure and back up the cluster.
    #[command(subcommand, alias = "swarm")]
    Cluster(ClusterCommand),
    /// Manage nodes.
    #[command(subcommand)]
    Node(NodeCommand),
    /// Manage services.
    #[command(subcommand)]
    Service(ServiceCommand),
    /// Manage stacks of services, networks, secrets and configs defined in Compose files.
    #[command(subcommand)]
    Stack(StackCommand),
    /// Manage previews, the temporary copies of a stack that `shoal deploy --preview` creates.
    #[command(subcommand)]
    Preview(PreviewCommand),
    /// Manage Git sources, which deploy a stack whenever its branch changes.
    #[command(subcommand)]
    Source(SourceCommand),
    /// Move stacks from a Docker Swarm on the same hosts to Shoal, or back.
    #[command(name = "import-swarm", alias = "migrate")]
    Migrate(MigrateArgs),
    /// Show the containers that Docker clients created through the cluster endpoint.
    #[command(subcommand)]
    Container(ContainerCommand),
    /// Show what would happen if nodes failed or left, a container started, or the load persisted.
    #[command(name = "simulate", alias = "plan")]
    Plan(Box<PlanArgs>),
    /// Apply a plan that `--dry-run --out` has saved, unless the state it depends on has changed.
    Apply(ApplyArgs),
    /// Manage overlay networks, in which services find each other by name.
    #[command(subcommand)]
    Network(NetworkCommand),
    /// Manage named volumes and the nodes they pin tasks to.
    #[command(subcommand)]
    Volume(VolumeCommand),
    /// Manage secrets, whose content only tasks can read.
    #[command(subcommand)]
    Secret(ContentCommand),
    /// Manage configs, whose content both tasks and users can read.
    #[command(subcommand)]
    Config(ContentCommand),
    /// Show the services, nodes and health checks in the service catalog.
    #[command(subcommand)]
    Catalog(CatalogCommand),
    /// Read and write the key-value store.
    #[command(subcommand)]
    Kv(KvCommand),
    /// Alias of `cluster backup`.
    #[command(subcommand, hide = true)]
    Backup(BackupCommand),
    /// Manage the tokens for the Consul API.
    #[command(subcommand, name = "consul-token", alias = "token")]
    Token(TokenCommand),
    /// Manage access to the API and the dashboard over TLS.
    #[command(subcommand)]
    Remote(RemoteCommand),
    /// Manage the users and CI jobs that have remote access.
    #[command(subcommand)]
    User(UserCommand),
    /// Manage tenants, which own stacks and isolate them.
    #[command(subcommand)]
    Tenant(TenantCommand),
    /// Show the user and role that you are connected as.
    Whoami {
        /// Output format.
        #[arg(long, value_enum, default_value_t)]
        format: Format,
    },
    /// List changes, exec sessions, logins and denials by user.
    Audit(AuditArgs),
    /// Manage peering with other datacenters.
    #[command(subcommand)]
    Peer(PeerCommand),
    /// Run a command in a task's container on any node.
    Exec(ExecArgs),
    /// Run a command in a new container that has the settings of a service.
    Run(OneOffArgs),
    /// Show the published ports of a node.
    #[command(subcommand)]
    Port(PortCommand),
    /// Forward a local port to a service's task on any node.
    PortForward(PortForwardArgs),
    /// Manage the HTTP ingress, which serves host names over HTTPS.
    #[command(subcommand)]
    Ingress(IngressCommand),
    /// Show the routes of the HTTP ingress.
    #[command(subcommand)]
    Route(RouteCommand),
    /// Manage the certificates of the HTTP ingress.
    #[command(subcommand)]
    Certificate(CertificateCommand),
    /// Show up to a month of metrics and changes for a service, node or task. Without a name, show
    /// all changes.
    History(HistoryArgs),
    /// Show, follow or search logs, including those of replaced tasks and removed services.
    #[command(after_help = "Exit codes: 0 success, 1 failure or the logs of a node are missing.")]
    Logs(LogSearchArgs),
    /// Manage the targets that are notified of outages and failed deployments.
    #[command(subcommand)]
    Notify(NotifyCommand),
    /// Show a live view of problems, nodes, tasks and services (arrow keys scroll, q quits).
    Top(TopArgs),
    /// Check the hosts and the connections between them, and print a remedy for each problem.
    #[command(after_help = "Exit codes: 0 no errors, 1 at least one error (or warning, with --strict).")]
    Doctor(DoctorArgs),
    /// Open the dashboard in a browser. It is served on this machine only, until the command exits.
    Ui(UiArgs),
    /// Display information about a node and its cluster.
    Info {
        /// Output format.
        #[arg(long, value_enum, default_value_t)]
        format: Format,
    },
    /// Show the client and node versions.
    Version {
        /// Output format.
        #[arg(long, value_enum, default_value_t)]
        format: Format,
    },
    /// List the shoal.* labels that configure services, nodes and the cluster.
    Labels,
    /// Print a shell completion script.
    Completions {
        /// Shell to generate completions for.
        shell: clap_complete::Shell,
    },
    /// Write the man pages of `shoal` and `node` to DIR/man1 and DIR/man8, which must exist.
    #[command(hide = true)]
    ManPages {
        /// Output directory.
        dir: PathBuf,
    },
    /// Connect stdin and stdout to a node's socket, for clients with an ssh:// host.
    #[command(hide = true)]
    DialStdio {
        /// Path of the socket [default: that of the local node].
        socket: Option<PathBuf>,
    },
    /// Run the HTTP server of the demo service.
    #[command(hide = true)]
    DemoServer(DemoServerArgs),
    /// Run the temporary task through which `import-swarm` reads secrets.
    #[command(hide = true)]
    MigrateReader {
        /// Print the mounted secrets instead of waiting.
        #[arg(long)]
        print: bool,
    },
}

/// Subcommands of `port`.
#[derive(Debug, Subcommand)]
pub enum PortCommand {
    /// List the published ports that this node listens on, with their traffic, and the ports of
    /// cluster containers.
    Ls {
        /// Only list the ports of this service or container.
        service: Option<String>,
        /// Output options.
        #[command(flatten)]
        list: ListArgs,
    },
}

/// Output options of list commands.
#[derive(Debug, Clone, Copy, Args)]
pub struct ListArgs {
    /// Only display IDs.
    #[arg(long, short)]
    pub quiet: bool,
    /// Output format.
    #[arg(long, value_enum, default_value_t)]
    pub format: Format,
}

/// Flags of `doctor`.
#[derive(Debug, Clone, Args)]
pub struct DoctorArgs {
    /// Check only this node. By default, a manager checks all nodes.
    #[arg(long)]
    pub local: bool,
    /// Exit with code 1 for warnings too.
    #[arg(long)]
    pub strict: bool,
    /// The daemon's configuration file, which is read if the daemon does not respond [default:
    /// /etc/shoal/node.toml for the default socket].
    #[arg(long, value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// Output format.
    #[arg(long, value_enum, default_value_t)]
    pub format: Format,
}

/// Flags of `history`.
#[derive(Debug, Clone, Args)]
pub struct HistoryArgs {
    /// Service to show. If no service, node or task is given, list all changes and their authors.
    #[arg(conflicts_with_all = ["node", "task"])]
    pub service: Option<String>,
    /// Show a node instead of a service.
    #[arg(long, conflicts_with = "task")]
    pub node: Option<String>,
    /// Show a task, such as web.3, instead of a service.
    #[arg(long)]
    pub task: Option<String>,
    /// Start time, relative (such as 24h) or absolute (such as 2026-01-31T12:00:00Z).
    #[arg(long, default_value = "1h", value_name = "TIME")]
    pub since: String,
    /// Maximum number of metric rows.
    #[arg(long, default_value_t = 20, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=1000))]
    pub points: u32,
    /// Output format.
    #[arg(long, value_enum, default_value_t)]
    pub format: Format,
}

/// Flags of the `ps` commands.
#[derive(Debug, Clone, Args)]
pub struct PsArgs {
    /// Filter tasks, such as desired-state=running or node=NAME (repeatable).
    #[arg(long, short, value_name = "KEY=VALUE", value_parser = crate::parse::pair)]
    pub filter: Vec<(String, String)>,
    /// Do not truncate IDs and messages.
    #[arg(long)]
    pub no_trunc: bool,
    /// Output options.
    #[command(flatten)]
    pub list: ListArgs,
}
