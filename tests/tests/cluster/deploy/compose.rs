//! Runs the same projects with Docker Compose and with Shoal, and compares what their containers
//! observe.

use std::collections::BTreeSet;

use anyhow::{Result, ensure};
use shoal_tests::cluster::{Cluster, Peer};
use shoal_tests::lab::Lab;
use shoal_tests::laptop::Checkout;

use crate::eventually;

/// Directories in `tests/projects`.
const PROJECTS: [&str; 3] = ["variables", "names", "files"];
const EDIT: &str = "sed -i s/first/second/ files/settings.ini files/public/index.html";

/// One way to run a project.
struct Side<'lab> {
    checkout: Checkout<'lab>,
    up: &'static str,
    /// Prints the short names of the services.
    list: &'static str,
    exec: &'static str,
}

impl Side<'_> {
    fn run(&self, project: &str, version: u32, script: &str) -> Result<String> {
        self.checkout.run(&format!("cd {project}; export VERSION={version}; {script}"))
    }

    fn observe(&self, project: &str, version: u32) -> Result<BTreeSet<String>> {
        let Self { list, exec, .. } = self;
        let script = format!(
            r#"for name in $({list}); do {exec} $name sh -c "$(cat ../observe.sh)" | sed "s/^/$name: /"; done"#
        );

        let output = self.run(project, version, &script)?;
        ensure!(output.contains("PATH="), "`{exec}` observed nothing");
        Ok(output.lines().map(str::to_owned).collect())
    }
}

pub(super) fn differential(lab: &mut Lab, peer: Peer) -> Result<()> {
    lab.discard_after_use();
    let cluster = Cluster::form(lab, peer, 1, 2)?;
    let compose = Side {
        checkout: Checkout::create(cluster.lab.host(4), "tests/projects")?,
        up: "docker compose up --build --detach",
        list: "docker compose ps --services",
        exec: "docker compose exec -T",
    };
    let shoal = Side {
        checkout: Checkout::create(cluster.lab.host(5), "tests/projects")?,
        up: "shoal deploy",
        list: r#"shoal service ls | grep -oP "\b${PWD##*/}_\K\w+""#,
        exec: "shoal exec",
    };
    shoal.checkout.log_in(&cluster, &PROJECTS.map(|name| format!("--stack {name}")).join(" "))?;

    let mut failures = Vec::new();
    for version in [1, 2] {
        for project in PROJECTS {
            let result = compare(&compose, &shoal, project, version);
            failures.extend(result.err().map(|error| format!("{project}, version {version}: {error:#}")));
        }
        ensure!(failures.is_empty(), "{}", failures.join("\n\n"));

        compose.checkout.run(EDIT)?;
        shoal.checkout.run(EDIT)?;
    }
    Ok(())
}

fn compare(compose: &Side<'_>, shoal: &Side<'_>, project: &str, version: u32) -> Result<()> {
    compose.run(project, version, compose.up)?;
    shoal.run(project, version, shoal.up)?;

    // A running container may not have written its files or opened its port yet.
    eventually("the same observations", || {
        let (expected, found) = (compose.observe(project, version)?, shoal.observe(project, version)?);
        ensure!(
            found == expected,
            "only Compose: {:#?}, only Shoal: {:#?}",
            &expected - &found,
            &found - &expected
        );
        Ok(())
    })
}
