//! Checks that all nodes run the same image, using real engines and a password-protected registry.

use std::path::PathBuf;
use std::process::Child;
use std::time::Duration;

use anyhow::{Result, ensure};
use shoal_tests::cluster::{Cluster, Peer};
use shoal_tests::lab::{Engine, ImageStore, Lab, binary};
use shoal_tests::runner::Scenario;
use shoal_tests::{requirements, sh, wait};

use super::engines::newer_engine;
use super::{ensure_contains, eventually, ours};

pub(crate) const SCENARIOS: &[Scenario] = &[
    ours("image_identity_is_the_same_on_all_nodes_with_or_without_registry", registry),
    ours("image_identity_follows_manager_builds_not_worker_builds", local_builds),
    ours("tenants_run_only_their_own_and_loaded_images", owners).light().core(),
    ours("images_are_copied_between_image_stores", image_stores).long(),
    ours("image_cleanup_keeps_rollback_and_user_images", cleanup),
    ours("image_updates_share_a_lookup_and_skip_a_broken_digest", updates).long(),
];

const REGISTRY: &str = "127.0.0.1:18950";
/// The registry's htpasswd entry: user `ci` with password `example`.
const HTPASSWD: &str = "ci:$2y$04$VeR4NHKsCm.91qPrnVyCaudS0soACkMFRecT0Drw4xMsory8Ss2re";
const GLOBAL: [&str; 9] = [
    "service",
    "create",
    "--init",
    "--detach",
    "--no-resolve-image",
    "--mode",
    "global",
    "--update-parallelism=0",
    "--rollback-parallelism=0",
];

/// One registry process per host, all sharing one directory, because engines allow plain HTTP only
/// on loopback.
struct Registry {
    dir: tempfile::TempDir,
    processes: Vec<Child>,
}

impl Registry {
    fn start(lab: &mut Lab, hosts: usize) -> Result<Self> {
        let program = requirements::command("docker-registry", "docker-registry")?;
        let mut registry = Self { dir: tempfile::tempdir_in(lab.dir())?, processes: Vec::new() };
        let dir = registry.dir.path().display().to_string();
        std::fs::write(format!("{dir}/users"), HTPASSWD)?;
        let config = format!(
            "{{version: 0.1, http: {{addr: '{REGISTRY}'}}, storage: {{filesystem: {{rootdirectory: {dir}/data}}}}, \
             auth: {{htpasswd: {{realm: test, path: {dir}/users}}}}}}"
        );
        std::fs::write(format!("{dir}/config.yml"), config)?;
        let command = [program.display().to_string(), "serve".to_owned(), format!("{dir}/config.yml")];
        // Discard the lab afterwards, because a failed scenario would leave the registry processes
        // running.
        lab.discard_after_use();
        for host in 1..=hosts {
            let (log, pid) = (registry.file(host, "log"), registry.file(host, "pid"));
            registry.processes.push(lab.host(host).inside().spawn(&command, &log, &pid)?);
        }
        Ok(registry)
    }

    fn file(&self, host: usize, extension: &str) -> PathBuf {
        self.dir.path().join(format!("h{host}.{extension}"))
    }

    /// Runs `docker` on host 1 with the credentials of this registry.
    fn docker(&self, cluster: &Cluster<'_>, args: &[&str]) -> Result<String> {
        cluster.docker(1, &[&["--config", &self.dir.path().display().to_string()], args].concat())
    }

    /// Builds and pushes a new version of the image, then removes it from the engine so that only
    /// the registry has it.
    fn push(&self, cluster: &Cluster<'_>, image: &str, version: &str) -> Result<()> {
        build(cluster, 1, image, version)?;
        self.docker(cluster, &["push", image])?;
        cluster.docker(1, &["rmi", image]).map(drop)
    }

    fn stop(&mut self, lab: &Lab) -> Result<()> {
        for (index, mut process) in std::mem::take(&mut self.processes).into_iter().enumerate() {
            lab.host(index + 1).inside().signal("KILL", &self.file(index + 1, "pid"))?;
            process.wait()?;
        }
        Ok(())
    }
}

