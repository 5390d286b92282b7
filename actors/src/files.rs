//! A node's files other than tasks and Raft data: its certificate, its saved state and the
//! managers' addresses.

use std::fs::DirBuilder;
use std::io;
use std::net::SocketAddr;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use ring::rand::{SecureRandom as _, SystemRandom};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use shoal_model::NodeId;
use shoal_model::node_address::NodeAddress;
use shoal_model::version::{DATA_VERSION_FILE, ShoalVersion};
use shoal_net::RESET_KEY_BYTES;
use shoal_net::pki::identity::{CA_FILE, CERT_FILE, Credentials, IdentityError, KEY_FILE, NodeKey};
use shoal_wire::codec::CodecError;
use shoal_wire::tagged;
use shoal_wire::v1::ManagerAddr;

use crate::cache_file;
use crate::discovery::agent::{CATALOG_FILE, CatalogCache};
use crate::routing::{ROUTES_FILE, RouteCache};
use crate::task_runner::RedbTaskStore;
use shoal_raft::disk::corrupt::{self, IDENTITY_REMEDY};
use shoal_raft::disk::{Disk, FileDisk};
use shoal_raft::{KeyId, KeyRing, encryption_key_id};

/// Subdirectory for the certificate and key.
const IDENTITY: &str = "identity";
const NODE: &str = "node.bin";
const RESET_KEY: &str = "reset.key";
const ADDRESS: &str = "address.bin";
const LISTEN: &str = "listen.bin";
/// The node's encrypted checkpoint.
pub(crate) const CHECKPOINT: &str = "checkpoint.bin";
/// The encrypted routes and certificates of an ingress node.
pub(crate) const INGRESS: &str = "ingress.bin";
/// The ingress nodes, and the addresses that tenants share with hosts.
pub(crate) const ORIGINS: &str = "origins.bin";
/// The first index of the restored cluster that the node follows.
pub(crate) const EPOCH: &str = "epoch.bin";
/// The highest epoch of a restored cluster that has run next to the node's own.
pub(crate) const RIVAL: &str = "rival.bin";
/// Marker: the `force-new-cluster` setting has been used. It survives leaving the cluster.
pub(crate) const FORCED: &str = "forced";
/// Marker: an init, a join or a leave may have left files behind.
pub(crate) const UNFINISHED: &str = "unfinished";
/// Marker: a restore may have left a Raft log behind.
pub(crate) const RESTORING: &str = "restoring";
/// Marker: the node has lost its membership, and still has to remove its containers.
pub(crate) const EXPELLED: &str = "expelled";
/// The ID and key with which the node has asked to join, until it is a member.
const CANDIDATE: &str = "identity/candidate.key";
const LISTEN_REMEDY: &str = "to recover, delete the file and set the address with --listen";
const CA_REMEDY: &str = "to recover, copy identity/ca.crt from another node of the cluster";

/// The files in a node's data directory. Writes reach the disk in order and do not block any actor.
#[derive(Clone)]
pub(crate) struct Files {
    root: PathBuf,
    disk: Arc<dyn Disk>,
}

/// The content of a file, with its format.
#[derive(Serialize, Deserialize)]
enum Stored<T> {
    V1(T),
}

fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, CodecError> {
    tagged::decode(bytes).map(|Stored::V1(value)| value)
}

/// Node state that is persisted across restarts.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Saved {
    /// Number of daemon starts so far.
    pub(crate) incarnation: u64,
    /// The last known managers.
    pub(crate) managers: Vec<ManagerAddr>,
    /// The advertise address given at init or join, if any.
    pub(crate) advertise: Option<String>,
    /// The reason that the node lost its membership, or `None` while it is a member.
    pub(crate) error: Option<String>,
}

/// The identity with which a node asks to join. Managers recognize a repeated request by it.
pub(crate) struct Candidate {
    pub(crate) node_id: NodeId,
    pub(crate) key: NodeKey,
}

/// A node's certificate and key as stored on disk, possibly encrypted.
pub(crate) struct StoredIdentity {
    /// Path of the key file, for error messages.
    path: PathBuf,
    key_and_cert: Vec<u8>,
    root: Vec<u8>,
}

impl StoredIdentity {
    /// Returns the ID of the data key that encrypts the identity, or `None` if it is plaintext.
    pub(crate) fn under(&self) -> Option<KeyId> {
        encryption_key_id(&self.key_and_cert)
    }

    /// Decrypts the identity with `keys` if necessary, then parses and verifies it.
    pub(crate) fn open(&self, keys: Option<&KeyRing>) -> Result<Credentials, String> {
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
                 try copying identity/ca.crt from another node. If the error persists, the certificate \
                 is corrupt; {IDENTITY_REMEDY}",
                self.path.display(),
                ca_path.display()
            ));
        }
        Ok(credentials)
    }
}

