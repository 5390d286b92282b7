//! A client that writes through one manager and reads from all managers. A read marked as fresh
//! must include every write that was acknowledged before the read began.

use std::time::Duration;

use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use shoal_actors::api::{Freshness, NodeApi as _};
use shoal_actors::node::Node;
use shoal_state::store::Command;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::hooks::clock;
use crate::world::Nodes;

/// Request timeout. It is short so that reads closely follow a write.
const CALL_TIMEOUT: Duration = Duration::from_millis(300);

pub struct Reader {
    rng: ChaCha8Rng,
    acknowledged: u64,
    /// Violations found so far.
    pub found: Vec<String>,
}

impl Reader {
    #[must_use]
    pub fn new(seed: u64) -> Self {
        Self { rng: ChaCha8Rng::seed_from_u64(seed), acknowledged: 0, found: Vec::new() }
    }

    pub async fn run(&mut self, nodes: &Nodes, rounds: u64) {
        for _ in 0..rounds {
            if !self.found.is_empty() {
                return;
            }
            sleep(Duration::from_millis(self.rng.random_range(20..300))).await;
            let managers: Vec<_> = nodes.borrow().iter().map(|(host, node)| (*host, node.clone())).collect();
            let managers = managers.into_iter().filter(|(_, node)| node.raft().is_some());
            self.round(managers.collect()).await;
        }
    }

    /// Sends a write to all managers, waits for the first acknowledgement, then reads from each
    /// manager.
    async fn round(&mut self, managers: Vec<(usize, Node)>) {
        let mut writes = JoinSet::new();
        for (_, node) in managers.clone() {
            writes.spawn(async move { timeout(CALL_TIMEOUT, node.propose(empty_command())).await });
        }
        while let Some(result) = writes.join_next().await {
            if let Ok(Ok(Ok(index))) = result {
                self.acknowledged = self.acknowledged.max(index);
                break;
            }
        }
        let mut reads = JoinSet::new();
        for (host, node) in managers {
            reads.spawn(async move { (host, timeout(CALL_TIMEOUT, node.read()).await) });
        }
        let acknowledged = self.acknowledged;
        while let Some(result) = reads.join_next().await {
            if let Ok((host, Ok(Ok((state, freshness))))) = result {
                self.found.extend(stale(host, state.applied(), &freshness, acknowledged));
            }
        }
    }
}

/// Returns a violation if a read marked as fresh has a lower log index than a write that was
/// acknowledged before the read began.
fn stale(host: usize, index: u64, freshness: &Freshness, acknowledged: u64) -> Option<String> {
    let is_stale = *freshness == Freshness::Fresh && index < acknowledged;
    is_stale.then(|| format!("a linearizable read on h{host} returned index {index}, but {acknowledged} was already acknowledged"))
}

/// Returns a command that changes nothing but takes a log index.
fn empty_command() -> Command {
    Command { at: clock()(), ..Command::default() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn outdated_read_is_a_violation_only_if_marked_fresh() {
        assert!(
            stale(1, 7, &Freshness::Fresh, 8)
                .is_some_and(|violation| violation.contains("returned index 7, but"))
        );
        assert_eq!(stale(1, 8, &Freshness::Fresh, 8), None);
        assert_eq!(stale(1, 7, &Freshness::Stale("no majority".into()), 8), None);
    }
}
