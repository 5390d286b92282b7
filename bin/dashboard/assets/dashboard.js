// Live updates for the dashboard. Pages and forms also work without this script.
const $ = (id) => document.getElementById(id);
const reducedMotion = matchMedia("(prefers-reduced-motion: reduce)");

const create = (name, properties) => Object.assign(document.createElement(name), properties);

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

// Updates `old` in place to match `now`. Keeping unchanged nodes preserves focus, typed text, open
// dialogs and clicks in progress.
function morph(old, now) {
  if (old.isEqualNode(now) || old.hasAttribute?.("data-static")) return;
  if (!old.attributes) {
    old.data = now.data;
    return;
  }
  for (const { name } of [...old.attributes]) if (name !== "open" && !now.hasAttribute(name)) old.removeAttribute(name);
  for (const { name, value } of now.attributes) if (old.getAttribute(name) !== value) old.setAttribute(name, value);
  const key = (node) => `${node.nodeName} ${node.getAttribute?.("id")}`;
  const unused = Map.groupBy(old.childNodes, key);
  setChildren(old, [...now.childNodes].map((expected) => {
    const existing = unused.get(key(expected))?.shift();
    if (existing) morph(existing, expected);
    return existing ?? expected;
  }));
}

// Like `replaceChildren`, but leaves nodes that are already in position untouched.
function setChildren(parent, children) {
  const kept = new Set(children);
  for (const child of [...parent.childNodes]) if (!kept.has(child)) child.remove();
  children.forEach((child, at) => {
    if (parent.childNodes[at] !== child) parent.insertBefore(child, parent.childNodes[at] ?? null);
  });
}

function patch({ parts, lists }) {
  const before = taskPositions();
  const added = new Map();
  for (const [id, html] of Object.entries(parts)) {
    const [old, now] = [$(id), element(html)];
    if (old?.nodeName === now.nodeName) morph(old, now);
    else if (old) old.replaceWith(now);
    else added.set(id, now);
  }
  for (const [id, order] of Object.entries(lists)) {
    if ($(id)) setChildren($(id), order.map((part) => $(part) ?? added.get(part)).filter(Boolean));
  }
  renderTimes();
  animateMoves(before);
}

// Shows timestamps as relative times, with the exact time in the tooltip.
function renderTimes() {
  for (const time of document.querySelectorAll("time")) {
    const at = new Date(time.dateTime);
    const elapsed = Math.round((Date.now() - at) / 1000);
    const seconds = Math.abs(elapsed);
    const [size, unit] = seconds < 120 ? [1, "s"] : seconds < 7200 ? [60, "min"] : seconds < 172800 ? [3600, "h"] : [86400, "days"];
    const amount = `${(elapsed < 0 ? Math.round : Math.floor)(seconds / size)} ${unit}`;
    const text = seconds < 2 ? "now" : elapsed < 0 ? `in ${amount}` : `${amount} ago`;
    if (time.textContent !== text) Object.assign(time, { textContent: text, title: at.toLocaleString() });
  }
}

// Event streams. `subscribe` calls the handler with each event's name, and "end" when the stream is
// lost. It returns a function that closes the stream.
let worker = globalThis.SharedWorker && new SharedWorker(`/ui/streams.js${new URL(import.meta.url).search}`);
const subscriptions = new Map();
let nextId = 0;

function dispatch({ id, name, data }) {
  const subscription = subscriptions.get(id);
  if (name === "end" || name === "gone") subscription?.close();
  subscription?.handlers[name]?.(data && JSON.parse(data));
}

function subscribe(url, handlers) {
  const id = nextId++;
  const source = worker ? undefined : new EventSource(url);
  for (const name of Object.keys(handlers)) source?.addEventListener(name, ({ data }) => dispatch({ id, name, data }));
  source?.addEventListener("error", () => dispatch({ id, name: "end" }));
  worker?.port.postMessage({ id, url });
  const close = () => {
    if (subscriptions.delete(id)) source ? source.close() : worker?.port.postMessage({ id });
  };
  subscriptions.set(id, { handlers, close });
  return close;
}

addEventListener("pagehide", () => subscriptions.forEach(({ close }) => close()));

// Gives each stream its own connection from now on.
function abandonWorker() {
  if (!worker) return;
  worker = undefined;
  for (const id of [...subscriptions.keys()]) dispatch({ id, name: "end" });
}

if (worker) {
  worker.port.onmessage = ({ data }) => dispatch(data);
  worker.onerror = abandonWorker;
}

const [RETRY_MS_MIN, RETRY_MS_MAX] = [2000, 15000];
let hasSessionEnded = false;
let isServerReachable = false;
let sessionCheck;

// Resolves to the server's reason for rejecting requests, if there is one. Goes to the login form
// only if the session has ended.
async function checkSession() {
  const response = await fetch("/ui/session", { signal: AbortSignal.timeout(RETRY_MS_MAX) }).catch(() => undefined);
  isServerReachable = response?.ok;
  if (response?.status !== 401) return (await response?.json().catch(() => undefined))?.message;
  hasSessionEnded = true;
  location.assign(`/ui/login?${new URLSearchParams({ next: location.pathname + location.search })}`);
  return "the session has ended";
}

