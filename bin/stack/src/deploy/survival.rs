//! Describes which services of a new stack can survive the loss of a host, and why the others cannot.

use std::collections::BTreeSet;

use shoal_api_types::v1::{Forecast, TaskChange};
use shoal_api_types::{Mount, Node, ServiceSpec};
use shoal_model::constraint::{Attribute, Constraint};
use shoal_model::labels::{
    FAILURE_DELAY, FailureDelay, NETWORK_OWNER, VOLUME_DISPOSABLE, VOLUME_SINGLE_HOST, is_engine_socket,
    paths_overlap,
};

use super::paths::shown;
use super::spec::host_data;
use crate::compose::{Project, Service};

/// A service whose tasks have nodes in the forecast.
struct Placed<'a> {
    service: &'a Service,
    hosts: BTreeSet<&'a str>,
    /// Describes what keeps it there.
    ties: Vec<String>,
    /// The paths of the project among them.
    paths: Vec<&'a str>,
}

/// Returns the lines for the plan of a first deployment.
pub fn describe(project: &Project, forecast: &Forecast, nodes: &[Node]) -> Vec<String> {
    let services = project.services.iter().filter(|service| !service.spec.is_job());
    let mut all = Vec::from_iter(services.filter_map(|it| Placed::of(project, it, forecast, nodes)));
    if all.is_empty() {
        return Vec::new();
    }

    tie_networks(&mut all);
    let socket = tie_to_socket(&mut all);

    let (free, tied): (Vec<_>, Vec<_>) = all.iter().partition(|it| it.ties.is_empty());
    let mut lines = vec!["If a host fails:".to_owned()];
    lines.extend(survivors(&free, nodes));
    lines.extend(tied.iter().map(|it| it.line()));
    lines.extend(socket);

    let paths = BTreeSet::from_iter(tied.iter().flat_map(|it| it.paths.iter().copied()));
    if let Some(first) = paths.first() {
        let path = if paths.len() == 1 { first } else { "PATH" };
        lines.push(format!(
            "A path of the project ties nothing if all of its mounts have `:ro`, or with `--path {path}=files` \
             if its writes may be lost."
        ));
    }
    lines
}

