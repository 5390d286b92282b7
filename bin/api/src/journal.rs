//! Converts cluster events to Docker's event format and keeps recent ones for `since` queries.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use serde_json::json;
use shoal_actors::api::{EventStream, NodeApi};
use shoal_model::{ContentKind, Node, ObjectId, Service, ServiceMode, TaskId, Timestamp};
use shoal_state::store::{Event, EventKind, State};
use tokio::sync::broadcast;
use tokio::sync::broadcast::error::RecvError;

use super::convert::docker_names;
use crate::http::query::Filters;

/// Capacity of both the event history and the subscriber channel.
const ENTRIES_MAX: usize = 1_024;
/// Type of the events for stopped tasks. Docker has no such type.
const TASK: &str = "task";
/// Interval at which a non-manager checks whether it has become a manager.
const ROLE_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Filters that match any kind of object by ID or name prefix.
const BY_OBJECT: [&str; 11] = [
    "config",
    "container",
    "daemon",
    "image",
    "network",
    "node",
    "plugin",
    "secret",
    "service",
    "volume",
    "builder",
];

/// An event in Docker's format.
#[derive(Debug, Clone)]
pub(super) struct Entry {
    pub(super) at: Timestamp,
    kind: &'static str,
    action: &'static str,
    id: String,
    name: String,
    /// The event as JSON, including the trailing newline.
    pub(super) line: Bytes,
}

impl Entry {
    fn new(
        at: Timestamp,
        kind: &'static str,
        action: &'static str,
        id: String,
        attributes: &Attributes,
    ) -> Self {
        let nanos = i128::from(at.0) * 1_000_000;
        let name = attributes.get("name").cloned().unwrap_or_default();
        let mut line = json!({
            "Type": kind,
            "Action": action,
            "Actor": { "ID": id, "Attributes": attributes },
            "scope": "swarm",
            "time": at.0 / 1000,
            "timeNano": i64::try_from(nanos).unwrap_or(i64::MAX),
        })
        .to_string();
        line.push('\n');
        Self { at, kind, action, id, name, line: line.into() }
    }

    /// Returns whether the event matches `filters`.
    pub(super) fn fits(&self, filters: &Filters) -> bool {
        filters.any("scope", |scope| scope == "swarm")
            && filters.any("type", |wanted| wanted == self.kind)
            && filters.any("event", |wanted| wanted == self.action)
            // Cluster events have no labels.
            && !filters.has("label")
            && BY_OBJECT.iter().all(|filter| {
                filters.any(filter, |wanted| self.id.starts_with(wanted) || self.name.starts_with(wanted))
            })
    }
}

#[derive(Debug)]
pub(super) struct Journal {
    entries: Mutex<VecDeque<Arc<Entry>>>,
    sender: broadcast::Sender<Arc<Entry>>,
    is_attached: Mutex<bool>,
}

impl Default for Journal {
    fn default() -> Self {
        let sender = broadcast::channel(ENTRIES_MAX).0;
        Self { entries: Mutex::default(), sender, is_attached: Mutex::new(false) }
    }
}

impl Journal {
    /// Records cluster events until this node stops being a manager. Does nothing if already
    /// recording or if this node is not a manager.
    pub(super) fn attach(self: &Arc<Self>, api: &Arc<dyn NodeApi>) {
        let mut is_attached = self.is_attached.lock();
        if *is_attached {
            return;
        }
        let (Ok(events), Ok(state)) = (api.events(), api.state()) else { return };
        *is_attached = true;
        let (journal, api) = (Arc::clone(self), Arc::clone(api));
        tokio::spawn(async move {
            let mut writer = Writer::new(state);
            journal.follow(events, &api, &mut writer).await;
            // The node may next be in another cluster, or replay the log of this one.
            journal.entries.lock().clear();
            *journal.is_attached.lock() = false;
        });
    }

    /// Runs forever, attaching the journal whenever this node becomes a manager.
    pub(super) async fn keep(self: Arc<Self>, api: Arc<dyn NodeApi>) {
        loop {
            self.attach(&api);
            tokio::time::sleep(ROLE_POLL_INTERVAL).await;
            api.until_manager().await;
        }
    }

    /// Returns the recorded events since `since` (none if it is `None`) and a receiver for later
    /// ones, with no gap between the two.
    pub(super) fn read(
        &self,
        since: Option<Timestamp>,
    ) -> (Vec<Arc<Entry>>, broadcast::Receiver<Arc<Entry>>) {
        let entries = self.entries.lock();
        let past = entries.iter().filter(|entry| since.is_some_and(|since| entry.at >= since));
        (past.cloned().collect(), self.sender.subscribe())
    }

