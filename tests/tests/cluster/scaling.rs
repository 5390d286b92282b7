//! Services that scale by their load, and what is remembered of it.

use std::io::Read as _;
use std::net::TcpListener;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;
use shoal_tests::cluster::{Cluster, Peer};
use shoal_tests::lab::{Lab, address};
use shoal_tests::runner::Scenario;
use shoal_tests::wait;

use super::mesh::{ask, at, await_answer, create, load, lost, port};
use super::{START_MAX, ensure_contains, ours};

pub(crate) const SCENARIOS: &[Scenario] = &[
    ours("load_has_its_tasks_soon_and_a_person_counts_more", scale_by_load),
    ours("four_times_the_load_over_kept_connections_is_shared_by_new_tasks", share_kept),
    ours("a_task_that_leaks_is_replaced_before_it_dies", replace_leak).light(),
    ours("the_first_client_wakes_a_service_that_sleeps", wake_from_zero).light(),
    ours("a_release_with_many_more_errors_is_rolled_back", roll_back_errors).light(),
    ours("a_node_with_a_full_disk_takes_no_tasks_until_there_is_room", spare_full_disk).light(),
    ours("the_past_outlives_the_loss_of_a_node", remember),
];

const POLL: Duration = Duration::from_millis(100);
/// The first figures of a service are those of its second measurement.
const MEASURED_MAX: Duration = Duration::from_secs(40);
/// 90 s without a client, and some more for its tasks to be asked to stop.
const ASLEEP_MAX: Duration = Duration::from_secs(150);

fn scale_by_load(lab: &mut Lab, peer: Peer) -> Result<()> {
    let cluster = Cluster::form(lab, peer, 1, 1)?;
    let labels = ["--label", "shoal.scale=1..5", "--label", "shoal.scale.requests=20"];
    create(&cluster, "web", 1, &[&["--publish", "8080:80"], &labels[..]].concat())?;
    cluster.await_running("web", 1, &[], START_MAX)?;
    await_answer(&cluster, 2, 1, 8080)?;
    wait::until("figures of an idle service", MEASURED_MAX, POLL, || {
        let history = cluster.shoal(1, &["history", "web"])?;
        wait::seen(history.contains("REQUESTS/S"), || history)
    })?;
    cluster.await_running("web", 1, &[], START_MAX)?;
    let asking = ask(&cluster, 2, &at(1, 8080), &["clients=4", "each"])?;
    let took = cluster.await_running("web", 5, &[], START_MAX)?;
    eprintln!("five tasks run {took:?} after the load began");
    let web = cluster.api(1).get("/services/web")?;
    ensure_contains(&web["ScaleStatus"].to_string(), "requests are at")?;
    // Whatever the load.
    cluster.docker(1, &["service", "scale", "--detach", "web=2"])?;
    cluster.await_running("web", 2, &[], START_MAX)?;
    std::thread::sleep(Duration::from_secs(8));
    let running: usize = cluster.running("web")?.values().sum();
    ensure!(running == 2, "a person's number does not stay: {running} tasks run");
    let figures = asking.end()?;
    ensure!(lost(&figures) == 0, "{figures}");
    let beyond = cluster.try_shoal(1, &["service", "scale", "--detach", "web=9"])?;
    ensure_contains(&beyond.stderr, "so there will be 5")?;
    Ok(())
}

/// The points of a figure, as a manager tells them.
fn curve(cluster: &Cluster<'_>, at: usize, of: &str, figure: &str) -> Result<Vec<Value>> {
    let known = cluster.api(at).get(&format!("/shoal/v1/history?{of}&points=1000"))?;
    known["Figures"][figure].as_array().cloned().with_context(|| format!("no {figure} of {of}: {known}"))
}

/// Until the newest point of a figure is above zero.
fn await_figure(cluster: &Cluster<'_>, of: &str, figure: &str) -> Result<()> {
    wait::until(&format!("{figure} of {of}"), MEASURED_MAX, POLL, || {
        let newest = curve(cluster, 1, of, figure)?.pop().unwrap_or_default();
        wait::seen(newest["Mean"].as_f64() > Some(0.0), || newest.to_string())
    })
    .map(drop)
}

