//! The `shoal` CLI, which is purely a client of a node's HTTP API.
//!
//! [`run`] parses a command line with the definitions in [`args`] and dispatches it to a module in
//! `commands`. Commands send their requests through [`client`], and decode the responses with the
//! types in `shoal-api-types`. `shoal-stack` loads stack files, `spec` converts flags to service specs,
//! and `progress` displays a rollout.
//!
//! # Example
//!
//! ```
//! use std::process::ExitCode;
//!
//! // This command needs no cluster.
//! assert_eq!(shoal_cli::run(vec!["shoal".into(), "labels".into()]), ExitCode::SUCCESS);
//! ```

/// Like `eprintln!`, but does not panic if stderr is closed.
macro_rules! print_status {
    ($($text:tt)*) => {{
        use std::io::Write as _;
        let _ = writeln!(std::io::stderr(), "{}", $crate::output::strip_controls(&format!($($text)*)));
    }};
}

pub mod args;
pub mod client;
mod clock;
mod commands;
mod completion;
mod demo;
mod drain;
mod error;
mod frames;
mod host;
mod objects;
mod output;
mod planning;
mod progress;
mod registry;
mod spec;
mod tasks;
mod tls;
mod transport;

#[cfg(test)]
mod client_tests;
#[cfg(test)]
mod command_tests;
#[cfg(test)]
mod reference_tests;

use std::ffi::OsString;
use std::process::ExitCode;

use clap::{CommandFactory as _, Parser as _};
use shoal_stack::{compose, parse, versions};

use self::commands::{
    backup, container, content, discovery, doctor, exec, history, man, migrate, network, node, peer, plan,
    port, service, stack, swarm, system, token, top, ui, up, volume,
};
use args::{Cli, CliCommand, Connection, StackCommand};
pub use client::{Client, ClientError};
pub use error::{CliError, Outcome};
pub use host::Host;
pub use output::print;

/// Top-level `docker` commands and their Shoal equivalents, suggested after an unknown subcommand.
const DOCKER_EQUIVALENTS: [(&str, &str); 6] = [
    ("ps", "shoal service ps SERVICE, shoal node ps, or shoal stack ps STACK"),
    ("logs", "shoal service logs SERVICE"),
    ("run", "shoal service create IMAGE"),
    ("ls", "shoal service ls"),
    ("deploy", "shoal stack deploy"),
    ("scale", "shoal service scale SERVICE=COUNT"),
];

/// Runs the CLI. `args[0]` is the program name.
pub fn run(args: Vec<OsString>) -> ExitCode {
    // If a shell requested completions, this prints them and exits.
    clap_complete::CompleteEnv::with_factory(Cli::command).complete();
    let tried = args.clone();
    let cli = match Cli::try_parse_from(args) {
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
    match runtime.block_on(Box::pin(perform(cli))) {
        Ok(()) => ExitCode::SUCCESS,
        // The command has already printed its own output.
        Err(CliError::Exited(code)) => ExitCode::from(code),
        Err(error) => {
            print_status!("shoal: {}", shoal_config::redact(&error.to_string()));
            ExitCode::from(error.code())
        }
    }
}

async fn perform(cli: Cli) -> Outcome {
    let connection = cli.connection.clone();
    let done = Box::pin(run_subcommand(cli)).await;
    let Err(CliError::Client(ClientError::Rejected { status: 503, message })) = &done else { return done };
    // A plain Docker engine also rejects cluster requests with 503, but its error message would
    // mislead a Shoal user.
    let client = connect(&connection)?;
    match client.get_as("/version").await {
        Ok(version) if !system::is_shoal(&version) => Err(CliError::Failed(format!(
            "{} is a container engine, not a Shoal node ({message}): specify a node's socket with \
             --host or SHOAL_HOST",
            client.host()
        ))),
        _ => done,
    }
}

async fn run_subcommand(cli: Cli) -> Outcome {
    let connection = cli.connection;
    match cli.subcommand {
        CliCommand::Up(flags) => up::up(&flags).await,
        CliCommand::Down(flags) => up::down(&flags).await,
        CliCommand::Swarm(subcommand) => swarm::run(&connect(&connection)?, subcommand).await,
        CliCommand::Node(subcommand) => node::run(&connect(&connection)?, subcommand).await,
        CliCommand::Network(subcommand) => network::run(&connect(&connection)?, subcommand).await,
        CliCommand::Catalog(subcommand) => discovery::catalog(&connect(&connection)?, subcommand).await,
        CliCommand::Kv(subcommand) => discovery::kv(&connect(&connection)?, subcommand).await,
        CliCommand::Backup(subcommand) => backup::run(&connect(&connection)?, subcommand).await,
        CliCommand::Token(subcommand) => token::run(&connect(&connection)?, subcommand).await,
        CliCommand::Peer(subcommand) => peer::run(&connect(&connection)?, subcommand).await,
        CliCommand::Volume(subcommand) => volume::run(&connect(&connection)?, subcommand).await,
        CliCommand::Secret(subcommand) => content::run(&connect(&connection)?, "secrets", subcommand).await,
        CliCommand::Config(subcommand) => content::run(&connect(&connection)?, "configs", subcommand).await,
        CliCommand::Service(subcommand) => service::run(&connect(&connection)?, subcommand).await,
        CliCommand::Stack(StackCommand::Config { files }) => stack::config(&files),
        CliCommand::Stack(subcommand) => stack::run(&connect(&connection)?, subcommand).await,
        CliCommand::Container(subcommand) => container::run(&connect(&connection)?, subcommand).await,
        CliCommand::Migrate(args) => Box::pin(migrate::run(&connect(&connection)?, &args)).await,
        CliCommand::MigrateReader { print } => migrate::reader(print).await,
        CliCommand::Plan(args) => plan::run(&connect(&connection)?, *args).await,
        CliCommand::Apply(args) => plan::apply(&connect(&connection)?, &args).await,
        CliCommand::Exec(flags) => exec::run(&connect(&connection)?, &flags).await,
        CliCommand::Port(subcommand) => port::run(&connect(&connection)?, subcommand).await,
        CliCommand::History(args) => history::run(&connect(&connection)?, &args).await,
        CliCommand::Doctor(args) => doctor::run(&connect(&connection)?, &args).await,
        CliCommand::Top(args) => top::run(&connect(&connection)?, args).await,
        CliCommand::Ui(args) => ui::run(&connect(&connection)?, &args).await,
        CliCommand::Info { format } => system::info(&connect(&connection)?, format).await,
        CliCommand::Version { format } => system::version(&connect(&connection)?, format).await,
        CliCommand::DemoServer(flags) => demo::serve(flags.listen).await.map_err(CliError::failed),
        CliCommand::Labels => {
            print(shoal_core::labels::reference_text().trim_end());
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
    Box::pin(perform(Cli::try_parse_from(args).map_err(CliError::failed)?)).await
}

fn connect(connection: &Connection) -> Outcome<Client> {
    let files = tls::TlsFiles {
        ca: connection.tls_ca.clone(),
        cert: connection.tls_cert.clone(),
        key: connection.tls_key.clone(),
    };
    let host = connection.host.clone().unwrap_or_else(up::default_host);
    let tls = match host {
        Host::Tls(_) => Some(files.load()?),
        Host::Unix(_) | Host::Plain(_) => None,
    };
    Ok(Client::new(host, tls))
}
