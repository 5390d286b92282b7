//! Reports replicas and backups that fail, are too old or do not exist.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use shoal_model::labels::{
    AT_MOST_ONE, ProtectionPolicy, Storage, VOLUME_BACKUP, VOLUME_REPLICAS, has_one_writer, written_volumes,
};
use shoal_model::units::format_duration;
use shoal_model::{NodeId, Service, ServiceId, ServiceSpec, Slot, Task, Timestamp, VolumeScope};

use super::group::{Group, groups};
use super::takeover::lost_time;
use crate::storage::node_names;
use crate::store::State;
use crate::tables::protection::WorkStatus;

/// Added to twice the interval, to get the age at which a copy is too old.
const SLACK: Duration = Duration::from_secs(60);
/// Time after which a first copy that is still in progress is reported.
const FIRST_COPY_TIME: Duration = Duration::from_secs(3600);
/// The cluster's backups count as daily, because each manager has its own interval.
const UPLOAD_INTERVAL: Duration = Duration::from_secs(24 * 3600);
const NO_DESTINATION: &str = "the cluster has no backup destination: run `shoal backup destination set`";

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProtectionAlert {
    /// The volumes that it concerns. Empty for the destination itself.
    pub volumes: BTreeSet<String>,
    /// The name of a service that requests the protection.
    pub service: Option<String>,
    /// Distinguishes the alerts of the same volumes.
    pub key: String,
    pub is_critical: bool,
    /// A complete sentence with the cause or the remedy.
    pub text: String,
}

/// The key, the severity and the text of an alert.
type Finding = (String, bool, String);

/// Returns all alerts.
#[must_use]
pub fn alerts(state: &State, now: Timestamp) -> Vec<ProtectionAlert> {
    let mut all = Vec::new();
    let mut add =
        |volumes: &BTreeSet<String>, service: Option<&Service>, (key, is_critical, text): Finding| {
            let (volumes, service) = (volumes.clone(), service.map(|it| it.spec.name.clone()));
            all.push(ProtectionAlert { volumes, service, key, is_critical, text });
        };
    if let Some(offsite) = &state.protection().offsite {
        let upload =
            overdue("upload", "the off-site backup of the cluster", &offsite.uploads, UPLOAD_INTERVAL, now);
        let subject = "the verification of the backups";
        let verification =
            overdue("verification", subject, &offsite.verification, offsite.verify_interval, now);
        let verification = verification.map(|(key, _, text)| (key, true, text));
        upload.into_iter().chain(verification).for_each(|it| add(&BTreeSet::new(), None, it));
    }
    let groups = groups(state);
    for group in &groups {
        let service = group.services.iter().find(|it| ProtectionPolicy::of(&it.spec.labels).is_some());
        of_group(state, group, now).into_iter().for_each(|it| add(&group.volumes, service.copied(), it));
    }
    for (volume, record) in &state.protection().volumes {
        if let Some(failure) = record.takeover.as_ref().and_then(|(_, status)| status.failure.as_ref()) {
            let text = format!(
                "failed to replace the data of volume {volume}: {}. To keep the present data, run `shoal volume \
                 pin {volume} NODE --force`",
                failure.message
            );
            add(&BTreeSet::from([volume.clone()]), None, ("takeover".into(), true, text));
        }
    }
    for service in state.services().filter(|it| ProtectionPolicy::of(&it.spec.labels).is_some()) {
        let tasks = state.tasks_of_service(service.id).filter(|it| state.is_running(it) && it.is_live());
        let tasks = tasks.filter(|task| now.since(task.meta.updated_at) > SLACK);
        let mounted = tasks.flat_map(|task| Storage::of(task, &service.spec.labels).volumes);
        for volume in mounted.map(|mount| mount.name).collect::<BTreeSet<_>>() {
            let group = groups.iter().find(|group| group.volumes.contains(&volume));
            let claim = group.and_then(|group| state.volume(&volume)?.claim_on(group.source).stamp);
            if claim.is_none() {
                let text = format!(
                    "volume {volume} cannot be copied: expected a volume of the local driver without options, \
                     on only one node"
                );
                add(&BTreeSet::from([volume]), Some(service), ("unsupported".into(), true, text));
            }
        }
    }
    all
}

/// Reports work that has failed, or whose last success is too old. Only the latter is critical.
fn overdue(
    key: &str,
    subject: &str,
    status: &WorkStatus,
    interval: Duration,
    now: Timestamp,
) -> Option<Finding> {
    let age_max = interval.saturating_mul(2).saturating_add(SLACK);
    let lateness = match (status.succeeded_at, status.requested_at) {
        (Some(at), _) if now.since(at) > age_max => {
            Some(format!("is {} old", format_duration(now.since(at))))
        }
        (None, Some(at)) if now.since(at) > age_max.max(FIRST_COPY_TIME) => {
            Some("has never completed".into())
        }
        _ => None,
    };
    let text = match (&lateness, status.failure.as_ref().map(|failure| &failure.message)) {
        (Some(lateness), Some(cause)) => format!("{subject} {lateness}: {cause}"),
        (Some(lateness), None) => format!("{subject} {lateness}"),
        (None, cause) => format!("{subject} has failed: {}", cause?),
    };
    Some((key.to_owned(), lateness.is_some(), text))
}

