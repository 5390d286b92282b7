//! Versions of a secret or config. The data is immutable, so new data becomes a new object:
//! `NAME.2` follows `NAME`. Services switch versions through a rolling update, which can be rolled
//! back.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use shoal_api_types::{Content, ContentCreated, ContentSpec, Service};
use shoal_model::labels::ROTATED_BY;
use shoal_model::version_number;

use crate::api::{Request, Transport, WithJson, decode, dry_run, encode, filters, get_list, warnings};
use crate::compose::STACK_LABEL;
use crate::json::put;
use crate::references::{Names, names};
use crate::{Error, Result};

/// The `ROTATED_BY` label of a version from `shoal secret update` or `shoal config update`.
const BY_UPDATE: &str = "update";

/// One version of a secret or config.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Version {
    pub id: String,
    pub name: String,
}

impl Version {
    fn of(object: &Content) -> Self {
        Self { id: object.id().to_owned(), name: object.name().to_owned() }
    }
}

/// Returns all versions of `base`, newest first. `noun` is `secrets` or `configs`.
pub async fn all(api: &dyn Transport, noun: &str, base: &str) -> Result<Vec<Content>> {
    let path = format!("/{noun}?versions=true&{}", filters(&[("name", &[base])]));
    let mut all: Vec<Content> = get_list(api, &path).await?;
    all.retain(|version| version_number(version.name(), base).is_some());
    all.sort_by_key(|version| std::cmp::Reverse(version_number(version.name(), base)));
    Ok(all)
}

/// Like `all`, but fails if there is no version.
async fn existing(api: &dyn Transport, noun: &str, base: &str) -> Result<Vec<Content>> {
    let all = all(api, noun, base).await?;
    if all.is_empty() {
        let one = noun.trim_end_matches('s');
        return Err(Error::Failed(format!(
            "{one} {base} not found: check the name with `shoal {one} ls` (stacks add the prefix STACK_), or \
             run `shoal {one} create {base} FILE`"
        )));
    }
    Ok(all)
}

fn origin(version: &Content) -> Option<&str> {
    version.labels().get(ROTATED_BY.key).map(String::as_str)
}

/// Returns whether an object is definitely a version of `base`. Without the `ROTATED_BY` label,
/// `NAME.2` may be an unrelated object.
fn is_version(object: &Content, base: &str) -> bool {
    object.name() == base || origin(object).is_some()
}

/// Returns whether an object has the label of a stack other than `stack`.
fn is_in_other_stack(object: &Content, stack: Option<&String>) -> bool {
    object.labels().get(STACK_LABEL).is_some_and(|own| Some(own) != stack)
}

/// Returns the version that the name `base` refers to.
pub async fn current(api: &dyn Transport, noun: &str, base: &str) -> Result<Version> {
    let all = existing(api, noun, base).await?;
    let newest = Version::of(&all[0]);
    let current = all.iter().find(|it| is_version(it, base)).map_or_else(|| newest.clone(), Version::of);
    if current != newest {
        let (one, name) = (noun.trim_end_matches('s'), &newest.name);
        api.warn(format!(
            "using {one} {}, because {name} is not marked as a version of it. To use \
             {name}, run `shoal {one} update {base} FILE` with its data",
            current.name
        ));
    }
    Ok(current)
}

/// Returns a version of `base` that has `data`, and creates it unless it is the current one. `body`
/// has the labels and the template driver.
async fn find_or_create(
    api: &dyn Transport,
    noun: &str,
    base: &str,
    data: &[u8],
    mut body: ContentSpec,
) -> Result<Version> {
    let versions = all(api, noun, base).await?;
    body.data = Some(STANDARD.encode(data));
    let spec = |name: &str, marker: Option<&str>| {
        let mut labels = body.labels.clone().unwrap_or_default();
        labels.remove(ROTATED_BY.key);
        labels.extend(marker.map(|marker| (ROTATED_BY.key.to_owned(), marker.to_owned())));
        ContentSpec { name: Some(name.to_owned()), labels: Some(labels), ..body.clone() }
    };
    let current = versions.iter().find(|it| is_version(it, base));
    let stack = body.labels.as_ref().and_then(|labels| labels.get(STACK_LABEL));
    let unmarked = versions.first().filter(|it| !is_version(it, base) && !is_in_other_stack(it, stack));

    for object in current.into_iter().chain(unmarked) {
        let version = Version::of(object);
        let wanted = spec(&version.name, (version.name != base).then(|| origin(object).unwrap_or(BY_UPDATE)));
        let path = format!("/{noun}/{}/update?version={}", encode(&version.id), object.version_index());
        let update = Request::post(path, json!(wanted));
        // The node never returns secret data, so compare it with a dry-run update, which is
        // rejected if the data differs.
        let is_same_driver = object.template_driver() == wanted.template_driver();
        if is_same_driver && !data.is_empty() && is_valid(api, &update).await? {
            if wanted.labels.as_ref() != Some(object.labels()) {
                update.send(api).await?;
            }
            return Ok(version);
        }
    }

    let new = match versions.first().and_then(|version| version_number(version.name(), base)) {
        Some(newest) => spec(&format!("{base}.{}", newest.saturating_add(1)), Some(BY_UPDATE)),
        None => spec(base, None),
    };
    let response = Request::post(format!("/{noun}/create"), json!(new)).send(api).await?;
    warnings(&response).for_each(|warning| api.warn(warning));
    Ok(Version { id: decode::<ContentCreated>(&response)?.id, name: new.name.unwrap_or_default() })
}

