//! `--dry-run`, `shoal simulate` and `shoal apply`. A plan runs the normal command with a dry-run
//! client; see [`Planning`].

pub(super) mod render;

use std::fs::File;
use std::io::{Read as _, Write as _};
use std::path::Path;
use std::sync::Arc;

use serde_json::json;
use shoal_api_types::v1::operations::ApplyPlan;
use shoal_api_types::v1::{AppliedService, Plan};

use crate::args::{
    ApplyArgs, Availability, ConvergeArgs, NodeCommand, NodeNames, NodeUpdate, PlanArgs, PlanCommand,
    PlanContainerCommand, PlanFlags, PlanNodeCommand, PlanServiceCommand, PlanStackCommand, ServiceCommand,
    StackCommand,
};
use crate::client::planning::Planning;
use crate::client::{Client, encode};
use crate::commands::{container, drain, node, service, stack};
use crate::draft::{Draft, PRIVATE};
use crate::error::{CliError, Outcome};
use crate::output::{self, Format};
use crate::progress::{Goal, ReleaseWatch, is_scheduled, watch_all};

/// Previews a change.
pub(crate) async fn run(client: &Client, args: PlanArgs) -> Outcome {
    match run_plan(client, args.subcommand, &args.flags).await {
        Ok(true) if args.flags.detailed_exitcode => Err(CliError::Exited(2)),
        Ok(_) => Ok(()),
        // With `--detailed-exitcode`, 2 means "changes", so usage errors exit with 1.
        Err(CliError::Usage(message)) if args.flags.detailed_exitcode => Err(CliError::Failed(message)),
        Err(error) => Err(error),
    }
}

/// Prints the plan and saves it if requested. Returns whether anything would change.
async fn run_plan(client: &Client, subcommand: PlanCommand, flags: &PlanFlags) -> Outcome<bool> {
    let planning = Arc::new(Planning::new(rand::random()));
    let (mut lost, mut plan) = (Vec::new(), None);
    let is_load_plan = matches!(subcommand, PlanCommand::Load);
    let drained = match &subcommand {
        PlanCommand::Node(PlanNodeCommand::Drain { names, .. }) => names.nodes.clone(),
        _ => Vec::new(),
    };
    match subcommand {
        PlanCommand::Show { file } => plan = Some(read(&file)?),
        PlanCommand::Node(PlanNodeCommand::Lost(names)) => lost = names.nodes,
        PlanCommand::Load => {}
        PlanCommand::Container(PlanContainerCommand::Run(args)) => {
            return container::plan(client, &args, flags).await.map(|()| true);
        }
        subcommand => {
            output::mute(true);
            let done = Box::pin(perform(&client.planning(Arc::clone(&planning)), subcommand)).await;
            output::mute(false);
            done?;
        }
    }
    let plan_response = planning.predict(client, &lost, plan).await?;
    let prediction = &plan_response.forecast.unwrap_or_default();
    match flags.format {
        Format::Json => output::print(&output::json(&json!(prediction))),
        Format::Table => output::print_verbatim(&render::render(prediction, flags.all, render::is_colored())),
    }
    for node in &drained {
        container::warn_of_staying(client, node, node).await;
    }
    if let Some(file) = &flags.out {
        let Some(plan) = &plan_response.plan else {
            return Err(CliError::Failed(format!(
                "failed to save the plan: {}",
                plan_response.plan_error.unwrap_or_default()
            )));
        };
        keep(file, plan).map_err(|error| {
            CliError::Failed(format!("failed to save the plan to {}: {error}", file.display()))
        })?;
        print_status!(
            "Plan saved. Run `shoal apply {}` to apply it. This fails if the objects in the plan \
             change first.",
            file.display()
        );
    }
    Ok(prediction.has_changes || is_load_plan && render::is_scaled(prediction))
}

