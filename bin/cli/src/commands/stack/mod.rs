//! The `shoal stack` commands.

mod changes;
mod deploy;

use std::collections::{BTreeMap, BTreeSet};

use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use shoal_api_types::{Content, Network, Service};

use crate::args::{ConvergeArgs, ListArgs, ProjectArgs, StackCommand};
use crate::client::{Client, encode, filters};
use crate::commands::up::volumes;
use crate::commands::{logs, service};
use crate::compose::{self, LoadedProject, STACK_LABEL, Sources};
use crate::error::{CliError, Outcome};
use crate::objects::get_list;
use crate::output::{self, Format};
use crate::progress::{Goal, watch_all};
use crate::tasks;

/// Runs `shoal stack config`, which does not contact a node.
pub(crate) fn config(files: &ProjectArgs) -> Outcome {
    let mut loaded = load(files)?;
    let name = project_name(&loaded).unwrap_or_else(|| "stack".to_owned());
    let project = compose::project(&mut loaded, &name, &profiles(files)).map_err(invalid)?;
    warn(&loaded, &project.warnings);
    output::print_verbatim(&compose::write(&loaded.root));
    Ok(())
}

pub(crate) async fn run(client: &Client, subcommand: StackCommand) -> Outcome {
    match subcommand {
        StackCommand::Deploy(flags) => deploy::deploy(client, &flags).await,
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
            let services = known(&stack, list_in_stack(client, "/services?", &stack).await?)?;
            logs::run_all(client, &services, &options).await
        }
        StackCommand::Rm { stacks, converge } => rm(client, &stacks, &converge).await,
    }
}

fn load(files: &ProjectArgs) -> Outcome<LoadedProject> {
    let environment = std::env::vars_os()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)))
        .collect();
    let sources =
        Sources { files: files.compose_file.clone(), env_files: files.env_file.clone(), environment };
    compose::load(&sources).map_err(invalid)
}

fn invalid(error: compose::ComposeError) -> CliError {
    CliError::Usage(error.to_string())
}

fn profiles(files: &ProjectArgs) -> BTreeSet<String> {
    files.profile.iter().filter(|name| !name.is_empty()).cloned().collect()
}

fn project_name(loaded: &LoadedProject) -> Option<String> {
    loaded.root.get("name")?.as_text().map(str::to_owned)
}

fn warn(loaded: &LoadedProject, warnings: &[String]) {
    for name in &loaded.variables.unset {
        print_status!("warning: the variable {name} is not set: defaulting to an empty string");
    }
    loaded.variables.warnings.iter().chain(warnings).for_each(|warning| print_status!("warning: {warning}"));
}

/// Lists the objects at `path` that carry the stack's label.
async fn list_in_stack<T: DeserializeOwned>(client: &Client, path: &str, stack: &str) -> Outcome<Vec<T>> {
    let label = format!("{STACK_LABEL}={stack}");
    get_list(client, &format!("{path}{}", filters(&[("label", &[&label])]))).await
}

fn known<T>(stack: &str, found: Vec<T>) -> Outcome<Vec<T>> {
    if found.is_empty() {
        return Err(CliError::Failed(format!(
            "nothing found in stack {stack}: run `shoal stack ls` to list stacks"
        )));
    }
    Ok(found)
}

async fn ls(client: &Client, list: ListArgs) -> Outcome {
    let services: Vec<Service> =
        get_list(client, &format!("/services?{}", filters(&[("label", &[STACK_LABEL])]))).await?;
    let mut stacks: BTreeMap<&str, usize> = BTreeMap::new();
    for service in &services {
        if let Some(stack) = service.spec().labels().get(STACK_LABEL) {
            *stacks.entry(stack).or_default() += 1;
        }
    }
    if list.quiet {
        stacks.keys().for_each(|stack| output::print(stack));
    } else if list.format == Format::Json {
        let one = |(name, services): (&&str, &usize)| json!({"Name": name, "Services": services});
        output::print(&output::json(&Value::Array(stacks.iter().map(one).collect())));
    } else {
        let rows: Vec<Vec<String>> =
            stacks.iter().map(|(name, services)| vec![(*name).to_owned(), services.to_string()]).collect();
        output::print(&output::table(&["NAME", "SERVICES"], &rows));
    }
    Ok(())
}

/// Lists the IDs and names of a stack's services, secrets, configs or networks.
async fn ids_and_names(client: &Client, noun: &str, stack: &str) -> Outcome<Vec<(String, String)>> {
    let path = format!("/{noun}?");
    let pair = |id: &str, name: &str| (id.to_owned(), name.to_owned());
    Ok(match noun {
        "services" => list_in_stack(client, &path, stack)
            .await?
            .iter()
            .map(|it: &Service| pair(it.id(), it.name()))
            .collect(),
        "networks" => list_in_stack(client, &path, stack)
            .await?
            .iter()
            .map(|it: &Network| pair(it.id(), it.name()))
            .collect(),
        _ => list_in_stack(client, &path, stack)
            .await?
            .iter()
            .map(|it: &Content| pair(it.id(), it.name()))
            .collect(),
    })
}

/// Removes all objects of the stacks. Services go first, because secrets and networks in use cannot
/// be removed.
async fn rm(client: &Client, stacks: &[String], flags: &ConvergeArgs) -> Outcome {
    let (mut started, mut kept) = (Vec::new(), BTreeSet::new());
    for stack in stacks {
        let mut is_known = false;
        kept.extend(volumes(&list_in_stack::<Value>(client, "/services?", stack).await?));
        for noun in ["services", "secrets", "configs", "networks"] {
            for (id, name) in ids_and_names(client, noun, stack).await? {
                is_known = true;
                match client.delete(&format!("/{noun}/{}", encode(&id))).await {
                    // Ignore objects that were removed concurrently.
                    Err(error) if !error.is_not_found() => {
                        return Err(CliError::Failed(format!(
                            "{} {name}: {error}",
                            noun.trim_end_matches('s')
                        )));
                    }
                    _ => output::print(&format!("removed {} {name}", noun.trim_end_matches('s'))),
                }
                if noun == "services" {
                    started.push((id, name));
                }
            }
        }
        if !is_known {
            known::<Service>(stack, Vec::new())?;
        }
    }
    watch_all(client, &started, flags, Goal::Gone).await?;
    if !kept.is_empty() {
        let kept: Vec<String> = kept.into_iter().collect();
        output::print(&format!("kept volumes and their data on their nodes: {}", kept.join(" ")));
    }
    Ok(())
}
