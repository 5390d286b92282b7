//! Problems of services whose new tasks may not get their image or project files.

use shoal_model::Service;
use shoal_model::labels::stack_of;
use shoal_model::problems::{Problem, ProblemKind, Subject};
use shoal_state::store::State;

use crate::uploads::unavailable;

pub(super) fn problems(state: &State) -> impl Iterator<Item = Problem> {
    let services = state.services().filter(|service| service.one_off.is_none());
    services.filter_map(|service| lost_upload(state, service))
}

fn lost_upload(state: &State, service: &Service) -> Option<Problem> {
    let what = unavailable(state, &service.spec)?;

    let subject = Subject::Service { name: service.spec.name.clone(), id: service.id };
    let cause = format!("no available manager has the {what}, so new tasks may fail to start");
    Some(
        Problem::new(ProblemKind::UploadLost, subject, cause)
            .naming("STACK", stack_of(&service.spec.labels).unwrap_or_default()),
    )
}
