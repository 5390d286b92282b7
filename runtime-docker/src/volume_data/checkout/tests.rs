use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};

use bollard::models::{ContainerInspectResponse, MountPoint};
use proptest::prelude::*;
use serde_json::json;
use shoal_model::ConflictChoice::{self, Keep, Replace};
use shoal_state::storage::PathOutcome;
use tempfile::TempDir;

use super::directory::{Conflicts, Directory, Shelves, Source};
use super::manifest::{self, Permissions, RECORD_FILE};
use super::plan::adjusted;
use super::{mount_points, restore_path, unconverted};
use crate::volume_data::root::Root;

const DATABASE: &str = "SQLite format 3\0";

/// Files by path. A text that starts with `->` is a link.
type Files = BTreeMap<String, String>;

fn files(entries: &[(&str, &str)]) -> Files {
    entries.iter().map(|(path, text)| ((*path).to_owned(), (*text).to_owned())).collect()
}

fn put(directory: &Path, path: &str, text: &str) {
    let path = directory.join(path);
    fs::create_dir_all(path.parent().unwrap()).unwrap();

    match text.strip_prefix("->") {
        Some(target) => symlink(target, path).unwrap(),
        None => fs::write(path, text).unwrap(),
    }
}

fn read(directory: &Path) -> Files {
    let mut found = Files::new();
    for entry in fs::read_dir(directory).unwrap().map(Result::unwrap) {
        let (name, path) = (entry.file_name().into_string().unwrap(), entry.path());

        if path.is_symlink() {
            found.insert(name, format!("->{}", path.read_link().unwrap().display()));
        } else if path.is_dir() {
            found.extend(read(&path).into_iter().map(|(inner, text)| (format!("{name}/{inner}"), text)));
        } else {
            found.insert(name, fs::read_to_string(path).unwrap());
        }
    }
    found
}

/// A volume, with its uploads and the volumes of its replaced files.
struct Volume {
    dir: TempDir,
    is_file: bool,
    shelves: usize,
    mount_points: BTreeSet<String>,
}

impl Volume {
    fn empty() -> Self {
        Self { dir: tempfile::tempdir().unwrap(), is_file: false, shelves: 0, mount_points: BTreeSet::new() }
    }

    fn new(first: &Files) -> Self {
        let mut volume = Self { is_file: first.contains_key("content"), ..Self::empty() };
        volume.start(first).unwrap();
        volume
    }

    fn directory(&self, name: &str) -> PathBuf {
        let path = self.dir.path().join(name).join("_data");
        fs::create_dir_all(&path).unwrap();
        path
    }

    fn data(&self) -> PathBuf {
        self.directory("volume")
    }

    fn root(&self) -> Root {
        Root::private(self.data())
    }

    fn source(&self, files: &Files) -> Source {
        let upload = blake3::hash(format!("{files:?}").as_bytes()).to_string();
        let path = self.directory(&upload);
        if read(&path).is_empty() {
            files.iter().for_each(|(name, text)| put(&path, name, text));
        }

        let root = Root::private(path);
        Source { upload, manifest: manifest::list(&root).unwrap(), root, is_file: self.is_file }
    }

    /// Starts a task that no release has announced.
    fn start(&mut self, files: &Files) -> Result<(), Conflicts> {
        let source = self.source(files);
        let mut directory = Directory::open_for(&self.root(), &source).unwrap();
        let mut update = directory.prepare(&source).unwrap()?;
        update.mount_points.clone_from(&self.mount_points);

        let mut shelves = Shelves::default();
        if update.replaces_anything() {
            self.shelves += 1;
            let name = format!("shelf{}", self.shelves);
            shelves.new = Some((name.clone(), Root::private(self.directory(&name))));
        }
        let earlier =
            update.returning.values().map(|name| (name.clone(), Root::private(self.directory(name))));
        shelves.earlier = earlier.collect();

        directory.apply(&source, &update, &shelves).unwrap();
        Ok(())
    }

    fn release(&mut self, files: &Files, choice: Option<ConflictChoice>) -> Result<(), Conflicts> {
        let source = self.source(files);
        Directory::open_for(&self.root(), &source).unwrap().check(&source, choice).unwrap()?;
        self.start(files)
    }

    fn write(&self, path: &str, text: &str) {
        put(&self.data(), path, text);
    }

    fn files(&self) -> Files {
        read(&self.data())
    }

