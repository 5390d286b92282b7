//! Arguments of `shoal service`.

use clap::{Args, Subcommand, ValueEnum};
use clap_complete::ArgValueCandidates;
use serde_json::Value;

use super::{ListArgs, PsArgs, SettingsArgs, SharedArgs};
use crate::args::values;
use crate::output::Format;
use crate::{completion, parse};

/// Subcommands of `service`.
#[derive(Debug, Subcommand)]
pub enum ServiceCommand {
    /// Create a service.
    Create(Box<CreateArgs>),
    /// List services.
    #[command(alias = "list")]
    Ls {
        /// Filter services, such as name=web, label=KEY=VALUE or mode=global (repeatable).
        #[arg(long, short, value_name = "KEY=VALUE", value_parser = parse::pair)]
        filter: Vec<(String, String)>,
        /// Output options.
        #[command(flatten)]
        list: ListArgs,
    },
    /// List the tasks of one or more services.
    Ps {
        /// Service IDs or names.
        #[arg(required = true, add = ArgValueCandidates::new(completion::services))]
        services: Vec<String>,
        /// Filter and output options.
        #[command(flatten)]
        ps: PsArgs,
    },
    /// Fetch the logs of a service or task.
    #[command(hide = true)]
    Logs(LogsArgs),
    /// Display detailed information on one or more services.
    Inspect {
        /// Service IDs or names.
        #[arg(required = true, add = ArgValueCandidates::new(completion::services))]
        services: Vec<String>,
        /// Print in a human-friendly format.
        #[arg(long)]
        pretty: bool,
        /// Always json; accepted for consistency.
        #[arg(long, value_enum, default_value = "json", hide = true)]
        format: Format,
    },
    /// Scale one or more replicated services.
    Scale {
        /// Services and their new replica counts.
        #[arg(required = true, value_name = "SERVICE=REPLICAS", value_parser = values::scale)]
        targets: Vec<(String, u64)>,
        /// Wait options.
        #[command(flatten)]
        converge: ConvergeArgs,
    },
    /// Update a service.
    Update(Box<UpdateArgs>),
    /// Explain where a service's pending tasks (or one more task) would be scheduled: how eligible
    /// nodes rank and why others are excluded.
    Explain {
        /// Service ID or name.
        #[arg(add = ArgValueCandidates::new(completion::services))]
        service: String,
        /// List every node, even in large clusters.
        #[arg(long, short)]
        all: bool,
        /// Output format.
        #[arg(long, value_enum, default_value_t)]
        format: Format,
    },
    /// Show when scheduled jobs run and which runs were skipped.
    Schedules {
        /// Service ID or name [default: all scheduled jobs].
        #[arg(add = ArgValueCandidates::new(completion::services))]
        service: Option<String>,
        /// Output format.
        #[arg(long, value_enum, default_value_t)]
        format: Format,
    },
    /// Continue a rollout that is waiting for approval: start more canaries or switch traffic to
    /// the new tasks.
    #[command(name = "approve", alias = "promote")]
    Promote {
        /// Service ID or name.
        #[arg(add = ArgValueCandidates::new(completion::services))]
        service: String,
        /// Do not pause at later steps.
        #[arg(long)]
        all: bool,
        /// Wait options.
        #[command(flatten)]
        converge: ConvergeArgs,
    },
    /// Revert the last change to a service, or restore an earlier revision.
    Rollback {
        /// Deploy the tasks of this revision again. `shoal history SERVICE` lists the revisions.
        #[arg(long, value_name = "REVISION")]
        to: Option<u32>,
        /// Service ID or name.
        #[arg(add = ArgValueCandidates::new(completion::services))]
        service: String,
        /// Wait options.
        #[command(flatten)]
        converge: ConvergeArgs,
    },
    /// Remove one or more services.
    #[command(alias = "remove")]
    Rm {
        /// Service IDs or names.
        #[arg(required = true, add = ArgValueCandidates::new(completion::services))]
        services: Vec<String>,
        /// Wait options.
        #[command(flatten)]
        converge: ConvergeArgs,
    },
}

