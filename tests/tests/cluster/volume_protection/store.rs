//! `shoal volume store` on a host with systemd.

use anyhow::Result;
use shoal_tests::cluster::Peer;
use shoal_tests::lab::{Lab, Systemd, binary};
use shoal_tests::requirements;

/// One command on each line. `$0` is the CLI, and `$1` the directory of the volumes.
const STEPS: &str = r#"
    docker run --detach --init --name db --network none --restart always --volume db:/data busybox:latest sleep 1d
    docker exec db sh -c 'echo rows >/data/table'

    "$0" volume store --size 600M 2>&1 | grep -- --yes
    "$0" volume store --size 600M --yes
    docker exec db sh -c 'grep rows /data/table && grep "/data btrfs" /proc/mounts'
    "$0" volume store | grep 'already on btrfs'

    systemctl stop docker
    umount "$1"
    if systemctl start docker; then exit 1; fi

    mount "$1"
    systemctl start docker
    docker exec db grep rows /data/table
"#;

pub(super) fn under_systemd(lab: &mut Lab, _: Peer) -> Result<()> {
    requirements::command("mkfs.btrfs", "btrfs-progs")?;
    lab.discard_after_use();
    lab.host_mut(1).stop_engine()?;

    // Of the machine's other file systems, systemd sees only the host's directory.
    let program = lab.host(1).dir().join("shoal");
    std::fs::copy(binary("shoal")?, &program)?;

    let systemd = Systemd::bare(lab.host(1))?;
    let volumes = lab.host(1).dir().join("engine/volumes");
    for step in STEPS.lines() {
        systemd.run(&["bash", "-c", step, &program.to_string_lossy(), &volumes.to_string_lossy()])?;
    }
    Ok(())
}