impl Files {
    /// Opens the data directory at `root`, or uses `disk` if one is given.
    pub(crate) fn new(root: &Path, disk: Option<Arc<dyn Disk>>) -> io::Result<Self> {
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

    pub(crate) fn root(&self) -> &Path {
        &self.root
    }

    pub(crate) fn raft(&self) -> PathBuf {
        self.root.join("raft")
    }

    pub(crate) fn tasks(&self) -> PathBuf {
        self.root.join(RedbTaskStore::FILE)
    }

    pub(crate) fn disk(&self) -> Arc<dyn Disk> {
        Arc::clone(&self.disk)
    }

    pub(crate) async fn has_marker(&self, name: &str) -> io::Result<bool> {
        Ok(self.read(name).await?.is_some())
    }

    /// Creates or removes an empty file.
    pub(crate) async fn set_marker(&self, name: &str, is_set: bool) -> io::Result<()> {
        if is_set { self.write(name, Vec::new()).await } else { self.disk.remove(name).await }
    }

    /// Ends the membership. The key file becomes a marker, which is atomic and works on a full disk.
    pub(crate) async fn revoke_membership(&self, marker: &str) -> io::Result<()> {
        let key = in_identity(KEY_FILE);

        match self.disk.rename(&key, marker).await {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(self.named(&key, &error)),
            Err(_) if !self.has_marker(marker).await? => self.set_marker(marker, true).await,
            _ => Ok(()),
        }
    }

    /// Returns the identity of an earlier attempt to join, unless its file is corrupt.
    pub(crate) async fn candidate(&self) -> io::Result<Option<Candidate>> {
        let parse = |bytes: Vec<u8>| {
            let (node_id, key): (NodeId, Vec<u8>) = decode(&bytes).ok()?;
            Some(Candidate { node_id, key: NodeKey::from_der(&key).ok()? })
        };
        Ok(self.read(CANDIDATE).await?.and_then(parse))
    }

    pub(crate) async fn save_candidate(&self, candidate: &Candidate) -> io::Result<()> {
        self.write_record(CANDIDATE, (candidate.node_id, candidate.key.to_der())).await
    }

    pub(crate) async fn remove_candidate(&self) -> io::Result<()> {
        self.disk.remove(CANDIDATE).await.map_err(|error| self.named(CANDIDATE, &error))
    }

    pub(crate) fn route_cache(&self, node: NodeId) -> RouteCache {
        RouteCache { disk: Arc::clone(&self.disk), node }
    }

    pub(crate) fn catalog_cache(&self, node: NodeId) -> CatalogCache {
        CatalogCache { disk: Arc::clone(&self.disk), node }
    }

    /// Returns the key for QUIC stateless resets. It is generated on the first start and survives
    /// leaving a cluster.
    pub(crate) async fn reset_key(&self) -> io::Result<[u8; RESET_KEY_BYTES]> {
        let kept = self.read(RESET_KEY).await?;
        if let Some(key) = kept.as_deref().and_then(|bytes| bytes.try_into().ok()) {
            return Ok(key);
        }
        if kept.is_some() {
            tracing::warn!(name = RESET_KEY, "invalid key file; generating a new key");
        }
        let mut key = [0; RESET_KEY_BYTES];
        SystemRandom::new()
            .fill(&mut key)
            .map_err(|_| io::Error::other("failed to generate random bytes"))?;
        self.write(RESET_KEY, key.to_vec()).await?;
        Ok(key)
    }

    /// Reads a file, or returns `None` if it does not exist. Errors include the path.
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

    /// Writes a record in the oldest format that can hold it. An older version could not read a
    /// newer format, so the directory's minimum version is raised first.
    async fn write_record(&self, name: &str, value: impl Serialize) -> io::Result<()> {
        let bytes = tagged::encode_oldest(&Stored::V1(value)).map_err(io::Error::other)?;

        let needs = tagged::version(&bytes);
        if needs > ShoalVersion::EARLIEST && Some(needs) > self.minimum_version().await? {
            self.write(DATA_VERSION_FILE, format!("{}\n", needs.numbers()).into_bytes()).await?;
        }
        self.write(name, bytes).await
    }

    async fn minimum_version(&self) -> io::Result<Option<ShoalVersion>> {
        let bytes = self.read(DATA_VERSION_FILE).await?;
        Ok(bytes.and_then(|bytes| String::from_utf8_lossy(&bytes).trim().parse().ok()))
    }

    fn named(&self, name: &str, error: &io::Error) -> io::Error {
        io::Error::new(error.kind(), format!("{}: {error}", self.root.join(name).display()))
    }

    fn corrupt(&self, name: &str, cause: &dyn std::fmt::Display, remedy: &str) -> io::Error {
        io::Error::new(io::ErrorKind::InvalidData, corrupt_file(&self.root.join(name), cause, remedy))
    }

    pub(crate) async fn load(&self) -> io::Result<Saved> {
        let Some(bytes) = self.read(NODE).await? else { return Ok(Saved::default()) };
        let malformed = |error| self.corrupt(NODE, &error, IDENTITY_REMEDY);
        decode(&bytes).map_err(malformed)
    }

    pub(crate) async fn save(&self, saved: &Saved) -> io::Result<()> {
        self.write_record(NODE, saved).await
    }

    /// Returns the listen address. An address given at init or join overrides the configured
    /// address `at_start`, unless the configuration has changed since then.
    pub(crate) async fn listen(&self, at_start: SocketAddr) -> io::Result<SocketAddr> {
        let Some(bytes) = self.read(LISTEN).await? else { return Ok(at_start) };
        let malformed = |error| self.corrupt(LISTEN, &error, LISTEN_REMEDY);
        let (before, moved): (SocketAddr, SocketAddr) = decode(&bytes).map_err(malformed)?;
        Ok(if before == at_start { moved } else { at_start })
    }

    /// Records that the listen address was changed from the configured `at_start` to `moved`.
    pub(crate) async fn save_listen(&self, at_start: SocketAddr, moved: SocketAddr) -> io::Result<()> {
        self.write_record(LISTEN, (at_start, moved)).await
    }

    /// Returns the node's last confirmed address, or `None` if the address file is missing or
    /// corrupt. In that case the file is rewritten after startup.
    pub(crate) async fn address(&self) -> Option<NodeAddress> {
        decode(&self.read(ADDRESS).await.ok()??).ok()
    }

    pub(crate) async fn save_address(&self, address: &NodeAddress) -> io::Result<()> {
        self.write_record(ADDRESS, address).await
    }

    /// Returns the epoch in [`EPOCH`] or [`RIVAL`], or `None` if the file is missing or corrupt.
    pub(crate) async fn epoch(&self, name: &str) -> Option<u64> {
        cache_file::load::<Stored<u64>>(&*self.disk, name).await.map(|Stored::V1(epoch)| epoch)
    }

    pub(crate) async fn save_epoch(&self, name: &str, epoch: u64) -> io::Result<()> {
        cache_file::save(&*self.disk, name, Stored::V1(epoch)).await.map(drop)
    }

    /// Loads the node's certificate and key, if it has them.
    pub(crate) async fn identity(&self) -> io::Result<Option<StoredIdentity>> {
        let name = in_identity(KEY_FILE);
        let Some(key_and_cert) = self.read(&name).await? else { return Ok(None) };

        // The key file is written last and removed first, so no crash leaves it without this one.
        let ca_name = in_identity(CA_FILE);
        let root = self.read(&ca_name).await?;
        let root = root.ok_or_else(|| self.corrupt(&ca_name, &"the file is missing", CA_REMEDY))?;

        Ok(Some(StoredIdentity { path: self.root.join(name), key_and_cert, root }))
    }

    /// Loads only the node's certificate.
    pub(crate) async fn certificate(&self) -> io::Result<Option<Vec<u8>>> {
        self.read(&in_identity(CERT_FILE)).await
    }

    /// Writes the certificate and key. The key is encrypted if `keys` is given.
    pub(crate) async fn store(&self, credentials: &Credentials, keys: Option<&KeyRing>) -> io::Result<()> {
        for (name, mut bytes) in credentials.files() {
            if let Some(keys) = keys.filter(|_| name == KEY_FILE) {
                bytes = keys.seal(&bytes).map_err(io::Error::other)?;
            }
            self.write(&in_identity(name), bytes).await?;
        }
        Ok(())
    }

    /// Deletes all cluster data. The marker [`UNFINISHED`] must exist, so that the next start
    /// continues if this is interrupted.
    pub(crate) async fn wipe(&self) -> io::Result<()> {
        ignore_not_found(std::fs::remove_dir_all(self.raft()))?;
        ignore_not_found(std::fs::remove_file(self.tasks()))?;
        corrupt::list(&self.root).try_for_each(|path| ignore_not_found(std::fs::remove_file(path)))?;
        self.disk.remove(ROUTES_FILE).await?;
        self.disk.remove(CATALOG_FILE).await?;
        self.disk.remove(CHECKPOINT).await?;
        self.disk.remove(INGRESS).await?;
        self.disk.remove(ORIGINS).await?;
        for name in [KEY_FILE, CERT_FILE, CA_FILE] {
            self.disk.remove(&in_identity(name)).await?;
        }
        self.disk.remove(EPOCH).await?;
        self.disk.remove(RIVAL).await?;
        self.disk.remove(ADDRESS).await?;
        self.disk.remove(LISTEN).await?;
        self.disk.remove(EXPELLED).await?;
        self.disk.remove(NODE).await
    }
}

fn corrupt_file(path: &Path, cause: &dyn std::fmt::Display, remedy: &str) -> String {
    format!("corrupt file {}: {cause}; {remedy}", path.display())
}

fn in_identity(name: &str) -> String {
    format!("{IDENTITY}/{name}")
}

fn ignore_not_found(result: io::Result<()>) -> io::Result<()> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;
    use std::time::Duration;

