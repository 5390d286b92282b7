//! Size and count limits. Input from users, files and nodes is checked against them on arrival, so
//! that a typo cannot make orchestration or scheduling arbitrarily expensive.

use std::time::Duration;

/// Maximum replicas of a service, both in total and per node.
pub const REPLICAS_MAX: u64 = 10_000;
/// Maximum live tasks per node. A Linux bridge supports 1,023 containers, and engines slow down
/// well before that.
pub const TASKS_PER_NODE_MAX: u32 = 1_000;
/// Maximum number of terminated tasks kept per slot.
pub const TASK_HISTORY_MAX: u64 = 100;
/// Maximum for any duration in a service spec. Longer ones are assumed to be typos.
pub const DURATION_MAX: Duration = Duration::from_secs(365 * 24 * 3600);
/// Maximum stored size of a service spec, in bytes.
pub const SERVICE_BYTES_MAX: usize = 400 << 10;
/// Maximum stored size of a node, network or cluster spec, in bytes. These are mostly labels and
/// options.
pub const LABELS_BYTES_MAX: usize = 64 << 10;
/// Maximum number of items in any list of a spec, such as environment variables.
pub const ITEMS_MAX: usize = 4_096;
/// Maximum total size of the network aliases of a service or container, in bytes. Every task holds
/// a copy.
pub const ALIASES_BYTES_MAX: usize = 4_096;
/// Maximum number of network attachments across all tasks of a service.
pub const NETWORK_ATTACHMENTS_MAX: u64 = 100_000;
/// Maximum number of host-mode ports across all tasks of a service.
pub const HOST_PORTS_MAX: u64 = 50_000;
/// Maximum number of terminated tasks that a service keeps for counting restarts within its restart
/// window.
pub const COUNTED_MAX: u64 = 100_000;
/// Like [`COUNTED_MAX`], for a single slot.
pub const COUNTED_PER_SLOT_MAX: u64 = 1_000;
/// Maximum hostname length in bytes. DNS allows 253 and the kernel 64.
pub const HOST_NAME_BYTES_MAX: usize = 253;
pub const PORT_NAME_BYTES_MAX: usize = 63;
/// A service's name is used as a DNS label.
pub const SERVICE_NAME_BYTES_MAX: usize = 63;
pub const NETWORK_NAME_BYTES_MAX: usize = 128;
/// Maximum length of the name of a secret or config.
pub const CONTENT_NAME_BYTES_MAX: usize = 64;
/// Maximum published ports per service. Every node listens on each of them.
pub const PORTS_MAX: usize = 1_024;
/// Maximum routes per service in Shoal's notation.
pub const PUBLISHED_HOSTS_MAX: usize = 2_000;
/// Maximum Traefik routers per service, and routes in Shoal's notation for one of its hosts.
pub const ROUTES_MAX: usize = 64;
/// Maximum length of each of these lists in a service: constraints, preferences, platforms, mounts,
/// networks, devices and generic resources. They are evaluated for every node or container.
pub const PLACEMENTS_MAX: usize = 128;
/// Maximum number of placement expressions of a cluster container or service. The limit is low
/// because each affinity may be checked against every container and task.
pub const EXPRESSIONS_MAX: usize = 32;
/// Maximum CPU amount in nano-CPUs (100,000 CPUs).
pub const NANO_CPUS_MAX: u64 = 100_000_000_000_000;
/// Maximum memory or tmpfs size in bytes (1 PiB).
pub const MEMORY_BYTES_MAX: u64 = 1 << 50;
/// Largest allowed PID limit of a container, equal to the kernel's `PID_MAX_LIMIT`.
pub const PIDS_MAX: u64 = 1 << 22;
/// Maximum amount of a generic resource.
pub const GENERIC_MAX: u64 = 1_000_000_000;
