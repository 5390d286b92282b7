//! Treats each gossip exchange as a probe, as in SWIM. A member that does not respond is suspected
//! long before chitchat considers it dead.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use shoal_model::NodeId;
use tokio::sync::{Notify, watch};

use crate::runtime::timer_slots;

/// Time for a member to respond, long enough for a handshake on a slow link.
pub(super) const RESPONSE_TIMEOUT: Duration = Duration::from_millis(750);

/// The members that have not responded to an exchange yet.
#[derive(Debug, Default)]
pub(super) struct Suspects {
    /// For each member, whether its timeout has started.
    waiting: Mutex<BTreeMap<NodeId, bool>>,
    contacted: Notify,
}

impl Suspects {
    pub(super) fn contacted(&self, node: NodeId) {
        self.waiting.lock().entry(node).or_default();
        self.contacted.notify_one();
    }

    pub(super) fn heard(&self, node: NodeId) {
        self.waiting.lock().remove(&node);
    }

    /// Publishes the members that miss `timeout`, until it is cancelled.
    pub(super) async fn run(&self, timeout: Duration, publish: watch::Sender<Vec<NodeId>>) {
        loop {
            self.contacted.notified().await;
            self.waiting.lock().values_mut().for_each(|is_timed| *is_timed = true);
            if self.waiting.lock().is_empty() {
                continue;
            }
            let due = timer_slots::end_of(timeout);
            tokio::time::sleep_until(due).await;
            let mut waiting = self.waiting.lock();
            let silent: Vec<_> =
                waiting.extract_if(.., |_, is_timed| *is_timed).map(|(node, _)| node).collect();
            if !silent.is_empty() && timer_slots::is_punctual(due, timeout) {
                publish.send_replace(silent);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::{advance, sleep};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn silent_member_is_suspected_unless_this_node_was_slow() {
        let (suspects, (publish, mut found)) = (Suspects::default(), watch::channel(Vec::new()));
        let [silent, responsive] = [1, 2].map(NodeId::from_u128);
        let check = async {
            suspects.contacted(silent);
            sleep(Duration::from_millis(1)).await;
            advance(RESPONSE_TIMEOUT * 2).await;
            sleep(RESPONSE_TIMEOUT).await;
            assert!(!found.has_changed().unwrap());
            [silent, responsive].into_iter().for_each(|node| suspects.contacted(node));
            sleep(RESPONSE_TIMEOUT / 2).await;
            suspects.heard(responsive);
            found.changed().await.unwrap();
            assert_eq!(*found.borrow(), [silent]);
        };
        tokio::select! {
            biased;
            () = check => {}
            () = suspects.run(RESPONSE_TIMEOUT, publish) => {}
        }
    }
}
