//! Checks that backups of unsupported versions are rejected.

use shoal_state::backup::BackupKey;
use shoal_state::store::State;

use crate::backup::{Backup, BackupError};
use crate::disk::stream_of;

const BACKUP: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/src/tests/golden/v1.backup");
const BACKUP_KEY: BackupKey = BackupKey([
    78, 241, 252, 133, 63, 165, 151, 203, 84, 229, 109, 204, 170, 243, 38, 118, 97, 187, 0, 47, 181, 33, 127,
    206, 168, 21, 239, 218, 178, 39, 169, 114,
]);

#[tokio::test]
async fn backup_of_unsupported_version_is_rejected() {
    let file = stream_of(std::fs::read(BACKUP).unwrap());
    let error = Backup::read(file, &BACKUP_KEY, State::default()).await.unwrap_err();
    assert_eq!(error, BackupError::Unsupported);
    assert!(error.to_string().starts_with("the backup was written by Shoal 0.1 or 0.2"), "{error}");
}
