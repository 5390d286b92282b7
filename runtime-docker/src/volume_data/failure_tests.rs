//! Tests that the operations which delete or replace data lose nothing if they are refused or fail.

use std::fs;
use std::path::PathBuf;

use serde_json::json;
use shoal_model::{VolumeId, VolumeStamp};
use shoal_state::protection::{Takeover, TakeoverData};
use shoal_state::storage::ReplicaStore as _;

use super::fake_engine::{COUNTDOWN_FILE, INSPECTED_FILE, LISTED_FILE};
use super::*;

struct Host {
    data: VolumeData,
    dir: tempfile::TempDir,
}

impl Host {
    /// Returns a node with the volumes `restored` and `data`, which have come from the default move,
    /// and with a host directory for the volume `directory`.
    async fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let host = Self { data: fake_engine::start(dir.path()), dir };

        let moved = Labels::from([(VOLUME_MOVE.key.to_owned(), MoveId::default().to_string())]);
        for (volume, rows) in [("data", "present"), ("first", "present"), ("restored", "restored")] {
            host.data.create(volume, moved.clone()).await.unwrap();
            fs::write(host.engine(&format!("volumes/{volume}/_data/rows")), rows).unwrap();
        }

        host.take_over("directory", "first", 1).await.unwrap();
        host
    }

    fn engine(&self, path: &str) -> PathBuf {
        self.dir.path().join("engine").join(path)
    }

    fn rows(&self, volume: &str) -> Option<String> {
        fs::read_to_string(self.engine(&format!("volumes/{volume}/_data/rows"))).ok()
    }

    fn directory(&self) -> PathBuf {
        self.dir.path().join("db")
    }

    /// Gives a volume the data of `restored`, and keeps its own as `replaced`.
    async fn replace(&self, volume: &str) -> Result<(), VolumeError> {
        self.take_over(volume, "restored", 2).await
    }

    async fn take_over(&self, volume: &str, from: &str, generation: u64) -> Result<(), VolumeError> {
        let directory =
            (volume == "directory").then(|| (volume.into(), self.directory().display().to_string()));
        let takeover = Takeover {
            node: NodeId::default(),
            data: TakeoverData::Restored(from.into()),
            stamp: VolumeStamp { generation, ..VolumeStamp::new(VolumeId::from_u128(1)) },
            replaced_name: "replaced".into(),
            previous: None,
            reverts: None,
            directories: directory.into_iter().collect(),
        };
        Replicas::new(self.data.clone()).take_over(volume, &takeover, Labels::new()).await
    }
}

/// Fails each request of `operation` to the engine in turn, on a new node. If the operation then
/// fails, it is repeated once.
async fn fail_each_request(operation: impl AsyncFn(&Host) -> Result<(), VolumeError>, check: impl Fn(&Host)) {
    for request in 0.. {
        let host = Host::new().await;
        fs::write(host.engine(COUNTDOWN_FILE), format!("{request}")).unwrap();

        let result = operation(&host).await;
        let is_last = fs::remove_file(host.engine(COUNTDOWN_FILE)).is_ok();
        println!("request {request}: {result:?}");
        if result.is_err() {
            operation(&host).await.unwrap();
        }

        check(&host);
        if is_last {
            return assert!(request > 1 && result.is_ok());
        }
    }
}

#[tokio::test]
async fn retired_volume_keeps_its_data_whichever_request_fails() {
    let check = |host: &Host| {
        assert_eq!(host.rows("old").as_deref(), Some("present"));
        assert!(!host.engine("volumes/data").exists());
    };
    fail_each_request(async |host| host.data.retire("data", "old").await, check).await;
}

#[tokio::test]
async fn retired_volume_leaves_no_unpacked_uploads() {
    let host = Host::new().await;
    let [own, other] =
        ["data", "restored"].map(|volume| format!("shoal-files-{}-1-a", host.data.series_of_sources(volume)));
    for upload in [&own, &other] {
        let labels = Labels::from([(labels::NODE_ID.to_owned(), NodeId::default().to_string())]);
        host.data.create(upload, labels).await.unwrap();
    }

    host.data.retire("data", "old").await.unwrap();

    assert!(!host.engine(&format!("volumes/{own}")).exists());
    assert!(host.engine(&format!("volumes/{other}")).exists());
}

