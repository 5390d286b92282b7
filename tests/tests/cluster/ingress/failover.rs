//! How visitors reach a live host: through the entry name, a load balancer or a floating address.

use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use serde_json::json;
use shoal_tests::cluster::{Cluster, Peer};
use shoal_tests::ingress::{self, Pebble, curl, shoal};
use shoal_tests::internet::{self, DELEGATED, DIRECT, ENTRY_NAME, NODES, Resolver, VISITOR};
use shoal_tests::lab::{Host, Lab, Process, address};
use shoal_tests::migration::file;
use shoal_tests::{markdown, requirements, sh, wait, web};

use super::{ensure_contains, eventually, rejection};

const HEALTH_URL: &str = "http://node/.well-known/shoal/health";
/// Longer than a lookup takes that first asks a dead node.
const VISIT_TIMEOUT: Duration = Duration::from_secs(8);

fn dig(cluster: &Cluster<'_>, node: usize, flags: &[&str]) -> Result<String> {
    let program = requirements::command("dig", "bind9-dnsutils")?.display().to_string();
    let query = [&program, "+norecurse", "+tries=1", &format!("@{}", address(node)), ENTRY_NAME];
    ingress::run(cluster.lab.host(VISITOR), &[&query, flags].concat(), wait::TIMEOUT_MIN)
}

fn health(cluster: &Cluster<'_>, node: usize) -> Result<u16> {
    Ok(curl(cluster.lab.host(VISITOR), node, HEALTH_URL, &[])?.status)
}

pub(super) fn entry_name(lab: &mut Lab, peer: Peer) -> Result<()> {
    internet::prepare(lab)?;
    let cluster = Cluster::form(lab, peer, NODES.len(), 0)?;
    let (_resolver, pebble) = (Resolver::Bind.start(cluster.lab)?, Pebble::start(cluster.lab.host(VISITOR))?);
    let records = internet::deploy(&cluster, &pebble.flags)?;

    let stale = format!("{ENTRY_NAME}. NS old.example.com.\nold.example.com. A {}", address(99));
    let name_server = internet::start_name_server(cluster.lab, &format!("{records}\n{stale}"))?;
    eventually("a report of the stale name server", || {
        ensure_contains(&cluster.try_shoal(1, &["doctor"])?.text(), "NS old.example.com.\" leads to")
    })?;
    drop(name_server);

    let _name_server = internet::start_name_server(cluster.lab, &records)?;
    eventually("a correct delegation", || {
        ensure_contains(&shoal(&cluster, "doctor")?, "reach this cluster: 2 of 2")
    })?;
    eventually("the name servers", || {
        let servers = dig(&cluster, 2, &["+short", "+tcp", "NS"])?;
        ensure!(servers.lines().count() == NODES.len(), "{servers}");
        Ok(())
    })?;
    check_mistakes(&cluster)?;
    check_maintenance(&cluster)?;

    cluster.lab.cut(3)?;
    thread::sleep(Duration::from_secs(30));
    (0..20).try_for_each(|_| Resolver::Bind.visit(cluster.lab, DELEGATED, VISIT_TIMEOUT))?;

    let routes = shoal(&cluster, "route ls")?;
    ensure_contains(&routes, &format!("the DNS record {} of {DIRECT} leads to node h3", address(3)))?;
    ensure!(routes.matches("degraded").count() == 1, "expected only the direct name to fail: {routes}");

    shoal(&cluster, "service update --detach --publish-add new.example.com:80/https web")?;
    let visitor = cluster.lab.host(VISITOR);
    ingress::await_ok(visitor, 1, "https://new.example.com/", &["--cacert", &pebble.root]).map(drop)
}

fn check_mistakes(cluster: &Cluster<'_>) -> Result<()> {
    for (command, expected) in [
        ("ingress update --entry-name=", "it is in use by www.example.com"),
        ("ingress update --entry-name example.com", "expected a subdomain"),
        ("node update --label-add shoal.public-address=127.0.0.1 h1", "invalid address"),
    ] {
        ensure_contains(&rejection(cluster, command)?, expected)?;
    }

    let nft = |rules: &str| cluster.lab.host(2).inside().run(&["nft", rules]);
    nft("table ip firewall { chain in { type filter hook prerouting priority -300; tcp dport 53 drop; }; }")?;
    ensure_contains(&shoal(cluster, "doctor")?, &format!("{} does not answer", address(2)))?;
    nft("delete table ip firewall").map(drop)
}

