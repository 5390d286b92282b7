//! The cluster's page, as people meet it: by its link, in a real browser.

use std::net::TcpStream;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::json;
use shoal_tests::browser::Browser;
use shoal_tests::cluster::{Cluster, Peer};
use shoal_tests::door::Door;
use shoal_tests::lab::Lab;
use shoal_tests::runner::Scenario;

use super::{START_MAX, ensure_contains, ours};

pub(crate) const SCENARIOS: &[Scenario] = &[
    ours("page_is_for_everybody", for_everybody),
    ours("page_follows_what_happens_and_does_what_its_forms_say", follows),
    ours("page_outlives_its_node_and_each_button_works", buttons),
    ours("page_shows_a_shell_in_a_container_of_any_node", shell),
    ours("page_lets_in_who_has_the_link_alone", lets_in),
];

/// Whoever shows this as anything but text runs it.
const HOSTILE: &str = "<img src=x onerror=alert(1)>\"'&";
/// The hosts of the tasks that a page lists as running.
const RUNNING: &str =
    "[...document.querySelectorAll('#tasks .running')].map((row) => row.cells[2].innerText)";

/// A service whose tasks write this into the log, and stay.
fn create(cluster: &Cluster<'_>, name: &str, replicas: &str, says: &str, flags: &[&str]) -> Result<()> {
    let create = ["service", "create", "--init", "--detach", "--no-resolve-image", "--name", name];
    let program = ["bb:1", "sh", "-c", "printf '%b\\n' \"$0\"; exec sleep 1d", says];
    cluster.docker(1, &[&create[..], &["--replicas", replicas], flags, &program].concat()).map(drop)
}

fn shell(lab: &mut Lab, peer: Peer) -> Result<()> {
    let mut browser = Browser::start(lab.host(1).inside())?;
    let cluster = Cluster::form(lab, peer, 1, 1)?;
    create(&cluster, "web", "1", "at work", &["--constraint", "node.hostname==h2"])?;
    cluster.await_running("web", 1, &[], START_MAX)?;
    let door = Door::open(&cluster, 1)?;
    browser.go(&door.link)?;
    browser.follow("web")?;
    browser.follow("Shell")?;
    browser.click_on("Open a shell in its container")?;
    browser.see("a prompt", "/[#$]/.test(document.getElementById('screen').innerText)")?;
    browser.call("Input.insertText", json!({"text": "echo $((6 * 7))-'<b>'"}))?;
    browser.press("Enter", 13)?;
    browser.see("what the container says", "/^42-<b>/m.test(document.getElementById('screen').innerText)")?;
    browser.call("Input.insertText", json!({"text": "exit"}))?;
    browser.press("Enter", 13)?;
    browser.see("its end", "/has ended/.test(document.getElementById('shell-state').innerText)")?;
    let complaints = browser.complaints()?;
    ensure!(complaints.is_empty(), "the browser complains: {complaints:#?}");
    Ok(())
}