fn survivors(free: &[&Placed<'_>], nodes: &[Node]) -> Option<String> {
    let keys = Vec::from_iter(free.iter().map(|it| it.service.key.as_str())).join(", ");
    let result =
        if nodes.len() > 1 { "can continue on other hosts" } else { "could continue on a second host" };

    let is_unknown =
        |it: &&Placed<'_>| it.service.image_volumes.is_none() && is_single_host(&it.service.spec);
    let caveat = if free.iter().any(is_unknown) { ", unless an image declares a VOLUME" } else { "" };
    (!free.is_empty()).then(|| format!("  {keys} {result}{caveat}"))
}

impl<'a> Placed<'a> {
    fn of(project: &Project, service: &'a Service, forecast: &'a Forecast, nodes: &[Node]) -> Option<Self> {
        let tasks = &forecast.services.iter().find(|it| it.name == service.name)?.tasks;
        let hosts = BTreeSet::from_iter(tasks.iter().map(|it| it.to.as_str()).filter(|it| !it.is_empty()));

        let mut placed = Self { service, hosts, ties: Vec::new(), paths: Vec::new() };
        if !service.spec.is_global() {
            placed.add_mounts(project, tasks);
            placed.add_settings(nodes);
        }
        (!placed.hosts.is_empty()).then_some(placed)
    }

    fn add_mounts(&mut self, project: &Project, tasks: &[TaskChange]) {
        let Service { spec, project_mounts, image_volumes, .. } = self.service;
        let is_kept = |path: &str| !VOLUME_DISPOSABLE.items(spec.labels()).any(|it| it == "*" || it == path);

        for mount in spec.mounts().iter().filter(|it| is_kept(it.target())) {
            let (source, target) = (mount.source(), mount.target());
            if pins(tasks, mount) {
                let own = project_mounts.iter().find(|it| it.target == target).map(|it| it.path.as_str());
                let path = own.or_else(|| mount.checkout.as_ref()?.path.as_deref());
                let key = project.volumes.iter().find(|it| it.name == source).map_or(source, |it| &it.key);

                self.ties
                    .push(path.map_or_else(|| format!("volume {key}"), |it| format!("path {}", shown(it))));
                self.paths.extend(path);
            } else if is_written_on_host(project, mount) && is_kept(source) {
                self.ties.push(format!("host path {source}"));
            } else if mount.kind() == "volume" && source.is_empty() && is_single_host(spec) {
                self.ties.push(format!("anonymous volume {target}"));
            }
        }

        let declared = image_volumes.iter().flatten().map(|path| path.trim_end_matches('/'));
        for path in declared.filter(|path| is_single_host(spec) && is_kept(path)) {
            if spec.mounts().iter().all(|mount| mount.target() != path) {
                self.ties.push(format!("its image's VOLUME {path}"));
            }
        }
    }

    fn add_settings(&mut self, nodes: &[Node]) {
        let spec = &self.service.spec;
        let constraints = Vec::from_iter(spec.constraints().iter().filter_map(|it| it.parse().ok()));

        let suitable = nodes.iter().filter(|node| constraints.iter().all(|it| may_satisfy(node, it)));
        if !constraints.is_empty() && suitable.count() == 1 {
            self.ties.push(format!("constraint {}", spec.constraints().join(" and ")));
        }
        if FAILURE_DELAY.stored(spec.labels()) == Some(FailureDelay::Never) {
            self.ties.push(format!("label {FAILURE_DELAY}"));
        }
    }

    fn line(&self) -> String {
        let (key, ties) = (&self.service.key, self.ties.join(", "));
        match Vec::from_iter(&self.hosts)[..] {
            [host] => format!("  {key} waits for {host}: {ties}"),
            _ => format!("  each replica of {key} waits for its own host: {ties}"),
        }
    }
}

/// Ties the services that share a network namespace with a tied one.
fn tie_networks(all: &mut [Placed<'_>]) {
    let owner = |it: &Service| it.spec.label(NETWORK_OWNER.key).unwrap_or(&it.name).to_owned();
    let tied = Vec::from_iter(all.iter().filter(|it| !it.ties.is_empty()).map(|it| it.service));

    for placed in all.iter_mut().filter(|it| it.ties.is_empty()) {
        let other = tied.iter().find(|other| owner(other) == owner(placed.service));
        placed.ties.extend(other.map(|other| format!("its network_mode with {}", other.key)));
    }
}

/// Ties the services on the host of one that mounts the Docker socket, if that host has a tied one.
/// Returns the line that explains their placement.
fn tie_to_socket(all: &mut [Placed<'_>]) -> Option<String> {
    let has_socket = |spec: &ServiceSpec| spec.mounts().iter().any(|it| is_engine_socket(it.source()));
    let found = all.iter().find(|it| is_single_host(&it.service.spec) && has_socket(&it.service.spec))?;
    let (key, hosts) = (&found.service.key, found.hosts.clone());

    let is_beside = |it: &Placed<'_>| it.hosts == hosts && is_single_host(&it.service.spec);
    if hosts.len() > 1 || all.iter().filter(|it| is_beside(it)).count() < 2 {
        return None;
    }

    if all.iter().any(|it| is_beside(it) && !it.ties.is_empty()) {
        for placed in all.iter_mut().filter(|it| is_beside(it) && it.ties.is_empty()) {
            placed.ties.push(format!("the Docker socket of {key}"));
        }
    }
    Some(format!(
        "The project stays on one host, because {key} sees only its containers through the Docker socket."
    ))
}

fn is_single_host(spec: &ServiceSpec) -> bool {
    VOLUME_SINGLE_HOST.stored_or_default(spec.labels())
}

/// Only the cluster knows whether a volume is on shared storage.
fn pins(tasks: &[TaskChange], mount: &Mount) -> bool {
    let start = mount.source().split_once("{{").map(|(start, _)| start);
    let is_mounted = |name: &String| name == mount.source() || start.is_some_and(|it| name.starts_with(it));

    mount.kind() == "volume" && tasks.iter().flat_map(|task| &task.volumes).any(is_mounted)
}

/// Returns whether the mount has a path of the host to which any of the project's services writes.
fn is_written_on_host(project: &Project, mount: &Mount) -> bool {
    let mounts = project.services.iter().flat_map(|service| service.spec.mounts());
    mount.kind() == "bind" && mounts.filter_map(host_data).any(|path| paths_overlap(path, mount.source()))
}

/// Evaluates the constraints by which users usually select a node, and assumes that the others hold.
fn may_satisfy(node: &Node, Constraint { attribute, equal, value }: &Constraint) -> bool {
    let actual = match attribute {
        Attribute::NodeId => node.id(),
        Attribute::Hostname => node.hostname(),
        Attribute::Role => node.role(),
        Attribute::NodeLabel(key) => node.labels().get(key).map_or("", String::as_str),
        Attribute::Ip | Attribute::PlatformOs | Attribute::PlatformArch | Attribute::EngineLabel(_) => {
            return true;
        }
    };
    actual.eq_ignore_ascii_case(value) == *equal
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::api::decode;
    use crate::compose::testing::compose_project;

    /// Describes a project whose services all start on `h1`, and whose paths have become volumes.
    fn described(text: &str) -> Vec<String> {
        let mut project = compose_project("shop", &[("compose.yaml", text)]).0;
        let mut services = Vec::new();

        for Service { name, spec, project_mounts, image_volumes, .. } in &mut project.services {
            for it in project_mounts.iter() {
                let mount = json!({"Type": "volume", "Source": "shop_path", "Target": it.target});
                spec.container_mut().mounts.get_or_insert_default().push(decode(&mount).unwrap());
            }
            *image_volumes = Some(Vec::from_iter((name == "shop_redis").then(|| "/data".to_owned())));

            let volumes = spec.mounts().iter().map(Mount::source).filter(|it| it.starts_with("shop_"));
            services.push(json!({"Name": name, "Tasks": [{"To": "h1", "Volumes": Vec::from_iter(volumes)}]}));
        }

        let nodes = ["h1", "h2"].map(|name| decode(&json!({"Description": {"Hostname": name}})).unwrap());
        describe(&project, &decode(&json!({"Services": services})).unwrap(), &nodes)
    }

    #[test]
    fn every_tie_is_named_and_a_path_gets_its_remedies() {
        let lines = described(
            "services:
  app: {image: a, volumes: ['./src:/app', '/srv/media:/media', /cache]}
  db: {image: a, volumes: ['data:/data'], network_mode: 'service:vpn'}
  edge: {image: a, deploy: {placement: {constraints: [node.hostname==h1]}}}
  redis: {image: a}
  vpn: {image: a}
  web: {image: a, volumes: [/tmp, '/etc/localtime:/t'], deploy: {labels: {shoal.volume.disposable: /tmp}}}
volumes: {data: }",
        );

        let expected = [
            "If a host fails:",
            "  web can continue on other hosts",
            "  app waits for h1: host path /srv/media, anonymous volume /cache, path ./src",
            "  db waits for h1: volume data",
            "  edge waits for h1: constraint node.hostname==h1",
            "  redis waits for h1: its image's VOLUME /data",
            "  vpn waits for h1: its network_mode with db",
        ];
        assert_eq!(lines[..7], expected);
        assert!(lines[7].contains("`:ro`") && lines[7].contains("`--path src=files`"), "{lines:?}");
    }

    #[test]
    fn socket_ties_the_project_only_together_with_data() {
        let text = "services:
  proxy: {image: a, volumes: ['/var/run/docker.sock:/var/run/docker.sock']}
  web: {image: a}";

        let lines = described(text);
        assert_eq!(lines[1], "  proxy, web can continue on other hosts");
        assert!(lines[2].starts_with("The project stays on one host, because proxy"), "{lines:?}");

        let lines = described(&format!("{text}\n  redis: {{image: a}}"));
        assert!(lines.contains(&"  web waits for h1: the Docker socket of proxy".to_owned()), "{lines:?}");
    }
}
