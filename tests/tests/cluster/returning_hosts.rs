//! Hosts that return to their cluster after a reboot, a removal or a reinstallation.

use anyhow::{Context as _, Result, ensure};
use shoal_tests::cluster::Peer;
use shoal_tests::lab::{Lab, address};
use shoal_tests::life::{INSTALL, Site, logins, until};
use shoal_tests::runner::Scenario;

use super::{ensure_contains, ours};

pub(crate) const SCENARIOS: &[Scenario] =
    &[ours("hosts_return_with_their_names_and_addresses", hosts_return).alone().long()];

fn hosts_return(lab: &mut Lab, _: Peer) -> Result<()> {
    let site = Site::boot(lab)?;
    site.build_packages()?;
    site.create_cluster(&[1, 2, 3, 4], INSTALL)?;

    plan_without_last_worker(&site).context("failed to plan the removal of the last worker")?;
    reboot_drained_worker(&site).context("failed to reboot a drained worker")?;
    add_removed_worker(&site).context("failed to add a removed worker")?;
    reinstall_first_manager(&site).context("failed to reinstall a manager")?;
    replace_first_manager(&site).context("failed to replace a manager by its own host")
}

fn plan_without_last_worker(site: &Site<'_>) -> Result<()> {
    site.show("shoal service create --name queue --init --constraint node.role==worker busybox sleep 1d")?;

    ensure_refused(site, "shoal node rm h4", "stop queue.1, which leaves queue down")
}

fn reboot_drained_worker(site: &Site<'_>) -> Result<()> {
    site.show("shoal node update --availability drain h4")?;
    site.show("shoal cluster reboot --allow-degraded --yes h4")?;

    let node = site.get(2, "/nodes/h4")?;
    ensure!(node["Spec"]["Availability"] == "drain", "h4 is no longer drained: {node}");
    ensure!(node["Status"]["MaintenanceUntil"].is_null(), "h4 is still in maintenance: {node}");
    Ok(())
}

fn add_removed_worker(site: &Site<'_>) -> Result<()> {
    let add = format!("shoal node add {INSTALL} {}", logins(&[4]));

    // A second entry would make the name ambiguous.
    site.on(4, "shoal cluster leave")?;
    await_down(site, "h4")?;
    ensure_refused(site, &add, "has the same hostname or address")?;

    site.show("shoal node rm h4")?;
    site.show(&add)?;
    until("the task to return", || ensure_contains(&site.on(4, "docker ps")?, "queue.1"))
}

/// The host loses its node and its SSH key, without notice to the cluster.
fn reinstall_first_manager(site: &Site<'_>) -> Result<()> {
    let script = format!(
        "dpkg --purge shoal; touch /run/old-boot
        cd '{}'; rm host_key; ssh-keygen -q -t ed25519 -N '' -f host_key",
        site.lab.host(1).dir().display()
    );
    site.on(1, &script)?;

    // The shutdown can end the command.
    site.on(1, "systemctl --no-block reboot").ok();
    until("h1 to boot", || site.on(1, "test ! -e /run/old-boot; systemctl is-active ssh; docker info"))?;
    await_down(site, "h1")
}

fn replace_first_manager(site: &Site<'_>) -> Result<()> {
    let replace = format!("shoal node replace {INSTALL} h1 {}", logins(&[1]));
    ensure_refused(site, &replace, "only if you have reinstalled the host")?;

    let key = std::fs::read_to_string(site.lab.host(1).dir().join("host_key.pub"))?;
    site.run(&format!("ssh-keygen -f known_hosts -R {0}; echo '{0} {key}' >>known_hosts", address(1)))?;
    site.show(&replace)?;
    ensure_contains(&site.run("shoal info")?, "4 (3 managers)")?;

    // The quorum now needs the new manager, and would be lost if the old one still had a vote.
    site.on(3, "systemctl stop shoal-node.socket shoal-node")?;
    until("a write", || site.on(1, "shoal node update --label-add reinstalled=yes h1")).map(drop)
}

fn await_down(site: &Site<'_>, name: &str) -> Result<()> {
    until("the node to be down", || {
        let node = site.get(2, &format!("/nodes/{name}"))?;
        ensure!(node["Status"]["State"] == "down", "{name} is not down: {node}");
        Ok(())
    })
}

fn ensure_refused(site: &Site<'_>, command: &str, expected: &str) -> Result<()> {
    ensure_contains(&site.show(&format!("if {command}; then exit 1; fi"))?, expected)
}
