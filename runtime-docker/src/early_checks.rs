//! Runs the health check of a starting container ahead of the engine's schedule.
//!
//! [`shoal_agent::task::startup`] has the reasons and the rules.

use std::time::{Duration, SystemTime};

use bollard::Docker;
use bollard::models::{ContainerConfig, ContainerInspectResponse};
use shoal_agent::task::startup::{Listeners, poll_delay, trusts_early_check};
use shoal_model::Timestamp;
use tokio::time::{Instant, sleep};

use crate::exec::execute_program;
use crate::pause_health::{TIMEOUT_DEFAULT, parse_time};
use crate::state::RETRIES_DEFAULT;

/// The engine's default time between two checks.
const INTERVAL_DEFAULT: Duration = Duration::from_secs(30);

/// Lists the sockets in the container of a process, if they are known. It may block.
pub(crate) type FindListeners = fn(u32) -> Option<Listeners>;

/// The health check of a container, including what it inherits from its image.
#[derive(Debug, PartialEq, Eq)]
struct Check<'a> {
    words: Vec<&'a str>,
    interval: Duration,
    timeout: Duration,
    retries: u32,
}

impl<'a> Check<'a> {
    fn of(container: &'a ContainerInspectResponse) -> Option<Self> {
        let ContainerConfig { healthcheck, shell, .. } = container.config.as_ref()?;
        let check = healthcheck.as_ref()?;
        let (kind, command) = check.test.as_ref()?.split_first()?;

        let mut words = match (kind.as_str(), shell.as_deref().unwrap_or_default()) {
            ("CMD", _) => Vec::new(),
            ("CMD-SHELL", []) => vec!["/bin/sh", "-c"],
            ("CMD-SHELL", shell) => shell.iter().map(String::as_str).collect(),
            _ => return None,
        };
        words.extend(command.iter().map(String::as_str));

        let positive = |number: Option<i64>| number.filter(|it| *it > 0).map(i64::unsigned_abs);
        let retries = positive(check.retries).unwrap_or(RETRIES_DEFAULT.unsigned_abs());
        Some(Self {
            words,
            interval: positive(check.interval).map_or(INTERVAL_DEFAULT, Duration::from_nanos),
            timeout: positive(check.timeout).map_or(TIMEOUT_DEFAULT, Duration::from_nanos),
            retries: u32::try_from(retries).unwrap_or(u32::MAX),
        })
    }
}

/// Runs early checks until one shows that the container is ready, or until the engine's own are as
/// frequent. Returns whether it is ready.
pub(crate) async fn run(
    docker: &Docker,
    container: &ContainerInspectResponse,
    is_replacement: bool,
    find_listeners: FindListeners,
) -> bool {
    let (Some(check), Some(id)) = (Check::of(container), container.id.as_deref()) else { return false };
    let pid = container.state.as_ref().and_then(|state| u32::try_from(state.pid?).ok());
    let can_write = container.mounts.iter().flatten().any(|mount| mount.rw != Some(false));

    let is_trusted = async || {
        let found = tokio::task::spawn_blocking(move || find_listeners(pid?)).await;
        trusts_early_check(&found.ok().flatten().unwrap_or_default(), can_write && !is_replacement)
    };

    let started = Instant::now();
    loop {
        // A temporary server can start or stop during the check.
        if is_trusted().await
            && execute_program(docker, id, check.words.clone(), check.timeout).await.is_ok()
            && is_trusted().await
        {
            return true;
        }

        let delay = poll_delay(started.elapsed());
        if delay >= check.interval {
            return false;
        }
        sleep(delay).await;
    }
}

/// Returns whether the engine's checks can have failed often enough since `ready_at`. It does not know
/// of early checks, so its count includes the failures before one that has passed.
pub(crate) fn has_had_retries(container: &ContainerInspectResponse, ready_at: Timestamp) -> bool {
    let last = || {
        let log = container.state.as_ref()?.health.as_ref()?.log.as_ref()?;
        parse_time(log.last()?.start.as_deref())?.duration_since(SystemTime::UNIX_EPOCH).ok()
    };
    let Some((check, last)) = Check::of(container).zip(last()) else { return true };

    let since_ready = last.checked_sub(ready_at.since(Timestamp::default()));
    since_ready.is_some_and(|time| time >= check.interval.saturating_mul(check.retries - 1))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn container(value: Value) -> ContainerInspectResponse {
        serde_json::from_value(value).unwrap()
    }

    #[test]
    fn early_check_runs_the_same_command_as_the_engine() {
        let words = |test: &[&str], shell: &[&str]| {
            let container = container(json!({"Config": {"Healthcheck": {"Test": test}, "Shell": shell}}));
            Check::of(&container).map(|check| check.words.join("|"))
        };

        assert_eq!(words(&["CMD", "a", "b c"], &["bash"]).unwrap(), "a|b c");
        assert_eq!(words(&["CMD-SHELL", "a b"], &[]).unwrap(), "/bin/sh|-c|a b");
        assert_eq!(words(&["CMD-SHELL", "a b"], &["bash", "-ec"]).unwrap(), "bash|-ec|a b");
        assert_eq!(words(&["NONE"], &[]), None);
    }

    #[test]
    fn failures_before_an_early_check_do_not_count() {
        let container = container(json!({
            "Config": {"Healthcheck": {"Test": ["CMD", "a"]}},
            "State": {"Health": {"Log": [{"Start": "1970-01-01T00:10:00Z"}]}},
        }));
        let ready_at = |seconds| Timestamp::default().plus(Duration::from_secs(seconds));

        let results = [540, 541, 601].map(|seconds| has_had_retries(&container, ready_at(seconds)));
        assert_eq!(results, [true, false, false]);
    }
}
