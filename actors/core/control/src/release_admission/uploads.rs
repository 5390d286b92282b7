//! The uploads of a release.

use std::sync::Arc;

use shoal_model::release::Release;
use shoal_model::{Reference, UploadRef};
use shoal_state::store::State;

/// Replaces the uploads that the stack lacks with a placeholder, so that a dry run can check the
/// release before anything is built or sent.
pub fn mark_pending_uploads(state: &State, release: &mut Release) {
    for service in &mut release.services {
        let container = &mut Arc::make_mut(&mut Arc::make_mut(service).spec.task).container;
        let files = container.mounts.iter_mut().flat_map(|mount| {
            let copied = mount.files.as_mut().map(|files| &mut files.upload);
            copied.into_iter().chain(mount.checkout.as_mut().map(|checkout| &mut checkout.upload))
        });

        for image in container.uploaded_image.values_mut().chain(files) {
            if state.uploads().get(&release.stack, image.id).is_none() {
                *image = UploadRef::PENDING;
            }
        }
    }
}

/// Lets a `pre_start` command that names the uploaded image of a service run that upload.
pub fn share_uploads(release: &mut Release) {
    let tasks = release.services.iter().map(|service| Arc::clone(&service.spec.task));
    let uploaded: Vec<_> = tasks.filter(|task| !task.container.uploaded_image.is_empty()).collect();

    for command in release.services.iter_mut().flat_map(|service| &mut Arc::make_mut(service).pre_start) {
        let name = Reference::parse(&command.image);
        let found = uploaded.iter().find(|task| Reference::parse(&task.container.image).has_tag_of(&name));
        if let Some(task) = found.filter(|_| name.digest.is_none()) {
            command.uploaded_image.clone_from(&task.container.uploaded_image);
        }
    }
}
