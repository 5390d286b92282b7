//! Finds the engine's socket, which has another path while Shoal's relay serves the configured one.
//!
//! The relay can start and stop at any time, so the path is looked up for each connection.

use std::ops::Deref;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::time::Duration;
use std::{fs, io};

use bollard::Docker;
use shoal_model::labels::MOVED_ENGINE_EXTENSION;
use tokio::net::UnixStream;

/// Added to the path of the engine's socket for the second link to the relay's socket.
pub const RELAY_EXTENSION: &str = "shoal";

/// Connects to the engine that was configured with the path `socket`, bypassing the relay.
///
/// # Errors
/// Fails if the engine is not listening.
pub async fn connect_engine(socket: &Path) -> io::Result<UnixStream> {
    let moved = moved_path(socket);
    UnixStream::connect(moved.as_deref().unwrap_or(socket)).await
}

/// Returns the device and the inode of a file.
#[must_use]
pub fn file_id(path: &Path) -> Option<(u64, u64)> {
    fs::metadata(path).ok().map(|file| (file.dev(), file.ino()))
}

/// Returns the engine's path if `socket` is the relay's. That the other path exists proves nothing,
/// because a killed relay leaves it behind.
fn moved_path(socket: &Path) -> Option<PathBuf> {
    let socket = socket.canonicalize().ok()?;
    let relay = file_id(&socket.with_added_extension(RELAY_EXTENSION))?;

    (file_id(&socket)? == relay).then(|| socket.with_added_extension(MOVED_ENGINE_EXTENSION))
}

/// Creates a client whose requests name no API version, so that each engine uses its own.
/// `Docker::connect_with_unix` would name bollard's version, which all older engines reject.
pub(crate) fn client(socket: &str, timeout_secs: u64) -> Result<Docker, bollard::errors::Error> {
    let host = format!("unix://{}", socket.trim_start_matches("unix://"));
    Ok(Docker::connect_with_host(&host)?.with_timeout(Duration::from_secs(timeout_secs)))
}

/// Dereferences to a client for the engine's current path. A [`Docker`] has a fixed path, so keep
/// one only for a single operation.
#[derive(Debug)]
pub(crate) struct EngineClient {
    socket: PathBuf,
    configured: Docker,
    moved: OnceLock<Docker>,
}

impl EngineClient {
    pub(crate) fn new(socket: &str, timeout_secs: u64) -> Result<Self, bollard::errors::Error> {
        let configured = client(socket, timeout_secs)?;
        Ok(Self { socket: socket.into(), configured, moved: OnceLock::new() })
    }

    fn moved(&self) -> Option<&Docker> {
        let path = moved_path(&self.socket)?;
        if let Some(docker) = self.moved.get() {
            return Some(docker);
        }

        let client = Self::new(path.to_str()?, self.configured.timeout().as_secs()).ok()?;
        Some(self.moved.get_or_init(|| client.configured))
    }
}

impl Deref for EngineClient {
    type Target = Docker;

    fn deref(&self) -> &Docker {
        self.moved().unwrap_or(&self.configured)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncBufReadExt as _, BufReader};
    use tokio::net::UnixListener;

    use super::*;

    async fn assert_reaches(client: &EngineClient, engine: &UnixListener) {
        let _stream = connect_engine(&client.socket).await.unwrap();
        engine.accept().await.unwrap();

        tokio::select! {
            biased;
            _ = engine.accept() => {}
            result = client.ping() => panic!("the request missed the engine: {result:?}"),
        }
    }

    #[tokio::test]
    async fn requests_name_no_api_version() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("s");
        let engine = UnixListener::bind(&path).unwrap();
        let client = EngineClient::new(path.to_str().unwrap(), 60).unwrap();

        let request_line = async {
            let (stream, _) = engine.accept().await.unwrap();
            BufReader::new(stream).lines().next_line().await.unwrap().unwrap()
        };
        let (line, _) = tokio::join!(request_line, client.info());
        assert_eq!(line, "GET /info HTTP/1.1");
    }

    #[tokio::test]
    async fn connections_follow_the_engines_socket() {
        let dir = tempfile::tempdir().unwrap();
        let [path, moved, relay] = ["s", "s.engine", "s.shoal"].map(|name| dir.path().join(name));
        let engine = UnixListener::bind(&path).unwrap();
        let client = EngineClient::new(path.to_str().unwrap(), 60).unwrap();

        fs::rename(&path, &moved).unwrap();
        fs::write(&relay, "").unwrap();
        fs::hard_link(&relay, &path).unwrap();
        assert_reaches(&client, &engine).await;

        // A killed relay's files remain when the engine creates a new socket.
        fs::rename(&moved, &path).unwrap();
        fs::write(&moved, "").unwrap();
        assert_reaches(&client, &engine).await;
    }
}
