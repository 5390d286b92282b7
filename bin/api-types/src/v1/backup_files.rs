//! Types for the files in the backup of a volume.

use super::protection::VolumeBackup;
use super::responses;

responses! {
    /// One line of the response to the restore of a path. The last one is finished or has an error.
    pub struct PathRestore {
        /// The backup that is read.
        pub backup: VolumeBackup,
        /// The volume that gets the data. In the last line, it is a new one if the path exists and
        /// was not replaced.
        pub volume: String,
        /// The name of the volume's node.
        pub node: String,
        /// The new volume that has the replaced data. Otherwise empty.
        pub replaced_volume: String,
        /// Reasons not to rely on the data.
        pub warnings: Vec<String>,
        /// Bytes that the node has received.
        pub copied_bytes: u64,
        /// Whether the restore has succeeded.
        pub is_finished: bool,
        /// The cause of a failure. Otherwise empty.
        pub error: String,
    }

    /// An entry of a volume's backup.
    pub struct VolumeFile {
        /// The path within the volume. Bytes that are not UTF-8 are replaced.
        pub path: String,
        /// `directory`, `file`, `symlink`, `hardlink` or `special`.
        pub kind: String,
        /// The target of a link. Otherwise empty.
        pub target: String,
        /// The size of a `file` in bytes.
        pub size: u64,
        /// The permission bits.
        pub mode: u32,
        /// The owner's ID, as containers see it.
        pub user: u32,
        /// The group's ID, as containers see it.
        pub group: u32,
        /// The modification time.
        pub modified_at: String,
    }

    /// The entries of a directory in a volume's backup, or a single other entry.
    pub struct VolumeFiles {
        /// The backup that was read.
        pub backup: VolumeBackup,
        /// Sorted by name, with each directory before its entries.
        pub files: Vec<VolumeFile>,
        /// Whether further entries were omitted. The limit is about 50,000.
        pub is_truncated: bool,
    }
}
