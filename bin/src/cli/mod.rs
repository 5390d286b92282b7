//! The command line `shoal`: a client of a node's HTTP API, and nothing more.

/// Say a line on stderr. A reader that has gone is no error of ours, and no reason to end in a panic.
macro_rules! say {
    ($($text:tt)*) => {{
        use std::io::Write as _;
        let _ = writeln!(std::io::stderr(), $($text)*);
    }};
}

pub mod args;
pub mod client;
mod clock;
mod compose;
mod content;
mod drain;
mod error;
mod exec;
mod explain;
mod frames;
mod history;
mod host;
mod logs;
mod man;
mod names;
mod network;
mod node;
mod output;
mod parse;
mod plan;
mod planning;
mod port;
mod progress;
mod registry;
mod root;
mod service;
mod spec;
mod stack;
mod swarm;
mod system;
mod tasks;
mod tls;
mod top;
mod ui;
mod unlock;
mod up;
mod versions;
mod volume;

#[cfg(test)]
mod client_tests;

use std::ffi::OsString;
use std::process::ExitCode;

use clap::{CommandFactory as _, Parser as _};

use args::{Cli, Connection, StackVerb, Verb};
pub use client::{Client, ClientError};
pub use compose::fuzz as fuzz_stack;
pub use error::{CliError, Outcome};
pub use host::Host;
pub use output::print;

/// Verbs of `docker` that are called otherwise here, since they are a service's.
const ELSEWHERE: [(&str, &str); 6] = [
    ("ps", "shoal service ps SERVICE, shoal node ps, or shoal stack ps STACK"),
    ("logs", "shoal service logs SERVICE"),
    ("run", "shoal service create IMAGE"),
    ("ls", "shoal service ls"),
    ("deploy", "shoal stack deploy"),
    ("scale", "shoal service scale SERVICE=COUNT"),
];

/// Run a command line; `args[0]` is the program.
pub fn run(args: Vec<OsString>) -> ExitCode {
    // A shell that asks for completions gets them, and this program ends here.
    clap_complete::CompleteEnv::with_factory(Cli::command).complete();
    let tried = args.clone();
    let cli = match Cli::try_parse_from(args) {
        Ok(cli) => cli,
        Err(error) if error.use_stderr() => {
            say!("{}", crate::config::redact(error.to_string().trim_end()));
            // Whoever asks for detailed exit codes takes 2 for changes.
            let code = if tried.contains(&OsString::from("--detailed-exitcode")) { 1 } else { 2 };
            if error.kind() == clap::error::ErrorKind::InvalidSubcommand
                && let Some((_, here)) =
                    ELSEWHERE.iter().find(|(verb, _)| tried.contains(&OsString::from(verb)))
            {
                say!("\nPerhaps you want: {here}");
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
            say!("shoal: cannot start: {error}");
            return ExitCode::FAILURE;
        }
    };
    match runtime.block_on(Box::pin(perform(cli))) {
        Ok(()) => ExitCode::SUCCESS,
        // The command has said itself what there was to say.
        Err(CliError::Exited(code)) => ExitCode::from(code),
        Err(error) => {
            say!("shoal: {}", crate::config::redact(&error.to_string()));
            ExitCode::from(error.code())
        }
    }
}

async fn perform(cli: Cli) -> Outcome {
    let connection = cli.connection.clone();
    let done = Box::pin(perform_verb(cli)).await;
    let Err(CliError::Client(ClientError::Refused { status: 503, message })) = &done else { return done };
    // A container engine refuses what concerns a cluster, too, and its advice leads elsewhere.
    match connect(&connection)?.get("/version").await {
        Ok(version) if !system::is_shoal(&version) => Err(CliError::Failed(format!(
            "{} is a container engine, and no node of Shoal ({message}): name a node's socket with --host or SHOAL_HOST",
            connection.host
        ))),
        _ => done,
    }
}

async fn perform_verb(cli: Cli) -> Outcome {
    let connection = cli.connection;
    match cli.verb {
        Verb::Up(flags) => up::up(&flags).await,
        Verb::Down(flags) => up::down(&flags).await,
        Verb::Swarm(verb) => swarm::run(&connect(&connection)?, verb).await,
        Verb::Node(verb) => node::run(&connect(&connection)?, verb).await,
        Verb::Network(verb) => network::run(&connect(&connection)?, verb).await,
        Verb::Volume(verb) => volume::run(&connect(&connection)?, verb).await,
        Verb::Secret(verb) => content::run(&connect(&connection)?, "secrets", verb).await,
        Verb::Config(verb) => content::run(&connect(&connection)?, "configs", verb).await,
        Verb::Service(verb) => service::run(&connect(&connection)?, verb).await,
        Verb::Stack(StackVerb::Config { files }) => stack::config(&files),
        Verb::Stack(verb) => stack::run(&connect(&connection)?, verb).await,
        Verb::Plan(args) => plan::run(&connect(&connection)?, *args).await,
        Verb::Apply(args) => plan::apply(&connect(&connection)?, &args).await,
        Verb::Exec(flags) => exec::run(&connect(&connection)?, &flags).await,
        Verb::Port(verb) => port::run(&connect(&connection)?, verb).await,
        Verb::History(args) => history::run(&connect(&connection)?, &args).await,
        Verb::Top(args) => top::run(&connect(&connection)?, args).await,
        Verb::Ui(args) => ui::run(&connect(&connection)?, &args).await,
        Verb::Info { format } => system::info(&connect(&connection)?, format).await,
        Verb::Version { format } => system::version(&connect(&connection)?, format).await,
        Verb::DemoServer(flags) => crate::demo::serve(flags.listen).await.map_err(CliError::failed),
        Verb::Completions { shell } => {
            print(&names::script(shell)?);
            Ok(())
        }
        Verb::ManPages { dir } => man::write(&dir).map_err(CliError::failed),
    }
}

fn connect(connection: &Connection) -> Outcome<Client> {
    let files = tls::TlsFiles {
        ca: connection.tls_ca.clone(),
        cert: connection.tls_cert.clone(),
        key: connection.tls_key.clone(),
    };
    let tls = match connection.host {
        Host::Tls(_) => Some(files.load()?),
        Host::Unix(_) | Host::Plain(_) => None,
    };
    Ok(Client::new(connection.host.clone(), tls))
}
