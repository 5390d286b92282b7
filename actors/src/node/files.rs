//! What a node keeps on disk besides its tasks and raft: its certificate, and what it remembers of itself and the managers.

use std::fs::DirBuilder;
use std::io;
use std::net::SocketAddr;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use ring::rand::{SecureRandom as _, SystemRandom};
use serde::{Deserialize, Serialize};
use shoal_core::model::NodeId;
use shoal_core::node_address::NodeAddress;
use shoal_net::RESET_KEY_BYTES;
use shoal_net::identity::{CA_FILE, CERT_FILE, Credentials, IdentityError, KEY_FILE};
use shoal_wire::codec;
use shoal_wire::v1::ManagerAddr;

use crate::disk::corrupt::{self, IDENTITY_REMEDY};
use crate::disk::{Disk, FileDisk};
use crate::raft::{KeyId, KeyRing, sealed_under};
use crate::routing::{ROUTES_FILE, RouteCache};
use crate::task_runner::RedbTaskStore;

/// The folder of the certificate.
const IDENTITY: &str = "identity";
const NODE: &str = "node.bin";
const RESET_KEY: &str = "reset.key";
const ADDRESS: &str = "address.bin";
const LISTEN: &str = "listen.bin";
const LISTEN_REMEDY: &str = "to recover, delete the file and set the address with --listen";
const CA_REMEDY: &str = "to recover, copy identity/ca.crt from another node of the cluster";

/// Files of a data folder. What is written comes to the disk in the order in which it was asked for, and no actor waits in a
/// system call for it.
pub(super) struct Files {
    root: PathBuf,
    disk: Arc<dyn Disk>,
}

/// What survives a restart.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Saved {
    /// Starts so far.
    pub(super) incarnation: u64,
    /// Managers as last known.
    pub(super) managers: Vec<ManagerAddr>,
    /// The address given at init or join, if one was.
    pub(super) advertise: Option<String>,
    /// Why the node is a member no longer, if so.
    pub(super) error: Option<String>,
}

/// A node's certificate and key as they are on the disk.
pub(super) struct StoredIdentity {
    /// For errors.
    path: PathBuf,
    key_and_cert: Vec<u8>,
    root: Vec<u8>,
}

impl StoredIdentity {
    /// Names the data key that it is under; none if it is in the clear.
    pub(super) fn under(&self) -> Option<KeyId> {
        sealed_under(&self.key_and_cert)
    }

    /// Read it; `keys`: what it is under.
    pub(super) fn open(&self, keys: Option<&KeyRing>) -> Result<Credentials, String> {
        let named = |error: &dyn std::fmt::Display| corrupt_file(&self.path, error, IDENTITY_REMEDY);
        let unsealed =
            keys.filter(|_| self.under().is_some()).map(|keys| keys.unseal(KEY_FILE, &self.key_and_cert));
        let unsealed = unsealed.transpose().map_err(|error| named(&error))?;
        let both = unsealed.as_ref().unwrap_or(&self.key_and_cert);
        let ca_path = self.path.with_file_name(CA_FILE);
        let credentials = Credentials::from_files(both, self.root.clone()).map_err(|error| match error {
            IdentityError::Root => corrupt_file(&ca_path, &error, CA_REMEDY),
            error => named(&error),
        })?;
        if !credentials.is_signed_by_root() {
            return Err(format!(
                "failed to verify the certificate in {} against {}: one of the files is corrupt; \
                 first copy identity/ca.crt from another node; otherwise, {IDENTITY_REMEDY}",
                self.path.display(),
                ca_path.display()
            ));
        }
        Ok(credentials)
    }
}

impl Files {
    /// Those of a folder, or of another disk.
    pub(super) fn new(root: &Path, disk: Option<Arc<dyn Disk>>) -> io::Result<Self> {
        let disk = match disk {
            Some(disk) => disk,
            None => {
                let disk = Arc::new(FileDisk::open(root)?);
                DirBuilder::new().recursive(true).mode(0o700).create(root.join(IDENTITY))?;
                disk
            }
        };
        Ok(Self { root: root.to_owned(), disk })
    }

