//! The CPU budget of a simulated host at `Depth::Full`.
//!
//! Every packet costs CPU time. A host that has spent more than its share is paused until the time
//! has passed, so its packets queue up and its timers fire late.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::task::Waker;
use std::time::Duration;

use parking_lot::Mutex;
use shoal_net::runtime::task_scope::Scope;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, sleep_until};

/// Cost of sending or receiving a packet, including the work that it causes.
const PACKET_COST: Duration = Duration::from_micros(25);
/// Cost of a TLS handshake for each end, as in a release build.
const HANDSHAKE_COST: Duration = Duration::from_millis(1);
/// How far a host may run ahead of its budget before it reads no more packets.
const TIME_SLICE: Duration = Duration::from_millis(20);
/// Time for which a host runs between two pauses. Virtual time only advances when all tasks wait, so
/// this completes all work that is ready.
const RUN_TIME: Duration = Duration::from_millis(1);

struct Account {
    used: Duration,
    /// When the work so far is complete.
    busy_until: Instant,
    reader: Option<Waker>,
    /// The peers' IDs of the connections whose handshake has been charged.
    handshakes: BTreeSet<Vec<u8>>,
}

/// The CPU of one host.
pub struct Cpu {
    /// The host's share of one core, above 0.
    share: f64,
    account: Mutex<Account>,
    charged: Notify,
}

impl Cpu {
    /// Creates a CPU with `share` of a core, which pauses `scope`. It does not combine with other
    /// faults that pause the scope.
    #[must_use]
    pub fn start(share: f64, scope: Scope) -> Arc<Self> {
        let account = Mutex::new(Account {
            used: Duration::ZERO,
            busy_until: Instant::now(),
            reader: None,
            handshakes: BTreeSet::new(),
        });
        let cpu = Arc::new(Self { share, account, charged: Notify::new() });
        tokio::spawn(Arc::clone(&cpu).throttle(scope));
        cpu
    }

    /// Returns the CPU time that the host has used.
    #[must_use]
    pub fn used(&self) -> Duration {
        self.account.lock().used
    }

    pub(super) fn charge_sent(&self) {
        self.charge(PACKET_COST);
    }

    pub(super) fn charge_received(&self, packet: &[u8]) {
        let is_new =
            handshake_id(packet).is_some_and(|id| self.account.lock().handshakes.insert(id.to_vec()));
        self.charge(if is_new { HANDSHAKE_COST } else { PACKET_COST });
    }

    fn charge(&self, cost: Duration) {
        let mut account = self.account.lock();
        account.used += cost;
        account.busy_until = account.busy_until.max(Instant::now()) + cost.div_f64(self.share);
        self.charged.notify_one();
    }

    /// Returns whether the host may read a packet. If not, `reader` is woken after the next pause.
    pub(super) fn may_read(&self, reader: &Waker) -> bool {
        let mut account = self.account.lock();
        let may_read = account.busy_until <= Instant::now() + TIME_SLICE;
        if !may_read {
            account.reader = Some(reader.clone());
        }
        may_read
    }

    async fn throttle(self: Arc<Self>, scope: Scope) {
        while !scope.ended() {
            self.charged.notified().await;
            sleep(RUN_TIME).await;
            let busy_until = self.account.lock().busy_until;
            if busy_until > Instant::now() {
                scope.hold(true);
                sleep_until(busy_until).await;
                scope.hold(false);
            }
            let reader = self.account.lock().reader.take();
            reader.into_iter().for_each(Waker::wake);
        }
    }
}

/// Returns the source connection ID of a packet with a long header, which only handshakes use (RFC
/// 9000, section 17.2).
fn handshake_id(packet: &[u8]) -> Option<&[u8]> {
    let [0x80..=0xff, _, _, _, _, destination_length, rest @ ..] = packet else { return None };
    let (length, rest) = rest.get(usize::from(*destination_length)..)?.split_first()?;
    rest.get(..usize::from(*length))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn handshakes_delay_reads_and_timers_by_their_share_of_the_cpu() {
        let (scope, started_at) = (Scope::new(), Instant::now());
        let cpu = Cpu::start(0.04, scope.clone());
        let timer = scope.spawn(sleep(Duration::from_millis(10))).unwrap();
        (0..80).for_each(|number| cpu.charge_received(&[0xc0, 0, 0, 0, 1, 0, 1, number / 2]));
        assert!(!cpu.may_read(Waker::noop()));
        timer.await.unwrap();
        assert_eq!((cpu.used().as_millis(), started_at.elapsed().as_secs()), (41, 1));
        assert!(cpu.may_read(Waker::noop()));
    }
}
