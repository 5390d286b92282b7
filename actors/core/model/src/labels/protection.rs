//! The labels that request replicas and backups of a service's volumes.

use std::fmt::Display;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::retention::Retention;
use super::{
    AT_MOST_ONE, LabelError, Labels, VOLUME_AFTER, VOLUME_BACKUP, VOLUME_BACKUP_KEEP, VOLUME_BEFORE,
    VOLUME_COMMAND_TIMEOUT, VOLUME_DISPOSABLE, VOLUME_DRILL, VOLUME_DRILL_COMMAND, VOLUME_DRILL_TIMEOUT,
    VOLUME_PAUSE, VOLUME_PROMOTE_MAX_AGE, VOLUME_REPLICAS, VOLUME_REPLICAS_INTERVAL,
};
use crate::objects::ServiceSpec;

/// The shell commands that run in a task's container around a recovery point.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PointCommands {
    pub before: Option<String>,
    pub after: Option<String>,
    /// The limit for each command.
    pub timeout: Duration,
}

impl PointCommands {
    /// Returns the commands in the labels of a service, or `None` if there are none.
    #[must_use]
    pub fn of(labels: &Labels) -> Option<Self> {
        let before = VOLUME_BEFORE.stored(labels);
        let after = VOLUME_AFTER.stored(labels);
        let timeout = VOLUME_COMMAND_TIMEOUT.stored_or_default(labels);
        (before.is_some() || after.is_some()).then_some(Self { before, after, timeout })
    }
}

/// The backups that volumes should have.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BackupPolicy {
    /// The time between two backups.
    pub interval: Duration,
    pub retention: Retention,
}

impl BackupPolicy {
    fn of(labels: &Labels) -> Option<Self> {
        let interval = VOLUME_BACKUP.stored(labels)?;
        Some(Self { interval, retention: VOLUME_BACKUP_KEEP.stored_or_default(labels) })
    }

    fn merge(self, other: Self) -> Self {
        Self { interval: self.interval.min(other.interval), retention: self.retention.union(other.retention) }
    }
}

/// The replicas and backups that volumes should have. The default requests none.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ProtectionPolicy {
    pub replicas: usize,
    pub replica_interval: Duration,
    /// The largest loss that an automatic promotion accepts. `None` disables it.
    pub promote_max_age: Option<Duration>,
    pub backup: Option<BackupPolicy>,
    /// The longest pause of the containers. `None` copies without one.
    pub pause: Option<Duration>,
}

impl ProtectionPolicy {
    /// Returns the policy in the labels of a service, or `None` if they request no copies.
    #[must_use]
    pub fn of(labels: &Labels) -> Option<Self> {
        let replicas = VOLUME_REPLICAS.stored(labels).unwrap_or(0);
        let backup = BackupPolicy::of(labels);
        (replicas > 0 || backup.is_some()).then(|| Self {
            replicas,
            replica_interval: VOLUME_REPLICAS_INTERVAL.stored_or_default(labels),
            promote_max_age: VOLUME_PROMOTE_MAX_AGE.stored(labels),
            backup,
            pause: VOLUME_PAUSE.stored_or_default(labels),
        })
    }

    /// Combines the policies of two services that share volumes, so that both get at least the
    /// copies that they request.
    #[must_use]
    pub fn merge(self, other: Self) -> Self {
        let replicated = [&self, &other].into_iter().filter(|it| it.replicas > 0);
        Self {
            replicas: self.replicas.max(other.replicas),
            replica_interval: replicated.map(|it| it.replica_interval).min().unwrap_or_default(),
            promote_max_age: self.promote_max_age.into_iter().chain(other.promote_max_age).min(),
            pause: self.pause.max(other.pause),
            backup: self.backup.into_iter().chain(other.backup).reduce(BackupPolicy::merge),
        }
    }

    /// Returns whether copies are made while the containers keep running.
    #[must_use]
    pub fn skips_pause(&self) -> bool {
        self.copies() > 0 && self.pause.is_none()
    }

    /// Returns the number of copies of each volume that nodes store. A backup is made from a
    /// replica, or else from a copy on the volume's own node.
    #[must_use]
    pub fn copies(&self) -> usize {
        self.replicas.max(self.backup.is_some().into())
    }
}

/// Rejects labels that would have no effect, so that no service only seems to be protected.
pub(super) fn validate(spec: &ServiceSpec) -> Result<(), LabelError> {
    let labels = &spec.labels;
    let has_replicas = VOLUME_REPLICAS.is_set(labels);
    let has_backup = VOLUME_BACKUP.is_set(labels);
    if !has_replicas {
        let keys = [VOLUME_REPLICAS_INTERVAL.key, VOLUME_PROMOTE_MAX_AGE.key];
        reject_any(labels, &keys, format_args!("has no effect without {VOLUME_REPLICAS}"))?;
    }
    if !has_backup {
        let keys =
            [VOLUME_BACKUP_KEEP.key, VOLUME_DRILL.key, VOLUME_DRILL_COMMAND.key, VOLUME_DRILL_TIMEOUT.key];
        reject_any(labels, &keys, format_args!("has no effect without {VOLUME_BACKUP}"))?;
    }
    if !VOLUME_DRILL_COMMAND.is_set(labels) {
        reject_any(
            labels,
            &[VOLUME_DRILL.key],
            format_args!("needs a check command in {VOLUME_DRILL_COMMAND}"),
        )?;
    }
    if !has_replicas && !has_backup {
        let keys = [VOLUME_PAUSE.key, VOLUME_BEFORE.key, VOLUME_AFTER.key, VOLUME_COMMAND_TIMEOUT.key];
        reject_any(
            labels,
            &keys,
            format_args!("has no effect without {VOLUME_REPLICAS} or {VOLUME_BACKUP}"),
        )?;
    }

    let Some(policy) = ProtectionPolicy::of(labels) else { return Ok(()) };
    let requests = [VOLUME_BACKUP.key, VOLUME_REPLICAS.key];
    if spec.mode.is_global() {
        reject_any(labels, &requests, "not supported for global services: remove the label")?;
    }
    if VOLUME_DISPOSABLE.items(labels).any(|item| item == "*") {
        reject_any(labels, &requests, "has no effect, because all volumes are disposable")?;
    }

    validate_promotion(labels, &policy)
}

