//! The `shoal stack` commands.

pub(super) mod choice;
pub(super) mod code;
pub(super) mod deploy;
mod history;
mod releases;
mod removal;
mod table;

use std::collections::BTreeSet;

use shoal_api_types::v1::operations::{ListRemovedStacks, ListStacks};
use shoal_stack::objects::list_in_stack;

use crate::args::{ListArgs, ProjectArgs, StackCommand};
use crate::client::Client;
use crate::clock;
use crate::commands::{logs, service};
use crate::compose::{self, LoadedProject, Sources};
use crate::error::{CliError, Outcome};
use crate::names::empty_stack;
use crate::output::{self, Format};
use crate::tasks;

/// Runs `shoal stack config`, which does not contact a node.
pub(crate) fn config(files: &ProjectArgs) -> Outcome {
    let mut loaded = load(files)?;
    let name = loaded.name().unwrap_or_else(|| "stack".to_owned());
    let project = compose::project(&mut loaded, &name, &profiles(files)).map_err(invalid)?;
    warn(&loaded, &project.warnings);
    output::print_verbatim(&loaded.to_yaml());
    Ok(())
}

pub(crate) async fn run(client: &Client, subcommand: StackCommand) -> Outcome {
    match subcommand {
        StackCommand::Deploy(flags) => Box::pin(deploy::deploy(client, &flags)).await,
        StackCommand::History { stack, release: None, list } => history::list(client, stack, list).await,
        StackCommand::History { stack, release: Some(number), list } => {
            history::show(client, stack, number, list.format).await
        }
        StackCommand::Rollback { target, converge } => releases::rollback(client, target, &converge).await,
        StackCommand::Cancel { stack, converge } => releases::cancel(client, &stack, &converge).await,
        StackCommand::Config { files } => config(&files),
        StackCommand::Ls { list } => ls(client, list).await,
        StackCommand::Services { stack, list } => {
            let services = list_in_stack(client, "/services?status=true&", &stack).await?;
            service::show(known(&stack, services)?, list);
            Ok(())
        }
        StackCommand::Ps { stack, ps } => {
            let found = list_in_stack(client, "/tasks?", &stack).await?;
            tasks::print(client, known(&stack, found)?, &ps).await
        }
        StackCommand::Logs { stack, options } => {
            let services = list_in_stack(client, "/services?", &stack).await?;
            let found: Vec<_> = list_in_stack(client, "/tasks?", &stack).await?;
            let services = known(&stack, tasks::with_jobs(client, services, &found).await)?;
            logs::run_all(client, &services, &options).await
        }
        StackCommand::Rm { stacks, volumes: false, converge, .. } => {
            removal::rm(client, &stacks, &converge).await
        }
        StackCommand::Rm { stacks, volumes: true, yes, converge } => {
            removal::rm_with_volumes(client, &stacks, yes, &converge).await
        }
    }
}

fn load(files: &ProjectArgs) -> Outcome<LoadedProject> {
    let environment = crate::project::environment();
    let sources = Sources {
        files: files.compose_file.clone(),
        env_files: files.env_file.clone(),
        environment,
        ..Sources::default()
    };
    compose::load(&sources).map_err(invalid)
}

fn invalid(error: impl ToString) -> CliError {
    CliError::Usage(error.to_string())
}

fn profiles(files: &ProjectArgs) -> BTreeSet<String> {
    files.profile.iter().filter(|name| !name.is_empty()).cloned().collect()
}

fn warn(loaded: &LoadedProject, warnings: &[String]) {
    loaded.warnings().iter().chain(warnings).for_each(|warning| print_status!("warning: {warning}"));
}

fn known<T>(stack: &str, found: Vec<T>) -> Outcome<Vec<T>> {
    if found.is_empty() {
        return Err(empty_stack(stack));
    }
    Ok(found)
}

async fn ls(client: &Client, list: ListArgs) -> Outcome {
    let stacks = client.call(ListStacks {}).await?;
    if list.quiet {
        stacks.iter().for_each(|stack| output::print(&stack.name));
    } else if list.format == Format::Json {
        output::print(&output::json(&stacks));
    } else {
        output::print(&table::render(&stacks, clock::now()));

        let removed = client.call(ListRemovedStacks {}).await.unwrap_or_default();
        if !removed.is_empty() {
            let names = Vec::from_iter(removed.iter().map(|stack| stack.name.as_str())).join(", ");
            print_status!(
                "These stacks have only settings or variables, which `shoal stack rm --volumes` deletes: {names}"
            );
        }
    }
    Ok(())
}
