//! Helpers that run the `traffic` test server and client (`src/bin/traffic`) in a cluster.

use std::path::Path;

use anyhow::Result;

use crate::cluster::Cluster;
use crate::lab;

/// Returns the path of the `traffic` binary. It belongs to the tests, so `SHOAL_BIN_DIR` does not
/// apply.
pub fn program() -> Result<String> {
    Ok(lab::built_binary("traffic")?.display().to_string())
}

/// Creates a service through h1 whose tasks run `subcommand` of `program` on port 80. The
/// binary is dynamically linked, so the machine's libraries are mounted too.
pub fn create(
    cluster: &Cluster<'_>,
    program: &str,
    subcommand: &str,
    (name, replicas): (&str, usize),
    flags: &[&str],
) -> Result<()> {
    let replicas = replicas.to_string();
    let mounts = mounts(program);
    let mut args = vec!["service", "create", "--init", "--detach", "--no-resolve-image", "--name", name];
    args.extend(["--replicas", &replicas]);
    mounts.iter().for_each(|mount| args.extend(["--mount", mount]));
    args.extend(flags);
    args.extend(["busybox:latest", "/traffic", subcommand, "80"]);
    cluster.docker(1, &args).map(drop)
}

/// Starts a standalone container that runs `program` as a server on port 80. Returns its ID.
pub fn run(
    cluster: &Cluster<'_>,
    program: &str,
    (host, name): (usize, &str),
    flags: &[&str],
) -> Result<String> {
    let mounts = mounts(program);
    let mut args = vec!["run", "--detach", "--name", name];
    mounts.iter().for_each(|mount| args.extend(["--mount", mount]));
    args.extend(flags);
    args.extend(["busybox:latest", "/traffic", "serve", "80"]);
    cluster.docker(host, &args)
}

/// Returns the mounts that make `program` runnable as `/traffic` in a container.
#[must_use]
pub fn mounts(program: &str) -> Vec<String> {
    let bind = |source: &str, destination: &str| {
        format!("type=bind,source={source},destination={destination},readonly")
    };
    let dirs = ["/lib", "/lib64", "/usr/lib"].into_iter().filter(|dir| Path::new(dir).exists());
    let mut mounts = vec![bind(program, "/traffic")];
    mounts.extend(dirs.map(|dir| bind(dir, dir)));
    mounts
}
