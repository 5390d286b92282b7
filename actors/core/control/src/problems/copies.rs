//! Problems of nodes whose set-aside copies take too much space.

use shoal_model::problems::{Problem, ProblemKind};
use shoal_model::units::format_size;
use shoal_state::store::State;

use super::node_subject;
use crate::volume_protection::copies::NodeCopies;

pub(super) fn problems(state: &State) -> impl Iterator<Item = Problem> {
    NodeCopies::by_node(state).into_iter().filter_map(|(id, found)| {
        // The leader is about to delete a redundant copy, which may be enough.
        if !found.exceed_limit() || found.redundant(state, id).is_some() {
            return None;
        }

        let (node, (largest, bytes)) = (state.node(id)?, found.copies.first()?);
        let cause = format!(
            "has {} of set-aside copies on a disk of {}: the largest is {} ({}), with {}",
            format_size(found.bytes() as f64),
            format_size(found.disk_bytes as f64),
            largest.name,
            format_size(*bytes as f64),
            largest.cause.content(),
        );
        let remedy = format!(
            "It can have data that exists nowhere else. If you no longer need it, run `shoal volume rm \
             --node {} {}`",
            node.name(),
            largest.name
        );
        Some(Problem::new(ProblemKind::CopiesLarge, node_subject(node), cause).with_remedy(remedy))
    })
}
