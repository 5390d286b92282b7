//! The key ring: one file with a manager's data keys, in plaintext or encrypted with the cluster's
//! unlock key.
//!
//! All other secrets in a manager's data directory are encrypted with a data key. Setting or
//! changing the unlock key therefore replaces a single file, and after a crash either the old or
//! the new unlock key works.
//!
//! Each new unlock key comes with a new data key for all later writes, so an earlier copy of the
//! ring cannot decrypt them. Old data keys stay in the ring until no file uses them.

use std::io;
use std::path::Path;
use std::sync::Arc;

use parking_lot::Mutex;
use shoal_model::UnlockKey;

use crate::disk::{Disk, FileDisk};
use crate::error::{KeyError, OpenError};
use crate::log::frame::{self, Kind};
use crate::log::key::{DataKey, KeyId};

pub(crate) const FILE: &str = "key";
const KEY_BYTES: usize = 32;
/// Maximum number of data keys. Old keys are dropped shortly after a change, unless the disk is
/// full.
const KEYS_MAX: usize = 16;

#[derive(Clone)]
struct Ring {
    /// The data keys, newest first. Never empty.
    keys: Arc<[DataKey]>,
    newest: KeyId,
    unlock_key: Option<UnlockKey>,
}

impl Ring {
    fn new(keys: Arc<[DataKey]>, unlock_key: Option<UnlockKey>) -> Result<Self, KeyError> {
        let newest = keys.first().ok_or(KeyError::Malformed(0))?.id();
        Ok(Self { keys, newest, unlock_key })
    }

    fn read(bytes: &[u8], unlock_key: Option<&UnlockKey>) -> Result<Self, KeyError> {
        if frame::encryption_key_id(bytes).is_none() {
            return Self::new(keys(bytes)?, None);
        }
        let unlock_key = unlock_key.ok_or(KeyError::Locked)?;
        let opened = frame::open_file(FILE, bytes, &[unlock_key.into()], Kind::Keys);
        let content = opened.map_err(|error| match error {
            OpenError::WrongKey { .. } => KeyError::WrongUnlockKey,
            _ => KeyError::Corrupt,
        })?;
        Self::new(keys(&content)?, Some(unlock_key.clone()))
    }

    fn write(&self) -> Result<Vec<u8>, KeyError> {
        let content: Vec<u8> = self.keys.iter().flat_map(|key| *key.bytes()).collect();
        match &self.unlock_key {
            Some(unlock_key) => frame::seal_file(&unlock_key.into(), Kind::Keys, &content),
            None => Ok(content),
        }
    }
}

fn keys(content: &[u8]) -> Result<Arc<[DataKey]>, KeyError> {
    let (keys, rest) = content.as_chunks::<KEY_BYTES>();
    if keys.is_empty() || !rest.is_empty() || keys.len() > KEYS_MAX {
        return Err(KeyError::Malformed(content.len()));
    }
    Ok(keys.iter().map(|key| DataKey::new(*key)).collect())
}

/// Decodes the data keys from the contents of the key ring file.
pub(crate) fn keys_of(bytes: &[u8], unlock_key: Option<&UnlockKey>) -> Result<Arc<[DataKey]>, KeyError> {
    Ring::read(bytes, unlock_key).map(|ring| ring.keys)
}

/// A manager's data keys and the unlock key that protects them.
pub struct KeyRing {
    disk: Arc<dyn Disk>,
    ring: Mutex<Ring>,
    /// Serializes changes to the ring.
    changing: tokio::sync::Mutex<()>,
}

impl KeyRing {
    /// Reads the key ring from `disk` if given, and from the directory `dir` otherwise.
    ///
    /// # Errors
    /// Returns [`KeyError::Locked`] if an unlock key is required, or [`KeyError::WrongUnlockKey`]
    /// if the given one is wrong.
    pub async fn load_from_dir(
        dir: &Path,
        disk: Option<&Arc<dyn Disk>>,
        unlock_key: Option<&UnlockKey>,
    ) -> Result<Self, KeyError> {
        let disk = open_dir(dir, disk)?.ok_or(KeyError::Missing)?;
        Self::open(disk, unlock_key, false).await
    }

    /// Reads the key ring. `fresh` means that no encrypted files exist yet, in which case a missing
    /// or locked ring is replaced with a new one.
    pub async fn open(
        disk: Arc<dyn Disk>,
        unlock_key: Option<&UnlockKey>,
        fresh: bool,
    ) -> Result<Self, KeyError> {
        let read = match disk.read(FILE).await {
            Ok(bytes) => Ring::read(&bytes, unlock_key),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Err(KeyError::Missing),
            Err(error) => Err(error.into()),
        };
        let ring = match read {
            Err(KeyError::Missing | KeyError::Locked | KeyError::WrongUnlockKey) if fresh => {
                let ring = Ring::new([DataKey::random()?].into(), None)?;
                disk.replace(FILE, ring.write()?).await?;
                ring
            }
            read => read?,
        };
        Ok(Self { disk, ring: Mutex::new(ring), changing: tokio::sync::Mutex::default() })
    }