/// Builds an image whose file `/version` contains `version`.
fn build(cluster: &Cluster<'_>, host: usize, image: &str, version: &str) -> Result<()> {
    let script = format!("echo {version} >/version");
    cluster.docker(
        host,
        &["run", "--name", "build", "--network", "none", "busybox:latest", "sh", "-c", &script],
    )?;
    cluster.docker(host, &["commit", "build", image])?;
    cluster.docker(host, &["rm", "build"]).map(drop)
}

/// Waits until each of the first `hosts` hosts runs one container of the service with this image
/// version.
fn await_version(cluster: &Cluster<'_>, service: &str, hosts: usize, version: &str) -> Result<()> {
    let filter = format!("label=com.docker.swarm.service.name={service}");
    for host in 1..=hosts {
        eventually(&format!("version {version} on h{host}"), || {
            let id = cluster.docker(host, &["ps", "--quiet", "--filter", &filter])?;
            ensure!(
                id.lines().count() == 1,
                "expected one container, found {id:?}: {}",
                cluster.why(service)
            );
            let found = cluster.docker(host, &["exec", &id, "cat", "/version"])?;
            ensure!(
                found == version,
                "the container has version {found}, expected {version}: {}",
                cluster.why(service)
            );
            Ok(())
        })?;
    }
    Ok(())
}

fn tags(cluster: &Cluster<'_>, host: usize) -> Result<Vec<String>> {
    let list = cluster.docker(host, &["images", "--format", "{{.Repository}}:{{.Tag}} {{.ID}}"])?;
    let mut tags: Vec<String> =
        list.lines().filter(|line| !line.contains("<none>")).map(str::to_owned).collect();
    tags.sort();
    Ok(tags)
}

fn registry(lab: &mut Lab, peer: Peer) -> Result<()> {
    let mut registry = Registry::start(lab, 3)?;
    let mut cluster = Cluster::form(lab, peer, 1, 1)?;
    let image = &format!("{REGISTRY}/app:latest");
    eventually("the registry login to succeed", || {
        registry.docker(&cluster, &["login", "-u", "ci", "-p", "example", REGISTRY])
    })?;
    build(&cluster, 2, image, "stale")?;
    registry.push(&cluster, image, "one")?;
    registry.docker(
        &cluster,
        &[&GLOBAL[..], &["--with-registry-auth", "--name", "app", image, "sleep", "1d"]].concat(),
    )?;
    await_version(&cluster, "app", 2, "one")?;

    registry.push(&cluster, image, "two")?;
    cluster.shoal(1, &["service", "update", "--detach", "--force", "app"])?;
    await_version(&cluster, "app", 2, "two")?;

    registry.stop(cluster.lab)?;
    cluster.docker(1, &["service", "rollback", "--detach", "app"])?;
    await_version(&cluster, "app", 2, "one")?;
    let output = cluster.try_shoal(1, &["service", "update", "--detach", "--force", "app"])?;
    ensure_contains(&output.text(), "keeps its current image")?;
    cluster.start(3)?;
    cluster.join(3, shoal_tests::cluster::Role::Worker, 1)?;
    await_version(&cluster, "app", 3, "one")
}

/// Creates the service `name` in the stack that its name starts with, and returns the state in
/// which its task on `host` runs or has failed.
fn try_image(
    cluster: &Cluster<'_>,
    registry: &Registry,
    name: &str,
    host: usize,
    image: &str,
) -> Result<String> {
    let stack = name.split('_').next().unwrap_or_default();
    let line = format!(
        "service create --detach --init --no-resolve-image --network none --restart-condition none \
         --label com.docker.stack.namespace={stack} --constraint node.hostname==h{host} --name {name} \
         {image} sleep 1d"
    );
    registry.docker(cluster, &line.split_whitespace().collect::<Vec<_>>())?;

    eventually(&format!("the task of {name}"), || {
        let state = cluster.why(name);
        ensure!(state.contains("Running") || state.contains("Rejected"), "{state}");
        Ok(state)
    })
}

