//! Checks that two containers of an at-most-one slot never run at the same time.
//!
//! A host is exempt while its daemon or engine is dead or frozen, because the host cannot stop
//! containers during such a fault. A host with only a network fault is not exempt.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

use super::world_history::WorldSnapshot;
use crate::engine::activity::{Activity, Instance};
use crate::faults::Fault;
use crate::workload::apps::AT_MOST_ONE_ENV;

/// The documented time in which a restarted daemon may renew its lease, before it stops the tasks.
const RENEWAL_TIME: Duration = Duration::from_secs(3);
/// Time that the engine needs to stop a container, in addition to its stop grace period.
const ENGINE_TIME: Duration = Duration::from_millis(300);

#[derive(Default)]
pub struct AtMostOne {
    /// When each host was last unable to stop containers.
    frozen_at: BTreeMap<usize, Instant>,
}

const fn frozen_host(fault: &Fault) -> Option<usize> {
    match fault {
        Fault::Pause(host)
        | Fault::Starve(host)
        | Fault::EngineAway(host)
        | Fault::EngineCrash(host)
        | Fault::EngineHung(host) => Some(*host),
        _ => None,
    }
}

impl AtMostOne {
    pub fn observe(&mut self, snapshot: &WorldSnapshot<'_>, activity: &Activity) -> Vec<String> {
        let frozen = snapshot.faults.iter().filter_map(frozen_host);
        self.frozen_at.extend(snapshot.interrupted_hosts().chain(frozen).map(|host| (host, Instant::now())));
        let is_responsive = |it: &Instance| {
            let stop_time = RENEWAL_TIME + it.task.spec.container.stop_grace() + ENGINE_TIME;
            self.frozen_at.get(&it.host).is_none_or(|at| at.elapsed() > stop_time)
        };
        let checked: Vec<&Instance> =
            activity.running.iter().map(AsRef::as_ref).filter(|it| it.has_env(AT_MOST_ONE_ENV)).collect();
        let mut slots = BTreeMap::new();
        let mut found = Vec::new();
        for instance in checked.into_iter().filter(|it| is_responsive(it)) {
            let task = &instance.task;
            if let Some(other) = slots.insert((task.service_id, task.slot), instance) {
                found.push(format!(
                    "at-most-one slot {} runs twice: task {} on h{} and task {} on h{}",
                    task.slot_name(),
                    other.task.id,
                    other.host,
                    task.id,
                    instance.host
                ));
            }
        }
        found
    }
}
