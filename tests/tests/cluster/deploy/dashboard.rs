//! A Compose project in the dashboard, in a real browser and over TLS.
//!
//! If `SHOAL_SCREENSHOTS` names a directory, the scenarios store pictures of their pages there.

use std::collections::BTreeSet;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};
use shoal_tests::browser::Browser;
use shoal_tests::cluster::{Cluster, Peer};
use shoal_tests::ingress::{curl, shoal};
use shoal_tests::lab::{Lab, address};
use shoal_tests::laptop::Checkout;
use shoal_tests::sh::ensure_contains;

use super::{check_out, eventually};

/// Has the checkout and the browser. It runs no task, whose start would abort Chromium's requests.
const LAPTOP: usize = 4;
const PASSWORD: &str = "hunter2";

struct Session<'a> {
    browser: Browser,
    cluster: &'a Cluster<'a>,
    base: String,
}

impl<'a> Session<'a> {
    fn start(cluster: &'a Cluster<'a>) -> Result<Self> {
        let port = cluster.api(1).post("/shoal/v1/remote", &json!({}))?["Port"].take();
        let mut browser = Browser::start(cluster.lab.host(LAPTOP).inside())?;

        // The browser does not know the cluster's CA.
        browser.call("Security.setIgnoreCertificateErrors", json!({"ignore": true}))?;
        Ok(Self { browser, cluster, base: format!("https://{}:{port}/ui", address(1)) })
    }

    fn log_in(&mut self, user: &Value) -> Result<()> {
        let created = self.cluster.api(1).post("/shoal/v1/users", user)?;
        self.browser.call("Network.clearBrowserCookies", json!({}))?;

        self.open("login")?;
        self.browser.fill("Token", created["Token"].as_str().context("the new user has no token")?)?;
        self.browser.follow("Log in")
    }

    fn open(&mut self, path: &str) -> Result<()> {
        self.browser.go(&format!("{}/{path}", self.base))
    }

    fn tab(&mut self, name: &str) -> Result<()> {
        self.open(&format!("stacks/app?tab={name}"))
    }

    fn shows(&mut self, text: &str) -> Result<()> {
        let script = format!("document.querySelector('main')?.innerText.includes({text:?})");
        eventually(text, || self.browser.wait_for(text, &script).map(drop))
    }

    fn html(&mut self) -> Result<String> {
        Ok(self.browser.script("document.documentElement.outerHTML")?.to_string())
    }

    /// Follows the link or button with this text in the table row that has `row`.
    fn follow_in_row(&mut self, row: &str, text: &str) -> Result<()> {
        self.browser.script("window.left = true")?;
        self.browser.click(&format!(
            "[...document.querySelectorAll('tr')].filter((it) => it.innerText.includes({row:?}))\
             .flatMap((it) => [...it.querySelectorAll('a, button')]).find((it) => it.innerText.trim() === {text:?})"
        ))?;
        self.browser.wait_for("the next page", "!window.left && document.readyState === 'complete'").map(drop)
    }

    fn preview_variable(&mut self, name: &str, value: &str) -> Result<()> {
        self.browser.fill("Name", name)?;
        self.browser.fill("New value", value)?;
        self.browser.follow("Preview")
    }

    /// Confirms a plan, and waits until its release is the live one.
    fn deploy(&mut self, release: u32) -> Result<()> {
        self.browser.follow("Deploy")?;
        self.shows(&format!("Release {release} by"))
    }

    fn await_site(&self, host: &str, expected: &str) -> Result<()> {
        let laptop = self.cluster.lab.host(LAPTOP);
        eventually(host, || {
            ensure_contains(&curl(laptop, 1, &format!("http://{host}/"), &[])?.body, expected)
        })
    }