    pub(super) fn root(&self) -> &Path {
        &self.root
    }

    pub(super) fn raft(&self) -> PathBuf {
        self.root.join("raft")
    }

    pub(super) fn tasks(&self) -> PathBuf {
        self.root.join(RedbTaskStore::FILE)
    }

    pub(super) fn route_cache(&self, node: NodeId) -> RouteCache {
        RouteCache { disk: Arc::clone(&self.disk), node }
    }

    /// The secret behind QUIC's stateless resets; made at the first start, and kept beyond any membership.
    pub(super) async fn reset_key(&self) -> io::Result<[u8; RESET_KEY_BYTES]> {
        let kept = self.read(RESET_KEY).await?;
        if let Some(key) = kept.as_deref().and_then(|bytes| bytes.try_into().ok()) {
            return Ok(key);
        }
        if kept.is_some() {
            tracing::warn!(name = RESET_KEY, "not a key: made anew");
        }
        let mut key = [0; RESET_KEY_BYTES];
        SystemRandom::new().fill(&mut key).map_err(|_| io::Error::other("the system has no randomness"))?;
        self.write(RESET_KEY, key.to_vec()).await?;
        Ok(key)
    }

    /// A file's content, if there is such a file. Errors name it.
    async fn read(&self, name: &str) -> io::Result<Option<Vec<u8>>> {
        match self.disk.read(name).await {
            Ok(bytes) => Ok(Some(bytes)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(self.named(name, &error)),
        }
    }

    async fn write(&self, name: &str, bytes: Vec<u8>) -> io::Result<()> {
        self.disk.replace(name, bytes).await.map_err(|error| self.named(name, &error))
    }

    fn named(&self, name: &str, error: &io::Error) -> io::Error {
        io::Error::new(error.kind(), format!("{}: {error}", self.root.join(name).display()))
    }

    fn corrupt(&self, name: &str, cause: &dyn std::fmt::Display, remedy: &str) -> io::Error {
        io::Error::new(io::ErrorKind::InvalidData, corrupt_file(&self.root.join(name), cause, remedy))
    }

    pub(super) async fn load(&self) -> io::Result<Saved> {
        let Some(bytes) = self.read(NODE).await? else { return Ok(Saved::default()) };
        let malformed = |error| self.corrupt(NODE, &error, IDENTITY_REMEDY);
        codec::decode(&bytes).map_err(malformed)
    }

    pub(super) async fn save(&self, saved: &Saved) -> io::Result<()> {
        self.write(NODE, codec::encode(saved).map_err(io::Error::other)?).await
    }

    /// Where to listen: as the node is started, or where it moved to when it entered its cluster. Who starts it with another address than
    /// before means that one.
    pub(super) async fn listen(&self, at_start: SocketAddr) -> io::Result<SocketAddr> {
        let Some(bytes) = self.read(LISTEN).await? else { return Ok(at_start) };
        let malformed = |error| self.corrupt(LISTEN, &error, LISTEN_REMEDY);
        let (before, moved): (SocketAddr, SocketAddr) = codec::decode(&bytes).map_err(malformed)?;
        Ok(if before == at_start { moved } else { at_start })
    }

    /// Remember that a node that was started with one address listens at another.
    pub(super) async fn keep_listen(&self, at_start: SocketAddr, moved: SocketAddr) -> io::Result<()> {
        self.write(LISTEN, codec::encode(&(at_start, moved)).map_err(io::Error::other)?).await
    }

    /// The node's last confirmed address. A missing or damaged file is rewritten after the start.
    pub(super) async fn address(&self) -> Option<NodeAddress> {
        codec::decode(&self.read(ADDRESS).await.ok()??).ok()
    }

    pub(super) async fn save_address(&self, address: &NodeAddress) -> io::Result<()> {
        self.write(ADDRESS, codec::encode(address).map_err(io::Error::other)?).await
    }

    /// The node's certificate and key, if it has them.
    pub(super) async fn identity(&self) -> io::Result<Option<StoredIdentity>> {
        let name = in_identity(KEY_FILE);
        let (Some(key_and_cert), Some(root)) =
            (self.read(&name).await?, self.read(&in_identity(CA_FILE)).await?)
        else {
            return Ok(None);
        };
        Ok(Some(StoredIdentity { path: self.root.join(name), key_and_cert, root }))
    }

    /// The node's certificate alone.
    pub(super) async fn certificate(&self) -> io::Result<Option<Vec<u8>>> {
        self.read(&in_identity(CERT_FILE)).await
    }

    /// Write certificate and key; `keys`: what the key shall be under, or in the clear.
    pub(super) async fn store(&self, credentials: &Credentials, keys: Option<&KeyRing>) -> io::Result<()> {
        for (name, mut bytes) in credentials.files() {
            if let Some(keys) = keys.filter(|_| name == KEY_FILE) {
                bytes = keys.seal(&bytes).map_err(io::Error::other)?;
            }
            self.write(&in_identity(name), bytes).await?;
        }
        Ok(())
    }

    /// Become a member. The certificate comes last: it makes the node a member at its next start, which would find nobody
    /// without the managers' addresses.
    pub(super) async fn enter(&self, saved: &Saved, credentials: &Credentials) -> io::Result<()> {
        self.save(saved).await?;
        self.store(credentials, None).await
    }

    /// Forget the cluster. A node that goes down in the midst of it is told at its next start that it is no member; one that joins
    /// finds nothing of another cluster.
    pub(super) async fn wipe(&self) -> io::Result<()> {
        unless_gone(std::fs::remove_dir_all(self.raft()))?;
        unless_gone(std::fs::remove_file(self.tasks()))?;
        corrupt::list(&self.root).try_for_each(|path| unless_gone(std::fs::remove_file(path)))?;
        self.disk.remove(ROUTES_FILE).await?;
        for name in [KEY_FILE, CERT_FILE, CA_FILE] {
            self.disk.remove(&in_identity(name)).await?;
        }
        self.disk.remove(ADDRESS).await?;
        self.disk.remove(LISTEN).await?;
        self.disk.remove(NODE).await
    }
}

fn corrupt_file(path: &Path, cause: &dyn std::fmt::Display, remedy: &str) -> String {
    format!("corrupt file {}: {cause}; {remedy}", path.display())
}

fn in_identity(name: &str) -> String {
    format!("{IDENTITY}/{name}")
}

fn unless_gone(result: io::Result<()>) -> io::Result<()> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;
    use std::time::Duration;