    /// Leaves the node without a record, as after a move or a restore.
    fn lose_record(&self) {
        fs::remove_file(self.data().with_file_name(RECORD_FILE)).unwrap();
    }
}

fn conflict(key: &str) -> Result<(), Conflicts> {
    Err(Conflicts(vec![key.to_owned()]))
}

#[test]
fn release_changes_only_what_the_project_has_changed() {
    let mut volume =
        Volume::new(&files(&[("a", "1"), ("conf", "1"), ("old/x", "1"), ("setup", "1"), ("up/.keep", "")]));
    volume.write("conf", "mine");
    volume.write("up/picture", "mine");
    fs::remove_file(volume.data().join("setup")).unwrap();

    let next = files(&[("a", "2"), ("conf", "1"), ("link", "->a"), ("new/y", "2"), ("setup", "1")]);
    volume.release(&next, None).unwrap();

    let expected = [("a", "2"), ("conf", "mine"), ("link", "->a"), ("new/y", "2"), ("up/picture", "mine")];
    assert_eq!(volume.files(), files(&expected));
    assert!(!volume.data().join("old").exists());
}

#[test]
fn conflict_changes_nothing_until_it_is_decided() {
    let (first, next) = (files(&[("a", "1"), ("d/conf", "1")]), files(&[("a", "2"), ("d/conf", "2")]));

    for (choice, expected) in [(Keep, "mine"), (Replace, "2")] {
        let mut volume = Volume::new(&first);
        volume.write("d/conf", "mine");

        assert_eq!(volume.release(&next, None), conflict("d/conf"));
        assert_eq!(volume.start(&next), conflict("d/conf"));
        assert_eq!(volume.files(), files(&[("a", "1"), ("d/conf", "mine")]));

        volume.release(&next, Some(choice)).unwrap();
        assert_eq!(volume.files(), files(&[("a", "2"), ("d/conf", expected)]));
        assert_eq!(
            read(&volume.directory("shelf1")).get("d/conf").is_some_and(|it| it == "mine"),
            choice == Replace
        );

        // The question is not repeated.
        volume.release(&files(&[("a", "3"), ("d/conf", "2")]), None).unwrap();
    }
}

#[test]
fn rollback_returns_the_replaced_version() {
    for first in [files(&[("conf", "1")]), files(&[("other", "1")])] {
        let mut volume = Volume::new(&first);
        volume.write("conf", "mine");
        let before = volume.files();

        volume.release(&files(&[("conf", "2")]), Some(Replace)).unwrap();
        volume.start(&first).unwrap();
        assert_eq!(volume.files(), before);
    }
}

#[test]
fn automatic_rollback_keeps_a_conflict_for_the_next_release() {
    let (first, next) = (files(&[("a", "1"), ("conf", "1")]), files(&[("a", "2"), ("conf", "2")]));
    let mut volume = Volume::new(&first);
    volume.release(&next, None).unwrap();
    volume.write("conf", "mine");

    assert_eq!(volume.release(&first, None), conflict("conf"));
    volume.start(&first).unwrap();
    assert_eq!(volume.files(), files(&[("a", "1"), ("conf", "mine")]));
    assert_eq!(volume.release(&files(&[("a", "3"), ("conf", "1")]), None), conflict("conf"));
}

#[test]
fn local_database_never_replaces_a_changed_one() {
    let version = |text: &str| format!("{DATABASE}{text}");
    let next = files(&[("db", &version("local")), ("db-wal", "local")]);

    for (path, text) in [("db", version("mine")), ("db-wal", "mine".to_owned())] {
        let mut volume = Volume::new(&files(&[("db", &version("seed"))]));
        volume.write(path, &text);
        let before = volume.files();

        for (files, choice) in [(&next, None), (&Files::new(), Some(Replace)), (&next, Some(Replace))] {
            volume.release(files, choice).unwrap();
            assert_eq!(volume.files(), before);
        }
    }
}

#[test]
fn single_file_keeps_its_inode() {
    let mut volume = Volume::new(&files(&[("content", "long text")]));
    let inode = |volume: &Volume| volume.data().join("content").metadata().unwrap().ino();
    let before = inode(&volume);

    volume.release(&files(&[("content", "2")]), None).unwrap();
    volume.write("content", "mine");
    volume.release(&files(&[("content", "3")]), Some(Replace)).unwrap();

    assert_eq!((volume.files(), inode(&volume)), (files(&[("content", "3")]), before));
    assert_eq!(read(&volume.directory("shelf1")), files(&[("content", "mine")]));
}