    /// Checks that the page fits a desktop and a phone.
    fn inspect(&mut self, name: &str) -> Result<()> {
        let directory = std::env::var_os("SHOAL_SCREENSHOTS");

        for (width, colours) in [(390, "dark"), (390, "light"), (1280, "dark"), (1280, "light")] {
            self.browser.colours(colours)?;
            self.browser.size(width, 800)?;
            let size = self
                .browser
                .script("[document.documentElement.scrollWidth, document.documentElement.scrollHeight]")?;
            ensure!(size[0].as_u64() <= Some(width.into()), "the page {name} is {} pixels wide", size[0]);

            if let Some(directory) = &directory {
                self.browser.size(width, serde_json::from_value(size[1].clone())?)?;
                self.browser
                    .screenshot(&Path::new(directory).join(format!("{name}-{width}-{colours}.png")))?;
            }
        }
        Ok(())
    }
}

pub(super) fn run_project(lab: &mut Lab, peer: Peer) -> Result<()> {
    lab.discard_after_use();
    let cluster = Cluster::form(lab, peer, 1, 0)?;
    shoal(&cluster, "ingress enable")?;
    shoal(&cluster, "backup key")?;
    shoal(&cluster, &format!("backup destination set {}/repository", cluster.lab.host(1).dir().display()))?;

    let project = check_out(&cluster, LAPTOP, "tests/projects/notes")?;
    project.run(&format!(
        "printf 'GREETING=hello\\nPASSWORD={PASSWORD}\\nTHEME=light\\n' >.env; shoal deploy --backup daily
        shoal exec db sh -c 'echo first >/data/row'"
    ))?;

    let session = &mut Session::start(&cluster)?;
    session.log_in(&json!({"Name": "ada", "Role": "administrator"}))?;
    add_host_name(session)?;
    edit_variables(session, project)?;
    find_slow_paths(session)?;
    restore_backup(session, project)?;
    fail_and_roll_back(session)?;
    act_as_deployer(session)?;
    act_as_viewer(session)
}

fn add_host_name(session: &mut Session<'_>) -> Result<()> {
    shoal(
        session.cluster,
        "service create --init --name other --label shoal.route=taken.test:80/http busybox sleep 1d",
    )?;
    session.tab("host-names")?;
    session.browser.fill("Host name", "taken.test")?;
    session.browser.fill("Port", "8000")?;
    session.browser.follow("Preview")?;
    session.shows("taken.test is served by other")?;
    shoal(session.cluster, "service rm other")?;

    session.tab("host-names")?;
    session.browser.fill("Host name", "notes.test")?;
    session.browser.script("document.querySelector('[name=service]').value = 'web'; document.querySelector('[name=scheme]').value = 'http'")?;
    session.browser.follow("Preview")?;

    session
        .browser
        .wait_for("the error at its field", "document.querySelector('[aria-invalid]').name === 'port'")?;
    session.inspect("host-names")?;
    session.browser.fill("Port", "8000")?;
    session.browser.follow("Preview")?;
    session.deploy(2)?;
    ensure!(
        !session.html()?.contains("Roll back to"),
        "the page offers a rollback that would change nothing"
    );
    session.await_site("notes.test", "hello first")
}

fn edit_variables(session: &mut Session<'_>, project: Checkout<'_>) -> Result<()> {
    for page in ["services/app_web?tab=configuration", "stacks/app?tab=variables"] {
        session.open(page)?;
        ensure!(!session.html()?.contains(PASSWORD), "{page} shows a value");
    }
    session.follow_in_row("PASSWORD", "Show")?;
    session.shows(PASSWORD)?;

    session.preview_variable("REPLICAS", "many")?;
    session
        .browser
        .wait_for("the rejected value", "document.querySelector('[aria-invalid]').value === 'many'")?;

    // A colleague's edit arrives while the form is open.
    session.tab("variables")?;
    project.run("shoal env set GREETING=theirs")?;
    session.preview_variable("GREETING", "it's $5")?;
    session.shows("was changed after you opened this page")?;
    session.browser.follow("Preview")?;
    session.inspect("plan")?;
    session.deploy(4)?;
    session.await_site("notes.test", "it's $5")?;

    session.tab("variables")?;
    session.preview_variable("THEME", "dark")?;
    session.shows("needs a build")?;
    session.browser.follow("Save")?;
    session.shows("a change of THEME needs a build")?;
    session.inspect("variables")?;
    ensure_contains(&project.run("shoal env ls")?, "pending")
}

