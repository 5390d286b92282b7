//! Makes service specs read back as they do in Swarm.
//!
//! Swarm stores a spec nearly as it was sent. The model keeps only its meaning, so the differences
//! are recorded when a spec is written and restored when it is read. Clients depend on this: Docker
//! removes a constraint by its exact text, and Terraform and Ansible compare with their input.

use std::collections::BTreeSet;

use serde_json::{Value, json};
use shoal_model::{FieldOverride, Notation};

use crate::http::decode::is_neutral;
use crate::http::error::HttpError;
use shoal_api_types::{Map, SeLinuxContext, ServiceSpec};

/// Fields that the model's JSON always includes, but that Swarm omits unless the client sent them.
const OPTIONAL: [&str; 9] = [
    "DNSConfig",
    "Delay",
    "EndpointSpec",
    "Limits",
    "Monitor",
    "Placement",
    "Reservations",
    "Resources",
    "RestartPolicy",
];
/// Objects that the model's JSON omits if they have no effect, but that Swarm returns if the client
/// sent them.
const KEPT_IF_EMPTY: [&str; 9] = [
    "AppArmor",
    "DriverConfig",
    "Healthcheck",
    "LogDriver",
    "Privileges",
    "SELinuxContext",
    "Seccomp",
    "TmpfsOptions",
    "VolumeOptions",
];
/// Fields whose spelling, order or precision the model does not keep.
const VERBATIM: [&str; 7] =
    ["ConfigName", "Constraints", "GID", "GenericResources", "MaxFailureRatio", "SecretName", "UID"];

/// Ends of the paths of fields that the model holds only in part, or in a normalized form.
const PARTIAL: [&str; 7] =
    ["/Aliases", "/File/Mode", "/File/Name", "/Hosts", "/MaxReplicas", "/Pids", "/TmpfsOptions/Mode"];

/// Serializes a spec for [`record`], omitting its labels and driver options. Those read back
/// unchanged, and parsing them again would use many times their size in memory.
pub(super) fn outline(spec: &mut ServiceSpec) -> Result<Vec<u8>, HttpError> {
    let taken: Vec<Map> = string_maps(spec).into_iter().map(std::mem::take).collect();
    let outline = serde_json::to_vec(spec).map_err(|error| HttpError::internal(error.to_string()));
    for (map, entries) in string_maps(spec).into_iter().zip(taken) {
        *map = entries;
    }
    outline
}

fn string_maps(spec: &mut ServiceSpec) -> Vec<&mut Map> {
    let mut maps = vec![&mut spec.labels];
    if let Some(container) = spec.task_template.as_mut().and_then(|task| task.container_spec.as_mut()) {
        maps.push(&mut container.labels);
        for volume in container.mounts.iter_mut().flatten().filter_map(|mount| mount.volume_options.as_mut())
        {
            maps.push(&mut volume.labels);
            maps.extend(volume.driver_config.as_mut().map(|driver| &mut driver.options));
        }
    }
    maps.into_iter().filter_map(Option::as_mut).collect()
}

/// Records how the spec that the client sent (`written`) differs from the JSON generated from its
/// model (`rendered`). Both are the output of [`outline`].
pub(super) fn record(written: &[u8], rendered: &[u8]) -> Result<Notation, HttpError> {
    let parse = |bytes: &[u8]| {
        serde_json::from_slice::<Value>(bytes).map_err(|error| HttpError::internal(error.to_string()))
    };
    let (written, rendered) = (parse(written)?, parse(rendered)?);
    let mut recorder = Recorder::default();
    recorder.compare("", "", &written, &rendered);

    let networks = &rendered["TaskTemplate"]["Networks"];
    if !networks.is_null() && written["TaskTemplate"]["Networks"][0].is_null() {
        // The client used the deprecated top-level field.
        recorder.add("/TaskTemplate/Networks", None, &Value::Null);
        recorder.add("/Networks", None, networks);
    }
    for (index, port) in rendered["EndpointSpec"]["Ports"].as_array().into_iter().flatten().enumerate() {
        // The cluster will assign a published port, which Swarm shows only in `Endpoint.Ports` and
        // not in the spec.
        if port["PublishMode"] == "ingress" && port["PublishedPort"].is_null() {
            recorder.add(&format!("/EndpointSpec/Ports/{index}/PublishedPort"), None, &Value::Null);
        }
    }
    Ok(Notation { overrides: recorder.overrides })
}

