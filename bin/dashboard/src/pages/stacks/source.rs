//! The text of a stack's file, which the editor submits with each release. Only users who may deploy
//! the stack can read it.

use std::collections::BTreeSet;

use shoal_api::extension::HttpError;
use shoal_api_types::v1::operations::{GetReleaseSource, ListReleases};
use shoal_api_types::{Network, Service};
use shoal_model::labels::stack_of;
use shoal_model::{AuditRecord, Author, ContentKind, ObjectId};
use shoal_stack::api::{WithJson, get_list};
use shoal_stack::compose::{self, Export, Project};
use shoal_stack::objects::list_in_stack;
use shoal_state::store::State;
use shoal_state::tenancy::STACK_FILE_SUFFIX;

use super::Stack;
use crate::api::{Client, STACK_PERMITS, http_error};
use crate::pages::contents::config_data;
use crate::ui::hash;
use crate::visit::Visit;

pub(super) struct SavedFile {
    pub(super) text: String,
    /// A sentence that explains why the file may not match the stack.
    pub(super) doubt: Option<String>,
}

/// Returns the file of the newest release that has one.
pub(super) async fn saved(visit: &Visit, stack: &str) -> Result<Option<SavedFile>, HttpError> {
    let Some(release) = visit.state.releases().of_stack(stack).rfind(|it| it.source.is_some()) else {
        return saved_in_config(visit, stack).await;
    };
    let source =
        visit.call(GetReleaseSource { name: stack.to_owned(), number: release.number.to_string() }).await?;

    let releases = visit.call(ListReleases { name: stack.to_owned() }).await?;
    let drifted = Vec::from_iter(
        super::release::drifted(&releases).into_iter().flat_map(|it| &it.drift).map(|it| it.name.as_str()),
    );
    let doubt = match releases.first().filter(|latest| latest.number != release.number) {
        Some(latest) => Some(format!("Release {} was deployed without it.", latest.number)),
        None if drifted.is_empty() => None,
        None => Some(format!("These services were changed elsewhere: {}.", drifted.join(", "))),
    };

    Ok(Some(SavedFile { text: source.text, doubt }))
}

/// Reads the config in which version 0.3 kept the file.
async fn saved_in_config(visit: &Visit, stack: &str) -> Result<Option<SavedFile>, HttpError> {
    let name = format!("{stack}{STACK_FILE_SUFFIX}");
    let config = visit
        .state
        .contents(ContentKind::Config)
        .find(|it| it.spec.name == name && stack_of(&it.spec.labels) == Some(stack));
    let Some(config) = config else { return Ok(None) };

    let text = String::from_utf8_lossy(&config_data(visit, config.id).await?).into_owned();
    Ok(Some(SavedFile { text, doubt: Some("It was saved by Shoal 0.3.".to_owned()) }))
}

/// Returns a value that changes with every change to the stack's services or releases. It is empty
/// if there is no such stack.
pub(super) fn revision(state: &State, stack: &str) -> String {
    // Each run of a scheduled job raises its version, which must not count as a change.
    let version = |service: &shoal_model::Service| match last_change(state, service) {
        Some(change) if service.spec.is_scheduled() => change.version,
        _ => service.meta.spec_version,
    };
    let services: Vec<_> =
        Stack::named(state, stack).services.iter().map(|it| (it.id, version(it))).collect();
    match state.releases().latest(stack) {
        None if services.is_empty() => String::new(),
        release => format!("{:x}", hash(&(services, release.map(|it| it.id)))),
    }
}

/// Returns the last change to a service's spec. For a scheduled job, only clients count.
fn last_change<'a>(state: &'a State, service: &shoal_model::Service) -> Option<&'a AuditRecord> {
    state.changes(ObjectId::Service(service.id)).iter().rfind(|change| {
        let is_by_client = matches!(change.by, Author::Client { .. });
        change.version <= service.meta.spec_version && (is_by_client || !service.spec.is_scheduled())
    })
}

/// Returns the user who last changed the stack's services or released it, if there is a record.
pub(super) fn last_author<'a>(state: &'a State, stack: &str) -> Option<&'a Author> {
    // Removals are in the cluster's history.
    let removal = format!("removed service {stack}_");
    let removals = state.changes(ObjectId::Cluster).iter().filter(|it| it.description.contains(&removal));
    let services = Stack::named(state, stack).services;
    let changes = services.iter().filter_map(|service| last_change(state, service)).chain(removals);

    let release = state.releases().latest(stack).map(|it| (it.meta.revision, &it.author));
    let authors = changes.map(|change| (change.version, &change.by)).chain(release);
    authors.max_by_key(|(version, _)| *version).map(|(_, author)| author)
}

/// Converts the text of a file. This is the only way in which the dashboard loads one.
pub(super) async fn load(visit: &Visit, stack: &str, text: &str) -> Result<Project, HttpError> {
    let (stack, text) = (stack.to_owned(), text.to_owned());
    in_background(visit, move || {
        let mut loaded = compose::load_untrusted(&text)?;
        let mut project = compose::project(&mut loaded, &stack, &BTreeSet::new())?;
        project.warnings.extend(loaded.warnings());
        Ok(project)
    })
    .await
}

/// Generates a file from the stack's services.
pub(super) async fn generate(visit: &Visit, stack: &str) -> Result<Export, HttpError> {
    let client = Client::new(&visit.context);
    let services: Vec<WithJson<Service>> =
        list_in_stack(&client, "/services?", stack).await.map_err(http_error)?;
    let specs: Vec<_> = services.iter().map(|service| service.spec_json().clone()).collect();
    let networks: Vec<Network> = get_list(&client, "/networks").await.map_err(http_error)?;
    let stack = stack.to_owned();
    in_background(visit, move || compose::export(&stack, &specs, &networks)).await
}

async fn in_background<T: Send + 'static>(
    visit: &Visit,
    work: impl FnOnce() -> Result<T, compose::ComposeErrors> + Send + 'static,
) -> Result<T, HttpError> {
    let done = visit.context.run_blocking(&STACK_PERMITS, work).await;
    done.map_err(|error| HttpError::internal(format!("failed to process the stack file: {error}")))?
        .map_err(http_error)
}
