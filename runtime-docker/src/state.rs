//! Converts the engine's container descriptions to the state types of `shoal-agent`.

use std::net::{IpAddr, Ipv4Addr};

use bollard::models::{
    ContainerInspectResponse, ContainerState, ContainerStateStatusEnum, ContainerSummary,
    ContainerSummaryStateEnum, Health, HealthStatusEnum,
};
use shoal_agent::task::{ExitStatus, LocalContainer, RunState};
use shoal_model::{ChosenPort, ContainerStatus, PortConfig, PortMode, TaskId};

use crate::config::port_key;
use crate::labels;

/// The engine's default number of consecutive failures that make a container unhealthy.
pub(crate) const RETRIES_DEFAULT: i64 = 3;

/// Returns the run state and status from an inspect response.
pub(crate) fn from_inspect(container: &ContainerInspectResponse) -> (RunState, ContainerStatus) {
    let empty = ContainerState::default();
    let state = container.state.as_ref().unwrap_or(&empty);
    let run = run_state(container, state);
    let mut status = ContainerStatus {
        container_id: container.id.clone().unwrap_or_default(),
        pid: state.pid.and_then(|pid| u32::try_from(pid).ok()).filter(|pid| *pid > 0),
        ..ContainerStatus::default()
    };
    if let RunState::Exited(exit) = &run {
        exit.record(&mut status);
    }
    (run, status)
}

/// Returns the host ports that the engine assigned to ports whose published port is 0.
pub(crate) fn assigned_ports(container: &ContainerInspectResponse, ports: &[PortConfig]) -> Vec<ChosenPort> {
    let bound = container.network_settings.as_ref().and_then(|settings| settings.ports.as_ref());
    let chosen = |port: &PortConfig| {
        let bindings = bound?.get(&port_key(port))?.as_ref()?;
        let numbers = bindings.iter().filter_map(|binding| binding.host_port.as_ref()?.parse().ok());
        // Skip explicit bindings, since the same container port may also be published on a fixed
        // host port.
        let is_named = |number: &u16| {
            ports.iter().any(|other| other.published_port == *number && port_key(other) == port_key(port))
        };
        let published = numbers.into_iter().find(|number| !is_named(number))?;
        Some(ChosenPort { protocol: port.protocol, target: port.target_port, published })
    };
    let open = ports.iter().filter(|port| port.mode == PortMode::Host && port.published_port == 0);
    let mut found: Vec<ChosenPort> = open.filter_map(chosen).collect();
    found.dedup();
    found
}

fn run_state(container: &ContainerInspectResponse, state: &ContainerState) -> RunState {
    use ContainerStateStatusEnum as S;
    match state.status {
        Some(S::RUNNING | S::PAUSED | S::RESTARTING) => {
            RunState::Running { healthy: healthy(container, state) }
        }
        // A failed start leaves the container "created", even though it has an exit code.
        Some(S::CREATED) | None => RunState::Created,
        Some(_) => RunState::Exited(ExitStatus {
            code: state.exit_code.unwrap_or(-1),
            oom_killed: state.oom_killed.unwrap_or(false),
            error: state.error.clone().unwrap_or_default(),
        }),
    }
}

/// Returns whether the health check has failed too often. The status is not enough: the
/// engine also reports a container as unhealthy from a pause until its next successful check.
fn has_failed(container: &ContainerInspectResponse, health: &Health) -> bool {
    let check = container.config.as_ref().and_then(|config| config.healthcheck.as_ref());
    let retries = check.and_then(|check| check.retries).filter(|retries| *retries > 0);
    health.status == Some(HealthStatusEnum::UNHEALTHY)
        && health.failing_streak.is_none_or(|streak| streak >= retries.unwrap_or(RETRIES_DEFAULT))
}

fn healthy(container: &ContainerInspectResponse, state: &ContainerState) -> Option<bool> {
    let health = state.health.as_ref()?;
    match health.status? {
        HealthStatusEnum::HEALTHY => Some(true),
        // The container was paused. It was healthy before if a check has succeeded.
        HealthStatusEnum::UNHEALTHY if !has_failed(container, health) => {
            Some(health.log.iter().flatten().any(|check| check.exit_code == Some(0)))
        }
        HealthStatusEnum::STARTING | HealthStatusEnum::UNHEALTHY => Some(false),
        HealthStatusEnum::NONE | HealthStatusEnum::EMPTY => None,
    }
}

/// Returns a synthetic exit status if a running container is unhealthy. Its error omits the output
/// of the health check, which can contain credentials, because every user can read a task's error.
pub(crate) fn unhealthy_exit(container: &ContainerInspectResponse) -> Option<ExitStatus> {
    let state = container.state.as_ref()?;
    let health = state.health.as_ref()?;
    let runs = matches!(run_state(container, state), RunState::Running { .. });
    if !runs || !has_failed(container, health) {
        return None;
    }
    Some(ExitStatus { code: 1, oom_killed: false, error: "unhealthy container".to_owned() })
}

