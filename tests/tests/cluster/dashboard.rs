//! Tests the dashboard through its `shoal ui` link in a real browser.

use std::net::TcpStream;
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::json;
use shoal_tests::browser::Browser;
use shoal_tests::cluster::{Cluster, Peer};
use shoal_tests::lab::Lab;
use shoal_tests::runner::Scenario;
use shoal_tests::ui_proxy::UiProxy;

use super::{START_MAX, ensure_contains, ours};

pub(crate) const SCENARIOS: &[Scenario] = &[
    ours("dashboard_passes_accessibility_audit", accessibility),
    ours("dashboard_updates_live_and_its_forms_change_services", live_updates),
    ours("dashboard_reconnects_and_its_buttons_work", reconnect_and_buttons).long(),
    ours("dashboard_opens_shell_in_remote_container", shell),
    ours("dashboard_requires_login_link_and_same_origin", link_authentication).core(),
];

/// XSS payload that executes if it is rendered without escaping.
const HOSTILE: &str = "<img src=x onerror=alert(1)>\"'&";
/// JavaScript expression for the hosts of the running tasks on the page.
const RUNNING: &str = "[...document.querySelectorAll('#tasks tr')]\
    .filter((row) => row.cells[1].innerText === 'running').map((row) => row.cells[3].innerText)";
/// JavaScript expression for the sorted names of the tasks that have a line in the log.
const LOGGED: &str =
    "[...new Set([...document.querySelectorAll('#log a')].map((task) => task.innerText))].sort()";

/// Returns a JavaScript expression for whether the element with this ID contains `text`.
fn shows(id: &str, text: &str) -> String {
    format!("document.getElementById('{id}')?.innerText.includes('{text}')")
}

/// Creates a service whose tasks log `log_text` and keep running.
fn create(cluster: &Cluster<'_>, name: &str, replicas: &str, log_text: &str, flags: &[&str]) -> Result<()> {
    let create = ["service", "create", "--init", "--detach", "--no-resolve-image", "--name", name];
    let program = ["bb:1", "sh", "-c", "printf '%b\\n' \"$0\"; exec sleep 1d", log_text];
    cluster.docker(1, &[&create[..], &["--replicas", replicas], flags, &program].concat()).map(drop)
}

fn shell(lab: &mut Lab, peer: Peer) -> Result<()> {
    let mut browser = Browser::start(lab.host(1).inside())?;
    let cluster = Cluster::form(lab, peer, 1, 1)?;
    create(&cluster, "web", "1", "at work", &["--constraint", "node.hostname==h2"])?;
    cluster.await_running("web", 1, &[], START_MAX)?;
    // Open the dashboard as `xdg-open` would, through a private file that keeps the token off the
    // command line.
    let (ui_proxy, launcher) = UiProxy::open_with_launcher(&cluster, 1)?;
    ensure!(
        std::fs::metadata(&launcher)?.permissions().mode() & 0o077 == 0,
        "the launcher file is accessible to other users"
    );
    browser.go(&format!("file://{launcher}"))?;
    browser.wait_for("the cluster overview", "/2 of 2 nodes ready/.test(document.body?.innerText)")?;
    ensure!(
        !PathBuf::from(launcher).exists(),
        "the launcher file for {} was not deleted after use",
        ui_proxy.address()
    );
    browser.follow("web")?;
    browser.follow("web.1")?;
    browser.follow("Shell")?;
    browser.click_on("Open shell")?;
    browser.wait_for("a prompt", "/[#$]/.test(document.getElementById('screen').innerText)")?;
    browser.call("Input.insertText", json!({"text": "echo $((6 * 7))-'<b>'"}))?;
    browser.press("Enter", 13)?;
    browser
        .wait_for("the container's output", "/^42-<b>/m.test(document.getElementById('screen').innerText)")?;
    // A crash of the terminal emulator process ends only its own shell session.
    let daemon = std::fs::read_to_string(cluster.lab.host(1).dir().join("node.pid"))?;
    cluster.lab.host(1).inside().run(&[
        "pkill",
        "-KILL",
        "--parent",
        daemon.trim(),
        "--full",
        "emulate-terminal",
    ])?;
    browser.press("Enter", 13)?;
    browser.wait_for(
        "the emulator failure message",
        "/emulator failed/.test(document.getElementById('shell-state').innerText)",
    )?;
    browser.click_on("Open shell")?;
    browser.wait_for("a new prompt", "/[#$]/.test(document.getElementById('screen').innerText)")?;
    browser.call("Input.insertText", json!({"text": "exit"}))?;
    browser.press("Enter", 13)?;
    browser.wait_for(
        "the shell to exit",
        "/has ended/.test(document.getElementById('shell-state').innerText)",
    )?;
    let console_errors = browser.console_errors()?;
    ensure!(console_errors.is_empty(), "browser console errors: {console_errors:#?}");
    Ok(())
}