#[test]
fn mount_points_of_running_containers_keep_their_inodes() {
    let mut volume = Volume::new(&files(&[("conf", "1"), ("www/modules/a", "1"), ("spool/conf", "1")]));
    let point = |source: PathBuf, target: &str| MountPoint {
        source: Some(source.display().to_string()),
        destination: Some(target.to_owned()),
        ..MountPoint::default()
    };
    let points = vec![
        point(volume.data(), "/app"),
        point(volume.data().join("www"), "/www"),
        point(volume.data(), "/spool"),
        point("/other".into(), "/app/conf"),
        point("/other".into(), "/www/modules"),
        point("/other".into(), "/application"),
    ];
    let requested = json!({"Mounts": [{"Target": "/spool", "VolumeOptions": {"Subpath": "spool"}}]});
    let container = ContainerInspectResponse {
        mounts: Some(points),
        host_config: serde_json::from_value(requested).unwrap(),
        ..ContainerInspectResponse::default()
    };
    volume.mount_points = mount_points(&container, &volume.root()).into_iter().collect();
    assert_eq!(Vec::from_iter(&volume.mount_points), ["conf", "spool", "www", "www/modules"]);

    let open = ["conf", "spool", "www/modules"].map(|path| fs::File::open(volume.data().join(path)).unwrap());
    volume.release(&files(&[("conf", "2")]), None).unwrap();

    assert_eq!(volume.files(), files(&[("conf", "2")]));
    assert!(open.iter().all(|file| file.metadata().unwrap().nlink() > 0));
}

#[test]
fn file_that_the_application_has_deleted_returns_only_on_request() {
    let next = files(&[("index", "1"), ("install/setup", "2")]);

    for (choice, expected) in [(Keep, files(&[("index", "1")])), (Replace, next.clone())] {
        let mut volume = Volume::new(&files(&[("index", "1"), ("install/setup", "1")]));
        fs::remove_dir_all(volume.data().join("install")).unwrap();

        assert!(volume.release(&next, None).is_err());
        volume.release(&next, Some(choice)).unwrap();

        assert_eq!(volume.files(), expected);
        assert_eq!(volume.data().join("install").exists(), choice == Replace);
    }
}

#[test]
fn automatic_rollback_brings_back_the_replaced_version_of_a_rewritten_file() {
    let first = files(&[("app.ini", "1")]);
    let mut volume = Volume::new(&first);
    volume.write("app.ini", "1 with secrets");

    volume.release(&files(&[("app.ini", "2")]), Some(Replace)).unwrap();
    volume.write("app.ini", "2 with other secrets");
    volume.start(&first).unwrap();

    assert_eq!(volume.files(), files(&[("app.ini", "1 with secrets")]));
    assert_eq!(read(&volume.directory("shelf2")), files(&[("app.ini", "2 with other secrets")]));
}

#[test]
fn rollback_brings_back_a_replaced_directory() {
    let first = files(&[("sub/code", "1")]);
    let mut volume = Volume::new(&first);
    volume.write("sub/upload", "data");

    volume.release(&files(&[("sub", "file")]), Some(Replace)).unwrap();
    volume.release(&first, None).unwrap();

    assert_eq!(volume.files(), files(&[("sub/code", "1"), ("sub/upload", "data")]));
}

#[test]
fn deeply_nested_directories_cannot_overflow_the_stack() {
    let volume = Volume::empty();
    let top = volume.root().open().unwrap();
    let nest = |name: &[u8], depth: usize| {
        (0..depth).fold(top.try_clone().unwrap(), |parent, _| {
            parent.create_directory(name, rustix::fs::Mode::RWXU).unwrap();
            parent.create_file(b"file").ok();
            parent.subdirectory(name).unwrap().unwrap()
        })
    };
    nest(b"d", 300);

    let small = std::thread::Builder::new().stack_size(32 << 10);
    small.spawn(move || top.remove(b"d").unwrap()).unwrap().join().unwrap();
    assert_eq!(volume.files(), files(&[("file", "")]));
}

