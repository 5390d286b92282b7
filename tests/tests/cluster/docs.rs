//! Runs the shell blocks of the quick start and the guides.
//!
//! The blocks of a page run in one shell, with their own home directory and `shoal demo up` cluster. The
//! lab's hosts work on different pages in parallel.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, ensure};
use parking_lot::Mutex;
use shoal_tests::cluster::Peer;
use shoal_tests::lab::{Host, Lab, binary};
use shoal_tests::markdown::{self, Document, repository};
use shoal_tests::runner::Scenario;
use shoal_tests::{laptop, postgres, requirements, sh};

use super::ours;

pub(crate) const SCENARIOS: &[Scenario] = &[
    ours("documentation_examples_succeed", examples).alone().with_controllers(),
    ours("project_tutorial_succeeds", tutorial).long().with_controllers(),
    ours("ci_examples_deploy_production_and_previews", ci_examples).long().with_controllers(),
    ours("pgbackrest_example_recovers_to_a_point_in_time", point_in_time).long().with_controllers(),
];

/// Timeout for all blocks of a page.
const PAGE_MAX: Duration = Duration::from_secs(600);

/// Setup for pages that start their own cluster. It replaces `cargo` with a stub, because the
/// binaries are already built.
const QUICK_START_SETUP: &str = r#"cargo() { [ "$*" = "build --profile demo" ]; }"#;
/// Setup for the guides, which assume a running cluster.
const GUIDE_SETUP: &str = r#"PATH=$PWD/target/demo:$PATH
    shoal demo up --no-demo
    export SHOAL_HOST=unix://$HOME/.local/state/shoal/node1/shoal.sock"#;
/// Setup for the tutorial, whose base images cannot be pulled.
const TUTORIAL_SETUP: &str = include_str!("deploy/guestbook-images.sh");
/// Follows the page about staging, and forgets its `-p`.
const FORGOTTEN_COPY: &str = r#"
    if refusal=$(shoal deploy --env-file ../staging.env 2>&1); then exit 1; fi
    grep -F 'other values than the stack guestbook: DB_PASSWORD' <<<"$refusal"
    shoal deploy --env-file ../staging.env --variables replace --dry-run
"#;
/// Hides a daemon that is installed on this machine, which the CLI would prefer.
const HIDE_DAEMON: &str = "[ ! -d /run/shoal ] || mount -t tmpfs none /run/shoal";

struct Page {
    path: PathBuf,
    setup: String,
    script: String,
}

impl Page {
    fn read(path: PathBuf, setup: &str) -> Result<Self> {
        let script = Document::parse(&fs::read_to_string(&path)?).script();
        ensure!(!script.trim().is_empty(), "{} has no example that is tested", path.display());
        Ok(Self { path, setup: setup.to_owned(), script })
    }

    /// Estimates the duration from the number of commands that wait for tasks.
    fn cost(&self) -> usize {
        let count =
            |commands: &[&str]| commands.iter().map(|it| self.script.matches(it).count()).sum::<usize>();
        count(&["create"]) + 2 * count(&["shoal demo up", "update", "rollback", "promote", "deploy"])
    }

    fn run(&self, host: &Host) -> Result<()> {
        let name = self.path.file_stem().context("the page has no name")?;
        let home = host.dir().join(name);
        let programs = home.join("target/demo");
        fs::create_dir_all(&programs)?;
        symlink(binary("shoal")?, programs.join("shoal"))?;
        laptop::install_plugins(&home)?;
        symlink(repository().join("docs"), home.join("docs"))?;
        fs::write(home.join("page.sh"), &self.script)?;

        let started = Instant::now();
        let setup = &self.setup;
        let result = shell(
            host,
            &home,
            &format!("{setup}\nPS4='+ ${{SECONDS}}s, line $LINENO: '; set -x; . ./page.sh"),
        );
        let cleanup = shell(host, &home, "target/demo/shoal demo down");
        println!("{}: {:.0?}", self.path.display(), started.elapsed());
        result.and(cleanup).with_context(|| {
            let log = fs::read_to_string(home.join("output.log")).unwrap_or_default();
            format!("an example in {} failed:\n{log}", self.path.display())
        })
    }
}

/// Runs a script in `home` until its first failure, and appends its output to `output.log`.
fn shell(host: &Host, home: &Path, script: &str) -> Result<()> {
    let mut command = host.inside().command(["env", "--ignore-environment", "--chdir"]);
    command.arg(home).args([
        format!("HOME={}", home.display()),
        format!("TMPDIR={}", home.display()),
        format!("PATH={}:/usr/sbin:/sbin", std::env::var("PATH")?),
        format!("DOCKER_HOST=unix://{}", host.engine_socket().display()),
    ]);
    command.args(["bash", "-e", "-o", "pipefail", "-c", &format!("exec >>output.log 2>&1\n{script}")]);
    sh::run_checked(&mut command, PAGE_MAX).map(drop)
}

