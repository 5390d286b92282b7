//! Benchmarks the release of a Django project with a database, a migration and one replica that has a
//! volume: `shoal deploy` on three hosts, and `docker compose up --build` on the laptop.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow};
use shoal_tests::cluster::{Cluster, Peer};
use shoal_tests::lab::{Host, Lab};
use shoal_tests::laptop::Checkout;
use shoal_tests::stats::seconds;
use shoal_tests::wait::{self, START_MAX};
use shoal_tests::{postgres, requirements};

use crate::options::within;
use crate::table::{Row, Table, spread};

const NODES: usize = 3;
const LAPTOP: usize = 4;
const PORT: u16 = 8080;
const PAGE: &str = "/admin/login/";
/// Time between two requests of the visitor.
const PAUSE: Duration = Duration::from_millis(50);

const SETUP: &str = include_str!("django.sh");
const CHANGE_LINE: &str = "echo \"# $(date +%s%N)\" >>notes/urls.py";
const CHANGE_FILES: &str = "for n in $(seq 10); do date +%s%N >assets/$n/1; done";

#[derive(Clone, clap::Args)]
pub(crate) struct Options {
    /// Number of changes of each kind.
    #[arg(long, default_value_t = 5, value_parser = within::<usize>(1..=100))]
    runs: usize,
    /// Number of files in the writable mount, or 0 to skip that measurement.
    #[arg(long, default_value_t = 50_000, value_parser = within::<usize>(0..=1_000_000))]
    files: usize,
}

/// The commands with which one system deploys the project.
struct Commands {
    up: &'static str,
    /// Makes the application read the changed files of a mount.
    reload: &'static str,
}

/// The results of several releases of one kind.
#[derive(Default)]
struct Releases {
    command: Vec<Duration>,
    /// The longest time between two successful responses.
    outage: Vec<Duration>,
    failed_requests: usize,
}

struct Results {
    line: Releases,
    files: Releases,
}

pub(crate) fn run(options: &Options) -> Result<()> {
    requirements::command("django-admin", "python3-django, python3-gunicorn and python3-psycopg2")?;

    // Each system gets new hosts, so that none profits from the layers of the other.
    let shoal = shoal(&mut lab_with_project()?, options)?;
    let compose = compose(&lab_with_project()?, options)?;

    let row = |metric: &str, target, of: fn(&Results) -> String| Row {
        shoal: Some(of(&shoal)),
        bare: Some(of(&compose)),
        ..Row::new(metric, target)
    };
    let mut rows = vec![
        row("One line: the command returns", "≤ 1.5 × Compose + 5 s", |it| spread(&it.line.command)),
        row("One line: no response", "≤ Compose + 1 s", |it| spread(&it.line.outage)),
        row("One line: failed requests", "0", |it| it.line.failed_requests.to_string()),
    ];

    if options.files > 0 {
        let name = |metric| format!("10 of {} files: {metric}", options.files);
        rows.extend([
            row(&name("the command returns"), "–", |it| spread(&it.files.command)),
            row(&name("no response"), "≤ one line + 1 s", |it| spread(&it.files.outage)),
            row(&name("failed requests"), "0", |it| it.files.failed_requests.to_string()),
        ]);
    }

    println!("{}", Table { rows }.markdown());
    Ok(())
}

fn lab_with_project() -> Result<Lab> {
    let lab = Lab::up(LAPTOP)?;
    postgres::import_image(&lab, &Vec::from_iter(1..=LAPTOP))?;

    Checkout::create(lab.host(LAPTOP), "tests/projects/django")?.run(SETUP)?;
    Ok(lab)
}

fn compose(lab: &Lab, options: &Options) -> Result<Results> {
    let laptop = lab.host(LAPTOP);
    // With `--wait`, Compose would return only after the first health check, which takes 30 s.
    let commands =
        Commands { up: "docker compose up --build --detach", reload: "docker compose restart web" };

    measure(Checkout::on(laptop), laptop, &commands, options)
}

fn shoal(lab: &mut Lab, options: &Options) -> Result<Results> {
    let cluster = Cluster::form(lab, Peer::Shoal, NODES, 0)?;
    let project = Checkout::on(cluster.lab.host(LAPTOP));
    project.log_in(&cluster, &format!("--stack app --allow port:{PORT}"))?;

    let commands = Commands { up: "shoal deploy", reload: "shoal deploy" };
    measure(project, cluster.lab.host(1), &commands, options)
}

fn measure(project: Checkout<'_>, server: &Host, commands: &Commands, options: &Options) -> Result<Results> {
    let site = Site { client: project.host(), address: server.address_with(PORT) };

    project.run(commands.up)?;
    let line = site.releases(project, CHANGE_LINE, commands.up, options.runs)?;
    if options.files == 0 {
        return Ok(Results { line, files: Releases::default() });
    }

    project.run(&format!(
        "for n in $(seq 100); do mkdir -p assets/$n; (cd assets/$n; seq {} | split -l 1 -a 6 -d; echo >1); done
        sed -i 's#\"media:/srv/media\"#&, \"./assets:/srv/assets\"#' compose.yaml
        git add .; git commit -qm 'add the assets'; {}",
        options.files.div_ceil(100) - 1,
        commands.up
    ))?;
    let files = site.releases(project, CHANGE_FILES, commands.reload, options.runs)?;

    Ok(Results { line, files })
}

/// The application, as a visitor on the laptop reaches it.
struct Site<'a> {
    client: &'a Host,
    address: String,
}

impl Site<'_> {
    fn responds(&self) -> bool {
        self.client.http(&self.address, PAGE).is_ok_and(|response| response.status == 200)
    }

    fn await_response(&self) -> Result<()> {
        wait::until("the site", START_MAX, PAUSE, || wait::seen(self.responds(), || "no page".to_owned()))
            .map(drop)
    }

    fn releases(&self, project: Checkout<'_>, change: &str, deploy: &str, runs: usize) -> Result<Releases> {
        let mut releases = Releases::default();

        for _ in 0..runs {
            project.run(change)?;
            self.await_response()?;

            let is_over = AtomicBool::new(false);
            let (command, (outage, failed)) = thread::scope(|scope| {
                let visitor = scope.spawn(|| self.visit_until(&is_over));

                let started = Instant::now();
                let command = project.run(deploy).map(|_| started.elapsed());
                let command = command.and_then(|took| self.await_response().map(|()| took));
                is_over.store(true, Ordering::Relaxed);

                anyhow::Ok((command?, visitor.join().map_err(|_| anyhow!("the visitor's thread panicked"))?))
            })?;

            eprintln!("`{deploy}` took {}, with no response for {}", seconds(command), seconds(outage));
            releases.command.push(command);
            releases.outage.push(outage);
            releases.failed_requests += failed;
        }
        Ok(releases)
    }

    /// Returns the longest time between two pages, and the number of failed requests.
    fn visit_until(&self, is_over: &AtomicBool) -> (Duration, usize) {
        let (mut last, mut longest, mut failed) = (Instant::now(), Duration::ZERO, 0);

        loop {
            let is_last = is_over.load(Ordering::Relaxed);
            if self.responds() {
                longest = longest.max(std::mem::replace(&mut last, Instant::now()).elapsed());
            } else {
                failed += 1;
            }

            if is_last {
                return (longest, failed);
            }
            thread::sleep(PAUSE);
        }
    }
}
