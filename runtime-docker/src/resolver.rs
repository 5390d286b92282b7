//! Reads the name resolution settings of a standalone container from its engine.

use bollard::Docker;
use bollard::models::{ContainerInspectResponse, ContainerStateStatusEnum, RestartPolicyNameEnum};
use shoal_agent::dns::ContainerResolver;
use shoal_agent::task::ControllerError;
use shoal_model::NETWORK_DRIVER;

use crate::call::{CHANGE_TIMEOUT, INSPECT_TIMEOUT, within};

/// Also starts the container if the engine could not restart it without the network driver, which
/// happens when the engine starts first.
pub(crate) async fn inspect(docker: &Docker, engine_id: &str) -> Result<ContainerResolver, ControllerError> {
    let container = match within(INSPECT_TIMEOUT, docker.inspect_container(engine_id, None)).await {
        Ok(container) => container,
        Err(failure) if failure.status() == Some(404) => return Ok(ContainerResolver::default()),
        Err(failure) => return Err(failure.unavailable()),
    };
    if has_missed_restart(&container) {
        tracing::info!(container = engine_id, "starting a container that had no network driver");
        if let Err(failure) = within(CHANGE_TIMEOUT, docker.start_container(engine_id, None)).await {
            tracing::warn!(container = engine_id, error = failure.message(), "failed to start container");
        }
    }
    Ok(resolver(container))
}

fn has_missed_restart(container: &ContainerInspectResponse) -> bool {
    let policy = container.host_config.as_ref().and_then(|config| config.restart_policy.as_ref()?.name);
    let state = container.state.as_ref().filter(|state| state.running == Some(false));
    let error = state.and_then(|state| state.error.as_deref()).unwrap_or_default();
    policy.is_some_and(|policy| !matches!(policy, RestartPolicyNameEnum::NO | RestartPolicyNameEnum::EMPTY))
        && [format!("plugin \"{NETWORK_DRIVER}\""), format!("/{NETWORK_DRIVER}.sock")]
            .iter()
            .any(|it| error.contains(it))
}

fn resolver(container: ContainerInspectResponse) -> ContainerResolver {
    use ContainerStateStatusEnum as Status;
    let status = container.state.and_then(|state| state.status);
    let settings = container.network_settings.unwrap_or_default();
    let mut networks: Vec<_> = settings.networks.into_iter().flatten().collect();
    networks.sort_unstable_by(|(a, _), (b, _)| a.cmp(b));
    let links = networks.into_iter().flat_map(|(_, endpoint)| endpoint.links).flatten();
    ContainerResolver {
        has_exited: matches!(status, Some(Status::EXITED | Status::DEAD)),
        links: links.filter_map(|text| link(&text)).collect(),
    }
}

/// Parses `db:database` or `/db:/web/database` into the alias and the target.
fn link(text: &str) -> Option<(String, String)> {
    let (target, alias) = text.split_once(':')?;
    Some((alias.rsplit('/').next()?.to_ascii_lowercase(), target.trim_start_matches('/').to_owned()))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn links_and_exit_are_read_from_the_container() {
        let of = |status: &str| {
            let links = ["db:Database", "/cache:/web/redis", "plain"];
            let container = json!({"State": {"Status": status}, "NetworkSettings": {"Networks": {"back": {"Links": links}}}});
            resolver(serde_json::from_value(container).unwrap())
        };
        let links = [("database".into(), "db".into()), ("redis".into(), "cache".into())].into();
        assert_eq!(of("running"), ContainerResolver { has_exited: false, links });
        assert!(of("exited").has_exited && !of("created").has_exited);
    }

    #[test]
    fn only_a_restart_that_lacked_the_driver_is_repeated() {
        let not_found = r#"could not resolve driver shoal in registry: plugin "shoal" not found"#;
        let refused = "dial unix /run/docker/plugins/shoal.sock: connect: connection refused";
        for (policy, is_running, error, expected) in [
            ("always", false, not_found, true),
            ("unless-stopped", false, refused, true),
            ("on-failure", false, not_found, true),
            ("no", false, not_found, false),
            ("", false, not_found, false),
            ("always", true, not_found, false),
            ("always", false, "", false),
            ("always", false, r#"plugin "weave" not found"#, false),
        ] {
            let container = json!({
                "State": {"Running": is_running, "Error": error},
                "HostConfig": {"RestartPolicy": {"Name": policy}},
            });
            let container = serde_json::from_value(container).unwrap();
            assert_eq!(has_missed_restart(&container), expected, "{policy} {is_running} {error}");
        }
        assert!(!has_missed_restart(&ContainerInspectResponse::default()));
    }
}
