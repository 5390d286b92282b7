//! Builds the test image from the machine's busybox, so that tests need no registry.

use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result};

use crate::requirements::BUSYBOX;
use crate::sh;

/// Tags of the test image on every engine.
pub const NAMES: [&str; 3] = ["busybox:latest", "bb:1", "bb:2"];

pub(super) const ARCHIVE: &str = "busybox.tar";

/// Writes the archive for `docker import` into `dir`.
pub(super) fn write(dir: &Path) -> Result<()> {
    let (tar, root) = (dir.join(ARCHIVE), dir.join("image"));
    for subdir in ["bin", "www", "tmp", "etc"] {
        std::fs::create_dir_all(root.join(subdir))?;
    }
    std::fs::copy(BUSYBOX, root.join("bin/busybox")).with_context(|| format!("failed to copy {BUSYBOX}"))?;
    let applets = sh::run_checked(Command::new(BUSYBOX).arg("--list"), Duration::from_secs(10))?;
    for applet in applets.lines().filter(|name| *name != "busybox") {
        symlink("busybox", root.join("bin").join(applet))?;
    }
    std::fs::write(root.join("www/index.html"), "hello\n")?;
    sh::run_checked(
        Command::new("tar").arg("-C").arg(&root).arg("-cf").arg(&tar).arg("."),
        Duration::from_secs(30),
    )?;
    Ok(())
}