/// Runs the command that corresponds to `subcommand` with a dry-run client.
async fn perform(client: &Client, subcommand: PlanCommand) -> Outcome {
    let converge = ConvergeArgs { detach: true, quiet: true, timeout: None };
    match subcommand {
        PlanCommand::Service(subcommand) => {
            let subcommand = match subcommand {
                PlanServiceCommand::Create(mut flags) => {
                    flags.converge = converge;
                    ServiceCommand::Create(flags)
                }
                PlanServiceCommand::Update(mut flags) => {
                    flags.converge = converge;
                    ServiceCommand::Update(flags)
                }
                PlanServiceCommand::Scale { targets } => ServiceCommand::Scale { targets, converge },
                PlanServiceCommand::Rollback { service } => {
                    ServiceCommand::Rollback { service, to: None, converge }
                }
                PlanServiceCommand::Rm { services } => ServiceCommand::Rm { services, converge },
            };
            service::run(client, subcommand).await
        }
        PlanCommand::Stack(PlanStackCommand::Deploy(mut flags)) => {
            flags.converge = converge;
            stack::run(client, StackCommand::Deploy(flags)).await
        }
        PlanCommand::Stack(PlanStackCommand::Rollback(target)) => {
            stack::run(client, StackCommand::Rollback { target, converge }).await
        }
        PlanCommand::Stack(PlanStackCommand::Rm { stacks }) => {
            stack::run(client, StackCommand::Rm { stacks, volumes: false, yes: false, converge }).await
        }
        PlanCommand::Node(subcommand) => {
            let (names, availability, drain_deadline) = match subcommand {
                PlanNodeCommand::Active(names) => (names, Availability::Active, None),
                PlanNodeCommand::Pause(names) => (names, Availability::Pause, None),
                PlanNodeCommand::Drain { names, drain_deadline } => {
                    (names, Availability::Drain, drain_deadline)
                }
                PlanNodeCommand::Rm { names: NodeNames { nodes }, force } => {
                    for node in nodes {
                        client.delete(&format!("/nodes/{}?force={force}", encode(&node))).await?;
                    }
                    return Ok(());
                }
                // No command causes a node failure, so `run_plan` passes the lost nodes directly to the
                // dry run.
                PlanNodeCommand::Lost(_) => return Ok(()),
            };
            for node in names.nodes {
                let update = NodeUpdate {
                    node,
                    availability: Some(availability),
                    drain_deadline: drain_deadline.clone(),
                    role: None,
                    label_add: Vec::new(),
                    label_rm: Vec::new(),
                    converge: converge.clone(),
                };
                node::run(client, NodeCommand::Update(update)).await?;
            }
            Ok(())
        }
        PlanCommand::Show { .. } | PlanCommand::Load | PlanCommand::Container(_) => Ok(()),
    }
}

/// Writes a plan file atomically, readable only by its owner.
fn keep(file: &Path, plan: &Plan) -> std::io::Result<()> {
    let mut draft = Draft::create(file, PRIVATE)?;
    draft.file().write_all(format!("{}\n", output::json(&json!(plan))).as_bytes())?;
    draft.persist()
}

fn read(file: &Path) -> Outcome<Plan> {
    let failed = |why: String| CliError::Failed(format!("{}: {why}", file.display()));
    let mut bytes = Vec::new();
    let read = File::open(file)
        .and_then(|open| open.take(shoal_api_types::v1::PLAN_BYTES_MAX as u64).read_to_end(&mut bytes));
    read.map_err(|error| failed(error.to_string()))?;
    let plan: Plan = serde_json::from_slice(&bytes).map_err(|error| {
        failed(format!("invalid plan: expected a file written by `--dry-run --out`: {error}"))
    })?;
    if plan.format.as_deref().is_none_or(str::is_empty) {
        return Err(failed(
            "invalid plan: expected a file written by `--dry-run --out`: Format is missing".into(),
        ));
    }
    Ok(plan)
}

/// Runs `shoal apply`, which applies a saved plan.
pub(crate) async fn apply(client: &Client, args: &ApplyArgs) -> Outcome {
    let done = client.call(ApplyPlan { request: read(&args.file)? }).await?;
    output::print(&format!("applied {}", args.file.display()));
    for node in &done.drained_nodes {
        drain::watch(client, &node.id, &node.name, &args.converge).await?;
    }
    for release in &done.releases {
        output::print(&format!("accepted release {} of {}", release.number, release.stack));
        ReleaseWatch::new(client, &release.stack, release.number, &args.converge).until_deployed().await?;
    }
    if args.converge.detach {
        return Ok(());
    }
    let (mut jobs, mut others, mut gone) = (Vec::new(), Vec::new(), Vec::new());
    for AppliedService { id, name, exists } in done.services {
        if !exists {
            gone.push((id, name));
            continue;
        }
        let found: shoal_api_types::Service = client.get_as(&format!("/services/{id}")).await?;
        match found.spec().is_job() {
            true if is_scheduled(found.spec()) => {}
            true => jobs.push((id, name)),
            false => others.push((id, name)),
        }
    }
    watch_all(client, &others, &args.converge, Goal::Stable).await?;
    watch_all(client, &jobs, &args.converge, Goal::Finished).await?;
    watch_all(client, &gone, &args.converge, Goal::Gone).await
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn plan_file_is_private_and_replaces_existing_file() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("plan.json");
        std::fs::write(&file, "older").unwrap();
        std::fs::set_permissions(&file, std::fs::Permissions::from_mode(0o644)).unwrap();
        let plan = Plan { format: Some("shoal-plan/1".into()), sealed: Some("x".into()), ..Plan::default() };
        keep(&file, &plan).unwrap();
        assert_eq!(std::fs::metadata(&file).unwrap().permissions().mode() & 0o777, 0o600);
        assert_eq!(read(&file).unwrap(), plan);
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 1);
        assert!(keep(&dir.path().join("none/plan.json"), &plan).is_err());
    }

    #[test]
    fn non_plan_file_is_rejected_with_its_name() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("compose.yaml");
        for text in ["services: {}", "{}", "[1]"] {
            std::fs::write(&file, text).unwrap();
            let error = read(&file).unwrap_err().to_string();
            assert!(error.contains("compose.yaml: invalid plan"), "{error}");
        }
    }
}