fn follows(lab: &mut Lab, peer: Peer) -> Result<()> {
    let mut browser = Browser::start(lab.host(1).inside())?;
    let cluster = Cluster::form(lab, peer, 3, 0)?;
    let update = ["--update-parallelism", "1", "--update-delay", "500ms", "--update-monitor", "1s"];
    create(&cluster, "web", "4", "at work", &update)?;
    let door = Door::open(&cluster, 1)?;
    browser.go(&door.link)?;
    browser.see(
        "the cluster",
        "/3 of 3 nodes ready, 1 service, 4 running tasks/.test(document.body.innerText)",
    )?;
    browser.follow("web")?;
    browser.see("four tasks", &format!("{RUNNING}.length === 4"))?;

    browser.fill("Tasks", "6")?;
    browser.follow("Scale")?;
    // Whatever is seen together with this came without a new page.
    let stays = "window.stays = true";
    browser.script(stays)?;
    browser.see("six tasks", &format!("stays && {RUNNING}.length === 6"))?;
    let names = "[...new Set([...document.querySelectorAll('#log div:not([hidden]) b')].map((task) => task.innerText))]";
    browser.see(
        "a line of each task",
        &format!("{names}.sort().join() === 'web.1,web.2,web.3,web.4,web.5,web.6'"),
    )?;
    browser.fill("Only lines with", "WEB.3")?;
    browser.see("the lines of one task", &format!("{names}.join() === 'web.3'"))?;

    browser.fill("Image", "bb:2")?;
    browser.follow("Update")?;
    browser.follow("Map")?;
    browser.see(
        "both releases",
        "document.querySelector('#boxes .old') && document.querySelector('#boxes .running:not(.old)')",
    )?;
    browser.see("tasks that change", "document.querySelector('#boxes .starting, #boxes .stopping')")?;
    browser.go(&format!("http://{}/ui/services/web", door.address()))?;
    browser.script(stays)?;
    browser.see("the update's progress", "document.querySelector('#head progress')")?;
    let images =
        "[...document.querySelectorAll('#tasks .running')].every((row) => row.cells[3].innerText === 'bb:2')";
    let done = "document.getElementById('head').innerText.includes('update completed')";
    browser
        .see("a new image everywhere", &format!("stays && {done} && {RUNNING}.length === 6 && {images}"))?;

    browser.see(
        "who did it",
        "/Image bb:1 -> bb:2 .* on h1/.test(document.getElementById('changes').innerText)",
    )?;

    browser.follow("Shoal")?;
    browser.script(stays)?;
    cluster.lab.cut(3)?;
    browser
        .see("the lost node", "stays && /h3 is down/.test(document.getElementById('problems').innerText)")?;
    browser.see("its tasks elsewhere", "/6.6/.test(document.getElementById('services').innerText)")?;
    browser.follow("web")?;
    browser.see("its tasks elsewhere", &format!("{RUNNING}.length === 6 && !{RUNNING}.includes('h3')"))?;

    browser.follow("Shoal")?;
    browser.follow("h2")?;
    browser.click_on("Drain")?;
    browser.follow("Drain h2")?;
    browser.see(
        "a drained node",
        &format!("{RUNNING}.length === 0 && document.querySelector('#head .drained')"),
    )?;
    cluster.await_running("web", 6, &[2, 3], START_MAX)?;
    let complaints = browser.complaints()?;
    ensure!(complaints.is_empty(), "the browser complains: {complaints:#?}");

    // Who is at a link stays there while it changes: with the keyboard, and between pressing the mouse and releasing it.
    browser.follow("Shoal")?;
    let link = browser.hold("document.querySelector('#services a')")?;
    cluster.docker(1, &["service", "scale", "--detach", "web=5"])?;
    browser.see("five tasks", "/5.5/.test(document.getElementById('services').innerText)")?;
    let focused = browser.script("document.activeElement.innerText.slice(0, 20)")?;
    ensure!(focused == "web", "the page changed, and the keyboard went from web to {focused}");
    browser.release(&link)?;
    browser.see("the page of what was clicked", "location.pathname === '/ui/services/web'")?;
    browser.see("the log", &format!("{names}.length > 0"))?;
    cluster.docker(1, &["service", "scale", "--detach", "web=7"])?;
    browser.see("a line of a task that is newer than the page", &format!("{names}.includes('web.7')"))?;
    Ok(())
}

fn buttons(lab: &mut Lab, peer: Peer) -> Result<()> {
    let mut browser = Browser::start(lab.host(1).inside())?;
    let mut cluster = Cluster::form(lab, peer, 1, 0)?;
    let flags =
        ["--update-monitor", "1s", "--rollback-monitor", "1s", "--label", "com.docker.stack.namespace=shop"];
    create(&cluster, "web", "1", "at work", &flags)?;
    cluster.await_running("web", 1, &[], START_MAX)?;
    let door = Door::open(&cluster, 1)?;
    let says = |id: &str, text: &str| format!("document.getElementById('{id}').innerText.includes('{text}')");
    browser.go(&door.link)?;
    browser.follow("web")?;
    browser.script("window.stays = true")?;
    cluster.kill(1)?;
    browser.see("that it is cut off", &says("connection", "Connection lost"))?;
    // For the browser to try again, and be refused.
    std::thread::sleep(Duration::from_secs(5));
    cluster.restart(1)?;
    cluster.await_ready(1, 1)?;
    cluster.docker(1, &["service", "scale", "--detach", "web=2"])?;
    browser.see("what came after", &format!("stays && {RUNNING}.length === 2"))?;

    for (button, end) in [("Restart", "update completed"), ("Roll back", "rollback completed")] {
        browser.follow(button)?;
        browser.see(end, &says("head", end))?;
    }
    browser.follow("Past")?;
    browser.see("a task that has ended", &says("tasks", "ended"))?;
    browser.follow("h1")?;
    for (button, word) in [("Take no new tasks", "paused"), ("Take tasks", "ready")] {
        browser.follow(button)?;
        browser.see(word, &says("head", word))?;
    }
    browser.follow("web.1")?;
    browser.follow("shop")?;
    browser.see("the stack", "document.querySelector('h1').innerText === 'Stack shop'")?;
    browser.follow("web")?;
    browser.click_on("Remove")?;
    browser.follow("Remove web")?;
    cluster.await_running("web", 0, &[], START_MAX).map(drop)
}

