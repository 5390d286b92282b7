// Text formatting for times, events and tooltips.

function seconds(us, digits = 6) {
  return (us / 1e6).toFixed(digits);
}

function span(us) {
  if (us < 1000) return `${Math.round(us)} µs`;
  if (us < 1e6) return `${(us / 1e3).toFixed(us < 1e4 ? 2 : 1)} ms`;
  return `${(us / 1e6).toFixed(us < 1e7 ? 3 : 2)} s`;
}

const EVENT_TEXTS = {
  up: (w) => `h${w.host} starts`,
  down: (w) => `h${w.host} ${w.killed ? "is killed" : "stopped"}`,
  held: (w) => `h${w.host} ${w.held ? "is paused" : "resumes"}`,
  message: (w, at) => `h${w.from} → h${w.to} ${w.label} ${w.arrived_us === null ? "LOST" : span(w.arrived_us - at)}`,
  fault: (w) => `fault: ${w.text}`,
  healed: (w, at, thing) => `healed: ${thing ? thing.text : "an earlier fault"}`,
  leads: (w) => `h${w.host} is leader in term ${w.term}`,
  follows: (w) => `h${w.host} is no longer leader`,
  task: (w) => `h${w.host} ${w.task} ${w.step}`,
  operation: (w) => `client at h${w.host}: ${w.text}: ${w.answer}`,
  broken: (w) => `BROKEN ${w.checker}: ${w.text}`,
  note: (w) => `${w.host === null ? "" : `h${w.host} `}${w.text}`,
};

function eventText(event, thing) {
  const text = EVENT_TEXTS[event.what.kind];
  return text ? text(event.what, event.at_us, thing) : JSON.stringify(event.what);
}

function fromTo(thing, open) {
  const from = thing.from < model.from ? "from before the window" : seconds(thing.from);
  return `${from} to ${open ? "the end" : `${seconds(thing.to)} (${span(thing.to - thing.from)})`}`;
}

function lifeText(part) {
  if (part.state === "down") return part.killed ? "is killed" : "is stopped";
  return part.state === "held" ? "is paused" : "is up";
}

// Tooltip title and detail line for each class of item.
const THING_TEXTS = {
  life: (t) => [`h${t.lane.host} ${lifeText(t)}`, fromTo(t, t.to >= model.to)],
  leaders: (t) => [`h${t.lane.host} is leader in term ${t.term}`, fromTo(t, t.to >= model.to)],
  faults: (t) => [t.text, `${fromTo(t, t.healed === null)} · ${t.all ? "all hosts" : t.lanes.map((lane) => `h${lane.host}`).join(" ")}`],
  tasks: (t) => [`${t.task} on h${t.lane.host}`, t.steps.map((s) => `${s.step} ${seconds(s.at)}`).join(" · ")],
  operations: (t) => [`${t.text}: ${t.answer}`, `${seconds(t.at)} · sent to h${t.lane.host}`],
  notes: (t) => [t.text, `${seconds(t.at)}${t.lane ? ` · h${t.lane.host}` : ""}`],
  broken: (t) => [`${t.checker}: ${t.text}`, `${seconds(t.at)} · violation`],
  messages: (t) => [`${t.label} h${t.a.host} → h${t.b.host}`,
    t.lost ? `sent ${seconds(t.at)} · LOST · ${t.bytes} bytes` : `${seconds(t.at)} → ${seconds(t.to)} · ${span(t.to - t.at)} · ${t.bytes} bytes`],
  traffic: (t) => [`h${t.lane.host} received ${t.received} messages${t.lost ? `, ${t.lost} LOST` : ""}`,
    `within ${span(t.to - t.from)} from ${seconds(Math.max(t.from, model.from))}`],
  bundle: (t) => [`${t.count} messages h${t.a.host} → h${t.b.host}${t.lost ? `, ${t.lost} LOST` : ""}`,
    `${seconds(t.at, 3)} to ${seconds(t.last, 3)} · ${t.bytes} bytes · ${counts(t.labels)}`],
};

function counts(labels) {
  return [...labels].sort((a, b) => b[1] - a[1]).map(([name, n]) => `${n} ${name}`).join(", ");
}

function thingText(thing) {
  return THING_TEXTS[thing.count ? "bundle" : thing.cls](thing);
}
