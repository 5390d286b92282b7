//! Measures idle cost and failover in clusters of different sizes.

use std::thread::sleep;
use std::time::Duration;

use anyhow::Result;
use shoal_tests::lab::Lab;
use shoal_tests::scale::{Fleet, LOAD_WINDOW};

use crate::results::{Better, Results};

/// The metrics of the chart.
pub(crate) const COSTS: [&str; 3] =
    ["Idle worker (% of a core)", "Idle worker, sent (kB/s)", "Idle leader (% of a core)"];
/// Time for gossip to reach its steady state. The load is lower before.
const SETTLE: Duration = Duration::from_secs(45);

/// Returns the heading of the column for a size.
pub(crate) fn column(size: u8) -> String {
    format!("{size} nodes")
}

pub(crate) fn run(runs: u8, sizes: &[u8]) -> Result<Results> {
    let (mut lab, mut results) = (Lab::up(0)?, Results::default());
    for &size in (0..runs).flat_map(|_| sizes) {
        let mut record = |metric: &str, value| results.record(metric, Better::Lower, &column(size), value);
        let mut fleet = Fleet::start(&mut lab, size.into())?;
        record("All workers join (s)", fleet.join_time.as_secs_f64());
        record("Two tasks per node run (s)", fleet.deploy_time.as_secs_f64());
        sleep(SETTLE);
        let idle = fleet.load(LOAD_WINDOW)?;
        let costs = [idle.worker_cpu, idle.worker_traffic, idle.leader_cpu];
        COSTS.into_iter().zip(costs).for_each(|(metric, value)| record(metric, value));
        record("Worker, private memory (MB)", idle.worker_memory);
        record("Leader, private memory (MB)", idle.leader_memory);
        let leader = fleet.leader().and_then(|leader| fleet.lose(&[leader]))?;
        record("Leader lost: a write is accepted (s)", leader.write.as_secs_f64());
        record("Leader lost: its tasks run elsewhere (s)", leader.replaced.as_secs_f64());
        let tenth = fleet.lose(&fleet.tenth())?;
        record("A tenth lost: their tasks run elsewhere (s)", tenth.replaced.as_secs_f64());
        let damage: Vec<_> = leader.damage.union(&tenth.damage).collect();
        damage.iter().for_each(|damage| eprintln!("{damage}"));
        record("Healthy tasks replaced or nodes dropped", damage.len() as f64);
        let load = fleet.load(LOAD_WINDOW)?;
        record("Worker, 10 s after the replacements (% of a core)", load.worker_cpu);
        record("Worker, 10 s after the replacements, sent (kB/s)", load.worker_traffic);
    }
    Ok(results)
}
