//! Keeps a service's uploads during updates, and keeps tenants away from those of others.

use std::sync::Arc;

use shoal_model::{ContainerSpec, MountKind, ObjectId, Reference, Service, ServiceSpec, TaskSpec};
use shoal_state::store::{ApplyError, State};

use super::error::AdmissionError;
use super::request::Update;

/// Completes the update of a client that knows nothing about uploads. Docker's drops their fields,
/// and others return them unchanged. A release states its uploads in full.
pub(super) fn inherit(service: &Service, mut update: Update) -> Update {
    let old = &update.base.of(service).unwrap_or(&service.spec).task.container;

    if old.uploads().next().is_some() {
        let task = Arc::make_mut(&mut update.spec.task);
        inherit_image(old, task);
        inherit_files(old, &mut task.container);
    }
    update
}

fn inherit_image(old: &ContainerSpec, task: &mut TaskSpec) {
    let new = &mut task.container;
    let has_other_upload = !new.uploaded_image.is_empty() && new.uploaded_image != old.uploaded_image;
    if old.uploaded_image.is_empty() || has_other_upload {
        return;
    }

    // Docker's client appends the digest that a registry has for the name, which anyone may own.
    if Reference::parse(&old.image).has_tag_of(&Reference::parse(&new.image)) {
        new.image.clone_from(&old.image);
        new.uploaded_image.clone_from(&old.uploaded_image);
        task.placement.platforms = old.uploaded_platforms();
    } else {
        new.uploaded_image.clear();
    }
}

fn inherit_files(old: &ContainerSpec, new: &mut ContainerSpec) {
    for mount in &mut new.mounts {
        if mount.kind != MountKind::Volume || mount.volume_driver.is_some() || mount.upload().is_some() {
            continue;
        }

        let mut candidates = old.mount_at(&mount.target).into_iter().chain(&old.mounts);
        if let Some(before) = candidates.find(|it| it.source == mount.source) {
            mount.files.clone_from(&before.files);
            mount.checkout.clone_from(&before.checkout);
        }
    }
}

/// Returns a warning if `spec` has kept its upload although the client has named a registry's image.
pub(super) fn ignored_digest(requested: &str, spec: &ServiceSpec) -> Option<String> {
    let kept = &spec.task.container.image;
    (requested != kept && Reference::parse(requested).digest.is_some()).then(|| {
        format!("the service keeps its uploaded image {kept}: to use a registry's, name another tag")
    })
}

/// Rejects an image ID from a tenant, unless one of its services already has it. An engine accepts
/// any prefix of an ID, so a few guesses would run the upload of another tenant.
pub(super) fn check_image_id(
    state: &State,
    tenant: Option<&str>,
    spec: &ServiceSpec,
) -> Result<(), AdmissionError> {
    let Some(tenant) = tenant else { return Ok(()) };
    let image = &spec.task.container.image;
    let reference = Reference::parse(image);
    if !reference.is_id() && !reference.has_repository_of(&Reference::parse("sha256")) {
        return Ok(());
    }

    let is_own = |id| state.tenants().owner(ObjectId::Service(id)).is_some_and(|it| it.name == tenant);
    let mut specs = state.services().filter(|service| is_own(service.id)).flat_map(|service| service.specs());
    if specs.any(|spec| spec.task.container.image == *image) {
        return Ok(());
    }

    Err(AdmissionError::Denied(ApplyError::Denied(format!(
        "Spec.TaskTemplate.ContainerSpec.Image: an image ID is not allowed (in tenant {tenant}): use the \
         image's name"
    ))))
}