fn of_group(state: &State, group: &Group<'_>, now: Timestamp) -> Vec<Finding> {
    let (name, policy, mut found) = (group.name(), &group.policy, Vec::new());
    let Some(record) = group.volumes.first().map(|volume| state.protection().of(volume)) else {
        return found;
    };
    match &policy.backup {
        Some(_) if state.protection().offsite.is_none() => {
            found.push(("backup".into(), true, format!("volume {name} is not backed up: {NO_DESTINATION}")));
        }
        Some((interval, _)) => {
            found.extend(overdue(
                "backup",
                &format!("the backup of volume {name}"),
                &record.backups,
                *interval,
                now,
            ));
        }
        None => {}
    }
    if policy.replicas == 0 {
        return found;
    }
    let mut suitable = 0;
    for (id, replica) in record.replicas.iter().filter(|(id, _)| **id != group.source) {
        let subject = format!("the replica of volume {name} on node {}", name_of(state, *id));
        found.extend(overdue(
            &format!("replica-{id}"),
            &subject,
            &replica.updates,
            policy.replica_interval,
            now,
        ));
        let images = replica.images.failure.as_ref();
        found
            .extend(images.map(|it| {
                (format!("images-{id}"), false, format!("{subject} cannot start: {}", it.message))
            }));
        suitable += usize::from(state.node(*id).is_some_and(|node| group.suits(node)));
    }
    if suitable < policy.replicas && group.round(group.source).is_some() {
        let text = format!(
            "volume {name} has {suitable} of {} replicas: each needs an active node that can run its services \
             and has no volume of that name",
            policy.replicas
        );
        found.push(("replicas".into(), suitable == 0, text));
    }
    let writes = |task: &&Arc<Task>| !written_volumes(task).is_disjoint(&group.volumes);
    let unfenced =
        group.tasks_on(group.source).filter(writes).find(|it| it.is_live() && it.spec.lease.is_none());
    if let Some(task) = unfenced.filter(|_| policy.promote_max_age.is_some()) {
        let text = format!(
            "volume {name} is not promoted automatically, because task {} writes to it without {AT_MOST_ONE}",
            task.slot_name()
        );
        found.push(("promotion".into(), false, text));
    }
    found
}

fn name_of(state: &State, node: NodeId) -> String {
    node_names(state, &BTreeSet::from([node]))
}

/// Returns the volumes that pin an existing service, and that should have neither replicas nor
/// backups.
#[must_use]
pub fn unprotected_volumes(state: &State) -> Vec<&str> {
    let is_unprotected = |volume: &&str| {
        Group::of(state, volume).is_some_and(|it| !it.services.is_empty() && it.policy.copies() == 0)
    };
    state.volumes().map(|(name, _)| name).filter(is_unprotected).collect()
}

/// Describes the data of a volume that would be lost together with the nodes in `lost`. Returns
/// `None` if it is not pinned to one of them.
#[must_use]
pub fn loss_with_node(
    state: &State,
    volume: &str,
    lost: &BTreeSet<NodeId>,
    now: Timestamp,
) -> Option<String> {
    let source = state.volume(volume)?.pins.values().find(|pin| lost.contains(&pin.node))?.node;
    if state.volume(volume)?.copies.get(&source)?.scope == VolumeScope::Shared {
        return None;
    }
    let (record, group) = (state.protection().of(volume), Group::of(state, volume));
    let remaining = record.replicas.keys().filter(|node| !lost.contains(node));
    let points = remaining.filter_map(|node| Some((group.as_ref()?.current_point_on(*node)?.at, *node)));
    let time = |at| lost_time(state, source, at, now);
    Some(match (points.max(), record.backups.succeeded_at) {
        (Some((at, node)), backup) if backup <= Some(at) => {
            let is_automatic =
                group.and_then(|it| it.policy.promote_max_age).is_some_and(|max| time(at) <= max);
            let action = if is_automatic { "is promoted automatically" } else { "can be promoted" };
            let (time, node) = (format_duration(time(at)), name_of(state, node));
            format!("loses the writes of the last {time}; the replica on {node} {action}")
        }
        (_, Some(at)) => {
            format!("loses the writes of the last {}; a backup can be restored", format_duration(time(at)))
        }
        _ => "loses all data; it has no other replica and no backup".to_owned(),
    })
}

/// Returns warnings about the protection that a service requests.
#[must_use]
pub fn warnings(state: &State, spec: &ServiceSpec) -> Vec<String> {
    let mut keys = spec.task.container.mounts.iter().flat_map(|mount| mount.volume_labels.keys());
    let misplaced = keys.find(|key| [VOLUME_BACKUP.key, VOLUME_REPLICAS.key].contains(&key.as_str()));
    let mut warnings = Vec::from_iter(misplaced.map(|key| {
        format!("volume label {key} has no effect: set it on the service (--label, or `deploy.labels`)")
    }));
    let Some(policy) = ProtectionPolicy::of(&spec.labels) else { return warnings };
    if policy.backup.is_some() && state.protection().offsite.is_none() {
        warnings.push(format!("{VOLUME_BACKUP} has no effect yet, because {NO_DESTINATION}"));
    }
    let constraints = &spec.task.placement.constraints;
    let nodes = state.nodes().filter(|node| constraints.iter().all(|it| it.matches(node))).count();
    if policy.replicas > 0 && nodes <= policy.replicas {
        warnings.push(format!(
            "the volumes of {} and their replicas need {} nodes, but the cluster has {nodes} that satisfy its \
             constraints",
            spec.name,
            policy.replicas + 1
        ));
    }
    let volumes = Storage::of_slot(ServiceId::default(), spec, Slot::Replica(1)).volumes;
    let common = volumes.iter().find(|it| !it.is_per_slot && !has_one_writer(&spec.mode));
    warnings.extend(common.map(|mount| {
        format!(
            "the tasks of {} can each have their own volume {1}, and such volumes are not copied: name it \
             {1}-{{{{.Task.Slot}}}}",
            spec.name, mount.name
        )
    }));
    warnings
}
