//! A node's copy of the ingress's routes and certificates, which it serves with or without a
//! leader.
//!
//! The cache on disk is encrypted with a key that is derived from the node's own. With autolock, a
//! manager's key is itself encrypted.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::rand::{SecureRandom as _, SystemRandom};
use serde::{Deserialize, Serialize};
use shoal_agent::mesh::{IngressChange, IngressConfig, IngressRoster, Origins, Perimeter};
use shoal_model::{Backoff, Secret};
use shoal_raft::disk::Disk;
use shoal_wire::tagged;
use tokio::sync::watch;

use crate::cache_file::{self, SAVE_BYTES_PER_SECOND};
use crate::files::{INGRESS, ORIGINS};
use crate::identity::StoredMember;
use crate::mesh::Mesh;
use crate::routing::ROUTES_FILE;

/// The delay that batches changes into one write, and that grows after a failure.
const SAVE_DELAY: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(30));
/// Timeout for the final write when the node stops.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Serialize, Deserialize)]
enum Stored {
    V1 { nonce: [u8; NONCE_LEN], sealed: Secret },
}

#[derive(Serialize, Deserialize)]
enum StoredOrigins {
    V1(Origins),
}

/// The content of the file.
#[derive(Default)]
struct Saved {
    config: IngressConfig,
    /// Identifies the key that encrypts it.
    key_tag: Vec<u8>,
}

pub struct LocalIngress {
    mesh: Arc<dyn Mesh>,
    disk: Arc<dyn Disk>,
    member: Arc<StoredMember>,
    config: watch::Sender<IngressConfig>,
    saved: tokio::sync::Mutex<Saved>,
    origins: watch::Sender<Origins>,
    saved_origins: tokio::sync::Mutex<Option<Origins>>,
}

/// Applies the cached origins. Without them, nothing that depends on them is served until a leader
/// sends them.
async fn restore_origins(mesh: &dyn Mesh, disk: &dyn Disk) -> Origins {
    let is_absent = disk.read(ORIGINS).await.is_err_and(|error| error.kind() == io::ErrorKind::NotFound);
    if let Some(StoredOrigins::V1(cached)) = cache_file::load(disk, ORIGINS).await {
        mesh.set_origins(&cached);
        return cached;
    }

    // Version 0.3 caches routes without origins, and an upgrade must not interrupt them.
    if is_absent && disk.read(ROUTES_FILE).await.is_ok() {
        return Origins::default();
    }

    if !is_absent {
        mesh.set_ingress(&IngressConfig::default());
        if let Err(error) = disk.remove(INGRESS).await {
            tracing::warn!(%error, "failed to remove the cached HTTP routes");
        }
    }

    let closed = Origins { ingress_nodes: Some([].into()), ..Origins::default() };
    mesh.set_origins(&closed);
    closed
}

impl LocalIngress {
    /// Starts serving the cached configuration, if there is one.
    pub(crate) async fn start(
        mesh: Arc<dyn Mesh>,
        disk: Arc<dyn Disk>,
        member: Arc<StoredMember>,
    ) -> Arc<Self> {
        let origins = restore_origins(&*mesh, &*disk).await;

        let ingress = Self {
            mesh,
            disk,
            member,
            config: watch::Sender::default(),
            saved: Default::default(),
            saved_origins: Default::default(),
            origins: watch::Sender::new(origins),
        };

        if let Some(cached) = ingress.load().await {
            tracing::info!(routes = cached.routes.len(), "serving cached HTTP routes");
            ingress.mesh.set_ingress(&cached);
            ingress.config.send_replace(cached.clone());
            *ingress.saved.lock().await = Saved { config: cached, key_tag: ingress.key_tag() };
        }
        Arc::new(ingress)
    }

    /// Applies an update from the leader. Returns whether this node serves the ingress.
    pub(crate) fn update(&self, changes: Vec<IngressChange>, roster: Option<IngressRoster>) -> bool {
        if let Some(roster) = roster {
            self.change_origins(|origins| origins.set_roster(roster));
        }

        self.config.send_modify(|config| config.apply(changes));
        let config = self.config.borrow();
        self.mesh.set_ingress(&config);
        config.listeners.is_some()
    }

    pub(crate) fn set_perimeter(&self, perimeter: &Perimeter) {
        self.change_origins(|origins| origins.set_perimeter(perimeter));
    }

