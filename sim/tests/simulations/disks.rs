//! Tests the `Disk` contract that Raft relies on, against the real and the simulated disk.

use std::io::ErrorKind;
use std::sync::Arc;
use std::time::Duration;

use shoal_raft::disk::{Disk, FileDisk};
use shoal_sim::storage::disk::SimDisk;

/// Waits until an unsynced write becomes visible.
async fn wait_for(disk: &Arc<dyn Disk>, name: &str, bytes: &[u8]) {
    for _ in 0..1_000 {
        if disk.read(name).await.is_ok_and(|read| read == bytes) {
            return;
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    panic!("the unsynced write never became visible");
}

async fn names(disk: &Arc<dyn Disk>) -> Vec<String> {
    let mut names = disk.list().await.unwrap();
    names.sort();
    names
}

async fn assert_contract(disk: Arc<dyn Disk>) {
    assert!(names(&disk).await.is_empty());
    let absent = disk.read("log").await.unwrap_err().kind();
    assert_eq!((absent, disk.read_at("log", 0, 1).await.is_err()), (ErrorKind::NotFound, true));
    assert_eq!(disk.write("log", 0, vec![1]).await.unwrap_err().kind(), ErrorKind::NotFound);
    disk.remove("log").await.unwrap();

    disk.replace("log", b"head".to_vec()).await.unwrap();
    disk.write("log", 4, b"one".to_vec()).await.unwrap();
    disk.write("log", 7, b"two".to_vec()).await.unwrap();
    let read = disk.read("log").await.unwrap();
    assert!(read.starts_with(b"headonetwo") && read[10..].iter().all(|byte| *byte == 0), "{read:?}");
    assert_eq!(disk.read_at("log", 4, 3).await.unwrap(), b"one");
    assert!(disk.read_at("log", 1 << 40, 3).await.is_err());
    disk.write("log", 4, b"uno".to_vec()).await.unwrap();
    assert_eq!(disk.read_at("log", 0, 10).await.unwrap(), b"headunotwo");

    // Writes are applied in the order in which they were awaited.
    let (one, other) = tokio::join!(disk.write("log", 20, vec![1; 4]), disk.write("log", 22, vec![2; 4]));
    assert!(one.is_ok() && other.is_ok());
    assert_eq!(disk.read_at("log", 20, 6).await.unwrap(), [1, 1, 2, 2, 2, 2]);

    disk.replace("log", b"new".to_vec()).await.unwrap();
    assert_eq!(disk.read("log").await.unwrap(), b"new");
    disk.lazy_write("noted", b"first".to_vec());
    disk.lazy_write("noted", b"other".to_vec());
    wait_for(&disk, "noted", b"other").await;
    assert_eq!(names(&disk).await, ["log", "noted"]);
    disk.remove("log").await.unwrap();
    disk.remove("noted").await.unwrap();
    assert!(names(&disk).await.is_empty());
}

#[tokio::test]
async fn file_disk_satisfies_contract() {
    let dir = tempfile::tempdir().unwrap();
    assert_contract(Arc::new(FileDisk::open(dir.path()).unwrap())).await;
}

#[tokio::test(start_paused = true)]
async fn sim_disk_satisfies_contract_in_both_crash_modes() {
    for seed in 0..20 {
        for cuts in [false, true] {
            let disk = SimDisk::new(seed, (Duration::from_micros(20), Duration::from_millis(2)));
            if cuts {
                disk.set_power_cuts(seed);
            }
            assert_contract(Arc::new(disk)).await;
        }
    }
}
