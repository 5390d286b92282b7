//! PostgreSQL behind Traefik, from a Docker Swarm through every operation that could lose its data.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use shoal_tests::cluster::{Cluster, Peer, Role};
use shoal_tests::instances::InstanceWatcher;
use shoal_tests::lab::{self, Lab};
use shoal_tests::migration::{self, migrate, swarm};
use shoal_tests::postgres::{self, Writers};
use shoal_tests::{engine, requirements, traffic, wait};

use super::PASSWORD;
use crate::{ensure_contains, eventually};

const NODES: [usize; 3] = [1, 2, 3];
/// The managers of Shoal from the volume move on.
const MANAGERS: [usize; 2] = [1, 2];
/// The client's host, which is outside the clusters.
const CLIENT: usize = 4;
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(120);
const STACK: &str = r#"
version: "3.8"
services:
  db:
    image: postgres:lab
    # The database starts only with the right secret.
    command: [sh, -c, 'read -r it </run/secrets/password; [ "$$it" = PASSWORD ] && exec /start']
    stop_signal: SIGINT
    networks: [default, public]
    volumes: ["data:/var/lib/postgresql/data"]
    secrets: [password]
    deploy:
      placement: {constraints: [node.labels.db==true]}
      restart_policy: {delay: 1s}
      labels:
        traefik.swarm.network: public
        traefik.tcp.routers.db.rule: HostSNI(`*`)
        traefik.tcp.services.db.loadbalancer.server.port: 5432
networks: {public: {external: true}}
volumes: {data: {}}
secrets: {password: {file: ./password}}
"#;

/// A step's name, the database's host after it, and its action.
type Step = (&'static str, usize, fn(&mut Cluster<'_>) -> Result<()>);

pub(super) fn run(lab: &mut Lab, _: Peer) -> Result<()> {
    let traefik = requirements::client("traefik/bin/traefik")?;
    postgres::import_image(lab, &NODES)?;
    let watcher = InstanceWatcher::start(lab, "postgres");
    let mut cluster = migration::form(lab, 2)?;
    deploy(cluster.lab, &traefik.to_string_lossy())?;
    let server = SocketAddr::new(lab::address(1).parse()?, 5432);
    let writers = Writers::start(cluster.lab.host(CLIENT).inside(), &[server])?;

    let steps: [Step; 9] = [
        ("deployment to Swarm", 2, |cluster| swarm(cluster.lab, "service ls").map(drop)),
        ("migration", 2, |cluster| {
            // From now on, only the volume keeps the database on h2.
            swarm(cluster.lab, "node update --label-add db=true h3")?;
            move_stacks(cluster, "")
        }),
        ("migration back", 2, |cluster| move_stacks(cluster, "--back")),
        ("second migration", 2, |cluster| move_stacks(cluster, "")),
        ("removal of the Swarm", 2, |cluster| migration::leave_swarm(cluster.lab, &NODES)),
        ("volume move", 3, back_up_and_move_volume),
        ("restore", 3, restore),
        ("upgrade", 3, upgrade),
        ("database restart", 3, restart_database),
    ];
    for (step, home, perform) in steps {
        let started = Instant::now();
        let result = perform(&mut cluster).and_then(|()| verify(cluster.lab, &writers, server, home));
        // An overlap is more informative than the failure that it may have caused.
        let ran_on = watcher.ensure_no_overlap().with_context(|| step)?;
        result.with_context(|| format!("{step}\n{}", describe(&cluster)))?;
        ensure!(
            ran_on == (2..=home).collect::<BTreeSet<_>>(),
            "{step}: PostgreSQL has run on hosts {ran_on:?}"
        );
        println!("{step}: {:.1?}, {} rows, none missing", started.elapsed(), writers.acknowledged().len());
    }
    Ok(())
}

fn deploy(lab: &Lab, traefik: &str) -> Result<()> {
    migration::file(lab, "password", PASSWORD)?;
    swarm(lab, "node update --label-add db=true h2")?;
    swarm(lab, "network create --driver overlay public")?;
    migration::deploy(lab, "app", &STACK.replace("PASSWORD", PASSWORD))?;
    // The port is in host mode because Swarm's routing mesh needs IPVS, which lab hosts may lack.
    let command = format!(
        "service create --detach --no-resolve-image --name traefik --network public --stop-grace-period 2s \
         --constraint node.hostname==h1 --publish mode=host,target=5432,published=5432 --mount {} \
         --mount type=bind,source={},destination=/var/run/docker.sock,readonly \
         busybox:latest /traffic --global.checknewversion=false --entrypoints.db.address=:5432 \
         --providers.swarm.refreshseconds=2s",
        traffic::mounts(traefik).join(" --mount "),
        lab.host(1).engine_socket().display()
    );
    swarm(lab, &command).map(drop)
}

fn move_stacks(cluster: &Cluster<'_>, flags: &str) -> Result<()> {
    println!("{}", migrate(cluster.lab, flags)?);
    Ok(())
}

