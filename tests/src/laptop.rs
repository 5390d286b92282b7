//! A client's machine, and a Compose project on it.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};

use crate::cluster::Cluster;
use crate::lab::{Host, Process, binary};
use crate::markdown::repository;
use crate::requirements;
use crate::sh::{self, ensure_contains};
use crate::wait::{self, START_MAX};

/// Timeout for a script that builds and deploys a project.
const DEPLOY_MAX: Duration = Duration::from_secs(600);

/// A client's machine: an empty home directory on a lab host.
#[derive(Clone, Copy)]
pub struct Laptop<'lab>(pub &'lab Host);

impl<'lab> Laptop<'lab> {
    pub fn new(host: &'lab Host) -> Result<Self> {
        let laptop = Self(host);
        let home = laptop.home();
        host.inside().script(&format!("rm -rf {home}; mkdir -p {home}/bin"))?;
        symlink(binary("shoal")?, format!("{home}/bin/shoal"))?;
        Ok(laptop)
    }

    pub fn home(self) -> String {
        format!("{}/laptop", self.0.dir().display())
    }

    pub fn command(self, script: &str) -> Vec<String> {
        let home = self.home();
        let path = format!("PATH={home}/bin:{}", std::env::var("PATH").unwrap_or_default());
        let env = ["env", "--ignore-environment", "--chdir", &home, &format!("HOME={home}"), &path];
        env.into_iter().chain(["bash", "-e", "-o", "pipefail", "-c", script]).map(str::to_owned).collect()
    }

    pub fn start(self, name: &str, script: &str) -> Result<Process<'lab>> {
        Process::start(self.0, name, &self.command(script).iter().map(String::as_str).collect::<Vec<_>>())
    }

    /// Checks that a script exits with `code` and that its output contains `expected`.
    pub fn check(self, script: &str, code: i32, expected: &str) -> Result<()> {
        let output = sh::run(&mut self.0.inside().command(self.command(script)), START_MAX)?;
        ensure!(output.code == Some(code), "`{script}` exited with {:?}: {}", output.code, output.text());
        ensure_contains(&output.text(), expected).with_context(|| format!("in the output of `{script}`"))
    }
}

/// Installs Buildx and Compose for the Docker CLI of the user with this home directory.
pub fn install_plugins(home: &Path) -> Result<()> {
    let plugins = home.join(".docker/cli-plugins");
    fs::create_dir_all(&plugins)?;

    symlink(requirements::client("buildx/docker-buildx")?, plugins.join("docker-buildx"))?;
    symlink(requirements::client("compose/bin/docker-compose")?, plugins.join("docker-compose"))?;
    Ok(())
}

/// The Git repository `~/app` on a laptop, which no other host can read. In it, `docker` uses the
/// laptop's engine.
#[derive(Clone, Copy)]
pub struct Checkout<'lab>(Laptop<'lab>);

impl<'lab> Checkout<'lab> {
    /// Commits a copy of `source`, a directory of this repository. The lab cannot be reused.
    pub fn create(host: &'lab Host, source: &str) -> Result<Self> {
        requirements::command("git", "git")?;
        let laptop = Laptop::new(host)?;
        install_plugins(Path::new(&laptop.home()))?;

        let script = format!(
            "git config --global user.name Developer; git config --global user.email dev@example.com
            mkdir app; mount -t tmpfs -o mode=755 none app; cd app
            cp -r '{}/.' .; git init -q; git add .; git commit -qm first",
            repository().join(source).display()
        );
        laptop.check(&script, 0, "")?;
        Ok(Self(laptop))
    }

    /// Returns the checkout that was created on `host`.
    pub fn on(host: &'lab Host) -> Self {
        Self(Laptop(host))
    }

    pub fn host(self) -> &'lab Host {
        self.0.0
    }

    /// Connects `shoal` to the cluster as a new deployer, with these flags of `shoal user create`.
    pub fn log_in(self, cluster: &Cluster<'_>, flags: &str) -> Result<()> {
        let script = format!(
            "export SHOAL_HOST=unix://{}; shoal remote enable
            shoal user add developer{} --role deployer {flags} --output user.dockercontext",
            cluster.socket(1).display(),
            self.host().number()
        );
        self.0.check(&script, 0, "")?;

        wait::until("the login", START_MAX, Duration::from_millis(100), || self.run("shoal whoami")).map(drop)
    }

    /// Runs a script that must succeed, and returns its trimmed stdout.
    pub fn run(self, script: &str) -> Result<String> {
        let output = self.output(script)?;
        ensure!(output.ok(), "`{script}` exited with {:?}: {}", output.code, output.text());
        Ok(output.stdout.trim().to_owned())
    }

    /// Checks that a script fails, and that its output contains `expected`.
    pub fn fails(self, script: &str, expected: &str) -> Result<()> {
        let output = self.output(script)?;
        ensure!(!output.ok(), "`{script}` succeeded unexpectedly: {}", output.text());
        ensure_contains(&output.text(), expected).with_context(|| format!("in the output of `{script}`"))
    }

    fn output(self, script: &str) -> Result<sh::Output> {
        let script = format!(
            "export SHOAL_CONTEXT=$HOME/user.dockercontext DOCKER_HOST=unix://{}; cd app\n{script}",
            self.host().engine_socket().display()
        );
        sh::run(&mut self.host().inside().command(self.0.command(&script)), DEPLOY_MAX)
    }
}
