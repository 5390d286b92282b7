//! Autolock: locked managers, and the key that unlocks them.

use std::process::Stdio;
use std::time::Duration;

use serde_json::{Value, json};
use tokio::io::AsyncWriteExt as _;

use super::fake::Fake;
use super::harness::Server;

async fn key(server: &Server) -> String {
    server.call("GET", "/swarm/unlockkey", "").await.json()["UnlockKey"].as_str().unwrap().to_owned()
}

/// Applies `change` to the swarm spec, submits it with `flags` and returns the status code.
async fn update(server: &Server, flags: &str, change: impl FnOnce(&mut Value)) -> u16 {
    let swarm = server.call("GET", "/swarm", "").await.json();
    let mut spec = swarm["Spec"].clone();
    change(&mut spec);
    let path = format!("/swarm/update?version={}{flags}", swarm["Version"]["Index"]);
    server.call("POST", &path, &spec.to_string()).await.status
}

fn autolock(on: bool) -> impl FnOnce(&mut Value) {
    move |spec| spec["EncryptionConfig"] = json!({ "AutoLockManagers": on })
}

async fn unlock(server: &Server, key: &str) -> (u16, String) {
    let reply = server.call("POST", "/swarm/unlock", &json!({ "UnlockKey": key }).to_string()).await;
    (reply.status, if reply.body.is_empty() { String::new() } else { reply.message() })
}

#[tokio::test]
async fn node_knows_whether_a_new_unlock_key_has_been_read() {
    let node = Fake::manager();
    let server = Server::start(&node, None).await;

    for flags in ["", "&rotateManagerUnlockKey=true"] {
        assert_eq!(update(&server, flags, autolock(true)).await, 200);
        assert!(node.is_unlock_key_unread());

        key(&server).await;
        assert!(!node.is_unlock_key_unread());
    }

    assert_eq!(update(&server, "", autolock(false)).await, 200);
    assert!(!node.is_unlock_key_unread());
}

