//! Arguments of `shoal remote`, `shoal user`, `shoal tenant` and `shoal audit`.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use clap_complete::ArgValueCandidates;

use super::ListArgs;
use crate::completion;
use crate::output::Format;

/// Subcommands of `remote`.
#[derive(Debug, Subcommand)]
pub enum RemoteCommand {
    /// Serve the API and the dashboard over TLS on every manager, or change the settings.
    #[command(
        after_help = "Exit code 3 means that the settings were saved, but that this machine could not \
         connect to every manager."
    )]
    Enable(RemoteEnable),
    /// Stop serving the API over TLS. The users and the CA are kept.
    Disable,
    /// Show the settings, and check the connection to each manager.
    Status {
        /// Output format.
        #[arg(long, value_enum, default_value_t)]
        format: Format,
    },
    /// Print the CA certificate with which clients and browsers verify the managers.
    Ca,
}

/// Flags of `remote enable`. Omitted settings keep their values.
#[derive(Debug, Args)]
pub struct RemoteEnable {
    /// TCP port of the API and the dashboard (initially 2376).
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..))]
    pub port: Option<u16>,
    /// TCP port of the cluster endpoint, or 0 to turn it off (initially off).
    #[arg(long, value_name = "PORT")]
    pub cluster_port: Option<u16>,
    /// Additional host name or IP address for the managers' certificates (repeatable). Replaces the
    /// earlier names, and an empty value removes them.
    #[arg(long)]
    pub name: Vec<String>,
    /// Replace the CA. Users keep their credentials, but need the new CA certificate.
    #[arg(long)]
    pub rotate_ca: bool,
}

/// Subcommands of `user`.
#[derive(Debug, Subcommand)]
pub enum UserCommand {
    /// Create a user, write its credentials to a Docker context file, and print its token.
    #[command(name = "create", alias = "add")]
    Add(UserAdd),
    /// Change a user's role, tenant or grants. Its credentials stay the same.
    Update(UserUpdate),
    /// Issue new credentials for a user. The earlier ones keep working for a while.
    Renew {
        /// User name.
        #[arg(add = ArgValueCandidates::new(completion::users))]
        name: String,
        /// How long the earlier credentials keep working at most. 0 revokes them.
        #[arg(long, value_name = "DURATION", default_value = "7d")]
        overlap: String,
        /// Options for the new credentials.
        #[command(flatten)]
        credentials: Credentials,
    },
    /// List users.
    #[command(alias = "list")]
    Ls {
        /// Output options.
        #[command(flatten)]
        list: ListArgs,
    },
    /// Display detailed information about users (never their credentials).
    Inspect {
        /// User names.
        #[arg(required = true, add = ArgValueCandidates::new(completion::users))]
        names: Vec<String>,
        /// Always json; accepted for consistency.
        #[arg(long, value_enum, default_value = "json", hide = true)]
        format: Format,
    },
    /// Remove users, revoke their credentials and close their connections.
    #[command(alias = "remove")]
    Rm {
        /// User names.
        #[arg(required = true, add = ArgValueCandidates::new(completion::users))]
        names: Vec<String>,
    },
}

/// Flags of `user add`.
#[derive(Debug, Args)]
pub struct UserAdd {
    /// Name of the user or CI job.
    pub name: String,
    /// Role of the user.
    #[arg(long, value_parser = ["viewer", "deployer", "administrator"])]
    pub role: String,
    /// Stack that a deployer may change. Creates its tenant if it has none (repeatable).
    #[arg(long, add = ArgValueCandidates::new(completion::stacks))]
    pub stack: Vec<String>,
    /// Tenant of a deployer (repeatable) [default: the tenants of the stacks].
    #[arg(long, add = ArgValueCandidates::new(completion::tenants))]
    pub tenant: Vec<String>,
    /// Grant to add to the tenant, such as port:8080 or secret:db_password (repeatable).
    #[arg(long, value_name = "KIND:VALUE")]
    pub allow: Vec<String>,
    /// Shared network that the tenant may join. Short for --allow network:NETWORK (repeatable).
    #[arg(long, add = ArgValueCandidates::new(completion::networks))]
    pub network: Vec<String>,
    /// Additional grant in the Consul API, such as key:app/*:write (repeatable).
    #[arg(long)]
    pub grant: Vec<String>,
    /// Options for the credentials.
    #[command(flatten)]
    pub credentials: Credentials,
    /// Do not ask before an existing stack moves to a tenant.
    #[arg(long, short)]
    pub yes: bool,
}

/// Flags of `user update`.
#[derive(Debug, Args)]
#[command(group = clap::ArgGroup::new("change").required(true).multiple(true))]
pub struct UserUpdate {
    /// User name.
    #[arg(add = ArgValueCandidates::new(completion::users))]
    pub name: String,
    /// New role of the user.
    #[arg(long, group = "change", value_parser = ["viewer", "deployer", "administrator"])]
    pub role: Option<String>,
    /// Replace a deployer's tenants (repeatable). To change their stacks, use `shoal tenant update`.
    #[arg(long, group = "change", add = ArgValueCandidates::new(completion::tenants))]
    pub tenant: Vec<String>,
    /// Add a grant in the Consul API (repeatable).
    #[arg(long, group = "change", value_name = "GRANT")]
    pub grant_add: Vec<String>,
    /// Remove a grant (repeatable).
    #[arg(long, group = "change", value_name = "GRANT")]
    pub grant_rm: Vec<String>,
}

