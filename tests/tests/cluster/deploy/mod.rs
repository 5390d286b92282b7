//! `shoal deploy`, run by a deployer whose laptop shares no files with the nodes.

mod compose;
mod dashboard;
mod failing;
mod life;
mod previews;
mod recovery;
mod releases;
mod small_disk;
mod sources;
mod startup;
mod team;
mod together;
mod uploads;
mod written;

use anyhow::{Result, ensure};
use shoal_tests::cluster::Cluster;
use shoal_tests::lab::Host;
use shoal_tests::laptop::Checkout;
use shoal_tests::runner::Scenario;

use super::{eventually, ours};

pub(crate) const SCENARIOS: &[Scenario] = &[
    ours("project_becomes_a_site_with_one_command", releases::voting).core(),
    ours("team_shares_the_variables_of_its_stack", team::share_variables).core(),
    ours("project_is_run_from_the_dashboard", dashboard::run_project).long(),
    ours("map_has_exactly_the_connections_of_the_voting_app", dashboard::map_voting_app).long(),
    ours("project_waits_for_readiness_and_prepares_before_it_stops", startup::wait_and_prepare),
    ours("project_is_unharmed_by_failed_releases", failing::harmless).core(),
    ours("project_volume_keeps_writes_through_releases", written::releases).core(),
    ours("project_volume_keeps_writes_through_moves_and_restores", written::moves_and_restores).long(),
    ours("project_releases_lose_no_request", releases::under_load).long(),
    ours("project_database_loses_no_row_through_release_drain_and_rollback", releases::database).long(),
    ours("project_containers_observe_the_same_as_with_compose", compose::differential).long(),
    ours("project_services_share_their_host_and_networks", together::share_host_and_networks),
    ours("project_has_the_same_files_as_with_compose_through_its_life", life::differential).long(),
    ours("project_uploads_omit_layers_of_a_classic_manager", uploads::classic).long(),
    ours("project_uploads_omit_layers_of_a_containerd_manager", uploads::containerd).long(),
    ours("project_uploads_are_confined_to_their_tenant", uploads::confinement).light().core(),
    ours("project_releases_fit_a_small_disk_with_the_classic_store", small_disk::classic).long(),
    ours("project_releases_fit_a_small_disk_with_the_containerd_store", small_disk::containerd)
        .before_release(),
    ours("project_survives_the_manager_that_received_it", recovery::lost_manager).long(),
    ours("project_returns_from_a_bucket", recovery::total_loss).long(),
    ours("previews_are_isolated_and_expire_while_their_node_is_down", previews::isolate_and_expire).long(),
    ours("git_source_follows_its_branch", sources::follow_branch).before_release(),
];

const SITE: &str = "tests/projects/site";
const DEPLOYER: &str = "--stack app --allow port:5000 --allow port:5432 --allow port:8080";

/// Checks out a project on `host`, for a deployer of the stack `app`.
fn check_out<'a>(cluster: &'a Cluster<'_>, host: usize, source: &str) -> Result<Checkout<'a>> {
    let project = Checkout::create(cluster.lab.host(host), source)?;
    project.log_in(cluster, DEPLOYER)?;
    Ok(project)
}

/// Changes both the image and the project files of [`SITE`], and deploys it.
fn release(project: Checkout<'_>, version: usize) -> Result<()> {
    project.run(&format!("echo {version} | tee version static/version; shoal deploy")).map(drop)
}

/// Removes all images that no running container uses, as the cron jobs of many hosts do.
fn prune(cluster: &Cluster<'_>, hosts: &[usize]) -> Result<()> {
    for &host in hosts {
        let output = cluster.lab.docker(host, &["system", "prune", "--all", "--force"])?;
        ensure!(output.ok(), "failed to prune h{host}: {}", output.text());
    }
    Ok(())
}

/// Waits until `host` serves this version of the image and the project files of [`SITE`].
fn await_site(host: &Host, version: usize) -> Result<()> {
    eventually(&format!("version {version} on h{}", host.number()), || {
        for path in ["/", "/static/version"] {
            let page = host.http(&host.address_with(8080), path)?.text();
            ensure!(page.trim() == version.to_string(), "{path} has {page:?}");
        }
        Ok(())
    })
}

/// Runs `action`, and checks that each of `hosts` sends less than `limit` bytes meanwhile.
fn ensure_traffic_below<T>(limit: u64, hosts: &[&Host], action: impl FnOnce() -> Result<T>) -> Result<()> {
    let before = hosts.iter().map(|host| host.sent_bytes()).collect::<Result<Vec<_>>>()?;
    action()?;

    for (host, before) in hosts.iter().zip(before) {
        let sent = host.sent_bytes()? - before;
        println!("h{} sent {sent} of at most {limit} bytes", host.number());
        ensure!(sent < limit, "h{} sent {sent} bytes, expected less than {limit}", host.number());
    }
    Ok(())
}

/// Returns the sorted IDs of a service's running tasks.
fn task_ids(cluster: &Cluster<'_>, service: &str) -> Result<Vec<String>> {
    let mut ids: Vec<_> = cluster.running_tasks(service)?.iter().map(|task| task["ID"].to_string()).collect();
    ensure!(!ids.is_empty(), "{}", cluster.why(service));

    ids.sort_unstable();
    Ok(ids)
}

/// Runs `action`, and checks that it replaces no task of `services`.
fn ensure_tasks_stay<T>(
    cluster: &Cluster<'_>,
    services: &[&str],
    action: impl FnOnce() -> Result<T>,
) -> Result<()> {
    let before = services.iter().map(|service| task_ids(cluster, service)).collect::<Result<Vec<_>>>()?;
    action()?;

    for (service, before) in services.iter().zip(before) {
        ensure!(task_ids(cluster, service)? == before, "a task was replaced: {}", cluster.why(service));
    }
    Ok(())
}

/// Deploys an unchanged project, which must neither replace a task nor upload anything.
fn repeat(cluster: &Cluster<'_>, project: Checkout<'_>, services: &[&str]) -> Result<()> {
    ensure_tasks_stay(cluster, services, || {
        ensure_traffic_below(100_000, &[project.host()], || project.run("shoal deploy"))
    })
}
