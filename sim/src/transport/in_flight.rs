//! Queue of in-flight messages or packets, ordered by arrival time and then by send order.

use std::cmp::{Ordering, Reverse};
use std::collections::BinaryHeap;

use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until};

struct InFlight<T> {
    at: Instant,
    number: u64,
    item: T,
}

impl<T> PartialEq for InFlight<T> {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}
impl<T> Eq for InFlight<T> {}
impl<T> PartialOrd for InFlight<T> {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}
impl<T> Ord for InFlight<T> {
    fn cmp(&self, other: &Self) -> Ordering {
        (self.at, self.number).cmp(&(other.at, other.number))
    }
}

pub(crate) struct InFlightQueue<T> {
    heap: BinaryHeap<Reverse<InFlight<T>>>,
    sent: u64,
}

impl<T> InFlightQueue<T> {
    pub(crate) const fn new() -> Self {
        Self { heap: BinaryHeap::new(), sent: 0 }
    }

    /// Schedules `item` to arrive at time `at`.
    pub(crate) fn send(&mut self, at: Instant, item: T) {
        self.sent += 1;
        self.heap.push(Reverse(InFlight { at, number: self.sent, item }));
    }

    /// Returns the arrival time of the next item.
    pub(crate) fn next_at(&self) -> Option<Instant> {
        self.heap.peek().map(|Reverse(in_flight)| in_flight.at)
    }

    /// Pops the next item if it has arrived by `now`.
    pub(crate) fn arrived(&mut self, now: Instant) -> Option<T> {
        self.next_at().filter(|at| *at <= now)?;
        self.heap.pop().map(|Reverse(in_flight)| in_flight.item)
    }
}

/// Calls `deliver` in an endless loop. Between calls, waits until `changed` is notified or the next
/// arrival time returned by `deliver` is reached.
pub(crate) async fn deliver_all(changed: &Notify, mut deliver: impl FnMut() -> Option<Instant>) {
    loop {
        match deliver() {
            Some(at) => tokio::select! {
                biased;
                () = changed.notified() => {}
                () = sleep_until(at) => {}
            },
            None => changed.notified().await,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn messages_that_arrive_together_keep_the_order_in_which_they_were_sent() {
        let (now, later) = (Instant::now(), Instant::now() + Duration::from_secs(1));
        let mut in_flight = InFlightQueue::new();
        for (at, item) in [(later, 'c'), (now, 'a'), (now, 'b')] {
            in_flight.send(at, item);
        }
        assert_eq!(
            (in_flight.arrived(now), in_flight.arrived(now), in_flight.arrived(now)),
            (Some('a'), Some('b'), None)
        );
        assert_eq!((in_flight.next_at(), in_flight.arrived(later)), (Some(later), Some('c')));
    }
}
