//! Checks that backups of unsupported versions are rejected.

use shoal_core::backup::BackupKey;

use crate::backup::Backup;

const BACKUP: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/src/tests/golden/v1.backup");
const BACKUP_KEY: BackupKey = BackupKey([
    78, 241, 252, 133, 63, 165, 151, 203, 84, 229, 109, 204, 170, 243, 38, 118, 97, 187, 0, 47, 181, 33, 127,
    206, 168, 21, 239, 218, 178, 39, 169, 114,
]);

#[test]
fn backup_of_unsupported_version_is_rejected() {
    assert!(Backup::open(&std::fs::read(BACKUP).unwrap(), &BACKUP_KEY).is_err());
}