fn live_updates(lab: &mut Lab, peer: Peer) -> Result<()> {
    let mut browser = Browser::start(lab.host(1).inside())?;
    let cluster = Cluster::form(lab, peer, 3, 0)?;
    let update = ["--update-parallelism", "1", "--update-delay", "500ms", "--update-monitor", "1s"];
    create(&cluster, "web", "4", "at work", &update)?;
    let ui_proxy = UiProxy::open(&cluster, 1)?;
    browser.go(&ui_proxy.link)?;
    browser.wait_for(
        "the cluster overview",
        "/3 of 3 nodes ready, 1 service, 4 running tasks/.test(document.body.innerText)",
    )?;
    browser.follow("web")?;
    browser.wait_for("four tasks", &format!("{RUNNING}.length === 4"))?;

    browser.follow("Settings")?;
    browser.fill("Replicas", "6")?;
    browser.follow("Scale")?;
    // A reload would clear this flag, so checking it proves that the page updated in place.
    let stays = "window.stays = true";
    browser.script(stays)?;
    browser.wait_for("six tasks", &format!("stays && {RUNNING}.length === 6"))?;
    browser.fill("Filter", "WEB.3")?;
    browser.wait_for("one task", &format!("stays && {RUNNING}.length === 1"))?;
    browser.follow("Logs")?;
    browser.wait_for(
        "a log line from each task",
        &format!("{LOGGED}.join() === 'web.1,web.2,web.3,web.4,web.5,web.6'"),
    )?;
    let times = "[...document.querySelectorAll('#log span')].map((time) => time.innerText)";
    browser.wait_for("log lines in time order", &format!("{times}.join() === {times}.sort().join()"))?;
    let select = |index: usize| {
        format!(
            "{{ const list = document.querySelector('[name=task]'); list.selectedIndex = {index}; \
             list.dispatchEvent(new Event('input', {{ bubbles: true }})) }}"
        )
    };
    browser.script(&select(2))?;
    browser.wait_for("the log lines of the selected task", &format!("{LOGGED}.join() === 'web.2'"))?;
    browser.script(&select(0))?;
    browser.fill("Search", "WEB.3")?;
    browser.wait_for("the log lines of one task", &format!("{LOGGED}.join() === 'web.3'"))?;
    check_log_burst(&mut browser)?;

    browser.follow("Settings")?;
    browser.fill("Image", "bb:2")?;
    browser.follow("Update")?;
    browser.follow("Map")?;
    browser.wait_for(
        "old and new tasks on the map",
        "document.querySelector('#boxes .old') && document.querySelector('#boxes .running:not(.old)')",
    )?;
    browser.wait_for(
        "starting or stopping tasks",
        "document.querySelector('#boxes .starting, #boxes .stopping')",
    )?;
    browser.go(&format!("http://{}/ui/services/web", ui_proxy.address()))?;
    browser.script(stays)?;
    browser.wait_for("the update's progress", "document.querySelector('#update progress')")?;
    let images = "[...document.querySelectorAll('#tasks tr')].slice(0, 6).every((row) => row.cells[4].innerText === 'bb:2')";
    let done = shows("cards", "Update completed");
    browser.wait_for(
        "the new image on all tasks",
        &format!("stays && {done} && {RUNNING}.length === 6 && {images}"),
    )?;

    browser.follow("Revisions")?;
    browser.wait_for("the difference", &shows("diff", "+ image: bb:2"))?;
    browser.wait_for(
        "the audit log entry",
        "/image bb:1 -> bb:2.* on h1/.test(document.getElementById('changes').innerText)",
    )?;

    browser.follow("Shoal")?;
    browser.script(stays)?;
    cluster.lab.cut(3)?;
    browser.wait_for(
        "h3 to be shown as down",
        "stays && /h3 is down/.test(document.getElementById('problems').innerText)",
    )?;
    browser.wait_for("the rescheduled tasks", "/6.6/.test(document.getElementById('services').innerText)")?;
    browser.follow("web")?;
    browser
        .wait_for("the rescheduled tasks", &format!("{RUNNING}.length === 6 && !{RUNNING}.includes('h3')"))?;

    browser.follow("Shoal")?;
    browser.follow("h2")?;
    browser.confirm("Drain")?;
    browser.wait_for("a drained node", &format!("{RUNNING}.length === 0 && {}", shows("head", "drained")))?;
    cluster.await_running("web", 6, &[2, 3], START_MAX)?;
    let console_errors = browser.console_errors()?;
    ensure!(console_errors.is_empty(), "browser console errors: {console_errors:#?}");

    // A live update must preserve the keyboard focus and must not cancel a click in progress.
    browser.follow("Shoal")?;
    let link = browser.hold("document.querySelector('#services a')")?;
    cluster.docker(1, &["service", "scale", "--detach", "web=5"])?;
    browser.wait_for("five tasks", "/5.5/.test(document.getElementById('services').innerText)")?;
    let focused = browser.script("document.activeElement.innerText.slice(0, 20)")?;
    ensure!(focused == "web", "a page update moved the keyboard focus from web to {focused}");
    browser.release(&link)?;
    browser.wait_for("the page of the clicked service", "location.pathname === '/ui/services/web'")?;
    browser.follow("Logs")?;
    browser.wait_for("the log", &format!("{LOGGED}.length > 0"))?;
    cluster.docker(1, &["service", "scale", "--detach", "web=7"])?;
    browser.wait_for(
        "a log line from a task created after the page loaded",
        &format!("{LOGGED}.includes('web.7')"),
    )?;
    Ok(())
}

