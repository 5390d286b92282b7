//! Builds the audit entries that record what a request changed and who sent it.

use std::collections::BTreeMap;

use shoal_api_types::v1::{self, FieldChange};
use shoal_model::release::{Origin, Release};
use shoal_model::variables;
use shoal_model::{
    AuditKind, AuditRecord, Author, MoveWrite, ObjectId, PinCause, PinChange, ServiceId, UpdateState,
};
use shoal_state::releases::ReleaseWrite;
use shoal_state::stacks::{self, StackWrite};
use shoal_state::store::{Command, EventKind, State, Write};

use crate::convert::changes::{Audience, FORCE_UPDATE, HIDDEN, Settings};
use crate::convert::dry_run::name_of;
use crate::convert::release::pending_changes;
use crate::convert::volume_move::move_json;

/// Maximum number of changed fields listed per object.
const DIFFERENCES_MAX: usize = 6;

/// The author of audit records.
pub(super) struct Client {
    pub(super) name: String,
    /// Hostname of the node that received the request.
    pub(super) node: String,
}

impl Client {
    pub(super) fn author(&self) -> Author {
        Author::Client { name: self.name.clone(), node: self.node.clone() }
    }

    pub(super) fn record(&self, kind: AuditKind, object: String, description: String) -> AuditRecord {
        AuditRecord { kind, object, ..AuditRecord::new(self.author(), description) }.truncated()
    }
}

/// Returns the name of an object for a record. The cluster stands for users, tokens and other things
/// that their descriptions name.
pub(super) fn object_name(object: ObjectId, before: &State, after: &State) -> String {
    match object {
        ObjectId::Cluster => "cluster".to_owned(),
        ObjectId::CONTAINERS => "containers".to_owned(),
        _ => name_of(object, before, after),
    }
}

/// Returns audit entries that describe `writes`, to be committed in the same command. Tasks are not
/// audited.
///
/// Writes that `state` rejects can still succeed after a concurrent change. Their record has
/// `request_line` and the names of the new objects.
pub(super) fn audit_entries(state: &State, writes: &[Write], by: &Client, request_line: &str) -> Vec<Write> {
    let mut after = state.clone();
    let command = Command { writes: writes.to_vec(), ..Command::default() };
    let Ok(applied) = after.apply(state.applied() + 1, 0, command) else {
        let created = writes.iter().filter_map(created_name).collect::<Vec<_>>().join(", ");
        return vec![Write::audit(None, by.record(AuditKind::Change, created, request_line.to_owned()))];
    };
    let mut objects: BTreeMap<ObjectId, EventKind> = BTreeMap::new();
    for event in applied.events.iter().filter(|event| event.kind != EventKind::StatusChanged) {
        objects.insert(event.object, event.kind);
    }
    let is_rollback = writes.iter().any(|write| match write {
        Write::ServiceUpdate(_, Some(status)) => matches!(status.state, UpdateState::RollbackStarted(_)),
        _ => false,
    });
    let audit_log =
        objects.into_iter().filter(|(object, _)| !matches!(object, ObjectId::Task(_) | ObjectId::Release(_)));
    audit_log
        .map(|(object, kind)| {
            let description = match kind {
                EventKind::Created => format!("created {}", name_of(object, state, &after)),
                EventKind::Removed => format!("removed {}", name_of(object, state, &after)),
                _ => changed(object, state, &after, is_rollback),
            };
            (object, description)
        })
        .chain(writes.iter().filter_map(|write| match write {
            Write::Rollout(id, _) => Some((ObjectId::Service(*id), "promoted the update".to_owned())),
            Write::ServiceUpdate(id, None) if writes.len() == 1 => {
                Some((ObjectId::Service(*id), "resumed the update".to_owned()))
            }
            Write::Release(write) => release_changed(state, write),
            Write::Stack(write) => stack_changed(state, write),
            Write::VolumePin(change) => pin_changed(state, change),
            Write::VolumeMove(write) => move_changed(state, write),
            _ => None,
        }))
        .map(|(object, description)| {
            Write::audit(
                object,
                by.record(AuditKind::Change, object_name(object, state, &after), description),
            )
        })
        .collect()
}

