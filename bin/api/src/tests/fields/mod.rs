//! Checks that every request field is applied, rejected by name, or ignored for a documented
//! reason.
//!
//! The test sends each field in `golden/api_fields.txt` with a non-default value and generates
//! `docs/reference/docker-api.md` from the results. To regenerate that file, run `UPDATE_API=1
//! cargo test --workspace every_field`.

mod trace;

use std::fmt::Write as _;
use std::path::Path;
use std::sync::Arc;

use serde_json::{Value, json};
use shoal_model::labels::STACK_LABEL;
use shoal_model::{Digest, NodeId, NodeState, Role, Timestamp, Upload, UploadRef};
use shoal_state::uploads::UploadWrite;

use self::trace::fields_of;
use super::fake::Fake;
use super::harness::{Reply, Server};
use shoal_api_types as types;

const FIELDS: &str = include_str!("../golden/api_fields.txt");
const NODE: NodeId = NodeId::from_u128(5);
const UPLOAD: Digest = Digest([1; 32]);

/// Fields that are accepted but not echoed at the same path, as (request, path prefix,
/// explanation).
const EXPLAINED: [(&str, &str, &str); 17] = [
    (
        "POST /services/create",
        "Networks[]",
        "yes, as `TaskTemplate.Networks`, which takes precedence if both are set",
    ),
    ("POST /swarm/init", "ListenAddr", "yes: sets the node's listen address"),
    ("POST /swarm/init", "AdvertiseAddr", "yes: sets the address that other nodes connect to"),
    ("POST /swarm/init", "DataPathPort", "no effect: overlay traffic uses the cluster's port"),
    ("POST /swarm/init", "ForceNewCluster", "yes: creates a single-manager cluster from this node's state"),
    ("POST /swarm/init", "Availability", "yes: sets this node's availability"),
    ("POST /swarm/init", "AutoLockManagers", "yes, as `Spec.EncryptionConfig.AutoLockManagers`"),
    ("POST /swarm/init", "Spec.CAConfig.ForceRotate", "no effect: a new swarm always gets a new root CA"),
    ("POST /swarm/join", "ListenAddr", "yes: sets the node's listen address"),
    ("POST /swarm/join", "AdvertiseAddr", "yes: sets the address that other nodes connect to"),
    ("POST /swarm/join", "RemoteAddrs[]", "yes: manager addresses, tried in turn"),
    ("POST /swarm/join", "JoinToken", "yes"),
    ("POST /swarm/join", "Availability", "yes: sets this node's availability"),
    ("POST /secrets/{id}/update", "Templating.Options", "no effect: templates have no options"),
    ("POST /configs/{id}/update", "Templating.Options", "no effect: templates have no options"),
    ("POST /secrets/create", "Data", "yes; the data is never returned"),
    ("POST /networks/create", "CheckDuplicate", "no effect: network names are always unique"),
];

/// Returns the additional fields that are required for the field at `path` to be valid.
fn companions(path: &str) -> Vec<Value> {
    let container = |body: Value| json!({ "TaskTemplate": { "ContainerSpec": body } });
    let upload = json!({"ID": "$upload", "Manifest": "$upload"});
    let table = [
        ("ContainerSpec.Mounts[]", container(json!({"Mounts": [{"Source": "v", "Target": "/t"}]}))),
        ("Mounts[].BindOptions", container(json!({"Mounts": [{"Type": "bind", "Source": "/v"}]}))),
        ("Mounts[].TmpfsOptions", container(json!({"Mounts": [{"Type": "tmpfs", "Source": ""}]}))),
        ("Mounts[].Files", container(json!({"Mounts": [{"Files": {"Upload": upload}}]}))),
        ("Mounts[].Files", json!({"Labels": {STACK_LABEL: "shop"}})),
        ("Mounts[].Checkout", container(json!({"Mounts": [{"Checkout": {"Upload": upload}}]}))),
        ("Mounts[].Checkout", json!({"Labels": {STACK_LABEL: "shop"}})),
        ("UploadedImage", json!({"Labels": {STACK_LABEL: "shop"}})),
        ("ContainerSpec.Secrets[]", container(json!({"Secrets": [grant("Secret")]}))),
        ("ContainerSpec.Configs[]", container(json!({"Configs": [grant("Config")]}))),
        (
            "ContainerSpec.Ulimits[]",
            container(json!({"Ulimits": [{"Name": "nofile", "Soft": 1, "Hard": 9}]})),
        ),
        ("Seccomp.Profile", container(json!({"Privileges": {"Seccomp": {"Mode": "custom"}}}))),
        (
            "Reservations.GenericResources[].DiscreteResourceSpec",
            json!({"TaskTemplate": {"Resources": {"Reservations":
                {"GenericResources": [{"DiscreteResourceSpec": {"Kind": "gpu", "Value": 1}}]}}}}),
        ),
        ("TaskTemplate.Networks[]", json!({"TaskTemplate": {"Networks": [{"Target": "$network"}]}})),
        (
            "Mode.ReplicatedJob",
            json!({"Mode": {"ReplicatedJob": {"MaxConcurrent": 1, "TotalCompletions": 2}}}),
        ),
        ("EndpointSpec.Ports[]", json!({"EndpointSpec": {"Ports": [{"TargetPort": 80}]}})),
        ("ConfigFrom", json!({"Driver": "macvlan", "Scope": "swarm"})),
        ("IPAM.Config[]", json!({"IPAM": {"Config": [{"Subnet": "10.9.0.0/24"}]}})),
    ];
    let mut found: Vec<Value> =
        table.into_iter().filter(|(part, _)| path.contains(part)).map(|(_, body)| body).collect();
    if path.starts_with("Networks[]") {
        found.push(json!({"Networks": [{"Target": "$network"}]}));
    }
    found
}