fn find_slow_paths(session: &mut Session<'_>) -> Result<()> {
    for path in ["slow/17?token=private", "slow/18", "broken"] {
        curl(session.cluster.lab.host(LAPTOP), 1, &format!("http://notes.test/cgi-bin/{path}"), &[])?;
    }

    session.open("stacks/app")?;
    let rows = session
        .browser
        .script("[...document.querySelectorAll('#paths tr')].map((it) => it.cells[0].innerText)")?;
    ensure!(
        rows == json!(["GET /cgi-bin/broken", "GET /cgi-bin/slow/:id", "GET /"]),
        "unexpected paths: {rows}"
    );
    session.inspect("healthy")?;

    session.open("services/app_web?tab=metrics")?;
    eventually("the mark of a release", || {
        session.open("services/app_web?tab=metrics")?;
        session.browser.wait_for("the charts", "document.querySelector('.charts')")?;
        ensure_contains(&session.html()?, ">release 4<")
    })
}

fn restore_backup(session: &mut Session<'_>, project: Checkout<'_>) -> Result<()> {
    project.run("shoal exec db sh -c 'echo saved >/data/row'")?;
    session.tab("backups")?;
    session.shows("Back up now")?;
    session.browser.follow("Back up now")?;
    session.shows("Back up now")?;

    project.run("shoal exec db sh -c 'echo later >/data/row'")?;
    session.browser.follow("List backups")?;
    session.follow_in_row("0 KB", "Restore")?;
    session.shows("Replace the data anyway")?;

    session.browser.follow("Cancel")?;
    session.browser.follow("List backups")?;
    session.inspect("backups")?;
    session.browser.follow("Restore")?;
    session.shows("app_db")?;
    session.inspect("restore")?;
    let form = session
        .browser
        .script("new URLSearchParams(new FormData(document.querySelector('main form'))) + '&do=restore'")?;
    session.browser.follow("Replace the data")?;
    session.await_site("notes.test", "saved")?;

    session.shows("Earlier data that was set aside")?;
    session.browser.script(&format!(
        "void fetch(location.pathname, {{method: 'POST', body: new URLSearchParams({form})}})\
         .then((it) => it.text()).then((text) => window.repeated = text)"
    ))?;
    session
        .browser
        .wait_for("the refusal to repeat it", "window.repeated?.includes('was replaced after you')")?;

    session.browser.follow("Restore")?;
    session.browser.follow("Replace the data")?;
    session.await_site("notes.test", "later")
}

fn fail_and_roll_back(session: &mut Session<'_>) -> Result<()> {
    session.tab("variables")?;
    session.preview_variable("GREETING", "crash")?;
    session.browser.follow("Deploy")?;
    session.shows("rolled back")?;
    session.inspect("failing")?;

    session.tab("history")?;
    session.browser.confirm("Restore")?;
    session.shows("Release 6 by")?;
    session.await_site("notes.test", "theirs")
}