    use shoal_model::{ClusterId, NodeId, Role, Timestamp};
    use shoal_net::pki::ca::CertificateAuthority;
    use shoal_net::pki::identity::{Identity, NodeKey};

    use super::*;

    fn credentials() -> Credentials {
        let now = Timestamp(1_800_000_000_000);
        let (cluster_id, later) = (ClusterId::from_u128(5), now.plus(Duration::from_secs(3600)));
        let ca = CertificateAuthority::create(cluster_id, now, later).unwrap();
        let identity = Identity { node_id: NodeId::from_u128(7), role: Role::Worker, cluster_id, as_of: 9 };
        let key = NodeKey::generate().unwrap();
        let cert = ca.sign(&key.csr().unwrap(), &identity, now, later).unwrap();
        Credentials::new(key, cert, ca.to_root_ca().cert_der).unwrap()
    }

    #[tokio::test]
    async fn only_a_record_with_a_new_field_raises_the_version_of_the_directory() {
        let dir = tempfile::tempdir().unwrap();
        let files = Files::new(dir.path(), None).unwrap();
        files.write(DATA_VERSION_FILE, b"0.3\n".to_vec()).await.unwrap();

        for (next_version_field, expected) in
            [(false, ShoalVersion::BASE), (true, ShoalVersion::NEXT), (false, ShoalVersion::NEXT)]
        {
            let record = shoal_model::ContainerSpec { next_version_field, ..Default::default() };
            files.write_record("record.bin", record).await.unwrap();
            assert_eq!(files.minimum_version().await.unwrap(), Some(expected));
        }
    }

