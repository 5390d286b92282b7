//! Stores task records in a redb file. Records contain environment variables, so only the owner can
//! read the file. Registry credentials are never written.

use parking_lot::Mutex;
use std::fs::OpenOptions;
use std::io;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::Path;
use std::sync::Arc;

use redb::backends::{FileBackend, InMemoryBackend};
use redb::{Database, ReadableDatabase, ReadableTable, StorageBackend, TableDefinition};
use shoal_model::{BoxFuture, RegistryAuth};

use super::{Change, StoreError, StoredTask, TaskStore};

/// Maps a task ID to a format version byte followed by the encoded record.
const TASKS: TableDefinition<'_, u128, &[u8]> = TableDefinition::new("tasks");
const RECORD_VERSION: u8 = 1;
/// Size of redb's page cache. It is small because a node has few tasks and reads their records only
/// once.
const CACHE_BYTES: usize = 256 << 10;

/// Task store backed by a redb file. Reads and writes run on the blocking thread pool.
#[derive(Clone)]
pub struct RedbTaskStore {
    path: Arc<Path>,
    /// The open database. Set to `None` after an I/O error, because redb then rejects all
    /// operations until it is reopened.
    database: Arc<Mutex<Option<Database>>>,
}

impl RedbTaskStore {
    /// Name of the file in the data directory.
    pub const FILE: &str = "tasks.redb";

    /// Checks that a copy of the file passes redb's checksums and can be read and written.
    ///
    /// # Errors
    /// Returns an error if the content is corrupt.
    ///
    /// # Panics
    /// redb panics on some corrupt content, so call this in a separate process.
    pub fn verify(content: &[u8]) -> Result<(), redb::Error> {
        let copy = InMemoryBackend::new();
        copy.set_len(content.len() as u64)?;
        StorageBackend::write(&copy, 0, content)?;
        let mut database = Database::builder().set_cache_size(CACHE_BYTES).create_with_backend(copy)?;
        if !database.check_integrity()? {
            return Err(redb::Error::Corrupted("integrity check failed".into()));
        }
        read_all(&database)?;
        write_all(&database, &[(0, Some(Vec::new()))])
    }

    /// Opens or creates the file.
    ///
    /// # Errors
    /// Returns an error if the file cannot be opened, is in use or is corrupt.
    pub fn open(path: &Path) -> io::Result<Self> {
        let named = |error: io::Error| io::Error::new(error.kind(), format!("{}: {error}", path.display()));
        let database = open(path).map_err(named)?;
        Ok(Self { path: path.into(), database: Arc::new(Mutex::new(Some(database))) })
    }

    async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Database) -> Result<T, redb::Error> + Send + 'static,
    ) -> Result<T, StoreError> {
        let (path, slot) = (Arc::clone(&self.path), Arc::clone(&self.database));
        let result = tokio::task::spawn_blocking(move || {
            let mut slot = slot.lock();
            let database = match slot.take() {
                Some(database) => database,
                None => open(&path).map_err(redb::Error::Io)?,
            };
            let result = work(&database);
            if !matches!(result, Err(redb::Error::Io(_) | redb::Error::PreviousIo)) {
                *slot = Some(database);
            }
            result
        });
        let reason = match result.await {
            Ok(Ok(value)) => return Ok(value),
            Ok(Err(error)) => error.to_string(),
            Err(error) => error.to_string(),
        };
        Err(self.error(reason))
    }

    fn error(&self, reason: String) -> StoreError {
        StoreError { path: self.path.display().to_string(), message: reason }
    }
}

fn open(path: &Path) -> io::Result<Database> {
    let mut options = OpenOptions::new();
    let file = options.read(true).write(true).create(true).truncate(false).mode(0o600).open(path)?;
    // redb writes its magic number last and rejects a file without one. If the magic number is
    // missing, a crash or a full disk interrupted the file's creation, so start over.
    let mut name = [0; 8];
    if file.read_exact_at(&mut name, 0).is_ok() && name == [0; 8] {
        file.set_len(0)?;
    }
    let other = |error: redb::DatabaseError| match error.into() {
        redb::Error::Io(error) => error,
        other => io::Error::other(other),
    };
    let backend = FileBackend::new(file);
    Database::builder().set_cache_size(CACHE_BYTES).create_with_backend(backend).map_err(other)
}