/// Fails with `problem` for the first of `keys` that is in `labels`.
fn reject_any(labels: &Labels, keys: &[&str], problem: impl Display) -> Result<(), LabelError> {
    match keys.iter().find(|key| labels.contains_key(**key)) {
        Some(key) => Err(LabelError::new(key, problem.to_string())),
        None => Ok(()),
    }
}

fn validate_promotion(labels: &Labels, policy: &ProtectionPolicy) -> Result<(), LabelError> {
    let Some(max_age) = policy.promote_max_age else { return Ok(()) };
    if !AT_MOST_ONE.stored_or_default(labels) {
        return Err(VOLUME_PROMOTE_MAX_AGE
            .error(format!("needs {AT_MOST_ONE}=true, so that a node that is only cut off stops writing")));
    }
    if max_age <= policy.replica_interval {
        return Err(VOLUME_PROMOTE_MAX_AGE.error(format!(
            "invalid duration {:?}: expected more than {VOLUME_REPLICAS_INTERVAL}",
            labels.get(VOLUME_PROMOTE_MAX_AGE.key).map_or("", String::as_str)
        )));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::labels::{Period, ServiceSettings};
    use crate::objects::{EndpointSpec, Mount, MountKind, ServiceMode, TaskSpec};

    fn spec(kind: MountKind, labels: &str) -> ServiceSpec {
        let mut task = TaskSpec::default();
        task.container.mounts.push(Mount { kind, source: "data".into(), ..Mount::default() });
        let label =
            |text: &str| text.split_once('=').map(|(key, value)| (format!("shoal.{key}"), value.into()));
        ServiceSpec {
            name: "db".into(),
            labels: labels.split(' ').filter_map(label).collect(),
            mode: ServiceMode::Replicated { replicas: 1 },
            task: Arc::new(task),
            update: None,
            rollback: None,
            endpoint: EndpointSpec::default(),
        }
    }

    #[test]
    fn labels_that_would_not_protect_a_volume_are_rejected() {
        let promotes = "volume.replicas=1 volume.replicas.promote-max-age";
        for (kind, labels, problem) in [
            (MountKind::Volume, "volume.backup=1d volume.disposable=*", "all volumes are disposable"),
            (MountKind::Volume, "volume.before=sync", "no effect"),
            (MountKind::Volume, "volume.backup=1h volume.replicas.interval=10s", "no effect"),
            (MountKind::Volume, "volume.replicas=1 volume.drill.command=true", "no effect"),
            (MountKind::Volume, "volume.backup=1h volume.drill=weekly", "needs a check command"),
            (MountKind::Volume, "volume.backup=1h volume.backup.keep=daily=0", "invalid retention"),
            (MountKind::Volume, "volume.backup=1h volume.backup.keep=last=1,last=2", "invalid retention"),
            (MountKind::Volume, &format!("{promotes}=5m"), "at-most-one"),
            (MountKind::Volume, &format!("{promotes}=1m failure.at-most-one=true"), "expected more than"),
        ] {
            let error = ServiceSettings::parse(&spec(kind, labels)).unwrap_err();
            assert!(error.problem.contains(problem), "{labels}: {error}");
        }
        ServiceSettings::parse(&spec(MountKind::Volume, &format!("{promotes}=5m failure.at-most-one=true")))
            .unwrap();
    }

    #[test]
    fn merged_policy_satisfies_both_services() {
        let policy = |labels| ProtectionPolicy::of(&spec(MountKind::Volume, labels).labels).unwrap();
        let replicated = policy("volume.replicas=2 volume.replicas.interval=5m volume.backup=weekly");
        let merged = policy("volume.backup=daily volume.pause=off").merge(replicated);
        assert_eq!((merged.replicas, merged.replica_interval.as_secs()), (2, 300));
        assert_eq!(merged.backup.unwrap().interval.as_secs(), 86_400);
        assert_eq!(merged.pause, Some(Duration::from_secs(1)));

        let long = policy("volume.backup=1d volume.backup.keep=daily=9,yearly=7");
        let short = policy("volume.backup=1h volume.backup.keep=daily=2");
        let retention = short.merge(long).backup.unwrap().retention;
        assert_eq!(retention.counts, [(Period::Daily, 9), (Period::Yearly, 7)].into());
    }
}
