//! Drives a headless Chromium on a lab host: loads pages, fills in forms, presses keys and collects
//! browser errors.
//!
//! It uses the Chrome DevTools Protocol over a pipe. Each message is JSON terminated by a zero
//! byte.

use std::io::{BufRead as _, BufReader, Write as _};
use std::path::Path;
use std::process::{Child, ChildStdin, Stdio};
use std::sync::mpsc::{Receiver, channel};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::lab::Namespace;
use crate::{requirements, sh, wait};

/// Timeout for one browser response, long enough for a busy machine.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for a condition on a page. Even on an idle machine, a request takes up to 36 s to appear
/// in a chart.
const CONDITION_TIMEOUT: Duration = Duration::from_secs(90);
const EXIT_TIMEOUT: Duration = Duration::from_secs(10);
const POLL: Duration = Duration::from_millis(50);

/// Script that records Content Security Policy violations in `window.stopped`.
const WATCH: &str = "window.stopped = []; document.addEventListener('securitypolicyviolation', \
                     (event) => stopped.push(`${event.violatedDirective}: ${event.blockedURI} ${event.sample}`));";

/// An interactive element, as exposed to screen readers by the accessibility tree.
#[derive(Debug)]
pub struct Control {
    /// ARIA role, or empty if the element has no specific role.
    pub role: String,
    pub name: String,
}

/// A browser window with one page.
pub struct Window(Option<String>);

/// A browser. Dropping it ends all its processes.
pub struct Browser {
    program: Child,
    /// Pipe for commands. Set to `None` to make the browser exit.
    commands: Option<ChildStdin>,
    responses: Receiver<Value>,
    /// DevTools session ID of the selected page, once attached.
    session: Option<String>,
    asked: u64,
    console_errors: Vec<String>,
    _profile: TempDir,
}