// Keeps a stream open while the tab is visible, with growing delays between failed attempts. Returns
// a function that reopens it.
function follow(url, { lost, ...handlers }) {
  let close, timer;
  let [attempt, delay] = [0, RETRY_MS_MIN];
  const open = () => {
    clearTimeout(timer);
    close?.();
    const [current, openedAt] = [++attempt, performance.now()];
    if (document.hidden || hasSessionEnded) return;
    let hasOpened = false;
    close = subscribe(url(), {
      ...handlers,
      open() {
        hasOpened = true;
        handlers.open();
      },
      async end() {
        if (performance.now() - openedAt > RETRY_MS_MAX) delay = RETRY_MS_MIN;
        lost?.();
        const reason = await (sessionCheck ??= checkSession().finally(() => (sessionCheck = undefined)));
        if (current !== attempt) return;
        // Chromium does not apply an accepted certificate warning to shared workers.
        if (worker && isServerReachable && !hasOpened) {
          abandonWorker();
          return open();
        }
        lost?.(reason);
        timer = setTimeout(open, delay);
        delay = Math.min(delay * 2, RETRY_MS_MAX);
      },
    });
  };
  document.addEventListener("visibilitychange", open);
  // Connect only after the first paint.
  requestAnimationFrame(() => (timer = setTimeout(open)));
  return open;
}

// The live page.
const showConnectionStatus = (text) => ($("connection").textContent = text);
const live = new URL(document.body.dataset.live ?? "", location);
const reopenPage = document.body.dataset.live && follow(() => live.pathname + live.search, {
  open() {
    showConnectionStatus("");
    // After a reconnect, the server must send the whole page.
    live.searchParams.delete("index");
  },
  patch,
  gone: () => showConnectionStatus("This object has been removed."),
  lost(reason) {
    // Keep the last reason until the server gives another one.
    if (!reason && $("connection").textContent) return;
    showConnectionStatus(`Connection lost${reason ? `: ${reason}` : ""}. Data may be stale. Reconnecting…`);
  },
});

// Logs. Each task's lines arrive separately, so they are inserted by their timestamps.
const LINES_MAX = 2000;
const logTime = new Intl.DateTimeFormat("sv", { dateStyle: "short", timeStyle: "medium" });
const TASK_COLORS = 8;
// Colors are assigned in order of appearance, because hashing would let two tasks share one by chance.
const taskColors = new Map();
let isLogStale = false;
const pendingLines = [];

// An event often has a single line, and keeping the scroll position forces a layout. Lines are
// therefore rendered once per frame.
function log(lines) {
  clearStaleLog();
  if (!pendingLines.length) requestAnimationFrame(renderLog);
  for (const line of lines) pendingLines.push(line);
  // A covered window may get no frames.
  if (pendingLines.length >= LINES_MAX) renderLog();
}

function renderLog() {
  const all = $("log");
  const isAtBottom = all.scrollTop + all.clientHeight >= all.scrollHeight - 30;
  for (const { time, task, id, origin, is_stderr: isStderr, text } of pendingLines.splice(0)) {
    const at = new Date(time);
    const stamp = isNaN(at) ? "" : `${logTime.format(at)}${time.slice(19, 23)}`;
    if (!taskColors.has(id)) taskColors.set(id, `t${taskColors.size % TASK_COLORS}`);
    const line = create("div", { time, className: taskColors.get(id) });
    if (id) line.append(create("span", { textContent: stamp }), " ", create("a", { textContent: task, href: `/ui/tasks/${encodeURIComponent(id)}`, tabIndex: -1 }), " ");
    if (origin) line.append(create("small", { textContent: origin }), " ");
    if (isStderr) line.append(create("em", { textContent: "stderr" }), " ");
    line.append(text);
    let previous = all.lastChild;
    while (time && previous?.time > time) previous = previous.previousSibling;
    all.insertBefore(line, previous ? previous.nextSibling : all.firstChild);
  }
  for (let excess = all.childNodes.length - LINES_MAX; excess > 0; excess--) all.firstChild.remove();
  if (isAtBottom) all.scrollTop = all.scrollHeight;
}

function clearStaleLog() {
  if (!isLogStale) return;
  $("log").replaceChildren();
  pendingLines.length = 0;
  isLogStale = false;
}

function logUrl() {
  // The server sends the past lines again. They may arrive before the "open" event.
  isLogStale = true;
  const filters = [...new URLSearchParams(location.search)].filter(([name, value]) => value && ["q", "task"].includes(name));
  return `${$("log").dataset.log}&${new URLSearchParams(filters)}`;
}
const reopenLog = $("log")?.dataset.log ? follow(logUrl, { open: clearStaleLog, log }) : undefined;

// Moves the focus to the Cancel button of a confirmation dialog when it opens.
document.addEventListener("toggle", ({ target }) => target.matches(".dialog:popover-open") && target.querySelector("button").focus(), true);

