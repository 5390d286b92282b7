//! Applies the writes of uploads.

use std::sync::Arc;

use shoal_model::Upload;
use shoal_model::labels::stack_of;

use super::{ApplyError, Applying};
use crate::tenancy;
use crate::uploads::{self, UploadKey, UploadWrite};

impl Applying<'_> {
    pub(super) fn upload(&mut self, write: UploadWrite) -> Result<(), ApplyError> {
        match write {
            UploadWrite::Add(upload) => return self.add_upload(upload),
            UploadWrite::Holder { id, node, has_copy } => {
                let has_copy = has_copy && self.state.node(node).is_some();
                self.state.uploads.set_holder(node, has_copy, |upload| upload.image.id == id);
            }
            UploadWrite::Expire { renewed_until } => {
                let before = self.state.clone();
                for upload in uploads::expired(&before, renewed_until) {
                    self.state.uploads.remove(upload);
                }
            }
            UploadWrite::Evict(key) => self.evict_upload(&key),
        }
        Ok(())
    }

    fn evict_upload(&mut self, UploadKey { stack, id }: &UploadKey) {
        let before = self.state.clone();
        let history = uploads::history(&before);
        let Some(upload) = history.iter().find(|it| it.stack == *stack && it.image.id == *id) else { return };

        for release in before.releases.of_stack(stack) {
            if uploads::of_release(release).any(|image| image == upload.image) {
                self.evict_release(release);
            }
        }

        for service in before.services().filter(|it| stack_of(&it.spec.labels) == Some(stack)) {
            for (number, spec) in before.revisions(service.id) {
                if spec.container.uploads().any(|image| image == upload.image) {
                    self.state.revisions.remove(&(service.id, number));
                    self.prune_versions([spec]);
                }
            }
        }

        self.state.uploads.remove(upload);
    }

    fn add_upload(&mut self, mut upload: Upload) -> Result<(), ApplyError> {
        let before = self.state.clone();
        let owner = before.tenants.of_stack(&upload.stack);

        if let Some(known) = before.uploads.get(&upload.stack, upload.image.id) {
            upload.holders.extend(&known.holders);
        }
        upload.holders.retain(|node| before.node(*node).is_some());
        self.state.uploads.put(Arc::new(Upload { renewed_at: self.at, ..upload }));

        owner.map_or(Ok(()), |tenant| tenancy::check_growth(&before, self.state, tenant))
    }
}