    /// Creates a single-key ring without writing it to disk.
    #[cfg(test)]
    pub(crate) fn of(disk: Arc<dyn Disk>, key: DataKey) -> Arc<Self> {
        let ring = Ring::new([key].into(), None).unwrap();
        Arc::new(Self { disk, ring: Mutex::new(ring), changing: tokio::sync::Mutex::default() })
    }

    /// Returns all data keys, any of which may still be in use.
    pub(crate) fn all(&self) -> Arc<[DataKey]> {
        Arc::clone(&self.ring.lock().keys)
    }

    /// Returns the key used for new writes.
    pub(crate) fn newest(&self) -> DataKey {
        self.ring.lock().keys[0].clone()
    }

    /// Returns the ID of the key used for new writes.
    #[must_use]
    pub fn newest_id(&self) -> KeyId {
        self.ring.lock().newest
    }

    /// Returns the unlock key if the ring is locked.
    #[must_use]
    pub fn unlock_key(&self) -> Option<UnlockKey> {
        self.ring.lock().unlock_key.clone()
    }

    /// Returns whether the ring still contains old data keys.
    #[must_use]
    pub fn has_old_keys(&self) -> bool {
        self.ring.lock().keys.len() > 1
    }

    /// Locks the ring with a new unlock key and adds a new data key, or removes the lock if
    /// `unlock_key` is `None`. After a failure, the disk may hold either the old or the new ring.
    ///
    /// # Errors
    /// Returns an error if disk I/O fails or too many old data keys are still in use.
    pub async fn lock(&self, unlock_key: Option<UnlockKey>) -> Result<(), KeyError> {
        let _one = self.changing.lock().await;
        let ring = self.ring.lock().clone();
        let keys = match unlock_key {
            Some(_) if ring.keys.len() == KEYS_MAX => return Err(KeyError::TooMany(KEYS_MAX)),
            Some(_) => [DataKey::random()?].iter().chain(&*ring.keys).cloned().collect(),
            None => ring.keys,
        };
        self.replace(Ring::new(keys, unlock_key)?).await
    }

    /// Drops the old data keys. No file may still use them.
    ///
    /// # Errors
    /// Returns an error if disk I/O fails.
    pub async fn drop_old_keys(&self) -> Result<(), KeyError> {
        let _one = self.changing.lock().await;
        let ring = self.ring.lock().clone();
        self.replace(Ring::new(ring.keys[..1].into(), ring.unlock_key)?).await
    }

    async fn replace(&self, ring: Ring) -> Result<(), KeyError> {
        self.disk.replace(FILE, ring.write()?).await?;
        // Switch only after the write, so that nothing is encrypted with a key that a crash would
        // lose.
        *self.ring.lock() = ring;
        Ok(())
    }

    /// Encrypts the node's identity file with the newest data key.
    ///
    /// # Errors
    /// Returns an error if the system's random number generator fails.
    pub fn seal(&self, content: &[u8]) -> Result<Vec<u8>, KeyError> {
        frame::seal_file(&self.newest(), Kind::Identity, content)
    }

    /// Decrypts a file that was encrypted by `seal`.
    ///
    /// # Errors
    /// Returns an error if the file is corrupt or its key is not in the ring.
    pub fn unseal(&self, name: &str, bytes: &[u8]) -> Result<Vec<u8>, OpenError> {
        frame::open_file(name, bytes, &self.all(), Kind::Identity)
    }
}