#[tokio::test]
async fn replaced_volume_keeps_its_data_whichever_request_fails() {
    let check = |host: &Host| {
        assert_eq!(host.rows("data").as_deref(), Some("restored"));
        assert_eq!(host.rows("replaced").as_deref(), Some("present"));
    };
    fail_each_request(async |host| host.replace("data").await, check).await;
}

#[tokio::test]
async fn replaced_host_directory_keeps_its_data_whichever_request_fails() {
    let check = |host: &Host| {
        assert_eq!(fs::read_to_string(host.directory().join("rows")).unwrap(), "restored");
        assert_eq!(host.rows("replaced").as_deref(), Some("present"));
    };
    fail_each_request(async |host| host.replace("directory").await, check).await;
}

#[tokio::test]
async fn host_directory_gets_its_data_back_if_it_cannot_be_filled() {
    let host = Host::new().await;
    let before = host.data.inspect("directory").await.unwrap();
    fs::remove_dir_all(host.engine("volumes/restored/_data")).unwrap();

    host.replace("directory").await.unwrap_err();
    assert_eq!(fs::read_to_string(host.directory().join("rows")).unwrap(), "present");
    assert_eq!(host.data.inspect("directory").await.unwrap(), before);
    assert_eq!(host.rows("replaced"), None);
}

#[tokio::test]
async fn earlier_data_of_a_host_directory_never_keeps_the_new_stamp() {
    let host = Host::new().await;
    let link = host.data.require_link("directory").await.unwrap();
    let directory = link.data().unwrap();

    // An attempt has written the data and its stamp, and has failed to activate the link.
    host.replace("directory").await.unwrap();
    link.retire().unwrap();
    assert!(stamp::read(&directory).is_some());

    host.data.create("restored", Labels::new()).await.unwrap();
    fs::remove_dir_all(host.engine("volumes/restored/_data")).unwrap();

    host.replace("directory").await.unwrap_err();
    assert_eq!(fs::read_to_string(host.directory().join("rows")).unwrap(), "present");
    assert_eq!(stamp::read(&directory), None);
}

#[tokio::test]
async fn volume_of_a_foreign_container_is_neither_deleted_nor_replaced() {
    for (state, is_running) in [("running", true), ("exited", false)] {
        let host = Host::new().await;
        let listed = json!([{"Id": "a", "State": state, "Mounts": [{"Name": "data", "RW": true}]}]);
        fs::write(host.engine(LISTED_FILE), listed.to_string()).unwrap();
        fs::write(host.engine(INSPECTED_FILE), json!({"State": {"Running": is_running}}).to_string())
            .unwrap();

        let results = [
            host.data.delete("data").await,
            host.data.retire("data", "old").await,
            host.replace("data").await,
        ];
        assert!(results.iter().all(|it| matches!(it, Err(VolumeError::Conflict(_)))), "{results:?}");
        assert_eq!(host.rows("data").as_deref(), Some("present"));
    }
}

#[tokio::test]
async fn move_discards_only_its_own_copy_and_keeps_the_data() {
    let (host, id) = (Host::new().await, MoveId::default());

    host.data.discard(MoveId::from_u128(7), "data").await.unwrap();
    assert_eq!(host.rows("data").as_deref(), Some("present"));

    let error = host.data.discard(id, "data").await.unwrap_err();
    let kept = format!("data.failed-{:.8}", id.to_string());
    assert!(error.to_string().contains(&kept), "{error}");
    assert_eq!((host.rows("data"), host.rows(&kept).as_deref()), (None, Some("present")));
}

#[tokio::test]
async fn unverified_copy_is_not_published() {
    let (host, id) = (Host::new().await, MoveId::default());
    host.data.create(&staging_name(id, "new"), Labels::new()).await.unwrap();

    let error = host.data.publish(id, "new").await.unwrap_err();
    assert!(error.to_string().contains("is not verified"), "{error}");
    assert!(!host.engine("volumes/new").exists());
}