fn owners(lab: &mut Lab, peer: Peer) -> Result<()> {
    let registry = Registry::start(lab, 2)?;
    let mut cluster = Cluster::form(lab, peer, 1, 1)?;
    let private = &format!("{REGISTRY}/app:latest");
    eventually("the registry login to succeed", || {
        registry.docker(&cluster, &["login", "-u", "ci", "-p", "example", REGISTRY])
    })?;
    registry.push(&cluster, private, "private")?;
    build(&cluster, 1, "loaded", "loaded")?;
    build(&cluster, 1, "shoal-build:shop_web-amd64", "built")?;
    for stack in ["shop", "blog"] {
        cluster.shoal(1, &["tenant", "create", stack, "--stack", stack])?;
    }

    let with_credentials = &format!("--with-registry-auth {private}");
    ensure_contains(&try_image(&cluster, &registry, "shop_web", 1, with_credentials)?, "Running")?;
    let container = cluster.docker(1, &["ps", "--quiet", "--filter", "name=shop_web"])?;
    let id = cluster.docker(1, &["inspect", "--format", "{{.Image}}", &container])?;
    let pinned = cluster.docker(1, &["image", "inspect", "--format", "{{index .RepoDigests 0}}", &id])?;
    cluster.kill(1)?;
    cluster.restart(1)?;
    eventually("the manager", || cluster.shoal(1, &["tenant", "ls"]))?;

    // h1 has these images, and h2 would have to get them from there.
    let foreign = [private, &pinned, &id, &id[7..19], "shoal-build:shop_web-amd64"];
    for (number, image) in foreign.into_iter().enumerate() {
        for host in [1, 2] {
            let state = try_image(&cluster, &registry, &format!("blog_{number}-{host}"), host, image)?;
            ensure!(state.contains("Rejected") && state.contains("No such image"), "{image}: {state}");
        }
    }
    ensure!(!tags(&cluster, 2)?.iter().any(|tag| tag.contains("app")), "h2 has pulled the private image");

    for (name, host, image) in [
        ("blog_loaded", 2, "loaded"),
        ("blog_own", 1, with_credentials.as_str()),
        ("shop_built", 2, "shoal-build:shop_web-amd64"),
    ] {
        ensure_contains(&try_image(&cluster, &registry, name, host, image)?, "Running")?;
    }
    Ok(())
}

fn local_builds(lab: &mut Lab, peer: Peer) -> Result<()> {
    let cluster = Cluster::form(lab, peer, 1, 1)?;
    build(&cluster, 2, "local-app", "worker")?;
    build(&cluster, 2, "worker-only", "worker")?;
    let worker_tags = tags(&cluster, 2)?;
    build(&cluster, 1, "local-app:private", "private")?;
    build(&cluster, 1, "local-app", "one")?;
    cluster.docker(1, &[&GLOBAL[..], &["--name", "app", "local-app", "sleep", "1d"]].concat())?;
    await_version(&cluster, "app", 2, "one")?;
    ensure_contains(&cluster.docker(2, &["ps", "--format", "{{.Image}}"])?, "local-app:latest")?;
    build(&cluster, 1, "local-app", "two")?;
    cluster.shoal(1, &["service", "update", "--detach", "--image", "local-app", "app"])?;
    await_version(&cluster, "app", 2, "two")?;
    cluster.shoal(1, &["service", "rollback", "--detach", "app"])?;
    await_version(&cluster, "app", 2, "one")?;
    ensure!(tags(&cluster, 2)? == worker_tags, "an image transfer changed the tags of h2");

    let manager_tags = tags(&cluster, 1)?;
    let output =
        cluster.try_docker(1, &[&GLOBAL[..], &["--name", "other", "worker-only", "sleep", "1d"]].concat())?;
    ensure_contains(&output.text(), "shoal.image.source=NODE")?;
    eventually("the manager's task to be rejected", || {
        ensure_contains(&cluster.docker(1, &["service", "ps", "--no-trunc", "other"])?, "No such image")
    })?;
    cluster.shoal(1, &["service", "update", "--detach", "--label-add", "shoal.image.source=h2", "other"])?;
    await_version(&cluster, "other", 2, "worker")?;
    ensure!(tags(&cluster, 1)? == manager_tags, "an image transfer changed the tags of h1");

    // A node that takes over the source's hostname is not trusted, not even for a new tag.
    cluster.docker(2, &["swarm", "leave"])?;
    eventually("the removal of h2", || cluster.docker(1, &["node", "rm", "h2"]))?;
    cluster.join(2, shoal_tests::cluster::Role::Worker, 1)?;
    cluster.await_ready(1, 2)?;
    let output = cluster.try_shoal(1, &["service", "update", "--detach", "--image", "local-app", "other"])?;
    ensure_contains(&output.text(), "no longer the node that supplied")
}

