//! Checks that no task starts on a host that lacks its volume data, and that a slot's volume has
//! one writer.
//!
//! The location of the data comes from the engines, not from the cluster state.

use std::collections::{BTreeMap, BTreeSet};

use shoal_model::Timestamp;

use crate::engine::activity::{Activity, Instance};
use crate::engine::volumes::{DataId, MountedVolume};
use crate::faults::Fault;
use crate::workload::apps::{DATA_PATH, START_FIRST_ENV};
use crate::workload::client::Pins;

#[derive(Default)]
pub struct VolumeData {
    /// For each volume name, the copies of the volume that a task has used.
    used: BTreeMap<String, BTreeSet<DataId>>,
    /// Volume copies that existed before their host joined the cluster. Includes only hosts that
    /// are still members.
    existing: BTreeMap<String, BTreeSet<DataId>>,
    /// Volume copies that a task has used and whose node was lost or has left the cluster.
    lost: BTreeSet<DataId>,
    /// The creation time of the first task that has used each volume.
    first_user: BTreeMap<String, Timestamp>,
}

fn owned(instance: &Instance) -> impl Iterator<Item = &MountedVolume> {
    instance.volumes.iter().filter(|volume| volume.target == DATA_PATH)
}

impl VolumeData {
    /// Records a volume that had data before its host joined the cluster.
    pub fn add_existing(&mut self, name: &str, data: DataId) {
        self.existing.entry(name.to_owned()).or_default().insert(data);
    }

    pub fn observe(&mut self, activity: &Activity, faults: &[Fault], pins: &Pins) -> Vec<String> {
        for fault in faults {
            // The cluster forgets the unused volumes of a node that is removed.
            if let Fault::Wipe(host) = fault {
                self.existing.retain(|_, copies| copies.iter().all(|data| data.host != *host));
                self.lost.extend(self.used.values().flatten().filter(|data| data.host == *host));
            }
        }
        let mut found = Vec::new();
        for instance in &activity.started {
            for volume in owned(instance) {
                found.extend(self.misplaced(instance, volume, pins));
                found.extend(second_writer(instance, volume, activity));
            }
        }
        found
    }

    fn misplaced(&mut self, instance: &Instance, volume: &MountedVolume, pins: &Pins) -> Option<String> {
        let MountedVolume { name, data, .. } = volume;
        let created_at = instance.task.meta.created_at;
        let first_user = *self.first_user.entry(name.clone()).or_insert(created_at);
        // A slow engine may finish a start that was requested before an operator moved the volume.
        if created_at < first_user && pins.iter().any(|pin| pin.0 == *name) {
            return None;
        }
        let used = self.used.entry(name.clone()).or_default();
        let expected = if used.is_empty() { self.existing.get(name) } else { Some(&*used) };
        let is_ambiguous = used.is_empty() && expected.is_some_and(|copies| copies.len() > 1);
        let is_wrong = is_ambiguous || expected.is_some_and(|copies| !copies.contains(data));
        // An operator has accepted the loss of the volume's data, and no task has written new data
        // since then.
        let is_abandoned =
            used.is_subset(&self.lost) && !used.is_empty() && pins.iter().any(|pin| pin.0 == *name);
        if is_wrong && !is_abandoned && !pins.contains(&(name.clone(), instance.host)) {
            let (task, host) = (instance.task.id, instance.host);
            let hosts: Vec<usize> = expected.into_iter().flatten().map(|data| data.host).collect();
            return Some(format!(
                "task {task} started on h{host} away from its data: volume {name:?} is on hosts {hosts:?}"
            ));
        }
        used.insert(*data);
        None
    }
}

/// Reports a volume that two running tasks of one service write to, unless the service uses
/// start-first updates. Services are compared by name, because a redeployed service has a new ID.
fn second_writer(instance: &Instance, volume: &MountedVolume, activity: &Activity) -> Option<String> {
    let writes = |other: &Instance| {
        other.task.service_name == instance.task.service_name
            && owned(other).any(|theirs| theirs.is_writable && theirs.data == volume.data)
    };
    let writers = || activity.running.iter().filter(|other| writes(other));
    if writers().count() < 2 || writers().any(|writer| writer.has_env(START_FIRST_ENV)) {
        return None;
    }
    let tasks: Vec<String> = writers().map(|writer| writer.task.id.to_string()).collect();
    Some(format!("volume {:?} on h{} has two writers: {}", volume.name, instance.host, tasks.join(", ")))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::sample;

    fn data(host: usize) -> DataId {
        DataId { host, number: 1 }
    }

    fn start_on(host: usize) -> Activity {
        let volume = MountedVolume {
            name: "db".into(),
            target: DATA_PATH.into(),
            is_writable: true,
            data: data(host),
        };
        let instance = Arc::new(Instance { host, task: sample::task(1), volumes: vec![volume] });
        Activity { started: vec![instance], ..Activity::default() }
    }

    #[test]
    fn task_that_starts_away_from_its_data_is_reported_unless_volume_is_pinned_there() {
        let mut checker = VolumeData::default();
        let mut violations = |host, pins: &Pins| checker.observe(&start_on(host), &[], pins).len();
        let (none, second) = (Pins::new(), Pins::from([("db".to_owned(), 2)]));
        assert_eq!([violations(1, &none), violations(1, &none), violations(2, &none)], [0, 0, 1]);
        assert_eq!([violations(3, &second), violations(2, &second)], [1, 0]);
    }

    #[test]
    fn older_task_may_start_late_only_after_its_volume_is_pinned() {
        let violations = |pins: Pins| {
            let mut checker = VolumeData::default();
            checker.first_user.insert("db".to_owned(), Timestamp(u64::MAX));
            checker.used.insert("db".to_owned(), [data(3)].into());
            checker.observe(&start_on(2), &[], &pins).len()
        };
        assert_eq!([violations(Pins::new()), violations([("db".to_owned(), 3)].into())], [1, 0]);
    }

    #[test]
    fn first_task_must_start_on_the_host_with_the_only_copy_of_its_volume() {
        let violations = |copies: &[usize], host| {
            let mut checker = VolumeData::default();
            copies.iter().for_each(|copy| checker.add_existing("db", data(*copy)));
            checker.observe(&start_on(host), &[], &Pins::new()).len()
        };
        assert_eq!([violations(&[2], 2), violations(&[2], 1), violations(&[1, 2], 1)], [0, 1, 1]);
    }
}