/// Returns the kind and name of the object that `write` creates, if any.
pub(super) fn created_name(write: &Write) -> Option<String> {
    match write {
        Write::ServiceCreate(service) => Some(format!("service {}", service.spec.name)),
        Write::NetworkCreate(network) => Some(format!("network {}", network.spec.name)),
        Write::ContentCreate(content) => Some(format!("{} {}", content.spec.kind, content.spec.name)),
        Write::Release(write) => match &**write {
            ReleaseWrite::Submit(release) => Some(format!("a release of stack {}", release.stack)),
            _ => None,
        },
        _ => None,
    }
}

/// Returns the audit entry for a client's change to releases.
fn release_changed(state: &State, write: &ReleaseWrite) -> Option<(ObjectId, String)> {
    let description = match write {
        ReleaseWrite::Submit(release) => submitted(state, release),
        ReleaseWrite::Cancel { id, .. } => {
            let release = state.releases().get(*id)?;
            format!("canceled release {} of stack {}", release.number, release.stack)
        }
        ReleaseWrite::RemoveAll { stack } => format!("removed the releases of stack {stack}"),
        ReleaseWrite::RemovePreview { stack, .. } => format!("removed the preview stack {stack}"),
        ReleaseWrite::Progress(_) | ReleaseWrite::DataRestored(_) => return None,
    };
    Some((ObjectId::Cluster, description))
}

/// Returns the audit entry for a change of a stack's record. It has names, but no values.
fn stack_changed(state: &State, write: &StackWrite) -> Option<(ObjectId, String)> {
    let description = match write {
        StackWrite::Variables { stack, variables: new, .. } => {
            let names = variables::names(&stacks::record(state, stack).variables.difference(new));
            (!names.is_empty())
                .then(|| format!("changed the variables of stack {stack}: {}", names.join(", ")))?
        }
        StackWrite::Remove { stack } => format!("deleted the settings and variables of stack {stack}"),
        StackWrite::Convert { .. } => return None,
    };
    Some((ObjectId::Cluster, description))
}

/// Describes a new release, which gets its number only when it is committed.
fn submitted(state: &State, release: &Release) -> String {
    let mut parts = vec![match release.origin {
        Origin::Deploy | Origin::ImageUpdate { .. } => {
            format!("submitted a release of stack {}", release.stack)
        }
        Origin::Rollback { to } => format!("submitted a rollback of stack {} to release {to}", release.stack),
    }];

    for service in pending_changes(state, release, Audience::Everyone) {
        parts.push(format!("{}: {}", service.name, differences(&service.fields)));
    }
    parts.join("; ")
}

/// Returns the audit entry for a change of a volume pin. The entry belongs to the pin's service, or
/// to the cluster if that service no longer exists.
fn pin_changed(state: &State, change: &PinChange) -> Option<(ObjectId, String)> {
    let PinChange { volume, service, from, to, cause } = change;
    let previous = state.volume_pin(volume, service).map(|pin| pin.hostname.as_str());
    let node = |id| name_of(ObjectId::Node(id), state, state);
    let description = match (previous, *to) {
        (_, Some(to)) if *cause == PinCause::User { is_forced: true } => {
            format!("pinned volume {volume} to {}, discarding any newer writes", node(to))
        }
        _ if from == to => return None,
        (None, to) => format!("pinned volume {volume} to {}", node(to?)),
        (Some(previous), Some(to)) => format!("pinned volume {volume} to {} (was {previous})", node(to)),
        (Some(previous), None) => format!("unpinned volume {volume} from node {previous}"),
    };
    Some((state.service_named(service).map_or(ObjectId::Cluster, |it| ObjectId::Service(it.id)), description))
}

fn changed(object: ObjectId, before: &State, after: &State, is_rollback: bool) -> String {
    let found = Settings::of(object, before).changes(&Settings::of(object, after), Audience::Everyone);
    let name = name_of(object, before, after);
    let description = match object {
        _ if !found.is_empty() => differences(&found),
        ObjectId::Service(id) if is_same_revision(before, after, id) => {
            format!("updated {name} without changes")
        }
        _ => format!("changed {name}"),
    };

    if is_rollback { format!("rolled back: {description}") } else { description }
}

fn is_same_revision(before: &State, after: &State, service: ServiceId) -> bool {
    let both = before.service(service).zip(after.service(service));
    both.is_some_and(|(old, new)| old.spec == new.spec && old.task_spec_version == new.task_spec_version)
}