/// Reopens the log's stream, and delivers 500 events on it. Returns how often the page has measured
/// the log meanwhile, which forces a layout.
const LOG_BURST: &str = "(async () => {
    const log = document.getElementById('log');
    const post = MessagePort.prototype.postMessage;
    const [port, id] = await new Promise((resolve) => {
        MessagePort.prototype.postMessage = function (message) {
            post.call(this, message);
            if (message.url?.startsWith(log.dataset.log)) resolve([this, message.id]);
        };
        document.querySelector('[name=task]').dispatchEvent(new Event('input', { bubbles: true }));
    });

    let layouts = 0;
    Object.defineProperty(log, 'scrollHeight', { get: () => ++layouts });
    for (let line = 1; line <= 500; line++) {
        const data = JSON.stringify([{ time: '', text: 'burst ' + line }]);
        port.onmessage({ data: { id, name: 'log', data } });
    }
    await new Promise((resolve) => requestAnimationFrame(resolve));
    return layouts;
})()";

/// Checks that the open Logs tab renders many events at once, so that a busy service cannot freeze it.
fn check_log_burst(browser: &mut Browser) -> Result<()> {
    let layouts = browser.script(LOG_BURST)?;
    ensure!(layouts.as_u64().is_some_and(|it| it < 10), "500 log lines forced {layouts} layouts");

    browser.wait_for("the last line", "document.getElementById('log').textContent.includes('burst 500')")?;
    Ok(())
}

