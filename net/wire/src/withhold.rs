//! Keeps the objects that an older node or proxy cannot read from blocking all others.
//!
//! An object is never sent without one of its fields, unless that is informational. It is removed,
//! or replaced by one that denies the access that the original controls.

use std::sync::Arc;

use serde::Serialize;
use shoal_agent::feed::Update;
use shoal_agent::mesh::{IngressChange, IngressUpdate, Perimeter, Routes};
use shoal_model::ingress::Rule;
use shoal_model::version::ShoalVersion;
use shoal_state::ingress::HttpRoute;
use shoal_state::store::{is_readable, needs_of};

use crate::codec::{self, CodecError};
use crate::v1::ToNode;

/// A message that carries independent objects.
pub trait Withhold: Sized {
    /// Returns the message for a reader of `version`, without the objects that it cannot read.
    #[must_use]
    fn for_reader(&self, version: ShoalVersion) -> Self;
}

/// Encodes a message with `encode`, such as [`codec::encode`]. If it is too new for `version`,
/// calls `on_withheld` and encodes the rest.
///
/// # Errors
/// Returns the errors of `encode`. [`CodecError::TooNew`] means that nothing can be sent.
pub fn encode_readable<T: Withhold>(
    message: &T,
    version: ShoalVersion,
    encode: fn(&T, ShoalVersion) -> Result<Vec<u8>, CodecError>,
    on_withheld: impl FnOnce(&CodecError),
) -> Result<Vec<u8>, CodecError> {
    match encode(message, version) {
        Err(error @ CodecError::TooNew { .. }) => {
            on_withheld(&error);
            encode(&message.for_reader(version), version)
        }
        result => result,
    }
}

fn readable<T: Serialize + Clone>(value: Option<&T>, version: ShoalVersion) -> Option<T> {
    value.filter(|value| is_readable(*value, version)).cloned()
}

impl<T: Withhold> Withhold for Vec<T> {
    fn for_reader(&self, version: ShoalVersion) -> Self {
        self.iter().map(|item| item.for_reader(version)).collect()
    }
}

impl Withhold for Routes {
    fn for_reader(&self, version: ShoalVersion) -> Self {
        self.without_newer_than(version)
    }
}

impl Withhold for Update {
    fn for_reader(&self, version: ShoalVersion) -> Self {
        let known = self.changes.iter().filter(|(key, _)| is_readable(key, version));
        let changes = known.map(|(key, record)| (key.clone(), readable(record.as_ref(), version)));
        Self { changes: changes.collect(), completes: self.completes }
    }
}

impl Withhold for IngressChange {
    fn for_reader(&self, version: ShoalVersion) -> Self {
        match self {
            Self::Listeners(listeners) => Self::Listeners(readable(listeners.as_ref(), version)),
            Self::Route(key, Some(route)) if route.is_passthrough && !is_readable(route, version) => {
                Self::Route(key.clone(), rejecting_name(route, version).map(Arc::new))
            }
            Self::Route(key, Some(route)) if !is_readable(route, version) => {
                Self::Route(key.clone(), rejecting(route, version).map(Arc::new))
            }
            Self::Certificate(name, issued) => {
                Self::Certificate(name.clone(), readable(issued.as_ref(), version))
            }
            // No token is empty, so this has no effect.
            Self::TlsChallenge(..) if !is_readable(self, version) => Self::Challenge(String::new(), None),
            Self::Clear | Self::Route(..) | Self::Challenge(..) | Self::TlsChallenge(..) => self.clone(),
        }
    }
}

/// Returns a route that rejects the requests of `route`. If it were removed, a broader route would
/// serve them without its middlewares.
fn rejecting(route: &HttpRoute, version: ShoalVersion) -> Option<HttpRoute> {
    let error = format!("the route needs {} or later: upgrade this node", needs_of(route).required());
    codec::strip(&HttpRoute { action: Err(error), ..route.clone() }, version).ok()
}

/// Returns a route that rejects the requests for a name whose connections the reader decrypts instead
/// of passing them through. An invalid or broader route may share its names with HTTPS routes.
fn rejecting_name(route: &HttpRoute, version: ShoalVersion) -> Option<HttpRoute> {
    if route.action.is_err() || !matches!(&route.rule, Rule::Host(name) if !name.starts_with('*')) {
        return None;
    }

    let route = rejecting(route, version)?;
    Some(HttpRoute { is_https: true, priority: i64::MAX, ..route })
}

impl Withhold for Perimeter {
    fn for_reader(&self, version: ShoalVersion) -> Self {
        let mut perimeter = self.clone();
        for grants in perimeter.outbound.values_mut() {
            grants.retain(|grant| is_readable(grant, version));
        }
        if is_readable(&perimeter, version) {
            return perimeter;
        }

        // The new field may restrict any opening, so all of them close.
        perimeter.ingress.clear();
        perimeter.outbound.clear();
        for host in perimeter.hosts.values_mut() {
            host.ports.clear();
        }
        codec::strip(&perimeter, version).unwrap_or(perimeter)
    }
}

impl Withhold for ToNode {
    fn for_reader(&self, version: ShoalVersion) -> Self {
        match self {
            Self::Perimeter(perimeter) => Self::Perimeter(perimeter.for_reader(version)),
            Self::Ingress(IngressUpdate { changes, completes, roster }) => Self::Ingress(IngressUpdate {
                changes: changes.for_reader(version),
                completes: *completes,
                roster: roster.clone(),
            }),
            // The dispatcher withholds tasks itself, because it also rejects them.
            other => other.clone(),
        }
    }
}