fn grant(kind: &str) -> Value {
    let lower = kind.to_lowercase();
    json!({"File": {"Name": "f", "UID": "0", "GID": "0", "Mode": 292},
        format!("{kind}ID"): format!("${lower}"), format!("{kind}Name"): "given"})
}

/// Merges `value` into `over`, matching object fields by name and array items by index.
fn merge_into(over: &mut Value, value: Value) {
    match (over, value) {
        (Value::Object(fields), Value::Object(more)) => {
            more.into_iter()
                .for_each(|(name, value)| merge_into(fields.entry(name).or_insert(Value::Null), value));
        }
        (Value::Array(items), Value::Array(more)) if !items.is_empty() => {
            items.iter_mut().zip(more).for_each(|(item, value)| merge_into(item, value));
        }
        (over, value) => *over = value,
    }
}

/// Builds a body that contains only `value`, at a path such as `A.B[].C`.
fn at_path(path: &str, value: Value) -> Value {
    path.rsplit('.').fold(value, |value, part| {
        let name = part.trim_end_matches("[]");
        let depth = (part.len() - name.len()) / 2;
        json!({ name: (0..depth).fold(value, |value, _| json!([value])) })
    })
}

fn found<'a>(shown: &'a Value, path: &str) -> Option<&'a Value> {
    path.split('.').try_fold(shown, |value, part| {
        let name = part.trim_end_matches("[]");
        let field = value.as_object()?.iter().find(|(key, _)| key.eq_ignore_ascii_case(name))?.1;
        (0..(part.len() - name.len()) / 2).try_fold(field, |list, _| list.get(0))
    })
}