/// Flags of `service logs`.
#[derive(Debug, Clone, Args)]
pub struct LogsArgs {
    /// Service ID or name, or task ID.
    #[arg(add = ArgValueCandidates::new(completion::services))]
    pub service: String,
    /// Log options.
    #[command(flatten)]
    pub options: LogOptions,
}

/// Options of `service logs` and `stack logs`.
#[derive(Debug, Clone, Args)]
pub struct LogOptions {
    /// Follow log output.
    #[arg(long, short)]
    pub follow: bool,
    /// Number of lines to show from the end of each task's log.
    #[arg(long, short = 'n', value_name = "LINES", default_value = "all")]
    pub tail: String,
    /// Show logs since a relative time (such as 10m) or a timestamp (such as 2026-01-31T12:00:00Z).
    #[arg(long, value_name = "TIME")]
    pub since: Option<String>,
    /// Show timestamps.
    #[arg(long, short)]
    pub timestamps: bool,
    /// Do not prefix lines with task names.
    #[arg(long)]
    pub raw: bool,
}

/// Flags of `exec`.
#[derive(Debug, Clone, Args)]
pub struct ExecArgs {
    /// The stack whose services have short names.
    #[command(flatten)]
    pub project: super::ProjectName,
    /// Forward stdin to the command.
    #[arg(long, short)]
    pub interactive: bool,
    /// Allocate a pseudo-TTY.
    #[arg(long, short)]
    pub tty: bool,
    /// Forward stdin without a pseudo-TTY, like `docker compose exec -T`.
    #[arg(long, short = 'T', conflicts_with = "tty")]
    pub no_tty: bool,
    /// Run the command in the background.
    #[arg(long, short)]
    pub detach: bool,
    /// Set an environment variable (repeatable). Without a value, it gets the local one.
    #[arg(long, short, value_name = "K[=V]")]
    pub env: Vec<String>,
    /// User to run as: USER[:GROUP].
    #[arg(long, short)]
    pub user: Option<String>,
    /// Working directory inside the container.
    #[arg(long, short, value_name = "PATH")]
    pub workdir: Option<String>,
    /// Give the command full privileges on the container's host.
    #[arg(long)]
    pub privileged: bool,
    /// Service (any healthy task), task slot (such as web.1), task ID or container.
    pub task: String,
    /// Command to run, followed by its arguments.
    #[arg(required = true, num_args = 1.., trailing_var_arg = true, allow_hyphen_values = true)]
    pub command: Vec<String>,
}

/// Options for waiting until a change has converged.
#[derive(Debug, Clone, Default, Args)]
pub struct ConvergeArgs {
    /// Exit immediately instead of waiting for convergence.
    #[arg(long, short)]
    pub detach: bool,
    /// Suppress progress output.
    #[arg(long, short)]
    pub quiet: bool,
    /// Stop waiting after this time and exit with code 3 [default: no timeout].
    #[arg(long, value_parser = parse::duration, value_name = "DURATION")]
    pub timeout: Option<i64>,
}

/// Service mode.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, ValueEnum)]
pub enum Mode {
    /// Run a given number of tasks.
    #[default]
    Replicated,
    /// Run one task on every node.
    Global,
    /// Run a given number of tasks to completion.
    ReplicatedJob,
    /// Run one task to completion on every node.
    GlobalJob,
}