/// Returns `disk` if given, and otherwise opens `dir`. Returns `None` if the directory does not
/// exist.
pub(crate) fn open_dir(dir: &Path, disk: Option<&Arc<dyn Disk>>) -> io::Result<Option<Arc<dyn Disk>>> {
    match disk {
        Some(disk) => Ok(Some(Arc::clone(disk))),
        None if !dir.exists() => Ok(None),
        None => Ok(Some(Arc::new(FileDisk::open(dir)?))),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::Ordering::SeqCst;

    use super::*;
    use crate::released::released;
    use crate::tests::disks::MemDisk;

    async fn open(disk: &MemDisk, unlock_key: Option<&UnlockKey>) -> Result<KeyRing, KeyError> {
        KeyRing::open(Arc::new(disk.clone()), unlock_key, false).await
    }

    /// Returns whether the secret appears in plaintext anywhere on the disk.
    fn contains_plaintext(disk: &MemDisk, secret: &[u8]) -> bool {
        disk.files.lock().values().any(|file| file.windows(secret.len()).any(|window| window == secret))
    }

    #[tokio::test]
    async fn locked_ring_opens_only_with_current_unlock_key() {
        let disk = MemDisk::default();
        let ring = KeyRing::open(Arc::new(disk.clone()), None, true).await.unwrap();
        let first = ring.newest();
        assert!(contains_plaintext(&disk, first.bytes()));
        let [one, two] = [1, 2].map(|byte| UnlockKey::new([byte; 32]));
        ring.lock(Some(one.clone())).await.unwrap();
        assert!(matches!(open(&disk, None).await, Err(KeyError::Locked)));
        assert!(matches!(open(&disk, Some(&two)).await, Err(KeyError::WrongUnlockKey)));
        let again = open(&disk, Some(&one)).await.unwrap();
        assert_eq!((again.all(), again.unlock_key()), (ring.all(), Some(one.clone())));
        ring.lock(Some(two.clone())).await.unwrap();
        assert!(matches!(open(&disk, Some(&one)).await, Err(KeyError::WrongUnlockKey)));
        assert_eq!(ring.all().len(), 3);
        assert!(ring.all()[2] == first && ring.has_old_keys());
        for secret in ring.all().iter().map(DataKey::bytes).chain([one.bytes(), two.bytes()]) {
            assert!(!contains_plaintext(&disk, secret));
        }
        ring.drop_old_keys().await.unwrap();
        assert_eq!(open(&disk, Some(&two)).await.unwrap().all(), ring.all());
        ring.lock(None).await.unwrap();
        let again = open(&disk, None).await.unwrap();
        assert!(again.all() == ring.all() && again.unlock_key().is_none() && !again.has_old_keys());
    }

    #[tokio::test]
    async fn ring_copied_before_rotation_cannot_decrypt_new_data() {
        let disk = MemDisk::default();
        let ring = KeyRing::open(Arc::new(disk.clone()), None, true).await.unwrap();
        ring.lock(Some(UnlockKey::new([1; 32]))).await.unwrap();
        let before = ring.seal(b"before").unwrap();
        let copied = open(&disk, Some(&UnlockKey::new([1; 32]))).await.unwrap();
        ring.lock(Some(UnlockKey::new([2; 32]))).await.unwrap();
        let after = ring.seal(b"after").unwrap();
        assert_eq!(ring.unseal("x", &before).unwrap(), b"before");
        assert_eq!(ring.unseal("x", &after).unwrap(), b"after");
        assert!(matches!(copied.unseal("x", &after), Err(OpenError::WrongKey { .. })));
        let mut damaged = after;
        *damaged.last_mut().unwrap() ^= 1;
        assert!(matches!(ring.unseal("x", &damaged), Err(OpenError::Corrupt { .. })));
    }

    #[tokio::test]
    async fn failed_lock_leaves_ring_unchanged() {
        let disk = MemDisk::default();
        let ring = KeyRing::open(Arc::new(disk.clone()), None, true).await.unwrap();
        let before = ring.all();
        disk.full.store(true, SeqCst);
        ring.lock(Some(UnlockKey::new([1; 32]))).await.unwrap_err();
        assert_eq!((ring.all(), ring.unlock_key()), (before.clone(), None));
        assert_eq!(open(&disk, None).await.unwrap().all(), before);
    }

    #[tokio::test]
    async fn corrupt_ring_is_rejected_and_key_count_is_bounded() {
        let disk = MemDisk::default();
        let ring = KeyRing::open(Arc::new(disk.clone()), None, true).await.unwrap();
        let key = |byte| UnlockKey::new([byte; 32]);
        for byte in 1..16 {
            ring.lock(Some(key(byte))).await.unwrap();
        }
        assert!(matches!(ring.lock(Some(key(16))).await, Err(KeyError::TooMany(16))));
        let intact = disk.files.lock()[FILE].clone();
        disk.files.lock().get_mut(FILE).unwrap()[150] ^= 1;
        assert!(matches!(open(&disk, Some(&key(15))).await, Err(KeyError::Corrupt)));
        disk.files.lock().insert(FILE.into(), intact[..33].to_vec());
        assert!(open(&disk, Some(&key(15))).await.is_err());
        disk.files.lock().insert(FILE.into(), vec![1; 33]);
        assert!(matches!(open(&disk, None).await, Err(KeyError::Malformed(33))));
    }

    #[tokio::test]
    async fn released_locked_ring_decrypts_its_identity() {
        let (disk, unlock_key) = (MemDisk::default(), UnlockKey::new([1; 32]));
        let ring = KeyRing::open(Arc::new(disk.clone()), None, true).await.unwrap();
        ring.lock(Some(unlock_key.clone())).await.unwrap();
        let rings = released("records/locked-key-ring", &disk.read(FILE).await.unwrap());
        let identities = released("records/sealed-identity", &ring.seal(b"identity").unwrap());
        for (file, identity) in rings.into_iter().zip(identities) {
            disk.replace(FILE, file).await.unwrap();
            let ring = open(&disk, Some(&unlock_key)).await.unwrap();
            assert_eq!(ring.unseal("x", &identity).unwrap(), b"identity");
        }
    }
}
