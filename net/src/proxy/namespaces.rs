//! The host's overlay and ingress namespaces.
//!
//! They are mounted in the host's directory, so that containers keep their interfaces even if all of
//! Shoal's processes are killed.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use super::{Config, dirs};
use crate::handover::{self, Inheritable};
use crate::host::namespace::Namespace;
use crate::{driver, mesh, overlay};

const OVERLAY: &str = "overlay.ns";
const INGRESS: &str = "ingress.ns";

pub(super) struct Namespaces {
    pub(super) dir: PathBuf,
    pub(super) overlay: Inheritable<Namespace>,
    pub(super) ingress: Option<Inheritable<Namespace>>,
    /// Every proxy on this host holds a shared lock.
    users: File,
}

impl Namespaces {
    /// Opens the namespaces that a node needs, and creates those that do not exist.
    pub(super) fn open(config: Option<&Config>) -> io::Result<Self> {
        let dir = dirs::host_dir()?;
        let (users, creating) =
            (File::create(dir.join("users.lock"))?, File::create(dir.join("create.lock"))?);
        users.lock_shared()?;
        creating.lock()?;
        let overlay = open(&dir, OVERLAY, overlay::prepare)?;
        if let Some(config) = config.filter(|config| !config.shares_host()) {
            overlay.enter(|| overlay::prepare_tunnel(config.node))?;
        }
        let ingress =
            config.is_some_and(Config::owns_host).then(|| open(&dir, INGRESS, mesh::prepare_ingress));
        Ok(Self { overlay, ingress: ingress.transpose()?, dir, users })
    }

    /// Leaves the decision to remove the namespaces to other proxies.
    pub(super) fn disown(&self) {
        let _ = self.users.unlock();
    }

    /// Removes the namespaces, unless a container or another proxy uses them.
    pub(super) fn remove(self) {
        if self.users.try_lock().is_ok() && !driver::is_in_use(&self.dir) {
            [OVERLAY, INGRESS].into_iter().for_each(|name| Namespace::unpin(&self.dir.join(name)));
        }
    }
}

fn open(dir: &Path, name: &str, prepare: fn() -> io::Result<()>) -> io::Result<Inheritable<Namespace>> {
    let path = dir.join(name);
    let namespace = handover::open(name, || match Namespace::open(&path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            let namespace = Namespace::create()?;
            namespace.enter(prepare).map(|()| namespace)
        }
        opened => opened,
    })?;
    if let Err(error) = namespace.pin(&path) {
        let _ = fs::remove_file(&path);
        tracing::warn!(%error, "failed to mount a network namespace; containers lose their networks if the proxy is killed");
    }
    Ok(namespace)
}