/// Opens ten visible windows with a log each, and checks that all of them follow a change. Browsers
/// allow only six connections per host.
fn check_ten_windows(browser: &mut Browser, cluster: &Cluster<'_>, ui_proxy: &UiProxy) -> Result<()> {
    let mut windows = Vec::new();
    for _ in 0..10 {
        browser.open()?;
        browser.go(&format!("http://{}/ui/services/web?tab=logs", ui_proxy.address()))?;
        windows.push(browser.window());
    }
    cluster.docker(1, &["service", "scale", "--detach", "web=3"])?;
    for window in &windows {
        browser.select(window);
        let is_current =
            format!("!document.hidden && {} && {LOGGED}.includes('web.3')", shows("head", "3 replicas"));
        browser.wait_for("the new task and its log in every window", &is_current)?;
    }
    Ok(())
}

fn reconnect_and_buttons(lab: &mut Lab, peer: Peer) -> Result<()> {
    let mut browser = Browser::start(lab.host(1).inside())?;
    let mut cluster = Cluster::form(lab, peer, 1, 0)?;
    let flags =
        ["--update-monitor", "1s", "--rollback-monitor", "1s", "--label", "com.docker.stack.namespace=shop"];
    create(&cluster, "web", "1", "at work", &flags)?;
    cluster.await_running("web", 1, &[], START_MAX)?;
    let ui_proxy = UiProxy::open(&cluster, 1)?;
    browser.go(&ui_proxy.link)?;
    browser.follow("web")?;
    browser.script("window.stays = true")?;
    cluster.kill(1)?;
    browser.wait_for("the disconnection notice", &shows("connection", "Connection lost"))?;
    // Give the browser time for a failed reconnection attempt.
    std::thread::sleep(Duration::from_secs(5));
    cluster.restart(1)?;
    cluster.await_ready(1, 1)?;
    cluster.docker(1, &["service", "scale", "--detach", "web=2"])?;
    browser.wait_for("the changes after reconnecting", &format!("stays && {RUNNING}.length === 2"))?;

    for (button, end) in [("Restart", "Update completed"), ("Roll back", "Rollback completed")] {
        browser.confirm(button)?;
        browser.wait_for(end, &shows("cards", end))?;
    }
    browser.wait_for("a terminated task", &shows("tasks", "ended"))?;
    browser.follow("h1")?;
    for (button, word) in [("Pause scheduling", "paused"), ("Activate", "ready")] {
        browser.follow(button)?;
        browser.wait_for(word, &shows("head", word))?;
    }
    browser.follow("web.1")?;
    browser.wait_for("the task's log", &shows("log", "at work"))?;
    check_ten_windows(&mut browser, &cluster, &ui_proxy)?;
    browser.follow("Settings")?;
    browser.fill("Image", "Not An Image")?;
    browser.follow("Update")?;
    let field = "document.querySelector('[aria-invalid]')";
    browser.wait_for("the rejected input", &format!("{field}.value === 'Not An Image'"))?;
    browser.confirm("Remove")?;
    cluster.await_running("web", 0, &[], START_MAX).map(drop)
}

