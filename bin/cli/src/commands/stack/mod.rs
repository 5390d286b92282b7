//! The `shoal stack` commands.

pub(super) mod deploy;
mod history;
mod releases;
mod table;

use std::collections::BTreeSet;

use serde_json::Value;
use shoal_api_types::v1::operations::ListStacks;
use shoal_stack::objects::{Object, list_in_stack, remove_releases};

use crate::args::{ConvergeArgs, ListArgs, ProjectArgs, StackCommand};
use crate::client::Client;
use crate::clock;
use crate::commands::volume_removal::Removal;
use crate::commands::{logs, service};
use crate::compose::{self, LoadedProject, Sources};
use crate::error::{CliError, Outcome};
use crate::names::empty_stack;
use crate::objects::volumes;
use crate::output::{self, Format};
use crate::progress::{Goal, watch_all};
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
        StackCommand::Rm { stacks, volumes: false, converge, .. } => rm(client, &stacks, &converge).await,
        StackCommand::Rm { stacks, volumes: true, yes, converge } => {
            rm_with_volumes(client, &stacks, yes, &converge).await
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
    }
    Ok(())
}

/// Removes all objects of the stacks.
async fn rm(client: &Client, stacks: &[String], flags: &ConvergeArgs) -> Outcome {
    let mut kept = BTreeSet::new();
    for stack in stacks {
        kept.extend(volumes(&list_in_stack::<Value>(client, "/services?", stack).await?));
    }

    remove_objects(client, stacks, flags).await?;
    if !kept.is_empty() {
        let kept: Vec<String> = kept.into_iter().collect();
        output::print(&format!("kept volumes and their data on their nodes: {}", kept.join(" ")));
    }
    Ok(())
}

/// Plans first, so that a volume that cannot be deleted leaves the services running.
async fn rm_with_volumes(client: &Client, stacks: &[String], yes: bool, flags: &ConvergeArgs) -> Outcome {
    let removal = Removal::of_stacks(client, stacks).await?;
    let mut deployed = Vec::new();
    for stack in stacks {
        match known(stack, Object::all(client, stack).await?) {
            Ok(_) => deployed.push(stack.clone()),
            Err(_) if removal.stacks.contains(stack) => {}
            Err(error) => return Err(error),
        }
    }
    removal.confirm(yes)?;

    let removed = remove_objects(client, &deployed, flags).await;
    removed.inspect_err(|_| print_status!("No volume was deleted: use `shoal volume rm` for that."))?;
    removal.delete().await
}

async fn remove_objects(client: &Client, stacks: &[String], flags: &ConvergeArgs) -> Outcome {
    let mut started = Vec::new();
    for stack in stacks {
        let had_releases = remove_releases(client, stack).await?;
        let objects = Object::all(client, stack).await?;
        let objects = if had_releases { objects } else { known(stack, objects)? };
        for object in objects {
            object.remove(client).await?;
            output::print(&format!("removed {} {}", object.kind, object.name));
            if object.kind == "service" {
                started.push((object.id, object.name));
            }
        }
    }
    watch_all(client, &started, flags, Goal::Gone).await
}
