//! Converts restart policies, update settings and placement.

use std::time::Duration;

use shoal_model::limits::{DURATION_MAX, PLACEMENTS_MAX};
use shoal_model::{
    FailureAction, Placement, Platform, Preference, RestartCondition, RestartPolicy, UpdateConfig,
    UpdateOrder,
};

use super::{check_count, count, duration, name_of, nanos, non_default, parse_name, short, signed};
use crate::http::error::HttpError;
use shoal_api_types::{self as types, SpreadOver};

const CONDITIONS: [(&str, RestartCondition); 3] = [
    ("any", RestartCondition::Any),
    ("on-failure", RestartCondition::OnFailure),
    ("none", RestartCondition::None),
];
const ORDERS: [(&str, UpdateOrder); 2] =
    [("stop-first", UpdateOrder::StopFirst), ("start-first", UpdateOrder::StartFirst)];
const UPDATE_ACTIONS: [(&str, FailureAction); 3] = [
    ("pause", FailureAction::Pause),
    ("continue", FailureAction::Continue),
    ("rollback", FailureAction::Rollback),
];
/// Upper bound for counts that need no tighter limit, because large values use no resources.
const NUMBER_MAX: u64 = u32::MAX as u64;
/// Maximum length of a spread descriptor.
const SPREAD_BYTES_MAX: usize = 1_024;

/// Converts and validates a restart policy. Missing fields get Docker's defaults.
pub(super) fn restart(path: &str, json: Option<types::RestartPolicy>) -> Result<RestartPolicy, HttpError> {
    let (json, default) = (json.unwrap_or_default(), RestartPolicy::default());
    Ok(RestartPolicy {
        condition: parse_name(&format!("{path}.Condition"), json.condition.as_deref(), &CONDITIONS)?,
        delay: duration(&format!("{path}.Delay"), json.delay, DURATION_MAX)?.unwrap_or(default.delay),
        max_attempts: count(&format!("{path}.MaxAttempts"), json.max_attempts, NUMBER_MAX)?,
        window: duration(&format!("{path}.Window"), json.window, DURATION_MAX)?.unwrap_or(default.window),
        has_explicit_window: json.window == Some(0),
    })
}

/// Converts a restart policy to JSON. `Window` is included if it is non-zero or the client sent it.
pub(super) fn restart_json(restart: &RestartPolicy) -> types::RestartPolicy {
    let window = nanos(restart.window);
    types::RestartPolicy {
        condition: name_of(restart.condition, &CONDITIONS),
        delay: Some(nanos(restart.delay)),
        max_attempts: Some(signed(restart.max_attempts)),
        window: (restart.has_explicit_window || window > 0).then_some(window),
    }
}

/// Converts and validates update or rollback settings.
pub(super) fn update(path: &str, json: types::UpdateConfig) -> Result<UpdateConfig, HttpError> {
    let ratio = json.max_failure_ratio.unwrap_or_default();
    if !(0.0..=1.0).contains(&ratio) {
        return Err(HttpError::field(
            &format!("{path}.MaxFailureRatio"),
            format!("{ratio} is out of range: expected 0 to 1"),
        ));
    }
    let monitor =
        duration(&format!("{path}.Monitor"), json.monitor, DURATION_MAX)?.filter(|m| *m > Duration::ZERO);
    Ok(UpdateConfig {
        parallelism: count(&format!("{path}.Parallelism"), json.parallelism, NUMBER_MAX)?,
        delay: duration(&format!("{path}.Delay"), json.delay, DURATION_MAX)?.unwrap_or_default(),
        failure_action: parse_name(
            &format!("{path}.FailureAction"),
            json.failure_action.as_deref(),
            &UPDATE_ACTIONS,
        )?,
        monitor: monitor.unwrap_or_else(|| UpdateConfig::default().monitor),
        // The ratio was checked above, so this is at most one million.
        max_failure_millionths: (ratio * 1e6).round() as u32,
        order: parse_name(&format!("{path}.Order"), json.order.as_deref(), &ORDERS)?,
    })
}

pub(super) fn update_json(update: &UpdateConfig) -> types::UpdateConfig {
    types::UpdateConfig {
        parallelism: Some(signed(update.parallelism)),
        delay: non_default(&nanos(update.delay)),
        failure_action: name_of(update.failure_action, &UPDATE_ACTIONS),
        monitor: Some(nanos(update.monitor)),
        max_failure_ratio: Some(f64::from(update.max_failure_millionths) / 1e6),
        order: name_of(update.order, &ORDERS),
    }
}

pub(super) fn placement(path: &str, json: types::Placement) -> Result<Placement, HttpError> {
    for (field, items) in [
        ("Constraints", json.constraints.as_ref().map_or(0, Vec::len)),
        ("Preferences", json.preferences.as_ref().map_or(0, Vec::len)),
        ("Platforms", json.platforms.as_ref().map_or(0, Vec::len)),
    ] {
        check_count(&format!("{path}.{field}"), items, PLACEMENTS_MAX)?;
    }
    let mut placement = Placement {
        max_replicas: count(&format!("{path}.MaxReplicas"), json.max_replicas, NUMBER_MAX)?,
        ..Placement::default()
    };
    for (at, text) in json.constraints.unwrap_or_default().iter().enumerate() {
        let constraint = text
            .parse()
            .map_err(|error| HttpError::field(&format!("{path}.Constraints.{at}"), format!("{error}")))?;
        placement.constraints.push(constraint);
    }
    for (at, preference) in json.preferences.unwrap_or_default().into_iter().enumerate() {
        let path = format!("{path}.Preferences.{at}.Spread.SpreadDescriptor");
        let spread = preference.spread.and_then(|s| s.spread_descriptor).unwrap_or_default();
        short(&path, &spread, SPREAD_BYTES_MAX)?;
        placement.preferences.push(Preference { spread });
    }
    for platform in json.platforms.unwrap_or_default() {
        placement.platforms.push(Platform {
            os: platform.os.unwrap_or_default(),
            architecture: platform.architecture.unwrap_or_default(),
        });
    }
    Ok(placement)
}

pub(super) fn placement_json(placement: &Placement) -> types::Placement {
    let preference = |p: &Preference| types::Preference {
        spread: Some(SpreadOver { spread_descriptor: Some(p.spread.clone()) }),
    };
    let platform =
        |p: &Platform| types::Platform { architecture: non_default(&p.architecture), os: non_default(&p.os) };
    types::Placement {
        constraints: non_default(&placement.constraints.iter().map(ToString::to_string).collect()),
        preferences: non_default(&placement.preferences.iter().map(preference).collect()),
        max_replicas: non_default(&signed(placement.max_replicas)),
        platforms: non_default(&placement.platforms.iter().map(platform).collect()),
    }
}
