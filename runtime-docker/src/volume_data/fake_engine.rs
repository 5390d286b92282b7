//! An engine for tests that has volumes, in a real directory, but runs no containers.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use serde_json::{Value, json};
use shoal_model::NodeId;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::UnixListener;

use super::VolumeData;
use crate::socket::EngineClient;

const LABELS_FILE: &str = "labels.json";
/// Files in the data directory, with the list of containers and the details of any one.
pub(super) const LISTED_FILE: &str = "listed.json";
pub(super) const INSPECTED_FILE: &str = "inspected.json";
/// A file with the number of requests until the one that fails. It is then deleted.
pub(super) const COUNTDOWN_FILE: &str = "countdown";

/// Starts an engine whose data directory is `engine` in `dir`.
pub(super) fn start(dir: &Path) -> VolumeData {
    let socket = dir.join("socket").display().to_string();
    fs::create_dir_all(dir.join("engine/volumes")).unwrap();
    tokio::spawn(serve(UnixListener::bind(&socket).unwrap(), dir.join("engine")));

    let docker = Arc::new(EngineClient::new(&socket, 60).unwrap());
    VolumeData::new(docker, NodeId::default(), Arc::default(), None)
}

fn describe(volume: &Path) -> Value {
    let labels = fs::read(volume.join(LABELS_FILE)).map(|it| serde_json::from_slice(&it).unwrap());
    json!({
        "Name": volume.file_name().unwrap().to_str(), "Driver": "local", "Mountpoint": volume.join("_data"),
        "Labels": labels.unwrap_or_else(|_| json!({})), "Options": {}, "Scope": "local",
    })
}

fn respond(engine: &Path, method: &str, path: &str, body: &Value) -> (u16, Value) {
    let resource = path.rsplit('/').next().unwrap();
    let volumes = engine.join("volumes");
    let volume = volumes.join(body["Name"].as_str().unwrap_or(resource));

    match (method, resource) {
        (_, "info") => return (200, json!({"DockerRootDir": engine})),
        (_, "version") => return (200, json!({"ApiVersion": "1.41"})),
        (_, "json") => {
            let file = if path.ends_with("/containers/json") { LISTED_FILE } else { INSPECTED_FILE };
            let saved = fs::read(engine.join(file)).map(|it| serde_json::from_slice(&it).unwrap());
            return (200, saved.unwrap_or_else(|_| json!([])));
        }
        _ if path.contains("/containers/") => return (404, json!({"message": "no such container"})),
        ("GET", "volumes") => {
            let all = fs::read_dir(volumes).unwrap().map(|entry| describe(&entry.unwrap().path()));
            return (200, json!({"Volumes": Vec::from_iter(all)}));
        }
        ("POST", _) if !volume.exists() => {
            fs::create_dir_all(volume.join("_data")).unwrap();
            fs::write(volume.join(LABELS_FILE), body["Labels"].to_string()).unwrap();
        }
        _ if !volume.exists() => return (404, json!({"message": "no such volume"})),
        ("DELETE", _) => fs::remove_dir_all(&volume).unwrap(),
        _ => {}
    }
    (200, describe(&volume))
}

fn fails_now(engine: &Path) -> bool {
    let file = engine.join(COUNTDOWN_FILE);
    let Ok(count) = fs::read_to_string(&file) else { return false };

    match count.parse::<usize>().unwrap().checked_sub(1) {
        Some(left) => fs::write(file, left.to_string()).unwrap(),
        None => fs::remove_file(file).unwrap(),
    }
    count == "0"
}

async fn serve(listener: UnixListener, engine: PathBuf) {
    while let Ok((stream, _)) = listener.accept().await {
        let (mut stream, mut head) = (BufReader::new(stream), String::new());
        while stream.read_line(&mut head).await.unwrap() > "\r\n".len() {}
        let length = head.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
        let mut body = vec![0; length.unwrap_or_default()];
        stream.read_exact(&mut body).await.unwrap();

        let words: Vec<_> = head.split([' ', '?']).collect();
        let body: Value = serde_json::from_slice(&body).unwrap_or_default();
        let (status, body) = if fails_now(&engine) {
            (500, json!({"message": "injected failure"}))
        } else {
            respond(&engine, words[0], words[1], &body)
        };
        let response = format!("HTTP/1.1 {status} Status\r\nConnection: close\r\n\r\n{body}");
        stream.write_all(response.as_bytes()).await.unwrap();
    }
}

#[tokio::test]
async fn exited_container_that_is_listed_as_running_does_not_use_its_volume() {
    let dir = tempfile::tempdir().unwrap();
    let data = start(dir.path());
    let respond =
        |file, body: Value| fs::write(dir.path().join("engine").join(file), body.to_string()).unwrap();
    respond(LISTED_FILE, json!([{"Id": "a", "State": "running", "Mounts": [{"Name": "data", "RW": true}]}]));

    for is_running in [true, false] {
        respond(INSPECTED_FILE, json!({"State": {"Running": is_running}}));

        let writers = data.writers("data").await.unwrap();
        assert_eq!(Vec::from_iter(writers.iter().map(super::writers::is_running)), [is_running]);
        assert_eq!(data.require_unused("data", false).await.is_err(), is_running);
    }
}
