//! Checks that a manager does not start from a log with corruption in the middle.

use anyhow::bail;

use crate::world::host::{Host, UnlockKeys};

/// Corrupts the log of a stopped host, checks that its manager does not start, and restores the
/// log.
///
/// # Errors
/// Returns an error if the manager starts anyway.
pub async fn check(host: &mut Host, unlock_keys: &UnlockKeys) -> anyhow::Result<()> {
    let Some(whole) = host.disk.damage() else { return Ok(()) };
    // A worker may have a leftover log because its disk was full. Such a worker deletes the log at
    // startup and is allowed to start.
    let starts = host.start().await.is_ok() && host.unlock(unlock_keys).await.is_ok();
    let should_continue = starts && host.node().is_some_and(|node| node.raft().is_some());
    host.kill().await;
    host.disk.restore(whole);
    if should_continue {
        bail!("h{} started with corruption in the middle of its log", host.number);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use shoal_raft::disk::Disk as _;

    use crate::storage::disk::SimDisk;

    #[tokio::test(start_paused = true)]
    async fn damage_changes_one_byte_in_the_middle_of_the_log_and_can_be_undone() {
        let disk = SimDisk::new(1, (Duration::from_micros(1), Duration::from_micros(2)));
        let whole = [b"head".as_slice(), b"\xF7sF1....", b"\xF7sF1----", b"\xF7sF1...."].concat();
        disk.replace("log-1", whole.clone()).await.expect("writing the log should succeed");
        let before = disk.damage().expect("a log with three records should be corruptible");
        let now = disk.read("log-1").await.expect("the log should be readable");
        let differs: Vec<usize> = (0..whole.len()).filter(|at| whole[*at] != now[*at]).collect();
        assert_eq!(differs, [16]);
        disk.restore(before);
        assert_eq!(disk.read("log-1").await.expect("the log should be readable"), whole);
        assert!(SimDisk::new(1, Default::default()).damage().is_none());
    }
}
