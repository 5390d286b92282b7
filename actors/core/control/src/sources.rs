//! Keeps the services of Git sources connected when the managers, or their API's port or CA, change.

use std::sync::Arc;

use shoal_model::{ServiceSpec, Timestamp};
use shoal_state::store::{Command, State};

use crate::admission::{AdmissionError, Facts, ImageFact, ServiceRequest, Target, admit};

/// The variable that has the certificate of the API's CA.
pub const CA_VARIABLE: &str = "SOURCE_API_CA";

/// Sets the variables with which a source finds and verifies the managers.
pub fn connect(state: &State, ca_pem: &str, spec: &mut ServiceSpec) {
    let hosts: Vec<_> = state.api_endpoints().iter().map(|addr| format!("tcp://{addr}")).collect();
    let env = &mut Arc::make_mut(&mut spec.task).container.env;

    for (name, value) in [("SHOAL_HOST", hosts.join(",").as_str()), (CA_VARIABLE, ca_pem)] {
        let prefix = format!("{name}=");
        let variable = format!("{prefix}{value}");
        if !env.contains(&variable) {
            env.retain(|old| !old.starts_with(&prefix));
            env.push(variable);
        }
    }
}

/// Returns an update for each source whose variables are outdated.
#[must_use]
pub fn reconnections(state: &State, ca_pem: &str, now: Timestamp) -> Vec<Result<Command, AdmissionError>> {
    let facts = Facts { now, is_fresh: true, image: ImageFact::Skipped };
    let mut updates = Vec::new();

    for service in state.sources().iter().filter_map(|it| state.service_named(&it.service_name())) {
        let mut spec = service.spec.clone();
        connect(state, ca_pem, &mut spec);
        if spec == service.spec {
            continue;
        }

        let admitted =
            admit(state, None, ServiceRequest::Release { target: Target::of(service), spec }, &facts);
        updates.push(admitted.map(|it| Command {
            term: None,
            at: now,
            expects: it.expects,
            writes: it.writes,
        }));
    }
    updates
}
