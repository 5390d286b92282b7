//! The `shoal` CLI, which is purely a client of a node's HTTP API.
//!
//! [`run`] parses a command line with the definitions in [`args`] and dispatches it to a module in
//! `commands`. Commands send their requests through [`client`], and decode the responses with the
//! types in `shoal-api-types`. `connection` selects and reaches the nodes, `shoal-stack` loads
//! stack files, `spec` converts flags to service specs, and `progress` displays a rollout.
//!
//! # Layers
//!
//! A module imports only from its own layer, without cycles, and from the layers before it:
//!
//! 1. `platform`, `error`, `output`, `clock`, `draft`, `host`, `local_dir`, `process` and
//!    `http_server` are basic helpers.
//! 2. `connection` and `registry` read the settings and reach the nodes.
//! 3. `client`, `objects`, `names`, `transport` and `completion` send requests.
//! 4. `args` defines the command line.
//! 5. `attach`, `spec`, `progress`, `project`, `tasks` and `upload` are shared by several commands.
//! 6. `commands` has one module for each command.
//!
//! # Example
//!
//! ```
//! use std::process::ExitCode;
//!
//! // This command needs no cluster.
//! assert_eq!(shoal_cli::run(vec!["shoal".into(), "labels".into()]), ExitCode::SUCCESS);
//! ```

// Some helpers serve only the commands that need Linux.
#![cfg_attr(not(target_os = "linux"), allow(dead_code, unused_imports))]

/// Like `eprintln!`, but does not panic if stderr is closed.
macro_rules! print_status {
    ($($text:tt)*) => {{
        use std::io::Write as _;
        let _ = writeln!(std::io::stderr(), "{}", $crate::output::strip_controls(&format!($($text)*)));
    }};
}

pub mod args;
mod attach;
pub mod client;
mod clock;
mod commands;
mod completion;
mod connection;
mod demo;
mod draft;
mod error;
mod frames;
mod git;
mod host;
mod http_server;
mod local_dir;
mod names;
mod objects;
mod output;
mod platform;
mod process;
mod progress;
mod project;
mod registry;
mod retained_logs;
mod spec;
mod tasks;
mod transport;
mod upload;

#[cfg(test)]
mod client_tests;
#[cfg(test)]
mod command_tests;
#[cfg(test)]
mod name_tests;
#[cfg(test)]
mod reference_tests;

use std::ffi::OsString;
use std::process::ExitCode;

use shoal_stack::{compose, parse, versions};
use tokio::sync::OnceCell;

use self::commands::{
    audit, backup, certificate, cluster, container, content, discovery, doctor, exec, history, ingress, man,
    network, node, peer, plan, port, remote, service, stack, swarm, system, tenant, token, top, ui, user,
    volume,
};
#[cfg(target_os = "linux")]
use self::commands::{dial_stdio, migrate, up};
use args::{BackupCommand, Cli, CliCommand, ClusterCommand, StackCommand, SwarmCommand, VolumeCommand};
pub use client::Client;
#[doc(hidden)]
pub use commands::{doctor::render as render_diagnosis, top::overview::plain_text as render_overview};
use connection::Scope;
pub use error::{CliError, ClientError, Outcome};
pub use host::Host;
pub use output::print;
use shoal_api_types::SystemVersion;

/// Top-level `docker` commands and their Shoal equivalents, suggested after an unknown subcommand.
const DOCKER_EQUIVALENTS: [(&str, &str); 3] =
    [("ls", "shoal service ls"), ("compose", "shoal deploy"), ("scale", "shoal service scale SERVICE=COUNT")];

#[cfg(not(target_os = "linux"))]
const NEEDS_LINUX: &str = "this command needs Linux, because it works on the machine that runs it: run it \
    on a node, or in a Linux virtual machine";

/// Runs the CLI. `args[0]` is the program name.
pub fn run(args: Vec<OsString>) -> ExitCode {
    platform::run_main(|| parse_and_perform(args))
}