impl Browser {
    /// Starts a browser in the network namespace of `host`.
    ///
    /// # Errors
    /// Returns an error if Chromium is not installed ([`requirements::Missing`]) or does not
    /// respond.
    pub fn start(host: &Namespace) -> Result<Self> {
        let chromium = requirements::command("chromium", "chromium")?;
        let profile = tempfile::tempdir()?;
        // Run it as PID 1 of a new namespace, so that its child processes die with it.
        let mut command = sh::command("unshare");
        command.args(["--pid", "--fork", "--kill-child", "--mount-proc", "bash", "-c"]);
        // Chromium reads commands from fd 3 and writes responses to fd 4.
        command.args(["exec \"$0\" \"$@\" 3<&0 4>&1 </dev/null >/dev/null"]).arg(chromium);
        command.args(["--headless=new", "--no-sandbox", "--disable-gpu", "--hide-scrollbars"]);
        command.arg("--remote-debugging-pipe").arg(format!("--user-data-dir={}", profile.path().display()));
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null());
        let mut program = host.in_network(|| command.spawn().context("failed to start the browser"))?;
        let (commands, output) =
            (program.stdin.take(), program.stdout.take().context("the browser's stdout is not piped")?);
        let (heard, responses) = channel();
        thread::spawn(move || {
            for message in BufReader::new(output).split(0).map_while(Result::ok) {
                let Ok(message) = serde_json::from_slice(&message) else { return };
                if heard.send(message).is_err() {
                    return;
                }
            }
        });
        let (session, console_errors) = (None, Vec::new());
        let mut browser =
            Self { program, commands, responses, session, asked: 0, console_errors, _profile: profile };
        browser.open()?;
        Ok(browser)
    }

    /// Opens a new window and selects it. Earlier windows stay open and visible.
    pub fn open(&mut self) -> Result<()> {
        self.session = None;
        let window = json!({"url": "about:blank", "newWindow": true});
        let target = self.call("Target.createTarget", window)?["targetId"].take();
        let attached = self.call("Target.attachToTarget", json!({"targetId": target, "flatten": true}))?;
        self.session = attached["sessionId"].as_str().map(str::to_owned);
        for part in ["Page", "Runtime", "Log", "Accessibility"] {
            self.call(&format!("{part}.enable"), json!({}))?;
        }
        self.call("Page.addScriptToEvaluateOnNewDocument", json!({"source": WATCH}))?;
        // Emulate a focused window, because otherwise no element can receive keyboard focus.
        self.call("Emulation.setFocusEmulationEnabled", json!({"enabled": true}))?;
        self.size(1200, 900)
    }

    /// Returns the selected window, for [`Self::select`].
    pub fn window(&self) -> Window {
        Window(self.session.clone())
    }

    /// Directs later commands to `window`.
    pub fn select(&mut self, window: &Window) {
        self.session.clone_from(&window.0);
    }

    /// Sends a DevTools command and returns its result.
    ///
    /// # Errors
    /// Returns an error if the command fails or times out.
    pub fn call(&mut self, method: &str, parameters: Value) -> Result<Value> {
        self.asked += 1;
        let mut order = json!({"id": self.asked, "method": method, "params": parameters});
        if let Some(session) = &self.session {
            order["sessionId"] = session.as_str().into();
        }
        let commands = self.commands.as_mut().context("the browser has been closed")?;
        commands
            .write_all(format!("{order}\0").as_bytes())
            .with_context(|| format!("failed to send DevTools command {method} to the browser"))?;
        let deadline = Instant::now() + RESPONSE_TIMEOUT;
        loop {
            let left = deadline.saturating_duration_since(Instant::now());
            let mut message = self
                .responses
                .recv_timeout(left)
                .with_context(|| format!("no response to DevTools command {method}"))?;
            if message["id"] == self.asked {
                ensure!(message["error"].is_null(), "DevTools command {method} failed: {}", message["error"]);
                return Ok(message["result"].take());
            }
            self.record_event(&message);
        }
    }

    /// Records a log entry, exception, console message or dialog event, to be returned by
    /// `console_errors`.
    fn record_event(&mut self, event: &Value) {
        let params = &event["params"];
        let problem = match event["method"].as_str() {
            Some("Log.entryAdded") if params["entry"]["level"] != "verbose" => &params["entry"],
            Some("Runtime.exceptionThrown") => &params["exceptionDetails"],
            Some("Runtime.consoleAPICalled" | "Page.javascriptDialogOpening") => params,
            _ => return,
        };
        let text = problem["text"].as_str().map_or_else(|| problem.to_string(), str::to_owned);
        self.console_errors.push(format!("{text} {}", problem["url"].as_str().unwrap_or_default()));
    }

    /// Returns the browser errors since the last call, and the current page's CSP violations.
    pub fn console_errors(&mut self) -> Result<Vec<String>> {
        let stopped = self.script("stopped")?;
        let stopped = stopped.as_array().into_iter().flatten().map(|one| format!("CSP violation: {one}"));
        Ok(std::mem::take(&mut self.console_errors).into_iter().chain(stopped).collect())
    }

    /// Sets the viewport size.
    pub fn size(&mut self, width: u32, height: u32) -> Result<()> {
        let size = json!({"width": width, "height": height, "deviceScaleFactor": 1, "mobile": width < 600});
        self.call("Emulation.setDeviceMetricsOverride", size).map(drop)
    }

    /// Sets the preferred color scheme to `dark` or `light`.
    pub fn colours(&mut self, wanted: &str) -> Result<()> {
        let feature = json!({"name": "prefers-color-scheme", "value": wanted});
        self.call("Emulation.setEmulatedMedia", json!({"features": [feature]})).map(drop)
    }

    /// Navigates to `url` and waits for the page to load.
    pub fn go(&mut self, url: &str) -> Result<()> {
        self.script("window.left = true")?;
        let gone = self.call("Page.navigate", json!({"url": url}))?;
        ensure!(gone["errorText"].is_null(), "failed to load {url}: {}", gone["errorText"]);
        self.await_next()
    }

    fn await_next(&mut self) -> Result<()> {
        self.wait_for("the next page to load", "!window.left && document.readyState === 'complete'").map(drop)
    }

    /// Evaluates a script on the page and returns its value.
    ///
    /// # Errors
    /// Returns an error if the script throws or the page is unloaded meanwhile.
    pub fn script(&mut self, script: &str) -> Result<Value> {
        let script = json!({"expression": script, "awaitPromise": true, "returnByValue": true});
        let mut response = self.call("Runtime.evaluate", script)?;
        let thrown = &response["exceptionDetails"];
        ensure!(thrown.is_null(), "a page script threw an exception: {}", thrown["exception"]["description"]);
        Ok(response["result"]["value"].take())
    }

    /// Polls a script until its value is truthy, and returns that value.
    ///
    /// # Errors
    /// Returns an error that includes the page text on timeout.
    pub fn wait_for(&mut self, what: &str, script: &str) -> Result<Value> {
        let seen = wait::until(what, CONDITION_TIMEOUT, POLL, || {
            let value = self.script(script)?;
            let is_true = !matches!(&value, Value::Null | Value::Bool(false)) && value != 0 && value != "";
            if !is_true {
                let page = self.script("`${location.pathname}: ${document.body.innerText}`")?;
                bail!("the script returned {value} on page {}", page.as_str().unwrap_or_default());
            }
            Ok(value)
        });
        seen.map(|(value, _)| value)
    }

    /// Presses the mouse on the center of the element that the script `found` returns, and returns
    /// the coordinates. Fails if the element is covered.
    pub fn hold(&mut self, found: &str) -> Result<Value> {
        let position = self.script(&format!(
            "(() => {{ const found = {found}; if (!found) return null; found.scrollIntoView({{block: 'center'}}); \
             const at = found.getBoundingClientRect(), [x, y] = [at.x + at.width / 2, at.y + at.height / 2]; \
             return found.contains(document.elementFromPoint(x, y)) ? {{x, y}} : null; }})()"
        ))?;
        ensure!(position.is_object(), "the element is missing or covered: {found}");
        self.mouse("mousePressed", &position)?;
        Ok(position)
    }

    /// Releases the mouse at the coordinates returned by `hold`.
    pub fn release(&mut self, position: &Value) -> Result<()> {
        self.mouse("mouseReleased", position)
    }

    fn mouse(&mut self, what: &str, position: &Value) -> Result<()> {
        let mouse =
            json!({"type": what, "x": position["x"], "y": position["y"], "button": "left", "clickCount": 1});
        self.call("Input.dispatchMouseEvent", mouse).map(drop)
    }

    /// Clicks the element that the script `found` returns.
    pub fn click(&mut self, found: &str) -> Result<()> {
        let position = self.hold(found)?;
        self.release(&position)
    }

    /// Clicks the first visible link, button or summary with this text.
    pub fn click_on(&mut self, text: &str) -> Result<()> {
        self.click(&format!(
            "[...document.querySelectorAll('a, button, summary')].find((one) => \
             one.checkVisibility() && one.innerText.trim() === {text:?})"
        ))
    }

    /// Clicks the element with this text and waits for the next page to load.
    pub fn follow(&mut self, text: &str) -> Result<()> {
        self.script("window.left = true")?;
        self.click_on(text)?;
        self.await_next()
    }

    /// Clicks the button with this text, confirms its dialog and waits for the next page to load.
    pub fn confirm(&mut self, text: &str) -> Result<()> {
        self.script("window.left = true")?;
        self.click_on(text)?;
        self.click("document.querySelector('.dialog:popover-open button.primary')")?;
        self.await_next()
    }

    /// Replaces the content of the input with this label.
    pub fn fill(&mut self, label: &str, text: &str) -> Result<()> {
        let input = format!(
            "[...document.querySelectorAll('input, textarea')].find((one) => \
             (one.labels?.[0]?.innerText.trim() ?? one.ariaLabel) === {label:?})"
        );
        self.click(&input)?;
        self.script(&format!("{input}.select()"))?;
        self.call("Input.insertText", json!({"text": text})).map(drop)
    }

    /// Returns all interactive elements of the page.
    pub fn controls(&mut self) -> Result<Vec<Control>> {
        const ROLES: [&str; 7] =
            ["link", "button", "textbox", "searchbox", "spinbutton", "combobox", "checkbox"];
        let tree = self.call("Accessibility.getFullAXTree", json!({}))?;
        let control = |node: &Value| {
            let text = |part: &str| node[part]["value"].as_str().unwrap_or_default().to_owned();
            let (role, name) = (text("role"), text("name"));
            let mut properties = node["properties"].as_array().into_iter().flatten();
            let has_keys = properties.any(|one| one["name"] == "focusable" && one["value"]["value"] == true);
            let is_one = has_keys && role != "RootWebArea" || ROLES.contains(&role.as_str());
            let role = if matches!(role.as_str(), "none" | "generic") { String::new() } else { role };
            (is_one && node["ignored"] != true).then_some(Control { role, name })
        };
        Ok(tree["nodes"]
            .as_array()
            .context("the browser returned no accessibility tree")?
            .iter()
            .filter_map(control)
            .collect())
    }

    /// Presses and releases a non-printing key.
    pub fn press(&mut self, key: &str, code: u8) -> Result<()> {
        for kind in ["rawKeyDown", "keyUp"] {
            let key = json!({"type": kind, "key": key, "code": key, "windowsVirtualKeyCode": code});
            self.call("Input.dispatchKeyEvent", key)?;
        }
        Ok(())
    }

    /// Saves a PNG screenshot of the whole page.
    pub fn screenshot(&mut self, file: &Path) -> Result<()> {
        let whole = json!({"format": "png", "captureBeyondViewport": true});
        let taken = self.call("Page.captureScreenshot", whole)?;
        let text = taken["data"].as_str().context("the browser returned no screenshot data")?;
        let mut decode = sh::command("base64");
        let mut decoder = decode
            .arg("--decode")
            .stdin(Stdio::piped())
            .stdout(std::fs::File::create(file)?)
            .spawn()
            .context("failed to start base64")?;
        decoder.stdin.take().context("the stdin of base64 is not piped")?.write_all(text.as_bytes())?;
        ensure!(decoder.wait()?.success(), "failed to write screenshot {}", file.display());
        Ok(())
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        // Closing the command pipe makes the browser exit. If it does not, kill its PID namespace.
        drop(self.commands.take());
        if sh::wait(&mut self.program, EXIT_TIMEOUT).is_none() {
            self.program.kill().ok();
            self.program.wait().ok();
        }
    }
}
