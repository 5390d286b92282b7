//! Timer coalescing. Waking an idle CPU usually costs more than the work that follows.
//!
//! tokio's timer wheel groups distant timers into 64 ms slots. The runtime wakes once when a slot
//! begins and again for each timer in the slot. A timer that expires exactly at a slot boundary
//! needs one wakeup instead of two, and shares that wakeup with other timers.

use std::sync::OnceLock;
use std::time::Duration;

use shoal_model::time_scale::TimeScale;
use tokio::time::Instant;

const SLOT: Duration = Duration::from_millis(64);
/// The multiple of a slot that is closest to a second.
const SECOND: Duration = Duration::from_millis(1_024);
/// Margin by which deadlines precede a slot boundary. tokio rounds deadlines up to whole
/// milliseconds since the runtime started, and that start time is recorded slightly late here.
const TIMER_MARGIN: Duration = Duration::from_micros(700);
/// Minimum delay at which a timer may be postponed to a slot boundary. Shorter timers, such as
/// those that wait for a response, stay exact.
const LONG: Duration = Duration::from_millis(100);

/// The timer slot boundaries of one tokio runtime.
#[derive(Debug, Clone, Copy)]
pub struct TimerSlots {
    started_at: Instant,
}

/// Timer slots of the actor thread's runtime.
static ACTOR_SLOTS: OnceLock<TimerSlots> = OnceLock::new();

/// Records that the actor runtime has just started. Without this call, as in simulations, actor
/// timers are not coalesced.
pub fn init_actor_slots() {
    ACTOR_SLOTS.get_or_init(TimerSlots::for_new_runtime);
}

/// Returns the deadline for an actor sleep of `pause` that starts now. Long sleeps are shortened to
/// a slot boundary.
#[must_use]
pub fn end_of(pause: Duration) -> Instant {
    not_after(Instant::now() + pause)
}

/// Returns the time at which an actor should wake for `due`. Distant deadlines are moved to an
/// earlier slot boundary.
#[must_use]
pub fn not_after(due: Instant) -> Instant {
    ACTOR_SLOTS.get().map_or(due, |slots| {
        let (now, due) =
            (Instant::now().duration_since(slots.started_at), due.duration_since(slots.started_at));
        slots.started_at + earlier(now, due)
    })
}

/// Returns the next deadline for an actor that polls about once per second. All such actors wake
/// together.
#[must_use]
pub fn next_second(time_scale: TimeScale) -> Instant {
    let now = Instant::now();
    ACTOR_SLOTS.get().map_or_else(
        || now + time_scale.of(Duration::from_secs(1)),
        |slots| slots.started_at + floor(now - slots.started_at + SLOT + SECOND, SECOND) - TIMER_MARGIN,
    )
}

/// Returns whether a `timeout` that was `due` is late by at most a quarter of its length. A node that
/// is slow itself may not have read a response yet, so its timeout proves nothing.
#[must_use]
pub fn is_punctual(due: Instant, timeout: Duration) -> bool {
    due.elapsed() <= timeout / 4
}

impl TimerSlots {
    /// Creates the slots for a runtime that has just been built.
    #[must_use]
    pub fn for_new_runtime() -> Self {
        Self { started_at: Instant::now() }
    }

    /// Returns the first slot boundary at or after `due`, for timers that may fire late. Returns
    /// `None` if `due` is less than `LONG` away.
    pub(crate) fn not_before(&self, due: Instant) -> Option<Instant> {
        let now = Instant::now();
        (due.saturating_duration_since(now) >= LONG)
            .then(|| self.started_at + later(due.duration_since(self.started_at)))
    }
}

/// Moves `due` to an earlier slot boundary, unless it is too close to `now`. Both are measured from
/// the start of the runtime.
fn earlier(now: Duration, due: Duration) -> Duration {
    // Prefer every fourth or second slot, so that loops with different periods coincide. Keep at
    // least two fifths of the delay.
    let earliest = now + due.saturating_sub(now) * 2 / 5;
    let ends = [4, 2, 1].map(|slots| floor(due + TIMER_MARGIN, SLOT * slots));
    let end = ends.into_iter().find(|end| *end >= earliest);
    // Delays shorter than one slot gain nothing from alignment.
    end.filter(|_| due >= now + SLOT).map_or(due, |end| end - TIMER_MARGIN)
}

fn floor(time: Duration, step: Duration) -> Duration {
    step * u32::try_from(time.as_nanos() / step.as_nanos()).unwrap_or(u32::MAX)
}

fn later(due: Duration) -> Duration {
    let due = due + TIMER_MARGIN;
    let before = floor(due, SLOT);
    (if before == due { before } else { before + SLOT }) - TIMER_MARGIN
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn ms(number: u64) -> Duration {
        Duration::from_millis(number)
    }

    #[test]
    fn long_sleeps_align_to_slots_and_never_end_late() {
        let at = |now, pause| {
            let end = earlier(ms(now), ms(now + pause));
            assert!(end <= ms(now + pause), "the sleep should not end late");
            (end + TIMER_MARGIN).as_millis()
        };
        assert_eq!([100, 120, 150, 300].map(|pause| at(10, pause)), [64, 128, 128, 256]);
        assert_eq!([at(64, 100), at(70, 100), at(100, 200)], [128, 128, 256]);
        assert_eq!(at(10, 20), 30, "a short timer should not be rounded");
        assert_eq!(at(3, 3_600_000), 3_599_872);
    }

    #[test]
    fn periodic_loop_converges_to_slot_boundaries() {
        // Loops with the same period soon coincide, whatever their start time.
        for (pause, period) in [(130, 128), (260, 256), (300, 256), (517, 512)] {
            for begin in (0..600).step_by(7) {
                let mut now = ms(begin);
                for _ in 0..4 {
                    now = earlier(now, now + ms(pause)) + Duration::from_micros(900);
                }
                let next = earlier(now, now + ms(pause)) + Duration::from_micros(900);
                assert_eq!(
                    next.as_millis() - now.as_millis(),
                    period,
                    "expected a steady period (pause {pause}, start {begin})"
                );
                assert_eq!(
                    now.as_millis() % period.min(256),
                    0,
                    "expected a slot boundary (pause {pause}, start {begin})"
                );
            }
        }
    }

    #[test]
    fn deferrable_timer_rounds_up_to_next_slot() {
        for (due, end) in [(1, 64), (64, 128), (100, 128), (127, 128), (130, 192)] {
            let found = later(ms(due));
            assert!(found >= ms(due), "the timer should not fire early");
            assert_eq!((found + TIMER_MARGIN).as_millis(), end);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn only_distant_deadlines_are_postponed() {
        let slots = TimerSlots::for_new_runtime();
        assert_eq!(slots.not_before(Instant::now() + ms(30)), None);
        let due = Instant::now() + ms(300);
        assert!(slots.not_before(due).is_some_and(|end| end >= due && end < due + SLOT));
    }
}
