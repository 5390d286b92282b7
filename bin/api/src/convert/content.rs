//! Converts secrets and configs.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use shoal_model::labels::ROTATED_BY;
use shoal_model::limits::LABELS_BYTES_MAX;
use shoal_model::template::check_template;
use shoal_model::{Content, ContentKind, ContentSpec, Secret};

use super::{non_default, small, validate};
use crate::clock;
use crate::http::decode::{is_neutral, reject};
use crate::http::error::HttpError;
use shoal_api_types::{self as types, Driver, Map, version};

/// The only supported template driver.
const TEMPLATING: &str = "golang";

/// Converts and validates the specification of a secret or config.
///
/// # Errors
/// Returns 400 with the name of the invalid field.
pub(crate) fn content_spec(kind: ContentKind, json: types::ContentSpec) -> Result<ContentSpec, HttpError> {
    reject(
        "Spec.Driver",
        json.driver.as_ref(),
        "drivers are not supported, because the cluster stores the content: send it as Data",
    )?;
    let name = json.name.unwrap_or_default();
    validate::content_name("Spec.Name", &name)?;
    let labels = json.labels.unwrap_or_default();
    small("Spec.Labels", &labels, LABELS_BYTES_MAX)?;
    let is_template = templating(json.templating.unwrap_or_default())?;
    let data = decoded(json.data)?;
    if data.is_empty() || data.len() >= kind.bytes_max() {
        let (has, most) = (data.len(), kind.bytes_max());
        let why = format!("{kind} data must be larger than 0 and less than {most} bytes, but is {has} bytes");
        return Err(HttpError::field("Spec.Data", why));
    }
    if is_template {
        let text = std::str::from_utf8(&data);
        let text = text.map_err(|_| HttpError::field("Spec.Data", "a template must be valid UTF-8 text"))?;
        check_template(text).map_err(|error| HttpError::field("Spec.Data", error.to_string()))?;
    }
    Ok(ContentSpec { kind, name, labels, is_template, data: Secret(data) })
}

/// Returns a warning if the specification has a field that has no effect, as in Swarm.
pub(crate) fn content_warning(json: &types::ContentSpec) -> Option<String> {
    let options = json.templating.as_ref()?.options.as_ref()?;
    (!options.is_empty()).then(|| "ignoring Spec.Templating.Options: templates have no options".to_owned())
}

/// Validates the templating settings and returns whether the data is a template.
fn templating(json: Driver) -> Result<bool, HttpError> {
    match json.name.unwrap_or_default().as_str() {
        "" => Ok(false),
        TEMPLATING => Ok(true),
        other => {
            let why = format!("unknown templating driver {other:?}: expected {TEMPLATING} or an empty name");
            Err(HttpError::field("Spec.Templating.Name", why))
        }
    }
}

fn decoded(data: Option<String>) -> Result<Vec<u8>, HttpError> {
    STANDARD
        .decode(data.unwrap_or_default())
        .map_err(|error| HttpError::field("Spec.Data", format!("expected base64 with padding: {error}")))
}

/// Validates an update of a secret or config and returns its new labels. Other fields must be
/// omitted or unchanged.
///
/// `deployed` is the newest version that was not created by `shoal secret update` or `shoal config
/// update`. The stack file still contains that version's data, so a redeploy may send it again
/// under the unversioned name (`NAME` instead of `NAME.2`).
///
/// # Errors
/// Returns 400 if the update changes anything but labels.
pub(crate) fn changed_labels(
    content: &Content,
    deployed: Option<&ContentSpec>,
    json: types::ContentSpec,
) -> Result<Map, HttpError> {
    let (spec, name) = (&content.spec, json.name.unwrap_or_default());
    let data = decoded(json.data)?;
    let is_template = json.templating.map(templating).transpose()?.unwrap_or(spec.is_template);
    let is_base_name = name == spec.version().0;
    let is_redeployed =
        is_base_name && spec.is_manual_rotation() && deployed.is_some_and(|it| it.data.0 == data);
    let changes = [
        ("Name", !(name.is_empty() || name == spec.name || is_base_name)),
        ("Data", !(data.is_empty() || data == spec.data.0 || is_redeployed)),
        ("Templating", is_template != spec.is_template),
        ("Driver", json.driver.is_some_and(|driver| !is_neutral(&driver))),
    ];
    if let Some((field, _)) = changes.into_iter().find(|(_, is_changed)| *is_changed) {
        return Err(HttpError::invalid(format!(
            "rpc error: code = InvalidArgument desc = only updates to Labels are allowed, but Spec.{field} differs: \
             use `shoal {} update` or `shoal stack deploy` to roll out a new version",
            spec.kind
        )));
    }
    let mut labels = json.labels.unwrap_or_default();
    if let Some(by) = spec.labels.get(ROTATED_BY.key) {
        labels.entry(ROTATED_BY.key.to_owned()).or_insert_with(|| by.clone());
    }
    small("Spec.Labels", &labels, LABELS_BYTES_MAX)?;
    Ok(labels)
}