#[tokio::test]
async fn unlock_key_persists_until_rotated_or_disabled() {
    let server = Server::start(&Fake::manager(), None).await;
    assert_eq!(key(&server).await, "");
    // Without autolock there is nothing to rotate.
    assert_eq!(update(&server, "&rotateManagerUnlockKey=true", |_| {}).await, 200);
    assert_eq!(key(&server).await, "");
    assert_eq!(update(&server, "", autolock(true)).await, 200);
    let first = key(&server).await;
    assert!(first.starts_with("SWMKEY-1-") && first.len() == 9 + 43, "{}", first.len());
    for reply in [server.call("GET", "/swarm", "").await, server.call("GET", "/info", "").await] {
        let shown = String::from_utf8(reply.body).unwrap();
        assert!(shown.contains(r#""AutoLockManagers":true"#) && !shown.contains("SWMKEY"), "{shown}");
    }
    // Updates that keep or omit the autolock setting leave the key unchanged.
    let silent = |spec: &mut Value| drop(spec.as_object_mut().unwrap().remove("EncryptionConfig"));
    for change in [update(&server, "", |_| {}).await, update(&server, "", silent).await] {
        assert_eq!((change, key(&server).await == first), (200, true));
    }
    assert_eq!(update(&server, "&rotateManagerUnlockKey=true", |_| {}).await, 200);
    assert!(![String::new(), first].contains(&key(&server).await));
    assert_eq!(update(&server, "", autolock(false)).await, 200);
    assert_eq!(key(&server).await, "");
    assert_eq!(
        server.call("GET", "/swarm", "").await.json()["Spec"]["EncryptionConfig"]["AutoLockManagers"],
        false
    );
}

#[tokio::test]
async fn swarm_init_can_enable_autolock() {
    for body in [r#"{"AutoLockManagers":true}"#, r#"{"Spec":{"EncryptionConfig":{"AutoLockManagers":true}}}"#]
    {
        let server = Server::start(&Fake::inactive(), None).await;
        assert_eq!(server.call("POST", "/swarm/init", body).await.status, 200);
        assert!(key(&server).await.starts_with("SWMKEY-1-"));
    }
}

#[tokio::test]
async fn locked_manager_rejects_swarm_calls_until_unlocked() {
    let fake = Fake::manager();
    let server = Server::start(&fake, None).await;
    update(&server, "", autolock(true)).await;
    let right = key(&server).await;
    assert_eq!(unlock(&server, &right).await, (409, "swarm is not locked".into()));
    fake.restart_locked();
    let swarm = server.call("GET", "/info", "").await.json()["Swarm"].clone();
    assert_eq!(
        (&swarm["LocalNodeState"], &swarm["ControlAvailable"], &swarm["NodeID"]),
        (&json!("locked"), &json!(false), &json!(""))
    );
    let locked = "Swarm is encrypted and needs to be unlocked before it can be used";
    assert!(swarm["Error"].as_str().unwrap().starts_with(locked), "{swarm}");
    assert_eq!(server.call("GET", "/_ping", "").await.header("swarm").as_deref(), Some("locked"));
    for path in ["/swarm", "/swarm/unlockkey", "/nodes", "/services", "/tasks", "/secrets", "/configs/x"] {
        let reply = server.call("GET", path, "").await;
        assert!(reply.status == 503 && reply.message().starts_with(locked), "{path}: {reply:?}");
    }
    let leave = server.call("POST", "/swarm/leave", "").await;
    assert!(leave.status == 503 && leave.message().contains("--force"), "{leave:?}");
    let wrong = format!("SWMKEY-1-{}", "A".repeat(43));
    for (tried, status, message) in [
        ("", 400, "invalid key string"),
        (&right[..40], 400, "invalid key string"),
        (&wrong, 401, "swarm could not be unlocked: invalid key provided"),
    ] {
        let (was, output) = unlock(&server, tried).await;
        assert!(was == status && output.starts_with(message), "{was} {output}");
        assert!(tried.is_empty() || !output.contains(tried), "the error reveals the key: {output}");
    }
    assert_eq!(server.call("POST", "/swarm/unlock", "{").await.status, 400);
    assert_eq!(unlock(&server, &right).await, (200, String::new()));
    assert_eq!(key(&server).await, right);
    assert_eq!(unlock(&server, &right).await.0, 409);
    // Workers and nodes outside a swarm cannot be unlocked.
    fake.local(|local| local.is_manager = false);
    assert_eq!(unlock(&server, &right).await.0, 503);
    server.call("POST", "/swarm/leave?force=1", "").await;
    assert_eq!(unlock(&server, &right).await, (503, "This node is not part of a swarm".into()));
}

/// Runs `program` with `input` on stdin. Returns whether it succeeded, and its combined output.
async fn run(server: &Server, program: &str, args: &[&str], input: &str) -> (bool, String) {
    let mut command = tokio::process::Command::new(program);
    let host = format!("unix://{}", server.socket().display());
    command.args(args).env("DOCKER_HOST", host).env("DOCKER_CONFIG", server.dir.path());
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
    let mut child = command.spawn().unwrap();
    child.stdin.take().unwrap().write_all(input.as_bytes()).await.ok();
    let output =
        tokio::time::timeout(Duration::from_secs(60), child.wait_with_output()).await.unwrap().unwrap();
    let text = [output.stdout, output.stderr].concat();
    (output.status.success(), String::from_utf8(text).unwrap())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the Docker CLI"]
async fn docker_cli_enables_autolock_rotates_key_and_unlocks() {
    let fake = Fake::inactive();
    let server = Server::start(&fake, None).await;
    let docker = async |args: &[&str], input: &str| run(&server, "docker", args, input).await;
    let (started, output) =
        docker(&["swarm", "init", "--autolock", "--advertise-addr", "10.1.1.1"], "").await;
    let first = key(&server).await;
    assert!(started && output.contains(&first) && first.starts_with("SWMKEY-1-"), "{output}");
    let (_, shown) = docker(&["swarm", "unlock-key", "--quiet"], "").await;
    assert_eq!(shown.trim(), first);
    let (rotated, output) = docker(&["swarm", "unlock-key", "--rotate"], "").await;
    let second = key(&server).await;
    assert!(rotated && output.contains(&second) && second != first, "{output}");
    let (_, output) = docker(&["swarm", "unlock"], &second).await;
    assert!(output.contains("swarm is not locked"), "{output}");
    fake.restart_locked();
    let (_, output) = docker(&["info", "--format", "{{.Swarm.LocalNodeState}}"], "").await;
    assert_eq!(output.trim(), "locked");
    let (listed, output) = docker(&["node", "ls"], "").await;
    assert!(!listed && output.contains("docker swarm unlock"), "{output}");
    let (unlocked, output) = docker(&["swarm", "unlock"], &format!("{first}\n")).await;
    assert!(!unlocked && output.contains("invalid key provided"), "{output}");
    let (unlocked, output) = docker(&["swarm", "unlock"], &format!("{second}\n")).await;
    assert!(unlocked, "{output}");
    let (off, output) = docker(&["swarm", "update", "--autolock=false"], "").await;
    assert!(off && key(&server).await.is_empty(), "{output}");
    let (rotated, output) = docker(&["swarm", "unlock-key", "--rotate"], "").await;
    assert!(!rotated && output.contains("autolock is not turned on"), "{output}");
    let (on, output) = docker(&["swarm", "update", "--autolock=true"], "").await;
    assert!(on && output.contains(&key(&server).await), "{output}");
}
