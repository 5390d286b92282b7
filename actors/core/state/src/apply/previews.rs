//! Removes a preview with its objects. The leader deletes its volumes afterwards.

use shoal_model::ObjectId;

use super::{ApplyError, Applying};
use crate::store::Write;
use crate::tenancy;

impl Applying<'_> {
    pub(super) fn remove_preview(&mut self, stack: &str, only_if_expired: bool) -> Result<(), ApplyError> {
        let before = self.state.clone();
        let Some(tenant) = before.tenants.of_stack(stack) else { return Ok(()) };
        let found = tenancy::previews(&before, tenant).into_iter().find(|it| it.stack == stack);
        let Some(preview) = found else { return Ok(()) };

        if only_if_expired && self.at < preview.expires_at {
            return Err(ApplyError::OutOfSequence(ObjectId::Cluster));
        }

        self.remove_releases(stack)?;
        before.uploads.of_stack(stack).for_each(|upload| self.state.uploads.remove(upload));

        // Services go first, because they keep the other objects in use.
        let mut objects: Vec<ObjectId> = before.tenants.objects(&tenant.name).collect();
        objects.sort_by_key(|object| !matches!(object, ObjectId::Service(_)));

        for object in objects {
            let state = &*self.state;
            let (name, removal) = match object {
                ObjectId::Service(id) => {
                    (state.service(id).map(|it| &it.spec.name), Write::ServiceRemove(id))
                }
                ObjectId::Network(id) => {
                    (state.network(id).map(|it| &it.spec.name), Write::NetworkRemove(id))
                }
                ObjectId::Content(id) => {
                    (state.content(id).map(|it| &it.spec.name), Write::ContentRemove(id))
                }
                _ => continue,
            };

            if name.is_some_and(|name| tenant.preview_of(name) == Some(stack)) {
                self.write(removal)?;
            }
        }
        Ok(())
    }
}
