//! Notifications of outages and failed deployments.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use shoal_tests::cluster::{Cluster, Peer};
use shoal_tests::lab::Lab;
use shoal_tests::receiver::Receiver;
use shoal_tests::runner::Scenario;

use super::{START_MAX, ensure_contains, eventually, ours};

pub(crate) const SCENARIOS: &[Scenario] = &[
    ours("failed_release_explains_itself", failed_release).light(),
    ours("outages_are_notified_across_leader_changes", outages).long(),
];

fn failed_release(lab: &mut Lab, peer: Peer) -> Result<()> {
    let cluster = Cluster::form(lab, peer, 1, 1)?;
    let receiver = Receiver::start(cluster.lab.host(2))?;
    let add = |name: &str| {
        let (flag, url) = (format!("--{name}"), format!("{}/{name}", receiver.url));
        cluster.try_shoal(1, &["notify", "add", name, &flag, &url, "--dashboard-url", "https://ui.test"])
    };
    receiver.set_failing(true);
    ensure_contains(&add("slack")?.stderr, "the server returned 503")?;
    ensure!(cluster.shoal(1, &["notify", "ls", "--quiet"])?.is_empty(), "a failed test added the target");
    receiver.set_failing(false);
    ensure_contains(&add("webhook")?.stdout, "whsec_")?;
    for name in ["slack", "ntfy", "heartbeat"] {
        ensure_contains(&add(name)?.stdout, "has accepted a test message")?;
    }
    cluster.create(
        1,
        "web",
        1,
        &["--constraint", "node.hostname==h2", "--update-failure-action", "rollback"],
    )?;
    cluster.await_running("web", 1, &[], START_MAX)?;
    let check =
        ["--health-cmd", "echo no data; false", "--health-interval", "200ms", "--health-retries", "2"];
    let releases = [
        (
            vec!["--args", "sh -c 'echo bad setting >&2; exit 3'"],
            ["non-zero exit (3)", "bad setting"],
            "exited with code 3",
        ),
        (check.to_vec(), ["unhealthy", "no data"], "failed its health check"),
    ];
    for (flags, printed, cause) in releases {
        let output = cluster.try_shoal(1, &[&["service", "update", "web"], &flags[..]].concat())?;
        printed
            .iter()
            .chain(&["Image:  busybox"])
            .try_for_each(|text| ensure_contains(&output.stderr, text))?;
        for path in ["/webhook", "/slack", "/ntfy"] {
            let message = receiver.await_text(path, cause, START_MAX)?;
            let expected = ["image busybox", printed[1], "https://ui.test/ui/services/web"];
            expected.iter().try_for_each(|text| ensure_contains(&message.body, text))?;
            ensure!(message.head.contains("webhook-signature: v1,") == (path == "/webhook"), "{message:?}");
        }
        eventually("the rollback", || {
            ensure_contains(
                &cluster.api(1).get("/services/web")?["UpdateStatus"].to_string(),
                "rollback_completed",
            )
        })?;
        let page = cluster.lab.host(1).inside().script(&format!(
            "curl -s --unix-socket {} http://localhost/ui/services/web",
            cluster.socket(1).display()
        ))?;
        [cause, printed[1]].iter().try_for_each(|text| ensure_contains(&page, text))?;
    }
    let restore =
        |revision| cluster.try_shoal(1, &["service", "rollback", "--detach", "--to", revision, "web"]);
    ensure_contains(&restore("9")?.stderr, "expected one of the retained revisions [1, 2, 3, 4, 5]")?;
    restore("2")?;
    let args = &cluster.api(1).get("/services/web")?["Spec"]["TaskTemplate"]["ContainerSpec"]["Args"];
    ensure_contains(&args.to_string(), "exit 3")?;
    eventually("a heartbeat", || {
        ensure!(receiver.requests("/heartbeat").len() > 1, "expected a heartbeat besides the test");
        Ok(())
    })
}

fn outages(lab: &mut Lab, peer: Peer) -> Result<()> {
    let cluster = Cluster::form(lab, peer, 3, 1)?;
    let receiver = Receiver::start(cluster.lab.host(5))?;
    cluster.shoal(1, &["notify", "add", "ops", "--ntfy", &format!("{}/ops", receiver.url)])?;
    cluster.create(1, "db", 1, &["--constraint", "node.hostname==h4", "--mount", "src=data,dst=/data"])?;
    cluster.await_running("db", 1, &[], START_MAX)?;
    let (expect, started) = (|text| receiver.await_text("/ops", text, START_MAX), Instant::now());
    cluster.lab.cut(4)?;
    expect("Critical: node h4 is down")?;
    ensure_contains(&expect("Critical: service db: 0 of 1 tasks running")?.body, "volume data")?;
    println!("the outage was notified after {:.1?}", started.elapsed());

    // The resolutions wait in the outbox while the target fails and the leader is lost.
    receiver.set_failing(true);
    cluster.lab.heal(4)?;
    eventually("a failed delivery", || ensure_contains(&cluster.shoal(2, &["notify", "ls"])?, "failing: "))?;
    cluster.lab.cut(1)?;
    std::thread::sleep(Duration::from_secs(2));
    receiver.set_failing(false);
    expect("Resolved: service db")?;
    expect("Critical: node h1 is down")?;

    cluster.lab.cut(2)?;
    expect("Critical: manager h3 has no contact")?;
    cluster.lab.heal(1)?;
    cluster.lab.heal(2)?;
    expect("Resolved: manager h3")?;
    expect("Resolved: node h1")?;
    let all: String = receiver.requests("/ops").into_iter().map(|request| request.body).collect();
    for event in
        ["Critical: node h4", "Resolved: node h4", "Critical: service db", "Critical: node h1 is down"]
    {
        ensure!(all.matches(event).count() == 1, "expected {event:?} once in {all}");
    }
    Ok(())
}
