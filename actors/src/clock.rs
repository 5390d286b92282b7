//! The wall clock and the leader's monotonic clock. The system time is read only here, so that the
//! simulator can replace it.

use parking_lot::Mutex;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use shoal_faults::{Bug, is_injected};
use shoal_model::Timestamp;
use tokio::time::Instant;

pub type Clock = Arc<dyn Fn() -> Timestamp + Send + Sync>;

/// The leader's clock corrects drift by at most 1/`SLEW` of the elapsed time.
const SLEW: u32 = 64;
/// A larger difference from the wall clock is not drift: the wall clock has been set.
const DRIFT_MAX: Duration = Duration::from_secs(5);
const STEP_POLL_INTERVAL: Duration = Duration::from_secs(1);

#[must_use]
pub fn system_clock() -> Clock {
    Arc::new(|| {
        let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        Timestamp(u64::try_from(since.as_millis()).unwrap_or(u64::MAX))
    })
}

#[derive(Clone, Copy)]
struct Reading {
    /// Nanoseconds since the Unix epoch, by this clock.
    nanos: u128,
    at: Instant,
}

/// The clock for the leader's decisions. It starts at the wall clock's time and slews towards it
/// gradually instead of jumping. A jump forward would cut short the delays that began in the
/// current term.
#[derive(Clone)]
pub struct LeaderClock {
    wall: Clock,
    last: Arc<Mutex<Option<Reading>>>,
}

impl LeaderClock {
    /// Creates a clock that returns the wall clock's time until `begin` is called.
    #[must_use]
    pub fn new(wall: Clock) -> Self {
        Self { wall, last: Arc::default() }
    }

    /// Resets the clock to the wall clock's time at the start of a leader term.
    pub fn begin(&self) {
        let reading = Reading { nanos: nanos((self.wall)()), at: Instant::now() };
        *self.last.lock() = Some(reading);
    }

    /// Waits until the wall clock has been set. The caller then has to restart all delays, and to call
    /// [`Self::begin`].
    pub async fn wall_stepped(&self) {
        while u128::from(self.now().0.abs_diff((self.wall)().0)) <= DRIFT_MAX.as_millis() {
            tokio::time::sleep(STEP_POLL_INTERVAL).await;
        }
    }

    /// Returns a read-only handle to this clock.
    #[must_use]
    pub fn reading(&self) -> Clock {
        let clock = self.clone();
        Arc::new(move || clock.now())
    }

    fn now(&self) -> Timestamp {
        let wall = (self.wall)();
        let mut last = self.last.lock();
        let Some(reading) = last.as_mut().filter(|_| !is_injected(Bug::BackwardClockJumpIgnored)) else {
            return wall;
        };
        let now = Instant::now();
        let passed = now.saturating_duration_since(reading.at);
        *reading = Reading { nanos: steady(reading.nanos, nanos(wall), passed), at: now };
        Timestamp(u64::try_from(reading.nanos / 1_000_000).unwrap_or(u64::MAX))
    }
}

fn nanos(time: Timestamp) -> u128 {
    u128::from(time.0) * 1_000_000
}

/// Returns `before + passed`, slewed towards `wall`.
fn steady(before: u128, wall: u128, passed: Duration) -> u128 {
    let now = before + passed.as_nanos();
    let most = (passed / SLEW).as_nanos();
    match wall > now {
        true => now + (wall - now).min(most),
        false => now - (now - wall).min(most),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn step_is_noticed_in_both_directions_but_drift_is_not() {
        for (offset, is_step) in [(4_000, false), (-4_000, false), (7_200_000, true), (-60_000, true)] {
            let (start, shift) = (Instant::now(), Arc::new(AtomicU64::new(1 << 40)));
            let base = Arc::clone(&shift);
            let wall = move || Timestamp(base.load(Ordering::Relaxed) + start.elapsed().as_millis() as u64);
            let clock = LeaderClock::new(Arc::new(wall));
            clock.begin();
            shift.store((1_u64 << 40).saturating_add_signed(offset), Ordering::Relaxed);
            let stepped = tokio::time::timeout(Duration::from_secs(600), clock.wall_stepped()).await;
            assert_eq!(stepped.is_ok(), is_step, "{offset} ms");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn leader_clock_slews_and_never_goes_back() {
        let wall = Arc::new(AtomicU64::new(1_000_000));
        let source = Arc::clone(&wall);
        let leader_clock = LeaderClock::new(Arc::new(move || Timestamp(source.load(Ordering::Relaxed))));
        let now = leader_clock.reading();
        wall.store(2_000_000, Ordering::Relaxed);
        assert_eq!(now(), Timestamp(2_000_000), "the clock should follow the wall clock before `begin`");

        leader_clock.begin();
        wall.store(2_300_000, Ordering::Relaxed);
        assert_eq!(now(), Timestamp(2_000_000), "the clock should ignore a forward jump");
        tokio::time::advance(Duration::from_secs(64)).await;
        assert_eq!(now(), Timestamp(2_065_000), "the clock should gain 1 s in 64 s");
        wall.store(1_000_000, Ordering::Relaxed);
        assert_eq!(now(), Timestamp(2_065_000), "the clock should ignore a backward jump");
        tokio::time::advance(Duration::from_secs(64)).await;
        assert_eq!(now(), Timestamp(2_128_000), "the clock should lose 1 s in 64 s");
        wall.store(2_192_500, Ordering::Relaxed);
        tokio::time::advance(Duration::from_secs(64)).await;
        assert_eq!(now(), Timestamp(2_192_500), "the clock should not overshoot the wall clock");

        leader_clock.begin();
        wall.store(9_000_000, Ordering::Relaxed);
        assert_eq!(now(), Timestamp(2_192_500));
        leader_clock.begin();
        assert_eq!(now(), Timestamp(9_000_000), "a new term should reset the clock to the wall clock");
    }
}
