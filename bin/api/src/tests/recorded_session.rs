//! Replays a Docker client session that `tests/record-release` recorded. Each request must return
//! the same status and at least the same response fields.

use std::collections::BTreeMap;

use serde_json::Value;

use super::fake::Fake;
use super::harness::Server;
use crate::http::decode::is_neutral;

const SESSION: &str = include_str!("golden/docker_session.json");
/// Fields that are not compared, because they come from a real host or a running leader.
const IGNORED_FIELDS: [&str; 3] = ["Description", "Status.Message", "UpdateStatus"];

/// Maps the IDs and object versions in a recorded session to those of the current run.
#[derive(Default)]
struct IdMap {
    words: BTreeMap<String, String>,
    /// Keyed by resource type and recorded version. One recorded command may have changed both a
    /// node and the swarm, which the fake changes separately.
    versions: BTreeMap<(String, u64), u64>,
}

/// Returns the resource type of a request or path, such as `nodes` for `GET /v1.50/nodes/x`.
fn noun(request: &str) -> String {
    let segment = request.split('/').nth(2).unwrap_or_default();
    segment.chars().take_while(char::is_ascii_alphabetic).collect()
}

impl IdMap {
    /// Replaces the recorded IDs and versions in `text` with the current ones.
    fn translate(&self, text: &str) -> String {
        let text = self.words.iter().fold(text.to_owned(), |text, (then, now)| text.replace(then, now));
        let Some((path, rest)) = text.split_once("version=") else { return text };
        let digits = rest.find(|c: char| !c.is_ascii_digit()).unwrap_or(rest.len());
        let then: u64 = rest[..digits].parse().unwrap();
        let now = self.versions.get(&(noun(path), then)).copied().unwrap_or(then);
        format!("{path}version={now}{}", &rest[digits..])
    }

    /// Compares a recorded response with the current one and records ID and version mappings.
    /// Returns the fields that are missing or have changed type.
    fn learn(&mut self, at: &str, then: &Value, now: &Value) -> Vec<String> {
        if IGNORED_FIELDS.iter().any(|part| at.ends_with(part)) {
            return Vec::new();
        }
        match (then, now) {
            (Value::Null, _) | (Value::Bool(_), Value::Bool(_)) => Vec::new(),
            (Value::Object(then), Value::Object(now)) => {
                let of = |(name, value): (&String, &Value)| {
                    self.learn(&format!("{at}.{name}"), value, now.get(name).unwrap_or(&Value::Null))
                };
                then.iter().flat_map(of).collect()
            }
            (Value::Array(then), Value::Array(now)) => match (then.as_slice(), now.as_slice()) {
                // Only single-element lists can be matched reliably.
                ([then], [now]) => self.learn(&format!("{at}[]"), then, now),
                _ => Vec::new(),
            },
            (Value::String(then), Value::String(now)) => {
                let is_id = |text: &str| text.len() == 25 && text.bytes().all(|b| b.is_ascii_alphanumeric());
                if is_id(then) && is_id(now) {
                    self.words.insert(then.clone(), now.clone());
                }
                Vec::new()
            }
            (Value::Number(then), Value::Number(now)) => {
                if at.ends_with("Version.Index")
                    && let (Some(then), Some(now)) = (then.as_u64(), now.as_u64())
                {
                    self.versions.insert((noun(at), then), now);
                }
                Vec::new()
            }
            // Go clients decode a missing field as its zero value.
            (then, Value::Null) if is_neutral(then) => Vec::new(),
            (then, now) => vec![format!("{at} changed from {then} to {now}")],
        }
    }
}

#[tokio::test]
async fn recorded_session_still_works() {
    let session: Vec<Value> = serde_json::from_str(SESSION).unwrap();
    let server = Server::start(&Fake::inactive(), None).await;
    let mut now = IdMap::default();
    let mut wrong = Vec::new();
    for exchange in &session {
        let request = exchange["request"].as_str().unwrap();
        let (method, path) = request.split_once(' ').unwrap();
        let body = if exchange["body"].is_null() { String::new() } else { exchange["body"].to_string() };
        let reply = server.call(method, &now.translate(path), &now.translate(&body)).await;
        if exchange["status"] != reply.status {
            wrong.push(format!("{request}: got status {}, expected {}", reply.status, exchange["status"]));
            continue;
        }
        let response = serde_json::from_slice(&reply.body).unwrap_or_default();
        wrong.extend(now.learn(request, &exchange["answer"], &response));
    }
    assert!(!session.is_empty() && wrong.is_empty(), "{}", wrong.join("\n"));
}
