//! Warns before the pause of a growing volume reaches its limit.

use shoal_model::problems::{Problem, ProblemKind, Subject};

use super::group::Group;
use crate::storage::node_names;
use crate::store::State;

/// Returns a problem if the last pause for any of a group's copies took half of the limit.
pub(super) fn long_pause(state: &State, group: &Group<'_>, subject: Subject) -> Option<Problem> {
    let limit = group.policy.pause?;
    let points = group.holders().into_iter().filter_map(|node| group.current_point_on(node));
    let pause = points.map(|point| point.pause).max().filter(|pause| *pause >= limit / 2)?;

    let cause = format!(
        "volume {} on node {} needed a pause of {} ms, and is no longer copied once it needs {} ms",
        group.name(),
        node_names(state, &[group.source].into()),
        pause.as_millis(),
        limit.as_millis()
    );
    Some(Problem::new(ProblemKind::VolumePauseLong, subject, cause))
}
