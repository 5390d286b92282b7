//! Watches the connections that tasks open, for as long as someone asks about them.
//!
//! Each task is examined in its own network namespace. Connections there still have the address that the
//! task has used, and cannot be attributed to another task. The engine's rules for DNS make the kernel track
//! IPv4 in that namespace. Whatever it does not track is read from the socket tables.

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use shoal_agent::traffic::{Destination, FlowCounts, TaskFlows};
use shoal_model::{Protocol, TaskId};

use super::addresses::own_addresses;
use super::conntrack::{self, Deletions, Progress, Tracked};
use super::namespace::Namespace;
use super::sockets::{listeners, outbound_connections};

/// Time after the last request at which the watch ends.
const LEASE: Duration = Duration::from_secs(15);
/// Time limit for reading all tasks. The kernel walks the table of the whole host for each.
const READ_TIMEOUT: Duration = Duration::from_secs(2);
/// A result is reused for at least this long, so that the cost does not grow with the number of viewers.
const REUSE_MIN: Duration = Duration::from_secs(1);
/// It is also reused for this multiple of the time that it took.
const REUSE_FACTOR: u32 = 4;
const EVENT_INTERVAL: Duration = Duration::from_millis(100);
/// Refusals count for one to two of these periods. The kernel keeps closed connections for two.
const PERIOD: Duration = Duration::from_secs(60);
/// Maximum number of destinations that are counted for a task.
const DESTINATIONS_MAX: usize = 1_024;
/// The first port that Linux gives to clients by default.
const EPHEMERAL_MIN: u16 = 32_768;
/// Maximum number of ended tasks whose connections are kept, each for one period.
const ENDED_MAX: usize = 64;

/// Reads the connections of tasks. Between its uses, it has no thread, socket or memory.
#[derive(Default)]
pub struct FlowWatch(Arc<Mutex<Option<Session>>>);

struct Session {
    probes: Vec<Probe>,
    /// The tasks that cannot be examined.
    hidden: Vec<TaskId>,
    /// The last results of the tasks that have ended, oldest first.
    ended: VecDeque<(Instant, TaskFlows)>,
    asked_at: Instant,
    reused_until: Instant,
    period_started_at: Instant,
}

/// The view into one task's network namespace.
struct Probe {
    namespace: Namespace,
    /// `None` if the kernel does not track connections.
    deletions: Option<Deletions>,
    own: OwnEnds,
    /// The refusals of the current period and of the previous one.
    refusals: [Tally; 2],
    result: TaskFlows,
    read_at: Option<Instant>,
}

/// A task's addresses, and the TCP ports on which it listens.
struct OwnEnds {
    pid: u32,
    addresses: Vec<IpAddr>,
    /// Read only in doubt, because the kernel walks the sockets of the whole host for it.
    ports: OnceCell<BTreeSet<u16>>,
}

impl OwnEnds {
    /// Returns whether the task has opened a connection to another host. The kernel takes a server's late
    /// response for a new connection, if it has already forgotten the client's.
    fn has_opened(&self, Tracked { from, to, protocol, .. }: Tracked) -> bool {
        let is_local = to.ip().is_loopback() || self.addresses.contains(&to.ip());
        if is_local || !self.addresses.contains(&from.ip()) {
            return false;
        }

        let is_usual = from.port() >= EPHEMERAL_MIN && to.port() < EPHEMERAL_MIN;
        protocol != Protocol::Tcp || is_usual || !self.ports().contains(&from.port())
    }

    fn ports(&self) -> &BTreeSet<u16> {
        self.ports.get_or_init(|| listeners(self.pid).iter().flatten().map(SocketAddr::port).collect())
    }
}

#[derive(Default, Clone)]
struct Tally {
    counts: BTreeMap<Destination, FlowCounts>,
    is_incomplete: bool,
}

impl Tally {
    fn count(&mut self, own: &OwnEnds, connection: Tracked) {
        let mut counts = FlowCounts::default();
        match connection.progress {
            Progress::Starting => return,
            Progress::Unanswered => counts.unanswered = 1,
            Progress::Refused => counts.refused = 1,
            Progress::Open => counts.open = 1,
            Progress::Closed => counts.closed = 1,
        }

        if own.has_opened(connection) {
            self.add(Destination::new(connection.to, connection.protocol), counts);
        }
    }

