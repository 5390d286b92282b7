//! Routing mesh statistics.

use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use shoal_agent::mesh::RouteOwner;
use shoal_agent::traffic::{Outlier, RouteResponses};
use shoal_model::fields::InfoSince;
use shoal_model::{Protocol, TaskId};

use super::rotation::Rotation;
pub(super) use crate::transport::stats::add;

/// Inclusive upper bounds of the histogram buckets, in microseconds. A final bucket counts longer
/// durations.
pub const LATENCY_BUCKETS_US: [u64; 11] =
    [100, 250, 500, 1_000, 2_500, 5_000, 10_000, 50_000, 250_000, 1_000_000, 5_000_000];

/// The largest counter that the traffic side can report, so that sums do not overflow.
const COUNTER_MAX: u64 = 1 << 56;

/// A histogram of durations.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LatencyHistogram {
    /// Number of samples in each bucket.
    pub counts: [u64; LATENCY_BUCKETS_US.len() + 1],
    /// Sum of all samples, in microseconds.
    pub sum_us: u64,
}

impl LatencyHistogram {
    /// Returns the total number of samples.
    #[must_use]
    pub fn count(&self) -> u64 {
        self.counts.iter().sum()
    }

    fn add(&mut self, other: &Self) {
        self.counts.iter_mut().zip(other.counts).for_each(|(count, more)| *count += more);
        self.sum_us += other.sum_us;
    }
}

/// The atomic counters behind `LatencyHistogram`.
#[derive(Debug, Default)]
pub(super) struct Histogram {
    counts: [AtomicU64; LATENCY_BUCKETS_US.len() + 1],
    sum_us: AtomicU64,
}

impl Histogram {
    pub(super) fn record(&self, took: Duration) {
        let us = u64::try_from(took.as_micros()).unwrap_or(u64::MAX);
        add(&self.counts[LATENCY_BUCKETS_US.partition_point(|end| *end < us)], 1);
        add(&self.sum_us, us);
    }

    pub(super) fn read(&self) -> LatencyHistogram {
        let get = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        LatencyHistogram { counts: self.counts.each_ref().map(get), sum_us: get(&self.sum_us) }
    }
}

/// Statistics of one published port on this node, since it was published.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PortStats {
    /// The service's name.
    pub service: String,
    pub protocol: Protocol,
    pub published: u16,
    /// The target port in the service's containers.
    pub target: u16,
    /// The address ranges to which the port is restricted. Empty means all addresses.
    pub at: Vec<IpNet>,
    /// The local bind addresses. An unspecified address stands for all addresses of its family.
    pub here: Vec<IpAddr>,
    /// Number of tasks that receive the port's traffic.
    pub backends: usize,
    /// Why the port is not served, or empty if it is.
    pub error: String,
    /// Connections accepted from clients.
    pub accepted: u64,
    /// Connections that are currently open.
    pub open: u64,
    /// Connections reset because no task accepted them or the connection limit was reached.
    pub refused: u64,
    /// Failed attempts to connect to a task.
    pub retries: u64,
    /// Moves of keep-alive connections to another task.
    pub moved: u64,
    /// Client datagrams dropped because the task read too slowly.
    pub dropped: u64,
    /// Time taken to connect to a task.
    pub connect: LatencyHistogram,
    /// Time from the first byte of an HTTP/1 request to the first byte of its response.
    pub first_byte: LatencyHistogram,
    /// HTTP/1 responses.
    pub responses: u64,
    /// HTTP/1 responses with a status of 500 or above.
    pub errors: u64,
    /// Bytes from clients.
    pub bytes_in: u64,
    /// Bytes to clients.
    pub bytes_out: u64,
}

/// The limit at which the ingress has rejected a request.
#[derive(Debug, Clone, Copy)]
pub(super) enum Rejection {
    Rate,
    InFlight,
    Body,
    Matching,
    Memory,
}

/// The names of the ingress's limits, in the order of `Rejection`.
pub const REJECTION_REASONS: [&str; 5] = ["rate", "in_flight", "body", "matching", "memory"];

#[derive(Debug, Default)]
pub(super) struct Rejections([AtomicU64; REJECTION_REASONS.len()]);

impl Rejections {
    pub(super) fn count(&self, reason: Rejection) {
        add(&self.0[reason as usize], 1);
    }

