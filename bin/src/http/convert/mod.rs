//! Between Docker's JSON and the model. Inwards everything is checked and every error names its field and the
//! remedy; outwards nothing can fail.

use std::time::Duration;

use serde::Serialize;
use shoal_wire::codec;

use super::error::HttpError;

mod container;
pub(super) mod content;
pub(super) mod forecast;
mod grants;
mod mount;
pub(super) mod network;
mod node;
mod policy;
mod ports;
mod privileges;
mod resources;
mod root;
mod service;
mod swarm;
mod task;
mod templates;
mod unlock_key;
mod validate;

pub(super) use node::{NodeView, node_json, node_spec};
pub(super) use ports::port_json;
pub(super) use root::{RootView, refuse_root, root_change, root_warnings};
pub(super) use service::{insert_defaults, service_json, service_spec};
pub(super) use swarm::{address_pools, cluster_info, swarm_json, swarm_spec};
pub(super) use task::{SpecOnce, desired_state, join_reasons, task_json};
pub(super) use unlock_key::{unlock_key, unlock_key_text};
pub(super) use validate::availability;

/// Docker's names of states, for events.
pub(super) mod docker_names {
    pub(in crate::http) use super::node::state_name as node_state;
    pub(in crate::http) use super::service::update_state_name as update_state;

    pub(in crate::http) fn availability(value: shoal_core::model::Availability) -> String {
        super::validate::availability_name(value).unwrap_or_default()
    }
}

/// A number up to `most`, and not negative; absent means zero.
fn count(path: &str, value: Option<i64>, most: u64) -> Result<u64, HttpError> {
    let value = value.unwrap_or_default();
    match u64::try_from(value) {
        Err(_) => Err(HttpError::field(path, format!("{value} is negative: 0 to {most} is wanted"))),
        Ok(value) if value > most => {
            Err(HttpError::field(path, format!("{value} is too much: 0 to {most} is wanted")))
        }
        Ok(value) => Ok(value),
    }
}

/// Nanoseconds up to `most`, and not negative.
fn duration(path: &str, value: Option<i64>, most: Duration) -> Result<Option<Duration>, HttpError> {
    let Some(nanos) = value else { return Ok(None) };
    let read = u64::try_from(nanos).map(Duration::from_nanos).ok().filter(|read| *read <= most);
    read.map(Some).ok_or_else(|| {
        let hours = most.as_secs_f64() / 3600.0;
        HttpError::field(path, format!("{nanos} ns is out of range: 0 to {hours} hours is wanted"))
    })
}

/// Refuse a list that is too long.
fn few(path: &str, items: usize, most: usize) -> Result<(), HttpError> {
    match items > most {
        true => Err(HttpError::field(path, format!("{items} items are too many: {most} at most are taken"))),
        false => Ok(()),
    }
}

/// Refuse a text that is too long.
fn short(path: &str, text: &str, most: usize) -> Result<(), HttpError> {
    match text.len() > most {
        true => Err(HttpError::field(
            path,
            format!("{} bytes are too many: {most} at most are taken", text.len()),
        )),
        false => Ok(()),
    }
}

/// Refuse an object that takes too much room in the cluster's state, whatever in it does.
fn small<T: Serialize>(path: &str, object: &T, most: usize) -> Result<(), HttpError> {
    let bytes = codec::encode(object).map_err(|error| HttpError::internal(error.to_string()))?.len();
    match bytes > most {
        true => Err(HttpError::field(
            path,
            format!(
                "it takes {bytes} bytes in the cluster's state, and {most} at most are taken: shorten it"
            ),
        )),
        false => Ok(()),
    }
}

/// A duration as Docker writes it.
fn nanos(value: Duration) -> i64 {
    i64::try_from(value.as_nanos()).unwrap_or(i64::MAX)
}

/// A number as Docker's Go types hold it.
fn signed(value: u64) -> i64 {
    i64::try_from(value).unwrap_or(i64::MAX)
}

/// None if it is empty.
fn filled<T: Default + PartialEq + Clone>(value: &T) -> Option<T> {
    (*value != T::default()).then(|| value.clone())
}

/// One of a fixed few names; absent or empty means the first.
fn parse_name<T: Copy>(path: &str, value: Option<&str>, names: &[(&str, T)]) -> Result<T, HttpError> {
    let given = value.unwrap_or_default();
    let found = names.iter().position(|(name, _)| *name == given).or_else(|| given.is_empty().then_some(0));
    found.and_then(|at| names.get(at)).map(|(_, meaning)| *meaning).ok_or_else(|| {
        let known: Vec<_> = names.iter().map(|(name, _)| *name).collect();
        HttpError::field(path, format!("{given:?} is unknown: {} is wanted", known.join(", ")))
    })
}

fn name_of<T: Copy + PartialEq>(value: T, names: &[(&'static str, T)]) -> Option<String> {
    names.iter().find(|(_, meaning)| *meaning == value).map(|(name, _)| (*name).to_owned())
}
