//! Writes into the cluster's own history what a request changed, and who asked for it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use nix::unistd::{Uid, User};
use serde_json::Value;
use shoal_core::model::{Author, Note, PinChange, ServiceId, UpdateState};
use shoal_core::store::{Command, EventKind, ObjectId, State, Write};
use shoal_core::trends::readable;

use super::convert::forecast::{differences, name_of, settings};

/// Differences that are told of one object.
const DIFFERENCES_MAX: usize = 6;
/// Digits that are told of a digest.
const DIGEST_CHARS: usize = 12;

/// Who sends requests on a connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Caller {
    /// A user of this host, by the socket.
    User(u32),
    /// Whom a client certificate names.
    Certificate(String),
}

impl Caller {
    /// A user's name may come from far away: this may block.
    pub(super) fn name(&self) -> String {
        match self {
            Self::Certificate(name) => name.clone(),
            Self::User(id) => {
                let known = User::from_uid(Uid::from_raw(*id)).ok().flatten();
                known.map_or_else(|| format!("user {id}"), |user| user.name)
            }
        }
    }
}

/// What these writes do to the objects that people know, as further writes of the same command. None if the state would refuse them.
pub(super) fn notes(state: &State, writes: &[Write], by: &Author) -> Vec<Write> {
    let mut after = state.clone();
    let command = Command { writes: writes.to_vec(), ..Command::default() };
    let Ok(applied) = after.apply(state.applied() + 1, 0, command) else { return Vec::new() };
    let mut objects: BTreeMap<ObjectId, EventKind> = BTreeMap::new();
    for event in applied.events.iter().filter(|event| event.kind != EventKind::StatusChanged) {
        objects.insert(event.object, event.kind);
    }
    let is_rollback = writes.iter().any(|write| match write {
        Write::ServiceUpdate(_, Some(status)) => matches!(status.state, UpdateState::RollbackStarted(_)),
        _ => false,
    });
    let told = objects.into_iter().filter(|(object, _)| !matches!(object, ObjectId::Task(_)));
    told.map(|(object, kind)| {
        let what = match kind {
            EventKind::Created => format!("created {}", name_of(object, state, &after)),
            EventKind::Removed => format!("removed {}", name_of(object, state, &after)),
            _ => changed(object, state, &after, is_rollback),
        };
        (object, what)
    })
    .chain(writes.iter().filter_map(|write| match write {
        Write::VolumePin(change) => pin_changed(state, change),
        _ => None,
    }))
    .map(|(object, what)| Write::Note(object, Box::new(Note { by: by.clone(), what }.cut())))
    .collect()
}

/// Describes a pin change. It belongs to the history of its service, if that exists.
fn pin_changed(state: &State, change: &PinChange) -> Option<(ObjectId, String)> {
    let PinChange { volume, service, from, to, .. } = change;
    let previous = state.volume_pin(volume, service).map(|pin| pin.hostname.as_str());
    let node = |id| name_of(ObjectId::Node(id), state, state);
    let what = match (previous, *to) {
        _ if from == to => return None,
        (None, to) => format!("pinned volume {volume} to {}", node(to?)),
        (Some(previous), Some(to)) => format!("pinned volume {volume} to {} (was {previous})", node(to)),
        (Some(previous), None) => format!("unpinned volume {volume} from node {previous}"),
    };
    Some((state.service_named(service).map_or(ObjectId::Cluster, |it| ObjectId::Service(it.id)), what))
}

fn changed(object: ObjectId, before: &State, after: &State, is_rollback: bool) -> String {
    let mut found = Vec::new();
    differences("", &settings(object, before), &settings(object, after), &mut found);
    let more = found.len().saturating_sub(DIFFERENCES_MAX);
    let mut told: Vec<String> = found.iter().take(DIFFERENCES_MAX).map(difference).collect();
    if let ObjectId::Service(id) = object
        && let Some(env) = told.iter_mut().find(|told| *told == "Env changed")
    {
        *env = format!("Env {}", variables(before, after, id).join(" "));
    }
    if more > 0 {
        told.push(format!("{more} more"));
    }
    if told.is_empty() {
        told.push(format!("changed {}", name_of(object, before, after)));
    }
    let begin = if is_rollback { "rolled back: " } else { "" };
    format!("{begin}{}", told.join(", "))
}

/// Names of the variables that differ, without what they hold.
fn variables(before: &State, after: &State, service: ServiceId) -> Vec<String> {
    let of = |state: &State| -> BTreeSet<String> {
        let service = state.service(service);
        service.map(|service| service.spec.task.container.env.iter().cloned().collect()).unwrap_or_default()
    };
    let (before, after) = (of(before), of(after));
    let name = |variable: &String| variable.split('=').next().unwrap_or_default().to_owned();
    let names: BTreeSet<String> = before.symmetric_difference(&after).map(name).collect();
    names.into_iter().collect()
}

