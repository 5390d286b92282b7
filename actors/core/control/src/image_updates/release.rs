//! Builds the release that gives services a new digest.

use std::sync::Arc;

use rand::Rng;
use shoal_model::labels::SCALE;
use shoal_model::release::{Code, Condition, Origin, Release, ReleaseService};
use shoal_model::{
    Author, ContainerSpec, Digest, ImageUpdate, Reference, ReleaseId, ResolvedImage, Service, ServiceSpec,
    Timestamp,
};
use shoal_state::stacks;
use shoal_state::store::{State, Write};

use super::check::{followed_digest, tag_of};
use crate::releases::{admitted, service_request};

/// Returns a copy of `base` in which `services`, and their migrations with the same tag, have the
/// new digest.
pub(super) fn updated_release(
    state: &State,
    base: &Release,
    services: &[&Service],
    update: &ImageUpdate,
    rng: &mut dyn Rng,
) -> Release {
    let is_target = |wanted: &ReleaseService| services.iter().any(|it| it.spec.name == wanted.spec.name);
    let is_migration = |job: &ReleaseService| {
        let mut awaiting =
            base.services.iter().filter(|it| it.needs.get(&job.key) == Some(&Condition::Completed));
        awaiting.any(|it| is_target(it)) && follows(&job.spec.task.container, update)
    };

    let mut all: Vec<ReleaseService> = base.services.iter().map(Arc::as_ref).cloned().collect();
    for wanted in &mut all {
        if is_target(wanted) {
            keep_drift(state, wanted);
        } else if !is_migration(wanted) {
            continue;
        }

        set_digest(&mut wanted.spec, update.to);
        for command in &mut wanted.pre_start {
            if command.image_spec().is_some_and(|container| follows(&container, update)) {
                command.resolved_image = Some(ResolvedImage::Registry(update.to));
            }
        }
    }

    Release {
        origin: Origin::ImageUpdate { digest: update.to },
        commit: base.commit.clone(),
        source: base.source.clone(),
        code: base.code.as_deref().map(|code| Arc::new(Code { person: String::new(), ..code.clone() })),
        input: base.input.clone(),
        project: base.project.as_ref().and_then(|_| stacks::settings(state, &base.stack)),
        ..Release::new(ReleaseId::random(rng), &base.stack, Author::Cluster, all)
    }
}

fn follows(container: &ContainerSpec, update: &ImageUpdate) -> bool {
    followed_digest(container).is_some() && !is_pinned(container) && tag_of(&container.image) == update.tag
}

pub(super) fn is_pinned(container: &ContainerSpec) -> bool {
    Reference::parse(&container.image).digest.is_some()
}

/// Takes the deployed spec if it has changed since the release, so that the update undoes nothing.
fn keep_drift(state: &State, wanted: &mut ReleaseService) {
    let change = admitted(state, None, service_request(state, wanted), Timestamp::default());
    let is_same =
        change.is_ok_and(|it| !it.writes.iter().any(|write| matches!(write, Write::ServiceSpec(..))));

    if let Some(service) = state.service_named(&wanted.spec.name).filter(|_| !is_same) {
        wanted.spec.clone_from(&service.spec);
        wanted.specifies_replicas &= !SCALE.is_set(&service.spec.labels);

        // A digest that Docker's client has appended must not pin the service in later releases.
        if let Some((name, _)) = service.spec.task.container.image.split_once('@') {
            Arc::make_mut(&mut wanted.spec.task).container.image = name.to_owned();
        }
    }
}

pub(super) fn set_digest(spec: &mut ServiceSpec, digest: Digest) {
    let container = &mut Arc::make_mut(&mut spec.task).container;

    if is_pinned(container) {
        container.image = Reference::parse(&container.image).pinned(digest);
    } else {
        container.resolved_image = Some(ResolvedImage::Registry(digest));
    }
}
