//! A Git source that follows a repository on Gitea. The developer's steps are in `sources.sh`.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use shoal_tests::cluster::{Cluster, Peer};
use shoal_tests::lab::{Lab, address};
use shoal_tests::laptop::Checkout;
use shoal_tests::markdown::repository;
use shoal_tests::receiver::Receiver;
use shoal_tests::requirements;
use shoal_tests::wait::START_MAX;

use super::ensure_tasks_stay;

/// Runs Gitea and has the developer's checkout.
const LAPTOP: usize = 4;
const RUNNER: &str = "source-app_runner";
/// A source stalls after five minutes.
const STALL_MAX: Duration = Duration::from_secs(480);

pub(super) fn follow_branch(lab: &mut Lab, peer: Peer) -> Result<()> {
    requirements::command("age-keygen", "age")?;
    let programs = [requirements::client("gitea/bin/gitea")?, requirements::client("sops/bin/sops")?];

    lab.discard_after_use();
    let mut cluster = Cluster::form(lab, peer, 3, 0)?;
    let laptop = cluster.lab.host(LAPTOP);
    let project = Checkout::create(laptop, "tests/projects/pushed")?;
    for program in programs {
        project.run(&format!("ln -s '{}' ~/bin", program.display()))?;
    }

    let receiver = Receiver::start(laptop)?;
    cluster.shoal(1, &["notify", "add", "ops", "--ntfy", &format!("{}/ops", receiver.url)])?;
    step(&cluster, 1, "start_gitea; build_image; create_repository; add_source; reject_wrong_settings")?;

    check_pushes(&cluster)?;
    check_runner(&cluster)?;
    step(&cluster, 1, "preview_a_branch")?;
    check_faults(&mut cluster)?;
    step(&cluster, 1, "build_with_encrypted_variables; use_stored_variables; reject_escapes")?;
    let named = cluster.docker(2, &["images", "--quiet", "shoal-build"])?;
    ensure!(named.is_empty(), "the build node keeps named builds: {named}");

    check_notifications(&cluster, &receiver)
}

/// Runs functions of `sources.sh` with the API and the ingress of the manager `at`.
fn step(cluster: &Cluster<'_>, at: usize, commands: &str) -> Result<String> {
    Checkout::on(cluster.lab.host(LAPTOP)).run(&format!(
        "export SHOAL_HOST=unix://{} INGRESS={} GITEA={} REPOSITORY='{}'; unset SHOAL_CONTEXT
        source \"$REPOSITORY/tests/tests/cluster/deploy/sources.sh\"; {commands}",
        cluster.socket(at).display(),
        address(at),
        address(LAPTOP),
        repository().display()
    ))
}

fn runner_host(cluster: &Cluster<'_>) -> Result<usize> {
    cluster.await_running(RUNNER, 1, &[], START_MAX)?;

    let found = cluster.running(RUNNER)?.into_iter().find(|(_, count)| *count > 0);
    Ok(found.context("the source is not running")?.0)
}

fn check_pushes(cluster: &Cluster<'_>) -> Result<()> {
    ensure_tasks_stay(cluster, &["app_worker"], || {
        let polled = step(cluster, 1, "time_push polled")?;
        let hooked = step(cluster, 1, "add_webhook hook.test; time_push hooked")?;
        println!("a release started after {polled} s, and after {hooked} s with a webhook");

        step(cluster, 1, "git reset -q --hard HEAD~2; publish forced; push_unrelated_commits")
    })
}

fn check_runner(cluster: &Cluster<'_>) -> Result<()> {
    let engine = cluster.lab.host(runner_host(cluster)?).engine_socket();
    let nodes = [1, 2, 3].map(address).join(" ");

    let commands = format!("DOCKER_HOST=unix://{}; probe_ports {nodes}; print_memory", engine.display());
    println!("the idle source has {}", step(cluster, 1, &commands)?);
    Ok(())
}

fn check_faults(cluster: &mut Cluster<'_>) -> Result<()> {
    let other = |host: usize| host % 3 + 1;

    let leader = cluster.leader(1)?;
    cluster.kill(leader)?;
    step(cluster, other(leader), "publish new-leader")?;
    cluster.restart(leader)?;
    cluster.await_ready(leader, 3)?;

    let host = runner_host(cluster)?;
    cluster.lab.cut(host)?;
    step(cluster, other(host), "publish new-node")?;
    cluster.lab.heal(host)?;
    cluster.await_ready(host, 3)?;
    step(cluster, host, "await_site").map(drop)
}

fn check_notifications(cluster: &Cluster<'_>, receiver: &Receiver) -> Result<()> {
    let commit = step(cluster, 1, "break_build")?;
    let failure = format!("failed to deploy commit {commit}");
    receiver.await_text("/ops", &failure, START_MAX)?;

    step(cluster, 1, "revoke_key")?;
    let stall = "no successful poll";
    receiver.await_text("/ops", stall, STALL_MAX)?;

    for text in [failure.as_str(), stall] {
        let requests = receiver.requests("/ops");
        let count = requests.iter().filter(|it| it.body.contains(text)).count();
        ensure!(count == 1, "expected {text:?} once in {requests:?}");
    }
    Ok(())
}