pub(crate) fn content_json(content: &Content) -> types::Content {
    let spec = &content.spec;
    let is_shown = spec.kind == ContentKind::Config;
    let templating = Driver { name: Some(TEMPLATING.to_owned()), ..Driver::default() };
    types::Content {
        id: Some(content.id.to_string()),
        version: version(content.meta.spec_version),
        created_at: Some(clock::text(content.meta.created_at)),
        updated_at: Some(clock::text(content.meta.updated_at)),
        spec: Some(types::ContentSpec {
            name: non_default(&spec.name),
            labels: Some(spec.labels.clone()),
            data: is_shown.then(|| STANDARD.encode(&spec.data.0)),
            driver: None,
            templating: spec.is_template.then_some(templating),
        }),
    }
}

#[cfg(test)]
mod tests {
    use shoal_model::{ContentId, Meta};

    use super::*;

    fn json(name: &str, data: &str) -> types::ContentSpec {
        let labels = Map::from([("a".to_owned(), "b".to_owned())]);
        types::ContentSpec {
            name: Some(name.to_owned()),
            data: Some(data.to_owned()),
            labels: Some(labels),
            ..types::ContentSpec::default()
        }
    }

    #[test]
    fn invalid_secret_error_names_field() {
        let rejection = |json| content_spec(ContentKind::Secret, json).map_err(|error| error.message);
        let most = STANDARD.encode(vec![7; ContentKind::Secret.bytes_max() - 1]);
        let more = STANDARD.encode(vec![7; ContentKind::Secret.bytes_max()]);
        assert!(rejection(json("db.password-1", &most)).is_ok());
        for (json, field) in [
            (json("", "eA=="), "Spec.Name"),
            (json("-a", "eA=="), "Spec.Name"),
            (json(&"a".repeat(65), "eA=="), "Spec.Name"),
            (json("a", ""), "Spec.Data"),
            (json("a", "eA"), "Spec.Data"),
            (json("a", &more), "Spec.Data"),
            (
                types::ContentSpec {
                    driver: Some(serde_json::json!({"Name": "vault"})),
                    ..json("a", "eA==")
                },
                "Spec.Driver",
            ),
            (
                types::ContentSpec {
                    templating: Some(Driver { name: Some("jinja".into()), ..Driver::default() }),
                    ..json("a", "eA==")
                },
                "Spec.Templating.Name",
            ),
        ] {
            let message = rejection(json).unwrap_err();
            assert!(message.contains(field), "{message}");
        }
        assert!(content_spec(ContentKind::Config, json("a", &more)).is_ok(), "configs have a higher limit");
    }

    #[test]
    fn only_labels_can_change_and_secret_data_is_hidden() {
        for kind in [ContentKind::Secret, ContentKind::Config] {
            let spec = content_spec(kind, json("a", "eA==")).unwrap();
            let content = Content { meta: Meta::default(), id: ContentId::from_u128(1), spec };
            let shown = content_json(&content).spec.unwrap();
            assert_eq!(shown.data.is_some(), kind == ContentKind::Config);
            let change = |name: &str, data: &str| changed_labels(&content, None, json(name, data));
            assert_eq!(change("a", "eA==").unwrap().len(), 1, "resending unchanged data must be accepted");
            assert!(change("", "").is_ok() && change("b", "").is_err() && change("a", "eQ==").is_err());
        }
    }
}