/// Formats the first changed fields, and counts the others.
pub(crate) fn differences(fields: &[FieldChange]) -> String {
    let mut listed: Vec<String> = fields.iter().take(DIFFERENCES_MAX).map(difference).collect();
    if fields.len() > DIFFERENCES_MAX {
        listed.push(format!("{} more", fields.len() - DIFFERENCES_MAX));
    }
    listed.join(", ")
}

/// Formats one changed field, for example `image a:1 -> a:2`.
fn difference(FieldChange { field, from, to }: &FieldChange) -> String {
    match (from.as_str(), to.as_str()) {
        _ if field == FORCE_UPDATE => "restarted".to_owned(),
        _ if from == to => format!("{field} changed"),
        ("", HIDDEN) => format!("{field} added"),
        (HIDDEN, "") => format!("{field} removed"),
        ("", _) => format!("{field} {to}"),
        (_, "") => format!("{field} {from} -> none"),
        _ => format!("{field} {from} -> {to}"),
    }
}

/// Returns the description of a user's change to the moves, for the audit log.
fn move_changed(state: &State, write: &MoveWrite) -> Option<(ObjectId, String)> {
    let (action, moving) = match write {
        MoveWrite::Start(moving) => ("started", moving),
        MoveWrite::Advance { id, .. } => ("cancelled", state.volume_move(*id)?.as_ref()),
        MoveWrite::Copied { .. } => return None,
    };
    let v1::VolumeMove { volumes, source, target, .. } = move_json(state, moving);
    Some((
        ObjectId::Cluster,
        format!("{action} moving volume {} from {source} to {target}", volumes.join(", ")),
    ))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use shoal_model::{Service, ServiceMode, ServiceSpec, TaskSpec};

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

    fn audit_log(state: &mut State, mut writes: Vec<Write>) -> Vec<String> {
        let by = Client { name: "eva".into(), node: "h1".into() };
        let audit_entries = audit_entries(state, &writes, &by, "");
        let text = |write: &Write| match write {
            Write::Audit(_, record) => Some(record.description.clone()),
            _ => None,
        };
        let audit_log = audit_entries.iter().filter_map(text).collect();
        writes.extend(audit_entries);
        state.apply(state.applied() + 1, 1, Command { writes, ..Command::default() }).unwrap();
        audit_log
    }

    #[test]
    fn restart_and_promotion_are_described() {
        let (mut state, mut restarted) = (State::default(), spec("a:1", 1));
        audit_log(&mut state, vec![Write::ServiceCreate(Box::new(Service::new(WEB, restarted.clone())))]);
        Arc::make_mut(&mut restarted.task).force_update = 1;
        assert_eq!(audit_log(&mut state, vec![Write::ServiceSpec(WEB, restarted)]), ["restarted"]);
        assert_eq!(audit_log(&mut state, vec![Write::Rollout(WEB, None)]), ["promoted the update"]);
    }

    #[test]
    fn audit_entry_records_changes_but_hides_sensitive_values() {
        let mut state = State::default();
        let create = Write::ServiceCreate(Box::new(Service::new(WEB, spec("web:1", 2))));
        assert_eq!(audit_log(&mut state, vec![create]), ["created service web"]);
        let digest = format!("web:2@sha256:{}", "a1".repeat(32));
        let mut next = spec(&digest, 4);
        Arc::make_mut(&mut next.task).container.env = vec!["PASSWORD=other".into()];
        let entries_now = audit_log(&mut state, vec![Write::ServiceSpec(WEB, next)]);
        assert_eq!(
            entries_now,
            ["command changed, deploy.replicas 2 -> 4, environment.PASSWORD changed, \
              image web:1 -> web:2@sha256:a1a1a1a1a1a1"]
        );
        let changes = state.changes(ObjectId::Service(WEB));
        assert_eq!(changes.iter().map(|change| change.revision).collect::<Vec<_>>(), [Some(1), Some(2)]);
        assert_eq!(changes[1].by.to_string(), "eva on h1");
        assert_eq!(audit_log(&mut state, vec![Write::ServiceRemove(WEB)]), ["removed service web"]);
        assert_eq!(
            (state.changes(ObjectId::Service(WEB)).len(), state.changes(ObjectId::Cluster).len()),
            (0, 3)
        );
        let by = Client { name: String::new(), node: String::new() };
        let rejected = audit_entries(&state, &[Write::ServiceRemove(WEB)], &by, "DELETE /services/web");
        assert!(
            matches!(&rejected[..], [Write::Audit(None, it)] if it.description == "DELETE /services/web")
        );
    }
}
