//! One side of the comparison. It sends requests, and removes from the responses what is specific
//! to a cluster, such as IDs and host paths.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use serde_json::{Map, Value, json};
use shoal_tests::http::{Api, HttpResponse, encode};
use shoal_tests::wait;

use super::cases;

const CONVERGE_MAX: Duration = Duration::from_secs(60);
pub(super) const POLL: Duration = Duration::from_millis(50);

pub(super) struct Side {
    name: &'static str,
    pub(super) api: Api,
    engine: Api,
    /// Placeholders and the IDs that they stand for.
    ids: Vec<(&'static str, String)>,
}

pub(super) fn is_accepted(response: &HttpResponse) -> bool {
    response.status < 300
}

impl Side {
    /// Creates the objects that the cases refer to.
    pub(super) fn new(name: &'static str, api: Api, engine: Api) -> Result<Self> {
        let mut ids = Vec::new();
        for (word, noun) in [("$secret", "secrets"), ("$config", "configs"), ("$network", "networks")] {
            let created = api.post(&format!("/{noun}/create"), &cases::spec(noun, "given", 0, &[]))?;
            ids.push((word, id_of(&created)?));
        }
        Ok(Self { name, api, engine, ids })
    }

    /// Returns the minor number of the engine's API version.
    pub(super) fn api_version(&self) -> Result<u32> {
        let version = self.engine.get("/version")?;
        let minor = version["ApiVersion"].as_str().and_then(|it| it.strip_prefix("1.")?.parse().ok());
        minor.with_context(|| format!("invalid API version in {version}"))
    }

    pub(super) fn post(&self, path: &str, body: &Value) -> Result<HttpResponse> {
        let text = self.ids.iter().fold(body.to_string(), |text, (word, id)| text.replace(word, id));
        self.api.call("POST", path, Some(&serde_json::from_str(&text)?))
    }

    pub(super) fn get(&self, path: &str) -> Result<Value> {
        self.with_placeholders(&self.api.get(path)?)
    }

    fn with_placeholders(&self, value: &Value) -> Result<Value> {
        let text = self.ids.iter().fold(value.to_string(), |text, (word, id)| text.replace(id, word));
        Ok(serde_json::from_str(&text)?)
    }

    /// Updates a service with the result of `edit` on its spec. Swarm changes the version by itself
    /// during an update, so a conflict is retried.
    pub(super) fn update(
        &self,
        name: &str,
        query: &str,
        edit: &dyn Fn(Value) -> Value,
    ) -> Result<HttpResponse> {
        let (response, _) = wait::until("an update without a conflict", CONVERGE_MAX, POLL, || {
            let service = self.api.get(&format!("/services/{name}"))?;
            let path = format!("/services/{name}/update?version={}{query}", service["Version"]["Index"]);
            let response = self.post(&path, &edit(service["Spec"].clone()))?;
            ensure!(!response.text().contains("out of sequence"), "{}", response.text());
            Ok(response)
        })?;
        Ok(response)
    }

    /// Returns the stored form of an object.
    pub(super) fn stored(&self, noun: &str, id: &str, request: &Value) -> Result<Value> {
        let path = format!("/{noun}/{id}");
        if noun != "networks" {
            return Ok(json!({"spec": self.get(&path)?["Spec"]}));
        }
        // Swarm allocates the subnet after it has responded.
        let (mut network, _) = wait::until("the network's subnet", CONVERGE_MAX, POLL, || {
            let network = self.get(&path)?;
            ensure!(network["IPAM"]["Config"][0]["Gateway"].is_string(), "{network}");
            Ok(network)
        })?;
        if request["IPAM"]["Config"].is_null() {
            network["AllocatedIPAM"] = network["IPAM"]["Config"].take();
        }
        // Older engines do not have `EnableIPv4`.
        for field in ["Id", "Created", "EnableIPv4"] {
            network[field].take();
        }
        Ok(json!({"network": without_defaults(network)}))
    }

