//! Tests the file system and the restore with the installed restic.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;
use std::process::Command;

use super::*;

struct Repository(TempDir);

impl Repository {
    fn new() -> Self {
        let repository = Self(tempdir().unwrap());
        repository.run(&["init"]);
        repository
    }

    fn command(&self, line: &[&str]) -> Command {
        let mut command = Command::new(line[0]);
        command.args(&line[1..]).args(["--no-cache", "--quiet"]);
        command.env("RESTIC_REPOSITORY", self.0.path()).env("RESTIC_PASSWORD", "test");
        command
    }

    fn run(&self, args: &[&str]) -> Vec<u8> {
        let output = self.command(&[&["restic"], args].concat()).output().unwrap();
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        output.stdout
    }

    async fn store(&self, files: Arc<RemoteFiles>) -> Result<(), FilesError> {
        let mut command = self.command(&[&MountRoot::LAUNCHER[..], &["restic", "backup", "data"]].concat());
        command.stdin(mount("data", files).await?);
        assert!(!fs::read_to_string("/proc/self/mounts")?.contains("shoal /dev fuse"));

        let output = tokio::task::spawn_blocking(move || command.output()).await.unwrap()?;
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        Ok(())
    }

    async fn back_up(&self, root: &Path) -> Served<()> {
        with_replica(root, digest_of(root), async |files| self.store(files).await).await.unwrap()
    }

    async fn restore(&self, backup: &Served<()>, text: &str) -> Result<TempDir, FilesError> {
        let selection = Selection::new(Arc::clone(&backup.manifest), path(text))?;
        let dump = selection.has_contents().then(|| self.run(&["dump", "latest", &format!("/data/{text}")]));

        let (mut writer, reader) = stream();
        selection.write_archive(Some(&mut reader_of(&dump.unwrap_or_default()).await), &mut writer).await?;
        drop(writer);
        Ok(import(&bytes_of(reader).await))
    }
}

#[tokio::test]
#[ignore = "needs root, FUSE and restic"]
async fn restic_backup_restores_exactly() {
    let repository = Repository::new();
    let volume = volume();
    let root = volume.path();
    fs::write(root.join(OsStr::from_bytes(b"\xff\"\n\\")), "odd").unwrap();
    std::os::unix::fs::symlink(OsStr::from_bytes(b"\xfe"), root.join("odd")).unwrap();
    std::os::unix::fs::chown(root, Some(70), Some(3_000_000_000)).unwrap();
    let backup = repository.back_up(root).await;

    assert_preserved(root, repository.restore(&backup, "").await.unwrap().path());
    assert_only_sub(root, repository.restore(&backup, "sub").await.unwrap().path());
    let file = repository.restore(&backup, "sub/two").await.unwrap();
    assert_eq!(fs::read(file.path().join("sub/two")).unwrap(), b"shared");
    assert!(repository.restore(&backup, "up").await.unwrap().path().join("up").is_symlink());

    let plain = tempdir().unwrap();
    repository.run(&["restore", "latest", "--target", plain.path().to_str().unwrap()]);
    assert_eq!(contents(&plain.path().join("data/sub")), contents(&root.join("sub")));

    let selection = Selection::new(Arc::clone(&backup.manifest), path("")).unwrap();
    let (mut writer, reader) = stream();
    selection.keep_alive(&mut writer).await.unwrap();
    selection.write_archive_from(plain.path().join("data"), &mut writer).await.unwrap();
    drop(writer);
    assert_preserved(root, import(&bytes_of(reader).await).path());

    let empty = tempdir().unwrap();
    let backup = repository.back_up(empty.path()).await;
    assert_eq!(contents(repository.restore(&backup, "").await.unwrap().path()), contents(empty.path()));
}

#[tokio::test]
#[ignore = "needs root, FUSE and restic"]
async fn restic_reads_only_changed_files_and_each_is_verified() {
    let repository = Repository::new();
    let volume = volume();
    let root = volume.path();
    let first = repository.back_up(root).await;

    tamper(&root.join("sub/own"));
    let second = repository.back_up(root).await;
    assert!(second.sent_bytes < first.sent_bytes / 100, "{} bytes", second.sent_bytes);
    assert_eq!(repository.run(&["dump", "latest", "/data/sub/own"]), b"oXn");
    assert!(repository.restore(&first, "sub").await.is_err());

    fs::write(root.join("new"), "new").unwrap();
    let store = async |files| {
        tamper(&root.join("new"));
        repository.store(files).await
    };
    assert!(matches!(with_replica(root, digest_of(root), store).await, Err(FilesError::Differs)));
}
