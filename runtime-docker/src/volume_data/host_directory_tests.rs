//! Tests of host directories against an engine that only has volumes.

use std::fs;

use shoal_agent::task::ControllerError;
use shoal_model::{
    ImplicitMount, ImplicitSource, Mount, MountKind, ServiceId, Slot, TaskId, VolumeClaim, VolumeId,
    VolumeStamp,
};
use shoal_state::protection::{Takeover, TakeoverData};
use shoal_state::storage::ReplicaStore as _;

use super::*;

/// A node for the volumes `outer` at `db`, and `inner` at `db/wal`.
struct Host {
    data: VolumeData,
    dir: tempfile::TempDir,
}

impl Host {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        Self { data: fake_engine::start(dir.path()), dir }
    }

    fn path(&self, path: &str) -> String {
        self.dir.path().join(path).display().to_string()
    }

    fn rows(&self) -> [String; 3] {
        ["db/rows", "db/wal/rows", "db/wal-link"].map(|it| fs::read_to_string(self.path(it)).unwrap())
    }

    /// Creates the volumes `outer.TEXT` and `inner.TEXT`, whose files contain `text`.
    async fn download(&self, text: &str) {
        let outer = self.data.create(&format!("outer.{text}"), Labels::new()).await.unwrap();
        let inner = self.data.create(&format!("inner.{text}"), Labels::new()).await.unwrap();
        let [outer, inner] = [&outer, &inner].map(|root| root.private_path().unwrap());
        for directory in [outer, &outer.join("wal"), inner] {
            fs::create_dir_all(directory).unwrap();
            fs::write(directory.join("rows"), text).unwrap();
        }
        fs::hard_link(outer.join("wal/rows"), outer.join("wal-link")).unwrap();
    }

    /// Gives each volume the data of `VOLUME.FROM`.
    async fn take_over(&self, volumes: [&str; 2], from: &str, generation: u64) -> Result<(), VolumeError> {
        for volume in volumes {
            let takeover = Takeover {
                node: NodeId::default(),
                data: TakeoverData::Restored(format!("{volume}.{from}")),
                stamp: VolumeStamp { generation, ..VolumeStamp::new(VolumeId::from_u128(1)) },
                replaced_name: format!("{volume}.replaced-{generation}"),
                previous: None,
                reverts: None,
                directories: [("outer".into(), self.path("db")), ("inner".into(), self.path("db/wal"))]
                    .into(),
            };
            Replicas::new(self.data.clone()).take_over(volume, &takeover, Labels::new()).await?;
        }
        Ok(())
    }
}

#[tokio::test]
async fn nested_directories_get_their_earlier_data_back_in_any_order() {
    for order in [["outer", "inner"], ["inner", "outer"]] {
        let host = Host::new();
        for (text, generation) in [("old", 1), ("new", 2)] {
            host.download(text).await;
            host.take_over(order, text, generation).await.unwrap();
            assert_eq!(host.rows(), [text; 3]);
        }

        host.take_over(order, "replaced-2", 3).await.unwrap();
        assert_eq!(host.rows(), ["old"; 3], "{order:?}");
    }
}

#[tokio::test]
async fn takeover_fails_if_the_directory_of_a_new_node_cannot_be_filled() {
    let host = Host::new();
    host.download("old").await;
    std::os::unix::fs::symlink("disk/db", host.path("db")).unwrap();

    host.take_over(["outer", "inner"], "old", 1).await.unwrap_err();
    assert_eq!(host.data.inspect("outer").await.unwrap(), FoundCopy::Missing);

    fs::create_dir_all(host.path("disk/db")).unwrap();
    host.take_over(["outer", "inner"], "old", 1).await.unwrap();
    assert_eq!(host.rows(), ["old"; 3]);
}

#[tokio::test]
async fn node_refuses_to_delete_a_host_directory() {
    let host = Host::new();
    host.download("old").await;
    host.take_over(["outer", "inner"], "old", 1).await.unwrap();

    let error = host.data.delete("outer").await.unwrap_err();
    assert!(error.to_string().contains("is a host directory"), "{error}");
    assert_eq!(host.rows(), ["old"; 3]);
}

#[tokio::test]
async fn task_is_rejected_if_its_moved_directory_cannot_be_filled() {
    let host = Host::new();
    host.download("old").await;
    std::os::unix::fs::symlink("disk/db", host.path("db")).unwrap();

    let mut task = Task::new(TaskId::default(), ServiceId::default(), "db", Slot::Replica(1), Arc::default());
    let bind =
        Mount { kind: MountKind::Bind, source: host.path("db"), target: "/db".into(), ..Mount::default() };
    let mount = ImplicitMount { target: "/db".into(), source: ImplicitSource::Directory(host.path("db")) };
    Arc::make_mut(&mut task.spec).container.mounts.push(bind);
    task.implicit_volumes.insert("outer.old".into(), mount);
    task.volumes.insert("outer.old".into(), VolumeClaim::to(FoundCopy::Unstamped));
    assert!(matches!(host.data.fill_directories(&task).await, Err(ControllerError::Task(_))));

    fs::create_dir_all(host.path("disk/db")).unwrap();
    host.data.fill_directories(&task).await.unwrap();
    assert_eq!(host.rows(), ["old"; 3]);
}

#[tokio::test]
async fn volume_without_a_label_belongs_to_no_stack() {
    let host = Host::new();
    assert_eq!(host.data.owner("shop_data", "shop").await, Ok(CopyOwner::Absent));

    fs::create_dir_all(host.path("engine/volumes/shop_data")).unwrap();
    assert_eq!(host.data.owner("shop_data", "shop").await, Ok(CopyOwner::Other));
}
