//! Reports replicas and backups that fail, are too old or do not exist.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use shoal_model::labels::{
    AT_MOST_ONE, ProtectionPolicy, Storage, VOLUME_BACKUP, VOLUME_PAUSE, VOLUME_REPLICAS, has_one_writer,
    written_volumes,
};
use shoal_model::problems::{Problem, ProblemKind, Subject};
use shoal_model::units::format_duration;
use shoal_model::{NodeId, ServiceId, ServiceSpec, Slot, Task, Timestamp, VolumeScope};

use super::commands::timeout_warning;
use super::emptying::kept_name;
use super::group::{Group, groups};
use super::pause::long_pause;
use super::read_only::READ_ONLY;
use super::takeover::{has_inconsistent_replica, lost_time};
use crate::storage::{node_names, storage_of};
use crate::store::State;
use crate::tables::protection::{Failure, WorkStatus};

/// Added to twice the interval, to get the age at which a copy is too old.
const SLACK: Duration = Duration::from_secs(60);
/// Time after which a first copy that is still in progress is reported.
const FIRST_COPY_TIME: Duration = Duration::from_secs(3600);
/// The cluster's backups count as daily, because each manager has its own interval.
const UPLOAD_INTERVAL: Duration = Duration::from_secs(24 * 3600);
const NO_DESTINATION: &str =
    "the cluster has no backup destination: run `shoal cluster backup destination set`";

/// Returns the problems of the backup destination and of all protected volumes.
#[must_use]
pub fn problems(state: &State, now: Timestamp) -> Vec<Problem> {
    let groups = groups(state);

    let mut found = of_destination(state, now);
    for group in &groups {
        found.extend(of_group(state, group, now));
        found.extend(super::drill::problem(state, group, now));
    }
    found.extend(failed_takeovers(state));
    found.extend(emptied_volumes(state));
    found.extend(unsupported_volumes(state, &groups, now));
    found.extend(super::mounts::problems(state));

    found
}

/// Returns the age beyond which a copy that is updated at this interval is too old.
#[must_use]
pub const fn copy_age_max(interval: Duration) -> Duration {
    interval.saturating_mul(2).saturating_add(SLACK)
}

/// Work that has failed, or whose last success is too old.
struct Lapse {
    cause: String,
    is_too_old: bool,
}

impl Lapse {
    /// `work` names the work, as in `the backup of volume data`.
    fn of(work: &str, status: &WorkStatus, interval: Duration, now: Timestamp) -> Option<Self> {
        let age_max = copy_age_max(interval);
        let lateness = match (status.succeeded_at, status.requested_at) {
            (Some(at), _) if now.since(at) > age_max => {
                Some(format!("is {} old", format_duration(now.since(at))))
            }
            (None, Some(at)) if now.since(at) > age_max.max(FIRST_COPY_TIME) => {
                Some("has never completed".into())
            }
            _ => None,
        };

        let cause = match (&lateness, status.failure.as_ref().map(Failure::summary)) {
            (Some(lateness), Some(cause)) => format!("{work} {lateness}: {cause}"),
            (Some(lateness), None) => match status.waits_for {
                Some(wait) => format!("{work} {lateness}: it is waiting for {}", wait.text()),
                None => format!("{work} {lateness}"),
            },
            (None, cause) => format!("{work} has failed: {}", cause?),
        };
        Some(Self { cause, is_too_old: lateness.is_some() })
    }

    /// A failure alone is only a warning.
    fn into_problem(self, kind: ProblemKind, subject: Subject) -> Problem {
        Problem::new(kind, subject, self.cause).critical_if(self.is_too_old)
    }
}

/// Returns why the cluster cannot store any backup.
fn backup_obstacle(state: &State) -> Option<&'static str> {
    match &state.protection().offsite {
        Some(offsite) => offsite.is_read_only.then_some(READ_ONLY),
        None => Some(NO_DESTINATION),
    }
}

fn of_destination(state: &State, now: Timestamp) -> Vec<Problem> {
    let Some(offsite) = &state.protection().offsite else { return Vec::new() };
    if offsite.is_read_only {
        let cause = "this cluster stores no backups, because it only reads from the backup destination";
        return vec![Problem::new(ProblemKind::DestinationReadOnly, Subject::Cluster, cause.to_owned())];
    }
    let mut found = Vec::new();

    let work = "the off-site backup of the cluster";
    if let Some(lapse) = Lapse::of(work, &offsite.uploads, UPLOAD_INTERVAL, now) {
        found.push(lapse.into_problem(ProblemKind::UploadFailing, Subject::Cluster));
    }

    if let Some(failure) = &offsite.retention.failure {
        let cause = format!("the retention of backups has failed: {}", failure.message);
        found.push(Problem::new(ProblemKind::RetentionFailing, Subject::Cluster, cause));
    }

    let work = "the verification of the backups";
    if let Some(lapse) = Lapse::of(work, &offsite.verification, offsite.verify_interval, now) {
        found.push(Problem::new(ProblemKind::VerificationFailing, Subject::Cluster, lapse.cause));
    }

    found
}

