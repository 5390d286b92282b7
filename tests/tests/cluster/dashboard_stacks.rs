//! The daily work of a deployer and an administrator in the dashboard, in a real browser and over TLS.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use shoal_tests::browser::Browser;
use shoal_tests::cluster::{Cluster, Peer};
use shoal_tests::lab::Lab;
use shoal_tests::runner::Scenario;
use shoal_tests::wait;

use super::{START_MAX, ensure_contains, eventually, ours};

pub(crate) const SCENARIOS: &[Scenario] = &[
    ours("dashboard_deployer_deploys_diagnoses_and_rolls_back", deploy_diagnose_and_roll_back),
    ours("dashboard_administrator_edits_keys_and_downloads_backup", administer).long(),
    ours("dashboard_shows_logs_after_a_certificate_warning", accept_warning).long(),
];

/// The tasks avoid the browser's host: Chromium aborts requests when its network interfaces change.
const FILE: &str = r#"services:
  web:
    image: bb:1
    init: true
    command: [sh, -c, 'cat /run/secrets/key > /dev/null && exec sleep 1d']
    secrets: [key]
    deploy:
      replicas: 2
      placement: {constraints: [node.role == worker]}
secrets:
  key: {external: true, name: shop_key}
"#;

fn await_text(browser: &mut Browser, text: &str) -> Result<()> {
    browser.wait_for(text, &format!("document.querySelector('main')?.innerText.includes({text:?})")).map(drop)
}

fn await_status(browser: &mut Browser, status: &str) -> Result<()> {
    browser
        .wait_for(status, &format!("document.querySelector('#head .badge').innerText === {status:?}"))
        .map(drop)
}

fn preview(browser: &mut Browser, file: &str) -> Result<()> {
    browser.fill("Stack file", file)?;
    browser.follow("Preview changes")
}

fn log_in(browser: &mut Browser, cluster: &Cluster<'_>, user: &Value) -> Result<()> {
    let port = cluster.api(1).post("/shoal/v1/remote", &json!({}))?["Port"].take();
    let created = cluster.api(1).post("/shoal/v1/users", user)?;
    // The browser does not know the cluster's CA.
    browser.call("Security.setIgnoreCertificateErrors", json!({"ignore": true}))?;
    let url = format!("https://localhost:{port}/ui/login");
    wait::until("the TLS listener", START_MAX, Duration::from_millis(100), || browser.go(&url))?;
    browser.fill("Token", created["Token"].as_str().context("the new user has no token")?)?;
    browser.follow("Log in")
}

fn deploy_diagnose_and_roll_back(lab: &mut Lab, peer: Peer) -> Result<()> {
    let browser = &mut Browser::start(lab.host(1).inside())?;
    let cluster = Cluster::form(lab, peer, 1, 1)?;
    log_in(browser, &cluster, &json!({"Name": "dana", "Role": "deployer", "Stacks": ["shop"]}))?;

    browser.follow("Secrets")?;
    browser.fill("Name", "key")?;
    browser.fill("Data", "hunter2")?;
    browser.follow("Create")?;

    browser.follow("Stacks")?;
    browser.follow("New stack")?;
    let escalating = FILE.replace("init: true", "volumes: ['/:/host']");
    preview(browser, &escalating)?;
    await_text(browser, "Line 4: services.web.volumes")?;
    await_text(browser, "the bind mount of / is not allowed")?;
    browser.wait_for("the cursor in the editor", "document.activeElement.id === 'text'")?;
    ensure!(
        browser.script("document.getElementById('text').value")? == escalating,
        "the editor lost its text"
    );
    preview(browser, FILE)?;
    await_text(browser, "2 tasks to start")?;
    browser.follow("Deploy")?;
    await_status(browser, "running")?;
    cluster.await_running("shop_web", 2, &[], START_MAX)?;

    browser.follow("Edit")?;
    preview(browser, &FILE.replace("secrets/key >", "secrets/typo >"))?;
    await_text(browser, "Changes to the file")?;
    browser.follow("Deploy")?;
    await_status(browser, "rolled back")?;
    await_text(browser, "can't open '/run/secrets/typo'")?;

    browser.follow("Edit")?;
    preview(browser, &FILE.replace("sleep 1d", "sleep 2d"))?;
    await_text(browser, "Changes to the file")?;
    browser.follow("Deploy")?;
    await_status(browser, "running")?;

    browser.confirm("Roll back to 1")?;
    await_status(browser, "running")?;
    cluster.await_running("shop_web", 2, &[], START_MAX)?;
    let spec = cluster.api(1).get("/services/shop_web")?["Spec"].to_string();
    ensure!(
        spec.contains("secrets/key") && spec.contains("sleep 1d"),
        "the service was not rolled back: {spec}"
    );
    browser.follow("Stacks")?;
    browser.follow("shop")?;
    browser.follow("History")?;
    await_text(browser, "4 (current)")?;

    let mut errors = browser.console_errors()?;
    // The browser logs the status of the rejected preview.
    errors.retain(|error| !error.contains("status of 403"));
    ensure!(errors.is_empty(), "browser console errors: {errors:#?}");
    Ok(())
}