    fn add(&mut self, to: Destination, counts: FlowCounts) {
        if self.counts.len() < DESTINATIONS_MAX || self.counts.contains_key(&to) {
            self.counts.entry(to).or_default().add(counts);
        } else {
            self.is_incomplete = true;
        }
    }
}

fn namespace_of(pid: u32) -> Option<Namespace> {
    Namespace::open(Path::new(&format!("/proc/{pid}/ns/net"))).ok()
}

const fn unknown(task: TaskId) -> TaskFlows {
    TaskFlows { task, flows: Vec::new(), is_incomplete: true }
}

impl Probe {
    fn open(task: TaskId, pid: u32, namespace: Namespace) -> io::Result<Self> {
        let (deletions, addresses) =
            namespace.enter(|| Ok((Deletions::subscribe().ok(), own_addresses()?)))?;

        Ok(Self {
            namespace,
            deletions,
            own: OwnEnds { pid, addresses, ports: OnceCell::new() },
            refusals: Default::default(),
            result: unknown(task),
            read_at: None,
        })
    }

    fn has_ended(&self) -> bool {
        namespace_of(self.own.pid).is_none_or(|namespace| namespace != self.namespace)
    }

    fn follow(&mut self) {
        for deleted in self.deletions.iter().flat_map(Deletions::take) {
            if deleted.progress == Progress::Refused {
                self.refusals[0].count(&self.own, deleted);
            }
        }
    }

    fn read(&mut self, until: Instant) {
        // The ports of a task that has ended cannot be read again.
        if !self.has_ended() {
            self.own.ports.take();
        }
        self.follow();

        let [mut tally, earlier] = self.refusals.clone();
        earlier.counts.into_iter().for_each(|(to, counts)| tally.add(to, counts));

        // The set has `true` if any IPv4 connection is tracked, and `false` for IPv6.
        let mut tracked = BTreeSet::new();
        let listed = self.namespace.enter(|| {
            conntrack::visit_tracked(until, |connection| {
                tracked.insert(connection.from.is_ipv4());
                tally.count(&self.own, connection);
            })
        });
        tally.is_incomplete |= listed.is_err();

        // An IPv6 socket can have an IPv4 connection.
        let is_untracked = |address: IpAddr| !tracked.contains(&address.is_ipv4());
        if self.own.addresses.iter().any(|it| !it.is_loopback() && is_untracked(*it)) {
            let sockets =
                ["tcp", "tcp6"].into_iter().flat_map(|name| outbound_connections(self.own.pid, name));
            sockets.filter(|it| is_untracked(it.from.ip())).for_each(|it| tally.count(&self.own, it));
        }

        self.result.flows = tally.counts.into_iter().collect();
        self.result.is_incomplete = tally.is_incomplete;
        self.read_at = Some(Instant::now());
    }
}

impl Session {
    const fn new(now: Instant) -> Self {
        Self {
            probes: Vec::new(),
            hidden: Vec::new(),
            ended: VecDeque::new(),
            asked_at: now,
            reused_until: now,
            period_started_at: now,
        }
    }

    /// Opens a probe, unless the process has exited, or another probe has its namespace.
    fn add(&mut self, task: TaskId, pid: u32) {
        let Some(namespace) = namespace_of(pid) else {
            // A daemon without root may not open the namespace of a process that runs.
            self.hidden.extend(Path::new(&format!("/proc/{pid}")).exists().then_some(task));
            return;
        };
        if self.probes.iter().any(|probe| probe.namespace == namespace) {
            return;
        }

        // The connections in the host's namespace are not the task's own.
        let namespace = Some(namespace).filter(|it| Namespace::current().is_ok_and(|host| host != *it));
        match namespace.and_then(|it| Probe::open(task, pid, it).ok()) {
            Some(probe) => self.probes.push(probe),
            None => self.hidden.push(task),
        }
    }

    /// Reads the probes that have waited longest. The others keep their earlier results.
    fn read(&mut self) {
        let started = Instant::now();
        let until = started + READ_TIMEOUT;

        self.probes.sort_by_key(|probe| probe.read_at);
        for probe in self.probes.iter_mut().take_while(|_| Instant::now() < until) {
            probe.read(until);
        }

        for Probe { mut result, .. } in self.probes.extract_if(.., |probe| probe.has_ended()) {
            for (_, counts) in &mut result.flows {
                counts.closed = counts.closed.saturating_add(std::mem::take(&mut counts.open));
            }
            self.ended.push_back((started, result));
        }
        self.ended.retain(|(at, result)| at.elapsed() < PERIOD && !result.flows.is_empty());
        self.ended.drain(..self.ended.len().saturating_sub(ENDED_MAX));

        // The next request continues a first reading that the time limit has cut short.
        if self.probes.iter().all(|probe| probe.read_at.is_some()) {
            self.reused_until = Instant::now() + REUSE_MIN.max(started.elapsed() * REUSE_FACTOR);
        }
    }

