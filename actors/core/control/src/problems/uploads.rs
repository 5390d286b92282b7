//! Problems of services whose new tasks may not get their image or project files.

use shoal_model::labels::stack_of;
use shoal_model::problems::{Problem, ProblemKind, Subject};
use shoal_model::{Service, UploadRef};
use shoal_state::store::State;
use shoal_state::uploads::holders;

pub(super) fn problems(state: &State) -> impl Iterator<Item = Problem> {
    let services = state.services().filter(|service| service.one_off.is_none());
    services.filter_map(|service| lost_upload(state, service))
}

fn lost_upload(state: &State, service: &Service) -> Option<Problem> {
    let stack = stack_of(&service.spec.labels)?;
    let is_lost = |image: &UploadRef| {
        state.uploads().get(stack, image.id).is_none_or(|upload| holders(state, upload).next().is_none())
    };

    let container = &service.spec.task.container;
    let lost = container.uploads().find(is_lost)?;
    let mut files = container.mounts.iter().filter_map(|mount| mount.files.as_ref());
    let what = match files.find(|files| files.upload == lost) {
        Some(files) => format!("project files {}", files.path),
        None => format!("image {}", container.image),
    };

    let subject = Subject::Service { name: service.spec.name.clone(), id: service.id };
    let cause = format!("no available manager has the {what}, so new tasks may fail to start");
    Some(Problem::new(ProblemKind::UploadLost, subject, cause))
}
