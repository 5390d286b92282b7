// Live updates for the dashboard. Pages and forms also work without this script.
const $ = (id) => document.getElementById(id);
const reducedMotion = matchMedia("(prefers-reduced-motion: reduce)");

function element(html) {
  const template = document.createElement("template");
  template.innerHTML = html;
  return template.content.firstElementChild;
}

// Records the position of each task on the map, so that moves can be animated.
function taskPositions() {
  const found = new Map();
  if (reducedMotion.matches || document.hidden) return found;
  for (const square of document.querySelectorAll("#boxes .q")) found.set(square.id, square.getBoundingClientRect());
  return found;
}

function animateMoves(before) {
  for (const [id, from] of before) {
    const to = $(id)?.getBoundingClientRect();
    if (!to || (Math.abs(to.x - from.x) < 1 && Math.abs(to.y - from.y) < 1)) continue;
    $(id).animate([{ transform: `translate(${from.x - to.x}px, ${from.y - to.y}px)`, zIndex: 1 }, { transform: "none", zIndex: 1 }], { duration: 500, easing: "ease-in-out" });
  }
}

// Updates `old` in place to match `now`. Keeping unchanged nodes preserves focus and clicks in
// progress.
function morph(old, now) {
  if (old.isEqualNode(now)) return;
  const [children, expected] = [[...old.childNodes], [...now.childNodes]];
  if (old.nodeName !== now.nodeName || children.length !== expected.length) return old.replaceWith(now);
  if (!old.attributes) {
    old.data = now.data;
    return;
  }
  for (const { name } of [...old.attributes]) if (!now.hasAttribute(name)) old.removeAttribute(name);
  for (const { name, value } of now.attributes) old.setAttribute(name, value);
  children.forEach((child, at) => morph(child, expected[at]));
}

function patch({ parts, lists }) {
  const before = taskPositions();
  const added = new Map();
  for (const [id, html] of Object.entries(parts)) {
    const [old, now] = [$(id), element(html)];
    if (old) morph(old, now);
    else added.set(id, now);
  }
  for (const [id, order] of Object.entries(lists)) {
    const list = $(id);
    if (!list) continue;
    const expected = new Set(order);
    for (const child of [...list.children]) if (!expected.has(child.id)) child.remove();
    order.forEach((part, at) => {
      const child = added.get(part) ?? $(part);
      if (child && list.children[at] !== child) list.insertBefore(child, list.children[at] ?? null);
    });
  }
  renderTimes();
  animateMoves(before);
}

// Shows timestamps as relative times, with the exact time in the tooltip.
function renderTimes() {
  for (const time of document.querySelectorAll("time")) {
    const at = new Date(time.dateTime);
    const seconds = Math.max(0, Math.round((Date.now() - at) / 1000));
    const [size, unit] = seconds < 60 ? [1, "s"] : seconds < 3600 ? [60, "min"] : seconds < 172800 ? [3600, "h"] : [86400, "days"];
    time.textContent = `${Math.floor(seconds / size)} ${unit} ago`;
    time.title = at.toLocaleString();
  }
}

// Refreshes the charts. New metrics arrive every 15 seconds.
async function refreshCharts() {
  if (document.hidden) return;
  for (const container of document.querySelectorAll("[data-charts]")) {
    const response = await fetch(container.dataset.charts).catch(() => undefined);
    if (!response?.ok) continue;
    const now = element(await response.text());
    if (container.firstElementChild) morph(container.firstElementChild, now);
    else container.append(now);
  }
}
refreshCharts();
setInterval(refreshCharts, 15000);

document.addEventListener("click", ({ target }) => {
  const container = target.dataset?.hours && target.closest("[data-charts]");
  if (!container) return;
  const url = new URL(container.dataset.charts, location);
  url.searchParams.set("hours", target.dataset.hours);
  container.dataset.charts = url;
  refreshCharts();
});

const LINES_MAX = 2000;

function log(lines) {
  const all = $("log");
  const isAtBottom = all.scrollTop + all.clientHeight >= all.scrollHeight - 30;
  for (const { task, text } of lines) {
    const [line, name] = [document.createElement("div"), document.createElement("b")];
    name.textContent = task;
    line.append(name, " ", text);
    line.hidden = !matchesFilter(line);
    all.append(line);
  }
  while (all.children.length > LINES_MAX) all.firstChild.remove();
  if (isAtBottom) all.scrollTop = all.scrollHeight;
}

const matchesFilter = (line) => line.textContent.toLowerCase().includes($("log-filter").value.toLowerCase());
$("log-filter")?.addEventListener("input", () => {
  for (const line of $("log").children) line.hidden = !matchesFilter(line);
});