#[test]
fn return_to_an_upload_from_before_the_record_asks_nothing() {
    let mut volume = Volume::new(&files(&[("conf", "2")]));
    volume.write("conf", "mine");
    let earlier = files(&[("conf", "1")]);
    assert_eq!(volume.start(&earlier), conflict("conf"));

    let source = volume.source(&earlier);
    let mut directory = Directory::open_for(&volume.root(), &source).unwrap();
    directory.assume_earlier(&source.upload);
    assert!(!directory.prepare(&source).unwrap().unwrap().replaces_anything());
}

#[test]
#[ignore = "needs root"]
fn restored_path_gets_the_current_code() {
    let backup = Volume::new(&files(&[("d/a", "1"), ("d/conf", "1"), ("d/old", "1")]));
    backup.write("d/conf", "mine");

    let current = files(&[("d/a", "2"), ("d/conf", "1"), ("d/new", "2"), ("d/setup", "2")]);
    let mut volume = Volume::new(&current);
    fs::remove_file(volume.data().join("d/setup")).unwrap();

    let (from, to) = (backup.root(), volume.root());
    let replace = || {
        fs::remove_dir_all(volume.data().join("d"))?;
        fs::rename(backup.data().join("d"), volume.data().join("d")).map(|()| PathOutcome::Replaced)
    };
    restore_path(&from, &to, b"d", replace).unwrap();
    assert_eq!(Directory::open(&to).unwrap().unwrap().upload(), None);

    volume.start(&current).unwrap();
    assert_eq!(volume.files(), files(&[("d/a", "2"), ("d/conf", "mine"), ("d/new", "2")]));
}

#[test]
fn link_in_place_of_a_directory_is_not_followed() {
    let mut volume = Volume::new(&files(&[("d/a", "1")]));
    let outside = volume.directory("outside");
    put(&outside, "a", "1");
    fs::remove_dir_all(volume.data().join("d")).unwrap();
    symlink(&outside, volume.data().join("d")).unwrap();

    assert_eq!(volume.release(&files(&[("d/a", "2")]), None), conflict("d"));
    volume.release(&files(&[("d/a", "2")]), Some(Keep)).unwrap();
    volume.release(&files(&[("d/a", "3")]), Some(Replace)).unwrap();

    assert_eq!((volume.files(), read(&outside)), (files(&[("d/a", "3")]), files(&[("a", "1")])));
}

#[test]
fn directory_with_data_is_not_replaced_by_a_file() {
    let mut volume = Volume::new(&files(&[("d/a", "1")]));
    volume.write("d/mine", "mine");

    assert_eq!(volume.release(&files(&[("d", "2")]), None), conflict("d"));
    volume.release(&files(&[("d", "2")]), Some(Replace)).unwrap();
    assert_eq!(read(&volume.directory("shelf1"))["d/mine"], "mine");
}

#[test]
fn executable_bit_follows_the_project() {
    let script = files(&[("run", "1")]);
    let mut volume = Volume::new(&script);

    let next = files(&[("other", ""), ("run", "1")]);
    let path = volume.directory(&volume.source(&next).upload).join("run");
    fs::set_permissions(path, fs::Permissions::from_mode(0o755)).unwrap();

    volume.release(&next, None).unwrap();
    assert_eq!(volume.data().join("run").metadata().unwrap().mode() & 0o111, 0o111);
}

#[test]
fn other_checkout_takes_no_write_access_away() {
    let of = |mode, user| Permissions { mode, owner: (user, user) };

    for (found, base, next, expected) in [
        (of(0o777, 1000), of(0o777, 1000), of(0o755, 0), of(0o777, 1000)),
        (of(0o755, 33), of(0o755, 0), of(0o755, 1000), of(0o755, 33)),
        (of(0o755, 0), of(0o755, 0), of(0o775, 1000), of(0o775, 1000)),
        (of(0o664, 1000), of(0o664, 1000), of(0o600, 1000), of(0o600, 1000)),
    ] {
        assert_eq!(adjusted(found, Some(base), Some(next)), expected);
    }
}

#[test]
#[ignore = "needs root"]
fn moved_volume_keeps_the_deletions_of_its_application() {
    let first = files(&[("a", "1"), ("setup", "1")]);
    let mut volume = Volume::new(&first);
    fs::remove_file(volume.data().join("setup")).unwrap();

    volume.lose_record();
    volume.start(&first).unwrap();
    assert_eq!(volume.files(), files(&[("a", "1")]));
}