fn link_authentication(lab: &mut Lab, peer: Peer) -> Result<()> {
    let cluster = Cluster::form(lab, peer, 1, 0)?;
    let ui_proxy = UiProxy::open(&cluster, 1)?;
    let address = ui_proxy.address();
    let host = format!("Host: {address}\r\n");
    let expect = |what: &str, status: &str, line: &str, headers: &str, form: &str| {
        let response = ui_proxy.request(&cluster, line, headers, form)?;
        ensure!(
            response.starts_with(&format!("HTTP/1.1 {status} ")),
            "{what}: expected status {status} for {line}, got {response}"
        );
        Ok(response)
    };
    let invited = format!(
        "GET {}",
        ui_proxy.link.split_once(address).context("the login link lacks the dashboard's address")?.1
    );
    let foreign = "Host: shoal.example\r\n";
    expect("no cookie", "403", "GET /ui/", &host, "")?;
    expect("a wrong token", "403", "GET /ui/?token=0123", &host, "")?;
    expect("the login link with a foreign Host header", "403", &invited, foreign, "")?;
    let response = expect("the login link", "303", &invited, &host, "")?;
    let cookie = response
        .lines()
        .find_map(|line| line.strip_prefix("set-cookie: "))
        .context("the login response sets no cookie")?;
    for protection in ["HttpOnly", "SameSite=Strict"] {
        ensure_contains(cookie, protection)?;
    }
    expect("the reused login link", "403", &invited, &host, "")?;

    let cookie = format!("Cookie: a=b; {}\r\n", cookie.split(';').next().unwrap_or_default());
    let known = format!("{host}{cookie}");
    ensure_contains(&expect("the dashboard", "200", "GET /ui/", &known, "")?, "1 of 1 nodes ready")?;
    expect("a foreign Host header", "403", "GET /ui/", &format!("{foreign}{cookie}"), "")?;
    expect("a missing Host header", "403", "GET /ui/", &cookie, "")?;
    for path in ["/services", "/v1.44/info", "/ui", "/uix/", "//ui/", "/ui/../info", "/ui/%2e%2e/info"] {
        expect("a path outside the dashboard", "404", &format!("GET {path}"), &known, "")?;
    }
    for site in ["same-site", "cross-site"] {
        expect(
            "another site",
            "403",
            "GET /ui/shell?task=1",
            &format!("{known}Sec-Fetch-Site: {site}\r\n"),
            "",
        )?;
    }
    // CSRF protection: forms from other origins are rejected even with a valid cookie.
    let pause = "POST /ui/nodes/h1";
    for origin in ["http://shoal.example", "http://127.0.0.1:1", "null"] {
        expect("another origin", "403", pause, &format!("{known}Origin: {origin}\r\n"), "do=pause")?;
    }
    ensure!(
        cluster.node(1, 1)?.availability == "active",
        "expected the cross-site form submission to be rejected"
    );
    expect("a same-origin form", "303", pause, &format!("{known}Origin: http://{address}\r\n"), "do=pause")?;
    ensure!(
        cluster.node(1, 1)?.availability == "pause",
        "expected the same-origin form submission to pause the node"
    );
    // The dashboard port must not be reachable from other hosts.
    let port = address.rsplit(':').next().unwrap_or_default();
    let outside = cluster.lab.host(1).address_with(port.parse()?);
    let reaches =
        |address: String| {
            cluster.lab.host(2).inside().in_network(|| {
                Ok(TcpStream::connect_timeout(&address.parse()?, Duration::from_secs(2)).is_ok())
            })
        };
    ensure!(reaches(cluster.lab.host(1).metrics_address())?, "h2 cannot reach the metrics port of h1");
    ensure!(!reaches(outside)?, "another host can reach the dashboard");
    Ok(())
}

/// Creates objects in each state that the dashboard shows, with `HOSTILE` in all free-text fields.
fn create_hostile_objects(cluster: &Cluster<'_>) -> Result<()> {
    cluster.docker(1, &["node", "update", "--label-add", &format!("note={HOSTILE}"), "h1"])?;
    cluster.docker(1, &["network", "create", "--driver", "overlay", "back"])?;
    let stack = format!("com.docker.stack.namespace={HOSTILE}");
    let flags = ["--label", &stack, "--publish", "8080:80", "--network", "back"];
    create(cluster, "web", "2", &format!("\\033[2J\\033]0;gone\\007\\033[31m{HOSTILE}"), &flags)?;
    create(cluster, "stuck", "1", "", &["--constraint", "node.hostname==nowhere"])?;
    let never = ["--restart-condition", "none"];
    let broken = ["service", "create", "--detach", "--no-resolve-image", "--name", "broken"];
    cluster.docker(1, &[&broken[..], &never, &["bb:1", HOSTILE]].concat())?;
    // Without `--init`, `sleep` runs as PID 1 and ignores SIGTERM, so the task stays stopping.
    let slow = ["service", "create", "--detach", "--no-resolve-image", "--name", "slow", "--replicas", "2"];
    cluster.docker(1, &[&slow[..], &["--stop-grace-period", "2m", "bb:1", "sleep", "1d"]].concat())?;
    cluster.await_running("web", 2, &[], START_MAX)?;
    cluster.await_running("slow", 2, &[], START_MAX)?;
    cluster.docker(1, &["service", "scale", "--detach", "slow=1"]).map(drop)
}

