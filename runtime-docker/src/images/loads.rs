//! Keeps tasks from using a loaded image until it is on disk.
//!
//! The engine syncs its record of a layer, but not the layer's files. After a power loss, it would
//! use empty files for good. Therefore, each load is recorded first, and the record is dropped once
//! the engine's file system is synced. An image whose record an earlier daemon has left is removed,
//! so that it is loaded again.

use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::path::PathBuf;

use bollard::Docker;
use bollard::query_parameters::RemoveImageOptionsBuilder;
use parking_lot::Mutex;
use shoal_agent::task::ControllerError;
use shoal_model::Digest;

use super::transfer::{TransferError, engine_directory};
use super::{Inspected, inspect};
use crate::call::{CHANGE_TIMEOUT, within};
use crate::durable::Stored;

/// Maximum number of records. They remain if an image is not requested again.
const RECORDS_MAX: usize = 32;

/// The IDs that an image can have, depending on the engine's image store.
type Ids = Vec<String>;

#[derive(Default)]
pub(crate) struct Loads {
    /// The images whose load has begun and that may not be on disk, oldest first.
    unsynced: Stored<Vec<Ids>>,
    /// Those of `unsynced` whose files may be damaged already.
    interrupted: Mutex<BTreeSet<Ids>>,
    /// Held from the inspection of an image until its record is dropped.
    settling: tokio::sync::Mutex<()>,
}

impl Loads {
    pub(crate) fn open(file: PathBuf) -> Self {
        let unsynced = Stored::<Vec<Ids>>::open(file);
        let interrupted = unsynced.lock().iter().cloned().collect();

        Self { unsynced, interrupted: Mutex::new(interrupted), ..Self::default() }
    }

    /// Runs `load`, which returns the local ID of an image, and returns once that is on disk.
    pub(super) async fn run(
        &self,
        docker: &Docker,
        ids: &[Digest],
        load: impl Future<Output = Result<String, TransferError>>,
    ) -> Result<String, TransferError> {
        // The new image must not share the layers of a damaged one.
        self.settle(docker).await?;

        let ids: Ids = ids.iter().map(Digest::to_string).collect();
        if find(docker, &ids).await?.is_some() {
            return load.await;
        }

        self.record(&ids).await?;
        let id = load.await?;

        // After an interrupted load, the engine reuses the layers that it had finished. Only the
        // removal of an image deletes them.
        let _settling = self.settling.lock().await;
        match inspect(docker, &id).await? {
            Some(image) if self.keep(docker, &ids, &image).await? => Ok(id),
            _ => Err(ControllerError::Unavailable("loading the image again after a restart".into()).into()),
        }
    }

    /// Returns whether all loaded images are on disk.
    pub(super) fn is_settled(&self) -> bool {
        self.unsynced.lock().is_empty()
    }

    /// Syncs or removes each image that has a record.
    pub(super) async fn settle(&self, docker: &Docker) -> Result<(), ControllerError> {
        let _settling = self.settling.lock().await;
        let records = self.unsynced.lock().clone();

        for ids in records {
            if let Some(image) = find(docker, &ids).await? {
                self.keep(docker, &ids, &image).await?;
            }
        }
        Ok(())
    }

    async fn record(&self, ids: &Ids) -> Result<(), ControllerError> {
        {
            let mut unsynced = self.unsynced.lock();
            unsynced.retain(|other| other != ids);
            unsynced.push(ids.clone());

            let excess = unsynced.len().saturating_sub(RECORDS_MAX);
            unsynced.drain(..excess);
        }
        self.save().await
    }

    /// Syncs a recorded image, or removes it if it may be damaged. Returns whether it is kept.
    async fn keep(&self, docker: &Docker, ids: &Ids, image: &Inspected) -> Result<bool, ControllerError> {
        let is_interrupted = self.interrupted.lock().contains(ids);
        let is_kept = !(is_interrupted && remove(docker, image).await?);

        if is_kept && let Err(error) = sync_layers(docker).await {
            // The kernel reports a failed write only once, so the next sync would succeed.
            self.interrupted.lock().insert(ids.clone());
            return Err(ControllerError::Unavailable(format!("failed to write the image to disk: {error}")));
        }

        self.interrupted.lock().remove(ids);
        self.unsynced.lock().retain(|other| other != ids);
        self.save().await?;
        Ok(is_kept)
    }

    async fn save(&self) -> Result<(), ControllerError> {
        self.unsynced.save().await.map_err(|error| {
            ControllerError::Unavailable(format!("failed to record the load of an image: {error}"))
        })
    }
}

async fn find(docker: &Docker, ids: &Ids) -> Result<Option<Inspected>, ControllerError> {
    for id in ids {
        if let Some(image) = inspect(docker, id).await? {
            return Ok(Some(image));
        }
    }
    Ok(None)
}

/// Removes an image, unless someone else has named or used it since. Returns whether it is gone.
async fn remove(docker: &Docker, image: &Inspected) -> Result<bool, ControllerError> {
    if !image.references.is_empty() {
        return Ok(false);
    }

    let options = RemoveImageOptionsBuilder::default().noprune(true).build();
    match within(CHANGE_TIMEOUT, docker.remove_image(&image.id, Some(options), None)).await {
        Err(failure) if failure.status() == Some(409) => Ok(false),
        Err(failure) if failure.status() != Some(404) => Err(failure.unavailable()),
        _ => {
            tracing::info!(image = image.id, "removed an image whose load was interrupted");
            Ok(true)
        }
    }
}