fn examples(lab: &mut Lab, _: Peer) -> Result<()> {
    requirements::command("curl", "curl")?;
    // Discard the lab afterwards, because the examples leave images behind.
    lab.discard_after_use();
    let mut pages = vec![Page::read(repository().join("README.md"), QUICK_START_SETUP)?];
    for path in markdown::files(&repository().join("docs/guides"))? {
        pages.push(Page::read(path, GUIDE_SETUP)?);
    }
    // Start with the slowest pages, so that the hosts finish at about the same time.
    pages.sort_by_key(Page::cost);

    let directories_before = secret_directories(lab.host(1))?;
    let queue = Mutex::new(pages);
    let next = || queue.lock().pop();
    let work = |host: &Host| {
        host.inside().script(HIDE_DAEMON)?;
        std::iter::from_fn(next).try_for_each(|page| page.run(host))
    };
    let failures: Vec<String> = thread::scope(|scope| {
        let threads: Vec<_> = lab.hosts().iter().map(|host| scope.spawn(|| work(host))).collect();
        let results =
            threads.into_iter().map(|it| it.join().unwrap_or_else(|_| Err(anyhow!("a thread panicked"))));
        results.filter_map(Result::err).map(|error| format!("{error:#}")).collect()
    });
    ensure!(failures.is_empty(), "{}", failures.join("\n\n"));
    let directories = secret_directories(lab.host(1))?;
    let left: Vec<_> = directories.difference(&directories_before).collect();
    ensure!(left.is_empty(), "`shoal demo down` did not remove {left:?}");
    Ok(())
}

/// Runs the pages of "Getting started" in one shell, because each continues the previous one.
fn tutorial(lab: &mut Lab, _: Peer) -> Result<()> {
    let has_driver = fs::exists("/usr/lib/python3/dist-packages/psycopg2")?;
    ensure!(has_driver, requirements::absent("psycopg2", "python3-psycopg2"));

    lab.discard_after_use();
    postgres::import_image(lab, &[1])?;
    lab.host(1).inside().script(HIDE_DAEMON)?;

    let mut script = String::new();
    for path in markdown::tutorial_pages()? {
        script.push_str(&Document::parse(&fs::read_to_string(&path)?).script());
        if path.ends_with("staging.md") {
            script.push_str(FORGOTTEN_COPY);
        }
    }
    ensure!(script.contains("shoal deploy"), "the tutorial has no deployment that is tested");

    let path = repository().join("docs/getting-started");
    let setup = format!("{QUICK_START_SETUP}\n{TUTORIAL_SETUP}");
    Page { path, setup, script }.run(lab.host(1))
}

fn ci_examples(lab: &mut Lab, _: Peer) -> Result<()> {
    requirements::command("curl", "curl")?;
    lab.discard_after_use();
    lab.host(1).inside().script(HIDE_DAEMON)?;

    let mut page = Page::read(repository().join("docs/guides/push-to-deploy.md"), GUIDE_SETUP)?;
    page.script.push_str(include_str!("deploy/ci-examples.sh"));
    page.run(lab.host(1))
}

fn point_in_time(lab: &mut Lab, _: Peer) -> Result<()> {
    lab.discard_after_use();
    postgres::import_debian_image(lab, 1)?;
    lab.host(1).inside().script(HIDE_DAEMON)?;

    let setup = format!("{GUIDE_SETUP}\ndocker tag {} debian:bookworm-slim", postgres::DEBIAN_IMAGE);
    let mut page = Page::read(repository().join("docs/examples/postgres-pitr/README.md"), &setup)?;

    // The page also promises that a wrong time can be corrected.
    let restore =
        "shoal run db pgbackrest restore --delta --type time --target \"$before\" --target-action promote";
    ensure!(page.script.contains(restore), "the example no longer contains {restore:?}");

    let too_early = restore.replace("$before", "$early");
    let twice = format!(
        "{too_early}
        shoal service scale pitr_db=1
        shoal exec db psql -Atc \"SELECT to_regclass('orders') IS NULL\" | grep t
        shoal service scale pitr_db=0
        {restore} --target-timeline current"
    );
    let create = "shoal exec db psql -c \"CREATE";
    let early = format!("sleep 2; early=$(shoal exec db psql -Atc 'SELECT now()'); {create}");

    page.script = page.script.replace(restore, &twice).replace(create, &early);
    page.run(lab.host(1))
}

/// Lists the in-memory directories for task secrets. All lab hosts see the same ones.
fn secret_directories(host: &Host) -> Result<BTreeSet<String>> {
    let script = r"shopt -s nullglob; printf '%s\n' {/run,/dev/shm}/shoal-files*/{,*}";
    Ok(host.inside().script(script)?.split_whitespace().map(str::to_owned).collect())
}