fn read_all(database: &Database) -> Result<Vec<StoredTask>, redb::Error> {
    let transaction = database.begin_read()?;
    let table = match transaction.open_table(TASKS) {
        Ok(table) => table,
        Err(redb::TableError::TableDoesNotExist(_)) => return Ok(Vec::new()),
        Err(error) => return Err(error.into()),
    };
    let mut tasks = Vec::new();
    for entry in table.iter()? {
        let (key, value) = entry?;
        // Records in another format version can be skipped, because the managers resend the task.
        match decode(value.value()) {
            Ok(stored) => tasks.push(stored),
            Err(reason) => {
                tracing::warn!(task = key.value(), error = %reason, "skipping unreadable task record")
            }
        }
    }
    Ok(tasks)
}

fn write_all(database: &Database, changes: &[(u128, Option<Vec<u8>>)]) -> Result<(), redb::Error> {
    let transaction = database.begin_write()?;
    {
        let mut table = transaction.open_table(TASKS)?;
        for (key, value) in changes {
            match value {
                Some(bytes) => drop(table.insert(key, bytes.as_slice())?),
                None => drop(table.remove(key)?),
            }
        }
    }
    transaction.commit()?;
    Ok(())
}

fn decode(bytes: &[u8]) -> Result<StoredTask, String> {
    let (version, record) = bytes.split_first().ok_or("empty record")?;
    if *version != RECORD_VERSION {
        return Err(format!("unknown record version {version}"));
    }
    shoal_wire::tagged::decode(record).map_err(|error| error.to_string())
}

fn encode(stored: &StoredTask) -> Result<Vec<u8>, String> {
    let mut stored = stored.clone();
    if stored.task.spec.container.registry_auth.is_some() {
        let spec = Arc::make_mut(&mut Arc::make_mut(&mut stored.task).spec);
        spec.container.registry_auth = Some(RegistryAuth::Omitted);
    }
    let mut bytes = vec![RECORD_VERSION];
    bytes.extend(shoal_wire::tagged::encode_oldest(&stored).map_err(|error| error.to_string())?);
    Ok(bytes)
}

