//! The sources of certificates, and their use by a browser.

use anyhow::{Context as _, Result, ensure};
use serde_json::json;
use shoal_tests::browser::Browser;
use shoal_tests::cluster::{Cluster, Peer};
use shoal_tests::ingress::{Pebble, await_ok, create_python, self_signed, shoal};
use shoal_tests::lab::{Lab, Process};
use shoal_tests::migration::file;
use shoal_tests::requirements;

use super::{CLIENT, certificate, rejection};
use crate::{ensure_contains, eventually};

const TSIG_KEY: &str = "c2hvYWwgdGVzdCBrZXkgZm9yIHJmYyAyMTM2IHVwZGF0ZXM=";

/// Starts BIND on h1 with the zones `example.com`, which accepts updates, and `example.org`, whose
/// names point to a host without an ingress.
fn start_bind(lab: &Lab) -> Result<Process<'_>> {
    let program = requirements::command("named", "bind9")?;
    let records = format!(
        "@ 1 SOA ns admin 1 1 1 1 1\n@ 1 NS ns\nns 1 A 127.0.0.1\n* 1 A {}\n",
        lab.host(CLIENT).address()
    );
    let (com, org) = (file(lab, "com.zone", &records)?, file(lab, "org.zone", &records)?);
    let settings = format!(
        r#"options {{ directory "{}"; pid-file none; session-keyfile none; recursion no; dnssec-validation no; }};
        controls {{ }};
        key "shoal" {{ algorithm hmac-sha256; secret "{TSIG_KEY}"; }};
        zone "example.com" {{ type primary; file "{com}"; update-policy {{ grant shoal zonesub TXT; }}; }};
        zone "example.org" {{ type primary; file "{org}"; }};"#,
        lab.dir().display()
    );
    Process::start(
        lab.host(1),
        "named",
        &[&program.to_string_lossy(), "-g", "-c", &file(lab, "named.conf", &settings)?],
    )
}

pub(super) fn dns_and_failures(lab: &mut Lab, peer: Peer) -> Result<()> {
    let cluster = Cluster::form(lab, peer, 1, 0)?;
    let (_bind, pebble) = (start_bind(cluster.lab)?, Pebble::start(cluster.lab.host(1))?);
    let client = cluster.lab.host(CLIENT);
    shoal(
        &cluster,
        &format!(
            "secret create tsig {}",
            file(cluster.lab, "tsig", &format!("hmac-sha256:shoal:{TSIG_KEY}\n"))?
        ),
    )?;
    let dns = "--dns-provider rfc2136:127.0.0.1 --dns-zone example.com --dns-secret tsig --dns-delay 1s";
    shoal(&cluster, &format!("ingress enable {} {dns}", pebble.flags))?;
    let routes = "shoal.route=*.example.com:80,a.example.com/a:80,example.com:80,wrong.example.org:80";
    create_python(&cluster, "http", "app", &["--label", routes])?;
    for url in ["https://any.example.com/", "https://a.example.com/a", "https://example.com/"] {
        await_ok(client, 1, url, &["--cacert", &pebble.root])?;
    }
    eventually("the failed probe", || {
        ensure_contains(
            &certificate(&cluster, "wrong.example.org")?["Error"].to_string(),
            "connection refused",
        )
    })?;
    ensure!(pebble.orders() == 2, "expected no order for the wrong name, got {}", pebble.orders());
    ensure_contains(&shoal(&cluster, "top --once")?, "the certificate of wrong.example.org is missing")?;
    ensure_contains(&rejection(&cluster, "doctor")?, "wrong.example.org resolves to")?;
    // These attempts spend no orders, so they do not reach the rate limit.
    for _ in 0..5 {
        ensure_contains(&rejection(&cluster, "certificate renew wrong.example.org")?, "connection refused")?;
    }

    for (version, command) in [("first", "create"), ("second", "update")] {
        let [chain, key] = self_signed(&cluster.lab.dir().join(version), &["wrong.example.org"])?;
        let both = std::fs::read_to_string(&chain)? + &std::fs::read_to_string(key)?;
        shoal(&cluster, &format!("secret {command} site {}", file(cluster.lab, "site.pem", &both)?))?;
        if command == "create" {
            shoal(&cluster, "certificate add site")?;
        }
        await_ok(client, 1, "https://wrong.example.org/", &["--cacert", &chain])?;
    }
    ensure_contains(&rejection(&cluster, "secret rm site")?, "in use by a certificate")?;
    ensure!(!shoal(&cluster, "top --once")?.contains("certificate"), "the alert has outlasted its cause");
    Ok(())
}

pub(super) fn browser(lab: &mut Lab, peer: Peer) -> Result<()> {
    let cluster = Cluster::form(lab, peer, 1, 1)?;
    let host = cluster.lab.host(1);
    let mut browser = Browser::start(host.inside())?;
    cluster.try_shoal(1, &["remote", "enable", "--port", "2380"])?;
    let added = shoal(
        &cluster,
        &format!("user add ann --role administrator --output {}/ann", cluster.lab.dir().display()),
    )?;
    let token =
        added.split_whitespace().find(|word| word.starts_with("shoal_")).context("expected a token")?;
    shoal(&cluster, "ingress enable --dashboard-host shoal.localhost")?;
    create_python(
        &cluster,
        "http",
        "app",
        &["--publish", "app.localhost:80/https", "--constraint", "node.role==worker"],
    )?;
    let root = file(cluster.lab, "root.pem", &shoal(&cluster, "certificate root")?)?;
    for url in ["https://app.localhost/", "https://shoal.localhost/ui/login"] {
        await_ok(host, 1, url, &["--cacert", &root])?;
    }
    // curl has verified the certificates. Chromium reads additional roots only from an NSS
    // database.
    browser.call("Security.setIgnoreCertificateErrors", json!({"ignore": true}))?;
    browser.go("http://app.localhost/")?;
    let protocol = browser
        .script("location.protocol + performance.getEntriesByType('navigation')[0].nextHopProtocol")?;
    ensure!(protocol == "https:h2", "expected HTTPS with HTTP/2, got {protocol}");
    browser.script(
        "window.got = []; new EventSource('/events').onmessage = (it) => got.push(it.data); \
         const socket = new WebSocket('wss://app.localhost/socket'); \
         socket.onopen = () => socket.send('hello'); socket.onmessage = (it) => got.push(it.data); true",
    )?;
    browser.wait_for("an event and a message", "got.includes('first') && got.includes('hello')")?;

    browser.go("https://shoal.localhost/")?;
    browser.wait_for("the login", "location.pathname == '/ui/login' && document.readyState == 'complete'")?;
    browser.fill("Token", token)?;
    browser.click_on("Log in")?;
    browser.wait_for("the overview", "location.pathname == '/ui/'")?;
    browser.follow("Routes")?;
    browser.wait_for("the route", "document.body.innerText.includes('https://app.localhost')")?;
    browser.follow("Charts")?;
    browser.wait_for("the charts", "document.body.innerText.includes('Time to first byte')").map(drop)
}
