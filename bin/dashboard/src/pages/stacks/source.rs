//! The text of a stack's file, which the editor saves as a config of the stack.
//!
//! Only users who may deploy the stack can read the config, and it is removed with the stack. It is
//! written in the same Raft entry as the services, so only a service with a higher version can
//! have been changed elsewhere.

use std::collections::BTreeSet;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::json;
use shoal_api::extension::HttpError;
use shoal_api_types::{Network, Service};
use shoal_model::labels::{STACK_LABEL, stack_of};
use shoal_model::{AuditRecord, Author, Content, ContentKind, ObjectId};
use shoal_stack::api::{Request, WithJson, get_list};
use shoal_stack::changes::Changes;
use shoal_stack::compose::{self, Export, Project};
use shoal_stack::objects::list_in_stack;
use shoal_state::store::State;
use shoal_state::tenancy::STACK_FILE_SUFFIX as SUFFIX;
use tokio::sync::Semaphore;

use super::Stack;
use crate::api::{Client, http_error};
use crate::pages::contents::config_data;
use crate::ui::hash;
use crate::visit::Visit;

/// Limits how long the editor takes to open if the registry is slow.
const COMPARISON_TIMEOUT: Duration = Duration::from_secs(5);
/// Limits the number of files that are processed at once, each of which can take seconds.
static PERMITS: Semaphore = Semaphore::const_new(2);

/// Returns whether a config holds the file of its stack.
pub(crate) fn is_source(content: &Content) -> bool {
    let spec = &content.spec;
    spec.kind == ContentKind::Config
        && spec.name.strip_suffix(SUFFIX).is_some_and(|it| stack_of(&spec.labels) == Some(it))
}

pub(super) fn find<'a>(state: &'a State, stack: &str) -> Option<&'a Content> {
    let mut configs = state.contents(ContentKind::Config).map(AsRef::as_ref);
    configs.find(|it| is_source(it) && stack_of(&it.spec.labels) == Some(stack))
}

/// Returns a value that changes with every change to the stack's services or its file. It is empty
/// if there is no such stack.
pub(super) fn revision(state: &State, stack: &str) -> String {
    // Each run of a scheduled job raises its version, which must not count as a change.
    let version = |service: &shoal_model::Service| match last_change(state, service) {
        Some(change) if service.spec.is_scheduled() => change.version,
        _ => service.meta.spec_version,
    };
    let services: Vec<_> =
        Stack::named(state, stack).services.iter().map(|it| (it.id, version(it))).collect();
    match find(state, stack) {
        None if services.is_empty() => String::new(),
        source => format!("{:x}", hash(&(services, source.map(|it| it.id)))),
    }
}

/// Returns the last change to a service's spec. For a scheduled job, only clients count.
fn last_change<'a>(state: &'a State, service: &shoal_model::Service) -> Option<&'a AuditRecord> {
    state.changes(ObjectId::Service(service.id)).iter().rfind(|change| {
        let is_by_client = matches!(change.by, Author::Client { .. });
        change.version <= service.meta.spec_version && (is_by_client || !service.spec.is_scheduled())
    })
}

/// Returns the user who last changed the stack's services or file, if the history has a record.
pub(super) fn last_author<'a>(state: &'a State, stack: &str) -> Option<&'a Author> {
    // Changes to configs and removals are in the cluster's history.
    let (saved, removal) =
        (find(state, stack).map(|it| it.meta.spec_version), format!("removed service {stack}_"));
    let others = state.changes(ObjectId::Cluster).iter();
    let others = others.filter(|it| Some(it.version) == saved || it.description.contains(&removal));
    let services = Stack::named(state, stack).services;
    let changes = services.iter().filter_map(|service| last_change(state, service)).chain(others);
    changes.max_by_key(|change| change.version).map(|change| &change.by)
}

pub(super) async fn read(visit: &Visit, source: &Content) -> Result<String, HttpError> {
    Ok(String::from_utf8_lossy(&config_data(visit, source.id).await?).into_owned())
}

/// Returns the requests that save `text` as the stack's file.
pub(super) fn save(state: &State, stack: &str, text: &str) -> Vec<Request> {
    let labels = json!({STACK_LABEL: stack});
    let spec = json!({"Name": format!("{stack}{SUFFIX}"), "Labels": labels, "Data": STANDARD.encode(text)});
    let remove = find(state, stack).map(|old| Request::delete(format!("/configs/{}", old.id)));
    remove.into_iter().chain([Request::post("/configs/create", spec)]).collect()
}

pub(super) fn is_source_name(stack: &str, name: &str) -> bool {
    name.strip_suffix(SUFFIX) == Some(stack)
}

/// Returns the names of the services that were created, changed or removed after `text` was saved,
/// and no longer match it.
pub(super) async fn changed_since(visit: &Visit, stack: &str, source: &Content, text: &str) -> Vec<String> {
    let project = load(stack, text).await.ok();
    let mut changed: BTreeSet<String> =
        project.iter().flat_map(|it| &it.services).map(|it| it.name.clone()).collect();
    for service in Stack::named(&visit.state, stack).services {
        let is_listed = changed.remove(&service.spec.name);
        if !is_listed || service.meta.spec_version > source.meta.spec_version {
            changed.insert(service.spec.name.clone());
        }
    }
    // Restarts and job runs raise the version too. If the comparison fails, warn about all of them.
    if let Some(project) = project.filter(|_| !changed.is_empty())
        && let Ok(Some(affected)) =
            tokio::time::timeout(COMPARISON_TIMEOUT, Box::pin(affected_services(visit, stack, project))).await
    {
        changed.retain(|name| affected.contains(name));
    }
    changed.into_iter().collect()
}

/// Returns the names of the services that deploying `project` would create, change or remove.
async fn affected_services(visit: &Visit, stack: &str, project: Project) -> Option<BTreeSet<String>> {
    let client = Client::new(&visit.context);
    let changes = Changes::prepare(&client, stack, project, true).await.ok()?;
    let forecast = changes.plan(&client, Vec::new()).await.ok()?.forecast?;
    Some(forecast.objects.into_iter().filter(|it| it.kind == "service").map(|it| it.name).collect())
}

/// Converts the text of a file. This is the only way in which the dashboard loads one.
pub(super) async fn load(stack: &str, text: &str) -> Result<Project, HttpError> {
    let (stack, text) = (stack.to_owned(), text.to_owned());
    in_background(move || {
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
    in_background(move || compose::export(&stack, &specs, &networks)).await
}

async fn in_background<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, compose::ComposeError> + Send + 'static,
) -> Result<T, HttpError> {
    let permit = PERMITS.acquire().await;
    // The thread keeps the permit, because it continues if the client disconnects.
    let done = tokio::task::spawn_blocking(move || (work(), permit).0).await;
    done.map_err(|error| HttpError::internal(format!("failed to process the stack file: {error}")))?
        .map_err(http_error)
}
