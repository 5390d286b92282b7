//! Driver for the template parser, shared by its fuzz target and memory usage tests.

use std::sync::Arc;

use shoal_model::template::{Expansion, NodeAttributes, TaskFile, check_template};
use shoal_model::{ContentId, ContentKind, Grant, NodeId, Secret, ServiceId, Slot, Task, TaskId, TaskSpec};

const SECRET: &str = "z9q-hunter2";

/// Expands the template `source` as a hostname, as an environment variable, and as a config that
/// can read the secret `key`.
///
/// # Panics
/// Panics if an error message contains the secret.
pub fn template(source: &str) {
    let _ = check_template(source);
    let node =
        NodeAttributes { id: NodeId::default(), hostname: "host", os: "linux", architecture: "x86_64" };
    let labels = (0..8).map(|number| (format!("label{number}"), "x".repeat(number * 100))).collect();
    let task =
        |spec| Task::new(TaskId::default(), ServiceId::default(), "web", Slot::Replica(1), Arc::new(spec));
    let (mut as_hostname, mut as_env) = (TaskSpec::default(), TaskSpec::default());
    source.clone_into(&mut as_hostname.container.hostname);
    as_env.container.env.push(source.to_owned());
    for spec in [as_hostname, as_env] {
        let _ = Expansion::new(&task(spec), &node, &labels).container();
    }
    let file = |kind, target: &str, data: &str| {
        let (content, name, target) = (ContentId::from_u128(1), target.to_owned(), target.to_owned());
        let grant = Grant { kind, content, name, target, uid: 0, gid: 0, mode: 0o444 };
        (TaskFile { grant, data: Secret(data.into()) }, kind == ContentKind::Config)
    };
    let files = vec![file(ContentKind::Secret, "key", SECRET), file(ContentKind::Config, "self", source)];
    if let Err((_, error)) = Expansion::new(&task(TaskSpec::default()), &node, &labels).files(&[], files) {
        assert!(!error.to_string().contains(SECRET), "{error}");
    }
}