fn failed_takeovers(state: &State) -> impl Iterator<Item = Problem> {
    state.protection().volumes.iter().filter_map(|(volume, record)| {
        let (takeover, status) = record.takeover.as_ref()?;
        let failure = &status.failure.as_ref()?.message;

        let copies = state.volume(volume)?.copies.iter().filter_map(|(node, copy)| Some((*node, copy.stamp?)));
        let earlier = copies.filter(|(_, stamp)| stamp.id == takeover.stamp.id && takeover.reverts.is_none());
        let remedy = earlier.max_by_key(|(_, stamp)| stamp.version()).map(|(node, _)| {
            let node = name_of(state, node);
            format!(". Node {node} has the previous data: to keep it, run `shoal volume pin {volume} {node} --force`")
        });

        let cause = format!("failed to replace the data of volume {volume}: {failure}{}", remedy.unwrap_or_default());
        Some(Problem::new(ProblemKind::TakeoverFailed, subject_of(state, volume), cause))
    })
}

fn emptied_volumes(state: &State) -> impl Iterator<Item = Problem> {
    state.protection().volumes.iter().filter_map(|(volume, record)| {
        let cause = record.replicas.iter().find_map(|(node, replica)| {
            let kept = kept_name(volume, replica.point?.kept_at?);
            // A user ends the alert by removing that volume.
            let exists = state.volume(&kept)?.copies.contains_key(node);
            let node = name_of(state, *node);
            exists.then(|| {
                format!("volume {volume} has lost all its files: node {node} keeps them as volume {kept}")
            })
        })?;
        Some(Problem::new(ProblemKind::VolumeEmptied, subject_of(state, volume), cause))
    })
}

fn subject_of(state: &State, volume: &str) -> Subject {
    let mut pinned = state.volume(volume).into_iter().flat_map(|it| it.pins.keys());
    let service = pinned.find(|name| state.service_named(name).is_some()).cloned();
    Subject::Volumes { names: [volume.to_owned()].into(), service }
}