// Applies filters while the user types. The live stream delivers the filtered page.
let filterTimer;
document.addEventListener("input", ({ target: { form } }) => {
  if (form?.role !== "search" || !reopenPage) return;
  clearTimeout(filterTimer);
  filterTimer = setTimeout(() => {
    const url = `${location.pathname}?${new URLSearchParams(new FormData(form))}`;
    history.replaceState(null, "", url);
    live.search = new URLSearchParams({ of: url });
    reopenPage();
    reopenLog?.();
  }, 200);
});

// Charts. New metrics arrive every 15 seconds.
const charts = document.querySelector("[data-charts]");

async function refreshCharts() {
  if (!charts || document.hidden) return;
  const response = await fetch(charts.dataset.charts).catch(() => undefined);
  if (!response?.ok) return;
  const now = element(await response.text());
  for (const axis of now.querySelectorAll(".axis")) labelTimeAxis([...axis.children]);
  if (charts.firstElementChild) morph(charts.firstElementChild, now);
  else charts.append(now);
}

function labelTimeAxis(labels) {
  const times = labels.map((label) => new Date(label.dataset.time));
  const minutes = (times.at(-1) - times[0]) / 60000;
  const format = minutes > 4 * 1440 ? { month: "short", day: "numeric" }
    : minutes > 1500 ? { weekday: "short", hour: "2-digit", minute: "2-digit" }
    : { timeStyle: minutes < 10 ? "medium" : "short" };
  labels.forEach((label, at) => (label.textContent = times[at].toLocaleString([], { hourCycle: "h23", ...format })));
}

const pointer = create("div", { className: "pointer" });
const readout = create("div", { className: "readout" });
let selectedPoint = 0;

// Shows the value of the point that `choose` selects, and the changes next to it.
function showReadout(plot, choose, position) {
  const points = JSON.parse(plot.dataset.points);
  selectedPoint = Math.max(0, Math.min(points.length - 1, choose(points)));
  const [x, y, time, value] = points[selectedPoint];
  const isNear = (marker) => Math.abs(parseFloat(marker.getAttribute("x1")) - (position ?? x)) < 2;
  const changes = [...plot.querySelectorAll(".marker")].filter(isNear).map((marker) => marker.dataset.description);
  const unit = plot.parentElement.querySelector("small").textContent;
  readout.textContent = [`${value} ${unit}`, logTime.format(time), ...changes].join("\n");
  Object.assign(pointer.style, { left: `${x}%`, top: `${y}%` });
  Object.assign(readout.style, x < 50 ? { left: `${x + 2}%`, right: "" } : { left: "", right: `${102 - x}%` });
  plot.append(pointer, readout);
}

const hideReadout = () => [pointer, readout].forEach((one) => one.remove());
charts?.addEventListener("pointerleave", hideReadout);
charts?.addEventListener("focusout", hideReadout);
charts?.addEventListener("pointermove", ({ target, clientX }) => {
  const plot = target.closest(".plot");
  if (!plot) return hideReadout();
  const { left, width } = plot.getBoundingClientRect();
  const position = ((clientX - left) / width) * 100;
  const distance = ([x]) => Math.abs(x - position);
  showReadout(plot, (points) => points.reduce((best, point, at) => (distance(point) < distance(points[best]) ? at : best), 0), position);
});
charts?.addEventListener("keydown", ({ target, key }) => {
  const step = { ArrowLeft: -1, ArrowRight: 1 }[key];
  if (step && target.matches(".plot")) showReadout(target, (points) => (target.contains(pointer) ? selectedPoint + step : points.length));
});
charts?.addEventListener("click", ({ target: { dataset: { hours } } }) => {
  if (!hours) return;
  const url = new URL(charts.dataset.charts, location);
  url.searchParams.set("hours", hours);
  charts.dataset.charts = url;
  refreshCharts();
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
  const end = (text) => {
    close();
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
  const close = subscribe(`${target.dataset.shell}&rows=${rows}&columns=${columns}`, {
    shell(shellId) {
      id = shellId;
      // The first POST starts the shell.
      type("");
      state.textContent = "Connected. Press Ctrl+Alt+Escape to leave the terminal.";
      keys.focus();
    },
    screen(changed) {
      for (const [row, runs] of Object.entries(changed)) {
        screen.children[row]?.replaceChildren(...runs.map(([textContent, className]) => create("span", { textContent, className })));
      }
    },
    gone: end,
    end: () => end("Disconnected. The session was closed or the container has no shell."),
  });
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

renderTimes();
refreshCharts();
setInterval(renderTimes, 1000);
setInterval(refreshCharts, 15000);

// The query string is the version of the assets.
if (document.getElementById("gutter")) import(`./editor.js${new URL(import.meta.url).search}`);

// Removes the stack editor's drafts when they are no longer needed. This comes last, because it
// throws if storage is disabled.
document.querySelector("[action='/ui/logout']")?.addEventListener("submit", () => sessionStorage.clear());
const deployed = new URLSearchParams(location.hash.slice(1)).get("deployed");
if (deployed) {
  history.replaceState(null, "", location.pathname + location.search);
  sessionStorage.removeItem(`draft:${deployed}`);
}
