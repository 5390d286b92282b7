//! The uploads of stacks, with their access rules and retention.

mod history;

use std::collections::BTreeSet;
use std::sync::Arc;

use shoal_model::labels::stack_of;
use shoal_model::release::{Release, ReleaseService};
use shoal_model::{Digest, NodeId, NodeState, Reference, Service, ServiceSpec, Timestamp, Upload, UploadRef};

pub use self::history::{cached, excess, history};
use crate::store::{ApplyError, State, Write};
pub use crate::tables::uploads::*;

const CONTAINER: &str = "Spec.TaskTemplate.ContainerSpec";

impl From<UploadWrite> for Write {
    fn from(write: UploadWrite) -> Self {
        Self::Upload(Box::new(write))
    }
}

/// Returns the uploads that a service, a task, or the target of any rollback needs.
#[must_use]
pub fn in_use(state: &State) -> Vec<&Arc<Upload>> {
    let uses = uses(state);
    state.uploads.iter().filter(|it| uses.contains(&(it.stack.as_str(), it.image))).collect()
}

/// Returns the unused uploads that were not renewed after `renewed_until`.
#[must_use]
pub fn expired(state: &State, renewed_until: Timestamp) -> Vec<&Arc<Upload>> {
    let uses = uses(state);
    let unused = state.uploads.iter().filter(|it| !uses.contains(&(it.stack.as_str(), it.image)));
    unused.filter(|upload| upload.renewed_at <= renewed_until).collect()
}

/// Returns the images that nodes must not remove, apart from the records in `except`. After a
/// restore, a service can use an upload that is newer than the backup, and therefore has no record.
#[must_use]
pub fn retained_images(state: &State, except: &[&Arc<Upload>]) -> BTreeSet<UploadRef> {
    let mut retained = uses(state);
    retained.extend(state.uploads.iter().map(|upload| (upload.stack.as_str(), upload.image)));

    let except: BTreeSet<_> = except.iter().map(|upload| (upload.stack.as_str(), upload.image)).collect();
    retained.difference(&except).map(|(_, image)| *image).collect()
}

/// Returns the holders of an upload that are ready.
pub fn holders(state: &State, upload: &Upload) -> impl Iterator<Item = NodeId> {
    let nodes = upload.holders.iter().filter_map(|id| state.node(*id));
    nodes.filter(|node| node.status.state == NodeState::Ready).map(|node| node.id)
}

/// Returns the uploads whose layers a new upload of `stack` may omit: those of the stack's tenant,
/// or those of the administrators. Otherwise a digest would give access to a foreign layer.
pub fn of_owner<'a>(state: &'a State, stack: &str) -> impl Iterator<Item = &'a Arc<Upload>> + use<'a> {
    let owner = owner_of(state, stack);
    state.uploads.iter().filter(move |upload| owner_of(state, &upload.stack) == owner)
}

fn owner_of<'a>(state: &'a State, stack: &str) -> Option<&'a str> {
    state.tenants.of_stack(stack).map(|tenant| tenant.name.as_str())
}

/// Returns the uploads that are in use, each with the stack that uses it.
fn uses(state: &State) -> BTreeSet<(&str, UploadRef)> {
    let mut uses = BTreeSet::new();

    for service in state.services() {
        let Some(stack) = stack_of(&service.spec.labels) else { continue };
        let revisions = state.revisions(service.id).flat_map(|(_, spec)| spec.container.uploads());
        uses.extend(of_service(state, service).chain(revisions).map(|image| (stack, image)));
    }
    for stack in state.releases.stacks() {
        let images = state.releases.services_of(stack).iter().flat_map(|it| of_release_service(it));
        uses.extend(images.map(|image| (stack, image)));
    }
    uses
}

/// Returns the uploads of a service's tasks, and of its current and previous specs.
fn of_service<'a>(state: &'a State, service: &'a Service) -> impl Iterator<Item = UploadRef> {
    let tasks = state.tasks_of_service(service.id).filter(|task| task.occupies_node());

    let specs = service.specs().map(|spec| &spec.task).chain(tasks.map(|task| &task.spec));
    specs.flat_map(|spec| spec.container.uploads())
}

/// Returns the uploads that a release deploys, and those to which it would return after a failure.
pub(crate) fn of_release(release: &Release) -> impl Iterator<Item = UploadRef> {
    let replaced = release.status.replaced.values().flat_map(|it| it.spec.task.container.uploads());
    release.services.iter().flat_map(|it| of_release_service(it)).chain(replaced)
}

fn of_release_service(service: &ReleaseService) -> impl Iterator<Item = UploadRef> {
    let of_commands = service.pre_start.iter().flat_map(|command| command.uploaded_image.values().copied());
    service.spec.task.container.uploads().chain(of_commands)
}

/// Requires that the specs in `write` use only uploads of their own stacks.
pub(crate) fn check_write(state: &State, write: &Write) -> Result<(), ApplyError> {
    match write {
        Write::ServiceCreate(service) => check_spec(state, &service.spec),
        Write::ServiceSpec(_, spec) => check_spec(state, spec),
        _ => Ok(()),
    }
}

/// Requires that a spec uses only uploads of its own stack.
pub(crate) fn check_spec(state: &State, spec: &ServiceSpec) -> Result<(), ApplyError> {
    let container = &spec.task.container;
    let stack = stack_of(&spec.labels).unwrap_or_default();

    if let Some(digest) = Reference::parse(&container.image).sha256()
        && let Some(tenant) = &spec.task.confinement
        && is_foreign(state, &tenant.tenant, digest)
    {
        return Err(not_found("Image", digest, stack));
    }

    for image in container.uploads().filter(|image| *image != UploadRef::PENDING) {
        let is_recorded = state.uploads.get(stack, image.id).is_some_and(|upload| upload.image == image);
        if !is_recorded && !uses(state).contains(&(stack, image)) {
            let is_image = container.uploaded_image.values().any(|it| *it == image);
            return Err(not_found(if is_image { "Image" } else { "Mounts" }, image.id, stack));
        }
    }
    Ok(())
}

/// Returns whether only other owners have an upload that an engine would find by `digest`.
fn is_foreign(state: &State, tenant: &str, digest: Digest) -> bool {
    let mut uploads = state.uploads.iter().filter(|upload| upload.image.has_digest(digest)).peekable();
    uploads.peek().is_some() && uploads.all(|upload| owner_of(state, &upload.stack) != Some(tenant))
}

fn not_found(field: &str, id: Digest, stack: &str) -> ApplyError {
    ApplyError::UnknownUpload(format!(
        "{CONTAINER}.{field}: upload {id} not found in stack {stack:?}: run `shoal deploy` to upload it"
    ))
}
