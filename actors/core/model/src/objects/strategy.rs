//! Placement strategies.

use std::fmt;

use serde::{Deserialize, Serialize};

/// How the eligible nodes are ranked. A node's weight is the sum of the reserved shares of its CPU
/// and memory after the placement. A resource that is not requested counts as fully reserved.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Strategy {
    /// Prefers the node with the lowest weight, then the one with the fewest containers.
    #[default]
    Spread,
    /// Prefers the node with the highest weight, then the one with the most containers.
    Binpack,
    /// Ranks nodes by a hash of the node ID and the container or task ID.
    Random,
}

impl Strategy {
    /// The label value of each strategy, in declaration order.
    pub const NAMES: [(&str, Self); 3] =
        [("spread", Self::Spread), ("binpack", Self::Binpack), ("random", Self::Random)];
}

impl fmt::Display for Strategy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(Self::NAMES[*self as usize].0)
    }
}
