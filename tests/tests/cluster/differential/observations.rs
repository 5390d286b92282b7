//! Deploys the same networks and containers on both sides, and compares what the containers observe
//! and what the API returns about them.
//!
//! The services use neither virtual IPs nor ingress ports, for which Swarm needs IPVS.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};
use shoal_tests::cluster::{Cluster, Peer};
use shoal_tests::engine::GATEWAY_BRIDGE;
use shoal_tests::lab::{Lab, address};

use super::cases::Cases;
use super::side::compare;
use crate::eventually;
use crate::host_networks::{docker, words};

const SCRIPT: &str = include_str!("observe.sh");
const NETWORKS: [(&str, &str); 3] = [
    ("front", "--subnet 10.201.1.0/24 --attachable"),
    ("back", "--subnet 10.201.2.0/25"),
    ("inner", "--subnet 10.201.3.0/24 --internal"),
];
const SERVICES: [(&str, &str); 3] = [
    ("one", "--network name=front,alias=first --publish mode=host,published=8080,target=80"),
    ("two", "--network front --network back --dns 127.0.0.1 --dns-search corp.test --dns-option ndots:1"),
    ("three", "--network inner --hostname third --host extra:192.0.2.1"),
];
const STANDALONE: &str = "alone";
const NAMES: &str = "one first tasks.one one.front three third alone unknown unknown.test";
/// Fields whose values are random. Only their presence is compared.
const RANDOM: [&str; 5] = ["Created", "EndpointID", "MacAddress", "SandboxID", "SandboxKey"];

/// Both hosts must be the only node of their cluster.
pub(super) fn check(lab: &mut Lab, sides: [(Peer, usize); 2]) -> Result<()> {
    for (peer, host) in sides {
        deploy(&Cluster::new(lab, peer), host).with_context(|| format!("in {peer:?}"))?;
    }
    let allowed = Cases::parse()?.allowed_for("overlay");
    // Names and routes appear shortly after their containers.
    eventually("both sides to agree", || {
        let [swarm, shoal] = sides.map(|(peer, host)| {
            observe(&Cluster::new(lab, peer), host).with_context(|| format!("in {peer:?}"))
        });
        let (swarm, shoal) = (swarm?, shoal?);
        let reached = &swarm[STANDALONE]["Reaches"];
        ensure!(reached.to_string().contains("one@front:80"), "a container in Swarm reaches only {reached}");
        let differs = |(name, seen): (&String, &Value)| {
            let result = compare(&json!({"observed": seen}), &json!({"observed": shoal[name]}), &allowed);
            Some(format!("{name}:\n    {:#}", result.err()?))
        };
        let differences: Vec<_> = swarm.iter().filter_map(differs).collect();
        ensure!(differences.is_empty(), "\n{}", differences.join("\n"));
        Ok(())
    })
}

fn deploy(cluster: &Cluster<'_>, host: usize) -> Result<()> {
    const SERVER: &str = "busybox:latest httpd -f -h /www";
    for (name, flags) in NETWORKS {
        docker(cluster, host, &format!("network create --driver overlay {flags} {name}"))?;
    }
    for (name, flags) in SERVICES {
        let create =
            "service create --detach --no-resolve-image --endpoint-mode dnsrr --stop-grace-period 0s";
        docker(cluster, host, &format!("{create} --name {name} {flags} {SERVER}"))?;
    }
    docker(cluster, host, &format!("run --detach --network host {SERVER} -p 9000"))?;
    docker(cluster, host, &format!("run --detach --name {STANDALONE} --network front {SERVER}")).map(drop)
}

/// The words that differ between the sides, each with its replacement.
#[derive(Default)]
struct Placeholders(BTreeMap<String, String>);

impl Placeholders {
    /// Ignores a prefix length, and the slash that precedes a container's name.
    fn add(&mut self, value: &Value, placeholder: &str) -> Result<String> {
        let word = value.as_str().and_then(|text| text.split('/').find(|part| !part.is_empty()));
        let word = word.with_context(|| format!("expected a value for {placeholder}, got {value}"))?;
        self.0.insert(word.to_owned(), placeholder.to_owned());
        Ok(word.to_owned())
    }

    fn in_text(&self, text: &str) -> String {
        let is_separator = |it: char| !it.is_ascii_alphanumeric() && !"._-".contains(it);
        let replace = |part: &str| {
            let word = part.trim_end_matches(is_separator);
            format!("{}{}", self.0.get(word).map_or(word, String::as_str), &part[word.len()..])
        };
        text.split_inclusive(is_separator).map(replace).collect()
    }

