//! Reads and writes the [`ImageCheck`] of a service.

use shoal_model::{
    ContainerSpec, Digest, ImageCheck, ImageCheckResult, ImageUpdate, ImageUpdatePhase, Reference,
    ResolvedImage, Service, resolved_image,
};
use shoal_state::plan::Step;
use shoal_state::store::Write;

const TRIED_MAX: usize = 16;
/// Keeps a step far below the size limit of a command.
const WRITES_MAX: usize = 128;

/// Returns the digest of an image that a registry has provided under a tag. The name of any other
/// image is never looked up, because a third party may own it in the registry.
pub(crate) fn followed_digest(container: &ContainerSpec) -> Option<Digest> {
    let ResolvedImage::Registry(digest) = resolved_image(container)? else { return None };
    let has_tag = Reference::parse(&container.image).has_tag_of(&Reference::parse(&tag_of(&container.image)));

    (has_tag && container.uploaded_image.is_empty()).then_some(digest)
}

/// Returns the normalized name, without the digest that Docker's client appends.
pub(super) fn tag_of(image: &str) -> String {
    Reference::parse(image.split_once('@').map_or(image, |(name, _)| name)).familiar()
}

/// Returns the update that the last check has found, unless the image has changed since.
pub(crate) fn update_of(service: &Service) -> Option<&ImageUpdate> {
    let ImageCheckResult::Changed(update) = &service.image_check.as_ref()?.result else { return None };
    let container = &service.spec.task.container;

    (followed_digest(container) == Some(update.from) && tag_of(&container.image) == update.tag)
        .then_some(update)
}

pub(super) fn is_pending(service: &Service) -> bool {
    update_of(service).is_some_and(|update| update.phase == ImageUpdatePhase::Pending)
}

/// Returns the write that changes the check of a service, and remembers a digest that was tried.
pub(super) fn change(service: &Service, edit: impl FnOnce(&mut ImageCheck)) -> Write {
    let mut check = service.image_check.as_deref().cloned().unwrap_or_default();
    edit(&mut check);

    if let ImageCheckResult::Changed(ImageUpdate { to, phase: ImageUpdatePhase::Tried, .. }) = check.result
        && !check.tried.contains(&to)
    {
        if check.tried.len() == TRIED_MAX {
            check.tried.remove(0);
        }
        check.tried.push(to);
    }

    Write::ImageCheck(service.id, Some(Box::new(check)))
}

pub(super) fn set_phase(service: &Service, phase: ImageUpdatePhase) -> Write {
    change(service, |check| {
        if let ImageCheckResult::Changed(update) = &mut check.result {
            update.phase = phase;
        }
    })
}

pub(super) fn steps(writes: impl IntoIterator<Item = Write>) -> Vec<Step> {
    let writes = Vec::from_iter(writes);
    writes.chunks(WRITES_MAX).map(|part| Step { expects: Vec::new(), writes: part.to_vec() }).collect()
}
