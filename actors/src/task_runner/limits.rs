//! Concurrency limits and intervals of the task runner.

use std::time::Duration;

/// Limits and intervals of a task runner.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    /// Maximum number of concurrent container creations. A creation does not count while it is
    /// pulling an image.
    pub prepares: usize,
    /// Maximum number of concurrent container starts.
    pub starts: usize,
    /// Maximum number of concurrent container stops, removals and inspections.
    pub stops: usize,
    /// Maximum number of containers of ended tasks kept for their logs. The oldest are removed
    /// first.
    pub ended_containers: usize,
    /// Maximum number of tasks. Further assignments are logged and ignored.
    pub tasks: usize,
    /// Interval between sweeps for orphaned containers.
    pub sweep_interval: Duration,
    /// Delay that batches record changes into one disk write.
    pub flush_delay: Duration,
    /// Whether templates are expanded on a separate thread instead of the actors' thread.
    pub template_thread: bool,
}

impl Limits {
    /// Returns limits for a host with the given number of CPUs.
    ///
    /// Creating a container mostly waits for the engine's disk, so many creations can run at once.
    /// Starting a container is CPU-bound, so more concurrent starts would only add contention.
    #[must_use]
    pub fn for_cpus(cpu_count: usize) -> Self {
        let starts = cpu_count.saturating_mul(2).clamp(4, 32);
        Self { prepares: starts * 5, starts, template_thread: true, ..Self::default() }
    }
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            prepares: 20,
            starts: 4,
            stops: 64,
            ended_containers: 200,
            tasks: 20_000,
            sweep_interval: Duration::from_secs(60),
            flush_delay: Duration::from_millis(20),
            template_thread: false,
        }
    }
}