fn act_as_deployer(session: &mut Session<'_>) -> Result<()> {
    session.log_in(&json!({"Name": "dana", "Role": "deployer", "Stacks": ["app"]}))?;
    session.tab("variables")?;
    session.preview_variable("GREETING", "hi")?;
    session.deploy(7)?;
    session.await_site("notes.test", "hi")?;

    session.tab("backups")?;
    session.browser.follow("List backups")?;
    session.shows("Backups of app_data")?;
    ensure!(!session.html()?.contains("plan-restore"), "a deployer has a button that restores");

    session.tab("host-names")?;
    session.browser.fill("Host name", "other.test")?;
    session.browser.fill("Port", "8000")?;
    session.browser.follow("Preview")?;
    session
        .browser
        .wait_for("the missing grant", "document.querySelector('[aria-invalid]').name === 'host'")?;

    // A change of the host names leaves a saved variable pending.
    session.tab("variables")?;
    session.preview_variable("PASSWORD", "rotated")?;
    session.browser.follow("Save without deploying")?;

    session.tab("host-names")?;
    session.follow_in_row("notes.test", "Remove")?;
    session.deploy(8)?;
    session.shows("No host name is served")?;
    ensure_contains(&session.cluster.api(1).get("/services/app_web")?["Spec"].to_string(), PASSWORD)
}

fn act_as_viewer(session: &mut Session<'_>) -> Result<()> {
    session.log_in(&json!({"Name": "vic", "Role": "viewer"}))?;

    for tab in ["", "connections", "variables&show=PASSWORD", "host-names", "backups", "history", "resources"]
    {
        session.tab(tab)?;
        let forms = session.browser.script("document.querySelectorAll('main form[method=post]').length")?;
        ensure!(forms == 0 && !session.html()?.contains(PASSWORD), "the tab {tab:?} has a form or a value");
    }
    Ok(())
}

pub(super) fn map_voting_app(lab: &mut Lab, peer: Peer) -> Result<()> {
    lab.discard_after_use();
    let cluster = Cluster::form(lab, peer, 1, 2)?;
    let project = check_out(&cluster, LAPTOP, "docs/examples/voting-app")?;
    shoal(
        &cluster,
        "service create --init --name other busybox sh -c wget${IFS}-T1${IFS}192.0.2.1;sleep${IFS}1d",
    )?;

    project.run(&format!(
        "shoal deploy; curl -fsS --retry 9 --retry-all-errors '{}:5000/?vote=cats'",
        address(1)
    ))?;
    let hosts = ["vote", "queue", "worker", "result"].map(|name| cluster.running(&format!("app_{name}")));
    let hosts = hosts.into_iter().collect::<Result<Vec<_>>>()?;
    let hosts =
        BTreeSet::from_iter(hosts.iter().flatten().filter(|(_, count)| **count > 0).map(|(host, _)| host));
    ensure!(hosts.len() == 3, "the application runs on the hosts {hosts:?}");

    let session = &mut Session::start(&cluster)?;
    session.log_in(&json!({"Name": "dana", "Role": "deployer", "Stacks": ["app"]}))?;
    session.open("connections")?;
    project.run("shoal exec worker sh -c '! nc queue 81'")?;
    session.shows("81 refused")?;
    session.inspect("connections")?;

    let expected = [
        "app_vote app_queue 80/tcp",
        "app_worker app_queue 80/tcp",
        "app_worker app_queue 81/tcp",
        "app_worker app_result 80/tcp",
    ];
    let table = project.run("shoal network connections")?;
    let (ports, services): (Vec<_>, Vec<_>) =
        table.lines().skip(1).partition(|line| line.starts_with("port "));
    let found =
        Vec::from_iter(services.iter().map(|line| Vec::from_iter(line.split_whitespace().take(3)).join(" ")));
    ensure!(
        found == expected && ports.len() == 2 && services[2].ends_with("refused"),
        "unexpected connections:\n{table}"
    );

    // This task is refused, and ends, between two requests for the connections.
    project.run("shoal run --detach vote sh -c 'sleep 1; ! nc queue 82'")?;
    session.shows("82 refused")?;

    session.browser.click("document.querySelector('a.vertex[href$=app_worker]')")?;
    session.shows("app_worker.1")?;

    // Nothing remains of the watch once nobody looks.
    eventually("the end of the watch", || {
        let threads =
            cluster.lab.host(1).inside().script("cat /proc/[0-9]*/task/*/comm 2>/dev/null || true")?;
        ensure!(!threads.contains("flow-watch"), "a node still watches");
        Ok(())
    })
}
