//! The image filters `before` and `since`. An engine rejects them unless it has the image that they
//! name, so the manager evaluates them.

use hyper::Method;
use serde_json::Value;
use shoal_model::Reference;

use super::{inspect_path, source};
use crate::clock;
use crate::engine::engines::LIST_TIMEOUT;
use crate::engine::fleet::{self, Fleet, Object, call, text};
use crate::http::error::HttpError;
use crate::http::query::Filters;

/// Maximum number of images that are inspected for one filter, or for one list.
const INSPECTIONS_MAX: usize = 32;

/// Exclusive bounds of the creation time, in Unix milliseconds.
pub(super) struct Period {
    since: Option<u64>,
    before: Option<u64>,
}

async fn created_at(fleet: &Fleet<'_>, name: &str) -> Option<u64> {
    let (node, id) = source(fleet, name).await?;
    let reply = call(fleet.context, node.id, Method::GET, &inspect_path(&id.to_string()), LIST_TIMEOUT).await;
    let image: Value = fleet::parse(reply).ok()?;
    let created = clock::parse_time(image["Created"].as_str().unwrap_or("0"), clock::now());
    Some(created.map_or(0, |time| time.0))
}

/// Returns the creation times of the images that a filter names.
async fn times(fleet: &Fleet<'_>, filters: &Filters, filter: &str) -> Result<Vec<u64>, HttpError> {
    let names: Vec<&str> = filters.values(filter).collect();
    if names.len() > INSPECTIONS_MAX {
        return Err(HttpError::invalid(format!(
            "invalid filter '{filter}': expected at most {INSPECTIONS_MAX} values"
        )));
    }
    let mut times = Vec::new();
    for name in names {
        let missing = || HttpError::not_found(format!("No such image: {}", Reference::parse(name).exact()));
        times.push(created_at(fleet, name).await.ok_or_else(missing)?);
    }
    Ok(times)
}

impl Period {
    /// # Errors
    /// 404 if no node has an image that the filters name.
    pub(super) async fn of(fleet: &Fleet<'_>, filters: &Filters) -> Result<Self, HttpError> {
        let since = times(fleet, filters, "since").await?.into_iter().max();
        let before = times(fleet, filters, "before").await?.into_iter().min();
        Ok(Self { since, before })
    }

    /// Returns the entries of an image list that were created in the period.
    pub(super) async fn select(&self, fleet: &Fleet<'_>, images: Vec<Object>) -> Vec<Object> {
        let (mut selected, mut inspections) = (Vec::new(), 0);
        for image in images {
            let seconds = image.get("Created").and_then(Value::as_u64).unwrap_or(0);
            // A list has only whole seconds, and builds can follow each other faster.
            let bound = self.since.into_iter().chain(self.before).find(|bound| bound / 1000 == seconds);
            let mut time = bound.unwrap_or_else(|| seconds.saturating_mul(1000));
            if bound.is_some() && inspections < INSPECTIONS_MAX {
                inspections += 1;
                time = created_at(fleet, text(&image, "Id")).await.unwrap_or(time);
            }
            if self.since.is_none_or(|since| time > since) && self.before.is_none_or(|before| time < before) {
                selected.push(image);
            }
        }
        selected
    }
}