    /// Replaces the words in all keys and strings, and sorts the lists.
    fn apply(&self, value: &Value) -> Value {
        match value {
            Value::String(text) => self.in_text(text).into(),
            Value::Array(items) => {
                let mut items: Vec<_> = items.iter().map(|item| self.apply(item)).collect();
                items.sort_by_key(Value::to_string);
                items.into()
            }
            Value::Object(fields) => {
                let field = |(key, value): (&String, &Value)| {
                    let is_random = RANDOM.contains(&key.as_str());
                    (self.in_text(key), if is_random { json!(value != "") } else { self.apply(value) })
                };
                Value::Object(fields.iter().map(field).collect())
            }
            other => other.clone(),
        }
    }
}

/// Returns the observations about each container and network, by its name.
fn observe(cluster: &Cluster<'_>, host: usize) -> Result<BTreeMap<String, Value>> {
    let (api, mut placeholders) = (cluster.api(host), Placeholders::default());
    let bridge = api.get(&format!("/networks/{GATEWAY_BRIDGE}"))?;
    let gateway = placeholders.add(&bridge["IPAM"]["Config"][0]["Gateway"], "GATEWAY")?;
    placeholders.add(&bridge["IPAM"]["Config"][0]["Subnet"], "GATEWAY_SUBNET")?;
    let own = placeholders.add(&address(host).into(), "HOST")?;
    let mut targets = vec![format!("{gateway}:9000"), format!("{own}:9000"), format!("{own}:8080")];
    targets.extend(words(NAMES).into_iter().map(str::to_owned));

    let mut containers = Vec::new();
    for name in SERVICES.map(|(name, _)| name).into_iter().chain([STANDALONE]) {
        let short = docker(cluster, host, &format!("ps --quiet --filter name=^{name}"))?;
        let container = api.get(&format!("/containers/{short}/json"))?;
        let id = placeholders.add(&container["Id"], &format!("{name}:ID"))?;
        let names = [
            placeholders.add(&short.into(), &format!("{name}:SHORT_ID"))?,
            placeholders.add(&container["Name"], if name == STANDALONE { name } else { "TASK_NAME" })?,
        ];
        // A name with addresses in several shared networks resolves to those of any one.
        targets.extend(names.into_iter().filter(|_| name == "one"));
        for (network, endpoint) in container["NetworkSettings"]["Networks"].as_object().into_iter().flatten()
        {
            targets.push(placeholders.add(&endpoint["IPAddress"], &format!("{name}@{network}"))? + ":80");
        }
        if let Some(endpoint) = bridge["Containers"].get(&id) {
            targets.push(placeholders.add(&endpoint["IPv4Address"], &format!("{name}@gateway"))? + ":80");
        }
        containers.push((name, id, container));
    }

    let mut all = BTreeMap::new();
    all.insert(GATEWAY_BRIDGE, json!({"Driver": bridge["Driver"], "Options": bridge["Options"]}));
    for (name, _) in NETWORKS {
        let network = api.get(&format!("/networks/{name}"))?;
        placeholders.add(&network["Id"], &format!("{name}:ID"))?;
        all.insert(name, describe_network(network, name));
    }
    for (name, id, container) in containers {
        let mut args = vec!["exec", &id, "sh", "-c", SCRIPT, "observe"];
        args.extend(targets.iter().map(String::as_str));
        all.insert(name, describe_container(&container, &cluster.docker(host, &args)?));
    }
    Ok(all.into_iter().map(|(name, seen)| (name.to_owned(), placeholders.apply(&seen))).collect())
}

fn describe_network(mut network: Value, name: &str) -> Value {
    let balancer = network["Containers"].as_object_mut().and_then(|all| all.remove(&format!("lb-{name}")));
    let peers = network["Peers"].take();
    // The comparison of stored networks covers these.
    for field in ["EnableIPv4", "Options"] {
        network[field].take();
    }
    json!({"Network": network, "Peers": peers, "LoadBalancer": balancer})
}

/// `output` is that of [`SCRIPT`].
fn describe_container(container: &Value, output: &str) -> Value {
    let settings = &container["NetworkSettings"];
    // The engine numbers the interfaces of several networks in any order.
    let is_unordered = settings["Networks"].as_object().is_some_and(|all| all.len() > 1);
    let mut topics = BTreeMap::<&str, Vec<String>>::new();
    for line in output.lines() {
        let mut parts = words(line);
        if parts.len() < 2 {
            continue;
        }
        let topic = parts.remove(0);
        if is_unordered && topic != "Devices" {
            parts.iter_mut().filter(|part| part.starts_with("eth")).for_each(|part| *part = "eth");
        }
        if topic == "Interfaces" && parts.iter().any(|part| part.starts_with("10.201.")) {
            topics.entry("OverlayMtu").or_default().extend(parts.pop().map(str::to_owned));
        }
        topics.entry(topic).or_default().push(parts.join(" "));
    }
    let mut seen = json!(topics);
    seen["NetworkSettings"] = settings.clone();
    // Newer engines store the default mode as `bridge`.
    let mode = container["HostConfig"]["NetworkMode"].as_str();
    seen["NetworkMode"] = json!(mode.map(|mode| if mode == "bridge" { "default" } else { mode }));
    seen
}