    pub(super) fn read(&self) -> [u64; REJECTION_REASONS.len()] {
        self.0.each_ref().map(|counter| counter.load(Ordering::Relaxed))
    }
}

/// Statistics of the routing mesh on this node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MeshStats {
    pub ports: Vec<PortStats>,
    /// Traffic served by each local task, across all published ports and entry nodes. Only the
    /// counters are set.
    pub tasks: Vec<(TaskId, PortStats)>,
    /// The requests that have entered through this node's HTTP ingress, by service. `accepted`
    /// counts requests, and `open` those in progress. The port numbers are 0.
    pub routes: Vec<PortStats>,
    /// The recent responses of each HTTP route. Those of older proxies are not included.
    #[serde(with = "InfoSince::<4>")]
    pub responses: Vec<RouteResponses>,
    /// The requests that the ingress has rejected for each of [`REJECTION_REASONS`].
    #[serde(with = "InfoSince::<4>")]
    pub rejected: [u64; 5],
    /// How often the sandboxed process has ended or failed to start.
    #[serde(with = "InfoSince::<4>")]
    pub restarts: u64,
    /// The tasks that have failed their probes. Those of older proxies are not included.
    #[serde(with = "InfoSince::<5>")]
    pub outliers: Vec<Outlier>,
    /// Connection requests from other nodes for local tasks.
    pub served: u64,
    /// Connection requests from other nodes that were rejected, for example because the task was
    /// unknown or draining.
    pub served_rejected: u64,
    /// Connections reset because their task's node has failed and the task was given up.
    pub cut: u64,
    /// Connections and flows that were evicted at the limit to make room for other sources.
    pub evicted: u64,
    /// Connections and flows to local tasks that preserved the client's source address.
    pub kept: u64,
    /// A restriction that applies to all ports, or empty if there is none.
    pub warning: String,
}

/// The counters of the traffic side.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Report {
    pub(super) ports: Vec<(Port, PortStats)>,
    /// Has no ports, because the broker describes those.
    pub(super) stats: MeshStats,
}

fn clamp<'a>(counters: impl IntoIterator<Item = &'a mut u64>) {
    counters.into_iter().for_each(|counter| *counter = COUNTER_MAX.min(*counter));
}

impl PortStats {
    /// Returns this description with untrusted counters.
    pub(super) fn with_counters(mut self, counted: Option<Self>) -> Self {
        self.add(&counted.unwrap_or_default());

        clamp([&mut self.accepted, &mut self.open, &mut self.refused, &mut self.retries, &mut self.moved]);
        clamp([&mut self.dropped, &mut self.responses, &mut self.errors]);
        clamp([&mut self.bytes_in, &mut self.bytes_out]);
        for histogram in [&mut self.connect, &mut self.first_byte] {
            clamp(histogram.counts.iter_mut().chain([&mut histogram.sum_us]));
        }
        self
    }

    fn add(&mut self, other: &Self) {
        self.accepted += other.accepted;
        self.open += other.open;
        self.refused += other.refused;
        self.retries += other.retries;
        self.moved += other.moved;
        self.dropped += other.dropped;
        self.connect.add(&other.connect);
        self.first_byte.add(&other.first_byte);
        self.responses += other.responses;
        self.errors += other.errors;
        self.bytes_in += other.bytes_in;
        self.bytes_out += other.bytes_out;
    }
}

impl MeshStats {
    /// Limits the counters from a [`Report`], and clears the fields that it should not have set.
    pub(super) fn sanitize(&mut self) {
        clamp([
            &mut self.served,
            &mut self.served_rejected,
            &mut self.cut,
            &mut self.evicted,
            &mut self.kept,
        ]);
        clamp(&mut self.rejected);
        self.restarts = 0;
        for (_, task) in &mut self.tasks {
            *task = PortStats::default().with_counters(Some(std::mem::take(task)));
        }
        for route in &mut self.routes {
            let described = PortStats {
                service: route.service.clone(),
                backends: route.backends,
                ..PortStats::default()
            };
            *route = described.with_counters(Some(std::mem::take(route)));
        }
    }