    use shoal_core::model::{ClusterId, NodeId, Role, Timestamp};
    use shoal_net::ca::CertificateAuthority;
    use shoal_net::identity::{Identity, NodeKey};

    use super::*;

    fn credentials() -> Credentials {
        let now = Timestamp(1_800_000_000_000);
        let (cluster_id, later) = (ClusterId::from_u128(5), now.plus(Duration::from_secs(3600)));
        let authority = CertificateAuthority::create(cluster_id, now, later).unwrap();
        let identity = Identity { node_id: NodeId::from_u128(7), role: Role::Worker, cluster_id, as_of: 9 };
        let key = NodeKey::generate().unwrap();
        let cert = authority.sign(&key.csr().unwrap(), &identity, now, later).unwrap();
        Credentials::new(key, cert, authority.to_root_ca().cert_der).unwrap()
    }

    #[tokio::test]
    async fn what_is_kept_is_there_at_the_next_start_for_its_owner_alone_until_it_is_wiped() {
        let dir = tempfile::tempdir().unwrap();
        let (stored, saved) = (credentials(), Saved { incarnation: 3, ..Saved::default() });
        let files = Files::new(dir.path(), None).unwrap();
        assert!(files.identity().await.unwrap().is_none());
        assert_eq!(files.load().await.unwrap(), Saved::default());
        let secret = files.reset_key().await.unwrap();
        let (at, moved) = ("0.0.0.0:2377".parse().unwrap(), "10.0.0.1:2400".parse().unwrap());
        assert_eq!(files.listen(at).await.unwrap(), at);
        files.keep_listen(at, moved).await.unwrap();
        assert_eq!((files.listen(at).await.unwrap(), files.listen(moved).await.unwrap()), (moved, moved));
        files.store(&stored, None).await.unwrap();
        files.save(&saved).await.unwrap();
        let files = Files::new(dir.path(), None).unwrap();
        assert_eq!(files.reset_key().await.unwrap(), secret);
        let identity = files.identity().await.unwrap().unwrap();
        assert_eq!(identity.open(None).unwrap().not_after(), stored.not_after());
        assert_eq!(files.load().await.unwrap(), saved);
        for folder in [dir.path().to_owned(), dir.path().join(IDENTITY)] {
            for entry in std::fs::read_dir(folder).unwrap() {
                let entry = entry.unwrap();
                assert_eq!(entry.metadata().unwrap().permissions().mode() & 0o077, 0, "{entry:?}");
            }
        }
        files.wipe().await.unwrap();
        assert!(files.identity().await.unwrap().is_none());
        assert_eq!(files.load().await.unwrap(), Saved::default());
        assert_eq!(files.reset_key().await.unwrap(), secret);
        // A node that left may join again.
        files.store(&stored, None).await.unwrap();
    }

