//! The command line's definition. Verbs and flags carry Docker's names, so that hands need not learn anew.

mod content;
mod local;
mod network;
mod node;
mod plan;
mod service;
mod shared;
mod stack;
mod swarm;
mod volume;

use std::path::PathBuf;

use clap::{Args, Parser, Subcommand};

pub use content::{ContentCreate, ContentVerb};
pub use local::{DemoServerArgs, DownArgs, TopArgs, UiArgs, UpArgs};
pub use network::{NetworkCreate, NetworkVerb};
pub use node::{Availability, NodeUpdate, NodeVerb, Role};
pub use plan::{
    ApplyArgs, NodeNames, PlanArgs, PlanFlags, PlanNodeVerb, PlanServiceVerb, PlanStackVerb, PlanVerb,
};
pub use service::{ConvergeArgs, CreateArgs, ExecArgs, LogsArgs, Mode, ServiceVerb, UpdateArgs};
pub use shared::{EndpointMode, FailureAction, RestartCondition, SharedArgs, UpdateOrder};
pub use stack::{ProjectArgs, StackDeploy, StackVerb};
pub use swarm::{CaArgs, InitArgs, JoinArgs, RotateCa, SwarmUpdate, SwarmVerb, TokenRole};
pub use volume::{VolumePin, VolumeVerb};

use super::host::{HOST_DEFAULT, Host};
use super::output::Format;

/// Shoal: keeps services running on a cluster of hosts.
#[derive(Debug, Parser)]
#[command(name = "shoal", version, max_term_width = 110, disable_help_subcommand = true)]
#[command(
    after_help = "Exit codes: 0 done, 1 failed, 2 wrong usage, 3 begun but not converged when the command ended, 4 gave up waiting."
)]
pub struct Cli {
    /// To whom and how to speak.
    #[command(flatten)]
    pub connection: Connection,
    /// What to do.
    #[command(subcommand)]
    pub verb: Verb,
}

/// The API that is spoken to.
#[derive(Clone, Debug, Args)]
pub struct Connection {
    /// API of a node: unix:///PATH, tcp://HOST:PORT (TLS), http://HOST:PORT (tunnel).
    #[arg(long, short = 'H', global = true, help_heading = "Connection", env = "SHOAL_HOST", default_value = HOST_DEFAULT, value_name = "URL")]
    pub host: Host,
    /// Authority of the node's certificate, for tcp://.
    #[arg(
        long,
        global = true,
        help_heading = "Connection",
        env = "SHOAL_TLS_CA",
        value_name = "FILE",
        hide_short_help = true
    )]
    pub tls_ca: Option<PathBuf>,
    /// Our certificate, for tcp://.
    #[arg(
        long,
        global = true,
        help_heading = "Connection",
        env = "SHOAL_TLS_CERT",
        value_name = "FILE",
        hide_short_help = true
    )]
    pub tls_cert: Option<PathBuf>,
    /// Its key, for tcp://.
    #[arg(
        long,
        global = true,
        help_heading = "Connection",
        env = "SHOAL_TLS_KEY",
        value_name = "FILE",
        hide_short_help = true
    )]
    pub tls_key: Option<PathBuf>,
}