fn administer(lab: &mut Lab, peer: Peer) -> Result<()> {
    let browser = &mut Browser::start(lab.host(1).inside())?;
    let cluster = Cluster::form(lab, peer, 1, 0)?;
    log_in(browser, &cluster, &json!({"Name": "ada", "Role": "administrator"}))?;
    browser.click_on("MORE")?;
    browser.follow("Catalog")?;
    await_text(browser, "The Consul API is off")?;

    let stored = || cluster.shoal(1, &["kv", "get", "app/a b?"]);
    browser.follow("Keys")?;
    browser.fill("Key", "app/a b?")?;
    browser.fill("Value", "first")?;
    browser.follow("Create key")?;
    browser.follow("a b?")?;
    cluster.shoal(1, &["kv", "put", "app/a b?", "theirs"])?;
    browser.fill("Value", "my\nvalue")?;
    browser.follow("Save")?;
    await_text(browser, "nothing was saved")?;
    ensure!(stored()? == "theirs", "a conflicting edit overwrote the key");
    browser.follow("Save")?;
    ensure!(stored()? == "my\nvalue", "the second attempt did not save the user's text");
    browser.follow("a b?")?;
    browser.confirm("Delete")?;
    await_text(browser, "No keys")?;

    browser.follow("Backups")?;
    browser.follow("Create backup key")?;
    await_text(browser, "SHOALBK-1-")?;
    browser.follow("Done")?;
    browser.follow("Back up now")?;
    let download =
        "fetch(document.querySelector('#backups a').href).then((it) => it.blob()).then((it) => it.size)";
    let (size, list) = (browser.script(download)?, cluster.api(1).get("/shoal/v1/backups")?);
    let mut backups = list["Backups"].as_array().into_iter().flatten();
    ensure!(backups.any(|backup| backup["Size"] == size), "downloaded {size} bytes of {list}");
    Ok(())
}

/// Unlike [`log_in`], this passes the warning as a user does, which shared workers do not inherit.
fn accept_warning(lab: &mut Lab, peer: Peer) -> Result<()> {
    let browser = &mut Browser::start(lab.host(1).inside())?;
    let cluster = Cluster::form(lab, peer, 1, 0)?;
    cluster.shoal(
        1,
        &["service", "create", "--init", "--name", "web", "busybox", "sh", "-c", "seq 4242; sleep 1d"],
    )?;
    let port = cluster.api(1).post("/shoal/v1/remote", &json!({}))?["Port"].take();
    let user = cluster.api(1).post("/shoal/v1/users", &json!({"Name": "vic", "Role": "viewer"}))?;
    let url = format!("https://localhost:{port}/ui");
    eventually("the warning", || {
        let result = browser.call("Page.navigate", json!({"url": format!("{url}/login")}))?;
        ensure_contains(&result.to_string(), "ERR_CERT_AUTHORITY_INVALID")
    })?;
    browser.wait_for("the warning's link", "document.getElementById('proceed-link') !== null")?;
    browser.script("setTimeout(() => document.getElementById('proceed-link').click())")?;
    await_text(browser, "Token")?;
    browser.fill("Token", user["Token"].as_str().context("the new user has no token")?)?;
    browser.follow("Log in")?;
    for _ in 0..7 {
        browser.go(&format!("{url}/services/web?tab=logs"))?;
        browser.wait_for("the log", "document.getElementById('log').innerText.includes('4242')")?;
    }
    Ok(())
}
