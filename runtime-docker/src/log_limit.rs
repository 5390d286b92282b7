//! Limits the size of containers' log files, unless the service or the engine does.

use bollard::models::{ContainerInspectResponse, HostConfig};
use parking_lot::Mutex;

/// The only log driver that fills the disk by default.
pub(crate) const JSON_FILE: &str = "json-file";
const LIMITS: [(&str, &str); 2] = [("max-size", "10m"), ("max-file", "3")];

/// Adds the limits if the container's driver, or else `engine_driver`, needs them.
pub(crate) fn apply(host: &mut HostConfig, engine_driver: Option<String>) {
    let mut log = host.log_config.clone().unwrap_or_default();
    log.typ = log.typ.or(engine_driver);
    let options = log.config.get_or_insert_default();
    if log.typ.as_deref() == Some(JSON_FILE) && !options.contains_key("max-size") {
        for (key, value) in LIMITS {
            options.entry(key.to_owned()).or_insert_with(|| value.to_owned());
        }
        host.log_config = Some(log);
    }
}

/// What is known about the engine's log settings. Its API shows them only in the containers that it
/// has created.
#[derive(Default)]
pub(crate) struct EngineDefaults {
    /// Whether a log is unlimited, for a service without a driver and for one with `json-file`.
    is_unlimited: Mutex<[Option<bool>; 2]>,
}

/// A request whose container must be passed to [`EngineDefaults::learn`].
#[derive(Clone, Copy)]
pub(crate) struct Unknown(usize);

impl EngineDefaults {
    /// Adds the limits to a request if the engine is known to lack them.
    pub(crate) fn apply(&self, host: &mut HostConfig) -> Option<Unknown> {
        let case = match driver_without_limit(host)? {
            None => 0,
            Some(JSON_FILE) => 1,
            Some(_) => return None,
        };
        let Some(is_unlimited) = self.is_unlimited.lock()[case] else { return Some(Unknown(case)) };
        if is_unlimited {
            apply(host, Some(JSON_FILE.to_owned()));
        }
        None
    }

    /// Records the settings of a new container, and returns whether its log is unlimited.
    pub(crate) fn learn(&self, Unknown(case): Unknown, container: &ContainerInspectResponse) -> bool {
        let is_unlimited =
            container.host_config.as_ref().and_then(driver_without_limit) == Some(Some(JSON_FILE));
        self.is_unlimited.lock()[case] = Some(is_unlimited);
        is_unlimited
    }

    /// Must be called when the engine may have restarted with other settings.
    pub(crate) fn forget(&self) {
        *self.is_unlimited.lock() = [None; 2];
    }
}

/// Returns the name of the log driver, if any, unless its options have a size limit.
fn driver_without_limit(host: &HostConfig) -> Option<Option<&str>> {
    let Some(log) = &host.log_config else { return Some(None) };
    let is_limited = log.config.as_ref().is_some_and(|options| options.contains_key("max-size"));
    (!is_limited).then(|| log.typ.as_deref().filter(|name| !name.is_empty()))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::*;

    #[test]
    fn only_an_unlimited_json_file_log_gets_limits() {
        let limited = |files| json!({"Type": JSON_FILE, "Config": {"max-size": "10m", "max-file": files}});
        let (own, local) =
            (json!({"Type": JSON_FILE, "Config": {"max-size": "1g"}}), json!({"Type": "local"}));
        for (log, engine_driver, expected) in [
            (Value::Null, JSON_FILE, limited("3")),
            (Value::Null, "journald", Value::Null),
            (json!({"Type": JSON_FILE, "Config": {"max-file": "5"}}), "journald", limited("5")),
            (own.clone(), JSON_FILE, own),
            (local.clone(), JSON_FILE, local),
        ] {
            let mut host = from_value(json!({"LogConfig": log})).unwrap();
            apply(&mut host, Some(engine_driver.into()));
            assert_eq!(json!(host.log_config), expected);
        }
    }

    #[test]
    fn limit_is_added_only_if_the_engine_sets_none() {
        let limited = json!({"Type": "json-file", "Config": {"max-size": "10m", "max-file": "3"}});
        for (engine, expected) in [
            (json!({"Type": "json-file", "Config": {}}), limited),
            (json!({"Type": "json-file", "Config": {"max-size": "1g"}}), json!(null)),
            (json!({"Type": "journald"}), json!(null)),
        ] {
            let (defaults, mut host) = (EngineDefaults::default(), HostConfig::default());
            let unknown = defaults.apply(&mut host).unwrap();
            let container = from_value(json!({"HostConfig": {"LogConfig": engine}})).unwrap();
            assert_eq!(defaults.learn(unknown, &container), !expected.is_null());
            assert!(defaults.apply(&mut host).is_none());
            assert_eq!(json!(host.log_config), expected);
        }
    }
}