    #[tokio::test]
    async fn files_are_private_and_persist_until_they_are_wiped() {
        let dir = tempfile::tempdir().unwrap();
        let (stored, saved) = (credentials(), Saved { incarnation: 3, ..Saved::default() });
        let files = Files::new(dir.path(), None).unwrap();
        assert!(files.identity().await.unwrap().is_none());
        assert_eq!(files.load().await.unwrap(), Saved::default());
        let secret = files.reset_key().await.unwrap();
        let (at, moved) = ("0.0.0.0:2377".parse().unwrap(), "10.0.0.1:2400".parse().unwrap());
        assert_eq!(files.listen(at).await.unwrap(), at);
        files.save_listen(at, moved).await.unwrap();
        assert_eq!((files.listen(at).await.unwrap(), files.listen(moved).await.unwrap()), (moved, moved));
        files.store(&stored, None).await.unwrap();
        files.save(&saved).await.unwrap();
        let files = Files::new(dir.path(), None).unwrap();
        assert_eq!(files.reset_key().await.unwrap(), secret);
        let identity = files.identity().await.unwrap().unwrap();
        assert_eq!(identity.open(None).unwrap().not_after(), stored.not_after());
        assert_eq!(files.load().await.unwrap(), saved);
        for subdir in [dir.path().to_owned(), dir.path().join(IDENTITY)] {
            for entry in std::fs::read_dir(subdir).unwrap() {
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
    async fn key_ring_is_needed_to_read_the_encrypted_key_but_not_the_certificate() {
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
    fn error_for_corrupt_node_key_includes_recovery_steps() {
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
    async fn missing_root_certificate_is_an_error_with_a_remedy() {
        let dir = tempfile::tempdir().unwrap();
        let files = Files::new(dir.path(), None).unwrap();
        files.store(&credentials(), None).await.unwrap();
        std::fs::remove_file(dir.path().join(in_identity(CA_FILE))).unwrap();

        let error = files.identity().await.err().unwrap().to_string();
        assert!(error.contains(CA_REMEDY), "{error}");
    }

    #[tokio::test]
    async fn error_for_a_corrupt_file_includes_its_path() {
        let dir = tempfile::tempdir().unwrap();
        let files = Files::new(dir.path(), None).unwrap();
        files.store(&credentials(), None).await.unwrap();
        for (name, damaged) in [("identity/node.key", vec![1]), (NODE, vec![0xff; 3])] {
            std::fs::write(dir.path().join(name), damaged).unwrap();
        }
        let error = files.identity().await.unwrap().unwrap().open(None).err().unwrap();
        assert!(error.contains("identity/node.key: node key error: node.key is truncated"), "{error}");
        assert!(files.load().await.unwrap_err().to_string().contains("node.bin"));
    }
}
