//! Checks that the current version can load the Raft directories of earlier versions, as recorded
//! by `tests/record-release`, and their backups.

use std::path::Path;

use shoal_core::backup::{BackupKey, BackupWrite};
use shoal_core::model::{ContentKind, Timestamp};
use shoal_core::store::{Command, Write};
use shoal_core::version::ShoalVersion;

use super::cluster::marker;
use crate::backup::Backup;
use crate::{MemoryNetwork, RaftConfig, RaftHandle};

const RELEASES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/releases");
const BACKUP: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/src/tests/golden/v1.backup");
const BACKUP_KEY: BackupKey = BackupKey([
    78, 241, 252, 133, 63, 165, 151, 203, 84, 229, 109, 204, 170, 243, 38, 118, 97, 187, 0, 47, 181, 33, 127,
    206, 168, 21, 239, 218, 178, 39, 169, 114,
]);

/// Returns a copy of a release's Raft directory, and its node ID.
fn copy_of(release: &Path) -> (tempfile::TempDir, String) {
    let dir = tempfile::tempdir().unwrap();
    for file in std::fs::read_dir(release.join("raft")).unwrap().map(|entry| entry.unwrap()) {
        std::fs::copy(file.path(), dir.path().join(file.file_name())).unwrap();
    }
    (dir, std::fs::read_to_string(release.join("node")).unwrap())
}

/// Starts a manager on `dir` and waits until its whole log is applied.
async fn start(dir: &Path, node: &str) -> RaftHandle {
    let (network, id) = (MemoryNetwork::default(), node.trim().parse().unwrap());
    let config = RaftConfig::new(id, "127.0.0.1:23770".into(), dir.to_owned(), network.transport(id));
    let raft = RaftHandle::start(config).await.unwrap();
    raft.leadership().wait_for(|now| now.is_me).await.unwrap();
    raft.read_index().await.unwrap();
    raft
}

#[tokio::test]
async fn state_from_earlier_versions_is_loaded() {
    let mut releases = 0;
    for version_dir in std::fs::read_dir(RELEASES).unwrap().map(|entry| entry.unwrap().path()) {
        releases += 1;
        let (dir, node) = copy_of(&version_dir);
        let raft = start(dir.path(), &node).await;
        let state = raft.state();
        let web = state.services().find(|service| service.spec.name == "web").unwrap();
        assert_eq!(web.spec.endpoint.ports[0].published_port, 18080);
        assert_eq!(
            web.spec.task.container.env,
            ["LATE=1"],
            "the log entry after the snapshot was not applied"
        );
        assert!(state.tasks_of_service(web.id).count() >= 2);
        let secret = state.contents(ContentKind::Secret).next().unwrap();
        assert_eq!((secret.spec.name.as_str(), secret.spec.data.0.as_slice()), ("key", &b"hello\n"[..]));
        assert!(state.contents(ContentKind::Config).any(|config| config.spec.name == "page"));
        assert!(state.network_named("back").is_some());
        assert_eq!(state.nodes().next().unwrap().spec.labels["zone"], "eu");
        assert!(state.cluster().is_some() && state.needs() <= ShoalVersion::CURRENT);
        if state.needs() > ShoalVersion::EARLIEST {
            let yearly = state.service_named("yearly").unwrap();
            assert!(state.schedule(yearly.id).is_some() && state.rollout(web.id).is_some());
        }
        // The loaded state accepts new writes and survives a restart.
        raft.propose(marker(7)).await.unwrap();
        let writes = state.services().map(|service| Write::ServiceRemove(service.id)).collect();
        raft.propose(Command { at: Timestamp(1), writes, ..Command::default() }).await.unwrap();
        raft.shutdown().await;
        drop(raft);
        let raft = start(dir.path(), &node).await;
        assert_eq!((raft.state().services().len(), raft.state().nodes().len()), (0, 2));
        raft.shutdown().await;
    }
    assert!(releases > 0);
}

/// `GOLDEN=write` creates the file if it is missing. Never replace it once its format is released.
#[tokio::test]
async fn golden_backup_is_opened() {
    if std::env::var("GOLDEN").is_ok_and(|value| value == "write") && !Path::new(BACKUP).exists() {
        let (dir, node) = copy_of(&Path::new(RELEASES).join("0.1"));
        let raft = start(dir.path(), &node).await;
        let mut state = raft.state();
        raft.shutdown().await;
        let writes = vec![Write::Backup(Box::new(BackupWrite::Key { key: BACKUP_KEY, replaces: false }))];
        state.apply(state.applied() + 1, 1, Command { writes, ..Command::default() }).unwrap();
        let backup = Backup { created_at: Timestamp(1), term: 1, state };
        std::fs::write(BACKUP, backup.seal(&BACKUP_KEY).unwrap()).unwrap();
    }
    let Backup { state, .. } = Backup::open(&std::fs::read(BACKUP).unwrap(), &BACKUP_KEY).unwrap();
    assert_eq!(state.backup_key(), Some(&BACKUP_KEY));
    let web = state.service_named("web").unwrap();
    assert_eq!(web.spec.endpoint.ports[0].published_port, 18080);
    assert!(state.tasks_of_service(web.id).count() >= 2);
    let secret = state.contents(ContentKind::Secret).next().unwrap();
    assert_eq!((secret.spec.name.as_str(), secret.spec.data.0.as_slice()), ("key", &b"hello\n"[..]));
    assert!(state.cluster().is_some() && state.network_named("back").is_some());
    assert_eq!(state.nodes().next().unwrap().spec.labels["zone"], "eu");
}