/// What there is to do.
#[derive(Debug, Subcommand)]
pub enum Verb {
    /// Start a cluster of three nodes with a demo service on this machine.
    Up(UpArgs),
    /// Stop what `shoal up` started and remove all of it.
    Down(DownArgs),
    /// Begin, join, leave and set up a cluster.
    #[command(subcommand)]
    Swarm(SwarmVerb),
    /// The cluster's nodes.
    #[command(subcommand)]
    Node(NodeVerb),
    /// Services: what the cluster keeps running.
    #[command(subcommand)]
    Service(ServiceVerb),
    /// Stacks: services, networks, secrets and configs that one file describes.
    #[command(subcommand)]
    Stack(StackVerb),
    /// Tell what a change would do, and change nothing.
    Plan(Box<PlanArgs>),
    /// Make a change that was planned, if nothing that it relies on has changed since.
    Apply(ApplyArgs),
    /// Networks that span nodes: services in one find each other by name.
    #[command(subcommand)]
    Network(NetworkVerb),
    /// Named volumes, and the nodes to which they pin tasks.
    #[command(subcommand)]
    Volume(VolumeVerb),
    /// Secrets: content that only tasks read.
    #[command(subcommand)]
    Secret(ContentVerb),
    /// Configs: content that tasks and users read.
    #[command(subcommand)]
    Config(ContentVerb),
    /// Run a command in a task's container, on whichever node that is.
    Exec(ExecArgs),
    /// Published ports, as one node carries them.
    #[command(subcommand)]
    Port(PortVerb),
    /// What a service, a node or a task used and did, up to a month ago, and what was done to it; without a name, what was done to all.
    History(HistoryArgs),
    /// Watch the cluster in the terminal: what is wrong, nodes with their tasks, services. Arrows scroll, q ends.
    Top(TopArgs),
    /// Open the cluster's page in a browser. It is served on this machine alone, for as long as this command runs.
    Ui(UiArgs),
    /// What a node knows of itself and its cluster.
    Info {
        /// table or json.
        #[arg(long, value_enum, default_value_t)]
        format: Format,
    },
    /// Versions of this program and of the node.
    Version {
        /// table or json.
        #[arg(long, value_enum, default_value_t)]
        format: Format,
    },
    /// Print a shell's completions.
    Completions {
        /// The shell.
        shell: clap_complete::Shell,
    },
    /// Write the manual pages of `shoal` and `node`, as a package has them: DIR/man1 and DIR/man8 must be there.
    #[command(hide = true)]
    ManPages {
        /// Where to.
        dir: PathBuf,
    },
    /// The demo service's program.
    #[command(hide = true)]
    DemoServer(DemoServerArgs),
}

/// What there is to do with published ports.
#[derive(Debug, Subcommand)]
pub enum PortVerb {
    /// List the ports that this node listens on for the cluster, and their traffic.
    Ls {
        /// Only those of this service.
        service: Option<String>,
        /// How.
        #[command(flatten)]
        list: ListArgs,
    },
}

/// How a list is printed.
#[derive(Debug, Clone, Copy, Args)]
pub struct ListArgs {
    /// Print ids alone.
    #[arg(long, short)]
    pub quiet: bool,
    /// table or json.
    #[arg(long, value_enum, default_value_t)]
    pub format: Format,
}

/// Whose history is shown, and how.
#[derive(Debug, Clone, Args)]
pub struct HistoryArgs {
    /// The service. Without any name: what was done to all of them, and by whom.
    #[arg(conflicts_with_all = ["node", "task"])]
    pub service: Option<String>,
    /// A node instead.
    #[arg(long, conflicts_with = "task")]
    pub node: Option<String>,
    /// A task instead, such as web.3.
    #[arg(long)]
    pub task: Option<String>,
    /// From when on: so long ago, such as 24h, or a time such as 2026-01-31T12:00:00Z.
    #[arg(long, default_value = "1h", value_name = "TIME")]
    pub since: String,
    /// Rows at most.
    #[arg(long, default_value_t = 20, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=1000))]
    pub points: u32,
    /// table or json.
    #[arg(long, value_enum, default_value_t)]
    pub format: Format,
}

/// Which tasks are listed, and how.
#[derive(Debug, Clone, Args)]
pub struct PsArgs {
    /// Only tasks that match, such as desired-state=running or node=NAME; repeatable.
    #[arg(long, short, value_name = "KEY=VALUE", value_parser = super::parse::pair)]
    pub filter: Vec<(String, String)>,
    /// Show ids and messages whole.
    #[arg(long)]
    pub no_trunc: bool,
    /// How.
    #[command(flatten)]
    pub list: ListArgs,
}