/// Syncs the file system of the engine's layers, if this process can access it.
async fn sync_layers(docker: &Docker) -> io::Result<()> {
    let Some(directory) = engine_directory(docker).await else { return Ok(()) };
    let sync = move || File::open(directory).map_or(Ok(()), rustix::fs::syncfs);

    Ok(tokio::task::spawn_blocking(sync).await??)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use serde_json::json;
    use tempfile::TempDir;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::UnixListener;

    use super::*;

    const ID: Digest = Digest([1; 32]);

    /// A node whose engine can have the image `ID`.
    struct Node {
        directory: TempDir,
        docker: Docker,
        /// The tags of the image, if the engine has it.
        image: Arc<Mutex<Option<Vec<&'static str>>>>,
    }

    impl Node {
        fn new() -> Self {
            let directory = tempfile::tempdir().unwrap();
            let path = directory.path().join("engine.sock").display().to_string();
            let image = Arc::default();
            tokio::spawn(serve(UnixListener::bind(&path).unwrap(), Arc::clone(&image)));

            let docker = crate::socket::client(&path, 60).unwrap();
            Self { directory, docker, image }
        }

        fn start_daemon(&self) -> Loads {
            Loads::open(self.directory.path().join("loads.json"))
        }

        async fn load(&self, loads: &Loads) -> Result<String, TransferError> {
            let load = async {
                *self.image.lock() = Some(Vec::new());
                Ok(ID.to_string())
            };
            loads.run(&self.docker, &[ID], load).await
        }

        /// Returns whether the engine still has the image once `loads` is settled.
        async fn keeps_image(&self, loads: &Loads) -> bool {
            loads.settle(&self.docker).await.unwrap();
            assert!(loads.is_settled());

            self.image.lock().is_some()
        }

        /// Starts a load whose end the daemon does not see, and that leaves `image` in the engine.
        async fn interrupt_load(&self, loads: &Loads, image: Option<Vec<&'static str>>) {
            loads.run(&self.docker, &[ID], async { Err(TransferError::Timeout) }).await.unwrap_err();
            *self.image.lock() = image;
        }
    }

    async fn serve(listener: UnixListener, image: Arc<Mutex<Option<Vec<&'static str>>>>) {
        while let Ok((mut stream, _)) = listener.accept().await {
            let mut request = [0; 4096];
            let length = stream.read(&mut request).await.unwrap();
            let request = String::from_utf8_lossy(&request[..length]);

            let tags = if request.starts_with("DELETE") { image.lock().take() } else { image.lock().clone() };
            let (status, body) = match tags.filter(|_| request.contains("/images/")) {
                None => (404, json!({ "message": "not found" })),
                Some(_) if request.starts_with("DELETE") => (200, json!([])),
                Some(tags) => (200, json!({ "Id": ID.to_string(), "RepoTags": tags })),
            };

            let response = format!("HTTP/1.1 {status} -\r\nConnection: close\r\n\r\n{body}");
            stream.write_all(response.as_bytes()).await.unwrap();
        }
    }

    #[tokio::test]
    async fn finished_load_survives_a_restart() {
        let node = Node::new();
        node.load(&node.start_daemon()).await.unwrap();

        assert!(node.keeps_image(&node.start_daemon()).await);
    }

    #[tokio::test]
    async fn image_of_an_interrupted_load_is_removed_once() {
        let node = Node::new();
        node.interrupt_load(&node.start_daemon(), Some(Vec::new())).await;

        let loads = node.start_daemon();
        assert!(!node.keeps_image(&loads).await);

        node.load(&loads).await.unwrap();
        assert!(node.keeps_image(&node.start_daemon()).await);
    }

    #[tokio::test]
    async fn image_that_may_reuse_layers_of_an_interrupted_load_is_loaded_twice() {
        let node = Node::new();
        node.interrupt_load(&node.start_daemon(), None).await;

        let loads = node.start_daemon();
        assert!(matches!(node.load(&loads).await, Err(TransferError::Unavailable(_))));
        assert!(node.image.lock().is_none());

        node.load(&loads).await.unwrap();
    }

    #[tokio::test]
    async fn load_that_ends_late_is_synced_and_kept() {
        let node = Node::new();
        let loads = node.start_daemon();
        node.interrupt_load(&loads, Some(Vec::new())).await;

        assert!(node.keeps_image(&loads).await);
        assert!(node.keeps_image(&node.start_daemon()).await);
    }

    #[tokio::test]
    async fn image_of_the_user_is_never_removed() {
        let tagged_later = Node::new();
        tagged_later.interrupt_load(&tagged_later.start_daemon(), Some(vec!["app:1"])).await;

        let present_before = Node::new();
        *present_before.image.lock() = Some(Vec::new());
        present_before.interrupt_load(&present_before.start_daemon(), Some(Vec::new())).await;

        for node in [tagged_later, present_before] {
            assert!(node.keeps_image(&node.start_daemon()).await);
        }
    }
}
