//! Converts resource limits and reservations.

use std::collections::BTreeMap;

use serde_json::json;
use shoal_model::limits::{GENERIC_MAX, MEMORY_BYTES_MAX, NANO_CPUS_MAX, PIDS_MAX, PLACEMENTS_MAX};
use shoal_model::{EngineInfo, ResourceRequirements};

use super::{check_count, count, non_default, signed};
use crate::http::decode::reject;
use crate::http::error::HttpError;
use shoal_api_types::{GenericResource, GenericResourceSpec, Limits, Reservations, Resources};

/// Minimum CPU amount that the engine accepts: 0.001 CPUs.
const NANO_CPUS_MIN: u64 = 1_000_000;
/// Minimum memory amount that the engine accepts.
const MEMORY_BYTES_MIN: u64 = 4 << 20;

pub(super) fn resources(path: &str, json: Option<Resources>) -> Result<ResourceRequirements, HttpError> {
    let json = json.unwrap_or_default();
    reject(
        &format!("{path}.MemorySwappiness"),
        json.memory_swappiness.as_ref().filter(|value| value.as_i64() != Some(-1)),
        "not supported: omit this field",
    )?;
    reject(&format!("{path}.SwapBytes"), json.swap_bytes.as_ref(), "not supported: omit this field")?;
    let limits = limits(&format!("{path}.Limits"), json.limits.unwrap_or_default())?;
    let reservations = reservations(&format!("{path}.Reservations"), json.reservations.unwrap_or_default())?;
    Ok(ResourceRequirements { limits, reservations })
}

fn amounts(path: &str, cpus: Option<i64>, memory: Option<i64>) -> Result<shoal_model::Resources, HttpError> {
    let nano_cpus = count(&format!("{path}.NanoCPUs"), cpus, NANO_CPUS_MAX)?;
    if nano_cpus > 0 && nano_cpus < NANO_CPUS_MIN {
        return Err(HttpError::field(
            &format!("{path}.NanoCPUs"),
            format!("invalid cpu value {nano_cpus}: must be at least {NANO_CPUS_MIN} (0.001 CPUs)"),
        ));
    }
    let memory_bytes = count(&format!("{path}.MemoryBytes"), memory, MEMORY_BYTES_MAX)?;
    if memory_bytes > 0 && memory_bytes < MEMORY_BYTES_MIN {
        return Err(HttpError::field(
            &format!("{path}.MemoryBytes"),
            format!("invalid memory value {memory_bytes}: must be at least 4MiB"),
        ));
    }
    Ok(shoal_model::Resources { nano_cpus, memory_bytes, ..shoal_model::Resources::default() })
}

fn limits(path: &str, json: Limits) -> Result<shoal_model::Resources, HttpError> {
    let mut limits = amounts(path, json.nano_cpus, json.memory_bytes)?;
    // As in Docker, -1 means unlimited.
    limits.pids = count(&format!("{path}.Pids"), json.pids.filter(|pids| *pids != -1), PIDS_MAX)?;
    Ok(limits)
}

fn reservations(path: &str, json: Reservations) -> Result<shoal_model::Resources, HttpError> {
    let mut reserved = amounts(path, json.nano_cpus, json.memory_bytes)?;
    let generic = json.generic_resources.unwrap_or_default();
    check_count(&format!("{path}.GenericResources"), generic.len(), PLACEMENTS_MAX)?;
    for (at, resource) in generic.into_iter().enumerate() {
        let path = format!("{path}.GenericResources.{at}");
        reject(
            &format!("{path}.NamedResourceSpec"),
            resource.named_resource_spec.as_ref(),
            "a named resource cannot be reserved: specify a count with DiscreteResourceSpec",
        )?;
        let Some(spec) = resource.discrete_resource_spec else { continue };
        let kind = spec.kind.unwrap_or_default();
        if kind.is_empty() {
            return Err(HttpError::field(
                &format!("{path}.DiscreteResourceSpec.Kind"),
                "a resource kind is required",
            ));
        }
        let number = count(&format!("{path}.DiscreteResourceSpec.Value"), spec.value, GENERIC_MAX)?;
        if reserved.generic.insert(kind.clone(), number).is_some() {
            return Err(HttpError::field(
                &path,
                format!("duplicate resource kind {kind:?}: specify it only once"),
            ));
        }
    }
    Ok(reserved)
}

pub(super) fn resources_json(resources: &ResourceRequirements) -> Option<Resources> {
    let (limits, reserved) = (&resources.limits, &resources.reservations);
    let limits = Limits {
        nano_cpus: non_default(&signed(limits.nano_cpus)),
        memory_bytes: non_default(&signed(limits.memory_bytes)),
        pids: non_default(&signed(limits.pids)),
        generic_resources: None,
    };
    let reservations = Reservations {
        nano_cpus: non_default(&signed(reserved.nano_cpus)),
        memory_bytes: non_default(&signed(reserved.memory_bytes)),
        generic_resources: generic_json(&reserved.generic, &EngineInfo::default()),
    };
    Some(Resources { limits: Some(limits), reservations: Some(reservations), ..Resources::default() })
}

/// Lists generic resources by the names that `engine` reports for them, and the others by count.
pub(super) fn generic_json(
    generic: &BTreeMap<String, u64>,
    engine: &EngineInfo,
) -> Option<Vec<GenericResource>> {
    let mut list = Vec::new();
    for (kind, number) in generic {
        let names: Vec<_> =
            engine.named_resources.iter().filter(|(of, _)| of == kind).map(|(_, name)| name).collect();
        let unnamed = number.saturating_sub(names.len() as u64);
        list.extend(names.iter().map(|name| GenericResource {
            named_resource_spec: Some(json!({"Kind": kind, "Value": name})),
            discrete_resource_spec: None,
        }));
        if unnamed > 0 || names.is_empty() {
            let spec = GenericResourceSpec { kind: Some(kind.clone()), value: Some(signed(unnamed)) };
            list.push(GenericResource { discrete_resource_spec: Some(spec), named_resource_spec: None });
        }
    }
    non_default(&list)
}
