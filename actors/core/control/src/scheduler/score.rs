//! Scores that explain how the eligible nodes rank for a task.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use shoal_model::Timestamp;
use shoal_model::strategy::Strategy;

use super::attributes::value_of;
use super::demand::Demand;
use super::node_info::NodeTable;
use super::strategy::{COUNT, FAILING, Key};

/// Number of a service's tasks on all nodes that share one value of a spread attribute.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BranchTasks {
    /// The spread attribute, such as `node.labels.zone`.
    pub attribute: String,
    /// The attribute's value. Nodes without the attribute form one group with `None`.
    pub value: Option<String>,
    pub tasks: u32,
}

/// The ranking of an eligible node. Nodes are compared by `branches` in order, then by the
/// verdict's `exposure`, `is_failing`, `service_tasks` and `tasks`. Lower values rank first. A
/// [`Strategy`] replaces `service_tasks` and `tasks` with its own order.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Score {
    /// 1 for the node that gets the next task, 2 for the next best, and so on.
    pub rank: u32,
    /// One for each spread preference, in order.
    pub branches: Vec<BranchTasks>,
    /// Whether the service keeps failing on the node, which makes it the last choice for a while.
    pub is_failing: bool,
    /// Number of the service's live tasks on the node.
    pub service_tasks: u32,
    /// Total number of live tasks and cluster containers on the node.
    pub tasks: u32,
    pub strategy: Option<Strategy>,
    /// Reserved share of the node's CPUs after the placement, in hundredths of a percent. `None` if
    /// no CPUs are requested.
    pub cpu_share: Option<u32>,
    /// Like `cpu_share`, for memory.
    pub memory_share: Option<u32>,
}

impl NodeTable {
    /// Returns the scores of the eligible nodes, by node index.
    pub(super) fn scores(&mut self, demand: &Demand, now: Timestamp) -> BTreeMap<u32, Score> {
        self.refresh_ranks();
        let of_service = self.tasks_by_slot(demand, now);
        let mut choice = self.arrange(demand, self.len(), &of_service);
        let keys: Vec<Key> = std::iter::from_fn(|| choice.pop(0)).collect();
        let shares: Vec<_> = (0..self.nodes.len()).map(|at| self.shares(at, demand)).collect();
        let tree = self.trees.tree(&self.nodes, &demand.spread);
        let mut scores = BTreeMap::new();
        for (rank, key) in (1..).zip(keys) {
            let slot = self.by_rank[key as u32 as usize];
            // Walk from the leaf up to the root, which has no preference of its own.
            let (mut branch, mut tasks) = (tree.leaf_of[slot as usize] as usize, Vec::new());
            while branch != 0 {
                tasks.push(choice.tasks[branch]);
                branch = tree.parents[branch] as usize;
            }
            let node = self.nodes[slot as usize].as_ref();
            let branches = demand.spread.iter().zip(tasks.into_iter().rev()).map(|(attribute, tasks)| {
                let value = node.and_then(|node| value_of(attribute, node));
                BranchTasks { attribute: attribute.to_string(), value, tasks }
            });
            let of_service = of_service[slot as usize];
            let [cpu_share, memory_share] = shares[slot as usize];
            let score = Score {
                rank,
                branches: branches.collect(),
                is_failing: of_service & FAILING != 0,
                service_tasks: of_service & COUNT,
                tasks: (self.order[slot as usize] >> 32) as u32,
                strategy: demand.strategy,
                cpu_share,
                memory_share,
            };
            scores.insert(slot, score);
        }
        scores
    }
}
