//! The life of a cluster, from one host with an earlier version to the removal of a host, while
//! clients request a page and write to a ledger.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result, ensure};
use shoal_tests::cluster::Peer;
use shoal_tests::ingress::await_ok;
use shoal_tests::lab::Lab;
use shoal_tests::life::{INSTALL, LAPTOP, Shop, Site, errors, interruptions, logins};
use shoal_tests::postgres;
use shoal_tests::protection::S3;
use shoal_tests::receiver::Receiver;
use shoal_tests::runner::Scenario;

use super::{ensure_contains, eventually, ours};

pub(crate) const SCENARIOS: &[Scenario] = &[
    ours("ledger_survives_the_life_of_a_cluster", life).alone().long(),
    ours("killed_reboot_and_removal_continue_with_autolock", killed_commands).alone().long(),
];

/// The absolute path of the packages to start from. By default, they are the current ones.
const EARLIER_PACKAGES: &str = "SHOAL_EARLIER_PACKAGES";
const WEBHOOK: &str = "/events";
const CRITICAL: &str = r#""Level":"critical""#;
const RESTORED_PORT: u16 = 5433;

/// Defines `kill_at TEXT COMMAND...`, which kills a command once it has printed the text.
const KILL_AT: &str = r#"
    kill_at() {
      text=$1; shift; : >killed.log
      "$@" >>killed.log 2>&1 &
      while kill -0 $! && ! grep -q "$text" killed.log; do sleep 0.05; done
      kill -KILL $! || { cat killed.log; return 1; }
    }"#;

struct Backup {
    id: String,
    /// The rows that were acknowledged before it began.
    rows: BTreeSet<usize>,
    /// A row that was written after it ended.
    later_row: usize,
}

fn life(lab: &mut Lab, _: Peer) -> Result<()> {
    let s3 = S3::start(lab, LAPTOP)?;
    let receiver = Receiver::start(lab.host(LAPTOP))?;

    let mut shop = install(Site::boot(lab)?)?;
    shop.site.run(&format!("shoal notify add ops --webhook {}{WEBHOOK}", receiver.url))?;
    let backup = back_up(&shop, &s3).context("failed to back up")?;

    upgrade(&shop).context("failed to upgrade")?;
    grow(&mut shop).context("failed to grow")?;
    release(&shop).context("failed to release from source")?;
    reboot(&shop, &receiver).context("failed to reboot")?;
    replace(&mut shop, &receiver).context("failed to replace a host")?;
    restore(&shop, &backup).context("failed to restore")?;
    remove(&mut shop).context("failed to remove a host")
}

