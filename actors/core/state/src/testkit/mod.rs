//! Builds cluster states for tests. Functions in this module panic if a write is rejected, unless
//! they return a `Result`.
//!
//! [`Cluster`] is the only builder. A test of a component attaches the component as an
//! [`Observer`], and adds its own steps with an extension trait. If those steps need more state, it
//! wraps the cluster and uses [`deref_to_cluster`].
//!
//! # Example
//!
//! ```
//! use shoal_state::testkit::{Cluster, node_id};
//! use shoal_model::{Availability, Timestamp};
//!
//! let mut cluster = Cluster::at(Timestamp(1_000)).checked();
//! cluster.add_node(1);
//! cluster.availability(node_id(1), Availability::Drain);
//! assert_eq!(cluster.state.applied(), 2);
//! ```
#![allow(clippy::unwrap_used)]

pub mod catalog;
pub mod check;
mod cluster;
mod objects;

pub use cluster::{Cluster, Observer};
pub use objects::{
    assign, cluster_record, create_node, data_mount, node, node_id, root_change, service, state_with_root,
    task,
};

/// Implements `Deref` and `DerefMut` for a struct whose field `cluster` is a [`Cluster`] with the
/// given observer.
#[macro_export]
macro_rules! deref_to_cluster {
    ($wrapper:ty, $observer:ty) => {
        impl std::ops::Deref for $wrapper {
            type Target = $crate::testkit::Cluster<$observer>;

            fn deref(&self) -> &Self::Target {
                &self.cluster
            }
        }

        impl std::ops::DerefMut for $wrapper {
            fn deref_mut(&mut self) -> &mut Self::Target {
                &mut self.cluster
            }
        }
    };
}
pub use deref_to_cluster;