fn image_stores(lab: &mut Lab, peer: Peer) -> Result<()> {
    lab.reinstall_engine(2, Engine { image_store: ImageStore::Containerd, ..newer_engine()? })?;
    lab.reinstall_engine(3, Engine::default())?;
    let cluster = Cluster::form(lab, peer, 1, 2)?;
    for host in 1..=3 {
        let (name, source) = (format!("built-on-h{host}"), format!("shoal.image.source=h{host}"));
        build(&cluster, host, &name, &name)?;
        cluster.docker(
            1,
            &[&GLOBAL[..], &["--label", &source, "--name", &name, &name, "sleep", "1d"]].concat(),
        )?;
        await_version(&cluster, &name, 3, &name)?;
    }
    Ok(())
}

/// Deploys six revisions, and then makes the worker consider its disk full.
fn cleanup(lab: &mut Lab, peer: Peer) -> Result<()> {
    let registry = Registry::start(lab, 2)?;
    let cluster = Cluster::form(lab, peer, 1, 1)?;
    // Stopped containers keep their images.
    cluster.docker(1, &["swarm", "update", "--task-history-limit", "0"])?;
    eventually("a login to the registry", || {
        registry.docker(&cluster, &["login", "-u", "ci", "-p", "example", REGISTRY])
    })?;
    let config = registry.dir.path().display().to_string();
    let mut ids = Vec::new();
    let revisions = ["pulled", "copied", "user-pulled", "user-tagged", "previous", "current"];
    for revision in revisions {
        let image = format!("{REGISTRY}/{revision}:1");
        if revision == "copied" {
            build(&cluster, 1, &image, revision)?;
        } else {
            registry.push(&cluster, &image, revision)?;
        }
        if revision == "user-pulled" {
            cluster.docker(2, &["--config", &config, "pull", &image])?;
        }
        let flags = ["--with-registry-auth", "--stop-grace-period=1s"];
        let command = if ids.is_empty() {
            let placement = ["--name", "app", "--constraint", "node.role==worker"];
            [&GLOBAL[..], &flags, &placement, &[&image, "sleep", "1d"]].concat()
        } else {
            [
                &["service", "update", "--detach", "--no-resolve-image"][..],
                &flags,
                &["--image", &image, "app"],
            ]
            .concat()
        };
        registry.docker(&cluster, &command)?;
        let id = eventually(&format!("the revision {revision}"), || {
            let container = cluster.docker(2, &["ps", "--quiet"])?;
            let found = cluster.docker(2, &["exec", &container, "cat", "/version"])?;
            ensure!(found == revision, "found {found}: {}", cluster.why("app"));
            cluster.docker(2, &["inspect", "--format", "{{.Image}}", &container])
        })?;
        if revision == "user-tagged" {
            cluster.docker(2, &["tag", &id, "mine:1"])?;
        }
        ids.push(id);
    }
    eventually("the removal of the old containers", || {
        let containers = cluster.docker(2, &["ps", "--all", "--format", "{{.Names}} {{.Status}}"])?;
        ensure!(containers.lines().count() == 1, "{containers}");
        Ok(())
    })?;
    let ensure_stored = |cluster: &Cluster<'_>, expected: &[&str]| {
        let listed = cluster.docker(2, &["images", "--all", "--no-trunc", "--digests"])?;
        let stored = revisions.iter().zip(&ids).filter(|(_, id)| listed.contains(*id));
        let stored: Vec<_> = stored.map(|(revision, _)| *revision).collect();
        ensure!(stored == expected, "expected the images {expected:?}, found {stored:?}: {listed}");
        Ok(())
    };

    // The restart also checks that the list of fetched images is stored.
    cluster.lab.host_mut(2).stop_node()?;
    cluster.lab.host_mut(2).start_node(&["--image-cleanup", "1%"])?;
    eventually("the end of a cleanup", || {
        let metrics = shoal_tests::prometheus::Page::parse(&cluster.lab.host(2).metrics()?.text());
        ensure!(metrics.sum("shoal_image_removals_total") > Some(0.0), "no removal was counted");
        Ok(())
    })?;
    ensure_stored(&cluster, &revisions[2..])?;
    ensure_contains(&tags(&cluster, 2)?.join(" "), "busybox:latest")
}

