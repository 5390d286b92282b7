//! Schedules the lookups of tags, and evaluates their results.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use shoal_agent::image::LookupError;
use shoal_model::labels::{IMAGE_UPDATE, applies_image_updates, image_update_schedule, stack_of};
use shoal_model::{
    ContainerSpec, Digest, ImageCheckResult, ImageUpdate, ImageUpdatePhase, ObjectId, Service, Timestamp,
};
use shoal_state::plan::Step;
use shoal_state::store::{State, Write};

use super::check::{self, followed_digest, is_pending, tag_of};

const CONCURRENT_LOOKUPS_MAX: usize = 16;
/// The delays after consecutive failures. Later lookups follow only the schedule, so that no update
/// starts long after its time.
const RETRY_DELAYS: [Duration; 3] =
    [Duration::from_secs(300), Duration::from_secs(600), Duration::from_secs(1200)];
/// A check that is this far in the future was made with a wrong clock.
const CLOCK_ERROR: Duration = Duration::from_secs(3600);

/// One request to a registry, for the services of one owner that have the same tag.
#[derive(Debug)]
pub struct TagLookup<'a> {
    pub tag: String,
    services: Vec<&'a Service>,
}

/// Returns the most overdue lookup of each owner. Owners share neither credentials nor results, and
/// the many tags of one do not delay the others.
#[must_use]
pub fn due_lookups(state: &State, now: Timestamp) -> Vec<TagLookup<'_>> {
    let mut by_tag = BTreeMap::<_, Vec<&Service>>::new();
    for service in state.regular_services().filter(|it| due_at(it).is_some_and(|at| at <= now)) {
        let owner = state.tenants().owner(ObjectId::Service(service.id)).map(|tenant| &tenant.name);
        by_tag.entry((owner, tag_of(&service.spec.task.container.image))).or_default().push(service.as_ref());
    }

    let mut due = Vec::from_iter(by_tag);
    due.sort_by_cached_key(|(_, services)| services.iter().copied().filter_map(due_at).min());

    let mut owners = BTreeSet::new();
    due.retain(|((owner, _), _)| owners.insert(*owner));
    due.truncate(CONCURRENT_LOOKUPS_MAX);
    due.into_iter().map(|((_, tag), services)| TagLookup { tag, services }).collect()
}

fn due_at(service: &Service) -> Option<Timestamp> {
    let check = service.image_check.as_ref()?;
    let spec = &service.spec;
    if !IMAGE_UPDATE.is_set(&spec.labels) || is_pending(service) {
        return None;
    }
    followed_digest(&spec.task.container)?;

    // Even a schedule with seconds causes only one lookup in each minute.
    let last_second = Timestamp(check.at.0 - check.at.0 % 60_000 + 59_000);
    let scheduled = image_update_schedule(&spec.labels)?.next_after(last_second)?;

    let retry = failures(service).checked_sub(1).and_then(|retries| RETRY_DELAYS.get(retries as usize));
    Some(retry.map_or(scheduled, |delay| scheduled.min(check.at.plus(*delay))))
}

fn failures(service: &Service) -> u32 {
    match service.image_check.as_ref().map(|check| &check.result) {
        Some(ImageCheckResult::LookupFailed { attempts, .. }) => *attempts,
        _ => 0,
    }
}

/// Begins the schedules of services that have got the label, and ends those that have lost it.
pub(super) fn schedule_changes(state: &State, now: Timestamp) -> Vec<Step> {
    check::steps(state.regular_services().filter_map(|service| {
        let stored = service.image_check.as_ref();
        if !IMAGE_UPDATE.is_set(&service.spec.labels) {
            return stored.map(|_| Write::ImageCheck(service.id, None));
        }

        let begins = stored.is_none_or(|it| it.at.since(now) > CLOCK_ERROR && !is_pending(service));
        begins.then(|| check::change(service, |it| it.at = now))
    }))
}

impl TagLookup<'_> {
    /// Returns the image to look up. The latest deployment's credentials are the last to expire.
    #[must_use]
    pub fn request(&self) -> ContainerSpec {
        let authorized = self.services.iter().filter(|it| it.spec.task.container.registry_auth.is_some());
        let latest = authorized.max_by_key(|it| it.task_spec_version);
        let registry_auth = latest.and_then(|it| it.spec.task.container.registry_auth.clone());

        ContainerSpec { image: self.tag.clone(), registry_auth, ..ContainerSpec::default() }
    }

    /// Returns the steps that store the registry's response. `state` is the one before the lookup.
    #[must_use]
    pub fn record(&self, state: &State, found: &Result<Digest, LookupError>, now: Timestamp) -> Vec<Step> {
        check::steps(self.services.iter().map(|service| {
            let result = match found {
                Ok(digest) => self.compare(state, service, *digest),
                Err(error) => ImageCheckResult::LookupFailed {
                    cause: error.to_string(),
                    attempts: failures(service).saturating_add(1),
                },
            };

            check::change(service, |check| {
                check.at = now;
                check.result = result;
            })
        }))
    }

    fn compare(&self, state: &State, service: &Service, to: Digest) -> ImageCheckResult {
        let Some(from) = followed_digest(&service.spec.task.container).filter(|from| *from != to) else {
            return ImageCheckResult::Current;
        };

        let phase = if was_tried(state, service, to) {
            ImageUpdatePhase::Tried
        } else if applies_image_updates(&service.spec.labels) {
            ImageUpdatePhase::Pending
        } else {
            ImageUpdatePhase::Available
        };
        ImageCheckResult::Changed(ImageUpdate { tag: self.tag.clone(), from, to, phase })
    }
}

/// Returns whether anyone has deployed `digest` to the service. It was then rolled back, or the tag
/// has moved back to an image that may not read the current data.
pub(super) fn was_tried(state: &State, service: &Service, digest: Digest) -> bool {
    let stack = stack_of(&service.spec.labels).unwrap_or_default();
    let released = state.releases().services_of(stack).iter().map(|it| &it.spec);
    let specs = released.filter(|spec| spec.name == service.spec.name).chain(&service.previous_spec);
    let mut tasks = specs.map(|spec| &spec.task).chain(state.revisions(service.id).map(|(_, task)| task));

    service.image_check.as_ref().is_some_and(|check| check.tried.contains(&digest))
        || tasks.any(|task| followed_digest(&task.container) == Some(digest))
}
