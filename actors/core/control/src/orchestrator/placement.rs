//! Checks whether a node still meets a task's placement constraints and platform.

use shoal_model::constraint::normalize_arch;
use shoal_model::{Node, Placement, Platform};

use super::reason::Unmet;

/// Returns the constraint or platform requirement that `node` fails, if any.
pub(super) fn unmet_placement(node: &Node, placement: &Placement) -> Option<Unmet> {
    if let Some(constraint) = placement.constraints.iter().find(|c| !c.matches(node)) {
        return Some(Unmet::Constraint(constraint.clone()));
    }
    if placement.platforms.is_empty() {
        return None;
    }
    let Some(description) = &node.description else { return Some(Unmet::UnknownPlatform) };
    let runs = placement.platforms.iter().any(|wanted| same_platform(wanted, &description.platform));
    let Platform { os, architecture } = description.platform.clone();
    (!runs).then_some(Unmet::Platform { os, architecture })
}

fn same_platform(wanted: &Platform, actual: &Platform) -> bool {
    (wanted.os.is_empty() || wanted.os.eq_ignore_ascii_case(&actual.os))
        && (wanted.architecture.is_empty()
            || normalize_arch(&wanted.architecture) == normalize_arch(&actual.architecture))
}
