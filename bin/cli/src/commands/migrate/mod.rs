//! `shoal import-swarm`: moves stacks between a Docker Swarm and a Shoal cluster on the same hosts.
//!
//! [`state`] reads both clusters, [`plan`] selects the objects to move, [`steps`] orders the
//! changes, and [`apply`] makes them. Both directions use the same code.

mod apply;
mod network_cleanup;
mod plan;
mod secrets;
mod service;
mod standby;
mod state;
mod steps;
#[cfg(test)]
mod tests;

use std::time::Duration;

use serde_json::Value;
use shoal_api_types::SystemVersion;
use shoal_api_types::v1::operations::Diagnose;
use shoal_model::labels::MIGRATE_RUN;
use shoal_stack::api::{Request, dry_run, warnings};

use self::apply::{Run, service_path};
use self::plan::{Group, Plan, join};
pub(crate) use self::secrets::reader;
use self::state::{Clusters, Side, Snapshot, id};
use crate::args::MigrateArgs;
use crate::client::Client;
use crate::error::{CliError, ClientError, Outcome};
use crate::host::Host;
use crate::output::{self, counted, number};
use crate::platform::Signals;
use crate::spec::json::object;

/// Time for the cleanup after a signal.
const INTERRUPT_TIMEOUT: Duration = Duration::from_secs(15);

pub(crate) async fn run(shoal: &Client, args: &MigrateArgs) -> Outcome {
    let to = if args.back { Side::Swarm } else { Side::Shoal };
    let run = Run {
        clusters: Clusters { swarm: connect_swarm(&args.swarm_host).await?, shoal: shoal.clone(), to },
        id: format!("{:016x}", rand::random::<u64>()),
        timeout: Duration::from_nanos(args.timeout.unsigned_abs()),
        with_registry_auth: args.with_registry_auth,
    };
    if !shoal.get_as::<SystemVersion>("/version").await?.is_shoal() {
        return Err(CliError::Usage(format!(
            "{} is not a Shoal node: specify a manager with --host or SHOAL_HOST",
            shoal.host()
        )));
    }
    if shoal.get("/info").await?["Swarm"]["ControlAvailable"] != true {
        return Err(CliError::Usage(format!(
            "{} is not an unlocked manager of a Shoal cluster: run `shoal cluster init` or `shoal cluster \
             join` first, or specify a manager with --host",
            shoal.host()
        )));
    }
    let snapshot = Box::pin(run.clusters.observe()).await?;
    let mut plan = Plan::new(&snapshot, &args.stacks);
    for group in &mut plan.groups {
        validate(&run, group).await?;
    }
    if args.dry_run && to == Side::Shoal {
        match shoal.call(Diagnose { local: false }).await {
            Ok(diagnosis) => plan.findings.add_host_conflicts(&diagnosis),
            Err(error) => plan.findings.warning(format!("failed to check the hosts: {error}")),
        }
    }
    output::print(&plan.to_string());
    let problems = plan.problems().count();
    if problems > 0 {
        return Err(CliError::Failed(format!(
            "the plan has {}: nothing was changed. You can name the stacks that have none to move them first",
            counted(problems, "problem")
        )));
    }
    if plan.is_empty() {
        output::print(&format!("Nothing is left to move to {to}."));
    }
    if args.dry_run {
        return Ok(());
    }
    if !args.yes && !plan.is_empty() {
        confirm(&plan)?;
    }
    let mut signals = Signals::new().map_err(CliError::failed)?;
    tokio::select! {
        result = Box::pin(perform(&run, &plan, &snapshot)) => return result,
        _ = signals.next() => {}
    }
    if !matches!(tokio::time::timeout(INTERRUPT_TIMEOUT, secrets::remove_own(&run)).await, Ok(Ok(()))) {
        print_status!("warning: failed to remove the temporary services {}{}-*", secrets::READER, run.id);
    }
    Err(CliError::NotConverged(
        "interrupted: the stacks of the current step may be down. Run the command again to continue, or in \
         the other direction to return them"
            .into(),
    ))
}