/// Returns whether a version has `data`. The node never returns secret data, so this tries an update,
/// which is rejected if the data differs.
pub(crate) async fn has_data(
    api: &dyn Transport,
    noun: &str,
    version: &Content,
    data: &[u8],
) -> Result<bool> {
    let spec = ContentSpec { data: Some(STANDARD.encode(data)), ..version.spec.clone().unwrap_or_default() };
    let path = format!("/{noun}/{}/update?version={}", encode(version.id()), version.version_index());

    Ok(!data.is_empty() && is_valid(api, &Request::post(path, json!(spec))).await?)
}

/// Returns whether `shoal secret update` has created a version.
pub(crate) fn is_rotated_by_user(version: &Content) -> bool {
    origin(version) == Some(BY_UPDATE)
}

/// A new version of a secret or config.
pub struct Rotation {
    pub version: Version,
    /// The services that use an earlier version, each with the request that switches it to this one.
    pub updates: Vec<(Service, Request)>,
}

/// Creates a version of `base` with `data`, unless the current version has that data. The caller
/// sends the updates.
pub async fn rotate(api: &dyn Transport, noun: &str, base: &str, data: &[u8]) -> Result<Rotation> {
    let mut before = existing(api, noun, base).await?;
    let current = before.iter().find(|it| is_version(it, base)).unwrap_or(&before[0]);
    let ContentSpec { labels, templating, .. } = current.spec.clone().unwrap_or_default();
    // A deployer of another stack can have created a matching name, and must not get the new data.
    let stack = current.labels().get(STACK_LABEL).cloned();
    before.retain(|it| !is_in_other_stack(it, stack.as_ref()));
    let body = ContentSpec { labels, templating, ..ContentSpec::default() };
    let version = find_or_create(api, noun, base, data, body).await?;
    let mut updates = Vec::new();
    for service in get_list::<WithJson<Service>>(api, "/services").await? {
        let mut spec = service.spec_json().clone();
        if replace(&mut spec, noun, base, &before, &version) {
            let (id, index) = (encode(service.id()), service.version_index());
            let path = format!("/services/{id}/update?version={index}&resolveImage=changed");
            updates.push((Service::clone(&service), Request::post(path, spec)));
        }
    }
    Ok(Rotation { version, updates })
}

async fn is_valid(api: &dyn Transport, request: &Request) -> Result<bool> {
    match dry_run(api, 0, std::slice::from_ref(request)).await?.pop().transpose() {
        Ok(response) => Ok(response.is_some()),
        Err(Error::Rejected { status: 400, .. }) => Ok(false),
        Err(error) => Err(error),
    }
}

/// Builds a service's reference to a version. The reference keeps the name `base`, because the
/// Docker CLI removes references by name.
pub fn grant(noun: &str, base: &str, version: &Version, file: &Value) -> Value {
    let names = names(noun);
    json!({(names.id): version.id, (names.name): base, "File": file})
}

/// Points all references to the versions in `before` at `version`. Returns whether `spec` changed.
fn replace(spec: &mut Value, noun: &str, base: &str, before: &[Content], version: &Version) -> bool {
    let Names { list, id, name } = names(noun);
    let grants = spec.pointer_mut(&format!("/{list}")).and_then(Value::as_array_mut);
    let mut has_changed = false;
    for grant in grants.into_iter().flatten() {
        let is_earlier = before.iter().any(|one| grant[id] == one.id()) && grant[id] != version.id.as_str();
        if is_earlier {
            put(grant, id, version.id.as_str());
            put(grant, name, base);
            has_changed = true;
        }
    }
    has_changed
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_references_to_earlier_versions_are_replaced() {
        let grant = |id: &str| json!({"SecretID": id, "SecretName": "key", "File": {"Name": "key"}});
        let mut spec = json!({"TaskTemplate": {"ContainerSpec": {"Secrets": [grant("a"), grant("x")]}}});
        let version = Version { id: "b".into(), name: "key.2".into() };
        let before = [Content { id: Some("a".into()), ..Content::default() }];
        assert!(replace(&mut spec, "secrets", "key", &before, &version));
        let grants = &spec["TaskTemplate"]["ContainerSpec"]["Secrets"];
        assert_eq!((&grants[0]["SecretID"], &grants[0]["SecretName"]), (&json!("b"), &json!("key")));
        assert_eq!(grants[0]["File"]["Name"], "key");
        assert_eq!(grants[1], grant("x"));
        assert!(
            !replace(&mut spec, "secrets", "key", &before, &version)
                && !replace(&mut json!({}), "configs", "key", &before, &version)
        );
    }
}
