//! The drop decision of CoDel (RFC 8289), which makes senders slow down before a queue gets long.

use std::time::{Duration, Instant};

const TARGET: Duration = Duration::from_millis(5);
const INTERVAL: Duration = Duration::from_millis(100);

#[derive(Debug, Default)]
pub(super) struct Codel {
    /// When the next packet is dropped, unless the delay falls below the target first.
    next_drop: Option<Instant>,
    drops: u32,
}

impl Codel {
    /// Returns whether to drop a packet that leaves the queue after `delay`.
    pub(super) fn drops(&mut self, now: Instant, delay: Duration) -> bool {
        if delay < TARGET {
            *self = Self::default();
            return false;
        }
        if now < *self.next_drop.get_or_insert(now + INTERVAL) {
            return false;
        }

        self.drops = self.drops.saturating_add(1);
        self.next_drop = Some(now + INTERVAL.div_f64(f64::from(self.drops).sqrt()));
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn drops_accelerate_until_the_delay_falls() {
        let start = Instant::now();
        let mut codel = Codel::default();
        let delay = |ms| if ms == 350 { Duration::ZERO } else { TARGET };

        let drops = (0..500).filter(|ms| codel.drops(start + Duration::from_millis(*ms), delay(*ms)));
        assert_eq!(Vec::from_iter(drops), [100, 200, 271, 329, 451]);
    }
}