fn share_kept(lab: &mut Lab, peer: Peer) -> Result<()> {
    let cluster = Cluster::form(lab, peer, 1, 1)?;
    let labels = ["--label", "shoal.scale=1..9", "--label", "shoal.scale.requests=42"];
    create(&cluster, "web", 1, &[&["--publish", "8080:80"], &labels[..]].concat())?;
    await_answer(&cluster, 2, 1, 8080)?;
    // Ten requests a second each.
    let clients = |count| ask(&cluster, 2, &at(1, 8080), &[count, "keep", "pause=100"]);
    let few = clients("clients=4")?;
    await_figure(&cluster, "node=h1", "requests")?;
    cluster.await_running("web", 1, &[], START_MAX)?;
    let (many, begun) = (clients("clients=12")?, Instant::now());
    wait::until("connections that go to new tasks", START_MAX, POLL, || {
        let web = port(&cluster, 1, "web")?;
        wait::seen(web["MovedConnections"].as_u64() > Some(0), || web.to_string())
    })?;
    eprintln!("new tasks take traffic {:?} after four times the load began", begun.elapsed());
    // If the first sample saw a part of the load only, the last task comes by the mean of a minute.
    cluster.await_running("web", 4, &[], MEASURED_MAX * 3)?;
    eprintln!("four tasks run after {:?}", begun.elapsed());
    for slot in 1..=4 {
        for figure in ["requests", "latency", "connections", "received", "sent"] {
            await_figure(&cluster, &format!("task=web.{slot}"), figure)?;
        }
    }
    for figures in [few.end()?, many.end()?] {
        ensure!(lost(&figures) == 0, "{figures}");
    }
    Ok(())
}

fn replace_leak(lab: &mut Lab, peer: Peer) -> Result<()> {
    let cluster = Cluster::form(lab, peer, 1, 1)?;
    let create = "service create --init --detach --no-resolve-image --name db --limit-memory 60m --label shoal.heal.memory=50% bb:1 sh -c";
    // Half of its limit at once, and the rest within a minute.
    let leaks =
        "exec >/dev/shm/leak; head -c 28000000 /dev/zero; while sleep 1; do head -c 500000 /dev/zero; done";
    cluster.docker(1, &create.split(' ').chain([leaks]).collect::<Vec<_>>())?;
    wait::until("a task that was ended for its successor", MEASURED_MAX * 2, POLL, || {
        let tasks = cluster.tasks(1, "db")?;
        let mut states: Vec<_> = tasks.iter().filter_map(|task| task["Status"]["State"].as_str()).collect();
        states.sort_unstable();
        wait::seen(states == ["running", "shutdown"], || format!("{states:?}"))
    })?;
    ensure_contains(
        &cluster.shoal(1, &["history", "db"])?,
        "db.1 gets a successor: its memory is nearly full",
    )
}

fn wake_from_zero(lab: &mut Lab, peer: Peer) -> Result<()> {
    let cluster = Cluster::form(lab, peer, 1, 1)?;
    let labels = ["--label", "shoal.scale=0..3", "--label", "shoal.scale.requests=1000"];
    create(&cluster, "web", 0, &[&["--publish", "8080:80"], &labels[..]].concat())?;
    let first = || -> Result<Duration> {
        let begun = Instant::now();
        // At the worker: it has to ask the manager.
        let figures = load(&cluster, 1, &at(2, 8080), &["requests=1"])?;
        ensure!(lost(&figures) == 0, "{figures}");
        Ok(begun.elapsed())
    };
    // The port is open as soon as the worker knows of the service.
    wait::until("the port of a service without tasks", START_MAX, POLL, || {
        let open = port(&cluster, 2, "web")?;
        wait::seen(open["Error"] == "" && !open.is_null(), || open.to_string())
    })?;
    eprintln!("the first answer came {:?} after the first request, with the start of its program", first()?);
    let web = cluster.api(1).get("/services/web")?;
    ensure_contains(&web["ScaleStatus"].to_string(), "a client waits")?;
    cluster.await_running("web", 0, &[], ASLEEP_MAX)?;
    first()?;
    // Without the label nobody is held.
    let off = ["--label-rm", "shoal.scale", "--label-rm", "shoal.scale.requests", "--replicas", "0"];
    cluster.docker(1, &[&["service", "update", "--detach"], &off[..], &["web"]].concat())?;
    cluster.await_running("web", 0, &[], START_MAX)?;
    let begun = Instant::now();
    let figures = load(&cluster, 1, &at(2, 8080), &["requests=1"])?;
    ensure!(lost(&figures) > 0 && begun.elapsed() < Duration::from_secs(10), "{figures}");
    Ok(())
}

