//! Resolves the images of a release.

use std::collections::BTreeMap;

use futures_util::{StreamExt as _, stream};
use shoal_control::admission::ImageFact;
use shoal_control::release_admission::ReleaseImage;
use shoal_model::Reference;
use shoal_model::release::Release;
use shoal_state::store::State;

use super::error::{Rejections, SubmitError};
use crate::context::Context;
use crate::engine::images;
use crate::http::error::HttpError;

const CONCURRENT_LOOKUPS_MAX: usize = 16;

/// Records the images that the stack already uses in `release`, and returns the others.
pub(super) fn keep_deployed(
    state: &State,
    release: &mut Release,
    images: Vec<ReleaseImage>,
) -> Vec<ReleaseImage> {
    let mut others = Vec::new();
    for image in images {
        match image.deployed(state, &release.stack) {
            None => others.push(image),
            deployed => image.record(release, deployed),
        }
    }
    others
}

/// Records the images that `earlier` has under the same names in `release`, and returns the others.
pub(super) fn keep_those_of(
    earlier: &Release,
    release: &mut Release,
    images: Vec<ReleaseImage>,
) -> Vec<ReleaseImage> {
    let mut others = Vec::new();
    for image in images {
        let found = earlier.service(&image.key).map(|service| &service.spec.task.container);
        let name = Reference::parse(&image.lookup.spec.task.container.image);

        // A rollback runs no `pre_start` commands.
        if image.step.is_some() {
            continue;
        }
        match found.filter(|it| Reference::parse(&it.image).has_tag_of(&name) && name.digest.is_none()) {
            Some(container) => image.record(release, container.resolved_image),
            None => others.push(image),
        }
    }
    others
}

/// Records the images in `release`, and returns the warnings. A dry run such as `planning` asks the
/// registry once for each name, so all services with that name get the same digest.
pub(super) async fn resolve(
    planning: &Context,
    release: &mut Release,
    images: Vec<ReleaseImage>,
) -> Result<Vec<String>, SubmitError> {
    let mut by_name: BTreeMap<String, Vec<ReleaseImage>> = BTreeMap::new();
    for image in images {
        by_name.entry(image.lookup.spec.task.container.image.clone()).or_default().push(image);
    }

    let lookups: Vec<_> = by_name.into_values().map(|uses| look_up(planning, uses)).collect();
    let results = stream::iter(lookups).buffered(CONCURRENT_LOOKUPS_MAX).concat().await;

    let mut rejections = Rejections::default();
    let mut warnings = Vec::new();
    for (image, result) in results {
        match result {
            Ok(ImageFact::Resolved(resolution)) => {
                image.record(release, Some(resolution.image));
                warnings.extend(resolution.warning);
            }
            Ok(ImageFact::Skipped | ImageFact::Pending) => image.record(release, None),
            Err(error) => rejections.add_service(&image.key, image.step, error),
        }
    }

    warnings.dedup();
    rejections.finish().map(|()| warnings)
}

/// Resolves the uses of one name. The first reaches the registry, so it should have credentials.
async fn look_up(
    planning: &Context,
    mut uses: Vec<ReleaseImage>,
) -> Vec<(ReleaseImage, Result<ImageFact, HttpError>)> {
    uses.sort_by_key(|image| image.lookup.spec.task.container.registry_auth.is_none());

    let mut results = Vec::new();
    for image in uses {
        let result = if image.needs_lookup() {
            images::resolve(planning, &image.lookup).await
        } else {
            Ok(ImageFact::Skipped)
        };
        results.push((image, result));
    }
    results
}
