//! `shoal stack rm`: removes the objects of stacks, and on request their data.

use std::collections::BTreeSet;

use serde_json::Value;
use shoal_api_types::v1::StoredStack;
use shoal_api_types::v1::operations::{InspectStack, RemoveStack};
use shoal_stack::deploy::secrets::kept_for_volumes;
use shoal_stack::objects::{Object, list_in_stack, remove_releases, shared_networks};

use crate::args::ConvergeArgs;
use crate::client::Client;
use crate::commands::volume_removal::Removal;
use crate::error::{CliError, Outcome};
use crate::names::empty_stack;
use crate::objects::volumes;
use crate::output;
use crate::progress::{Goal, watch_all};

/// Removes the objects of the stacks, except for what their volumes may need again.
pub(super) async fn rm(client: &Client, stacks: &[String], flags: &ConvergeArgs) -> Outcome {
    let mut kept = BTreeSet::new();
    let mut secrets = BTreeSet::new();
    for stack in stacks {
        kept.extend(volumes(&list_in_stack::<Value>(client, "/services?", stack).await?));
        secrets.extend(kept_for_volumes(client, stack).await?);
    }

    remove_objects(client, stacks, &secrets, flags).await?;
    if !kept.is_empty() {
        let kept: Vec<String> = kept.into_iter().collect();
        output::print(&format!("kept volumes and their data on their nodes: {}", kept.join(" ")));
    }

    for stack in stacks {
        if record(client, stack).await?.is_stored {
            output::print(&format!(
                "kept the settings and variables of {stack}: `shoal stack rm --volumes {stack}` deletes them"
            ));
        }
    }
    Ok(())
}

/// Plans first, so that a volume that cannot be deleted leaves the services running.
pub(super) async fn rm_with_volumes(
    client: &Client,
    stacks: &[String],
    yes: bool,
    flags: &ConvergeArgs,
) -> Outcome {
    let removal = Removal::of_stacks(client, stacks).await?;
    let (mut deployed, mut with_variables) = (Vec::new(), Vec::new());
    for stack in stacks {
        let record = record(client, stack).await?;
        if record.latest_release > 0 || !Object::all(client, stack).await?.is_empty() {
            deployed.push(stack.clone());
        } else if !removal.stacks.contains(stack) && !record.is_stored {
            return Err(empty_stack(stack));
        }
        with_variables.extend((!record.variables.is_empty()).then_some(stack.as_str()));
    }

    if !with_variables.is_empty() {
        let warning = format!("The variables of {} will be deleted permanently.", with_variables.join(", "));
        if removal.stacks.is_empty() && !yes {
            output::confirm(&warning)?;
        } else {
            print_status!("{warning}");
        }
    }
    removal.confirm(yes)?;

    let removed = remove_objects(client, &deployed, &BTreeSet::new(), flags).await;
    removed.inspect_err(|_| print_status!("No volume was deleted: use `shoal volume rm` for that."))?;
    removal.delete().await?;

    // The passwords stay for as long as a volume does.
    for stack in stacks {
        match client.call(RemoveStack { name: stack.clone() }).await {
            Ok(_) => output::print(&format!("deleted the settings and variables of {stack}")),
            Err(CliError::Client(error)) if error.is_not_found() => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

/// Version 0.4 has no records.
async fn record(client: &Client, stack: &str) -> Outcome<StoredStack> {
    match client.call(InspectStack { name: stack.to_owned() }).await {
        Err(CliError::Client(error)) if error.is_not_found() => Ok(StoredStack::default()),
        record => record,
    }
}

async fn remove_objects(
    client: &Client,
    stacks: &[String],
    kept_secrets: &BTreeSet<String>,
    flags: &ConvergeArgs,
) -> Outcome {
    let mut started = Vec::new();
    for stack in stacks {
        let shared = shared_networks(client, stack).await?;
        let had_releases = remove_releases(client, stack).await?;
        let objects = Object::all(client, stack).await?;
        if objects.is_empty() && !had_releases {
            return Err(empty_stack(stack));
        }

        for object in objects {
            if kept_secrets.contains(&object.id) {
                output::print(&format!("kept secret {} for the stack's volumes", object.name));
                continue;
            }
            if let Some(service) = shared.get(&object.id) {
                output::print(&format!("kept network {}, which service {service} uses", object.name));
                continue;
            }

            object.remove(client).await?;
            output::print(&format!("removed {} {}", object.kind, object.name));
            if object.kind == "service" {
                started.push((object.id, object.name));
            }
        }
    }
    watch_all(client, &started, flags, Goal::Gone).await
}