/// Until the upgrade, the laptop has the CLI of the earlier version too.
fn install(site: Site<'_>) -> Result<Shop<'_>> {
    site.build_packages()?;
    let packages = std::env::var(EARLIER_PACKAGES).unwrap_or_else(|_| "packages".to_owned());
    site.run(&format!(
        "dpkg-deb --extract '{packages}'/shoal_*_$(dpkg --print-architecture).deb earlier
        mv bin/shoal bin/current; ln -s ~/earlier/usr/bin/shoal bin/shoal"
    ))?;

    site.create_cluster(&[1], &format!("--package '{packages}' --yes"))?;
    Shop::deploy(site, &[1])
}

fn back_up(shop: &Shop<'_>, s3: &S3) -> Result<Backup> {
    let rows = shop.acknowledged_rows();
    shop.site.run(&format!("shoal backup key; shoal backup destination set {} {}", s3.url, s3.flags))?;

    shop.site.show("shoal volume backup shop_data")?;
    let ids = shop.site.run("shoal volume backups shop_data --quiet")?;
    let id = ids.lines().next().context("no backup is listed")?.to_owned();
    Ok(Backup { id, rows, later_row: shop.ledger.await_success()? })
}

fn upgrade(shop: &Shop<'_>) -> Result<()> {
    shop.site.run("mv bin/current bin/shoal")?;
    run_without_loss(shop, &format!("shoal cluster upgrade {INSTALL}"))?;

    ensure_contains(&shop.site.run("shoal version")?, concat!("Node    ", env!("CARGO_PKG_VERSION")))
}

fn grow(shop: &mut Shop<'_>) -> Result<()> {
    run_without_loss(shop, &format!("shoal node add {INSTALL} {}", logins(&[2, 3])))?;
    shop.add_record(2);
    shop.add_record(3);

    ensure_redundant(shop)
}

fn release(shop: &Shop<'_>) -> Result<()> {
    shop.site.run("sed -i 's/image: busybox:latest/build: ./' shop/compose.yaml")?;
    run_without_loss(shop, "cd shop; shoal deploy --change-dialect")?;

    let page = await_ok(shop.site.lab.host(LAPTOP), 2, "http://lab/release", &[])?;
    ensure_contains(&page.body, "built from source")
}

fn reboot(shop: &Shop<'_>, receiver: &Receiver) -> Result<()> {
    shop.await_replica()?;
    let before = critical_notifications(receiver).len();

    let patch = "echo patched | tee -a /run/patch /var/lib/patch";
    run_without_loss(shop, &format!("shoal cluster reboot --run '{patch}' --yes"))?;
    for &host in shop.hosts() {
        shop.site.on(host, "test ! -e /run/patch").with_context(|| format!("h{host} has not rebooted"))?;
        ensure!(shop.site.on(host, "cat /var/lib/patch")? == "patched", "h{host} was patched repeatedly");
    }

    // This takes long enough for late notifications to arrive.
    ensure_redundant(shop)?;
    let sent = critical_notifications(receiver).split_off(before);
    ensure!(sent.is_empty(), "planned maintenance sent critical notifications: {sent:?}");
    Ok(())
}

fn replace(shop: &mut Shop<'_>, receiver: &Receiver) -> Result<()> {
    let before = critical_notifications(receiver).len();
    let dead = shop.destroy_database_host()?;
    eventually("a critical notification", || {
        ensure_contains(&critical_notifications(receiver)[before..].concat(), &format!("h{dead}"))
    })?;

    shop.replace(dead, 4)?;
    let lost = shop.lost_rows()?;
    ensure!(lost.is_empty(), "replicated rows are missing: {lost:?}");
    ensure_redundant(shop)
}

fn restore(shop: &Shop<'_>, backup: &Backup) -> Result<()> {
    shop.site.show(&format!("shoal volume restore shop_data {} --name restored --node h4", backup.id))?;
    shop.site.run(&format!(
        "shoal service create --detach --name restored --publish {RESTORED_PORT}:5432 --stop-signal INT \
         --mount source=restored,target=/var/lib/postgresql/data {}",
        postgres::IMAGE
    ))?;

    let rows = shop.stored_rows(RESTORED_PORT)?;
    ensure!(backup.rows.is_subset(&rows), "the backup lacks rows: {:?}", &backup.rows - &rows);
    ensure!(!rows.contains(&backup.later_row), "the volume is newer than the backup");
    Ok(())
}

fn remove(shop: &mut Shop<'_>) -> Result<()> {
    let host = shop.database_host()?;
    shop.remove_record(host);
    run_without_loss(shop, &format!("shoal node rm --yes h{host}"))?;
    ensure_removed(shop, host)
}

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

/// The first command dies as the volume starts to move, and the second one after the drain.
fn repeat_killed_removal(shop: &mut Shop<'_>) -> Result<()> {
    let host = shop.database_host()?;
    shop.remove_record(host);

    let command = format!("shoal node rm --yes h{host}");
    let script = format!(
        "{KILL_AT}
        kill_at '^[^ ].*shop_data' {command}
        kill_at 'prepare to uninstall' {command}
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

fn critical_notifications(receiver: &Receiver) -> Vec<String> {
    let bodies = receiver.requests(WEBHOOK).into_iter().map(|request| request.body);
    bodies.filter(|body| body.contains(CRITICAL)).collect()
}