fn roll_back_errors(lab: &mut Lab, peer: Peer) -> Result<()> {
    let cluster = Cluster::form(lab, peer, 1, 1)?;
    let told = cluster.lab.host(2).inside().in_network(|| Ok(TcpListener::bind("0.0.0.0:9000")?))?;
    let call = format!("shoal.heal.call=http://{}:9000/told", address(2));
    let labels = ["--label", "shoal.heal.errors=2x", "--label", &call];
    create(&cluster, "web", 2, &[&["--publish", "8080:80"], &labels[..]].concat())?;
    cluster.await_running("web", 2, &[], START_MAX)?;
    await_answer(&cluster, 2, 1, 8080)?;
    let asking = ask(&cluster, 2, &at(1, 8080), &["clients=2", "each", "pause=5"])?;
    let history = || cluster.shoal(1, &["history", "web", "--points", "1000", "--format", "json"]);
    wait::until("answers that are remembered", MEASURED_MAX, POLL, || {
        let known: Value = serde_json::from_str(&history()?)?;
        let points = known["Figures"]["answers"].as_array().map_or(0, Vec::len);
        wait::seen(points >= 2, || known.to_string())
    })?;
    cluster.docker(1, &["service", "update", "--detach", "--env-add", "STATUS=500 Oops", "web"])?;
    let begun = Instant::now();
    wait::until("a release that is rolled back", MEASURED_MAX * 3, POLL, || {
        let web = cluster.api(1).get("/services/web")?;
        let state = web["UpdateStatus"]["State"].as_str().unwrap_or_default();
        wait::seen(state == "rollback_completed", || web["UpdateStatus"].to_string())
    })?;
    eprintln!("the release was taken back {:?} after it was asked for", begun.elapsed());
    ensure_contains(
        &cluster.api(1).get("/shoal/v1/overview")?["Problems"].to_string(),
        "rollback completed",
    )?;
    let history = history()?;
    ensure_contains(&history, "% of the answers were errors")?;
    ensure_contains(&history, "Shoal, by shoal.heal.errors")?;
    let (mut message, mut text) = (told.accept()?.0, [0; 4096]);
    let read = message.read(&mut text)?;
    ensure_contains(&String::from_utf8_lossy(&text[..read]), "POST /told HTTP/1.1")?;
    asking.end().map(drop)
}

fn spare_full_disk(lab: &mut Lab, peer: Peer) -> Result<()> {
    lab.host(2).limit_node_data(64 << 20)?;
    let cluster = Cluster::form(lab, peer, 1, 1)?;
    cluster.docker(1, &["node", "update", "--label-add", "shoal.heal.disk=95%", "h2"])?;
    let data = cluster.lab.host(2).node_data().display().to_string();
    let is = |wanted: &str| {
        wait::until(&format!("h2 being {wanted}"), MEASURED_MAX, POLL, || {
            let availability = cluster.node(1, 2)?.availability;
            wait::seen(availability == wanted, || availability)
        })
    };
    cluster.lab.host(2).inside().script(&format!("head -c 100M /dev/zero > {data}/filler || true"))?;
    is("pause")?;
    ensure_contains(&cluster.shoal(1, &["top", "--once"])?, "takes no new tasks: its disk is")?;
    ensure_contains(&cluster.shoal(1, &["history", "--node", "h2"])?, "takes no new tasks: its disk is")?;
    cluster.lab.host(2).inside().script(&format!("rm {data}/filler"))?;
    is("active").map(drop)
}

fn remember(lab: &mut Lab, peer: Peer) -> Result<()> {
    let mut cluster = Cluster::form(lab, peer, 3, 1)?;
    create(&cluster, "web", 2, &["--constraint", "node.hostname==h4"])?;
    cluster.await_running("web", 2, &[], START_MAX)?;
    // When the oldest figures are of that somebody at this host is told.
    let oldest = |cluster: &Cluster<'_>, at: usize, of: &[&str]| -> Result<String> {
        let known =
            cluster.shoal(at, &[&["history"], of, &["--points", "1000", "--format", "json"]].concat())?;
        let known: Value = serde_json::from_str(&known)?;
        let first = known["Figures"]["memory"][0]["At"].as_str().map(str::to_owned);
        first.with_context(|| format!("nothing is known: {known}"))
    };
    let (service, node) = (["web"], ["--node", "h4"]);
    let all = wait::until("figures of the service and its node", MEASURED_MAX, POLL, || {
        Ok((oldest(&cluster, 2, &service)?, oldest(&cluster, 2, &node)?))
    })?;
    let before = all.0;
    cluster.kill(4)?;
    cluster.kill(1)?;
    // Any manager knows of services, and the node of itself once it is back.
    wait::until("the service's past at another manager", START_MAX, POLL, || {
        let known = oldest(&cluster, 3, &service)?;
        wait::seen(known == before.0, || format!("{known}, not {}", before.0))
    })?;
    cluster.restart(4)?;
    wait::until("the past of the node that was lost", START_MAX, POLL, || {
        let known = oldest(&cluster, 3, &node)?;
        wait::seen(known == before.1, || format!("{known}, not {}", before.1))
    })?;
    // It was a worker then, and has nothing of its own of that time.
    cluster.docker(3, &["node", "promote", "h4"])?;
    wait::until("the service's past at a new manager", START_MAX, POLL, || {
        let known = oldest(&cluster, 4, &service)?;
        wait::seen(known == before.0, || format!("{known}, not {}", before.0))
    })
    .map(drop)
}
