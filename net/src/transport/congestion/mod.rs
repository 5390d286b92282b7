//! Congestion control for connections that carry bulk data.
//!
//! quinn's own controllers do not fit a tunnel. Cubic fills every buffer on the path, and its BBR
//! never forgets the shortest round trip, so a path that gets longer stays nearly unused.

#[cfg(test)]
mod tests;
mod window;

use std::any::Any;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use quinn::congestion::{Controller, ControllerFactory};
use quinn_proto::RttEstimator;

use window::{CongestionWindow, Priority};

/// The number of packets that a receiver may leave unacknowledged. An acknowledgement costs both
/// ends about as much as a data packet, but a delayed one would look like a queue.
pub(super) const ACK_THRESHOLD: u32 = window::DELAY_FLOOR_PACKETS * 3 / 4;

pub(super) struct Factory;

impl ControllerFactory for Factory {
    fn build(self: Arc<Self>, now: Instant, mtu: u16) -> Box<dyn Controller> {
        Box::new(DelayController { window: CongestionWindow::new(now, mtu), is_background: Arc::default() })
    }
}

/// Makes this end of a connection yield to others. A server learns the protocol only after quinn has
/// built the controller.
pub(super) fn move_to_background(connection: &quinn::Connection) {
    if let Ok(copy) = connection.congestion_state().into_any().downcast::<DelayController>() {
        copy.is_background.store(true, Ordering::Relaxed);
    }
}

#[cfg(test)]
pub(super) fn is_background(connection: &quinn::Connection) -> bool {
    let copy = connection.congestion_state().into_any().downcast::<DelayController>();
    copy.is_ok_and(|copy| copy.is_background.load(Ordering::Relaxed))
}

#[derive(Clone)]
struct DelayController {
    window: CongestionWindow,
    /// Shared, because quinn hands out only copies of a controller.
    is_background: Arc<AtomicBool>,
}

impl Controller for DelayController {
    fn on_ack(&mut self, now: Instant, sent: Instant, bytes: u64, _: bool, _: &RttEstimator) {
        self.window.acknowledge(now, sent, bytes);
    }

    fn on_end_acks(&mut self, now: Instant, in_flight: u64, _: bool, _: Option<u64>) {
        let is_background = self.is_background.load(Ordering::Relaxed);
        let priority = if is_background { Priority::Background } else { Priority::Normal };
        self.window.update(now, in_flight, priority);
    }

    fn on_congestion_event(&mut self, now: Instant, _: Instant, is_persistent: bool, lost_bytes: u64) {
        match lost_bytes {
            _ if is_persistent => self.window.restart(now),
            0 => self.window.mark(),
            bytes => self.window.lose(bytes),
        }
    }

    fn on_mtu_update(&mut self, mtu: u16) {
        self.window.set_mtu(mtu);
    }

    fn window(&self) -> u64 {
        self.window.bytes()
    }

    fn initial_window(&self) -> u64 {
        window::INITIAL_BYTES
    }

    fn clone_box(&self) -> Box<dyn Controller> {
        Box::new(self.clone())
    }

    fn into_any(self: Box<Self>) -> Box<dyn Any> {
        self
    }
}