fn lets_in(lab: &mut Lab, peer: Peer) -> Result<()> {
    let cluster = Cluster::form(lab, peer, 1, 0)?;
    let door = Door::open(&cluster, 1)?;
    let address = door.address();
    let host = format!("Host: {address}\r\n");
    let expect = |what: &str, status: &str, line: &str, headers: &str, form: &str| {
        let answer = door.ask(&cluster, line, headers, form)?;
        ensure!(answer.starts_with(&format!("HTTP/1.1 {status} ")), "{what}: {line} was answered {answer}");
        Ok(answer)
    };
    let invited = format!("GET {}", door.link.split_once(address).context("no address")?.1);
    let foreign = "Host: shoal.example\r\n";
    expect("no cookie", "403", "GET /ui/", &host, "")?;
    expect("another token", "403", "GET /ui/?token=0123", &host, "")?;
    expect("the link by another name", "403", &invited, foreign, "")?;
    let answer = expect("the link", "303", &invited, &host, "")?;
    let cookie = answer.lines().find_map(|line| line.strip_prefix("set-cookie: ")).context("no cookie")?;
    for protection in ["HttpOnly", "SameSite=Strict"] {
        ensure_contains(cookie, protection)?;
    }
    expect("the link, used again", "403", &invited, &host, "")?;

    let cookie = format!("Cookie: a=b; {}\r\n", cookie.split(';').next().unwrap_or_default());
    let known = format!("{host}{cookie}");
    ensure_contains(&expect("the page", "200", "GET /ui/", &known, "")?, "1 of 1 nodes ready")?;
    expect("another name", "403", "GET /ui/", &format!("{foreign}{cookie}"), "")?;
    expect("no name", "403", "GET /ui/", &cookie, "")?;
    for path in ["/services", "/v1.44/info", "/ui", "/uix/", "//ui/", "/ui/../info", "/ui/%2e%2e/info"] {
        expect("no page", "404", &format!("GET {path}"), &known, "")?;
    }
    // Nobody else's page does anything by the browser that has the cookie.
    let pause = "POST /ui/nodes/h1";
    for origin in ["http://shoal.example", "http://127.0.0.1:1", "null"] {
        expect("another origin", "403", pause, &format!("{known}Origin: {origin}\r\n"), "do=pause")?;
    }
    ensure!(cluster.node(1, 1)?.availability == "active", "another site's form was done");
    expect("its own form", "303", pause, &format!("{known}Origin: http://{address}\r\n"), "do=pause")?;
    ensure!(cluster.node(1, 1)?.availability == "pause", "its own form was not done");
    // Other hosts do not get that far.
    let port = address.rsplit(':').next().unwrap_or_default();
    let outside = cluster.lab.host(1).address_with(port.parse()?);
    let reaches =
        |address: String| {
            cluster.lab.host(2).inside().in_network(|| {
                Ok(TcpStream::connect_timeout(&address.parse()?, Duration::from_secs(2)).is_ok())
            })
        };
    ensure!(reaches(cluster.lab.host(1).metrics_address())?, "another host reaches nothing at all");
    ensure!(!reaches(outside)?, "another host reaches the page");
    Ok(())
}

/// Something in each state that a page shows, with hostile text wherever it takes some.
fn fill_with_strangers(cluster: &Cluster<'_>) -> Result<()> {
    cluster.docker(1, &["node", "update", "--label-add", &format!("note={HOSTILE}"), "h1"])?;
    cluster.docker(1, &["network", "create", "--driver", "overlay", "back"])?;
    let stack = format!("com.docker.stack.namespace={HOSTILE}");
    let flags = ["--label", &stack, "--publish", "8080:80", "--network", "back"];
    create(cluster, "web", "2", &format!("\\033[2J\\033]0;gone\\007\\033[31m{HOSTILE}"), &flags)?;
    create(cluster, "stuck", "1", "", &["--constraint", "node.hostname==nowhere"])?;
    let never = ["--restart-condition", "none"];
    let broken = ["service", "create", "--detach", "--no-resolve-image", "--name", "broken"];
    cluster.docker(1, &[&broken[..], &never, &["bb:1", HOSTILE]].concat())?;
    // As process 1 it does not hear that it shall end.
    let slow = ["service", "create", "--detach", "--no-resolve-image", "--name", "slow", "--replicas", "2"];
    cluster.docker(1, &[&slow[..], &["--stop-grace-period", "2m", "bb:1", "sleep", "1d"]].concat())?;
    cluster.await_running("web", 2, &[], START_MAX)?;
    cluster.await_running("slow", 2, &[], START_MAX)?;
    cluster.docker(1, &["service", "scale", "--detach", "slow=1"]).map(drop)
}