    fn results(&self) -> Vec<TaskFlows> {
        let known =
            self.probes.iter().map(|probe| &probe.result).chain(self.ended.iter().map(|(_, result)| result));
        known.cloned().chain(self.hidden.iter().copied().map(unknown)).collect()
    }
}

impl FlowWatch {
    /// Returns the connections that `tasks` have opened, and those of the tasks that have just ended. Each
    /// task has the ID of one of its processes. Refused connections are only known from the first call on.
    /// Blocks for up to two seconds.
    ///
    /// # Errors
    /// Fails if no thread can be started.
    pub fn read(&self, tasks: &BTreeMap<TaskId, u32>) -> io::Result<Vec<TaskFlows>> {
        let mut guard = self.0.lock();
        let now = Instant::now();

        if guard.is_none() {
            let watch = Arc::downgrade(&self.0);
            std::thread::Builder::new().name("flow-watch".into()).spawn(move || follow(&watch))?;
        }
        let session = guard.get_or_insert_with(|| Session::new(now));
        session.asked_at = now;

        if now >= session.reused_until {
            session.hidden.clear();
            tasks.iter().for_each(|(task, pid)| session.add(*task, *pid));
            session.read();
        }
        Ok(session.results())
    }

    /// Returns whether someone has recently asked for the connections. It never blocks.
    #[must_use]
    pub fn is_active(&self) -> bool {
        self.0.try_lock().is_none_or(|session| session.is_some())
    }

    /// Watches a task that has just started, if the watch is active. Blocks during a [`Self::read`].
    pub fn add(&self, task: TaskId, pid: u32) {
        if let Some(session) = &mut *self.0.lock() {
            session.add(task, pid);
        }
    }
}

/// Collects the refusals, and ends the session with its lease.
fn follow(watch: &Weak<Mutex<Option<Session>>>) {
    loop {
        std::thread::sleep(EVENT_INTERVAL);
        let Some(watch) = watch.upgrade() else { return };

        let mut guard = watch.lock();
        guard.take_if(|session| session.asked_at.elapsed() > LEASE);
        let Some(session) = &mut *guard else { return };

        let has_period_ended = session.period_started_at.elapsed() >= PERIOD;
        if has_period_ended {
            session.period_started_at = Instant::now();
        }

        for probe in &mut session.probes {
            if has_period_ended {
                probe.refusals[1] = std::mem::take(&mut probe.refusals[0]);
            }
            probe.follow();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_connections_from_the_task_to_other_hosts_count() {
        let addresses = vec![[10, 0, 0, 5].into(), [127, 0, 0, 1].into()];
        let own = OwnEnds { pid: 0, addresses, ports: BTreeSet::from([80, 50051]).into() };
        let mut tally = Tally::default();

        for (from, to) in [
            ("10.0.0.5:40000", "10.0.0.2:5432"),
            ("10.0.0.6:40000", "10.0.0.5:80"),
            ("10.0.0.5:80", "10.0.0.6:40000"),
            ("10.0.0.5:50051", "10.0.0.6:40000"),
            ("10.0.0.5:40000", "10.0.0.5:80"),
            ("127.0.0.1:40000", "127.0.0.11:53"),
        ] {
            let (from, to) = (from.parse().unwrap(), to.parse().unwrap());
            tally.count(&own, Tracked { from, to, protocol: Protocol::Tcp, progress: Progress::Open });
        }
        assert_eq!(Vec::from_iter(tally.counts.keys().map(|to| to.port)), [5432]);
    }

    #[test]
    fn task_in_the_namespace_of_the_host_reports_no_connections() {
        let task = TaskId::from_u128(1);
        let found = FlowWatch::default().read(&[(task, std::process::id())].into()).unwrap();

        assert_eq!(found, [TaskFlows { task, flows: Vec::new(), is_incomplete: true }]);
    }
}
