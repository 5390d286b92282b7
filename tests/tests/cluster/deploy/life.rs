//! Applies the same random edits, writes and restarts to a project under Docker Compose and under
//! Shoal. Its services have to observe the same files and rows after each step.

use anyhow::{Context as _, Result, ensure};
use rand::seq::SliceRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;
use shoal_tests::cluster::{Cluster, Peer};
use shoal_tests::ingress::shoal;
use shoal_tests::lab::Lab;
use shoal_tests::laptop::Checkout;
use shoal_tests::seeds;

use super::check_out;
use crate::eventually;

const PROJECT: &str = "tests/projects/life";
const DIRECTORIES: [&str; 4] = ["site", "site/lib", "site/lib/deep", "site/public"];
const OBSERVE: &str = r#"for file in $(find /site /public /settings.ini /rows -type f 2>/dev/null | sort); do
    echo "$file $(test -x $file && echo executable) $(cat $file | xargs)"; done"#;

#[derive(Debug, Clone, Copy)]
enum Step {
    Release,
    /// A release that is taken back.
    Rollback,
    Restart,
    RemoveAndDeploy,
    /// Compose has only one host, and does nothing.
    Drain,
}

const STEPS: [Step; 9] = [
    Step::Release,
    Step::Release,
    Step::Release,
    Step::Release,
    Step::Release,
    Step::Rollback,
    Step::Restart,
    Step::RemoveAndDeploy,
    Step::Drain,
];

struct Life<'a> {
    cluster: &'a Cluster<'a>,
    compose: Checkout<'a>,
    shoal: Checkout<'a>,
    rng: ChaCha8Rng,
}

impl Life<'_> {
    fn run(&self, compose: &str, shoal: &str) -> Result<()> {
        self.compose.run(compose)?;
        self.shoal.run(shoal).map(drop)
    }

    fn path(&mut self, prefix: &str) -> String {
        let directory = DIRECTORIES[self.rng.random_range(0..DIRECTORIES.len())];
        format!("{directory}/{prefix}{}", self.rng.random_range(0..2))
    }

    /// Returns a script that changes the project. The application writes to other files.
    fn edits(&mut self, number: &str) -> String {
        let mut script = format!("echo {number} >site/version");

        for _ in 0..3 {
            let path = self.path("code");
            script += &match self.rng.random_range(0..5) {
                0 => format!("; rm -f {path}"),
                1 => format!("; test ! -e {path} || chmod +x {path}"),
                2 => format!("; echo {number} >settings.ini"),
                _ => format!("; mkdir -p $(dirname {path}); echo {number} >{path}"),
            };
        }
        script
    }

    /// Has the application add a row, replace a file of the project, and create and delete files.
    fn write(&mut self, number: &str) -> Result<()> {
        let (created, deleted) = (self.path("upload"), self.path("upload"));
        let script = format!(
            "sh -c 'echo {number} >>/rows/all; echo {number} >/site/new; mv /site/new /site/state
            rm -f /{deleted}; mkdir -p $(dirname /{created}); echo {number} >>/{created}'"
        );

        self.run(&format!("docker compose exec -T app {script}"), &format!("shoal exec app {script}"))
    }

    fn take(&mut self, step: Step, number: &str) -> Result<()> {
        const UP: &str = "docker compose up --detach";

        match step {
            Step::Release => {
                let edits = self.edits(number);
                self.run(&format!("{edits}; {UP}"), &format!("{edits}; shoal deploy"))
            }
            Step::Rollback => {
                let edits = self.edits(number);
                self.shoal.run(&format!(
                    "cp -a . ../next; (cd ../next; {edits}; shoal deploy); rm -r ../next; shoal stack rollback app"
                ))?;
                Ok(())
            }
            Step::Restart => self.run("docker compose restart app", "shoal service update --force app_app"),
            Step::RemoveAndDeploy => {
                self.run(&format!("docker compose down; {UP}"), "shoal stack rm app; shoal deploy")
            }
            Step::Drain => {
                let running = self.cluster.running("app_app")?;
                let host = running.keys().next().context("the application is not running")?;

                shoal(self.cluster, &format!("node drain --with-volumes h{host}"))?;
                shoal(self.cluster, &format!("node update --availability active h{host}")).map(drop)
            }
        }
    }

    fn compare(&self) -> Result<()> {
        let observe = |side: Checkout<'_>, exec: &str| {
            side.run(&format!("for name in app web; do {exec} $name sh -c '{OBSERVE}'; done"))
        };

        let expected = observe(self.compose, "docker compose exec -T")?;
        ensure!(expected.contains("/public/index"), "Compose has observed {expected:?}");

        eventually("the same files and rows", || {
            let found = observe(self.shoal, "shoal exec")?;
            ensure!(found == expected, "Compose has:\n{expected}\nShoal has:\n{found}");
            Ok(())
        })
    }
}

pub(super) fn differential(lab: &mut Lab, peer: Peer) -> Result<()> {
    let cluster = Cluster::form(lab, peer, 1, 2)?;

    let mut life = Life {
        cluster: &cluster,
        compose: Checkout::create(cluster.lab.host(4), PROJECT)?,
        shoal: check_out(&cluster, 5, PROJECT)?,
        rng: ChaCha8Rng::seed_from_u64(0),
    };
    life.run("docker compose up --detach", "git init --quiet; git add .; shoal deploy")?;

    for seed in seeds::from_env("SHOAL_LIFE_SEEDS")? {
        life.rng = ChaCha8Rng::seed_from_u64(seed);

        // Each kind of step comes at least once.
        let mut steps = STEPS;
        steps.shuffle(&mut life.rng);

        for (position, step) in steps.into_iter().enumerate() {
            let number = format!("{seed}.{position}");
            let result =
                life.write(&number).and_then(|()| life.take(step, &number)).and_then(|()| life.compare());
            result.with_context(|| format!("SHOAL_LIFE_SEEDS={seed}: step {position} of {steps:?}"))?;
        }
    }
    Ok(())
}