fn accessibility(lab: &mut Lab, peer: Peer) -> Result<()> {
    let mut browser = Browser::start(lab.host(1).inside())?;
    let cluster = Cluster::form(lab, peer, 1, 1)?;
    create_hostile_objects(&cluster)?;
    let ui_proxy = UiProxy::open(&cluster, 1)?;
    let screenshots_dir = std::env::var_os("SHOAL_SCREENSHOTS").map(PathBuf::from);
    browser.go(&ui_proxy.link)?;
    let mut faults = Vec::new();
    for (colours, width) in [("light", 1200), ("dark", 1200), ("light", 390)] {
        browser.colours(colours)?;
        browser.size(width, 900)?;
        for view in [
            "",
            "map",
            "services/web?tab=logs",
            "services/web?tab=configuration",
            "services/web?tab=settings",
            "services/stuck",
            "tasks/web.1",
            "nodes/h1",
            "networks",
            "events",
            "stacks/_new",
            "users",
            "audit",
            "doctor",
            "search?q=web",
            "log-search",
        ] {
            browser.go(&format!("http://{}/ui/{view}", ui_proxy.address()))?;
            if view.ends_with("logs") {
                browser
                    .wait_for("the log", "document.getElementById('log').innerText.includes('onerror')")?;
            }
            if !view.is_empty() {
                // The sidebar is the same on every page, and pressing Tab is slow.
                browser.script("document.getElementById('sidebar').inert = true")?;
            }
            let found = [audit(&mut browser)?, browser.console_errors()?].concat();
            faults.extend(found.iter().map(|fault| format!("/ui/{view} {colours} {width}: {fault}")));
            if let Some(dir) = &screenshots_dir {
                std::fs::create_dir_all(dir)?;
                let name = format!("ui-{}-{colours}-{width}.png", view.replace(['/', '?', '='], "-"));
                browser.screenshot(&dir.join(name))?;
            }
        }
    }
    ensure!(
        faults.is_empty(),
        "{} accessibility, layout or console problems:\n{}",
        faults.len(),
        faults.join("\n")
    );
    Ok(())
}

/// Returns the accessibility and layout problems of the current page.
fn audit(browser: &mut Browser) -> Result<Vec<String>> {
    let output = browser.script(AUDIT_SCRIPT)?;
    let mut faults: Vec<String> = output
        .as_array()
        .context("the audit script did not return a list")?
        .iter()
        .map(|fault| fault.to_string())
        .collect();
    for control in browser.controls()? {
        if control.role.is_empty() || control.name.trim().is_empty() {
            faults.push(format!("control without an accessible role or name: {control:?}"));
        }
    }
    // Press Tab until the focus leaves the page or wraps around.
    loop {
        browser.press("Tab", 9)?;
        let found = browser.script("step()")?;
        let Some(fault) = found.as_str() else { break };
        if !fault.is_empty() {
            faults.push(fault.to_owned());
        }
    }
    let missed = browser.script("[...reachable].map(tell)")?;
    faults.extend(
        missed.as_array().into_iter().flatten().map(|one| format!("not reachable by keyboard: {one}")),
    );
    Ok(faults)
}

/// Script that returns the page's visual problems and defines `step()`. `step()` checks the focused
/// element and returns a problem, `""` if there is none, or `null` at the end.
const AUDIT_SCRIPT: &str = r##"(() => {
const faults = [], root = document.documentElement, all = (what) => [...document.querySelectorAll(what)];
window.tell = (one) => one.outerHTML.replace(/\s+/g, " ").slice(0, 160);
all("details").forEach((one) => (one.open = true));

