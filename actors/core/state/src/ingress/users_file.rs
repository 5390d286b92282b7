//! Finds the secret or config that stands for the `usersfile` of a `basicauth` middleware.

use shoal_model::labels::stack_of;
use shoal_model::{Content, ContentKind, ObjectId, Service};

use crate::store::State;
use crate::tables::tenancy::Tenant;

/// Returns the last part of a path.
pub(super) fn name_of(path: &str) -> &str {
    path.rsplit('/').next().unwrap_or(path)
}

/// Returns the newest version of the object that `source` mounts at `path`, or else of the one that
/// has the file's name. Only the objects of `owner` count.
pub(super) fn find<'a>(
    state: &'a State,
    owner: Option<&Tenant>,
    source: Option<&Service>,
    path: &str,
) -> Option<&'a Content> {
    let newest = |kind: ContentKind, name: &str| {
        let content: &'a Content = state.content_versions(kind, name).into_iter().next()?.as_ref();
        let holder = state.tenants.owner(ObjectId::Content(content.id));
        (holder.map(|it| &it.name) == owner.map(|it| &it.name)).then_some(content)
    };

    let mut grants = source.into_iter().flat_map(|service| &service.spec.task.container.grants);
    if let Some(grant) = grants.find(|grant| grant.path() == path) {
        return newest(grant.kind, state.content(grant.content)?.spec.version().0);
    }

    let named = |name: &str| newest(ContentKind::Secret, name).or_else(|| newest(ContentKind::Config, name));
    let name = name_of(path);
    let stack = source.and_then(|service| stack_of(&service.spec.labels));
    stack.and_then(|stack| named(&format!("{stack}_{name}"))).or_else(|| named(name))
}
