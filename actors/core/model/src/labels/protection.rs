//! The labels that request replicas and backups of a service's volumes.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::{
    AT_MOST_ONE, LabelError, Labels, Storage, VOLUME_AFTER, VOLUME_BACKUP, VOLUME_BACKUP_KEEP, VOLUME_BEFORE,
    VOLUME_COMMAND_TIMEOUT, VOLUME_PAUSE, VOLUME_PROMOTE_MAX_AGE, VOLUME_REPLICAS, VOLUME_REPLICAS_INTERVAL,
};
use crate::objects::{ServiceId, ServiceSpec, Slot};

const PERIODS: [&str; 6] = ["last", "hourly", "daily", "weekly", "monthly", "yearly"];
const KEPT_MAX: u32 = 1000;

/// The number of backups to keep for each period, by the names of restic's `--keep-*` options.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Retention(pub Vec<(&'static str, u32)>);

impl Retention {
    /// Returns the rules that keep every backup that either keeps.
    fn union(&self, other: &Self) -> Self {
        let rules = || self.0.iter().chain(&other.0).copied();
        Self(PERIODS.into_iter().filter_map(|period| rules().filter(|it| it.0 == period).max()).collect())
    }
}

pub(super) fn parse_retention(text: &str) -> Option<Retention> {
    let mut rules = Vec::new();
    for rule in text.split(',') {
        let (period, count) = rule.trim().split_once('=')?;
        let period =
            PERIODS.into_iter().find(|it| *it == period && rules.iter().all(|(seen, _)| seen != it))?;
        rules.push((period, count.parse().ok().filter(|count| (1..=KEPT_MAX).contains(count))?));
    }
    Some(Retention(rules))
}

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
        let (before, after) = (VOLUME_BEFORE.stored(labels), VOLUME_AFTER.stored(labels));
        let timeout = VOLUME_COMMAND_TIMEOUT.stored_or_default(labels);
        (before.is_some() || after.is_some()).then_some(Self { before, after, timeout })
    }
}

/// The replicas and backups that volumes should have. The default requests none.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ProtectionPolicy {
    pub replicas: usize,
    pub replica_interval: Duration,
    /// The largest loss that an automatic promotion accepts. `None` disables it.
    pub promote_max_age: Option<Duration>,
    /// The time between backups, and their retention.
    pub backup: Option<(Duration, Retention)>,
    /// The longest pause of the containers. `None` copies without one.
    pub pause: Option<Duration>,
}

impl ProtectionPolicy {
    /// Returns the policy in the labels of a service, or `None` if they request no copies.
    #[must_use]
    pub fn of(labels: &Labels) -> Option<Self> {
        let (replicas, backup) = (VOLUME_REPLICAS.stored(labels).unwrap_or(0), VOLUME_BACKUP.stored(labels));
        (replicas > 0 || backup.is_some()).then(|| Self {
            replicas,
            replica_interval: VOLUME_REPLICAS_INTERVAL.stored_or_default(labels),
            promote_max_age: VOLUME_PROMOTE_MAX_AGE.stored(labels),
            backup: backup.map(|interval| (interval, VOLUME_BACKUP_KEEP.stored_or_default(labels))),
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
            backup: self
                .backup
                .into_iter()
                .chain(other.backup)
                .reduce(|a, b| (a.0.min(b.0), a.1.union(&b.1))),
        }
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
    let require = |is_met: bool, keys: &[&str], problem: &dyn std::fmt::Display| {
        let present = keys.iter().find(|key| !is_met && labels.contains_key(**key));
        present.map_or(Ok(()), |key| Err(LabelError::new(key, problem.to_string())))
    };
    let (has_replicas, has_backup) = (VOLUME_REPLICAS.is_set(labels), VOLUME_BACKUP.is_set(labels));
    let of_replicas = [VOLUME_REPLICAS_INTERVAL.key, VOLUME_PROMOTE_MAX_AGE.key];
    require(has_replicas, &of_replicas, &format_args!("has no effect without {VOLUME_REPLICAS}"))?;
    require(has_backup, &[VOLUME_BACKUP_KEEP.key], &format_args!("has no effect without {VOLUME_BACKUP}"))?;
    require(
        has_replicas || has_backup,
        &[VOLUME_PAUSE.key, VOLUME_BEFORE.key, VOLUME_AFTER.key, VOLUME_COMMAND_TIMEOUT.key],
        &format_args!("has no effect without {VOLUME_REPLICAS} or {VOLUME_BACKUP}"),
    )?;
    let Some(policy) = ProtectionPolicy::of(labels) else { return Ok(()) };
    let requests = [VOLUME_BACKUP.key, VOLUME_REPLICAS.key];
    require(!spec.mode.is_global(), &requests, &"not supported for global services: remove the label")?;
    let volumes = Storage::of_slot(ServiceId::default(), spec, Slot::Replica(1)).volumes;
    let problem = "the service mounts no local named volume: bind mounts, and anonymous, shared and \
                   disposable volumes are not copied";
    require(!volumes.is_empty(), &requests, &problem)?;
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
    use crate::labels::ServiceSettings;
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
            (MountKind::Bind, "volume.backup=daily", "no local named volume"),
            (MountKind::Volume, "volume.backup=1d volume.disposable=*", "no local named volume"),
            (MountKind::Volume, "volume.before=sync", "no effect"),
            (MountKind::Volume, "volume.backup=1h volume.replicas.interval=10s", "no effect"),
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
        let (long, short) = (
            "volume.backup=1d volume.backup.keep=daily=9,yearly=7",
            "volume.backup=1h volume.backup.keep=daily=2",
        );
        assert_eq!(policy(short).merge(policy(long)).backup.unwrap().1.0, [("daily", 9), ("yearly", 7)]);
        assert_eq!(
            (merged.backup.unwrap().0.as_secs(), merged.pause),
            (86_400, Some(Duration::from_secs(1)))
        );
    }
}
