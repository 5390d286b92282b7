//! The transfer of uploads and their access control.

use anyhow::{Result, ensure};
use shoal_tests::cluster::{Cluster, Peer};
use shoal_tests::ingress::shoal;
use shoal_tests::lab::{Engine, ImageStore, Lab};
use shoal_tests::laptop::Checkout;
use shoal_tests::runner;

use super::{SITE, await_site, check_out, ensure_tasks_stay, ensure_traffic_below, prune, release, repeat};
use crate::engines::newer_engine;
use crate::ensure_contains;

pub(super) fn classic(lab: &mut Lab, peer: Peer) -> Result<()> {
    missing_layers(lab, peer, ImageStore::Classic)
}

pub(super) fn containerd(lab: &mut Lab, peer: Peer) -> Result<()> {
    missing_layers(lab, peer, ImageStore::Containerd)
}

/// The manager h1 has `image_store`. The workers h2 and h3 have one store each, and so do the
/// laptops h4 and h5.
fn missing_layers(lab: &mut Lab, peer: Peer, image_store: ImageStore) -> Result<()> {
    lab.discard_after_use();
    let containerd = Engine { image_store: ImageStore::Containerd, ..newer_engine()? };
    let manager = Engine { image_store, ..newer_engine()? };
    let engines = [manager, Engine::default(), containerd.clone(), Engine::default(), containerd];
    (1..).zip(engines).try_for_each(|(host, engine)| lab.reinstall_engine(host, engine))?;

    let cluster = Cluster::form(lab, peer, 1, 2)?;
    let hosts: Vec<_> = cluster.lab.hosts().iter().collect();
    let megabytes = if runner::runs_long() { 200 } else { 10 };

    // The laptops' repositories have no commit in common.
    for laptop in [4, 5] {
        let project = check_out(&cluster, laptop, SITE)?;
        project.run(&format!(
            "echo MEGABYTES={megabytes} >.env
            echo '    deploy: {{mode: global, update_config: {{parallelism: 0}}}}' >>compose.yaml
            shoal deploy --allow-outdated"
        ))?;
        repeat(&cluster, project, &["app_web"])?;

        let change = format!("printf %1000s {laptop} | tee version static/version; shoal deploy");
        ensure_traffic_below(1_000_000, &hosts, || project.run(&change))?;
        cluster.await_tasks("app_web", 3)?;
        hosts[..3].iter().try_for_each(|host| await_site(host, laptop))?;

        let left = project
            .run("docker images -q --filter dangling=true; docker images -q shoal-build | tail -n +2")?;
        ensure!(left.is_empty(), "h{laptop} keeps previous builds: {left}");
    }
    rollback_after_prune(&cluster)
}

/// No engine has the second release any longer, and h1 is the only manager.
fn rollback_after_prune(cluster: &Cluster<'_>) -> Result<()> {
    prune(cluster, &[1, 2, 3])?;
    shoal(cluster, "stack rollback --to 2 app")?;

    cluster.await_tasks("app_web", 3)?;
    (1..=3).try_for_each(|host| await_site(cluster.lab.host(host), 4))
}

pub(super) fn confinement(lab: &mut Lab, peer: Peer) -> Result<()> {
    lab.discard_after_use();
    let cluster = Cluster::form(lab, peer, 1, 0)?;
    let project = check_out(&cluster, 2, SITE)?;
    release(project, 1)?;
    local_consent(project)?;

    ensure_tasks_stay(&cluster, &["app_web"], || {
        project.fails("ln -s /etc/passwd static/leak; git add static; shoal deploy", "leak")?;
        project.run("git rm -f static/leak")?;

        shoal(&cluster, "tenant update app --quota uploads=8m")?;
        project.fails("MEGABYTES=10 shoal deploy", "quota")
    })?;

    let stranger = Checkout::create(cluster.lab.host(3), SITE)?;
    stranger.log_in(&cluster, "--stack other")?;
    foreign_image(&cluster, stranger)
}

/// A second configuration directory stands for a colleague's machine.
fn local_consent(project: Checkout<'_>) -> Result<()> {
    project.run("echo key >.gitignore; echo secret >static/key; shoal deploy --path ./static/key=files")?;
    ensure_contains(&project.run("shoal deploy; shoal exec web cat /www/static/key")?, "secret")?;

    project.fails("DOCKER_CONFIG=$(mktemp -d) shoal deploy", "--path ./static/key=files")?;
    project.run("shoal deploy --path ./static/key=ignore; shoal deploy")?;
    project.fails("shoal exec web cat /www/static/key", "No such file")
}

/// Another tenant knows the ID of the only running image.
fn foreign_image(cluster: &Cluster<'_>, stranger: Checkout<'_>) -> Result<()> {
    let container = cluster.docker(1, &["ps", "--quiet", "--filter", "name=app_web"])?;
    let id = cluster.docker(1, &["inspect", "--format", "{{.Image}}", &container])?;
    ensure_contains(&id, "sha256:")?;

    for image in [&id, &id[7..], &id[7..19]] {
        let create = format!("shoal service create --name other_{} --network none {image}", image.len());
        stranger.fails(&create, "image")?;
    }

    let stolen = cluster.docker(1, &["ps", "--all", "--quiet", "--filter", "name=other_"])?;
    ensure!(stolen.is_empty(), "the other tenant has containers: {stolen}");
    forged_layers(cluster, stranger, &id)
}

/// Only the first upload of the script is honest.
fn forged_layers(cluster: &Cluster<'_>, stranger: Checkout<'_>, image: &str) -> Result<()> {
    let layer = cluster.docker(1, &["image", "inspect", "--format", "{{index .RootFS.Layers 0}}", image])?;
    let manager = cluster.lab.host(1).address_with(2376);

    let script = include_str!("forge.sh");
    let output = stranger.run(&format!("MANAGER={manager} IMAGE={image} LAYER={layer}\n{script}"))?;
    let statuses: Vec<_> = output.split(' ').collect();
    ensure!(
        matches!(statuses[..], ["200", "400" | "412", "400" | "412", "412"]),
        "unexpected statuses: {output}"
    );
    Ok(())
}
