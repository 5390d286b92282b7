//! Services that were written for one host, and projects that share named objects.

use anyhow::{Result, ensure};
use shoal_tests::cluster::{Cluster, Peer};
use shoal_tests::lab::Lab;
use shoal_tests::laptop::Checkout;

use super::{check_out, ensure_tasks_stay};
use crate::{ensure_contains, eventually};

pub(super) fn share_host_and_networks(lab: &mut Lab, peer: Peer) -> Result<()> {
    lab.discard_after_use();
    let cluster = Cluster::form(lab, peer, 1, 1)?;
    let project = check_out(&cluster, 3, "tests/projects/together")?;

    share_host(&cluster, project)?;
    share_networks(&cluster, project)
}

/// Runs as a tenant, so the request to join another container passes the gate.
fn share_host(cluster: &Cluster<'_>, project: Checkout<'_>) -> Result<()> {
    let await_site = || {
        eventually("the site at the port of the VPN", || {
            let host = cluster.lab.host(1);
            ensure_contains(&host.http(&host.address_with(8080), "/")?.text(), "kept")
        })
    };

    ensure_contains(&project.run("shoal deploy")?, "its network_mode with before")?;
    ensure!(cluster.running("app_db")? == cluster.running("app_vpn")?, "the data is on two hosts");
    project.run("shoal exec before sh -c 'echo kept >/site/index.html'")?;
    await_site()?;

    ensure_tasks_stay(cluster, &["app_db"], || {
        project.run("sed -i s/first/second/ compose.yaml; shoal deploy")?;
        await_site()?;

        project.run("sed -i s/before/after/ compose.yaml; shoal deploy --remove-orphans")?;
        await_site()?;

        project
            .fails("echo '    external: true' >>compose.yaml; shoal deploy", "external volume db not found")
    })
}

fn share_networks(cluster: &Cluster<'_>, project: Checkout<'_>) -> Result<()> {
    let run = |script: &str| {
        project.run(&format!("export SHOAL_HOST=unix://{}; {script}", cluster.socket(1).display()))
    };

    for version in ["second", "third"] {
        run(&format!("sed -i 's/VERSION: [a-z]*/VERSION: {version}/' shared.yaml"))?;
        run("shoal deploy -f shared.yaml -p one --copy=false")?;
        ensure_contains(&run("shoal exec one_dns ip address")?, "172.29.0.2/24")?;
    }

    run(
        "sed s/172.29.0.2/172.29.0.99/ shared.yaml >other.yaml; shoal deploy -f other.yaml -p two --copy=false",
    )?;
    run("shoal exec two_dns ping -c 1 172.29.0.2")?;
    ensure_contains(&run("shoal stack rm one")?, "kept network lan")
}