/// Flags of `create`.
#[derive(Debug, Clone, Default, Args)]
pub struct CreateArgs {
    /// Service name.
    #[arg(long)]
    pub name: Option<String>,
    /// Service mode.
    #[arg(long, value_enum, default_value_t)]
    pub mode: Mode,
    /// Maximum concurrent tasks of a replicated job [default: all].
    #[arg(long, value_name = "N")]
    pub max_concurrent: Option<u64>,
    /// Placement constraint, such as node.labels.zone==a (repeatable).
    #[arg(long, value_name = "EXPR")]
    pub constraint: Vec<String>,
    /// Spread tasks over the values of a label, such as spread=node.labels.zone (repeatable).
    #[arg(long, value_name = "spread=KEY", value_parser = values::preference)]
    pub placement_pref: Vec<Value>,
    /// Set an environment variable. Without a value, use the one from this environment
    /// (repeatable).
    #[arg(long, short, value_name = "K[=V]")]
    pub env: Vec<String>,
    /// Read environment variables from a file (repeatable).
    #[arg(long, value_name = "FILE")]
    pub env_file: Vec<String>,
    /// Set a service label (repeatable).
    #[arg(long, short, value_name = "K=V", value_parser = parse::pair)]
    pub label: Vec<(String, String)>,
    /// Set a container label (repeatable).
    #[arg(long, value_name = "K=V", value_parser = parse::pair)]
    pub container_label: Vec<(String, String)>,
    /// Attach a mount: type=bind|volume|tmpfs,source=…,target=…[,readonly]… (repeatable).
    #[arg(long, value_name = "MOUNT", value_parser = values::mount)]
    pub mount: Vec<Value>,
    /// Publish a port or range: [ADDRESS:]8080:80[/udp], or
    /// target=80[,published=8080][,protocol=tcp][,mode=host][,host-ip=ADDRESS]…, or serve a host
    /// name through the ingress: HOST[/PATH]:PORT/https (repeatable).
    #[arg(long, short, value_name = "PORT", value_parser = values::published)]
    pub publish: Vec<Value>,
    /// Attach to a network: NAME, or name=NAME,alias=NAME… (repeatable).
    #[arg(long, value_name = "NETWORK", value_parser = values::network)]
    pub network: Vec<Value>,
    /// Set a custom DNS server (repeatable).
    #[arg(long, value_name = "ADDRESS")]
    pub dns: Vec<String>,
    /// Set a DNS search domain (repeatable).
    #[arg(long, value_name = "DOMAIN")]
    pub dns_search: Vec<String>,
    /// Set a DNS resolver option (repeatable).
    #[arg(long, value_name = "OPTION")]
    pub dns_option: Vec<String>,
    /// Add an entry to /etc/hosts: NAME:ADDRESS (repeatable).
    #[arg(long, value_name = "HOST", value_parser = values::host)]
    pub add_host: Vec<String>,
    /// Set a kernel parameter (repeatable).
    #[arg(long, value_name = "K=V", value_parser = parse::pair)]
    pub sysctl: Vec<(String, String)>,
    /// Set a ulimit: NAME=SOFT[:HARD] (repeatable).
    #[arg(long, value_name = "LIMIT", value_parser = values::ulimit)]
    pub ulimit: Vec<Value>,
    /// Expose a secret to the tasks: NAME, or source=NAME,target=FILE,uid=,gid=,mode=0400
    /// (repeatable).
    #[arg(long, value_name = "SECRET", value_parser = values::grant)]
    pub secret: Vec<Value>,
    /// Expose a config to the tasks, in the same format as --secret (repeatable).
    #[arg(long, value_name = "CONFIG", value_parser = values::grant)]
    pub config: Vec<Value>,
    /// Add a supplementary group for the container's user (repeatable).
    #[arg(long, value_name = "GROUP")]
    pub group: Vec<String>,
    /// Flags shared with `update`.
    #[command(flatten)]
    pub shared: SharedArgs,
    /// Flags that are stored as service labels.
    #[command(flatten)]
    pub settings: SettingsArgs,
    /// Wait options.
    #[command(flatten)]
    pub converge: ConvergeArgs,
    /// Image and arguments. Everything after the image is passed to the container.
    #[arg(required = true, num_args = 1.., trailing_var_arg = true, value_name = "IMAGE [ARG]...")]
    pub command: Vec<String>,
}

impl CreateArgs {
    /// Returns the image, which is the first positional argument.
    #[must_use]
    pub fn image(&self) -> &str {
        self.command.first().map_or("", String::as_str)
    }

    /// Returns the container's arguments, which follow the image.
    #[must_use]
    pub fn args(&self) -> &[String] {
        self.command.get(1..).unwrap_or_default()
    }
}