fn parse_and_perform(args: Vec<OsString>) -> ExitCode {
    // If a shell requested completions, this prints them and exits.
    clap_complete::CompleteEnv::with_factory(args::command).complete();
    let tried = args.clone();
    let cli = match args::parse_command_line(args) {
        Ok(cli) => cli,
        Err(error) if error.use_stderr() => {
            print_status!("{}", shoal_config::redact(error.to_string().trim_end()));
            // With `--detailed-exitcode`, 2 means "changes", so usage errors exit with 1.
            let code = if tried.contains(&OsString::from("--detailed-exitcode")) { 1 } else { 2 };
            if error.kind() == clap::error::ErrorKind::InvalidSubcommand
                && let Some((_, here)) = DOCKER_EQUIVALENTS
                    .iter()
                    .find(|(subcommand, _)| tried.contains(&OsString::from(subcommand)))
            {
                print_status!("\nDid you mean: {here}");
            }
            return ExitCode::from(code);
        }
        Err(help) => {
            print(&help.to_string());
            return ExitCode::SUCCESS;
        }
    };
    let runtime = match tokio::runtime::Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => {
            print_status!("shoal: failed to start: {error}");
            return ExitCode::FAILURE;
        }
    };

    let is_confined = matches!(&cli.subcommand, CliCommand::Deploy(flags) if flags.source.confine.is_some());
    match runtime.block_on(Box::pin(perform(cli))) {
        Ok(()) => ExitCode::SUCCESS,
        // The command has already printed its own output.
        Err(CliError::Exited(code)) => ExitCode::from(code),
        Err(error) => {
            print_status!("shoal: {}", shoal_config::redact(&error.in_user_terms(&tried)));
            ExitCode::from(if is_confined && error.is_temporary() {
                error::EXIT_TEMPORARY
            } else {
                error.code()
            })
        }
    }
}

async fn perform(cli: Cli) -> Outcome {
    let (cell, scope) = (OnceCell::new(), scope(&cli.subcommand));
    let connect = async || connection::connect(&cli.connection, scope).await.map(Client::from);
    // An incorrect unlock key is also rejected with 401.
    let is_unlock =
        matches!(cli.subcommand, CliCommand::Cluster(ClusterCommand::Swarm(SwarmCommand::Unlock)));
    let client = async || cell.get_or_try_init(|| Box::pin(connect())).await;
    match (Box::pin(run_subcommand(cli.subcommand, client)).await, cell.get()) {
        (Err(CliError::Client(ClientError::Rejected { status, message })), Some(client)) if !is_unlock => {
            let message = Box::pin(explain_rejection(client, status, message)).await;
            Err(ClientError::Rejected { status, message }.into())
        }
        (done, _) => done,
    }
}

/// Adds the host or the remedy to errors about unknown names, and to those that depend on how
/// the CLI is connected.
async fn explain_rejection(client: &Client, status: u16, message: String) -> String {
    let host = client.host();
    match (status, &host) {
        (401, Host::Tls(_)) => format!("failed to authenticate to {host}: {message}"),
        // Docker also uses 403 for conflicts, such as a network that is in use.
        (403, Host::Tls(_)) if message.contains("missing permission") => {
            format!("{message}\nRun `shoal whoami` to see your role and tenant.")
        }
        (404, _) => match names::remedy(client, &message).await {
            Some(remedy) => format!("{message}: {remedy}"),
            None => message,
        },
        // A plain Docker engine also rejects cluster requests with 503, but its error message would
        // mislead a Shoal user.
        (503, _) if client.get_as::<SystemVersion>("/version").await.is_ok_and(|it| !it.is_shoal()) => {
            format!(
                "{host} is a container engine, not a Shoal node ({message}): specify a node's socket with \
             --host or SHOAL_HOST"
            )
        }
        _ => message,
    }
}

