//! The `shoal source` commands, which make stacks follow Git branches.
//!
//! A source is a service whose task runs `runner`. `request` converts the flags of `source add`
//! to that task's `config`, and `add` tries the repository before it changes a source.

mod add;
mod config;
mod request;
#[cfg(target_os = "linux")]
mod runner;
mod show;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

use shoal_api_types::v1::operations::{InspectSource, ListSources, RemoveSource, ResumeSource};

use crate::args::SourceCommand;
use crate::client::Client;
use crate::error::Outcome;
use crate::output::{self, Format};

pub(crate) async fn run(client: &Client, subcommand: SourceCommand) -> Outcome {
    match subcommand {
        SourceCommand::Add(flags) => Box::pin(add::run(client, &flags)).await?,
        SourceCommand::Ls { list } => show::ls(&client.call(ListSources {}).await?, list),
        SourceCommand::Inspect { names, format } => {
            let mut found = Vec::new();
            for name in names {
                found.push(client.call(InspectSource { name }).await?);
            }

            let text = || found.iter().map(show::describe).collect::<Vec<_>>().join("\n");
            output::print(&if format == Format::Json { output::json(&found) } else { text() });
        }
        SourceCommand::Resume { name } => {
            let source = client.call(ResumeSource { name }).await?;
            output::print(&format!("Source {} deploys {} at its next poll.", source.name, source.branch));
        }
        SourceCommand::Rm { names } => remove(client, &names).await?,
        #[cfg(target_os = "linux")]
        SourceCommand::Run => Box::pin(runner::run(client)).await?,
        #[cfg(not(target_os = "linux"))]
        SourceCommand::Run => return Err(crate::error::CliError::Usage("this command needs Linux".into())),
    }
    Ok(())
}

async fn remove(client: &Client, names: &[String]) -> Outcome {
    let sources = client.call(ListSources {}).await?;
    let of_stacks = sources.iter().filter(|source| names.contains(&source.stack)).map(|source| &source.name);

    for name in names.iter().chain(of_stacks).collect::<BTreeSet<_>>() {
        client.call(RemoveSource { name: name.clone() }).await?;
        output::print(name);
    }
    Ok(())
}
