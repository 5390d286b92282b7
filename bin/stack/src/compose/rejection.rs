//! Traces the node's rejection of a service spec back to a line of the stack file.

use super::error::ComposeError;
use super::fields::At;
use super::merge::compose_subject;
use super::project::Service;
use super::tree::Data;

/// Maps API field prefixes to the Compose keys that they come from. The first match wins.
const KEYS: [(&str, &str); 28] = [
    ("Labels", "deploy.labels"),
    ("Mode", "deploy.replicas"),
    ("UpdateConfig", "deploy.update_config"),
    ("RollbackConfig", "deploy.rollback_config"),
    ("EndpointSpec.Mode", "deploy.endpoint_mode"),
    ("EndpointSpec.Ports", "ports"),
    ("Placement.Constraints", "deploy.placement.constraints"),
    ("Placement", "deploy.placement"),
    ("Resources", "deploy.resources"),
    ("RestartPolicy", "deploy.restart_policy"),
    ("LogDriver", "logging"),
    ("Networks", "networks"),
    ("ContainerSpec.Image", "image"),
    ("ContainerSpec.Labels", "labels"),
    ("ContainerSpec.Env", "environment"),
    ("ContainerSpec.Hostname", "hostname"),
    ("ContainerSpec.Hosts", "extra_hosts"),
    ("ContainerSpec.DNSConfig.Nameservers", "dns"),
    ("ContainerSpec.DNSConfig.Search", "dns_search"),
    ("ContainerSpec.Healthcheck", "healthcheck"),
    ("ContainerSpec.Mounts", "volumes"),
    ("ContainerSpec.Secrets", "secrets"),
    ("ContainerSpec.Configs", "configs"),
    ("ContainerSpec.Ulimits", "ulimits"),
    ("ContainerSpec.StopSignal", "stop_signal"),
    ("ContainerSpec.StopGracePeriod", "stop_grace_period"),
    ("ContainerSpec.OomScoreAdj", "oom_score_adj"),
    ("ContainerSpec.Privileges", "security_opt"),
];
/// Compose lists whose items have the same order in the file and in the spec.
const ORDER_PRESERVING_KEYS: [&str; 2] = ["deploy.placement.constraints", "dns"];

impl Service {
    /// Converts an API error message into an error with the file, line and key that caused it.
    pub(crate) fn rejection(&self, message: &str) -> ComposeError {
        let (field, problem) = message.split_once(": ").unwrap_or_default();
        if field == "DependsOn" {
            return self.at_key("depends_on").error(problem);
        }
        if let Some(rest) = field.strip_prefix("PreStart") {
            let steps = self.at_key("pre_start");
            let index = rest.split('.').nth(1).and_then(|index| index.parse::<usize>().ok());
            let step = index.and_then(|index| steps.items().ok()?.into_iter().nth(index));
            return step.unwrap_or(steps).error(problem);
        }

        let field = field.strip_prefix("Spec.").unwrap_or_default();
        let field = field.strip_prefix("TaskTemplate.").unwrap_or(field);
        let found = KEYS.iter().find_map(|(prefix, key)| Some((*key, field.strip_prefix(prefix)?)));
        // Port conflicts have Swarm's message, which names no field.
        let found = found.or_else(|| message.contains("port '").then_some(("ports", "")));
        let (keys, rest) = found.unwrap_or_default();
        let rest = rest.trim_start_matches('.');

        let mut at = self.at();
        let label = keys.ends_with("labels").then_some(rest);
        for key in keys.split('.').chain(label) {
            let Data::Map(entries) = &at.node.data else { return at.error(message) };
            let Some(entry) = entries.iter().find(|entry| entry.key == key) else { return at.error(message) };
            at = At::new(format!("{}.{key}", at.path), &entry.value);
        }
        let index = rest.split('.').next().and_then(|index| index.parse::<usize>().ok());
        let item = index.and_then(|index| self.item(&at, keys, index));
        let is_exact = label.is_some() || item.is_some() || (rest.is_empty() && !field.is_empty());
        item.unwrap_or(at).error(if is_exact { problem } else { message })
    }

    /// Returns the item of the list at `keys` that has `index` in the spec.
    fn item<'a>(&self, list: &At<'a>, keys: &str, index: usize) -> Option<At<'a>> {
        let mut items = list.items().ok()?.into_iter();
        if keys != "volumes" {
            return items.nth(index).filter(|_| ORDER_PRESERVING_KEYS.contains(&keys));
        }

        // Project mounts are added to the spec later, so the order differs.
        let target = self.spec["TaskTemplate"]["ContainerSpec"]["Mounts"][index]["Target"].as_str()?;
        items.rfind(|item| compose_subject(item.node, keys) == target.trim_end_matches('/'))
    }
}
