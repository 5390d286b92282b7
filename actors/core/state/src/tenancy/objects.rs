//! The objects that can have an owner.

use shoal_model::labels::Labels;
use shoal_model::{ContentKind, ObjectId};

use crate::store::State;

/// An object that can have an owner.
pub(super) struct Described<'a> {
    /// The noun for the object in messages and commands, such as `service`.
    pub(super) kind: &'static str,
    pub(super) name: &'a str,
    pub(super) labels: &'a Labels,
}

/// Returns `None` if the object does not exist or cannot have an owner.
pub(super) fn describe(state: &State, object: ObjectId) -> Option<Described<'_>> {
    match object {
        ObjectId::Service(id) => {
            let spec = &state.service(id)?.spec;
            Some(Described { kind: "service", name: &spec.name, labels: &spec.labels })
        }
        ObjectId::Network(id) => {
            let spec = &state.network(id)?.spec;
            Some(Described { kind: "network", name: &spec.name, labels: &spec.labels })
        }
        ObjectId::Content(id) => {
            let spec = &state.content(id)?.spec;
            let kind = match spec.kind {
                ContentKind::Secret => "secret",
                ContentKind::Config => "config",
            };
            Some(Described { kind, name: &spec.name, labels: &spec.labels })
        }
        _ => None,
    }
}

/// Returns all objects that can have an owner.
pub(super) fn objects(state: &State) -> impl Iterator<Item = ObjectId> {
    let services = state.services.keys().map(|id| ObjectId::Service(*id));
    let networks = state.networks.keys().map(|id| ObjectId::Network(*id));
    let contents = state.contents.keys().map(|id| ObjectId::Content(*id));

    services.chain(networks).chain(contents)
}