/// Flags of `update`.
#[derive(Debug, Clone, Default, Args)]
pub struct UpdateArgs {
    /// Service ID or name.
    #[arg(add = ArgValueCandidates::new(completion::services))]
    pub service: String,
    /// New image.
    #[arg(long)]
    pub image: Option<String>,
    /// New container arguments, split as by a shell.
    #[arg(long, value_name = "ARGS", allow_hyphen_values = true)]
    pub args: Option<String>,
    /// Replace the tasks even if nothing has changed.
    #[arg(long)]
    pub force: bool,
    /// Roll back to the previous specification.
    #[arg(long)]
    pub rollback: bool,
    /// Add a placement constraint (repeatable).
    #[arg(long, value_name = "EXPR")]
    pub constraint_add: Vec<String>,
    /// Remove a placement constraint (repeatable).
    #[arg(long, value_name = "EXPR")]
    pub constraint_rm: Vec<String>,
    /// Add a placement preference (repeatable).
    #[arg(long, value_name = "spread=KEY", value_parser = values::preference)]
    pub placement_pref_add: Vec<Value>,
    /// Remove a placement preference (repeatable).
    #[arg(long, value_name = "spread=KEY", value_parser = values::preference)]
    pub placement_pref_rm: Vec<Value>,
    /// Add or update an environment variable (repeatable).
    #[arg(long, value_name = "K[=V]")]
    pub env_add: Vec<String>,
    /// Remove an environment variable (repeatable).
    #[arg(long, value_name = "K")]
    pub env_rm: Vec<String>,
    /// Add or update a service label (repeatable).
    #[arg(long, value_name = "K=V", value_parser = parse::pair)]
    pub label_add: Vec<(String, String)>,
    /// Remove a service label (repeatable).
    #[arg(long, value_name = "K")]
    pub label_rm: Vec<String>,
    /// Add or update a container label (repeatable).
    #[arg(long, value_name = "K=V", value_parser = parse::pair)]
    pub container_label_add: Vec<(String, String)>,
    /// Remove a container label (repeatable).
    #[arg(long, value_name = "K")]
    pub container_label_rm: Vec<String>,
    /// Add or update a mount (repeatable).
    #[arg(long, value_name = "MOUNT", value_parser = values::mount)]
    pub mount_add: Vec<Value>,
    /// Remove a mount by its target path (repeatable).
    #[arg(long, value_name = "TARGET")]
    pub mount_rm: Vec<String>,
    /// Add or update a published port, or a route such as app.example.com:8000/https (repeatable).
    #[arg(long, value_name = "PORT", value_parser = values::published)]
    pub publish_add: Vec<Value>,
    /// Remove a published port by its target port, such as 80 or 80/udp, or a route by its
    /// HOST[/PATH] (repeatable).
    #[arg(long, value_name = "TARGET", value_parser = values::unpublished)]
    pub publish_rm: Vec<values::Unpublished>,
    /// Attach to a network or update its aliases: NAME, or name=NAME,alias=NAME… (repeatable).
    #[arg(long, value_name = "NETWORK", value_parser = values::network)]
    pub network_add: Vec<Value>,
    /// Detach from a network (repeatable).
    #[arg(long, value_name = "NAME")]
    pub network_rm: Vec<String>,
    /// Add a custom DNS server (repeatable).
    #[arg(long, value_name = "ADDRESS")]
    pub dns_add: Vec<String>,
    /// Remove a custom DNS server (repeatable).
    #[arg(long, value_name = "ADDRESS")]
    pub dns_rm: Vec<String>,
    /// Add a secret or update its target, in the format of `create --secret` (repeatable).
    #[arg(long, value_name = "SECRET", value_parser = values::grant)]
    pub secret_add: Vec<Value>,
    /// Remove a secret (repeatable).
    #[arg(long, value_name = "NAME")]
    pub secret_rm: Vec<String>,
    /// Add a config or update its target (repeatable).
    #[arg(long, value_name = "CONFIG", value_parser = values::grant)]
    pub config_add: Vec<Value>,
    /// Remove a config (repeatable).
    #[arg(long, value_name = "NAME")]
    pub config_rm: Vec<String>,
    /// Add a supplementary group (repeatable).
    #[arg(long, value_name = "GROUP")]
    pub group_add: Vec<String>,
    /// Remove a supplementary group (repeatable).
    #[arg(long, value_name = "GROUP")]
    pub group_rm: Vec<String>,
    /// Flags shared with `create`.
    #[command(flatten)]
    pub shared: SharedArgs,
    /// Flags that are stored as service labels.
    #[command(flatten)]
    pub settings: SettingsArgs,
    /// Wait options.
    #[command(flatten)]
    pub converge: ConvergeArgs,
}