/// Fields whose values say nothing that only their owner may know. Of all others the name alone is told: passwords stand in arguments, health
/// checks, labels and addresses, too.
const OPEN_FIELDS: [&str; 22] = [
    "Availability",
    "Constraints",
    "Delay",
    "EndpointSpec.Mode",
    "EndpointSpec.Ports",
    "FailureAction",
    "Image",
    "Limits.MemoryBytes",
    "Limits.NanoCPUs",
    "MaxAttempts",
    "MaxConcurrent",
    "MaxReplicas",
    "Monitor",
    "Order",
    "Parallelism",
    "Replicas",
    "Reservations.MemoryBytes",
    "Reservations.NanoCPUs",
    "Role",
    "RestartPolicy.Condition",
    "StopGracePeriod",
    "TotalCompletions",
];

/// `Image a:1 -> a:2`
fn difference(found: &Value) -> String {
    let text = |key: &str| brief(found[key].as_str().unwrap_or_default());
    let field = text("Field");
    let name = match field.split_once("Labels.") {
        // Labels have points in their names.
        Some((_, label)) => label,
        None => field.rsplit('.').next().unwrap_or_default(),
    };
    let is_open = OPEN_FIELDS.iter().any(|open| {
        field.strip_suffix(open).is_some_and(|before| before.is_empty() || before.ends_with('.'))
    });
    match (with_unit(name, text("From")), with_unit(name, text("To"))) {
        _ if !is_open || field.contains("Labels.") => format!("{name} changed"),
        (from, to) if from.is_empty() => format!("{name} {to}"),
        (from, to) if to.is_empty() => format!("{name} {from} -> none"),
        (from, to) => format!("{name} {from} -> {to}"),
    }
}

/// The API's nanoseconds, bytes and billionths of a processor as people say them.
fn with_unit(field: &str, value: String) -> String {
    match (field, value.parse::<u64>()) {
        ("Delay" | "Monitor" | "StopGracePeriod", Ok(nanos @ 1..)) => {
            format!("{:?}", Duration::from_nanos(nanos))
        }
        ("MemoryBytes", Ok(bytes)) => readable::size(bytes as f64),
        ("NanoCPUs", Ok(nanos)) => format!("{} CPUs", nanos as f64 / 1e9),
        _ => value,
    }
}

/// With short digests.
fn brief(text: &str) -> String {
    match text.split_once("sha256:") {
        Some((before, digest)) => {
            let digest: String = digest.chars().take(DIGEST_CHARS).collect();
            format!("{before}sha256:{digest}")
        }
        None => text.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use shoal_core::model::{Service, ServiceMode, ServiceSpec, TaskSpec};

    use super::*;

    const WEB: ServiceId = ServiceId::from_u128(1);

    fn spec(image: &str, replicas: u64) -> ServiceSpec {
        let mut task = TaskSpec::default();
        task.container.image = image.into();
        task.container.env = vec!["PASSWORD=secret".into()];
        task.container.args = vec![format!("--password={image}")];
        ServiceSpec {
            name: "web".into(),
            labels: BTreeMap::new(),
            mode: ServiceMode::Replicated { replicas },
            task: Arc::new(task),
            update: None,
            rollback: None,
            endpoint: Default::default(),
        }
    }

    fn told(state: &mut State, mut writes: Vec<Write>) -> Vec<String> {
        let by = Author::Client { name: "eva".into(), node: "h1".into() };
        let notes = notes(state, &writes, &by);
        let text = |write: &Write| match write {
            Write::Note(_, note) => note.what.clone(),
            _ => String::new(),
        };
        let told = notes.iter().map(text).collect();
        writes.extend(notes);
        state.apply(state.applied() + 1, 1, Command { writes, ..Command::default() }).unwrap();
        told
    }

    #[test]
    fn what_people_do_is_told_with_both_values_and_no_variable() {
        let mut state = State::default();
        let create = Write::ServiceCreate(Box::new(Service::new(WEB, spec("web:1", 2))));
        assert_eq!(told(&mut state, vec![create]), ["created service web"]);
        let digest = format!("web:2@sha256:{}", "a1".repeat(32));
        let mut next = spec(&digest, 4);
        Arc::make_mut(&mut next.task).container.env = vec!["PASSWORD=other".into()];
        let told_now = told(&mut state, vec![Write::ServiceSpec(WEB, next)]);
        assert_eq!(
            told_now,
            ["Replicas 2 -> 4, Args changed, Env PASSWORD, Image web:1 -> web:2@sha256:a1a1a1a1a1a1"]
        );
        let changes = state.changes(ObjectId::Service(WEB));
        assert_eq!(changes.iter().map(|change| change.release).collect::<Vec<_>>(), [Some(1), Some(2)]);
        assert_eq!(changes[1].note.by.to_string(), "eva on h1");
        assert_eq!(told(&mut state, vec![Write::ServiceRemove(WEB)]), ["removed service web"]);
        assert_eq!(
            (state.changes(ObjectId::Service(WEB)).len(), state.changes(ObjectId::Cluster).len()),
            (0, 3)
        );
        assert!(notes(&state, &[Write::ServiceRemove(WEB)], &Author::Cluster).is_empty(), "it is refused");
    }

    #[test]
    fn times_and_sizes_have_their_units() {
        let told = |field, from, to| difference(&serde_json::json!({"Field": field, "From": from, "To": to}));
        assert_eq!(told("UpdateConfig.Monitor", "500000000", "5000000000"), "Monitor 500ms -> 5s");
        assert_eq!(told("Limits.MemoryBytes", "", "67108864"), "MemoryBytes 64 MB");
    }
}
