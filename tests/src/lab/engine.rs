//! Selects the Docker Engine that a host runs.

use std::path::PathBuf;

use anyhow::{Context, Result, bail, ensure};
use serde_json::{Map, Value, json};

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum ImageStore {
    #[default]
    Classic,
    Containerd,
}

/// The Docker Engine setup of a host. Defaults to the installed engine with the classic image
/// store.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Engine {
    /// A directory with `dockerd` and its helper programs, searched before `PATH`.
    pub bin_dir: Option<PathBuf>,
    pub image_store: ImageStore,
    /// The engine's `node-generic-resources`, such as `gpu=A` or `ssd=3`.
    pub generic_resources: Vec<String>,
    /// Further entries of the engine's `daemon.json`.
    pub settings: Map<String, Value>,
}

impl Engine {
    /// Reads `SHOAL_LAB_ENGINE` and `SHOAL_LAB_IMAGE_STORE`.
    pub fn from_env() -> Result<Self> {
        let bin_dir = std::env::var_os("SHOAL_LAB_ENGINE").map(PathBuf::from);
        if let Some(dir) = &bin_dir {
            ensure!(
                dir.is_absolute() && dir.join("dockerd").is_file(),
                "invalid SHOAL_LAB_ENGINE {dir:?}: expected the absolute path of a directory with dockerd"
            );
        }
        let image_store = match std::env::var("SHOAL_LAB_IMAGE_STORE").as_deref() {
            Err(_) | Ok("classic") => ImageStore::Classic,
            Ok("containerd") => ImageStore::Containerd,
            Ok(other) => bail!("invalid SHOAL_LAB_IMAGE_STORE {other:?}: expected classic or containerd"),
        };
        Ok(Self { bin_dir, image_store, ..Self::default() })
    }

    /// Returns the `PATH` for the engine, with `bin_dir` first.
    pub(super) fn path(&self) -> Result<String> {
        let path = std::env::var("PATH").context("failed to read PATH")?;
        Ok(self.bin_dir.iter().fold(path, |path, dir| format!("{}:{path}", dir.display())))
    }

    /// Returns the content of the engine's `daemon.json`.
    pub(super) fn config(&self) -> Value {
        let mut config = match self.image_store {
            ImageStore::Classic => json!({"storage-driver": "overlay2"}),
            ImageStore::Containerd => json!({"features": {"containerd-snapshotter": true}}),
        };
        if !self.generic_resources.is_empty() {
            config["node-generic-resources"] = json!(self.generic_resources);
        }
        for (name, value) in &self.settings {
            config[name] = value.clone();
        }
        config
    }

    /// Checks that the engine's `/info` reports the selected image store, because old engines
    /// silently ignore the setting.
    pub(super) fn verify(&self, info: &Value) -> Result<()> {
        let uses_containerd = info["DriverStatus"].to_string().contains("io.containerd.snapshotter");
        ensure!(
            uses_containerd == (self.image_store == ImageStore::Containerd),
            "engine {} does not use the {:?} image store",
            info["ServerVersion"],
            self.image_store
        );
        Ok(())
    }
}