fn scope(subcommand: &CliCommand) -> Scope {
    match subcommand {
        CliCommand::Cluster(ClusterCommand::Swarm(
            SwarmCommand::Init(_) | SwarmCommand::Join(_) | SwarmCommand::Unlock,
        ))
        | CliCommand::Volume(VolumeCommand::Export { .. } | VolumeCommand::Import { .. })
        | CliCommand::Cluster(ClusterCommand::Backup(
            BackupCommand::Restore { .. } | BackupCommand::Download { from: Some(_), .. },
        ))
        | CliCommand::Doctor(args::DoctorArgs { local: true, .. }) => Scope::Node,
        CliCommand::Cluster(ClusterCommand::Swarm(SwarmCommand::Leave { .. })) => Scope::NamedNode,
        CliCommand::Migrate(_) => Scope::WithoutDocker,
        _ => Scope::Cluster,
    }
}

/// `client` is called only by commands that need a node, so that the others work with any settings.
async fn run_subcommand<'a>(
    mut subcommand: CliCommand,
    client: impl AsyncFn() -> Outcome<&'a Client>,
) -> Outcome {
    project::expand_names(&mut subcommand, &client).await?;

    match subcommand {
        CliCommand::Deploy(flags) if flags.print => Box::pin(commands::deploy::print(&flags)).await,
        CliCommand::Deploy(flags) => Box::pin(commands::deploy::run(client().await?, &flags)).await,
        CliCommand::Env(command) => Box::pin(commands::env::run(client().await?, command)).await,
        CliCommand::Ps(args) => commands::ps::run(client().await?, &args).await,
        #[cfg(not(target_os = "linux"))]
        CliCommand::Demo(_)
        | CliCommand::Up(_)
        | CliCommand::Down(_)
        | CliCommand::DemoServer(_)
        | CliCommand::DialStdio { .. }
        | CliCommand::Migrate(_)
        | CliCommand::MigrateReader { .. }
        | CliCommand::Volume(VolumeCommand::Store(_))
        | CliCommand::Doctor(args::DoctorArgs { local: true, .. }) => {
            Err(CliError::Usage(NEEDS_LINUX.into()))
        }
        #[cfg(target_os = "linux")]
        CliCommand::Demo(args::DemoCommand::Up(flags)) | CliCommand::Up(flags) => up::up(&flags).await,
        #[cfg(target_os = "linux")]
        CliCommand::Demo(args::DemoCommand::Down(flags)) | CliCommand::Down(flags) => up::down(&flags).await,
        CliCommand::Cluster(ClusterCommand::Create(args)) => Box::pin(cluster::create(&args)).await,
        CliCommand::Cluster(ClusterCommand::Reboot(args)) => {
            Box::pin(cluster::reboot::run(client().await?, &args)).await
        }
        CliCommand::Cluster(ClusterCommand::Upgrade(args)) => {
            Box::pin(cluster::upgrade::run(client().await?, &args)).await
        }
        CliCommand::Cluster(ClusterCommand::Swarm(subcommand)) => {
            swarm::run(client().await?, subcommand).await
        }
        CliCommand::Node(subcommand) => node::run(client().await?, subcommand).await,
        CliCommand::Network(subcommand) => network::run(client().await?, subcommand).await,
        CliCommand::Catalog(subcommand) => discovery::catalog(client().await?, subcommand).await,
        CliCommand::Kv(subcommand) => discovery::kv(client().await?, subcommand).await,
        CliCommand::Cluster(ClusterCommand::Backup(subcommand)) | CliCommand::Backup(subcommand) => {
            backup::run(client().await?, subcommand).await
        }
        CliCommand::Token(subcommand) => token::run(client().await?, subcommand).await,
        CliCommand::Remote(subcommand) => remote::run(client().await?, subcommand).await,
        CliCommand::Preview(subcommand) => commands::preview::run(client().await?, subcommand).await,
        CliCommand::Tenant(subcommand) => tenant::run(client().await?, subcommand).await,
        CliCommand::User(subcommand) => user::run(client().await?, subcommand).await,
        CliCommand::Whoami { format } => user::whoami(client().await?, format).await,
        CliCommand::Audit(args) => audit::run(client().await?, &args).await,
        #[cfg(target_os = "linux")]
        CliCommand::DialStdio { socket } => dial_stdio::run(socket),
        CliCommand::Peer(subcommand) => peer::run(client().await?, subcommand).await,
        #[cfg(target_os = "linux")]
        CliCommand::Volume(VolumeCommand::Store(flags)) => commands::volume_store::run(&flags),
        CliCommand::Volume(subcommand) => volume::run(client().await?, subcommand).await,
        CliCommand::Secret(subcommand) => content::run(client().await?, "secrets", subcommand).await,
        CliCommand::Config(subcommand) => content::run(client().await?, "configs", subcommand).await,
        CliCommand::Service(subcommand) => service::run(client().await?, subcommand).await,
        CliCommand::Stack(StackCommand::Config { files }) => stack::config(&files),
        CliCommand::Stack(subcommand) => stack::run(client().await?, subcommand).await,
        CliCommand::Source(subcommand) => Box::pin(commands::source::run(client().await?, subcommand)).await,
        CliCommand::Container(subcommand) => container::run(client().await?, subcommand).await,
        #[cfg(target_os = "linux")]
        CliCommand::Migrate(args) => Box::pin(migrate::run(client().await?, &args)).await,
        #[cfg(target_os = "linux")]
        CliCommand::MigrateReader { print } => migrate::reader(print).await,
        CliCommand::Plan(args) => plan::run(client().await?, *args).await,
        CliCommand::Apply(args) => plan::apply(client().await?, &args).await,
        CliCommand::Run(flags) => Box::pin(commands::run::run(client().await?, flags)).await,
        CliCommand::Exec(flags) => exec::run(client().await?, &flags).await,
        CliCommand::Port(subcommand) => port::run(client().await?, subcommand).await,
        CliCommand::PortForward(args) => Box::pin(commands::port_forward::run(client().await?, &args)).await,
        CliCommand::Ingress(subcommand) => ingress::run(client().await?, subcommand).await,
        CliCommand::Route(args::RouteCommand::Ls { list }) => {
            ingress::list_routes(client().await?, list).await
        }
        CliCommand::Certificate(subcommand) => certificate::run(client().await?, subcommand).await,
        CliCommand::History(args) => history::run(client().await?, &args).await,
        CliCommand::Logs(args) => commands::log_search::run(client().await?, &args).await,
        CliCommand::Notify(subcommand) => commands::notify::run(client().await?, subcommand).await,
        CliCommand::Doctor(args) => doctor::run(client().await?, &args).await,
        CliCommand::Top(args) => top::run(client().await?, args).await,
        CliCommand::Ui(args) => ui::run(client().await?, &args).await,
        CliCommand::Info { format } => system::info(client().await?, format).await,
        CliCommand::Version { format } => system::version(client().await?, format).await,
        #[cfg(target_os = "linux")]
        CliCommand::DemoServer(flags) => demo::serve(flags.listen).await.map_err(CliError::failed),
        CliCommand::Labels => {
            print(shoal_model::labels::reference_text().trim_end());
            Ok(())
        }
        CliCommand::Completions { shell } => {
            print(&completion::script(shell)?);
            Ok(())
        }
        CliCommand::ManPages { dir } => man::write(&dir).map_err(CliError::failed),
    }
}

/// Runs a command line in this process without printing its results.
#[doc(hidden)]
pub async fn run_quietly(args: &[&str]) -> Outcome {
    output::mute(true);
    let words = args.iter().copied().map(OsString::from).collect();
    Box::pin(perform(args::parse_command_line(words).map_err(CliError::failed)?)).await
}