// Opens a shell. The server emulates the terminal: it sends changed rows and receives keystrokes.
const KEYS = { Enter: "\r", Backspace: "\x7f", Tab: "\t", Escape: "\x1b", ArrowUp: "\x1b[A", ArrowDown: "\x1b[B", ArrowRight: "\x1b[C", ArrowLeft: "\x1b[D", Home: "\x1b[H", End: "\x1b[F", Delete: "\x1b[3~", PageUp: "\x1b[5~", PageDown: "\x1b[6~" };

function shell({ target }) {
  const [screen, keys, state] = [$("screen"), $("keys"), $("shell-state")];
  target.disabled = true;
  screen.hidden = $("typing").hidden = false;
  screen.textContent = "m".repeat(80);
  const [rows, columns] = [30, Math.max(40, Math.min(160, Math.floor((screen.clientWidth * 80) / (screen.scrollWidth || 1))))];
  screen.replaceChildren(...Array.from({ length: rows }, () => document.createElement("div")));
  const stream = new EventSource(`${target.dataset.shell}&rows=${rows}&columns=${columns}`);
  const end = (text) => {
    stream.close();
    state.textContent = text;
    target.disabled = false;
    $("typing").hidden = true;
  };
  let id;
  let sending = Promise.resolve();
  const type = (text) => {
    // Send requests sequentially to keep keystrokes in order.
    sending = sending.then(() => fetch(`/ui/shell?id=${id}`, { method: "POST", body: text })).catch(() => undefined);
  };
  stream.addEventListener("shell", (event) => {
    id = JSON.parse(event.data);
    // The first POST starts the shell.
    type("");
    state.textContent = "Connected. Press Ctrl+Alt+Escape to leave the terminal.";
    keys.focus();
  });
  stream.addEventListener("screen", (event) => {
    for (const [row, runs] of Object.entries(JSON.parse(event.data))) {
      screen.children[row]?.replaceChildren(...runs.map(([text, classes]) => {
        const run = document.createElement("span");
        run.textContent = text;
        run.className = classes;
        return run;
      }));
    }
  });
  stream.addEventListener("gone", (event) => end(JSON.parse(event.data)));
  stream.onerror = () => end("Disconnected. The session was closed or the container has no shell.");
  keys.onkeydown = (event) => {
    if (event.ctrlKey && event.altKey && event.key === "Escape") return target.focus();
    if (event.isComposing || event.metaKey || (event.ctrlKey && event.shiftKey)) return;
    const letter = event.ctrlKey && event.key.length === 1 ? event.key.toUpperCase().charCodeAt(0) & 31 : 0;
    const text = letter ? String.fromCharCode(letter) : KEYS[event.key];
    if (!text) return;
    event.preventDefault();
    type(text);
  };
  // Handles typed characters, pasted text and on-screen keyboards.
  keys.oninput = () => {
    type(keys.value.replaceAll("\n", "\r"));
    keys.value = "";
  };
  screen.onclick = () => getSelection().isCollapsed && keys.focus();
}
$("open-shell")?.addEventListener("click", shell);

const { live } = document.body.dataset;
const showConnectionStatus = (text) => ($("connection").textContent = text);
let stream, reconnectTimer;

function listen() {
  clearTimeout(reconnectTimer);
  stream?.close();
  stream = new EventSource(live);
  stream.onopen = () => {
    showConnectionStatus("");
    // The server resends the log after a reconnect.
    $("log")?.replaceChildren();
  };
  stream.onerror = () => {
    showConnectionStatus("Connection lost. Data may be stale. Reconnecting…");
    // EventSource does not reconnect after an HTTP error status, which occurs while the node
    // restarts.
    if (stream.readyState === EventSource.CLOSED) reconnectTimer = setTimeout(() => document.hidden || listen(), 2000);
  };
  stream.addEventListener("patch", (event) => patch(JSON.parse(event.data)));
  stream.addEventListener("log", (event) => log(JSON.parse(event.data)));
  stream.addEventListener("gone", () => (stream.close(), showConnectionStatus("This object has been removed.")));
}

// Browsers allow six connections per host across all tabs, so hidden tabs close their stream.
if (live) {
  // Connect only after the first paint.
  if (!document.hidden) requestAnimationFrame(() => setTimeout(() => document.hidden || listen()));
  document.addEventListener("visibilitychange", () => {
    if (document.hidden) stream?.close();
    else listen();
  });
}
renderTimes();
setInterval(renderTimes, 5000);
