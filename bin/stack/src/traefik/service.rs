//! Reads and edits the spec of a service that runs Traefik.

use std::collections::BTreeMap;
use std::path::Path;

use serde_json::Value;
use shoal_model::labels::Labels;

use crate::json::{edit_list, items, number, put, text};

/// The placement constraint that stops a replaced Traefik, whatever its mode.
const NO_NODE: &str = "node.id==replaced-by-ingress";

#[derive(Debug, Clone, Copy)]
pub struct Traefik<'a> {
    pub spec: &'a Value,
}

/// Where a mounted file or directory comes from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Origin<'a> {
    /// Holds the config's ID.
    Config(&'a str),
    /// Holds the path on the host.
    Bind(&'a str),
    Secret,
    Volume,
}

pub(super) fn labels(spec: &Value) -> Labels {
    serde_json::from_value(spec["Labels"].clone()).unwrap_or_default()
}

pub(super) fn networks(spec: &Value) -> Vec<&str> {
    let all = items(&spec["TaskTemplate"]["Networks"]).iter().chain(items(&spec["Networks"]));
    all.map(|network| text(network, "/Target")).collect()
}

fn last_part(path: &str) -> &str {
    path.rsplit('/').next().unwrap_or_default()
}

fn absolute(directory: &str, path: &str) -> String {
    let directory = if path.starts_with('/') { "" } else { directory };
    let parts = directory.split('/').chain(path.split('/')).filter(|part| !matches!(*part, "" | "."));
    format!("/{}", Vec::from_iter(parts).join("/"))
}

fn port_number(port: &Value, pointer: &str) -> Option<u16> {
    u16::try_from(number(port, pointer)?).ok()
}

impl<'a> Traefik<'a> {
    /// Recognizes Traefik by its image, its program, its options or its files.
    pub fn detect(spec: &'a Value) -> Option<Self> {
        let it = Self { spec };
        let is_option = |word: &str| {
            let word = word.to_ascii_lowercase();
            let starts = ["--entrypoints.", "--providers.", "traefik_entrypoints_", "traefik_providers_"];
            starts.iter().any(|start| word.contains(start))
        };
        let has_name = it.image().contains("traefik") || it.name().ends_with("traefik");
        let has_files = it.mounts().keys().any(|target| Path::new(target).starts_with("/etc/traefik"));
        let has_web_port = it.published_port(80).is_some() || it.published_port(443).is_some();

        let is_traefik = it.image() == "traefik"
            || it.command().first().is_some_and(|program| last_part(program) == "traefik")
            || it.command().into_iter().chain(it.variables().into_keys()).any(is_option)
            || (has_name || has_files) && has_web_port;
        is_traefik.then_some(it)
    }

    pub fn name(self) -> &'a str {
        text(self.spec, "/Name")
    }

    fn container(self) -> &'a Value {
        &self.spec["TaskTemplate"]["ContainerSpec"]
    }

    /// Returns the image's name without its registry, namespace and version.
    fn image(self) -> &'a str {
        last_part(text(self.container(), "/Image")).split([':', '@']).next().unwrap_or_default()
    }

    fn command(self) -> Vec<&'a str> {
        let words = items(&self.container()["Command"]).iter().chain(items(&self.container()["Args"]));
        words.filter_map(Value::as_str).collect()
    }

    pub(super) fn arguments(self) -> Vec<&'a str> {
        let is_program = |word: &&str| {
            !word.starts_with('-') && (last_part(word) == "traefik" || *word == "/entrypoint.sh")
        };
        self.command().into_iter().skip_while(is_program).collect()
    }

    pub(super) fn variables(self) -> BTreeMap<&'a str, &'a str> {
        items(&self.container()["Env"]).iter().filter_map(|it| it.as_str()?.split_once('=')).collect()
    }

    /// Resolves a path in the container.
    pub fn path(self, path: &str) -> String {
        absolute(text(self.container(), "/Dir"), path)
    }

    /// Returns the mounts, configs and secrets by their paths in the container.
    pub fn mounts(self) -> BTreeMap<String, Origin<'a>> {
        let mut mounts = BTreeMap::new();
        for mount in items(&self.container()["Mounts"]) {
            let origin =
                if mount["Type"] == "bind" { Origin::Bind(text(mount, "/Source")) } else { Origin::Volume };
            mounts.insert(absolute("/", text(mount, "/Target")), origin);
        }
        for config in items(&self.container()["Configs"]) {
            mounts
                .insert(absolute("/", text(config, "/File/Name")), Origin::Config(text(config, "/ConfigID")));
        }
        for secret in items(&self.container()["Secrets"]) {
            mounts.insert(absolute("/run/secrets", text(secret, "/File/Name")), Origin::Secret);
        }
        mounts
    }

    /// Returns the name of the secret that is mounted at `path`.
    pub(super) fn secret_at(self, path: &str) -> Option<&'a str> {
        let mut secrets = items(&self.container()["Secrets"]).iter();
        let secret = secrets.find(|secret| absolute("/run/secrets", text(secret, "/File/Name")) == path)?;
        Some(text(secret, "/SecretName"))
    }

    pub(super) fn ports(self) -> &'a [Value] {
        items(&self.spec["EndpointSpec"]["Ports"])
    }

    /// Returns the port at which a TCP port of the container is published.
    pub(super) fn published_port(self, target: u16) -> Option<u16> {
        let ports =
            self.ports().iter().filter(|port| port["Protocol"] != "udp" && port["TargetPort"] == target);
        ports.filter_map(|port| port_number(port, "/PublishedPort")).filter(|port| *port != 0).min()
    }

    /// Returns whether clients reach it only on the nodes of its tasks.
    pub fn has_host_ports(self) -> bool {
        self.ports().iter().any(|port| port["PublishMode"] == "host")
    }

    /// Returns whether its constraints keep its ports from some managers.
    pub(super) fn is_pinned(self) -> bool {
        let excludes_managers = |constraint: &str| {
            let constraint = constraint.replace(' ', "").to_ascii_lowercase();
            !["node.role==manager", "node.role!=worker", "node.platform.os==linux"]
                .contains(&constraint.as_str())
        };

        let constraints = items(&self.spec["TaskTemplate"]["Placement"]["Constraints"]);
        self.has_host_ports()
            && !self.is_replaced()
            && constraints.iter().filter_map(Value::as_str).any(excludes_managers)
    }

    pub fn is_replaced(self) -> bool {
        items(&self.spec["TaskTemplate"]["Placement"]["Constraints"]).iter().any(|it| it == NO_NODE)
    }

    /// Returns the spec that leaves `ports` to the ingress, or `None` if it publishes none of them.
    /// Its tasks stop unless they are still needed.
    pub fn without_ports(self, ports: [u16; 2], is_still_needed: bool) -> Option<Value> {
        let is_taken =
            |port: &Value| port_number(port, "/PublishedPort").is_some_and(|it| ports.contains(&it));
        if !self.ports().iter().any(is_taken) {
            return None;
        }

        let mut spec = self.spec.clone();
        edit_list(&mut spec, "EndpointSpec/Ports", |ports| ports.retain(|port| !is_taken(port)));
        if is_still_needed {
            return Some(spec);
        }

        edit_list(&mut spec, "TaskTemplate/Placement/Constraints", |all| all.push(NO_NODE.into()));
        if spec["Mode"].get("Replicated").is_some() {
            put(&mut spec, "Mode/Replicated/Replicas", 0);
        }
        Some(spec)
    }
}
