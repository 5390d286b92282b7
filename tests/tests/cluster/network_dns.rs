//! DNS names in overlay networks follow the tasks of their service.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use shoal_tests::cluster::{Cluster, Peer};
use shoal_tests::lab::Lab;
use shoal_tests::runner::Scenario;
use shoal_tests::wait;
use shoal_tests::web::lost;

use super::networks::{
    POLL, PROPAGATION_TIMEOUT, addresses_at, await_response, container, create, form, lookup, request,
};
use super::{START_MAX, ensure_contains, ours};

pub(crate) const SCENARIOS: &[Scenario] = &[
    ours("dns_records_follow_task_changes", dns_records),
    ours("rollouts_lose_no_requests_sent_to_dns_name", rolling_updates).long(),
];

/// Waits until `tasks.web`, resolved from a container on each of `hosts`, matches the running tasks
/// according to manager `at`.
fn await_dns_matches_tasks(
    cluster: &Cluster<'_>,
    (at, hosts): (usize, &[usize]),
    what: &str,
    limit: Duration,
) -> Result<()> {
    wait::until(what, limit, POLL, || {
        let mut expected = addresses_at(cluster, at, "web")?;
        expected.sort();
        let mut wrong = Vec::new();
        for &host in hosts {
            let found = lookup(cluster, (host, &container(cluster, host, "asks")?), "tasks.web")?;
            if found != expected {
                wrong.push(format!("h{host} resolves {found:?}, expected {expected:?}"));
            }
        }
        wait::seen(wrong.is_empty(), || wrong.join("; "))
    })
    .map(drop)
}

/// Checks that DNS is promptly correct on every host after each kind of service change.
fn dns_records(lab: &mut Lab, peer: Peer) -> Result<()> {
    let mut cluster = form(lab, peer, 3, 1)?;
    cluster.docker(1, &["network", "create", "--driver", "overlay", "back"])?;
    create(&cluster, "asks", 4, &["--network", "back"])?;
    create(&cluster, "web", 3, &["--network", "name=back,alias=www"])?;
    let all = [1, 2, 3, 4];
    await_dns_matches_tasks(&cluster, (1, &all), "DNS records of a new service", PROPAGATION_TIMEOUT)?;
    let requester = container(&cluster, 4, "asks")?;
    let address = cluster.virtual_address("web")?;
    for name in ["web", "www", "web.back", "WEB"] {
        ensure!(
            lookup(&cluster, (4, &requester), name)? == [address.clone()],
            "{name} does not resolve to {address}"
        );
    }
    ensure!(
        lookup(&cluster, (4, &requester), "web.1")?.len() == 1,
        "the task name web.1 does not resolve to one address"
    );
    let output = cluster.shoal(1, &["network", "names", "web"])?;
    ensure_contains(&output, &format!("back {address}"))?;
    ensure!(
        output.lines().filter(|line| line.contains("healthy") && line.contains("yes")).count() == 3,
        "expected three healthy tasks in `network names`: {output}"
    );
    cluster.docker(1, &["service", "scale", "--detach", "web=5"])?;
    cluster.await_running("web", 5, &[], START_MAX)?;
    await_dns_matches_tasks(&cluster, (1, &all), "DNS records after scaling up", PROPAGATION_TIMEOUT)?;
    cluster.update(1, "web", &["--env-add", "A=1"])?;
    await_dns_matches_tasks(&cluster, (1, &all), "DNS records after an update", PROPAGATION_TIMEOUT)?;
    check_dns_after_leader_changes(&mut cluster, &all)?;
    cluster.docker(1, &["service", "rm", "web"])?;
    wait::until("the name to stop resolving", START_MAX, POLL, || {
        let found = lookup(&cluster, (4, &requester), "web")?;
        wait::seen(found.is_empty(), || format!("{found:?}"))
    })?;
    Ok(())
}

/// Checks DNS after the leader is killed, after it returns, and after a leader restart too brief to
/// be detected.
fn check_dns_after_leader_changes(cluster: &mut Cluster<'_>, all: &[usize]) -> Result<()> {
    let lost = cluster.leader(1)?;
    let at = lost % 3 + 1;
    let others: Vec<_> = all.iter().copied().filter(|host| *host != lost).collect();
    cluster.kill(lost)?;
    cluster.docker(at, &["service", "scale", "--detach", "web=2"])?;
    cluster.await_running("web", 2, &[lost], START_MAX)?;
    ensure!(cluster.leader(at)? != lost, "h{at} still reports h{lost} as leader");
    await_dns_matches_tasks(cluster, (at, &others), "DNS records after a leader failure", START_MAX)?;

    cluster.restart(lost)?;
    cluster.await_ready(at, all.len())?;
    // The restarted node's tasks may have moved elsewhere, so scale up to give it new ones.
    cluster.docker(lost, &["service", "scale", "--detach", "asks=8", "web=5"])?;
    cluster.await_running("asks", 8, &[], START_MAX)?;
    cluster.await_running("web", 5, &[], START_MAX)?;
    await_dns_matches_tasks(cluster, (lost, all), "DNS records after the leader's return", START_MAX)?;

    let brief = cluster.leader(at)?;
    cluster.kill(brief)?;
    cluster.restart(brief)?;
    cluster.await_ready(at, all.len())?;
    cluster.docker(brief, &["service", "scale", "--detach", "web=3"])?;
    cluster.await_running("web", 3, &[], START_MAX)?;
    await_dns_matches_tasks(cluster, (brief, all), "DNS records after a brief leader outage", START_MAX)
}

fn rolling_updates(lab: &mut Lab, peer: Peer) -> Result<()> {
    let cluster = form(lab, peer, 1, 2)?;
    cluster.docker(1, &["network", "create", "--driver", "overlay", "back"])?;
    create(&cluster, "asks", 3, &["--network", "back"])?;
    // A container starts before its server listens. The health check holds back traffic until the
    // server is ready.
    let check = ["--health-cmd", "/traffic ask http://127.0.0.1:80/", "--health-interval", "300ms"];
    let update = ["--network", "back", "--update-delay", "0s", "--update-monitor", "500ms"];
    create(&cluster, "web", 3, &[&update[..], &check].concat())?;
    let requester = container(&cluster, 3, "asks")?;
    await_response(&cluster, (3, &requester), "http://web:80/")?;
    let steps: [(&str, &[&str]); 3] = [
        ("a rolling update", &["service", "update", "--no-resolve-image", "--env-add", "A=1", "web"]),
        ("a scale-down", &["service", "scale", "web=1"]),
        (
            "a start-first update",
            &[
                "service",
                "update",
                "--no-resolve-image",
                "--update-order",
                "start-first",
                "--env-add",
                "A=2",
                "web",
            ],
        ),
    ];
    for (what, args) in steps {
        let asking = request(&cluster, (3, &requester), "http://web:80/slow/500", &["clients=6"])?;
        std::thread::sleep(Duration::from_secs(1));
        cluster.change(1, "web", args).with_context(|| what.to_owned())?;
        std::thread::sleep(Duration::from_secs(2));
        let stats = asking.end()?;
        println!("{what}, by name: {stats}");
        ensure!(lost(&stats) == 0, "requests to the service name were lost during {what}: {stats}");
    }
    Ok(())
}
