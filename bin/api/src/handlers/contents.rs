//! `/secrets` and `/configs`

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use hyper::StatusCode;
use shoal_model::{Content, ContentId, ContentKind, Meta, ObjectId};
use shoal_state::apply::unpruned_versions;
use shoal_state::store::{Command, Expect, State, Write};

use crate::access::redact;
use crate::context::Context;
use crate::convert::content::{changed_labels, content_json, content_spec, content_warning};
use crate::http::body::{self, HttpResponse};
use crate::http::decode::{decode_update, decode_with_warning};
use crate::http::error::HttpError;
use crate::http::query::{Filters, Query};
use crate::lookup::pick;
use crate::status::ingress::broken_route;
use shoal_api_types::ContentCreated;

/// Names a route that would reject its requests after these changes of secrets or configs.
fn dependent_route(state: &State, writes: Vec<Write>) -> Option<String> {
    let mut after = state.clone();
    after.apply(state.applied() + 1, 0, Command { writes, ..Command::default() }).ok()?;
    broken_route(state, &after)
}

/// Finds a secret or config by ID, name or ID prefix. A name refers to the newest version.
///
/// # Errors
/// 404 if nothing matches, 400 if `wanted` is ambiguous.
fn resolve(state: &State, kind: ContentKind, wanted: &str) -> Result<Arc<Content>, HttpError> {
    if let Some(newest) = state.content_versions(kind, wanted).first() {
        return Ok(Arc::clone(newest));
    }
    let of_kind = state.contents(kind);
    pick(&kind.to_string(), wanted, of_kind, |c| c.id.to_string(), |c| c.spec.name == wanted).cloned()
}

/// `GET /secrets?filters&versions`
pub(crate) async fn list(
    context: &Context,
    kind: ContentKind,
    query: &Query,
) -> Result<HttpResponse, HttpError> {
    let allowed: &[&str] = match kind {
        ContentKind::Secret => &["id", "label", "name", "names"],
        ContentKind::Config => &["id", "label", "name"],
    };
    let filters = query.filters(allowed)?;
    let snapshot = context.read().await?;
    // Docker's client resolves names with this request, so filtering by name must return the newest
    // version. Otherwise redeploying a stack would undo a secret rotation.
    let names: BTreeSet<&str> = filters.values("name").chain(filters.values("names")).collect();
    let rotated =
        if query.flag("versions") { BTreeMap::new() } else { rotated(&snapshot.state, kind, &names) };
    let is_replaced = |content: &Content| {
        let (name, base) = (content.spec.name.as_str(), content.spec.version().0);
        rotated.contains_key(base) && (name == base || !names.contains(name))
    };
    let listed = snapshot.state.contents(kind).filter(|it| fits(&filters, it) && !is_replaced(it));
    let renamed = rotated.iter().filter(|(_, it)| filters.labels("label", &it.spec.labels));
    let renamed = renamed.map(|(name, newest)| (Arc::clone(*newest), Some((*name).to_owned())));
    let all: Vec<_> = listed.map(|content| (Arc::clone(content), None)).chain(renamed).collect();
    let context = context.clone();
    Ok(snapshot.mark(body::list(all.into_iter().map(move |(content, name)| {
        let mut json = visible_json(&context, &content);
        if name.is_some() {
            json.spec.get_or_insert_default().name = name;
        }
        json
    }))))
}

fn visible_json(context: &Context, content: &Content) -> shoal_api_types::Content {
    redact::content(context, content_json(content))
}

/// Returns the newest version of each secret or config in `names` that has been rotated.
fn rotated<'a>(
    state: &'a State,
    kind: ContentKind,
    names: &BTreeSet<&str>,
) -> BTreeMap<&'a str, &'a Arc<Content>> {
    let mut versions: Vec<_> = state.contents(kind).map(|it| (it.spec.version(), it)).collect();
    versions.retain(|((name, number), _)| *number > 1 && names.contains(name));
    versions.sort_by_key(|(version, _)| *version);
    versions.into_iter().map(|((name, _), content)| (name, content)).collect()
}

/// Returns whether `content` matches `filters`. As in Swarm, any one name or ID filter suffices.
fn fits(filters: &Filters, content: &Content) -> bool {
    let (name, id) = (&content.spec.name, content.id.to_string());
    let has = |filter: &str, fits: &dyn Fn(&str) -> bool| filters.values(filter).any(fits);
    let is_any = !["id", "name", "names"].iter().any(|filter| filters.has(filter));
    let is_selected = is_any
        || has("id", &|prefix| id.starts_with(prefix))
        || has("name", &|prefix| name.starts_with(prefix))
        || has("names", &|whole| name == whole);
    is_selected && filters.labels("label", &content.spec.labels)
}