/// Takes the backup before the move, so that it records the volume on the wrong host.
fn back_up_and_move_volume(cluster: &mut Cluster<'_>) -> Result<()> {
    cluster.shoal(1, &["node", "promote", "h2"])?;
    await_second_manager(cluster)?;
    let key = cluster.shoal(1, &["backup", "key"])?;
    migration::file(cluster.lab, "backup-key", &key)?;
    cluster.shoal(1, &["backup", "create", "-o", &cluster.lab.dir().join("backup").to_string_lossy()])?;
    cluster.shoal(1, &["volume", "move", "app_data", "h3"]).map(drop)
}

fn await_second_manager(cluster: &Cluster<'_>) -> Result<()> {
    eventually("h2 to be a manager", || {
        let node = cluster.node(2, 2)?;
        wait::seen(node.reachability.as_deref() == Some("reachable"), || format!("{node:?}"))
    })
}

/// Destroys all managers with their containers, restores the cluster on `h1`, and joins `h2` again.
fn restore(cluster: &mut Cluster<'_>) -> Result<()> {
    let before = engine::running(&cluster.lab.host(3).engine())?;
    MANAGERS.into_iter().try_for_each(|host| cluster.kill(host))?;
    for host in MANAGERS {
        for container in engine::all(&cluster.lab.host(host).engine())? {
            let output = cluster.lab.docker(host, &["rm", "--force", &container.id])?;
            ensure!(output.ok(), "failed to remove a container: {}", output.text());
        }
        std::fs::remove_dir_all(cluster.lab.host(host).node_data())?;
        cluster.start(host)?;
    }
    let path = |name: &str| cluster.lab.dir().join(name).display().to_string();
    let output =
        cluster.shoal(1, &["backup", "restore", &path("backup"), "--key-file", &path("backup-key")])?;
    ensure!(!output.contains("HELD SERVICE") && output.contains("h2"), "expected to await h2:\n{output}");
    cluster.shoal(1, &["node", "rm", "--force", "h2"])?;
    eventually("the recovery to end", || {
        ensure_contains(&cluster.shoal(1, &["backup", "status"])?, "All nodes and services have recovered")
    })?;
    cluster.join(2, Role::Manager, 1)?;
    await_second_manager(cluster)?;
    // Only the pin must keep the database off its previous host.
    cluster.shoal(1, &["node", "update", "--label-add", "db=true", "h2"])?;
    cluster.await_ready(1, NODES.len())?;
    cluster.await_running("traefik", 1, &[], RECOVERY_TIMEOUT)?;
    let after = engine::running(&cluster.lab.host(3).engine())?;
    ensure!(before == after, "the restore has replaced containers: {before:?}, now {after:?}");
    Ok(())
}

/// Replaces every daemon as a package upgrade does, workers first.
fn upgrade(cluster: &mut Cluster<'_>) -> Result<()> {
    for host in NODES.into_iter().rev() {
        cluster.lab.host_mut(host).restart_node()?;
        cluster.await_ready(1, NODES.len())?;
    }
    Ok(())
}

/// Replaces the database's task, which needs the secret and the pin from the restored state.
fn restart_database(cluster: &mut Cluster<'_>) -> Result<()> {
    let volumes = cluster.shoal(1, &["volume", "ls"])?.split_whitespace().collect::<Vec<_>>().join(" ");
    ensure_contains(&volumes, "app_data local pinned h3")?;
    let before = engine::running(&cluster.lab.host(3).engine())?;
    cluster.update(1, "app_db", &["--force"])?;
    eventually("a new container of the database", || {
        let running = engine::running(&cluster.lab.host(3).engine())?;
        let is_new = running.iter().any(|it| it.service == "app_db" && !before.contains(it));
        wait::seen(is_new, || format!("{running:?}"))
    })
}

/// Waits for writes to resume, and checks that the database on `home` has every acknowledged row.
fn verify(lab: &Lab, writers: &Writers, server: SocketAddr, home: usize) -> Result<()> {
    let first = writers.next_id();
    wait::until("writes to resume", RECOVERY_TIMEOUT, Duration::from_millis(200), || {
        writers.ensure_reached(first)
    })?;
    let running = engine::running(&lab.host(home).engine())?;
    ensure!(running.iter().any(|it| it.service == "app_db"), "the database does not run on h{home}");
    let acknowledged = writers.acknowledged();
    let stored = eventually("the stored rows", || postgres::rows(lab.host(CLIENT).inside(), server))?;
    let missing: Vec<_> = acknowledged.difference(&stored).collect();
    ensure!(missing.is_empty(), "acknowledged rows are missing: {missing:?}");
    Ok(())
}

fn describe(cluster: &Cluster<'_>) -> String {
    let shoal = |args: &[&str]| cluster.try_shoal(1, args).map(|it| it.text()).unwrap_or_default();
    [
        swarm(cluster.lab, "service ps --no-trunc app_db traefik").unwrap_or_default(),
        cluster.why("app_db"),
        cluster.why("traefik"),
        shoal(&["volume", "ls"]),
        shoal(&["backup", "status"]),
        shoal(&["service", "logs", "--tail", "10", "traefik"]),
    ]
    .join("\n")
}