/// Returns the addresses of a container without overlay networks as seen from its host, IPv4 first, or
/// localhost with host networking. Networks are sorted by name, because the engine uses the first one
/// for the default route.
pub(crate) fn addresses(container: &ContainerInspectResponse) -> Vec<IpAddr> {
    let mode = container.host_config.as_ref().and_then(|config| config.network_mode.as_deref());
    if mode == Some("host") {
        return vec![IpAddr::V4(Ipv4Addr::LOCALHOST)];
    }
    let networks = container.network_settings.as_ref().and_then(|settings| settings.networks.as_ref());
    let mut networks: Vec<_> = networks.into_iter().flatten().collect();
    networks.sort_unstable_by_key(|(name, _)| *name);
    let texts = networks
        .into_iter()
        .flat_map(|(_, end)| [end.ip_address.as_deref(), end.global_ipv6_address.as_deref()]);
    let mut found: Vec<IpAddr> = texts.flatten().filter_map(|text| text.parse().ok()).collect();
    found.sort_by_key(IpAddr::is_ipv6);
    found
}

/// Converts a container list entry. The exit code and health are parsed from its status text.
pub(crate) fn from_summary(container: &ContainerSummary) -> Option<LocalContainer> {
    let task_id: TaskId = labels::task_of(container)?.parse().ok()?;
    let status_text = container.status.as_deref().unwrap_or_default();
    let mut status = ContainerStatus {
        container_id: container.id.clone().unwrap_or_default(),
        ..ContainerStatus::default()
    };
    use ContainerSummaryStateEnum as S;
    let state = match container.state {
        Some(S::RUNNING | S::PAUSED | S::RESTARTING) => {
            RunState::Running { healthy: parse_health(status_text) }
        }
        Some(S::CREATED) | None => RunState::Created,
        Some(_) => {
            let code = parse_exit_code(status_text).unwrap_or(-1);
            status.exit_code = Some(code);
            RunState::Exited(ExitStatus { code, ..ExitStatus::default() })
        }
    };
    Some(LocalContainer { task_id, state, status })
}

/// Parses the health from a status such as `Up 3 minutes (healthy)`.
fn parse_health(status: &str) -> Option<bool> {
    if status.ends_with("(healthy)") {
        return Some(true);
    }
    (status.ends_with("(unhealthy)") || status.ends_with("(health: starting)")).then_some(false)
}

/// Parses the exit code from a status such as `Exited (137) 2 hours ago`.
fn parse_exit_code(status: &str) -> Option<i64> {
    status.split_once('(')?.1.split_once(')')?.0.parse().ok()
}

#[cfg(test)]
mod tests {
    use bollard::models::{EndpointSettings, NetworkSettings};

    use super::*;

    #[test]
    fn exit_code_and_health_are_parsed_from_status_text() {
        assert_eq!(parse_exit_code("Exited (137) 2 hours ago"), Some(137));
        assert_eq!(parse_exit_code("Dead"), None);
        assert_eq!(parse_health("Up 3 minutes"), None);
        assert_eq!(parse_health("Up 3 minutes (healthy)"), Some(true));
        assert_eq!(parse_health("Up 3 seconds (unhealthy)"), Some(false));
        assert_eq!(parse_health("Up 1 second (health: starting)"), Some(false));
    }

    #[test]
    fn pause_does_not_change_the_health_of_a_task() {
        for (status, streak, exit_code, fails, healthy) in [
            ("paused", 0, 0, false, true),
            ("running", 1, 0, false, true),
            ("paused", 0, 1, false, false),
            ("running", 2, 0, true, false),
        ] {
            let log = serde_json::json!([{"ExitCode": exit_code}]);
            let health = serde_json::json!({"Status": "unhealthy", "FailingStreak": streak, "Log": log});
            let container = serde_json::json!({
                "Config": {"Healthcheck": {"Retries": 2}}, "State": {"Status": status, "Health": health},
            });
            let container = serde_json::from_value(container).unwrap();
            assert_eq!(unhealthy_exit(&container).is_some(), fails, "{status} {streak}");
            assert_eq!(from_inspect(&container).0, RunState::Running { healthy: Some(healthy) });
        }
    }

    #[test]
    fn unhealthy_error_omits_the_output_of_the_check() {
        let health = serde_json::json!({"Status": "unhealthy", "Log": [{"Output": "password=hunter2"}]});
        let container = serde_json::json!({"State": {"Status": "running", "Health": health}});
        let exit = unhealthy_exit(&serde_json::from_value(container).unwrap()).unwrap();
        assert_eq!(exit.error, "unhealthy container");
    }

    #[test]
    fn addresses_are_sorted_by_family_then_network_name() {
        let end = |v4: &str, v6: &str| EndpointSettings {
            ip_address: Some(v4.to_owned()),
            global_ipv6_address: Some(v6.to_owned()),
            ..EndpointSettings::default()
        };
        let networks = [("second", end("10.128.0.3", "")), ("first", end("10.128.16.3", "fd00::3"))];
        let networks = networks.map(|(name, end)| (name.to_owned(), end)).into_iter().collect();
        let settings = NetworkSettings { networks: Some(networks), ..NetworkSettings::default() };
        let container = ContainerInspectResponse {
            network_settings: Some(settings),
            ..ContainerInspectResponse::default()
        };
        let found: Vec<_> = addresses(&container).iter().map(ToString::to_string).collect();
        assert_eq!(found, ["10.128.16.3", "10.128.0.3", "fd00::3"]);
    }
}
