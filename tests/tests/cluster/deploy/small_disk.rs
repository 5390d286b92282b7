//! Releases on a host whose disk holds only a few of their images.

use anyhow::{Result, ensure};
use shoal_tests::cluster::{Cluster, Peer};
use shoal_tests::lab::{Engine, ImageStore, Lab};
use shoal_tests::laptop::Checkout;
use shoal_tests::protection::mount_xfs;

use super::{SITE, await_site};
use crate::engines::newer_engine;
use crate::{ensure_contains, eventually};

/// The sizes of the disk and of the layer that changes, in megabytes, and the number of releases.
struct Sizes {
    disk: usize,
    megabytes: usize,
    releases: usize,
}

pub(super) fn classic(lab: &mut Lab, peer: Peer) -> Result<()> {
    build_and_release(lab, peer, ImageStore::Classic, Sizes { disk: 1500, megabytes: 110, releases: 10 })
}

/// This store needs more space, because it also keeps each layer in compressed form.
pub(super) fn containerd(lab: &mut Lab, peer: Peer) -> Result<()> {
    build_and_release(lab, peer, ImageStore::Containerd, Sizes { disk: 6000, megabytes: 450, releases: 30 })
}

/// The only host is the manager, the build node and the client, and runs the site.
fn build_and_release(lab: &mut Lab, peer: Peer, image_store: ImageStore, sizes: Sizes) -> Result<()> {
    let Sizes { disk, megabytes, releases } = sizes;

    lab.reinstall_engine(1, Engine { image_store, ..newer_engine()? })?;
    move_to_small_disk(lab, disk)?;
    let cluster = Cluster::form(lab, peer, 1, 0)?;
    cluster.docker(1, &["tag", "busybox", "unused-by-shoal"])?;

    let host = cluster.lab.host(1);
    let project = Checkout::create(host, SITE)?;
    let prefix = format!(
        "unset SHOAL_CONTEXT; export SHOAL_HOST=unix://{} TMPDIR={}/small/tmp;",
        cluster.socket(1).display(),
        host.dir().display()
    );
    let run = |script: &str| project.run(&format!("{prefix} {script}"));
    let deploy =
        |megabytes: usize| format!("MEGABYTES={megabytes} shoal deploy --build-node self --no-cache 2>&1");

    run("echo '    pre_start: [{command: [\"true\"]}]' >>compose.yaml")?;
    for version in 1..=releases {
        let output = run(&format!("echo {version} | tee version static/version; {}", deploy(megabytes)))?;
        ensure_contains(&output, "unused build cache")?;
        await_site(host, version)?;

        println!("release {version}: {}", run("df --output=pcent $TMPDIR | tail -1")?);
    }

    // BuildKit keeps reporting the first size of a cache mount.
    for megabytes in [1, disk / 4] {
        let step = format!(
            "RUN --mount=type=cache,target=/cache dd if=/dev/zero of=/cache/{megabytes} bs=1MB count={megabytes}"
        );
        run(&format!(
            "printf 'FROM busybox\\n{step}' | docker buildx build --quiet --output type=cacheonly -"
        ))?;
    }
    run("fallocate -l $(($(df --output=avail $TMPDIR | tail -1) * 3 / 5))K $TMPDIR/ballast")?;
    eventually("the removal of the cache mount", || run("! docker buildx du --verbose | grep cachemount"))?;
    run("rm $TMPDIR/ballast")?;

    // The default rollback does not depend on the size of the disk.
    run("shoal stack rollback app")?;
    await_site(host, releases - 1)?;

    project.fails(&format!("{prefix} {}", slow_build(disk)), "stopped the build")?;
    eventually("the removal of the stopped build", || {
        run("test $(df --output=pcent $TMPDIR | tr -dc 0-9) -lt 70")
    })?;

    run(
        "fallocate -l $(($(df --output=avail $TMPDIR | tail -1) - $(df --output=size $TMPDIR | tail -1) / 10))K $TMPDIR/ballast",
    )?;
    project.fails(&format!("{prefix} {}", deploy(1)), "the disk of build node h1 is nearly full")?;
    run(&format!("rm $TMPDIR/ballast; {}", deploy(1)))?;
    await_site(host, releases)?;

    let own = cluster.docker(1, &["images", "--quiet", "unused-by-shoal"])?;
    ensure!(!own.is_empty(), "an image of the user was removed");
    Ok(())
}

/// Returns the commands for a build that would write more than the disk holds.
fn slow_build(disk_megabytes: usize) -> String {
    let step = disk_megabytes / 100;
    format!(
        "trap 'git checkout -q Dockerfile' EXIT
        echo 'RUN while dd if=/dev/zero bs=1000000 count={step} >>/flood; do sleep 0.7; done' >>Dockerfile
        shoal deploy --build-node self"
    )
}

/// Puts the engine's data, the node's data and the client's temporary files of h1 on one file system.
fn move_to_small_disk(lab: &mut Lab, megabytes: usize) -> Result<()> {
    lab.host_mut(1).stop_engine()?;

    let host = lab.host(1);
    mount_xfs(host, &host.dir().join("small"), &format!("{megabytes}MB"))?;
    host.inside().script(&format!(
        "set -e; cd {}; mkdir -p node small/tmp; mkdir -m 700 small/node; cp -a engine small/
        mount --bind small/engine engine; mount --bind small/node node",
        host.dir().display()
    ))?;

    lab.start_engine(1)
}
