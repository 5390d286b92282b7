//! Compares two responses. Indexes are compared by their order, and everything else by its value.

use std::collections::BTreeMap;

use anyhow::{Result, bail, ensure};
use serde_json::{Map, Value, json};

use crate::server::NODE;

/// The parts of error messages that clients look for. The remaining text may differ.
const PHRASES: [&str; 5] = [
    "invalid session \"",
    "Invalid Session TTL",
    "No path to datacenter",
    "does not have associated TTL",
    "not found",
];

#[derive(Default)]
pub(crate) struct Comparison {
    /// Maps the indexes of Consul's keys and sessions to Shoal's. It must be strictly increasing.
    indexes: BTreeMap<u64, u64>,
    /// Shoal's latest index and body for each read request.
    reads: BTreeMap<String, (u64, Value)>,
}

impl Comparison {
    pub(crate) fn check(&mut self, request: &str, consul: &Value, shoal: &Value) -> Result<()> {
        ensure!(consul["status"] == shoal["status"], "Consul: {consul}\n    Shoal: {shoal}");
        self.compare("", &normalized(request, consul), &normalized(request, shoal))?;
        let Some(index) = header_index(shoal) else { return Ok(()) };
        let modified = |response: &Value| response["body"][0]["ModifyIndex"].as_u64();
        if request.starts_with("GET kv/") && !request.contains("recurse") && modified(consul).is_some() {
            ensure!(modified(shoal) == Some(index), "the index of a key is not its ModifyIndex: {shoal}");
        }
        self.check_progress(request, index, &shoal["body"])
    }

    /// Checks the properties that blocking queries depend on.
    fn check_progress(&mut self, request: &str, index: u64, body: &Value) -> Result<()> {
        ensure!(index > 0, "the index is 0");
        if request.contains('$') {
            return Ok(());
        }
        if let Some((old_index, old_body)) = self.reads.insert(request.to_owned(), (index, body.clone())) {
            ensure!(index >= old_index, "the index went back from {old_index} to {index}");
            ensure!(index > old_index || *body == old_body, "the result changed at index {index}");
        }
        Ok(())
    }

    fn compare(&mut self, path: &str, consul: &Value, shoal: &Value) -> Result<()> {
        match (consul, shoal) {
            (Value::Object(ours), Value::Object(theirs)) if ours.keys().eq(theirs.keys()) => {
                ours.iter().try_for_each(|(key, it)| self.compare(&format!("{path}.{key}"), it, &theirs[key]))
            }
            (Value::Array(ours), Value::Array(theirs)) if ours.len() == theirs.len() => {
                let mut pairs = ours.iter().zip(theirs).enumerate();
                pairs.try_for_each(|(at, (one, other))| self.compare(&format!("{path}[{at}]"), one, other))
            }
            _ => match consul.as_u64().zip(shoal.as_u64()).filter(|(index, _)| *index > 0) {
                Some((one, other)) if path.ends_with("CreateIndex") || path.ends_with("ModifyIndex") => {
                    self.pair_indexes(path, one, other)
                }
                _ if consul == shoal => Ok(()),
                _ => bail!("{path}: Consul: {consul}\n    Shoal: {shoal}"),
            },
        }
    }

    fn pair_indexes(&mut self, path: &str, consul: u64, shoal: u64) -> Result<()> {
        let below = self.indexes.range(..=consul).next_back();
        for (&one, &other) in below.into_iter().chain(self.indexes.range(consul..).next()) {
            ensure!(
                consul.cmp(&one) == shoal.cmp(&other),
                "{path}: Consul's indexes {consul} and {one} correspond to Shoal's {shoal} and {other}"
            );
        }
        self.indexes.insert(consul, shoal);
        Ok(())
    }
}

fn header_index(response: &Value) -> Option<u64> {
    response["headers"]["x-consul-index"].as_str()?.parse().ok()
}

/// Removes the intended differences.
fn normalized(request: &str, response: &Value) -> Value {
    let mut response = response.clone();
    let is_error = response["status"].as_u64().is_some_and(|status| status >= 400);
    if let Some(text) = response["body"].as_str().filter(|_| is_error) {
        response["body"] = json!(PHRASES.iter().filter(|it| text.contains(**it)).collect::<Vec<_>>());
        // Consul also sets the headers of a read on some errors.
        if response["status"] != 404 {
            response["headers"].as_object_mut().into_iter().for_each(|it| it.retain(|key, _| key == "allow"));
        }
    }
    for name in ["x-consul-index", "x-consul-contenthash"] {
        response["headers"].get_mut(name).map(Value::take);
    }
    if let Some(body) = response.get_mut("body") {
        normalize_body(request, body);
    }
    response
}

fn normalize_body(request: &str, value: &mut Value) {
    let is_for = |parts: &[&str]| parts.iter().any(|part| request.contains(part));
    match value {
        Value::Array(items) => {
            items.iter_mut().for_each(|item| normalize_body(request, item));
            // Consul's order is arbitrary in these lists.
            if is_for(&["session/"]) {
                items.sort_by_key(|item| item["ID"].to_string());
            } else if is_for(&["catalog/services", "agent/health/", "?passing", "&tag="]) {
                items.sort_by_key(Value::to_string);
            }
        }
        Value::Object(fields) => {
            fields.values_mut().for_each(|field| normalize_body(request, field));
            fields.get_mut("ContentHash").map(Value::take);
            remove_agent_details(fields);
            if is_for(&["agent/health/"]) {
                fields.retain(|name, _| !["Type", "Definition", "ServiceTags"].contains(&name.as_str()));
            }
            // A Consul agent needs several writes for one registration, so the order differs.
            if is_for(&["catalog/", "health/", "agent/"]) {
                for name in ["CreateIndex", "ModifyIndex"] {
                    fields.entry(name).and_modify(|index| *index = json!(*index != 0));
                }
            }
        }
        Value::String(text) if text.contains("current modify index") => text.retain(|it| !it.is_numeric()),
        _ => {}
    }
}

/// Removes the metadata, tagged addresses and port with which a Consul agent describes itself.
fn remove_agent_details(fields: &mut Map<String, Value>) {
    let has = |name: &str, value: &str| fields.get(name).is_some_and(|it| it == value);
    let details: &[&str] = if has("Node", NODE) {
        &["Meta", "NodeMeta", "TaggedAddresses"]
    } else if has("Service", "consul") {
        &["Meta", "Port"]
    } else {
        &[]
    };
    fields.retain(|name, _| !details.contains(&name.as_str()));
}

#[test]
fn only_the_order_of_indexes_must_match() {
    let entry = |create: u64, modify: u64| json!({"body": [{"CreateIndex": create, "ModifyIndex": modify}]});
    let mut comparison = Comparison::default();
    assert!(comparison.check("", &entry(10, 20), &entry(2, 5)).is_ok());
    assert!(comparison.check("", &entry(10, 15), &entry(2, 3)).is_ok());
    assert!(comparison.check("", &entry(10, 20), &entry(2, 6)).is_err());
    assert!(comparison.check("", &entry(10, 30), &entry(2, 4)).is_err());
}