#[test]
#[ignore = "needs root"]
fn restored_volume_gets_the_current_code_without_its_upload() {
    let mut volume = Volume::new(&files(&[("a", "1"), ("conf", "1"), ("old", "1"), ("renamed", "1")]));
    volume.write("conf", "mine");
    fs::rename(volume.data().join("renamed"), volume.data().join("data")).unwrap();

    volume.lose_record();
    volume.start(&files(&[("a", "2"), ("conf", "1"), ("new", "2")])).unwrap();
    assert_eq!(volume.files(), files(&[("a", "2"), ("conf", "mine"), ("data", "1"), ("new", "2")]));
}

#[test]
fn copy_of_version_0_4_continues_with_its_changes() {
    let mut volume = Volume::empty();
    let file =
        |text: &str| json!({"File": {"size": text.len(), "hash": blake3::hash(text.as_bytes()).to_string()}});
    let record = json!({
        "original": {"": "Directory", "a": file("1"), "conf": file("1")},
        "filled_at": {"secs_since_epoch": 1, "nanos_since_epoch": 0},
        "carried": {},
    });
    fs::write(volume.data().with_file_name("shoal-project-files.json"), record.to_string()).unwrap();

    for (path, text) in [("a", "1"), ("conf", "1"), ("__pycache__/a", "cache"), ("mount-point", "")] {
        volume.write(path, text);
    }
    assert!(!unconverted::has_data(&volume.root()));
    volume.write("conf", "2");
    assert!(unconverted::has_data(&volume.root()));

    assert_eq!(volume.release(&files(&[("conf", "3")]), None), conflict("conf"));
    volume.release(&files(&[("a", "3"), ("conf", "1")]), None).unwrap();
    assert_eq!([&volume.files()["a"], &volume.files()["conf"]], ["3", "2"]);
}

/// Returns trees in which a name can be a file, a link or a directory.
fn tree() -> impl Strategy<Value = Files> {
    let path = prop::sample::select(&["a", "a/a", "a/b", "a/b/a", "b", "b/a", "a.b"][..]);
    let text = prop::sample::select(&["1", "2", "three", "->b"][..]);

    prop::collection::vec((path, text), 0..5).prop_map(|entries| {
        let all = files(&entries);
        let is_directory = |path: &str| all.keys().any(|other| other.starts_with(&format!("{path}/")));
        all.iter()
            .filter(|(path, _)| !is_directory(path))
            .map(|(path, text)| (path.clone(), text.clone()))
            .collect()
    })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn any_upload_follows_an_interrupted_update(first in tree(), lost in tree(), last in tree(), is_written in any::<bool>()) {
        let mut volume = Volume::new(&first);
        volume.write("mine", "mine");

        // The crash comes before the first or after the last change of an entry.
        let source = volume.source(&lost);
        let mut directory = Directory::open_for(&volume.root(), &source).unwrap();
        let update = directory.prepare(&source).unwrap().unwrap();
        directory.begin(&source, &update, &Shelves::default()).unwrap();
        if is_written {
            directory.write(&source, &update, &Shelves::default()).unwrap();
        }

        volume.start(&last).unwrap();
        let mut expected = last;
        expected.insert("mine".to_owned(), "mine".to_owned());
        prop_assert_eq!(volume.files(), expected);
    }

    #[test]
    fn no_release_loses_a_write(first in tree(), written in tree(), next in tree(), replaces in any::<bool>()) {
        let mut volume = Volume::new(&first);
        for path in written.keys() {
            // The application makes room for its file.
            for outer in Path::new(path).ancestors().filter(|it| !it.as_os_str().is_empty()).collect::<Vec<_>>().into_iter().rev() {
                let _ = fs::remove_file(volume.data().join(outer));
            }
            let _ = fs::remove_dir_all(volume.data().join(path));
            volume.write(path, "mine");
        }

        volume.release(&next, Some(if replaces { Replace } else { Keep })).unwrap();

        let (kept, replaced) = (volume.files(), read(&volume.directory("shelf1")));
        for path in written.keys() {
            prop_assert!([&kept, &replaced].iter().any(|it| it.get(path).is_some_and(|text| text == "mine")), "{}", path);
        }
        for (path, text) in next.iter().filter(|(path, text)| replaces && first.get(*path) != Some(text)) {
            prop_assert_eq!(kept.get(path), Some(text));
        }
    }
}