// Colors are [red, green, blue, alpha], with premultiplied alpha.
const colour = (text) => { const [r, g, b, a = 1] = text.match(/[\d.]+/g).map(Number); return [r * a, g * a, b * a, a]; };
const over = (top, below) => top.map((part, at) => part + below[at] * (1 - top[3]));
const light = (rgb) => rgb.slice(0, 3).map((part) => part / 255)
  .map((part) => (part <= 0.04045 ? part / 12.92 : ((part + 0.055) / 1.055) ** 2.4))
  .reduce((sum, part, at) => sum + part * [0.2126, 0.7152, 0.0722][at], 0);
const contrast = (text, of) => {
  let [ink, back] = [colour(text), [0, 0, 0, 0]];
  for (let at = of; at; at = at.parentElement) {
    const style = getComputedStyle(at), paper = colour(style.backgroundColor);
    [ink, back] = [over(ink, paper), over(back, paper)].map((one) => one.map((part) => part * style.opacity));
  }
  const [low, high] = [light(ink), light(back)].sort((a, b) => a - b);
  return (high + 0.05) / (low + 0.05);
};
const texts = all("input:not([type=hidden])").map((one) => [one, one.getBoundingClientRect()]);
const walker = document.createTreeWalker(document.body, NodeFilter.SHOW_TEXT);
while (walker.nextNode()) {
  const range = document.createRange();
  range.selectNodeContents(walker.currentNode);
  if (walker.currentNode.data.trim()) texts.push([walker.currentNode.parentElement, range.getBoundingClientRect()]);
}
for (const [one, place] of texts) {
  const style = getComputedStyle(one), size = parseFloat(style.fontSize);
  // Skip visually hidden text that exists only for screen readers.
  if (!place.width || place.right < 0 || one.clientWidth === 1 || !one.checkVisibility({ visibilityProperty: true })) continue;
  const has = contrast(style.color, one), wants = size >= 24 || (size >= 18.66 && style.fontWeight >= 700) ? 3 : 4.5;
  if (has < wants) faults.push(`contrast ratio is ${has.toFixed(1)}, expected at least ${wants}: ${tell(one)}`);
}

const levels = all("h1, h2, h3, h4, h5, h6").map((one) => Number(one.tagName[1]));
if (levels[0] !== 1 || levels.some((level, at) => level > (levels[at - 1] ?? 0) + 1)) faults.push(`heading levels are skipped: ${levels}`);
if (root.scrollWidth > root.clientWidth) {
  const widest = all("main *, header *").sort((a, b) => b.getBoundingClientRect().right - a.getBoundingClientRect().right)[0];
  faults.push(`the page is ${root.scrollWidth} px wide in a ${root.clientWidth} px viewport: ${tell(widest)}`);
}
all("img, iframe, main script, main style").forEach((one) => faults.push(`unescaped user input created an element: ${tell(one)}`));
const ids = all("[id]").map((one) => one.id);
ids.filter((id, at) => ids.indexOf(id) !== at).forEach((id) => faults.push(`duplicate element ID ${id}`));

const can = "a[href], button, input:not([type=hidden]), select, textarea, summary, [tabindex='0']";
window.reachable = new Set(all(can).filter((one) => one.tabIndex >= 0 && !one.closest("[inert]") && one.checkVisibility()));
const seen = new Set();
window.step = () => {
  const at = document.activeElement, style = getComputedStyle(at), place = at.getBoundingClientRect();
  if (at === document.body || seen.has(at)) return null;
  seen.add(at);
  reachable.delete(at);
  const isThere = place.right > 0 && place.bottom > 0 && place.left < innerWidth && place.top < innerHeight;
  const isShown = isThere && style.outlineStyle !== "none" && parseFloat(style.outlineWidth) >= 2 && contrast(style.outlineColor, at.parentElement) >= 3;
  return isShown ? "" : `focused element has no visible focus indicator: ${tell(at)}`;
};
return faults;
})()"##;
