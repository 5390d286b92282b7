//! `shoal plan …` and `shoal apply`: each command plans itself, see [`Planning`].

mod render;

use std::fs::{File, OpenOptions};
use std::io::{Read as _, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;
use std::sync::Arc;

use serde_json::Value;

use super::args::{
    ApplyArgs, Availability, ConvergeArgs, NodeNames, NodeUpdate, NodeVerb, PlanArgs, PlanFlags,
    PlanNodeVerb, PlanServiceVerb, PlanStackVerb, PlanVerb, ServiceVerb, StackVerb,
};
use super::client::Client;
use super::error::{CliError, Outcome};
use super::output::{self, Format, items, text};
use super::planning::Planning;
use super::progress::{Goal, is_job, is_scheduled, watch_all};
use super::{node, service, stack};

/// As much as the node takes.
const PLAN_BYTES_MAX: u64 = 4 << 20;

/// Tell what a change would do.
pub(super) async fn run(client: &Client, args: PlanArgs) -> Outcome {
    match tell(client, args.verb, &args.flags).await {
        Ok(true) if args.flags.detailed_exitcode => Err(CliError::Exited(2)),
        Ok(_) => Ok(()),
        // 2 means changes here.
        Err(CliError::Usage(message)) if args.flags.detailed_exitcode => Err(CliError::Failed(message)),
        Err(error) => Err(error),
    }
}

/// Returns whether anything would change.
async fn tell(client: &Client, verb: PlanVerb, flags: &PlanFlags) -> Outcome<bool> {
    let planning = Arc::new(Planning::new(rand::random()));
    let (mut lost, mut plan) = (Vec::new(), None);
    let is_of_load = matches!(verb, PlanVerb::Load);
    match verb {
        PlanVerb::Show { file } => plan = Some(read(&file)?),
        PlanVerb::Node(PlanNodeVerb::Lost(names)) => lost = names.nodes,
        PlanVerb::Load => {}
        verb => {
            output::mute(true);
            let done = Box::pin(perform(&client.planning(Arc::clone(&planning)), verb)).await;
            output::mute(false);
            done?;
        }
    }
    let told = planning.forecast(client, &lost, plan).await?;
    let forecast = &told["Forecast"];
    match flags.format {
        Format::Json => output::print(&output::json(forecast)),
        Format::Table => output::print(&render::render(forecast, flags.all, render::is_coloured())),
    }
    if let Some(file) = &flags.out {
        if told["Plan"].is_null() {
            return Err(CliError::Failed(format!("the plan is not kept: {}", text(&told, "/NotKept"))));
        }
        keep(file, &told["Plan"]).map_err(|error| {
            CliError::Failed(format!("the plan is not kept: {}: {error}", file.display()))
        })?;
        say!("Kept: `shoal apply {}` does it, unless what it names has changed by then.", file.display());
    }
    Ok(forecast["Changes"] == true || is_of_load && render::is_scaled(forecast))
}

/// Have a command plan itself.
async fn perform(client: &Client, verb: PlanVerb) -> Outcome {
    let converge = ConvergeArgs { detach: true, quiet: true, timeout: None };
    match verb {
        PlanVerb::Service(verb) => {
            let verb = match verb {
                PlanServiceVerb::Create(mut flags) => {
                    flags.converge = converge;
                    ServiceVerb::Create(flags)
                }
                PlanServiceVerb::Update(mut flags) => {
                    flags.converge = converge;
                    ServiceVerb::Update(flags)
                }
                PlanServiceVerb::Scale { targets } => ServiceVerb::Scale { targets, converge },
                PlanServiceVerb::Rollback { service } => ServiceVerb::Rollback { service, converge },
                PlanServiceVerb::Rm { services } => ServiceVerb::Rm { services, converge },
            };
            service::run(client, verb).await
        }
        PlanVerb::Stack(PlanStackVerb::Deploy(mut flags)) => {
            flags.converge = converge;
            stack::run(client, StackVerb::Deploy(flags)).await
        }
        PlanVerb::Stack(PlanStackVerb::Rm { stacks }) => {
            stack::run(client, StackVerb::Rm { stacks, converge }).await
        }
        PlanVerb::Node(verb) => {
            let (names, availability, drain_deadline) = match verb {
                PlanNodeVerb::Active(names) => (names, Availability::Active, None),
                PlanNodeVerb::Pause(names) => (names, Availability::Pause, None),
                PlanNodeVerb::Drain { names, drain_deadline } => (names, Availability::Drain, drain_deadline),
                PlanNodeVerb::Rm { names: NodeNames { nodes }, force } => {
                    return node::run(client, NodeVerb::Rm { nodes, force }).await;
                }
                // Nobody does that.
                PlanNodeVerb::Lost(_) => return Ok(()),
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
                node::run(client, NodeVerb::Update(update)).await?;
            }
            Ok(())
        }
        PlanVerb::Show { .. } | PlanVerb::Load => Ok(()),
    }
}

/// Write a plan for nobody but this user. It is there whole, or not at all.
fn keep(file: &Path, plan: &Value) -> std::io::Result<()> {
    let mut name = file.file_name().unwrap_or_default().to_owned();
    name.push(format!(".{}", std::process::id()));
    let temporary = file.with_file_name(name);
    let mut options = OpenOptions::new();
    let written = options.write(true).create_new(true).mode(0o600).open(&temporary).and_then(|mut new| {
        new.write_all(format!("{}\n", output::json(plan)).as_bytes())?;
        new.sync_all()?;
        std::fs::rename(&temporary, file)
    });
    if written.is_err() {
        // It may not have come to be.
        let _ = std::fs::remove_file(&temporary);
    }
    written
}

fn read(file: &Path) -> Outcome<Value> {
    let failed = |why: String| CliError::Failed(format!("{}: {why}", file.display()));
    let mut bytes = Vec::new();
    let read = File::open(file).and_then(|open| open.take(PLAN_BYTES_MAX).read_to_end(&mut bytes));
    read.map_err(|error| failed(error.to_string()))?;
    let plan: Value = serde_json::from_slice(&bytes)
        .map_err(|error| failed(format!("this is no plan that `shoal plan --out` wrote: {error}")))?;
    if text(&plan, "/Format").is_empty() {
        return Err(failed("this is no plan that `shoal plan --out` wrote: it has no Format".into()));
    }
    Ok(plan)
}

/// Make a change that was planned.
pub(super) async fn apply(client: &Client, args: &ApplyArgs) -> Outcome {
    let done = client.post("/shoal/v1/apply", &read(&args.file)?).await?;
    output::print(&format!("applied {}", args.file.display()));
    if args.converge.detach {
        return Ok(());
    }
    let (mut jobs, mut others, mut gone) = (Vec::new(), Vec::new(), Vec::new());
    for service in done.get("Services").map(items).unwrap_or_default() {
        let (id, name) = (text(service, "/ID").to_owned(), text(service, "/Name").to_owned());
        if service["IsThere"] != true {
            gone.push((id, name));
            continue;
        }
        let found = client.get(&format!("/services/{id}")).await?;
        match is_job(&found["Spec"]) {
            true if is_scheduled(&found["Spec"]) => {}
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

    use serde_json::json;

    use super::*;

    #[test]
    fn a_plan_is_its_owners_alone_and_replaces_what_was_there() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("plan.json");
        std::fs::write(&file, "older").unwrap();
        std::fs::set_permissions(&file, std::fs::Permissions::from_mode(0o644)).unwrap();
        let plan = json!({"Format": "shoal-plan/1", "Sealed": "x"});
        keep(&file, &plan).unwrap();
        assert_eq!(std::fs::metadata(&file).unwrap().permissions().mode() & 0o777, 0o600);
        assert_eq!(read(&file).unwrap(), plan);
        assert_eq!(std::fs::read_dir(folder.path()).unwrap().count(), 1);
        assert!(keep(&folder.path().join("none/plan.json"), &plan).is_err());
    }

    #[test]
    fn other_files_are_refused_by_name() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("compose.yaml");
        for text in ["services: {}", "{}", "[1]"] {
            std::fs::write(&file, text).unwrap();
            let error = read(&file).unwrap_err().to_string();
            assert!(error.contains("compose.yaml: this is no plan"), "{error}");
        }
    }
}
