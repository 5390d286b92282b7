//! Removals of nodes that need an administrator, whose command may have ended long ago.
//!
//! The leader stops a running removal that makes no progress, so that phase needs no check. A reboot
//! needs none either, because its window expires, and the node then returns to service.

use std::time::Duration;

use shoal_model::problems::{Problem, ProblemKind};
use shoal_model::units::format_duration;
use shoal_model::{Node, Timestamp, has_shell_syntax};
use shoal_state::departures::{DepartingNode, Departure, DeparturePhase};
use shoal_state::store::State;

use super::node_subject;

/// Time within which a command installs the replacement of a node, and continues the removal.
const REPLACEMENT_MAX: Duration = Duration::from_mins(30);

pub(super) fn problems(state: &State, now: Timestamp) -> Vec<Problem> {
    let removals = state.departures().iter().filter(|departure| departure.removes());
    removals.filter_map(|departure| of_removal(state, departure, now)).collect()
}

fn of_removal(state: &State, departure: &Departure, now: Timestamp) -> Option<Problem> {
    let cause = match &departure.phase {
        DeparturePhase::Stopped(reason) => format!("its removal has stopped: {reason}"),
        DeparturePhase::AwaitingSuccessor if now.since(departure.requested_at) >= REPLACEMENT_MAX => {
            format!("its replacement has not continued for {}", format_duration(REPLACEMENT_MAX))
        }
        DeparturePhase::AwaitingSuccessor | DeparturePhase::Running | DeparturePhase::Completed => {
            return None;
        }
    };

    // The record outlasts a node that was removed by force, for which no step remains.
    let members: Vec<_> = departure.nodes.iter().filter_map(|it| Some((it, state.node(it.id)?))).collect();
    let names: Vec<_> = members.iter().map(|(recorded, node)| argument(state, recorded, node)).collect();
    let ((_, node), name) = members.first().zip(names.first())?;

    // A new request replaces the whole departure, so it has to name all nodes.
    let remove = format!("`shoal node rm {}`", names.join(" "));
    let next = if departure.phase == DeparturePhase::AwaitingSuccessor {
        format!("Repeat `shoal node replace`, continue without a replacement with {remove}")
    } else {
        format!("Continue with {remove}")
    };

    let remedy = format!("{next}, or cancel the removal with `shoal node rm --cancel {name}`");
    Some(Problem::new(ProblemKind::RemovalStopped, node_subject(node), cause).with_remedy(remedy))
}

/// Returns the node's hostname if both commands accept it, and otherwise its ID. A cancellation looks
/// for the recorded hostname, and a removal rejects one that several nodes have.
fn argument(state: &State, recorded: &DepartingNode, node: &Node) -> String {
    let name = recorded.hostname.as_str();
    let is_shared = state.nodes().any(|it| it.id != node.id && (it.hostname() == name || it.name() == name));

    if name.is_empty() || name != node.hostname() || is_shared || has_shell_syntax(name) {
        node.id.to_string()
    } else {
        name.to_owned()
    }
}

#[cfg(test)]
mod tests {
    use shoal_model::DepartureId;
    use shoal_state::departures::{DeparturePurpose, DepartureWrite};
    use shoal_state::store::Write;
    use shoal_state::testkit::{Cluster, create_node, node, node_id};

    use super::*;
    use crate::departures::{departing, new_departure};

    const NOW: Timestamp = Timestamp(1_000_000);

    fn stopped() -> DeparturePhase {
        DeparturePhase::Stopped("the loss was not confirmed".into())
    }

    /// Creates three nodes, of which those in `leaving` have a departure.
    fn cluster(purpose: DeparturePurpose, phase: DeparturePhase, leaving: &[u128]) -> Cluster {
        let mut cluster = Cluster::at(NOW);
        for number in 1..=3 {
            cluster.add_node(number);
        }

        let nodes = leaving.iter().map(|number| departing(&node(*number))).collect();
        let new = new_departure(&cluster.state, DepartureId::from_u128(1), purpose, nodes, Vec::new());
        cluster.write(DepartureWrite::Start(Departure { phase, ..new }).into());
        cluster
    }

    #[test]
    fn stopped_removal_is_reported_with_the_commands_for_its_nodes() {
        let cluster = cluster(DeparturePurpose::Removal, stopped(), &[2, 3]);
        let found = crate::problems::problems(&cluster.state, None, &Default::default(), None, NOW);
        let problem = found.iter().find(|it| it.kind == ProblemKind::RemovalStopped).unwrap();

        assert_eq!(problem.sentence(), "node h2: its removal has stopped: the loss was not confirmed");
        assert_eq!(
            problem.remedy(),
            "Continue with `shoal node rm h2 h3`, or cancel the removal with `shoal node rm --cancel h2`"
        );
    }

    #[test]
    fn reboots_and_removals_that_have_not_stopped_are_not_reported() {
        for (purpose, phase) in [
            (DeparturePurpose::Reboot, stopped()),
            (DeparturePurpose::Removal, DeparturePhase::Running),
            (DeparturePurpose::Removal, DeparturePhase::Completed),
        ] {
            assert_eq!(problems(&cluster(purpose, phase, &[2]).state, NOW.plus(REPLACEMENT_MAX)), []);
        }
    }

    #[test]
    fn replacement_is_reported_once_it_is_overdue() {
        let cluster = cluster(DeparturePurpose::Removal, DeparturePhase::AwaitingSuccessor, &[2]);

        assert_eq!(problems(&cluster.state, NOW), []);
        assert!(
            problems(&cluster.state, NOW.plus(REPLACEMENT_MAX))[0].remedy().contains("shoal node replace")
        );
    }

    #[test]
    fn stopped_removal_is_resolved_by_a_forced_one() {
        let mut cluster = cluster(DeparturePurpose::Removal, stopped(), &[2]);
        cluster.write(Write::NodeRemove(node_id(2)));

        assert_eq!(problems(&cluster.state, NOW), []);
    }

    #[test]
    fn remedy_has_the_id_of_a_node_whose_hostname_is_ambiguous() {
        let mut cluster = cluster(DeparturePurpose::Removal, stopped(), &[2]);
        cluster.write(create_node(Node { id: node_id(4), ..node(2) }));

        let command = format!("`shoal node rm {}`", node_id(2));
        assert!(problems(&cluster.state, NOW)[0].remedy().contains(&command));
    }
}