async fn perform(run: &Run, plan: &Plan, snapshot: &Snapshot) -> Outcome {
    for cluster in [&snapshot.source, &snapshot.target] {
        secrets::remove_leftovers(run, cluster).await;
    }
    Box::pin(secrets::copy(run, plan, &snapshot.source)).await?;
    for node in &plan.labels {
        run.add_labels(node).await?;
    }
    for group in &plan.groups {
        if run.clusters.to == Side::Shoal {
            network_cleanup::prepare(run, group).await?;
        }
        // Plan again, because tasks and services may have changed while the earlier stacks moved.
        let stacks: Vec<String> = group.stacks.iter().cloned().collect();
        let mut current = Plan::new(&Box::pin(run.clusters.observe()).await?, &stacks);
        for group in &mut current.groups {
            validate(run, group).await?;
        }
        let new_content = current.contents.iter().find(|content| content.existing.is_none());
        let new_content = new_content.map(|it| format!("it now uses {}", state::name(&it.original)));
        if let Some(problem) = current.problems().next().or(new_content.as_ref()) {
            return Err(CliError::Failed(format!(
                "{} has changed since the plan was made, and was not moved: {problem}",
                join(&stacks, ", ")
            )));
        }
        for group in &current.groups {
            Box::pin(run.migrate(group)).await?;
        }
    }
    // These come last, because they may depend on services that have only just started.
    for (name, running) in &plan.unconfirmed {
        Box::pin(run.confirm_start(name, *running)).await?;
    }
    Ok(())
}

async fn connect_swarm(host: &Host) -> Outcome<Client> {
    let invalid = |problem: &str| {
        CliError::Usage(format!(
            "invalid --swarm-host {host}: {problem}; expected the Docker engine of a Swarm manager"
        ))
    };
    let client = Client::new(host.moved_engine().unwrap_or_else(|| host.clone()));
    let info = match client.get("/info").await {
        Err(ClientError::Unreachable { why, .. }) => return Err(invalid(&why)),
        info => info?,
    };
    if client.get_as::<SystemVersion>("/version").await?.is_shoal() {
        return Err(invalid("this is a Shoal node (if it serves docker.sock, use docker.sock.engine)"));
    }
    if info["Swarm"]["ControlAvailable"] != true {
        return Err(invalid("this engine is not an unlocked manager"));
    }
    Ok(client)
}

/// Adds Shoal's objections to a group's changes to its findings, using a dry run. Swarm has no dry
/// runs, but it receives each service in standby form before anything stops.
async fn validate(run: &Run, group: &mut Group) -> Outcome {
    let write = |existing: Option<&Value>, spec: Value| match existing {
        None => Request::post("/services/create", spec),
        Some(service) => {
            let version = number(service, "/Version/Index").unwrap_or_default();
            Request::post(format!("{}/update?version={version}", service_path(id(service))), spec)
        }
    };
    let mut requests = Vec::new();
    if run.clusters.to == Side::Shoal {
        for (name, network) in &group.networks {
            let Some(mut body) = network.create.clone() else { continue };
            // The label exempts the network from the check against the Swarm, which still has it.
            object(&mut body, "Labels").insert(MIGRATE_RUN.key.to_owned(), run.id.as_str().into());
            requests.push((format!("network {name}"), Request::post("/networks/create", body)));
        }
        for (member, definition) in group.starting() {
            requests
                .push((member.name().to_owned(), write(member.target.as_ref(), definition.active(&run.id))));
        }
    } else {
        for member in &group.members {
            let spec = member.definition.standby(&run.id);
            requests.push((member.name().to_owned(), write(Some(&member.source), spec)));
        }
    }
    let calls: Vec<Request> = requests.iter().map(|(_, it)| it.clone()).collect();
    let responses = dry_run(&run.clusters.shoal, rand::random(), &calls).await?;
    for ((subject, _), response) in requests.iter().zip(responses) {
        match response {
            Ok(_) if run.clusters.to == Side::Swarm => {}
            Ok(body) => warnings(&body).for_each(|text| group.findings.warning(format!("{subject}: {text}"))),
            Err(error) => group.findings.problem(format!("{subject}: {error}")),
        }
    }
    Ok(())
}

fn confirm(plan: &Plan) -> Outcome {
    let mut question = "\nThe stacks of each step are down while they move.".to_owned();
    if plan.secrets().next().is_some() {
        question += " A temporary task on this manager reads the values of the listed secrets.";
    }
    output::confirm(&question)
}