/// Subcommands of `tenant`.
#[derive(Debug, Subcommand)]
pub enum TenantCommand {
    /// Create a tenant, which adopts the objects of its stacks.
    #[command(alias = "add")]
    Create {
        /// Tenant name.
        name: String,
        /// Stack of the tenant, which need not exist yet (repeatable) [default: the tenant's name].
        #[arg(long, add = ArgValueCandidates::new(completion::stacks))]
        stack: Vec<String>,
        /// Do not ask before an existing stack moves to the tenant.
        #[arg(long, short)]
        yes: bool,
        /// Grants and quotas.
        #[command(flatten)]
        settings: TenantSettings,
    },
    /// Change a tenant's stacks, grants or quotas.
    Update {
        /// Tenant name.
        #[arg(add = ArgValueCandidates::new(completion::tenants))]
        name: String,
        /// Adopt a stack (repeatable).
        #[arg(long, alias = "stack", value_name = "STACK", add = ArgValueCandidates::new(completion::stacks))]
        stack_add: Vec<String>,
        /// Return a stack to the administrators (repeatable).
        #[arg(long, value_name = "STACK", add = ArgValueCandidates::new(completion::stacks))]
        stack_rm: Vec<String>,
        /// Remove a grant (repeatable).
        #[arg(long, value_name = "KIND:VALUE")]
        revoke: Vec<String>,
        /// Do not ask before an existing stack moves to the tenant.
        #[arg(long, short)]
        yes: bool,
        /// Grants and quotas.
        #[command(flatten)]
        settings: TenantSettings,
    },
    /// List tenants with their usage.
    #[command(alias = "list")]
    Ls {
        /// Output options.
        #[command(flatten)]
        list: ListArgs,
    },
    /// Display the stacks, users, grants and quotas of tenants.
    Inspect {
        /// Tenant names.
        #[arg(required = true, add = ArgValueCandidates::new(completion::tenants))]
        names: Vec<String>,
        /// Output format.
        #[arg(long, value_enum, default_value_t)]
        format: Format,
    },
    /// Remove tenants without users. Their stacks keep running, and return to the administrators.
    #[command(alias = "remove")]
    Rm {
        /// Tenant names.
        #[arg(required = true, add = ArgValueCandidates::new(completion::tenants))]
        names: Vec<String>,
    },
}

/// Flags of `tenant create` and `tenant update`.
#[derive(Debug, Args)]
pub struct TenantSettings {
    /// Add a grant: port, host, network, secret, config, volume, label, resource, outbound or node,
    /// such as port:8080 (repeatable).
    #[arg(long, value_name = "KIND:VALUE")]
    pub allow: Vec<String>,
    /// Set a limit: tasks, cpu, memory, state, networks, ports, routes, volumes, changes,
    /// uploads, total-memory, task-memory or task-pids, such as memory=16g (repeatable).
    #[arg(long, value_name = "NAME=LIMIT")]
    pub quota: Vec<String>,
    /// Show the result or the obstacles, and change nothing.
    #[arg(long)]
    pub dry_run: bool,
    /// Output format.
    #[arg(long, value_enum, default_value_t)]
    pub format: Format,
}

/// Flags of the commands that issue a user's credentials.
#[derive(Debug, Args)]
pub struct Credentials {
    /// Lifetime of the credentials, such as 12h or 30d.
    #[arg(long, value_name = "DURATION", default_value = "90d")]
    pub expires_in: String,
    /// Address that the user connects to first, such as a name given to `shoal remote enable`
    /// (repeatable) [default: the managers' advertised addresses].
    #[arg(long, value_name = "HOST[:PORT]")]
    pub endpoint: Vec<String>,
    /// File for the credentials, which must not exist [default: NAME.dockercontext].
    #[arg(long, short, value_name = "FILE")]
    pub output: Option<PathBuf>,
    /// Output format.
    #[arg(long, value_enum, default_value_t)]
    pub format: Format,
}

/// Flags of `audit`.
#[derive(Debug, Args)]
pub struct AuditArgs {
    /// Only show the records of this user.
    #[arg(long, value_name = "NAME", add = ArgValueCandidates::new(completion::users))]
    pub user: Option<String>,
    /// Only show records of this kind.
    #[arg(long, value_parser = ["change", "exec", "access", "login", "denial"])]
    pub kind: Option<String>,
    /// Start time, relative (such as 24h) or absolute (such as 2026-01-31T12:00:00Z).
    #[arg(long, value_name = "TIME")]
    pub since: Option<String>,
    /// Maximum number of records. The newest ones are shown.
    #[arg(long, default_value_t = 100, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    pub limit: u32,
    /// Output format.
    #[arg(long, value_enum, default_value_t)]
    pub format: Format,
}
