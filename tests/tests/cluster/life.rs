//! Commands that manage hosts are killed and repeated, while clients request a page and write to a
//! ledger.

use anyhow::{Context as _, Result, ensure};
use shoal_tests::cluster::Peer;
use shoal_tests::ingress::await_ok;
use shoal_tests::lab::Lab;
use shoal_tests::life::{INSTALL, LAPTOP, Shop, Site, errors, interruptions, logins};
use shoal_tests::runner::Scenario;

use super::{ensure_contains, ours};

pub(crate) const SCENARIOS: &[Scenario] =
    &[ours("killed_reboot_and_removal_continue_with_autolock", killed_commands).alone().long()];

/// Defines `kill_at TEXT COMMAND...`, which kills a command once it has printed the text.
const KILL_AT: &str = r#"
    kill_at() {
      text=$1; shift; : >killed.log
      "$@" >>killed.log 2>&1 &
      while kill -0 $! && ! grep -q "$text" killed.log; do sleep 0.05; done
      kill -KILL $! || { cat killed.log; return 1; }
    }"#;

fn ensure_removed(shop: &Shop<'_>, host: usize) -> Result<()> {
    let nodes = shop.site.run("shoal node ls --quiet")?;
    ensure!(nodes.lines().count() == 2, "expected two nodes: {nodes}");

    let replicas = shop.site.lab.host(host).replica_dir();
    let list =
        format!("docker ps --quiet; ls -d /usr/lib/shoal /var/lib/shoal {} || true", replicas.display());
    let left = shop.site.on(host, &list)?;
    ensure!(left.is_empty(), "h{host} still has: {left}");
    Ok(())
}

fn killed_commands(lab: &mut Lab, _: Peer) -> Result<()> {
    let site = Site::boot(lab)?;
    site.build_packages()?;
    site.create_cluster(&[1, 2, 3], INSTALL)?;
    site.run("shoal cluster update --autolock; shoal cluster unlock-key --quiet >unlock.key")?;
    let mut shop = Shop::deploy(site, &[1, 2, 3])?;
    shop.await_replica()?;

    repeat_killed_reboot(&shop).context("failed to repeat a reboot")?;
    repeat_killed_removal(&mut shop).context("failed to repeat a removal")
}

/// The first command dies while a manager is locked. The second one has to wait for both managers.
fn repeat_killed_reboot(shop: &Shop<'_>) -> Result<()> {
    let command = "shoal cluster reboot h1 h2 --run 'echo patched >>/var/lib/patch' --timeout 4m --yes";
    let script = format!(
        "{KILL_AT}
        kill_at 'manager is locked' {command}
        {command} &
        while kill -0 $! 2>/dev/null; do
          sleep 3
          for login in {}; do
            timeout 30 ssh -o ConnectTimeout=2 $login /usr/lib/shoal/shoal cluster unlock <unlock.key 2>/dev/null || true
          done
        done
        wait $!",
        logins(&[1, 2])
    );
    ensure_contains(&shop.site.show(&script)?, "Rebooted 1 of 3 nodes. Already rebooted: 1.")?;

    for host in [1, 2] {
        ensure!(shop.site.on(host, "cat /var/lib/patch")? == "patched", "h{host} was patched repeatedly");
    }
    ensure_redundant(shop)
}

/// The first command dies as the volume starts to move, and the second one finds the node removed.
fn repeat_killed_removal(shop: &mut Shop<'_>) -> Result<()> {
    let host = shop.database_host()?;
    shop.remove_record(host);

    let command = format!("shoal node rm --yes h{host}");
    let script = format!(
        "{KILL_AT}
        kill_at '^[^ ].*shop_data' {command}
        while shoal node inspect h{host} >/dev/null; do sleep 1; done
        {command}"
    );
    run_without_loss(shop, &script)?;
    ensure_removed(shop, host)
}

/// Runs a script that must fail no request to the stateless service, and lose no row.
fn run_without_loss(shop: &Shop<'_>, script: &str) -> Result<()> {
    let impact = shop.impact_of(script)?;
    println!("interruptions of the database: {:.1?}", interruptions(&impact.writes));

    let failed = errors(&impact.requests);
    ensure!(impact.lost_rows.is_empty(), "acknowledged rows are missing: {:?}", impact.lost_rows);
    ensure!(failed.is_empty(), "{} of {} requests failed: {failed:?}", failed.len(), impact.requests.len());
    Ok(())
}

/// Checks for three managers that each run the ingress and a web task, and for a working replica.
fn ensure_redundant(shop: &Shop<'_>) -> Result<()> {
    ensure_contains(&shop.site.run("shoal info")?, "3 (3 managers)")?;

    for &host in shop.hosts() {
        await_ok(shop.site.lab.host(LAPTOP), host, "http://lab/hostname", &[])?;
        let containers = shop.site.on(host, "docker ps")?;
        ensure_contains(&containers, "shop_web").with_context(|| format!("h{host} has no web task"))?;
    }
    shop.await_replica()
}
