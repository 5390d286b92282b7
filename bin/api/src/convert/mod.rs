//! Conversion between Docker's JSON and the model. Input is fully validated, and each error names
//! the field and a remedy. Conversion to JSON cannot fail.

use std::time::Duration;

use serde::Serialize;
use shoal_wire::codec;

use crate::http::error::HttpError;

mod ca;
pub(crate) mod changes;
mod container;
pub(super) mod content;
pub(super) mod dry_run;
mod grants;
mod ignored;
mod mount;
pub(super) mod network;
mod node;
mod notation;
mod policy;
mod ports;
mod privileges;
pub(crate) mod protection;
pub(crate) mod redact;
pub(crate) mod release;
pub(crate) mod release_request;
mod resources;
pub(crate) mod run;
mod service;
pub(crate) mod source;
pub(crate) mod stack;
mod swarm;
mod task;
mod templates;
mod unlock_key;
pub(crate) mod upload;
mod validate;
pub(crate) mod volume_move;

pub(super) use ca::{RootView, reject_custom_ca, root_change, root_warnings};
pub(super) use node::{NodeView, node_json, node_spec};
pub(super) use ports::port_json;
#[cfg(any(test, fuzzing))]
pub(super) use service::service_spec;
pub(super) use service::{
    check_restored, insert_defaults, registry_auth, service_json, service_spec_with_warnings, spec_json,
    written_spec_json,
};
pub(super) use swarm::{
    address_pools, cluster_info, ignored_settings, set_data_path_port, swarm_json, swarm_spec,
};
pub(super) use task::{SpecCache, desired_state, task_json};
pub use unlock_key::backup_key_text;
pub(super) use unlock_key::{backup_key, unlock_key, unlock_key_text};
pub(super) use validate::availability;

/// Docker's names for states, used in events.
pub(super) mod docker_names {
    pub(crate) use super::node::state_name as node_state;
    pub(crate) use super::service::update_state_name as update_state;

    pub(crate) fn availability(value: shoal_model::Availability) -> String {
        super::validate::availability_name(value).unwrap_or_default()
    }
}

/// Validates a number in `0..=most`. A missing value is zero.
fn count(path: &str, value: Option<i64>, most: u64) -> Result<u64, HttpError> {
    let value = value.unwrap_or_default();
    match u64::try_from(value) {
        Err(_) => Err(HttpError::field(path, format!("{value} is negative: expected 0 to {most}"))),
        Ok(value) if value > most => {
            Err(HttpError::field(path, format!("{value} is too large: expected 0 to {most}")))
        }
        Ok(value) => Ok(value),
    }
}

/// Converts nanoseconds into a duration, which must be between zero and `most`.
fn duration(path: &str, value: Option<i64>, most: Duration) -> Result<Option<Duration>, HttpError> {
    let Some(nanos) = value else { return Ok(None) };
    let read = u64::try_from(nanos).map(Duration::from_nanos).ok().filter(|read| *read <= most);
    read.map(Some).ok_or_else(|| {
        let hours = most.as_secs_f64() / 3600.0;
        HttpError::field(path, format!("{nanos} ns is out of range: expected 0 to {hours} hours"))
    })
}

/// Rejects a list with more than `most` items.
fn check_count(path: &str, items: usize, most: usize) -> Result<(), HttpError> {
    match items > most {
        true => Err(HttpError::field(path, format!("too many items ({items}): expected at most {most}"))),
        false => Ok(()),
    }
}

/// Rejects a string longer than `most` bytes.
fn short(path: &str, text: &str, most: usize) -> Result<(), HttpError> {
    match text.len() > most {
        true => Err(HttpError::field(
            path,
            format!("too long ({} bytes): expected at most {most} bytes", text.len()),
        )),
        false => Ok(()),
    }
}

/// Rejects an object whose encoded size in the cluster state exceeds `most` bytes.
fn small<T: Serialize>(path: &str, object: &T, most: usize) -> Result<(), HttpError> {
    let bytes = codec::size(object).map_err(|error| HttpError::internal(error.to_string()))?;
    match bytes > most {
        true => Err(HttpError::field(
            path,
            format!("too large ({bytes} bytes in the cluster state): reduce it to at most {most} bytes"),
        )),
        false => Ok(()),
    }
}

/// Converts a duration to nanoseconds, as Docker's API expects.
fn nanos(value: Duration) -> i64 {
    i64::try_from(value.as_nanos()).unwrap_or(i64::MAX)
}

/// Converts to Go's `int64`, saturating.
fn signed(value: u64) -> i64 {
    i64::try_from(value).unwrap_or(i64::MAX)
}

/// Returns `None` for the default value, like Go's `omitempty`.
fn non_default<T: Default + PartialEq + Clone>(value: &T) -> Option<T> {
    (*value != T::default()).then(|| value.clone())
}

/// Looks up `value` in a table of names. A missing or empty value selects the first entry.
fn parse_name<T: Copy>(path: &str, value: Option<&str>, names: &[(&str, T)]) -> Result<T, HttpError> {
    let given = value.unwrap_or_default();
    let found = names.iter().position(|(name, _)| *name == given).or_else(|| given.is_empty().then_some(0));
    found.and_then(|at| names.get(at)).map(|(_, meaning)| *meaning).ok_or_else(|| {
        let known: Vec<_> = names.iter().map(|(name, _)| *name).collect();
        HttpError::field(path, format!("unknown value {given:?}: expected one of {}", known.join(", ")))
    })
}

fn name_of<T: Copy + PartialEq>(value: T, names: &[(&'static str, T)]) -> Option<String> {
    names.iter().find(|(_, meaning)| *meaning == value).map(|(name, _)| (*name).to_owned())
}
