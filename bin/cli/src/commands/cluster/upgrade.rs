//! The `shoal cluster upgrade` command.

use shoal_api_types::Swarm;
use shoal_model::version::ShoalVersion;

use super::image;
use super::plan::{self, Checked, Step, Upgrade};
use super::rolling::Rolling;
use super::session::{Session, WAIT_TIMEOUT, accept, inspect, resumable};
use super::source::{PackageFiles, Source};
use super::versions;
use crate::args::ClusterUpgrade;
use crate::client::Client;
use crate::error::{CliError, Outcome};
use crate::host::SshHost;
use crate::output::{self, counted};

pub(crate) async fn run(client: &Client, args: &ClusterUpgrade) -> Outcome {
    client.follow_managers();

    let mut rolling = Rolling::new(client, "upgrade", WAIT_TIMEOUT);
    let nodes = rolling.ready_nodes().await?;
    let source = Source::open(&args.install).await?;
    let hosts = if args.hosts.is_empty() {
        nodes.iter().map(plan::ssh_host).collect::<Checked<Vec<SshHost>>>().map_err(CliError::Failed)?
    } else {
        args.hosts.clone()
    };
    let (sessions, facts) = inspect(&hosts, "").await;
    let cluster: Swarm = client.get_as("/swarm").await?;
    let minimum = versions::minimum(cluster.spec.labels());
    let plans = accept(&sessions, plan::upgrade(&facts, &nodes, minimum, &source.packages))?;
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
    rolling.record_degraded(pending.is_empty() || args.allow_degraded).await?;
    if !pending.is_empty() && !args.install.yes {
        output::confirm("")?;
    }

    let upgrade =
        async |session: &Session, plan: &Upgrade| upgrade_node(&rolling, session, plan, &files).await;
    rolling.for_each(&pending, upgrade).await?;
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
        suggest_finalizing(&plans, minimum);
    }
    Ok(())
}

/// Shows how to finalize the upgrade. That cannot be undone, so it stays the operator's decision.
fn suggest_finalizing(plans: &[Upgrade], minimum: ShoalVersion) {
    let Some(version) = plan::final_version(plans, minimum) else { return };

    print_status!(
        "The cluster stores the new details of {version} only after the upgrade is finalized. When you no \
         longer need to downgrade, run: shoal cluster update --min-version {}",
        version.numbers()
    );
}

async fn upgrade_node(
    rolling: &Rolling<'_>,
    session: &Session,
    plan: &Upgrade,
    files: &PackageFiles,
) -> Outcome {
    session.apply(&plan.steps, files).await?;
    rolling.await_return(session, &plan.version).await?;

    print_status!("{}: ready with Shoal {}", session.host, plan.version);
    Ok(())
}