    /// Adds the counters of an older proxy, for the ports and tasks that still exist.
    pub(crate) fn add(&mut self, older: &Self) {
        let key = |port: &PortStats| (port.protocol, port.published, port.service.clone());
        let ports: BTreeMap<_, _> =
            older.ports.iter().chain(&older.routes).map(|port| (key(port), port)).collect();
        for port in self.ports.iter_mut().chain(&mut self.routes) {
            ports.get(&key(port)).into_iter().for_each(|older| port.add(older));
        }
        for (id, served) in &older.tasks {
            match self.tasks.iter_mut().find(|(known, _)| known == id) {
                Some((_, task)) => task.add(served),
                None if served.open > 0 => self.tasks.push((*id, served.clone())),
                None => {}
            }
        }
        self.served += older.served;
        self.served_rejected += older.served_rejected;
        self.cut += older.cut;
        self.evicted += older.evicted;
        self.kept += older.kept;
        self.restarts += older.restarts;
        self.rejected.iter_mut().zip(older.rejected).for_each(|(count, more)| *count += more);
    }

    /// Marks all connections as closed, because their proxy has exited.
    pub(crate) fn close(&mut self) {
        let tasks = self.tasks.iter_mut().map(|(_, task)| task);
        self.ports.iter_mut().chain(&mut self.routes).chain(tasks).for_each(|counters| counters.open = 0);
    }
}

/// The live counters of a port or a local task.
#[derive(Debug, Default)]
pub(super) struct PortCounters {
    pub(super) accepted: AtomicU64,
    pub(super) open: AtomicU64,
    pub(super) refused: AtomicU64,
    pub(super) retries: AtomicU64,
    pub(super) moved: AtomicU64,
    pub(super) dropped: AtomicU64,
    pub(super) connect: Histogram,
    pub(super) first_byte: Histogram,
    pub(super) responses: AtomicU64,
    pub(super) errors: AtomicU64,
    pub(super) bytes_in: AtomicU64,
    pub(super) bytes_out: AtomicU64,
    pub(super) rotation: Rotation,
}

impl PortCounters {
    /// Returns `stats` with the current values of the counters.
    pub(super) fn read(&self, stats: PortStats) -> PortStats {
        let get = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        PortStats {
            accepted: get(&self.accepted),
            open: get(&self.open),
            refused: get(&self.refused),
            retries: get(&self.retries),
            moved: get(&self.moved),
            dropped: get(&self.dropped),
            connect: self.connect.read(),
            first_byte: self.first_byte.read(),
            responses: get(&self.responses),
            errors: get(&self.errors),
            bytes_in: get(&self.bytes_in),
            bytes_out: get(&self.bytes_out),
            ..stats
        }
    }
}

/// The key for a published port's counters. It is independent of the bind addresses.
pub(super) type Port = (Protocol, u16, RouteOwner);

#[derive(Debug, Default)]
pub(super) struct Counters {
    pub(super) served: AtomicU64,
    pub(super) served_rejected: AtomicU64,
    pub(super) cut: AtomicU64,
    ports: Mutex<BTreeMap<Port, Arc<PortCounters>>>,
    tasks: Mutex<BTreeMap<TaskId, Arc<PortCounters>>>,
}

impl Counters {
    pub(super) fn port(&self, port: Port) -> Arc<PortCounters> {
        self.ports.lock().entry(port).or_default().clone()
    }

    /// Returns the counters of a local task.
    pub(super) fn task(&self, task: TaskId) -> Arc<PortCounters> {
        self.tasks.lock().entry(task).or_default().clone()
    }

    /// Drops the counters of tasks for which `is_kept` returns `false`.
    pub(super) fn retain_tasks(&self, is_kept: impl Fn(TaskId) -> bool) {
        self.tasks.lock().retain(|task, _| is_kept(*task));
    }

    /// Drops the counters of ports that are not in `ports`.
    pub(super) fn keep(&self, ports: &BTreeSet<Port>) {
        let mut all = self.ports.lock();
        all.retain(|port, _| ports.contains(port));
    }