    #[tokio::test]
    async fn a_sealed_key_opens_with_its_data_keys_alone_and_the_certificate_is_there_for_all() {
        let dir = tempfile::tempdir().unwrap();
        let files = Files::new(dir.path(), None).unwrap();
        let (stored, disk) = (credentials(), Arc::new(FileDisk::open(dir.path()).unwrap()));
        let [keys, others] = [KeyRing::open(disk.clone(), None, true), KeyRing::open(disk, None, true)];
        let keys = keys.await.unwrap();
        std::fs::remove_file(dir.path().join("key")).unwrap();
        let others = others.await.unwrap();
        files.store(&stored, Some(&keys)).await.unwrap();
        let identity = files.identity().await.unwrap().unwrap();
        assert_eq!(identity.under(), Some(keys.newest_id()));
        assert_eq!(identity.open(Some(&keys)).unwrap().identity(), stored.identity());
        assert!(identity.open(None).is_err() && identity.open(Some(&others)).is_err());
        assert_eq!(files.certificate().await.unwrap().unwrap(), stored.certificate());
        let files = stored.files();
        let secret = &files[2].1[4..52];
        assert!(!std::fs::read(&identity.path).unwrap().windows(48).any(|window| window == secret));
    }

    #[test]
    fn every_flipped_byte_of_the_node_key_gives_a_remedy() {
        let [(_, root), _, (_, intact)] = credentials().files();
        for offset in 0..intact.len() {
            let mut key_and_cert = intact.clone();
            key_and_cert[offset] ^= 0x55;
            let stored = StoredIdentity { path: KEY_FILE.into(), key_and_cert, root: root.clone() };
            let error = stored.open(None).unwrap_err();
            assert!(error.contains(KEY_FILE) && error.contains(IDENTITY_REMEDY), "{offset}: {error}");
        }
    }

    #[tokio::test]
    async fn a_damaged_file_is_named() {
        let dir = tempfile::tempdir().unwrap();
        let files = Files::new(dir.path(), None).unwrap();
        files.store(&credentials(), None).await.unwrap();
        for (name, damaged) in [("identity/node.key", vec![1]), (NODE, vec![0xff; 3])] {
            std::fs::write(dir.path().join(name), damaged).unwrap();
        }
        let error = files.identity().await.unwrap().unwrap().open(None).err().unwrap();
        assert!(error.contains("identity/node.key: the node's key: node.key is cut short"), "{error}");
        assert!(files.load().await.unwrap_err().to_string().contains("node.bin"));
    }
}