    async fn follow(&self, mut events: EventStream, api: &Arc<dyn NodeApi>, writer: &mut Writer) {
        loop {
            match events.recv().await {
                Ok(batch) => {
                    let Ok(after) = api.state() else { return };
                    writer.entries(&batch, after).into_iter().for_each(|entry| self.add(entry));
                }
                Err(RecvError::Lagged(_)) => {
                    let Ok(state) = api.state() else { return };
                    *writer = Writer::new(state);
                }
                Err(RecvError::Closed) => return,
            }
        }
    }

    fn add(&self, entry: Entry) {
        let entry = Arc::new(entry);
        let mut entries = self.entries.lock();
        if entries.len() == ENTRIES_MAX {
            // If task events fill more than half of the history, evict those first, so that
            // updating a large service does not displace all other events.
            let is_flooded = entries.iter().filter(|entry| entry.kind == TASK).count() > ENTRIES_MAX / 2;
            let oldest = entries.iter().position(|entry| !is_flooded || entry.kind == TASK);
            entries.remove(oldest.unwrap_or_default());
        }
        entries.push_back(Arc::clone(&entry));
        // Sending only fails if there are no subscribers.
        let _ = self.sender.send(entry);
    }
}

/// Builds journal entries by comparing consecutive states.
struct Writer {
    before: State,
    /// Last known object names. An object may be removed before its event is processed.
    names: BTreeMap<ObjectId, String>,
    /// Tasks whose stop record has been published, or predates this writer.
    stopped: BTreeSet<TaskId>,
}

/// Returns the name of every service, network, node, secret and config.
fn names(state: &State) -> BTreeMap<ObjectId, String> {
    let services = state.services().map(|s| (ObjectId::Service(s.id), s.spec.name.clone()));
    let networks = state.networks().map(|n| (ObjectId::Network(n.id), n.spec.name.clone()));
    let nodes = state.nodes().map(|n| (ObjectId::Node(n.id), n.name().to_owned()));
    let contents =
        [ContentKind::Secret, ContentKind::Config].into_iter().flat_map(|kind| state.contents(kind));
    let contents = contents.map(|c| (ObjectId::Content(c.id), c.spec.name.clone()));
    services.chain(networks).chain(nodes).chain(contents).collect()
}

impl Writer {
    fn new(state: State) -> Self {
        let stopped =
            state.tasks().map(|task| task.id).filter(|id| state.stop_record(*id).is_some()).collect();
        Self { names: names(&state), stopped, before: state }
    }

    fn entries(&mut self, batch: &[Event], after: State) -> Vec<Entry> {
        // Skip further status events for a node in the same batch, such as a volume report. They
        // would repeat the same changed attributes.
        let mut nodes = BTreeSet::new();
        let is_new = |event: &&Event| match event.object {
            ObjectId::Node(id) => nodes.insert(id) || event.kind != EventKind::StatusChanged,
            _ => true,
        };
        let entries = batch.iter().filter(is_new).filter_map(|event| self.entry(event, &after)).collect();
        self.before = after;
        entries
    }

    fn entry(&mut self, event: &Event, after: &State) -> Option<Entry> {
        let (kind, id, mut attributes) = match event.object {
            ObjectId::Service(id) => {
                let (old, new) = (self.before.service(id), after.service(id));
                (
                    "service",
                    id.to_string(),
                    service_attributes(old.map(AsRef::as_ref), new.map(AsRef::as_ref)),
                )
            }
            ObjectId::Node(id) => {
                let (old, new) = (self.before.node(id), after.node(id));
                ("node", id.to_string(), node_attributes(old.map(AsRef::as_ref), new.map(AsRef::as_ref)))
            }
            ObjectId::Network(id) => {
                let known = after.network(id).or_else(|| self.before.network(id));
                let name = known.map(|network| ("name".to_owned(), network.spec.name.clone()));
                ("network", id.to_string(), name.into_iter().collect())
            }
            ObjectId::Content(id) => {
                let known = after.content(id).or_else(|| self.before.content(id))?;
                let kind = if known.spec.kind == ContentKind::Secret { "secret" } else { "config" };
                (kind, id.to_string(), Attributes::from([("name".to_owned(), known.spec.name.clone())]))
            }
            ObjectId::Task(id) => return self.stop_entry(id, event, after),
            ObjectId::Cluster | ObjectId::Attachment(_) | ObjectId::Container(_) | ObjectId::Release(_) => {
                return None;
            }
        };
        match attributes.get("name").filter(|_| event.kind != EventKind::Removed) {
            Some(name) => {
                self.names.insert(event.object, name.clone());
            }
            None => {
                let known = if event.kind == EventKind::Removed {
                    self.names.remove(&event.object)
                } else {
                    self.names.get(&event.object).cloned()
                };
                attributes.extend(known.map(|name| ("name".to_owned(), name)));
            }
        }
        let action = match event.kind {
            EventKind::Created => "create",
            EventKind::Removed => "remove",
            EventKind::SpecChanged => "update",
            EventKind::StatusChanged if attributes.len() > 1 => "update",
            EventKind::StatusChanged => return None,
        };
        Some(Entry::new(event.at, kind, action, id, &attributes))
    }