fn unsupported_volumes(state: &State, groups: &[Group<'_>], now: Timestamp) -> Vec<Problem> {
    let mut found = Vec::new();

    for service in state.services().filter(|it| ProtectionPolicy::of(&it.spec.labels).is_some()) {
        let tasks = state.tasks_of_service(service.id).filter(|it| state.is_running(it) && it.is_live());
        let tasks = tasks.filter(|task| now.since(task.meta.updated_at) > SLACK);
        let mounted = tasks.flat_map(|task| storage_of(state, service, task).volumes);

        for volume in mounted.map(|mount| mount.name).collect::<BTreeSet<_>>() {
            let group = groups.iter().find(|group| group.volumes.contains(&volume));
            let claim = group.and_then(|group| state.volume(&volume)?.claim_on(group.source).stamp);
            if claim.is_some() {
                continue;
            }

            let cause = format!(
                "volume {volume} cannot be copied: expected a volume of the local driver without options, \
                 on only one node"
            );
            let subject =
                Subject::Volumes { names: [volume].into(), service: Some(service.spec.name.clone()) };
            found.push(Problem::new(ProblemKind::VolumeUnsupported, subject, cause));
        }
    }

    found
}

fn of_group(state: &State, group: &Group<'_>, now: Timestamp) -> Vec<Problem> {
    let Some(record) = group.volumes.first().map(|volume| state.protection().of(volume)) else {
        return Vec::new();
    };
    let name = group.name();
    let policy = &group.policy;
    let subject = || {
        let service = group.services.iter().find(|it| ProtectionPolicy::of(&it.spec.labels).is_some());
        Subject::Volumes { names: group.volumes.clone(), service: service.map(|it| it.spec.name.clone()) }
    };
    let mut found = Vec::new();

    match (&policy.backup, backup_obstacle(state)) {
        (Some(_), Some(obstacle)) => {
            let cause = format!("volume {name} is not backed up: {obstacle}");
            found.push(Problem::new(ProblemKind::VolumeBackupFailing, subject(), cause).critical_if(true));
        }
        (Some(backup), None) => {
            let lapse =
                Lapse::of(&format!("the backup of volume {name}"), &record.backups, backup.interval, now);
            found.extend(lapse.map(|it| it.into_problem(ProblemKind::VolumeBackupFailing, subject())));
        }
        (None, _) => {}
    }
    found.extend(long_pause(state, group, subject()));
    if policy.replicas == 0 {
        return found;
    }

    let mut suitable = 0;
    for (id, replica) in record.replicas.iter().filter(|(id, _)| **id != group.source) {
        let work = format!("the replica of volume {name} on node {}", name_of(state, *id));
        if let Some(lapse) = Lapse::of(&work, &replica.updates, policy.replica_interval, now) {
            found.push(
                lapse.into_problem(ProblemKind::ReplicaFailing, subject()).with_instance(id.to_string()),
            );
        }
        if let Some(failure) = &replica.images.failure {
            let cause = format!("{work} cannot start: {}", failure.message);
            let problem = Problem::new(ProblemKind::ReplicaImageMissing, subject(), cause);
            found.push(problem.with_instance(id.to_string()));
        }
        suitable += usize::from(state.node(*id).is_some_and(|node| group.suits(node)));
    }

    if suitable < policy.replicas && group.round(group.source).is_some() {
        let cause = format!(
            "volume {name} on node {} has {suitable} of {} replicas: each needs another active node that can \
             run its services and has no volume of that name",
            name_of(state, group.source),
            policy.replicas
        );
        found.push(Problem::new(ProblemKind::ReplicasMissing, subject(), cause).critical_if(suitable == 0));
    }

    let writes = |task: &&Arc<Task>| !written_volumes(task).is_disjoint(&group.volumes);
    let unfenced =
        group.tasks_on(group.source).filter(writes).find(|it| it.is_live() && it.spec.lease.is_none());
    if let Some(task) = unfenced.filter(|_| policy.promote_max_age.is_some()) {
        let cause = format!(
            "volume {name} is not promoted automatically, because task {} writes to it without {AT_MOST_ONE}",
            task.slot_name()
        );
        found.push(Problem::new(ProblemKind::PromotionBlocked, subject(), cause));
    } else if policy.promote_max_age.is_some() && policy.skips_pause() {
        let cause = format!(
            "volume {name} is not promoted automatically, because {VOLUME_PAUSE}=off makes its replicas \
             inconsistent"
        );
        found.push(Problem::new(ProblemKind::PromotionBlocked, subject(), cause));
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

    let record = state.protection().of(volume);
    let group = Group::of(state, volume);
    let remaining = record.replicas.keys().filter(|node| !lost.contains(node));
    let points = remaining.filter_map(|node| Some((group.as_ref()?.current_point_on(*node)?.at, *node)));

    let time = |at| lost_time(state, source, at, now);
    Some(match (points.max(), record.backups.succeeded_at) {
        (Some((at, node)), backup) if backup <= Some(at) => {
            let group = group?;
            let is_recent = group.policy.promote_max_age.is_some_and(|max| time(at) <= max);
            let action = if has_inconsistent_replica(state, &group, node) {
                "is not consistent"
            } else if is_recent && !group.policy.skips_pause() {
                "is promoted automatically"
            } else {
                "can be promoted"
            };
            let time = format_duration(time(at));
            let node = name_of(state, node);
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
    let mut warnings = Vec::new();
    let mut keys = spec.task.container.mounts.iter().flat_map(|mount| mount.volume_labels.keys());
    if let Some(key) = keys.find(|key| [VOLUME_BACKUP.key, VOLUME_REPLICAS.key].contains(&key.as_str())) {
        warnings.push(format!(
            "volume label {key} has no effect: set it on the service (--label, or `deploy.labels`)"
        ));
    }

    let Some(policy) = ProtectionPolicy::of(&spec.labels) else { return warnings };
    warnings.extend(timeout_warning(spec));
    if policy.backup.is_some()
        && let Some(obstacle) = backup_obstacle(state)
    {
        warnings.push(format!("{VOLUME_BACKUP} has no effect yet, because {obstacle}"));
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
    let has_one_copy = has_one_writer(&spec.mode) || crate::storage::is_single_host(state, spec);
    if let Some(mount) = volumes.iter().find(|it| !it.is_per_slot && !has_one_copy) {
        warnings.push(format!(
            "the tasks of {} can each have their own volume {1}, and such volumes are not copied: name it \
             {1}-{{{{.Task.Slot}}}}",
            spec.name, mount.name
        ));
    }

    warnings.extend(super::mounts::warnings(state, spec));
    warnings
}
