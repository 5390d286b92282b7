//! Monitors the health and the description of the container engine.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use shoal_agent::task::{Controller, EngineHealth, EngineMonitor, EngineProbe};
use shoal_model::NodeDescription;
use shoal_model::time_scale::TimeScale;
use shoal_net::runtime::timer_slots;
use tokio::sync::watch;
use tokio::time::{sleep_until, timeout_at};

use crate::task_runner::TaskRunnerHandle;

const DESCRIBE_INTERVAL: Duration = Duration::from_secs(30);
const DESCRIBE_RETRY: Duration = Duration::from_secs(1);
/// Number of probe intervals after which a probe without a response is replaced by a new one.
const PROBE_INTERVALS_MAX: u32 = 30;

pub(crate) async fn watch_health(
    controller: Arc<dyn Controller>,
    runner: TaskRunnerHandle,
    publish: watch::Sender<Option<EngineHealth>>,
    is_disk_full: Arc<AtomicBool>,
    time_scale: TimeScale,
) {
    let mut monitor = EngineMonitor::default();
    loop {
        // Keep waiting for the same probe across several intervals, so that a late response from a
        // busy engine still counts.
        let mut probe = controller.probe();
        for _ in 0..PROBE_INTERVALS_MAX {
            let end = timer_slots::next_second(time_scale);
            let result = timeout_at(end, &mut probe).await.ok();
            monitor.record(result.unwrap_or(EngineProbe::Pending));
            let health = match monitor.health() {
                Some(EngineHealth::Healthy) if is_disk_full.load(Ordering::Relaxed) => {
                    Some(EngineHealth::DiskFull)
                }
                health => health,
            };
            if publish.send_if_modified(|known| std::mem::replace(known, health) != health) {
                match health.and_then(EngineHealth::condition) {
                    Some(condition) => tracing::warn!("{condition}"),
                    None => tracing::info!("the container engine is available"),
                }
            }
            if let Some(outage) = monitor.outage()
                && runner.engine_unavailable(outage).await.is_err()
            {
                return;
            }
            if result.is_some() {
                sleep_until(end).await;
                break;
            }
        }
    }
}

pub(crate) async fn describe(
    controller: Arc<dyn Controller>,
    base: &NodeDescription,
    labels: &BTreeMap<String, String>,
) -> Option<NodeDescription> {
    match controller.describe().await {
        Ok(mut found) => {
            found.hostname.clone_from(&base.hostname);
            found.addr.clone_from(&base.addr);
            found.engine.labels.extend(labels.clone());
            Some(found)
        }
        Err(error) => {
            tracing::debug!(%error, "failed to get container runtime info");
            None
        }
    }
}

pub(crate) async fn watch_description(
    controller: Arc<dyn Controller>,
    base: NodeDescription,
    labels: BTreeMap<String, String>,
    publish: watch::Sender<NodeDescription>,
) {
    loop {
        let found = describe(controller.clone(), &base, &labels).await;
        let wait = if found.is_some() { DESCRIBE_INTERVAL } else { DESCRIBE_RETRY };
        if let Some(found) = found {
            publish.send_if_modified(|known| {
                let changed = *known != found;
                *known = found;
                changed
            });
        }
        tokio::time::sleep(wait).await;
    }
}
