//! Reads the name resolution settings of a standalone container from its engine.

use bollard::Docker;
use bollard::models::{ContainerInspectResponse, ContainerStateStatusEnum};
use shoal_agent::dns::ContainerResolver;
use shoal_agent::task::ControllerError;

use crate::call::{INSPECT_TIMEOUT, within};

pub(crate) async fn inspect(docker: &Docker, engine_id: &str) -> Result<ContainerResolver, ControllerError> {
    match within(INSPECT_TIMEOUT, docker.inspect_container(engine_id, None)).await {
        Ok(container) => Ok(resolver(container)),
        Err(failure) if failure.status() == Some(404) => Ok(ContainerResolver::default()),
        Err(failure) => Err(failure.unavailable()),
    }
}

fn resolver(container: ContainerInspectResponse) -> ContainerResolver {
    use ContainerStateStatusEnum as Status;
    let status = container.state.and_then(|state| state.status);
    let is_host =
        container.host_config.and_then(|config| config.network_mode).is_some_and(|mode| mode == "host");
    let has_namespace = !is_host && matches!(status, Some(Status::RUNNING | Status::PAUSED));
    let settings = container.network_settings.unwrap_or_default();
    let mut networks: Vec<_> = settings.networks.into_iter().flatten().collect();
    networks.sort_unstable_by(|(a, _), (b, _)| a.cmp(b));
    let links = networks.into_iter().flat_map(|(_, endpoint)| endpoint.links).flatten();
    ContainerResolver {
        namespace: settings.sandbox_key.filter(|path| has_namespace && !path.is_empty()).map(Into::into),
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
    use super::*;

    #[test]
    fn only_running_container_with_own_network_has_namespace() {
        let of = |status: &str, mode: &str| {
            let links = ["db:Database", "/cache:/web/redis", "plain"];
            let container = serde_json::json!({
                "State": {"Status": status},
                "HostConfig": {"NetworkMode": mode},
                "NetworkSettings": {"SandboxKey": "/run/netns/1", "Networks": {"back": {"Links": links}}},
            });
            resolver(serde_json::from_value(container).unwrap())
        };
        let links = [("database".into(), "db".into()), ("redis".into(), "cache".into())].into();
        let namespace = Some("/run/netns/1".into());
        assert_eq!(of("running", "back"), ContainerResolver { namespace, has_exited: false, links });
        assert_eq!([of("running", "host").namespace, of("created", "back").namespace], [None, None]);
        assert!(of("exited", "back").has_exited);
    }
}