/// A node in maintenance sends new visitors away, and its reboot waits for their caches.
fn check_maintenance(cluster: &Cluster<'_>) -> Result<()> {
    const WINDOW: &str = "/shoal/v1/nodes/h2/maintenance";
    ensure!(dig(cluster, 2, &["+short"])?.trim() == address(2), "expected the node's own address");

    cluster.api(1).post(WINDOW, &json!({"Seconds": 600}))?;
    eventually("a refusal", || ensure_contains(&dig(cluster, 2, &[])?, "REFUSED"))?;
    ensure!([health(cluster, 1)?, health(cluster, 2)?] == [200, 503], "expected only h2 to be unhealthy");

    let evacuation = cluster.api(1).get(WINDOW)?;
    ensure_contains(&evacuation["Unfinished"].to_string(), "cached addresses")?;
    ensure_contains(&evacuation["Visitors"].to_string(), &format!("visitors of {DIRECT} fail"))?;

    cluster.api(1).delete(WINDOW)?;
    eventually("an answer", || ensure_contains(&dig(cluster, 2, &[])?, "NOERROR"))
}

/// Returns the code block of the guide that contains `keyword`, with the lab's addresses.
fn settings_of_guide(keyword: &str) -> Result<String> {
    let guide = std::fs::read_to_string(markdown::repository().join("docs/operations/failover.md"))?;
    let block = guide
        .split("```text\n")
        .skip(1)
        .filter_map(|rest| Some(rest.split_once("```")?.0))
        .find(|it| it.contains(keyword));

    let network = address(1);
    Ok(block.context("the guide lacks the settings")?.replace("203.0.113.", network.trim_end_matches('1')))
}

fn start_keepalived<'lab>(lab: &'lab Lab, host: &'lab Host) -> Result<Process<'lab>> {
    let program = requirements::command("keepalived", "keepalived")?.display().to_string();
    let settings = file(lab, "keepalived.conf", &settings_of_guide("vrrp_instance")?)?;
    let [main, vrrp] = ["main.pid", "vrrp.pid"].map(|name| host.dir().join(name).display().to_string());

    Process::start(host, "keepalived", &[&program, "-nlP", "-f", &settings, "-p", &main, "-r", &vrrp])
}

pub(super) fn load_balancer_and_floating_address(lab: &mut Lab, peer: Peer) -> Result<()> {
    lab.discard_after_use();
    let cluster = Cluster::form(lab, peer, NODES.len(), 0)?;
    shoal(&cluster, "ingress enable")?;
    web::create(&cluster, "web", NODES.len(), &["--label", "shoal.route=app.example.com:80/http"])?;

    let (lab, floating) = (&*cluster.lab, address(10));
    let haproxy = requirements::command("haproxy", "haproxy")?.display().to_string();
    let settings = file(lab, "haproxy.cfg", &settings_of_guide("httpchk")?)?;
    let _balancer = Process::start(lab.host(4), "haproxy", &[&haproxy, "-db", "-f", &settings])?;
    let _daemons =
        NODES.map(|node| start_keepalived(lab, lab.host(node))).into_iter().collect::<Result<Vec<_>>>()?;

    let holder = |candidates: &[usize]| {
        let holds = |node: &&usize| {
            lab.host(**node)
                .inside()
                .script("ip -br addr")
                .is_ok_and(|it| it.contains(&format!("{floating}/")))
        };
        candidates.iter().find(holds).copied().context("no candidate holds the floating address")
    };
    let await_pages = |event: &str| {
        let started = Instant::now();
        for to in [&floating, &address(4)] {
            let program = ["curl", "-fsS", "--noproxy", "*", "-m", "1", "-H", "Host: app.example.com", to];
            let visit =
                || sh::run_checked(&mut lab.host(VISITOR).inside().command(program), wait::TIMEOUT_MIN);
            eventually(&format!("pages from {to} {event}"), || {
                NODES.iter().try_for_each(|_| visit().map(drop))
            })?;
            println!("{to} served its visitors {:?} {event}", started.elapsed());
        }
        anyhow::Ok(())
    };
    await_pages("after the start")?;

    let first = holder(&NODES)?;
    let others = Vec::from_iter(NODES.into_iter().filter(|node| *node != first));
    shoal(&cluster, &format!("node update --label-add shoal.ingress=false h{first}"))?;
    eventually("the ingress to close", || health(&cluster, first).err().context("it is open"))?;
    await_pages("after the holder had lost its ingress")?;

    lab.cut(holder(&others)?)?;
    await_pages("after the holder had died")
}
