//! The images of a release. They are resolved when it is submitted, and never later.

use std::sync::Arc;

use shoal_agent::image::{self, Refresh};
use shoal_model::ResolvedImage;
use shoal_model::one_off::{self, Purpose};
use shoal_model::release::{Release, ReleasePhase};
use shoal_state::store::State;

use crate::admission::ImageLookup;

/// The image of a service, or of a `pre_start` command that has its own.
#[derive(Debug, Clone)]
pub struct ReleaseImage {
    /// The service's key.
    pub key: String,
    /// The position of the command.
    pub step: Option<usize>,
    pub lookup: ImageLookup,
}

impl ReleaseImage {
    /// Returns `false` if the name has a digest, or the image was uploaded.
    #[must_use]
    pub fn needs_lookup(&self) -> bool {
        image::needs_resolution(None, &self.lookup.spec, Refresh::Always)
    }

    /// Returns the image that `stack` already uses in this place, unless its name has changed.
    #[must_use]
    pub fn deployed(&self, state: &State, stack: &str) -> Option<ResolvedImage> {
        let ImageLookup { base, spec } = &self.lookup;

        let found = if self.step.is_some() {
            let release =
                state.releases().of_stack(stack).rfind(|it| it.status.phase == ReleasePhase::Succeeded)?;
            let commands = &release.service(&self.key)?.pre_start;
            commands.iter().find(|it| it.image == spec.task.container.image)?.resolved_image
        } else if image::needs_resolution(base.as_ref(), spec, Refresh::OnChange) {
            None
        } else {
            base.as_ref()?.task.container.resolved_image
        };
        found.filter(|it| self.needs_lookup() && *it != ResolvedImage::Unresolved)
    }

    /// Stores the result of the lookup in `release`. A service also gets the credentials that it
    /// inherits from the deployed one, because its `pre_start` commands need them.
    pub fn record(self, release: &mut Release, resolved: Option<ResolvedImage>) {
        let Some(service) = release.services.iter_mut().find(|it| it.key == self.key) else { return };
        let service = Arc::make_mut(service);

        let mut spec = self.lookup.spec;
        if let Some(resolved) = resolved {
            image::record(&mut spec, resolved);
        }
        let found = &spec.task.container;

        if let Some(command) = self.step.and_then(|step| service.pre_start.get_mut(step)) {
            command.resolved_image = found.resolved_image;
        } else {
            let container = &mut Arc::make_mut(&mut service.spec.task).container;
            container.resolved_image = found.resolved_image;
            container.registry_auth.clone_from(&found.registry_auth);
        }
    }
}

/// Lists the images of a release, given the states before and after its writes.
pub(super) fn of(release: &Release, before: &State, after: &State) -> Vec<ReleaseImage> {
    let mut images = Vec::new();

    for service in &release.services {
        let spec_in = |state: &State| state.service_named(&service.spec.name).map(|it| it.spec.clone());
        let Some(spec) = spec_in(after) else { continue };
        let mut add = |step, lookup| images.push(ReleaseImage { key: service.key.clone(), step, lookup });

        for (step, command) in service.pre_start.iter().enumerate().filter(|(_, it)| !it.image.is_empty()) {
            let job = one_off::derive(service.id, &spec, Purpose::PreStart, command);
            add(Some(step), ImageLookup { base: None, spec: job.spec });
        }
        add(None, ImageLookup { base: spec_in(before), spec });
    }
    images
}