/// `GET /secrets/{id}`
pub(crate) async fn inspect(
    context: &Context,
    kind: ContentKind,
    wanted: &str,
) -> Result<HttpResponse, HttpError> {
    let snapshot = context.read().await?;
    let content = resolve(&snapshot.state, kind, wanted)?;
    Ok(snapshot.mark(body::json(StatusCode::OK, &visible_json(context, &content))))
}

/// `POST /secrets/create`
pub(crate) async fn create(
    context: &Context,
    kind: ContentKind,
    bytes: &[u8],
) -> Result<HttpResponse, HttpError> {
    let (json, unknown) = decode_with_warning(bytes, "Spec")?;
    let warnings = unknown.into_iter().chain(content_warning(&json)).collect();
    let spec = content_spec(kind, json)?;
    // The store only rejects an exact name match, which misses later versions once the first
    // version has been pruned.
    let has_versions =
        |state: &State| state.content_versions(kind, &spec.name).iter().any(|it| it.spec.name != spec.name);
    if has_versions(&context.api.state()?) && has_versions(&context.read().await?.state) {
        return Err(HttpError::conflict(format!("{kind} {} already exists", spec.name)));
    }

    let is_rotation = spec.version().1 > 1;
    let id = context.with_rng(|rng| ContentId::random(rng));
    let create = Write::ContentCreate(Box::new(Content { meta: Meta::default(), id, spec }));
    if is_rotation && let Some(route) = dependent_route(&context.read().await?.state, vec![create.clone()]) {
        return Err(HttpError::conflict(format!(
            "invalid users file for {route}: expected lines of NAME:HASH from `htpasswd -nB`, \
             within the size limit of its middlewares; the old version still applies"
        )));
    }
    context.propose(vec![Expect::Absent(ObjectId::Content(id))], vec![create]).await?;

    if is_rotation && context.dry_run.is_none() {
        prune_versions(context, id).await;
    }
    Ok(body::json(StatusCode::CREATED, &ContentCreated { id: id.to_string(), warnings }))
}

/// Removes the [`unpruned_versions`]. A failure does not fail the rotation: a version may have just
/// come into use, and the next rotation tries again.
async fn prune_versions(context: &Context, new: ContentId) {
    let Ok(snapshot) = context.read().await else { return };

    for version in unpruned_versions(&snapshot.state, new) {
        if context.propose(Vec::new(), vec![Write::ContentRemove(version.id)]).await.is_err() {
            return;
        }
    }
}

/// `POST /secrets/{id}/update?version`. Only labels can change, but `docker stack deploy` sends the
/// full spec, including the data, on every deploy.
pub(crate) async fn update(
    context: &Context,
    kind: ContentKind,
    wanted: &str,
    query: &Query,
    bytes: &[u8],
) -> Result<HttpResponse, HttpError> {
    let version = query.version(&kind.to_string())?;
    let json = decode_update(bytes, "Spec")?;
    let snapshot = context.read().await?;
    let content = resolve(&snapshot.state, kind, wanted)?;
    let versions = snapshot.state.content_versions(kind, content.spec.version().0);
    let deployed = versions.iter().find(|version| !version.spec.is_manual_rotation());
    let labels = changed_labels(&content, deployed.map(|version| &version.spec), json)?;
    let unchanged = Expect::SpecVersion(ObjectId::Content(content.id), version);
    context.propose(vec![unchanged], vec![Write::ContentLabels(content.id, labels)]).await?;
    Ok(body::empty(StatusCode::OK))
}

/// `DELETE /secrets/{id}`. Given a name, removes all of its versions, or none if one is in use.
pub(crate) async fn remove(
    context: &Context,
    kind: ContentKind,
    wanted: &str,
) -> Result<HttpResponse, HttpError> {
    let snapshot = context.read().await?;
    let mut ids: Vec<_> = snapshot.state.content_versions(kind, wanted).iter().map(|it| it.id).collect();
    if ids.is_empty() {
        ids.push(resolve(&snapshot.state, kind, wanted)?.id);
    }
    if let Some(user) = shoal_state::ingress::user_of_secret(&snapshot.state, &ids) {
        return Err(HttpError::conflict(format!("secret {wanted} is in use by {user}")));
    }
    let removals = Vec::from_iter(ids.iter().copied().map(Write::ContentRemove));
    if let Some(route) = dependent_route(&snapshot.state, removals.clone()) {
        return Err(HttpError::conflict(format!(
            "{kind} {wanted} is in use by {route}: change its middleware's usersfile first"
        )));
    }
    let expects = ids.iter().map(|id| Expect::Exists(ObjectId::Content(*id))).collect();
    context.propose(expects, removals).await?;
    Ok(body::empty(StatusCode::NO_CONTENT))
}