#[derive(Default)]
struct Recorder {
    overrides: Vec<FieldOverride>,
}

impl Recorder {
    fn add(&mut self, pointer: &str, rendered: Option<&Value>, written: &Value) {
        let (rendered, written) = (rendered.map(Value::to_string), written.to_string());
        self.overrides.push(FieldOverride { pointer: pointer.to_owned(), rendered, written });
    }

    fn compare(&mut self, pointer: &str, name: &str, written: &Value, rendered: &Value) {
        let is_omitted = written.is_null() || (name == "Monitor" && *written == 0);
        match (written, rendered) {
            _ if written == rendered => {}
            _ if is_omitted && OPTIONAL.contains(&name) => self.add(pointer, Some(rendered), &Value::Null),
            _ if is_omitted => {}
            (Value::Object(_), Value::Null) if KEPT_IF_EMPTY.contains(&name) => {
                self.add(pointer, Some(rendered), &json!({}));
                self.compare(pointer, name, written, &json!({}));
            }
            _ if PARTIAL.iter().any(|end| pointer.ends_with(end)) && !is_neutral(written) => {
                self.add(pointer, Some(rendered), written);
            }
            (_, Value::Null) => {}
            _ if VERBATIM.contains(&name) => self.add(pointer, Some(rendered), written),
            (Value::Object(left), Value::Object(right)) => {
                for name in left.keys().chain(right.keys()).collect::<BTreeSet<_>>() {
                    self.compare(&format!("{pointer}/{name}"), name, &written[name], &rendered[name]);
                }
            }
            (Value::Array(left), Value::Array(right)) => {
                for (index, (written, rendered)) in left.iter().zip(right).enumerate() {
                    self.compare(&format!("{pointer}/{index}"), "", written, rendered);
                }
            }
            _ => {}
        }
    }
}

/// Applies the recorded differences to the model's JSON, producing the spec that Swarm would
/// return.
pub(super) fn restore(rendered: ServiceSpec, notation: &Notation) -> ServiceSpec {
    let mut spec = with_overrides(&rendered, notation).unwrap_or(rendered);
    let container = spec.task_template.as_mut().and_then(|task| task.container_spec.as_mut());
    // Swarm returns these fields whenever their object is present.
    if let Some(privileges) = container.and_then(|container| container.privileges.as_mut()) {
        privileges.no_new_privileges.get_or_insert(false);
        let seccomp = privileges.seccomp.as_mut().map(|seccomp| &mut seccomp.mode);
        let app_armor = privileges.app_armor.as_mut().map(|profile| &mut profile.mode);
        for mode in seccomp.into_iter().chain(app_armor) {
            mode.get_or_insert_with(|| "default".to_owned());
        }
        if let Some(SeLinuxContext { disable, user, role, kind, level }) = &mut privileges.selinux_context {
            disable.get_or_insert(false);
            for part in [user, role, kind, level] {
                part.get_or_insert_default();
            }
        }
    }
    spec
}

fn with_overrides(rendered: &ServiceSpec, notation: &Notation) -> Option<ServiceSpec> {
    if notation.is_empty() {
        return None;
    }
    let mut json = serde_json::to_value(rendered).ok()?;
    for field in &notation.overrides {
        let (parent, name) = field.pointer.rsplit_once('/')?;
        let Some(object) = json.pointer_mut(parent).and_then(Value::as_object_mut) else { continue };
        let current = object.get(name).unwrap_or(&Value::Null).to_string();
        if field.rendered.as_ref().is_none_or(|rendered| *rendered == current) {
            object.insert(name.to_owned(), serde_json::from_str(&field.written).ok()?);
        }
    }
    serde_json::from_value(json).ok()
}
