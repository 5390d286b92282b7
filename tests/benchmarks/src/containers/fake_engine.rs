//! A fake Docker engine that creates and lists containers in memory. It ignores list filters.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::sync::Arc;
use std::thread;

use anyhow::{Context, Result};
use parking_lot::Mutex;
use serde_json::{Value, json};

const IMAGE_ID: &str = "sha256:1111111111111111111111111111111111111111111111111111111111111111";

struct Engine {
    number: usize,
    /// The JSON list entry of each container.
    containers: Mutex<Vec<String>>,
}

/// Serves on `socket` until the process exits. `number` makes the container IDs unique.
pub(crate) fn start(socket: &Path, number: usize) -> Result<()> {
    let listener = UnixListener::bind(socket)?;
    let engine = Arc::new(Engine { number, containers: Mutex::default() });
    thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            let engine = Arc::clone(&engine);
            thread::spawn(move || engine.serve(&stream));
        }
    });
    Ok(())
}

impl Engine {
    /// Responds to requests until the connection is closed.
    fn serve(&self, mut stream: &UnixStream) -> Result<()> {
        let mut reader = BufReader::new(stream);
        loop {
            let lines = (&mut reader).lines().map_while(Result::ok);
            let head: Vec<_> = lines.take_while(|line| !line.is_empty()).collect();
            let target = head.first().and_then(|line| line.split(' ').nth(1)).context("no request")?;
            let length = |line: &String| line.to_lowercase().strip_prefix("content-length: ")?.parse().ok();
            let mut body = vec![0; head.iter().find_map(length).unwrap_or(0)];
            reader.read_exact(&mut body)?;
            let Some((status, body)) = self.respond(target, &body) else {
                stream.write_all(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n")?;
                continue;
            };
            let start = format!("HTTP/1.1 {status} -\r\nApi-Version: 1.44\r\nContent-Length: {}", body.len());
            stream.write_all(format!("{start}\r\n\r\n{body}").as_bytes())?;
            if head.iter().any(|line| line.ends_with("HTTP/1.0") || line == "Connection: close") {
                return Ok(());
            }
        }
    }

    /// Returns the status and body, or `None` for the event stream, which stays empty.
    fn respond(&self, target: &str, body: &[u8]) -> Option<(u16, String)> {
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        let segments: Vec<_> =
            path.split('/').filter(|it| !it.is_empty() && !it.starts_with("v1.")).collect();
        let (status, body) = match segments[..] {
            ["events"] => return None,
            ["containers", "json"] => return Some((200, format!("[{}]", self.containers.lock().join(",")))),
            ["containers", "create"] => (201, self.create(query, &serde_json::from_slice(body).ok()?)),
            ["_ping" | "version"] => (200, json!({"ApiVersion": "1.44", "MinAPIVersion": "1.24"})),
            ["info"] => (
                200,
                json!({"OSType": "linux", "Architecture": "x86_64", "NCPU": 8, "MemTotal": 1_u64 << 34}),
            ),
            ["images", _, "json"] => {
                (200, json!({"Id": IMAGE_ID, "Size": 1, "Os": "linux", "Architecture": "amd64"}))
            }
            ["networks"] | ["images", "json"] => (200, json!([])),
            _ => (404, json!({"message": "not found"})),
        };
        Some((status, body.to_string()))
    }

    /// Adds a running container with the fields that a real engine lists.
    fn create(&self, query: &str, request: &Value) -> Value {
        let name = query.split('&').find_map(|pair| pair.strip_prefix("name=")).unwrap_or_default();
        let mut containers = self.containers.lock();
        let id = format!("{:06x}{:06x}{:052}", self.number, containers.len(), 0);
        let network = json!({
            "IPAMConfig": null, "Links": null, "Aliases": null, "DriverOpts": null, "NetworkID": id,
            "EndpointID": id, "Gateway": "172.17.0.1", "IPAddress": "172.17.0.2", "IPPrefixLen": 16,
            "IPv6Gateway": "", "GlobalIPv6Address": "", "GlobalIPv6PrefixLen": 0,
            "MacAddress": "02:42:ac:11:00:02",
        });
        let entry = json!({
            "Id": id, "Names": [format!("/{name}")], "Image": request["Image"], "ImageID": IMAGE_ID,
            "Command": "sleep 1d", "Created": 1_700_000_000 + containers.len(), "Ports": [],
            "Labels": request["Labels"], "State": "running", "Status": "Up 2 hours", "Mounts": [],
            "HostConfig": {"NetworkMode": "bridge"}, "NetworkSettings": {"Networks": {"bridge": network}},
        });
        containers.push(entry.to_string());
        json!({"Id": id, "Warnings": []})
    }
}
