//! Problems of services that follow the tag of their image.

use shoal_model::labels::IMAGE_UPDATE;
use shoal_model::problems::{Problem, ProblemKind, Severity, Subject};
use shoal_model::{ImageCheckResult, ImageUpdate, ImageUpdatePhase, Service};
use shoal_state::store::State;

use crate::image_updates::{followed_digest, update_of};

pub(super) fn problems(state: &State) -> impl Iterator<Item = Problem> {
    let following = state.regular_services().filter(|service| IMAGE_UPDATE.is_set(&service.spec.labels));
    following.filter_map(|service| problem(state, service))
}

fn problem(state: &State, service: &Service) -> Option<Problem> {
    let subject = || Subject::Service { name: service.spec.name.clone(), id: service.id };
    let failed = |cause: String| Problem::new(ProblemKind::ImageUpdateFailed, subject(), cause);
    let available = |cause: String| Problem::new(ProblemKind::ImageUpdateAvailable, subject(), cause);

    let container = &service.spec.task.container;
    let image = &container.image;
    if followed_digest(container).is_none() {
        let problem =
            failed(format!("image {image} is not updated, because it has not come from a registry's tag"));
        return Some(problem.with_remedy(format!("Deploy it from a registry, or remove {IMAGE_UPDATE}")));
    }
    if let ImageCheckResult::LookupFailed { cause, .. } = &service.image_check.as_ref()?.result {
        let problem = failed(format!("failed to look up image {image}: {cause}"));
        return Some(
            problem.with_remedy("Check the registry, or deploy with credentials that do not expire"),
        );
    }

    let ImageUpdate { tag, to, phase, .. } = update_of(service)?;
    let news = format!("image {tag} has the new digest {to}");
    let is_released = state.releases().unfinished().any(|it| it.service_named(&service.spec.name).is_some());

    match phase {
        ImageUpdatePhase::Available => Some(available(news)),
        ImageUpdatePhase::Failed(why) => Some(failed(format!("failed to update image {tag}: {why}"))),
        ImageUpdatePhase::Pending | ImageUpdatePhase::Tried if is_released => None,
        ImageUpdatePhase::Pending => {
            let problem =
                available(format!("{news}, whose update is pending")).with_severity(Severity::Notice);
            Some(problem.with_remedy("Wait for the recovery point, or for the current deployment"))
        }
        // A failed deployment has its own notification.
        ImageUpdatePhase::Tried => {
            let problem = available(format!("{news}, which is skipped because it was deployed before"));
            Some(problem.with_severity(Severity::Notice).with_remedy("Push a working image to the tag"))
        }
    }
}
