//! Arguments of `logs` and `notify`.

use std::path::PathBuf;

use clap::{ArgGroup, Args, Subcommand};
use clap_complete::ArgValueCandidates;

use super::ListArgs;
use crate::completion;
use crate::output::Format;

/// Flags of `logs`.
#[derive(Debug, Clone, Args)]
pub struct LogSearchArgs {
    /// The stack whose services have short names.
    #[command(flatten)]
    pub project: super::ProjectName,
    /// Services, which may have been removed [default: those of the current project, or else all].
    #[arg(value_name = "SERVICE", add = ArgValueCandidates::new(completion::services))]
    pub services: Vec<String>,
    /// Only show the services of this stack.
    #[arg(long, conflicts_with = "project_name")]
    pub stack: Option<String>,
    /// Only show a slot such as web.1, or the task whose ID starts with this value.
    #[arg(long)]
    pub task: Option<String>,
    /// Start time, relative (such as 2d) or absolute (such as 2026-01-31T12:00:00Z).
    #[arg(long, value_name = "TIME")]
    pub since: Option<String>,
    /// End time, relative or absolute.
    #[arg(long, value_name = "TIME", conflicts_with = "follow")]
    pub until: Option<String>,
    /// Only show lines that contain this text, ignoring the case of ASCII letters.
    #[arg(long, short, value_name = "TEXT", allow_hyphen_values = true)]
    pub grep: Option<String>,
    /// Only show lines that match this regular expression.
    #[arg(long, short = 'E', value_name = "PATTERN", allow_hyphen_values = true)]
    pub regex: Option<String>,
    /// Only show this stream (repeatable).
    #[arg(long, value_parser = ["stdout", "stderr", "health", "notice"])]
    pub stream: Vec<String>,
    /// Only show this number of lines from the end of the results [default: all, or 10 with
    /// --follow and without --since].
    #[arg(long, short = 'n', value_name = "LINES")]
    pub tail: Option<u32>,
    /// Keep showing new lines.
    #[arg(long, short)]
    pub follow: bool,
    /// Print only the text of each line.
    #[arg(long, conflicts_with = "format")]
    pub raw: bool,
    /// Output format. With json, each line is one object.
    #[arg(long, value_enum, default_value_t)]
    pub format: Format,
}

/// Subcommands of `notify`.
#[derive(Debug, Subcommand)]
pub enum NotifyCommand {
    /// Send a test message to a new target, and add it if that succeeds.
    Add(Box<NotifyAdd>),
    /// List the targets, with the result of their last delivery.
    #[command(alias = "list")]
    Ls {
        /// Output options.
        #[command(flatten)]
        list: ListArgs,
    },
    /// Send a test message.
    Test {
        /// Names of targets [default: all].
        names: Vec<String>,
    },
    /// Remove targets, with their undelivered events.
    #[command(alias = "remove")]
    Rm {
        /// Names of targets.
        #[arg(required = true)]
        names: Vec<String>,
    },
}

/// Flags of `notify add`.
#[derive(Debug, Clone, Args)]
#[command(group = ArgGroup::new("target").required(true).args(["slack", "ntfy", "webhook", "smtp", "heartbeat"]))]
pub struct NotifyAdd {
    /// A name for the target.
    pub name: String,
    /// Post to this incoming webhook of Slack or a compatible chat.
    #[arg(long, value_name = "URL")]
    pub slack: Option<String>,
    /// Publish to this ntfy topic.
    #[arg(long, value_name = "URL")]
    pub ntfy: Option<String>,
    /// Post signed JSON to this URL.
    #[arg(long, value_name = "URL")]
    pub webhook: Option<String>,
    /// Send email through this server: `smtp://USER@HOST:PORT` with STARTTLS, `smtps://` with TLS,
    /// or `smtp+plain://` without encryption.
    #[arg(long, value_name = "URL", requires = "email")]
    pub smtp: Option<String>,
    /// Request this URL every minute, so that another system notices the loss of the whole cluster.
    #[arg(long, value_name = "URL", conflicts_with_all = ["all", "stack", "service"])]
    pub heartbeat: Option<String>,
    /// Recipient of the email (repeatable).
    #[arg(long, value_name = "ADDRESS", requires = "smtp")]
    pub email: Vec<String>,
    /// Sender of the email [default: the first recipient].
    #[arg(long, value_name = "ADDRESS", requires = "smtp")]
    pub from: Option<String>,
    /// File with the SMTP password, the ntfy access token or the webhook's signing secret, or - for
    /// stdin.
    #[arg(long, value_name = "FILE")]
    pub secret_file: Option<PathBuf>,
    /// Also send warnings and automatic actions, such as autoscaling.
    #[arg(long)]
    pub all: bool,
    /// Only send the events of this stack's services (repeatable).
    #[arg(long)]
    pub stack: Vec<String>,
    /// Only send the events of this service (repeatable).
    #[arg(long)]
    pub service: Vec<String>,
    /// Address of the dashboard, for links [default: that of `shoal remote enable`].
    #[arg(long, value_name = "URL")]
    pub dashboard_url: Option<String>,
    /// Add the target without sending a test message.
    #[arg(long)]
    pub no_test: bool,
}
