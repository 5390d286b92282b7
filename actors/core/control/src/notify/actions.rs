//! Finds the cluster's automatic actions in the histories of nodes and services.

use shoal_model::{Author, ObjectId};
use shoal_state::notifications::{Level, Notice, Outbox, QUEUE_MAX, Subject, Target};
use shoal_state::store::State;

use super::{is_wanted, notice, service_subject};

/// Returns the actions that have not been queued for a target, but no more than an outbox holds.
/// Those of nodes come first.
pub(super) fn new_actions(state: &State, target: &Target, outbox: &Outbox) -> Vec<Notice> {
    let mut found = Vec::new();
    if !target.gets_all {
        return found;
    }

    let mut add = |object: ObjectId, kind: &str, name: &str, subject: &dyn Fn() -> Subject| {
        for change in state.changes(object).iter() {
            if change.version <= outbox.scanned || matches!(change.by, Author::Client { .. }) {
                continue;
            }

            let subject = subject();
            if found.len() < QUEUE_MAX && is_wanted(target, Level::Info, &subject) {
                let text = format!("{kind} {name}: {}", change.description);
                found.push(notice(String::new(), Level::Info, subject, &text, change.at));
            }
        }
    };

    if target.services.is_empty() {
        for node in state.nodes() {
            add(ObjectId::Node(node.id), "node", node.name(), &|| Subject::Node(node.name().to_owned()));
        }
    }

    // Every service may define a target for itself, which must not search all others.
    let services: Vec<_> = if target.stacks.is_empty() && !target.services.is_empty() {
        target.services.iter().filter_map(|name| state.service_named(name)).collect()
    } else {
        state.services().collect()
    };
    for service in services {
        let name = &service.spec.name;
        add(ObjectId::Service(service.id), "service", name, &|| service_subject(state, name));
    }

    found
}