/// Returns a stack of 50 services that follow one tag. Only the first has a task.
fn following_stack(image: &str) -> String {
    let labels = "{shoal.image.update: apply, shoal.image.update.schedule: '* * * * *'}";
    let command = "[sh, -c, 'grep -v broken /version && exec sleep 1d']";

    let mut lines = vec!["services:".to_owned()];
    for number in 1..=50 {
        let deploy = format!("{{replicas: {}, labels: {labels}}}", u8::from(number == 1));
        lines.push(format!(
            "  s{number}: {{image: '{image}', init: true, command: {command}, deploy: {deploy}}}"
        ));
    }
    lines.join("\n")
}

/// Waits for the effect of a scheduled lookup.
fn after_lookup(what: &str, check: impl FnMut() -> Result<()>) -> Result<()> {
    wait::until(what, Duration::from_secs(240), Duration::from_secs(1), check)?;
    Ok(())
}

fn updates(lab: &mut Lab, peer: Peer) -> Result<()> {
    let mut registry = Registry::start(lab, 1)?;
    let cluster = Cluster::form(lab, peer, 1, 0)?;
    let image = &format!("{REGISTRY}/app:latest");
    eventually("the registry login to succeed", || {
        registry.docker(&cluster, &["login", "-u", "ci", "-p", "example", REGISTRY])
    })?;
    registry.push(&cluster, image, "one")?;

    // This service has no release, and Docker's client appends the digest to its image.
    let labels = ["--label=shoal.image.update=apply", "--label=shoal.image.update.schedule=* * * * *"];
    let create = ["service", "create", "--init", "--detach", "--with-registry-auth", "--name=plain"];
    registry.docker(&cluster, &[&create[..], &labels[..], &[image.as_str(), "sleep", "1d"][..]].concat())?;

    let file = registry.file(1, "yml");
    std::fs::write(&file, following_stack(image))?;
    let mut deploy = sh::command(binary("shoal")?);
    deploy.arg("--host").arg(format!("unix://{}", cluster.socket(1).display()));
    deploy.args(["stack", "deploy", "--with-registry-auth", "--compose-file"]).arg(&file).arg("app");
    sh::run_checked(deploy.env("DOCKER_CONFIG", registry.dir.path()), Duration::from_secs(240))?;

    let release = |number: u32| cluster.api(1).get(&format!("/shoal/v1/stacks/app/releases/{number}"));
    for (number, version, phase) in [(2, "two", "succeeded"), (3, "broken", "rolled_back")] {
        registry.push(&cluster, image, version)?;
        after_lookup(&format!("the end of release {number}"), || {
            let found = release(number)?;
            wait::seen(found["Phase"] == phase, || found.to_string())
        })?;

        await_version(&cluster, "app_s1", 1, "two")?;
        await_version(&cluster, "plain", 1, version)?;
    }

    let log = registry.file(1, "log");
    let lookups = || -> Result<usize> {
        let text = std::fs::read_to_string(&log)?;
        Ok(text.lines().filter(|line| line.contains("/manifests/latest HTTP/1.1\" 200")).count())
    };
    let before = lookups()?;
    after_lookup("the next lookup", || wait::seen(lookups()? > before, String::new))?;

    // Further lookups of this run, or another release, would follow within seconds.
    std::thread::sleep(Duration::from_secs(10));
    ensure!(lookups()? == before + 1, "expected one lookup, found {}", lookups()? - before);
    ensure!(release(4).is_err(), "the broken image was tried again");

    registry.stop(cluster.lab)?;
    after_lookup("the report of a failed lookup", || {
        ensure_contains(&cluster.try_shoal(1, &["doctor"])?.text(), "failed to look up image")
    })
}
