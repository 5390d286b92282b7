// A shared worker that carries the event streams of all tabs over one connection, because browsers
// allow only six per host. Tabs send {id, url} to subscribe and {id} to unsubscribe, and receive
// {id, name, data}. The name "open" starts a stream, and "end" ends it for any reason.
const EVENTS = ["patch", "log", "shell", "screen", "gone", "end"];
const subscriptions = new Map();
let source, channel;
let nextKey = 0;

function deliver(key, name, data) {
  const subscription = subscriptions.get(key);
  subscription?.port.postMessage({ id: subscription.id, name, data });
  if (name === "end") subscriptions.delete(key);
}

function disconnect() {
  source?.close();
  source = channel = undefined;
  for (const key of [...subscriptions.keys()]) deliver(key, "end");
}

// Returns a promise of the channel's ID.
function connect() {
  source = new EventSource("/ui/streams");
  source.onerror = disconnect;
  for (const name of EVENTS) source.addEventListener(name, (event) => deliver(Number(event.lastEventId), name, event.data));
  return new Promise((resolve) => source.addEventListener("channel", (event) => resolve(JSON.parse(event.data))));
}

async function post(key, url = "") {
  const query = new URLSearchParams({ channel: await (channel ??= connect()), key, url });
  return (await fetch(`/ui/streams?${query}`, { method: "POST" }).catch(() => undefined))?.status;
}

async function subscribe(port, id, url) {
  const key = nextKey++;
  const subscription = { port, id, posted: post(key, url) };
  subscriptions.set(key, subscription);
  const status = await subscription.posted;
  // 409 means that the channel belongs to an earlier login.
  if (status === 409) disconnect();
  else deliver(key, status === 204 ? "open" : "end");
}

function unsubscribe(port, id) {
  for (const [key, subscription] of subscriptions) {
    if (subscription.port !== port || subscription.id !== id) continue;
    subscriptions.delete(key);
    subscription.posted.then(() => channel && post(key));
  }
}

onconnect = ({ ports: [port] }) => {
  port.onmessage = ({ data: { id, url } }) => (url ? subscribe(port, id, url) : unsubscribe(port, id));
};