/// A test cluster with a worker, an upload, a secret, a config and a network.
struct World {
    server: Server,
    ids: [(&'static str, String); 3],
}

impl World {
    async fn new() -> Self {
        let fake = Fake::manager();
        fake.add_node(NODE, "host2", Role::Worker, NodeState::Ready);
        let upload = Upload {
            stack: "shop".into(),
            image: UploadRef { id: UPLOAD, manifest: UPLOAD },
            architecture: "amd64".into(),
            layers: Vec::new(),
            holders: [].into(),
            renewed_at: Timestamp(0),
        };
        fake.apply(vec![UploadWrite::Add(upload).into()]);

        let server = Server::start(&fake, None).await;
        let mut ids = [("$secret", "secrets"), ("$config", "configs"), ("$network", "networks")]
            .map(|(word, noun)| (word, noun.to_owned()));
        for (_, id) in &mut ids {
            let body = json!({"Name": "given", "Data": "eA=="});
            let body = if id == "networks" { json!({"Name": "given", "Driver": "overlay"}) } else { body };
            let made = server.call("POST", &format!("/{id}/create"), &body.to_string()).await.json();
            *id = made["ID"].as_str().or_else(|| made["Id"].as_str()).unwrap().to_owned();
        }
        Self { server, ids }
    }

    fn fill(&self, text: &str) -> String {
        let text = text.replace("$upload", &UPLOAD.to_string());
        self.ids.iter().fold(text, |text, (word, id)| text.replace(word, id))
    }

    /// Updates an object at its current version and returns the resulting spec.
    async fn change(&self, object: &str, update: &str, body: &str) -> Result<Value, String> {
        let version = self.server.call("GET", object, "").await.json()["Version"]["Index"].clone();
        taken(self.server.call("POST", &format!("{update}?version={version}"), body).await)?;
        Ok(self.server.call("GET", object, "").await.json()["Spec"].clone())
    }

    /// Creates an object, inspects it and removes it. Returns its inspected spec.
    async fn create(&self, noun: &str, body: &str) -> Result<Value, String> {
        let made = taken(self.server.call("POST", &format!("/{noun}/create"), body).await)?;
        let id = made["ID"].as_str().or_else(|| made["Id"].as_str()).unwrap();
        let shown = self.server.call("GET", &format!("/{noun}/{id}"), "").await.json();
        assert!(self.server.call("DELETE", &format!("/{noun}/{id}"), "").await.status < 300);
        let mut spec = if noun == "networks" { shown } else { shown["Spec"].clone() };
        spec["Warnings"] = made["Warnings"].clone();
        Ok(spec)
    }

    /// Sends a minimal valid request merged with `more`. Returns the resulting object or the error
    /// message.
    async fn send(&self, request: &str, more: Vec<Value>) -> Result<Value, String> {
        let base = match request {
            "POST /services/create" => json!({"TaskTemplate": {"ContainerSpec": {"Image": "nginx"}}}),
            "POST /swarm/join" => json!({"RemoteAddrs": ["10.1.1.1"], "JoinToken": "SWMTKN-1-a-b"}),
            "POST /nodes/{id}/update" => json!({"Role": "worker", "Availability": "active"}),
            "POST /secrets/create" | "POST /configs/create" => json!({"Name": "new", "Data": "eA=="}),
            "POST /networks/create" => json!({"Name": "new", "Driver": "overlay"}),
            _ => json!({}),
        };
        let body = more.into_iter().fold(base, |mut body, more| {
            merge_into(&mut body, more);
            body
        });
        let body = self.fill(&body.to_string());
        match request {
            "POST /services/create" => self.create("services", &body).await,
            "POST /secrets/create" => self.create("secrets", &body).await,
            "POST /configs/create" => self.create("configs", &body).await,
            "POST /networks/create" => self.create("networks", &body).await,
            "POST /swarm/update" => self.change("/swarm", "/swarm/update", &body).await,
            "POST /swarm/unlock" => taken(self.server.call("POST", "/swarm/unlock", &body).await),
            "POST /nodes/{id}/update" => {
                let node = format!("/nodes/{NODE}");
                self.change(&node, &format!("{node}/update"), &body).await
            }
            "POST /secrets/{id}/update" => {
                self.change("/secrets/given", "/secrets/given/update", &body).await
            }
            "POST /configs/{id}/update" => {
                self.change("/configs/given", "/configs/given/update", &body).await
            }
            "POST /swarm/init" | "POST /swarm/join" => {
                let outside: Arc<Fake> = Fake::inactive();
                let server = Server::start(&outside, None).await;
                taken(server.call("POST", request.trim_start_matches("POST "), &body).await)?;
                Ok(server.call("GET", "/swarm", "").await.json())
            }
            other => panic!("unknown request {other}"),
        }
    }
}

fn taken(reply: Reply) -> Result<Value, String> {
    let json = || serde_json::from_slice(&reply.body).unwrap_or_default();
    if reply.status < 300 { Ok(json()) } else { Err(reply.message()) }
}

/// Sends one field and returns its documentation entry. Returns an error if the field is silently
/// dropped, or is rejected without being named.
async fn verdict(world: &World, request: &str, path: &str, value: &Value) -> Result<String, String> {
    let mut more = companions(path);
    more.push(at_path(path, value.clone()));
    let shown = match world.send(request, more).await {
        Err(rejection) => {
            let is_named = path.split('.').any(|part| rejection.contains(part.trim_end_matches("[]")));
            if !is_named && request != "POST /swarm/unlock" {
                return Err(format!("{request} {path} was rejected without being named: {rejection}"));
            }
            return Ok(format!("refused: {}", rejection.replace('|', "\\|")));
        }
        Ok(shown) => shown,
    };
    let mut warnings = shown["Warnings"].as_array().into_iter().flatten().filter_map(Value::as_str);
    if let Some(warning) = warnings.find(|warning| warning.starts_with("ignoring ")) {
        return Ok(format!("warning: {warning}"));
    }
    let wanted: Value = serde_json::from_str(&world.fill(&value.to_string())).unwrap();
    // The port is reported back, although it has no effect.
    if path != "DataPathPort" && found(&shown, path).is_some_and(|shown| *shown == wanted) {
        return Ok("yes".into());
    }
    let explained = EXPLAINED.iter().find(|(to, of, _)| *to == request && path.starts_with(of));
    match explained {
        Some((_, _, why)) => Ok((*why).to_owned()),
        None => Err(format!("{request} {path} was silently dropped: {:?}", found(&shown, path))),
    }
}

/// A field's minimum API version, its path and a sample value.
type Field = (&'static str, &'static str, Value);

/// Parses `api_fields.txt` into requests and their fields.
fn table() -> Vec<(&'static str, Vec<Field>)> {
    let mut all = Vec::new();
    for line in FIELDS.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
        if line.starts_with("POST ") {
            all.push((line, Vec::new()));
            continue;
        }
        let (since, rest) = line.split_once(' ').unwrap();
        let (path, value) = rest.split_once(' ').unwrap();
        all.last_mut().unwrap().1.push((since, path, serde_json::from_str(value).unwrap()));
    }
    all
}

#[test]
fn every_field_has_a_term_for_users() {
    let internal =
        ["task_template", "container_spec", "endpoint_spec", "dns_config", "nano_", "mounts", ".0"];

    for (_, path, _) in table().into_iter().flat_map(|(_, fields)| fields) {
        let path = path.trim_start_matches("Spec.").replace("[]", ".0");
        let shown = types::terms::reword_error(&format!("{path}: invalid"), &[]);

        assert_eq!(types::terms::reword(&format!("Spec.{path}: invalid")), shown);
        assert!(!shown.contains(char::is_uppercase), "{path}: {shown}");
        assert!(!internal.iter().any(|name| shown.contains(name)), "{path}: {shown}");
    }
}

#[test]
fn every_field_of_request_types_is_in_table() {
    for (request, fields) in [
        ("POST /services/create", fields_of::<types::ServiceSpec>()),
        ("POST /swarm/init", fields_of::<types::InitRequest>()),
        ("POST /swarm/join", fields_of::<types::JoinRequest>()),
        ("POST /swarm/update", fields_of::<types::SwarmSpec>()),
        ("POST /swarm/unlock", fields_of::<types::UnlockKey>()),
        ("POST /nodes/{id}/update", fields_of::<types::NodeSpec>()),
        ("POST /secrets/create", fields_of::<types::ContentSpec>()),
        ("POST /networks/create", fields_of::<types::NetworkCreate>()),
    ] {
        let table = table();
        let known = &table.iter().find(|(of, _)| *of == request).unwrap().1;
        let is_known = |field: &String| {
            let begins =
                |path: &str| path.get(..field.len()).is_some_and(|part| part.eq_ignore_ascii_case(field));
            known.iter().any(|(_, path, _)| begins(path))
        };
        let unlisted: Vec<_> = fields.into_iter().filter(|field| !is_known(field)).collect();
        assert!(unlisted.is_empty(), "{request}: fields missing from api_fields.txt: {unlisted:?}");
    }
}

/// The part of `docs/reference/docker-api.md` that precedes the generated tables.
const INTRODUCTION: &str = include_str!("introduction.md");

#[tokio::test]
async fn every_field_is_applied_or_rejected_by_name() {
    let world = World::new().await;
    let (mut page, mut wrong) = (INTRODUCTION.to_owned(), Vec::new());
    for (request, fields) in table() {
        write!(page, "\n## `{request}`\n\n| Field | Since | Here |\n|---|---|---|\n").unwrap();
        for (since, path, value) in fields {
            match verdict(&world, request, path, &value).await {
                Ok(verdict) => writeln!(page, "| `{path}` | {since} | {verdict} |").unwrap(),
                Err(why) => wrong.push(why),
            }
        }
    }
    let page = world.ids.iter().fold(page, |page, (word, id)| page.replace(id, &word[1..]));
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/reference/docker-api.md");
    if std::env::var_os("UPDATE_API").is_some() {
        std::fs::write(&file, &page).unwrap();
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
    assert!(
        page == std::fs::read_to_string(file).unwrap_or_default(),
        "docs/reference/docker-api.md is outdated: run `UPDATE_API=1 cargo test --workspace every_field`"
    );
}

/// Covers Docker's swarm endpoints up to API version 1.55, and Shoal's extensions.
#[tokio::test]
async fn every_documented_endpoint_is_routed() {
    let world = World::new().await;
    let rows = INTRODUCTION.lines().filter_map(|line| line.strip_prefix("| `")?.split_once('`'));
    let mut count = 0;
    for (method, path) in rows.filter_map(|(endpoint, _)| endpoint.split_once(' ')) {
        count += 1;
        let path = path.split('?').next().unwrap().replace("{id}", "nobody");
        if path.ends_with("/logs") || path.starts_with("/networks/nobody/") || path == "/events" {
            // These endpoints are streamed or proxied and have their own tests.
            continue;
        }
        let reply = world.server.call(method, &path, "").await;
        assert!(reply.status < 300 || reply.message() != "page not found", "{method} {path}: {reply:?}");
    }
    assert!(count > 40, "{count}");
}
