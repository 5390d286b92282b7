//! Flags shared by `service create` and `service update`.

use clap::{Args, ValueEnum};

use crate::parse;

/// Condition under which a stopped task is restarted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum RestartCondition {
    /// Never restart.
    None,
    /// Restart after a failure.
    OnFailure,
    /// Always restart.
    Any,
}

/// Order in which an update stops and starts tasks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum UpdateOrder {
    /// Stop the old task before starting the new one.
    StopFirst,
    /// Stop the old task once the new one is running.
    StartFirst,
}

/// Action to take when an update fails.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum FailureAction {
    /// Pause the update.
    Pause,
    /// Continue the update.
    Continue,
    /// Roll back the update.
    Rollback,
}

/// Service discovery mode.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum EndpointMode {
    /// Resolve the service name to a virtual IP.
    Vip,
    /// Resolve the service name to the task IPs (DNS round robin).
    Dnsrr,
}

/// Flags shared by `create` and `update`.
#[derive(Debug, Clone, Default, Args)]
pub struct SharedArgs {
    /// Number of tasks.
    #[arg(long, value_name = "N")]
    pub replicas: Option<u64>,
    /// CPU limit.
    #[arg(long, value_parser = parse::cpus, value_name = "CPUS")]
    pub limit_cpu: Option<i64>,
    /// Memory limit.
    #[arg(long, value_parser = parse::bytes, value_name = "BYTES")]
    pub limit_memory: Option<i64>,
    /// Maximum number of processes.
    #[arg(long, value_name = "N")]
    pub limit_pids: Option<i64>,
    /// CPUs to reserve.
    #[arg(long, value_parser = parse::cpus, value_name = "CPUS")]
    pub reserve_cpu: Option<i64>,
    /// Memory to reserve.
    #[arg(long, value_parser = parse::bytes, value_name = "BYTES")]
    pub reserve_memory: Option<i64>,
    /// Maximum number of tasks per node.
    #[arg(long, value_name = "N")]
    pub replicas_max_per_node: Option<u64>,
    /// Condition for restarting a stopped task.
    #[arg(long, value_name = "WORD")]
    pub restart_condition: Option<RestartCondition>,
    /// Delay between restart attempts.
    #[arg(long, value_parser = parse::duration, value_name = "DURATION")]
    pub restart_delay: Option<i64>,
    /// Maximum number of restart attempts.
    #[arg(long, value_name = "N")]
    pub restart_max_attempts: Option<u64>,
    /// Window in which restart attempts are counted.
    #[arg(long, value_parser = parse::duration, value_name = "DURATION")]
    pub restart_window: Option<i64>,
    /// Signal to stop the container with.
    #[arg(long, value_name = "SIGNAL")]
    pub stop_signal: Option<String>,
    /// Time to wait before killing the container.
    #[arg(long, value_parser = parse::duration, value_name = "DURATION")]
    pub stop_grace_period: Option<i64>,
    /// User to run as: USER[:GROUP].
    #[arg(long, short)]
    pub user: Option<String>,
    /// Working directory inside the container.
    #[arg(long, short, value_name = "PATH")]
    pub workdir: Option<String>,
    /// Container hostname.
    #[arg(long)]
    pub hostname: Option<String>,
    /// Run an init process inside the container.
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "BOOL")]
    pub init: Option<bool>,
    /// Allocate a pseudo-TTY.
    #[arg(long, short, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "BOOL")]
    pub tty: Option<bool>,
    /// Mount the container's root filesystem read-only.
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "BOOL")]
    pub read_only: Option<bool>,
    /// Command to run to check health.
    #[arg(long, value_name = "COMMAND", conflicts_with = "no_healthcheck")]
    pub health_cmd: Option<String>,
    /// Time between health checks.
    #[arg(long, value_parser = parse::duration, value_name = "DURATION", conflicts_with = "no_healthcheck")]
    pub health_interval: Option<i64>,
    /// Timeout for one health check.
    #[arg(long, value_parser = parse::duration, value_name = "DURATION", conflicts_with = "no_healthcheck")]
    pub health_timeout: Option<i64>,
    /// Consecutive failures needed to report unhealthy.
    #[arg(long, value_name = "N", conflicts_with = "no_healthcheck")]
    pub health_retries: Option<u64>,
    /// Startup period during which failed health checks do not count.
    #[arg(long, value_parser = parse::duration, value_name = "DURATION", conflicts_with = "no_healthcheck")]
    pub health_start_period: Option<i64>,
    /// Disable the image's health check.
    #[arg(long)]
    pub no_healthcheck: bool,
    /// Override the image's entrypoint, split as by a shell.
    #[arg(long, value_name = "COMMAND")]
    pub entrypoint: Option<String>,
    /// Service discovery mode: a virtual IP or the task IPs.
    #[arg(long, value_name = "WORD")]
    pub endpoint_mode: Option<EndpointMode>,
    /// Maximum number of tasks updated at once (0 for all).
    #[arg(long, value_name = "N")]
    pub update_parallelism: Option<u64>,
    /// Delay between update batches.
    #[arg(long, value_parser = parse::duration, value_name = "DURATION")]
    pub update_delay: Option<i64>,
    /// Time to monitor each new task for failure.
    #[arg(long, value_parser = parse::duration, value_name = "DURATION")]
    pub update_monitor: Option<i64>,
    /// Fraction of tasks that may fail during an update.
    #[arg(long, value_name = "RATIO")]
    pub update_max_failure_ratio: Option<f64>,
    /// Update order.
    #[arg(long, value_name = "WORD")]
    pub update_order: Option<UpdateOrder>,
    /// Action on update failure.
    #[arg(long, value_name = "WORD")]
    pub update_failure_action: Option<FailureAction>,
    /// Maximum number of tasks rolled back at once (0 for all).
    #[arg(long, value_name = "N")]
    pub rollback_parallelism: Option<u64>,
    /// Delay between rollback batches.
    #[arg(long, value_parser = parse::duration, value_name = "DURATION")]
    pub rollback_delay: Option<i64>,
    /// Time to monitor each rolled-back task for failure.
    #[arg(long, value_parser = parse::duration, value_name = "DURATION")]
    pub rollback_monitor: Option<i64>,
    /// Fraction of tasks that may fail during a rollback.
    #[arg(long, value_name = "RATIO")]
    pub rollback_max_failure_ratio: Option<f64>,
    /// Rollback order.
    #[arg(long, value_name = "WORD")]
    pub rollback_order: Option<UpdateOrder>,
    /// Action on rollback failure.
    #[arg(long, value_name = "WORD")]
    pub rollback_failure_action: Option<FailureAction>,
    /// Add a Linux capability, such as NET_ADMIN (repeatable).
    #[arg(long, value_name = "NAME")]
    pub cap_add: Vec<String>,
    /// Drop a Linux capability (repeatable).
    #[arg(long, value_name = "NAME")]
    pub cap_drop: Vec<String>,
    /// Logging driver of the container engine.
    #[arg(long, value_name = "NAME")]
    pub log_driver: Option<String>,
    /// Set a logging driver option (repeatable).
    #[arg(long, value_name = "K=V", value_parser = parse::pair)]
    pub log_opt: Vec<(String, String)>,
    /// Give the containers full privileges on their host, if the cluster allows it.
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "BOOL")]
    pub privileged: Option<bool>,
    /// Add a host device, if the cluster allows it: HOST[:CONTAINER[:rwm]] (repeatable).
    #[arg(long, value_name = "DEVICE")]
    pub device: Vec<String>,
    /// Number of GPUs to add, or `all`. The cluster must allow GPU access.
    #[arg(long, value_name = "N")]
    pub gpus: Option<String>,
    /// Size of /dev/shm, such as 256m.
    #[arg(long, value_name = "BYTES")]
    pub shm_size: Option<String>,
    /// Send your registry credentials to the cluster.
    #[arg(long)]
    pub with_registry_auth: bool,
    /// Accepted for compatibility with Docker. Only the manager resolves images.
    #[arg(long, hide = true)]
    pub no_resolve_image: bool,
}
