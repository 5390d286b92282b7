//! The `shoal cluster upgrade` command.

use std::time::Duration;

use shoal_api_types::{Node, Service, Swarm};
use tokio::time::sleep;

use super::image;
use super::plan::{self, Checked, Degraded, Step, Upgrade};
use super::session::{Session, accept, inspect, resumable, wait};
use super::source::{PackageFiles, Source};
use crate::args::ClusterUpgrade;
use crate::client::Client;
use crate::error::{CliError, Outcome};
use crate::host::SshHost;
use crate::objects::get_list;
use crate::output::{self, counted};

/// Time after which a healthy cluster is checked again, to notice a daemon that fails soon after
/// its start.
const SETTLE: Duration = Duration::from_secs(3);

pub(crate) async fn run(client: &Client, args: &ClusterUpgrade) -> Outcome {
    let nodes: Vec<Node> = get_list(client, "/nodes").await?;
    plan::check_cluster(&nodes).map_err(|problem| {
        CliError::Failed(format!(
            "failed to start the upgrade: {problem}; run `shoal doctor`, and repair or remove the node"
        ))
    })?;
    let source = Source::open(&args.install).await?;
    let hosts = if args.hosts.is_empty() {
        nodes.iter().map(plan::ssh_host).collect::<Checked<Vec<SshHost>>>().map_err(CliError::Failed)?
    } else {
        args.hosts.clone()
    };
    let (sessions, facts) = inspect(&hosts, "").await;
    let plans = accept(&sessions, plan::upgrade(&facts, &nodes, &source.packages))?;
    let steps: Vec<&Step> = plans.iter().flat_map(|plan| &plan.steps).collect();
    let files = source.load(&steps).await?;

    let mut pending: Vec<(&Session, &Upgrade)> = sessions.iter().zip(&plans).collect();
    pending.sort_by_key(|(_, plan)| plan.rank);
    print_status!("\nPlan:");
    for (session, plan) in &pending {
        let action = if plan.steps.is_empty() { "already runs" } else { "upgrade to" };
        print_status!("  {}: {action} Shoal {}", session.host, plan.version);
    }
    pending.retain(|(_, plan)| !plan.steps.is_empty());
    // An earlier attempt can be the cause, and repeating the command must not spread its damage.
    let floors = degraded(client).await?;
    for (name, running) in &floors {
        print_status!("Warning: service {name} has only {running} of its tasks running.");
    }
    if !pending.is_empty() && !floors.is_empty() && !args.allow_degraded {
        return Err(CliError::failed(
            "failed to start the upgrade: not all tasks are running; repair these services, or pass \
             --allow-degraded",
        ));
    }
    if !pending.is_empty() && !args.install.yes {
        output::confirm("")?;
    }
    for (done, (session, plan)) in pending.iter().enumerate() {
        upgrade_node(client, session, plan, &files, &floors).await.map_err(|error| {
            resumable(format!(
                "{error}\nThe upgrade stopped after {done} of {}.",
                counted(pending.len(), "node")
            ))
        })?;
    }
    output::print(&format!(
        "Upgraded {} of {}. Already up to date: {}.",
        pending.len(),
        counted(nodes.len(), "node"),
        plans.len() - pending.len()
    ));

    if plans.len() == nodes.len()
        && let Some(plan) = plans.first()
    {
        // The sources come last, so that none is newer than a manager.
        Box::pin(image::upgrade(client, &source, &nodes, &plan.version)).await.map_err(resumable)?;
        suggest_finalizing(client, &plans).await?;
    }
    Ok(())
}

/// Shows how to finalize the upgrade. That cannot be undone, so it stays the operator's decision.
async fn suggest_finalizing(client: &Client, plans: &[Upgrade]) -> Outcome {
    let cluster: Swarm = client.get_as("/swarm").await?;
    let Some(version) = plan::final_version(plans, cluster.spec.labels()) else { return Ok(()) };

    print_status!(
        "The cluster stores the new details of {version} only after the upgrade is finalized. When you no \
         longer need to downgrade, run: shoal cluster update --min-version {}",
        version.numbers()
    );
    Ok(())
}

async fn upgrade_node(
    client: &Client,
    session: &Session,
    plan: &Upgrade,
    files: &PackageFiles,
    floors: &Degraded,
) -> Outcome {
    // The cluster can have changed since the last check, for example during the confirmation.
    let healthy = wait(async || check_cluster(client, floors).await).await;
    healthy.map_err(|reason| session.failed("start the upgrade", &reason))?;
    session.apply(&plan.steps, files).await?;
    for delay in [Duration::ZERO, SETTLE] {
        sleep(delay).await;
        let healthy = wait(async || check_upgraded(client, session, &plan.version, floors).await).await;
        healthy.map_err(|reason| session.failed("return to a healthy cluster", &reason))?;
    }
    print_status!("{}: ready with Shoal {}", session.host, plan.version);
    Ok(())
}

async fn check_upgraded(client: &Client, session: &Session, version: &str, floors: &Degraded) -> Checked<()> {
    // The managers alone are no proof, because a node stays ready during a short restart.
    plan::check_restarted(&session.health().await?, version)?;
    check_cluster(client, floors).await
}

async fn check_cluster(client: &Client, floors: &Degraded) -> Checked<()> {
    let nodes: Vec<Node> = get_list(client, "/nodes").await.map_err(|error| error.to_string())?;
    plan::check_cluster(&nodes)?;
    let services = degraded(client).await.map_err(|error| error.to_string())?;
    plan::check_services(&services, floors)
}

async fn degraded(client: &Client) -> Outcome<Degraded> {
    let services: Vec<Service> = get_list(client, "/services?status=true").await?;
    Ok(plan::degraded(&services))
}