    /// Lists a service's tasks. `filter` is another member of the filter object, or empty.
    pub(super) fn tasks(&self, service: &str, filter: &str) -> Result<Vec<Value>> {
        let filters = encode(&format!(r#"{{"service":["{service}"]{filter}}}"#));
        Ok(serde_json::from_value(self.api.get(&format!("/tasks?filters={filters}"))?)?)
    }

    /// Waits until exactly `count` tasks run, all with the current spec. Returns them.
    pub(super) fn converge(&self, service: &str, count: usize) -> Result<Vec<Value>> {
        let what = format!("{count} running tasks of {service} in {}", self.name);
        let (tasks, _) = wait::until(&what, CONVERGE_MAX, POLL, || {
            let is_live = |task: &Value| {
                ["ready", "running", "complete"].map(Value::from).contains(&task["DesiredState"])
            };
            let all = self.tasks(service, "")?;
            let mut current = self.tasks(service, r#","_up-to-date":["true"]"#)?;
            current.retain(|task| is_live(task) && task["Status"]["State"] == "running");
            let states: Vec<_> =
                all.iter().map(|task| json!([task["DesiredState"], task["Status"]])).collect();
            let live = all.iter().filter(|task| is_live(task)).count();
            ensure!(live == count && current.len() == count, "{}", Value::from(states));
            Ok(current)
        })?;
        Ok(tasks)
    }

    /// Returns the configuration of a task's container.
    pub(super) fn container(&self, task: &Value) -> Result<Value> {
        let id =
            task["Status"]["ContainerStatus"]["ContainerID"].as_str().context("a task has no container")?;
        let mut all = self.with_placeholders(&self.engine.get(&format!("/containers/{id}/json"))?)?;
        let (mut config, mut host) = (all["Config"].take(), all["HostConfig"].take());
        if config["Hostname"].as_str().is_some_and(|name| id.starts_with(name))
            || host["NetworkMode"] == "host"
        {
            config["Hostname"].take();
        }
        let text = |field: &str| task[field].as_str().unwrap_or_default();
        let slot = task["Slot"].as_u64().map_or_else(|| text("NodeID").to_owned(), |slot| slot.to_string());
        for (key, label) in config["Labels"].as_object_mut().into_iter().flatten() {
            if let Some(value) = label.as_str().filter(|_| key.starts_with("com.docker.swarm.")) {
                let value = value.replace(&format!(".{slot}."), ".SLOT.");
                *label = ["ID", "ServiceID", "NodeID"]
                    .iter()
                    .fold(value, |it, id| it.replace(text(id), id))
                    .into();
            }
        }
        if let Some(options) = host["SecurityOpt"].as_array_mut() {
            options.sort_by_key(Value::to_string);
        }
        let is_secret =
            |mount: &Value| mount["Source"].as_str().is_some_and(|it| it.contains("/shoal-files"));
        let mounts = host["Mounts"].as_array().cloned().unwrap_or_default();
        let (secrets, others): (Vec<_>, Vec<_>) = mounts.into_iter().partition(is_secret);
        host["Mounts"] = others.into();
        let container = json!({
            "Path": all["Path"], "Args": all["Args"], "Config": config, "HostConfig": host, "SecretMounts": secrets,
        });
        Ok(
            json!({"container": without_defaults(container), "task": {"GenericResources": task["GenericResources"]}}),
        )
    }
}

pub(super) fn id_of(created: &Value) -> Result<String> {
    let id = created["ID"].as_str().or_else(|| created["Id"].as_str());
    Ok(id.with_context(|| format!("expected an ID in {created}"))?.to_owned())
}

/// Removes the fields that are false, zero or empty, which the engine treats as absent.
fn without_defaults(value: Value) -> Value {
    match value {
        Value::Array(items) => items.into_iter().map(without_defaults).collect(),
        Value::Object(fields) => {
            let defaults = [json!(null), json!(false), json!(0), json!([]), json!({})];
            let fields = fields.into_iter().map(|(name, value)| (name, without_defaults(value)));
            fields.filter(|(_, value)| !defaults.contains(value)).collect::<Map<_, _>>().into()
        }
        other => other,
    }
}

/// Fails if the values differ outside of the paths that start with one of `allowed`.
pub(super) fn compare(swarm: &Value, shoal: &Value, allowed: &[&str]) -> Result<()> {
    let mut found = Vec::new();
    differences("", swarm, shoal, &mut found);
    found.retain(|line| !allowed.iter().any(|path| line[1..].starts_with(path)));
    ensure!(found.is_empty(), "{}", found.join("\n    "));
    Ok(())
}

fn differences(path: &str, swarm: &Value, shoal: &Value, found: &mut Vec<String>) {
    match (swarm, shoal) {
        (Value::Object(left), Value::Object(right)) => {
            for name in left.keys().chain(right.keys()).collect::<BTreeSet<_>>() {
                differences(&format!("{path}.{name}"), &swarm[name], &shoal[name], found);
            }
        }
        (Value::Object(left), Value::Null) if !left.is_empty() => {
            left.iter().for_each(|(name, left)| differences(&format!("{path}.{name}"), left, shoal, found));
        }
        (Value::Array(left), Value::Array(right)) if left.len() == right.len() => {
            left.iter().zip(right).for_each(|(left, right)| differences(path, left, right, found));
        }
        // Go writes whole-number floats without a fraction.
        (Value::Number(left), Value::Number(right)) if left.as_f64() == right.as_f64() => {}
        _ if swarm == shoal => {}
        _ => found.push(format!("{path}: {swarm} in Swarm, {shoal} in Shoal")),
    }
}