fn for_everybody(lab: &mut Lab, peer: Peer) -> Result<()> {
    let mut browser = Browser::start(lab.host(1).inside())?;
    let cluster = Cluster::form(lab, peer, 1, 1)?;
    fill_with_strangers(&cluster)?;
    let door = Door::open(&cluster, 1)?;
    let pictures = std::env::var_os("SHOAL_SCREENSHOTS").map(PathBuf::from);
    browser.go(&door.link)?;
    let mut faults = Vec::new();
    for (colours, width) in [("light", 1200), ("dark", 1200), ("light", 390)] {
        browser.colours(colours)?;
        browser.size(width, 900)?;
        for view in
            ["", "map", "services/web", "services/stuck", "tasks/web.1", "nodes/h1", "networks", "events"]
        {
            browser.go(&format!("http://{}/ui/{view}", door.address()))?;
            if view == "services/web" {
                browser.see("the log", "document.getElementById('log').innerText.includes('onerror')")?;
            }
            let found = [audit(&mut browser)?, browser.complaints()?].concat();
            faults.extend(found.iter().map(|fault| format!("/ui/{view} {colours} {width}: {fault}")));
            if let Some(folder) = &pictures {
                std::fs::create_dir_all(folder)?;
                let name = format!("ui-{}-{colours}-{width}.png", view.replace('/', "-"));
                browser.picture(&folder.join(name))?;
            }
        }
    }
    ensure!(faults.is_empty(), "{} faults:\n{}", faults.len(), faults.join("\n"));
    Ok(())
}

/// What keeps people from reading and using the page that the browser shows.
fn audit(browser: &mut Browser) -> Result<Vec<String>> {
    let told = browser.script(LOOK)?;
    let mut faults: Vec<String> =
        told.as_array().context("no list")?.iter().map(|fault| fault.to_string()).collect();
    for control in browser.controls()? {
        if control.role.is_empty() || control.name.trim().is_empty() {
            faults.push(format!("somebody who hears it does not know what this is: {control:?}"));
        }
    }
    // Each key press leads on, until the last one leads out of the page or to the first again.
    loop {
        browser.press("Tab", 9)?;
        let found = browser.script("step()")?;
        let Some(fault) = found.as_str() else { break };
        if !fault.is_empty() {
            faults.push(fault.to_owned());
        }
    }
    let missed = browser.script("[...reachable].map(tell)")?;
    faults.extend(missed.as_array().into_iter().flatten().map(|one| format!("no key leads to {one}")));
    Ok(faults)
}

/// Lists what can be seen to be wrong, and prepares `step()` for the keyboard: a fault or "" of where it is, null at the end.
const LOOK: &str = r##"(() => {
const faults = [], root = document.documentElement, all = (what) => [...document.querySelectorAll(what)];
window.tell = (one) => one.outerHTML.replace(/\s+/g, " ").slice(0, 160);
all("details").forEach((one) => (one.open = true));

// Colours as [red, green, blue, opacity], the first three multiplied by the last.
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
  // Where it has no room it is there for those who hear the page.
  if (!place.width || place.right < 0 || one.clientWidth === 1 || !one.checkVisibility({ visibilityProperty: true })) continue;
  const has = contrast(style.color, one), wants = size >= 24 || (size >= 18.66 && style.fontWeight >= 700) ? 3 : 4.5;
  if (has < wants) faults.push(`contrast ${has.toFixed(1)}, not ${wants}: ${tell(one)}`);
}

const levels = all("h1, h2, h3, h4, h5, h6").map((one) => Number(one.tagName[1]));
if (levels[0] !== 1 || levels.some((level, at) => level > (levels[at - 1] ?? 0) + 1)) faults.push(`headings jump: ${levels}`);
if (root.scrollWidth > root.clientWidth) {
  const widest = all("main *, header *").sort((a, b) => b.getBoundingClientRect().right - a.getBoundingClientRect().right)[0];
  faults.push(`${root.scrollWidth} px wide on ${root.clientWidth}: ${tell(widest)}`);
}
all("img, iframe, main script, main style").forEach((one) => faults.push(`a stranger's text is no text: ${tell(one)}`));
const ids = all("[id]").map((one) => one.id);
ids.filter((id, at) => ids.indexOf(id) !== at).forEach((id) => faults.push(`two have the id ${id}`));

const can = "a[href], button, input:not([type=hidden]), select, textarea, summary, [tabindex='0']";
window.reachable = new Set(all(can).filter((one) => one.checkVisibility()));
const seen = new Set();
window.step = () => {
  const at = document.activeElement, style = getComputedStyle(at), place = at.getBoundingClientRect();
  if (at === document.body || seen.has(at)) return null;
  seen.add(at);
  reachable.delete(at);
  const isThere = place.right > 0 && place.bottom > 0 && place.left < innerWidth && place.top < innerHeight;
  const isShown = isThere && style.outlineStyle !== "none" && parseFloat(style.outlineWidth) >= 2 && contrast(style.outlineColor, at.parentElement) >= 3;
  return isShown ? "" : `the keyboard is there, and nothing shows it: ${tell(at)}`;
};
return faults;
})()"##;
