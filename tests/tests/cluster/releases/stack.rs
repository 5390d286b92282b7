//! Deploys the stack `app` from a file in this directory, and observes it through h1.

use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;
use shoal_tests::cluster::Cluster;
use shoal_tests::lab::binary;
use shoal_tests::{markdown, sh, wait};
use tempfile::TempDir;

use crate::eventually;

pub(super) const RELEASE_MAX: Duration = Duration::from_secs(240);
const POLL: Duration = Duration::from_millis(200);

pub(super) struct Stack<'lab> {
    pub(super) cluster: Cluster<'lab>,
    /// A directory that all hosts share.
    pub(super) dir: TempDir,
    file: PathBuf,
}

impl<'lab> Stack<'lab> {
    pub(super) fn new(cluster: Cluster<'lab>, file: &str) -> Result<Self> {
        let file = markdown::repository().join("tests/tests/cluster/releases").join(file);
        Ok(Self { dir: tempfile::tempdir_in(cluster.lab.dir())?, cluster, file })
    }

    /// Returns a command such as `shoal stack deploy` for a version of the application.
    pub(super) fn command(&self, args: &str, version: usize) -> Result<Command> {
        let mut command = sh::command(binary("shoal")?);
        command.arg("--host").arg(format!("unix://{}", self.cluster.socket(1).display()));
        command.args(args.split(' ')).arg("--compose-file").arg(&self.file).arg("app");
        command.env("VERSION", version.to_string()).env("DIR", self.dir.path());
        Ok(command)
    }

    /// Runs [`Self::command`], which must succeed.
    pub(super) fn run(&self, args: &str, version: usize) -> Result<String> {
        sh::run_checked(&mut self.command(args, version)?, RELEASE_MAX)
    }

    /// Holds a stage of `stages.yml` until the returned file is removed.
    pub(super) fn hold(&self, stage: &str, version: usize) -> Result<PathBuf> {
        let file = self.dir.path().join(format!("{stage}.{version}"));
        std::fs::write(&file, "")?;
        Ok(file)
    }

    fn release(&self, number: usize) -> Result<Value> {
        self.cluster.api(1).get(&format!("/shoal/v1/stacks/app/releases/{number}"))
    }

    /// Waits until a step is running, and returns it.
    pub(super) fn await_step(&self, number: usize, name: &str) -> Result<Value> {
        let running = || {
            let release = self.release(number)?;
            let mut steps = release["Steps"].as_array().into_iter().flatten();
            let step = steps.find(|step| step["Name"] == name && step["Phase"] == "running");
            step.cloned().with_context(|| release.to_string())
        };
        Ok(wait::until(&format!("step {name}"), RELEASE_MAX, POLL, running)?.0)
    }

    /// Waits for the end of a release, and checks that it has one of these phases.
    pub(super) fn await_end(&self, number: usize, phases: &[&str]) -> Result<()> {
        let (release, _) = wait::until(&format!("the end of release {number}"), RELEASE_MAX, POLL, || {
            let release = self.release(number)?;
            ensure!(release["FinishedAt"].is_string(), "{release}");
            Ok(release)
        })?;

        ensure!(phases.iter().any(|phase| release["Phase"] == *phase), "expected {phases:?}: {release}");
        Ok(())
    }

    /// Checks the output of a script in a task of each service.
    pub(super) fn expect(&self, services: &[&str], script: &str, expected: impl ToString) -> Result<()> {
        for service in services {
            let output = self.cluster.shoal(1, &["exec", &format!("app_{service}"), "sh", "-c", script])?;
            ensure!(output == expected.to_string(), "`{script}` in {service} printed {output}");
        }
        Ok(())
    }

    /// Checks that both migrations of `stages.yml` have run once for each version up to `last`.
    pub(super) fn expect_migrations(&self, last: usize) -> Result<()> {
        let expected: Vec<_> = (1..=last).map(|it| format!("ran migrate {it}\nran step {it}")).collect();

        eventually("one run of each migration", || {
            let runs = self.cluster.shoal(1, &["logs", "--stack", "app", "--raw", "--regex", "^ran "])?;
            wait::seen(runs == expected.join("\n"), || runs.clone())
        })
    }
}
