//! Benchmarks a reboot of three hosts under load, and the replacement of a destroyed one.
//!
//! Run `bench hosts` as root. The peer is the manual procedure in Docker Swarm: drain, reboot and
//! activate each node. Its service is global and publishes a host port, because Swarm's routing
//! mesh needs IPVS, which not every kernel has. Swarm cannot move a database.

use std::time::Instant;

use anyhow::Result;
use shoal_tests::lab::{Lab, address};
use shoal_tests::life::{
    Attempt, Client, HealthCheck, INSTALL, LAPTOP, Request, Shop, Site, WEB_PORT, errors, interruptions,
    until,
};
use shoal_tests::stats::seconds;

use crate::table::{Row, Table};

const HOSTS: [usize; 3] = [1, 2, 3];
const SPARE: usize = 4;

pub(crate) fn run() -> Result<()> {
    let swarm = failures(&reboot_swarm()?);

    let mut lab = Lab::up(LAPTOP)?;
    let site = Site::boot(&mut lab)?;
    site.build_packages()?;
    site.create_cluster(&HOSTS, INSTALL)?;
    let mut shop = Shop::deploy(site, &HOSTS)?;
    shop.await_replica()?;

    let reboot = shop.impact_of("shoal cluster reboot --yes")?;
    let pauses = format!("{:.1?}", interruptions(&reboot.writes));

    let dead = shop.destroy_database_host()?;
    let destroyed_at = Instant::now();
    shop.replace(dead, SPARE)?;
    let replacement = destroyed_at.elapsed();

    let rows = vec![
        Row {
            swarm: Some(swarm),
            ..row("Reboot: failed stateless requests", "0", failures(&reboot.requests))
        },
        row("Reboot: lost rows", "0", reboot.lost_rows.len().to_string()),
        row("Reboot: interruptions of the database over 1 s", "≤ 5 s each", pauses),
        row("Replacement, from the loss of the host", "≤ 120 s plus copying", seconds(replacement)),
        row("Replacement: lost rows that were replicated", "0", shop.lost_rows()?.len().to_string()),
    ];
    println!("{}", Table { rows }.markdown());
    Ok(())
}

fn row(metric: &str, target: &str, result: String) -> Row {
    Row { shoal: Some(result), ..Row::new(metric, target) }
}

fn failures(requests: &[Attempt]) -> String {
    format!("{} of {}", errors(requests).len(), requests.len())
}

/// Returns the requests that were sent during the reboots.
fn reboot_swarm() -> Result<Vec<Attempt>> {
    let mut lab = Lab::up(LAPTOP)?;
    let site = Site::boot(&mut lab)?;
    form_swarm(&site)?;

    let client =
        Client::start(site.lab.host(LAPTOP), &HOSTS, WEB_PORT, Request::Get, HealthCheck::Connection)?;
    let first = client.next_id();
    for host in HOSTS {
        let set_availability =
            |to: &str| site.on(host, &format!("docker node update --availability {to} h{host}"));
        until("the drain", || set_availability("drain"))?;
        until("the task to stop", || site.on(host, r#"test -z "$(docker ps --quiet)""#))?;

        // The shutdown can end the command before it exits.
        site.on(host, "touch /run/old")?;
        site.on(host, "systemctl --no-block reboot").ok();
        until("the boot", || site.on(host, "test ! -e /run/old"))?;

        until("the activation", || set_availability("active"))?;
        await_swarm_task(&site, host)?;
    }

    client.await_success()?;
    Ok(client.since(first))
}

fn form_swarm(site: &Site<'_>) -> Result<()> {
    site.on(1, &format!("docker swarm init --advertise-addr {}", address(1)))?;
    let token = site.on(1, "docker swarm join-token --quiet manager")?;
    for &host in &HOSTS[1..] {
        site.on(host, &format!("docker swarm join --token {token} {}", address(1)))?;
    }

    let create = format!(
        "docker service create --detach --no-resolve-image --init --name web --mode global \
         --publish mode=host,published={WEB_PORT},target=8000 busybox:latest httpd -f -p 8000 -h /etc"
    );
    site.on(1, &create)?;
    HOSTS.into_iter().try_for_each(|host| await_swarm_task(site, host))
}

fn await_swarm_task(site: &Site<'_>, host: usize) -> Result<()> {
    until("the task to start", || site.on(host, "docker ps | grep web")).map(drop)
}