    pub(super) fn read(&self) -> Report {
        let get = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        let tasks =
            self.tasks.lock().iter().map(|(id, task)| (*id, task.read(PortStats::default()))).collect();
        let ports =
            self.ports.lock().iter().map(|(port, it)| (*port, it.read(PortStats::default()))).collect();
        let stats = MeshStats {
            tasks,
            routes: Vec::new(),
            responses: Vec::new(),
            rejected: Default::default(),
            restarts: 0,
            outliers: Vec::new(),
            kept: 0,
            evicted: 0,
            warning: String::new(),
            ports: Vec::new(),
            served: get(&self.served),
            served_rejected: get(&self.served_rejected),
            cut: get(&self.cut),
        };
        Report { ports, stats }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use shoal_model::version::ShoalVersion;
    use shoal_wire::codec;

    use super::*;

    proptest! {
        #[test]
        fn histogram_counts_each_sample_in_correct_bucket(all in prop::collection::vec(0u64..20_000_000, 0..50)) {
            let histogram = Histogram::default();
            all.iter().for_each(|us| histogram.record(Duration::from_micros(*us)));
            let times = histogram.read();
            prop_assert_eq!((times.count(), times.sum_us), (all.len() as u64, all.iter().sum()));
            for (at, end) in LATENCY_BUCKETS_US.iter().enumerate() {
                let within = times.counts[..=at].iter().sum::<u64>();
                prop_assert_eq!(within, all.iter().filter(|us| *us <= end).count() as u64);
            }
        }
    }

    fn port(service: &str, published: u16, count: u64) -> PortStats {
        let mut connect = LatencyHistogram { sum_us: count, ..LatencyHistogram::default() };
        connect.counts[1] = count;
        PortStats {
            service: service.into(),
            published,
            accepted: count,
            open: count,
            refused: count,
            retries: count,
            moved: count,
            dropped: count,
            connect,
            first_byte: connect,
            responses: count,
            errors: count,
            bytes_in: count,
            bytes_out: count,
            ..PortStats::default()
        }
    }

    fn mesh(count: u64, ports: Vec<PortStats>, tasks: &[(u128, u64)]) -> MeshStats {
        MeshStats {
            ports,
            routes: Vec::new(),
            tasks: tasks.iter().map(|(id, count)| (TaskId::from_u128(*id), port("", 0, *count))).collect(),
            responses: Vec::new(),
            served: count,
            served_rejected: count,
            cut: count,
            evicted: count,
            kept: count,
            rejected: [count; 5],
            restarts: count,
            outliers: Vec::new(),
            warning: String::new(),
        }
    }

    #[test]
    fn older_proxy_counts_for_current_ports_and_for_tasks_with_connections() {
        let mut sum = mesh(1, vec![port("web", 80, 1), port("new", 81, 1)], &[(1, 1)]);
        let ports = vec![port("web", 80, 2), port("old", 81, 2), port("web", 82, 2)];
        sum.add(&MeshStats { warning: "stale".into(), ..mesh(2, ports, &[(1, 2), (2, 2), (3, 0)]) });
        assert_eq!(sum, mesh(3, vec![port("web", 80, 3), port("new", 81, 1)], &[(1, 3), (2, 2)]));
    }

    #[test]
    fn exited_proxy_keeps_its_totals_but_has_no_open_connections() {
        let mut sum = mesh(1, vec![port("web", 80, 1)], &[(1, 1)]);
        let mut older = mesh(2, vec![port("web", 80, 2)], &[(1, 2), (2, 2)]);
        older.close();
        sum.add(&older);
        assert_eq!(sum.ports, [PortStats { open: 1, ..port("web", 80, 3) }]);
        assert_eq!(sum.tasks, [(TaskId::from_u128(1), PortStats { open: 1, ..port("", 0, 3) })]);
    }

    /// A daemon also reads the statistics of other versions' proxies.
    #[test]
    fn format_of_each_version_is_unchanged() {
        let old =
            MeshStats { served: 1, served_rejected: 2, cut: 3, evicted: 4, kept: 5, ..MeshStats::default() };
        let new = MeshStats { rejected: [6, 7, 8, 9, 10], restarts: 11, ..old.clone() };

        for (version, bytes, decoded) in [
            (ShoalVersion::BASE, vec![0u8, 0, 0, 1, 2, 3, 4, 5, 0], &old),
            (ShoalVersion::from_number(4), vec![0, 0, 0, 0, 6, 7, 8, 9, 10, 11, 1, 2, 3, 4, 5, 0], &new),
        ] {
            assert_eq!(codec::encode_record(&new, version).unwrap(), bytes);
            assert_eq!(&codec::decode_record::<MeshStats>(&bytes, version).unwrap(), decoded);
        }
    }
}