impl TaskStore for RedbTaskStore {
    fn load(&self) -> BoxFuture<'_, Result<Vec<StoredTask>, StoreError>> {
        Box::pin(self.blocking(read_all))
    }

    fn save(&self, changes: Vec<Change>) -> BoxFuture<'_, Result<(), StoreError>> {
        Box::pin(async move {
            let mut rows = Vec::with_capacity(changes.len());
            for change in changes {
                let value = match &change {
                    Change::Remove(_) => None,
                    Change::Put(stored) => Some(encode(stored).map_err(|reason| self.error(reason))?),
                };
                rows.push((change.task_id().as_u128(), value));
            }
            self.blocking(move |database| write_all(database, &rows)).await
        })
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;
    use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

    use redb::BackendError;
    use shoal_model::{Secret, TaskId, TaskState, TaskStatus};

    use super::super::tests::task;
    use super::*;

    fn stored(number: u128, state: TaskState) -> StoredTask {
        StoredTask { task: Arc::new(task(number)), status: TaskStatus { state, ..TaskStatus::default() } }
    }

    #[tokio::test]
    async fn records_survive_reopen_and_file_is_private() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("tasks");
        let store = RedbTaskStore::open(&path).unwrap();
        assert_eq!(store.load().await.unwrap(), []);
        let put = |number, state| Change::Put(Box::new(stored(number, state)));
        store.save(vec![put(1, TaskState::Running), put(2, TaskState::Ready)]).await.unwrap();
        store.save(vec![Change::Remove(TaskId::from_u128(2)), put(1, TaskState::Failed)]).await.unwrap();
        assert!(RedbTaskStore::open(&path).is_err(), "opening a file that is in use should fail");
        drop(store);
        let store = RedbTaskStore::open(&path).unwrap();
        assert_eq!(store.load().await.unwrap(), [stored(1, TaskState::Failed)]);
        assert_eq!(std::fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
    }

    #[tokio::test]
    async fn registry_credentials_are_not_written() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("tasks");
        let (store, mut record) = (RedbTaskStore::open(&path).unwrap(), stored(1, TaskState::Running));
        let spec = Arc::make_mut(&mut Arc::make_mut(&mut record.task).spec);
        spec.container.registry_auth = Some(RegistryAuth::Header(Secret(b"password".to_vec())));
        store.save(vec![Change::Put(Box::new(record))]).await.unwrap();
        let loaded = store.load().await.unwrap();
        assert_eq!(loaded[0].task.spec.container.registry_auth, Some(RegistryAuth::Omitted));
        assert!(!std::fs::read(&path).unwrap().windows(8).any(|bytes| bytes == b"password"));
    }

    #[tokio::test]
    async fn intact_file_passes_verification_after_crash_or_clean_stop() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("tasks");
        let verify = || RedbTaskStore::verify(&std::fs::read(&path).unwrap()).unwrap();
        for writes in 0..6 {
            let store = RedbTaskStore::open(&path).unwrap();
            verify();
            for number in 0..writes {
                let put =
                    (0..40).map(|task| Change::Put(Box::new(stored(number * 40 + task, TaskState::Running))));
                store.save(put.chain([Change::Remove(TaskId::from_u128(number))]).collect()).await.unwrap();
                verify();
            }
            drop(store);
            verify();
        }
    }

    #[tokio::test]
    async fn records_are_intact_whenever_a_corrupted_file_passes_verification() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("tasks");
        let records: Vec<_> = (1..20).map(|number| stored(number, TaskState::Running)).collect();
        let changes: Vec<_> = records.iter().map(|record| Change::Put(Box::new(record.clone()))).collect();
        RedbTaskStore::open(&path).unwrap().save(changes.clone()).await.unwrap();
        let intact = std::fs::read(&path).unwrap();
        let used: Vec<_> = (0..intact.len()).filter(|offset| intact[*offset] != 0).collect();
        let mut rejected = 0;
        for offset in used.iter().step_by(used.len() / 60) {
            let mut damaged = intact.clone();
            damaged[*offset] ^= 0x55;
            if !matches!(std::panic::catch_unwind(|| RedbTaskStore::verify(&damaged)), Ok(Ok(()))) {
                rejected += 1;
                continue;
            }
            std::fs::write(&path, damaged).unwrap();
            let store = RedbTaskStore::open(&path).unwrap();
            assert_eq!(store.load().await.unwrap(), records, "byte {offset}");
            store.save(changes.clone()).await.unwrap();
        }
        assert!(rejected > 0);
    }

    /// File backend that can simulate a full disk.
    #[derive(Debug)]
    struct FullDiskBackend(FileBackend, Arc<AtomicBool>);

    impl FullDiskBackend {
        fn check_space(&self) -> io::Result<()> {
            if self.1.load(Relaxed) { Err(io::ErrorKind::StorageFull.into()) } else { Ok(()) }
        }
    }

    impl StorageBackend for FullDiskBackend {
        fn len(&self) -> Result<u64, BackendError> {
            self.0.len()
        }

        fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
            self.0.read(offset, out)
        }

        fn set_len(&self, len: u64) -> Result<(), BackendError> {
            self.check_space()?;
            self.0.set_len(len)
        }

        fn sync_data(&self) -> Result<(), BackendError> {
            self.0.sync_data()
        }

        fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
            self.check_space()?;
            self.0.write(offset, data)
        }

        fn close(&self) -> Result<(), BackendError> {
            self.0.close()
        }
    }

    #[tokio::test]
    async fn writes_resume_after_disk_space_is_freed() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("tasks");
        let put = |number| vec![Change::Put(Box::new(stored(number, TaskState::Running)))];
        let store = RedbTaskStore::open(&path).unwrap();
        store.save(put(1)).await.unwrap();
        drop(store.database.lock().take());
        let file = OpenOptions::new().read(true).write(true).open(&path).unwrap();
        let full = Arc::new(AtomicBool::new(false));
        let backend = FullDiskBackend(FileBackend::new(file), full.clone());
        *store.database.lock() = Some(Database::builder().create_with_backend(backend).unwrap());
        full.store(true, Relaxed);
        store.save(put(2)).await.unwrap_err();
        full.store(false, Relaxed);
        store.save(put(3)).await.unwrap();
        assert_eq!(
            store.load().await.unwrap(),
            [stored(1, TaskState::Running), stored(3, TaskState::Running)]
        );
    }

    #[tokio::test]
    async fn partially_created_file_is_recreated() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("tasks");
        std::fs::write(&path, vec![0; 1 << 20]).unwrap();
        assert_eq!(RedbTaskStore::open(&path).unwrap().load().await.unwrap(), []);
        std::fs::write(&path, "something else").unwrap();
        assert!(RedbTaskStore::open(&path).is_err());
    }

    #[test]
    fn unknown_record_version_is_rejected() {
        assert_eq!(decode(&[9, 1, 2]).unwrap_err(), "unknown record version 9");
        assert!(decode(&[]).is_err());
        let bytes = encode(&stored(1, TaskState::Ready)).unwrap();
        assert_eq!(decode(&bytes).unwrap(), stored(1, TaskState::Ready));
    }
}
