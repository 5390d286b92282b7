//! Durable file operations in one directory, used by the Raft log and the node's own files.

pub mod corrupt;
mod faulty;
mod file;
mod free_space;
mod interface;

pub use faulty::FaultyDisk;
pub use file::FileDisk;
pub use free_space::{is_full, retry_while_disk_full};
pub(crate) use interface::BLOCK_BYTES;
pub use interface::{Disk, DiskFuture, FileStream, stream_of};