    fn change_origins(&self, change: impl FnOnce(&mut Origins)) {
        self.origins.send_modify(change);
        self.mesh.set_origins(&self.origins.borrow());
    }

    fn key(&self) -> io::Result<LessSafeKey> {
        let key = self.member.credentials.lock().derive_key("ingress cache");
        UnboundKey::new(&CHACHA20_POLY1305, key.as_ref())
            .map(LessSafeKey::new)
            .map_err(|_| io::Error::other("invalid key"))
    }

    fn key_tag(&self) -> Vec<u8> {
        self.member.credentials.lock().derive_key("ingress cache tag").as_ref().to_vec()
    }

    async fn load(&self) -> Option<IngressConfig> {
        let Stored::V1 { nonce, mut sealed } = cache_file::load(&*self.disk, INGRESS).await?;
        let opened =
            self.key().ok()?.open_in_place(Nonce::assume_unique_for_key(nonce), Aad::empty(), &mut sealed.0);
        let config = opened.ok().and_then(|content| tagged::decode(content).ok());
        if config.is_none() {
            tracing::warn!("failed to decrypt the cached HTTP routes; waiting for a leader");
            let _ = self.disk.remove(INGRESS).await;
        }
        config
    }

    fn seal(&self, config: &IngressConfig) -> io::Result<Stored> {
        let failed = |_| io::Error::other("failed to encrypt the file");
        let mut nonce = [0; NONCE_LEN];
        SystemRandom::new().fill(&mut nonce).map_err(failed)?;

        let mut sealed = tagged::encode_oldest(config).map_err(io::Error::other)?;
        self.key()?
            .seal_in_place_append_tag(Nonce::assume_unique_for_key(nonce), Aad::empty(), &mut sealed)
            .map_err(failed)?;

        Ok(Stored::V1 { nonce, sealed: Secret(sealed) })
    }

    /// Writes the caches that have changed, and returns the number of bytes.
    async fn save(&self) -> io::Result<usize> {
        let origins = self.save_origins().await;
        Ok(self.save_config().await? + origins?)
    }

    async fn save_origins(&self) -> io::Result<usize> {
        let mut saved = self.saved_origins.lock().await;
        let origins = self.origins.borrow().clone();
        if saved.as_ref() == Some(&origins) {
            return Ok(0);
        }

        let bytes = cache_file::save(&*self.disk, ORIGINS, StoredOrigins::V1(origins.clone())).await?;
        *saved = Some(origins);
        Ok(bytes)
    }

    /// Writes the cache if the configuration or the node's key has changed. Returns the number of
    /// bytes.
    async fn save_config(&self) -> io::Result<usize> {
        let mut saved = self.saved.lock().await;
        let config = self.config.borrow().clone();
        let key_tag = self.key_tag();
        if config == saved.config && (key_tag == saved.key_tag || config.listeners.is_none()) {
            return Ok(0);
        }

        let bytes = match config.listeners {
            None => self.disk.remove(INGRESS).await.map(|()| 0)?,
            Some(_) => cache_file::save(&*self.disk, INGRESS, self.seal(&config)?).await?,
        };

        *saved = Saved { config, key_tag };
        Ok(bytes)
    }

    /// Keeps the cache up to date. Runs until it is cancelled.
    pub(crate) async fn run_cache_writer(self: Arc<Self>) {
        let mut config = self.config.subscribe();
        let mut origins = self.origins.subscribe();
        let mut renewals = self.member.trust.subscribe();
        config.mark_changed();

        loop {
            tokio::select! {
                biased;
                _ = config.changed() => {}
                _ = origins.changed() => {}
                _ = renewals.changed() => {}
            }

            let mut backoff = SAVE_DELAY;
            let bytes = loop {
                tokio::time::sleep(backoff.next_delay()).await;
                match self.save().await {
                    Ok(bytes) => break bytes,
                    Err(error) => {
                        tracing::warn!(%error, "failed to write the cache of HTTP routes; retrying")
                    }
                }
            };

            tokio::time::sleep(Duration::from_secs_f64(bytes as f64 / SAVE_BYTES_PER_SECOND)).await;
        }
    }

    /// Writes pending changes before the node stops.
    pub(crate) async fn flush(&self) {
        let saved = tokio::time::timeout(FLUSH_TIMEOUT, self.save()).await;
        if let Err(error) = saved.unwrap_or_else(|elapsed| Err(elapsed.into())) {
            tracing::warn!(%error, "failed to write the cache of HTTP routes");
        }
    }
}