    /// Returns the `stop` event for a task's stop record, at most once per task. Published tasks
    /// are tracked in `stopped`, because `after` may be ahead of `event` and a comparison with
    /// `before` would then miss records.
    fn stop_entry(&mut self, id: TaskId, event: &Event, after: &State) -> Option<Entry> {
        let is_published = if event.kind == EventKind::Removed {
            self.stopped.remove(&id)
        } else {
            self.stopped.contains(&id)
        };
        if is_published {
            return None;
        }
        let state = [after, &self.before].into_iter().find(|state| state.stop_record(id).is_some())?;
        let (task, record) = (state.task(id)?, state.stop_record(id)?);
        if event.kind != EventKind::Removed {
            self.stopped.insert(id);
        }
        let node = task.node_id.and_then(|id| self.names.get(&ObjectId::Node(id)).cloned());
        let attributes = [
            ("name", Some(task.slot_name())),
            ("service", Some(task.service_name.to_string())),
            ("node", node.or_else(|| task.node_id.map(|id| id.to_string()))),
            ("reason", Some(record.reason.clone())),
        ];
        let attributes = attributes.into_iter().filter_map(|(key, value)| Some((key.to_owned(), value?)));
        Some(Entry::new(record.at, TASK, "stop", id.to_string(), &attributes.collect()))
    }
}

type Attributes = BTreeMap<String, String>;

/// Adds `key.old` and `key.new` if the value changed. Adds nothing for a new object, and omits an
/// empty old value.
fn differ(attributes: &mut Attributes, key: &str, old: Option<String>, new: String) {
    if let Some(old) = old.filter(|old| *old != new) {
        if !old.is_empty() {
            attributes.insert(format!("{key}.old"), old);
        }
        attributes.insert(format!("{key}.new"), new);
    }
}

fn service_attributes(old: Option<&Service>, new: Option<&Service>) -> Attributes {
    // If the service was created and removed between the two states, its name is unknown.
    let Some(known) = new.or(old) else { return Attributes::new() };
    let mut attributes = Attributes::from([("name".to_owned(), known.spec.name.clone())]);
    let Some(new) = new else { return attributes };
    let replicas = |service: &Service| match service.spec.mode {
        ServiceMode::Replicated { replicas } => replicas.to_string(),
        _ => String::new(),
    };
    let image = |service: &Service| service.spec.task.container.image.clone();
    let update = |service: &Service| {
        service.update.as_ref().map(|u| docker_names::update_state(u).to_owned()).unwrap_or_default()
    };
    differ(&mut attributes, "replicas", old.map(replicas), replicas(new));
    differ(&mut attributes, "image", old.map(image), image(new));
    differ(&mut attributes, "updatestate", old.map(update), update(new));
    attributes
}

fn node_attributes(old: Option<&Node>, new: Option<&Node>) -> Attributes {
    // If the node was added and removed between the two states, its name is unknown.
    let Some(known) = new.or(old) else { return Attributes::new() };
    let mut attributes = Attributes::from([("name".to_owned(), known.name().to_owned())]);
    let Some(new) = new else { return attributes };
    let state = |node: &Node| docker_names::node_state(node.status.state).to_owned();
    let availability = |node: &Node| docker_names::availability(node.spec.availability);
    differ(&mut attributes, "state", old.map(state), state(new));
    let conditions =
        |node: &Node| node.status.conditions.iter().map(|it| it.name()).collect::<Vec<_>>().join(",");
    differ(&mut attributes, "conditions", old.map(conditions), conditions(new));
    if attributes.contains_key("conditions.new") && new.status.is_degraded() {
        attributes.insert("message".to_owned(), new.status.message());
    }
    differ(&mut attributes, "availability", old.map(availability), availability(new));
    differ(&mut attributes, "role", old.map(|n| n.role.to_string()), new.role.to_string());
    differ(&mut attributes, "desired-role", old.map(|n| n.spec.role.to_string()), new.spec.role.to_string());
    attributes
}
