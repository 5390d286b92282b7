//! Runs uploads, imports, moves, promotions and restores on hostile trees, and replaces entries
//! between them. Nothing outside the volumes may be read, changed or mounted.
//!
//! A step may fail, and only root carries project files between their copies.
//! The node has two host directories, `app` and `app/inner`.

mod trees;

use std::fs;
use std::os::fd::OwnedFd;
use std::path::PathBuf;

use bollard::models::{ContainerCreateBody, MountType};
use proptest::prelude::*;
use rustix::fs::inotify::{self, CreateFlags, WatchFlags};
use serde_json::json;
use shoal_model::version::ShoalVersion;
use shoal_model::{
    Digest, ImplicitMount, ImplicitSource, Mount, MountKind, ProjectFiles, ServiceId, Slot, TaskId,
    UploadRef, VolumeClaim, VolumeId, VolumeStamp,
};
use shoal_state::protection::{Lineage, Takeover, TakeoverData};
use shoal_state::storage::{PathMove, ReplicaStore as _, Round, RoundVolume, VolumePath};
use tempfile::TempDir;

use self::trees::{Item, Target, Tree};
use super::receive::apply_pass;
use super::tests::{contents, stream};
use super::*;

/// A move fills the directories in the order of these names.
const OUTER: &str = "app";
const INNER: &str = "app-inner";
const DIRECTORIES: [(&str, &str); 2] = [(OUTER, "app"), (INNER, "app/inner")];

#[derive(Debug, Clone)]
enum Step {
    /// A task starts on project files.
    Upload {
        tree: Tree,
        is_file: bool,
    },
    /// An archive becomes a volume, of which a task then mounts a subdirectory.
    Import(Tree, String),
    /// Both directories arrive from another node, and their task starts.
    Move([Tree; 2]),
    Promote([Tree; 2]),
    Restore([Tree; 2]),
    /// One path of a backup replaces that in `app`.
    RestorePath(Tree, String),
    /// A container replaces an entry in `app`, and in each volume that it can write to.
    Replace(String, Item),
}

fn file_upload() -> impl Strategy<Value = Step> {
    trees::single_file().prop_map(|tree| Step::Upload { tree, is_file: true })
}

/// The copies of one file affect each other, so half of the plans have only those.
fn plan() -> impl Strategy<Value = Vec<Step>> {
    prop_oneof![prop::collection::vec(step(), 1..5), prop::collection::vec(file_upload(), 2..7)]
}

fn step() -> impl Strategy<Value = Step> {
    let both = || [trees::tree(), trees::tree()];
    prop_oneof![
        2 => trees::tree().prop_map(|tree| Step::Upload { tree, is_file: false }),
        1 => file_upload(),
        1 => (trees::tree(), trees::path()).prop_map(|(tree, path)| Step::Import(tree, path)),
        2 => both().prop_map(Step::Move),
        1 => both().prop_map(Step::Promote),
        2 => both().prop_map(Step::Restore),
        1 => (trees::tree(), trees::path()).prop_map(|(tree, path)| Step::RestorePath(tree, path)),
        2 => (trees::path(), trees::item()).prop_map(|(path, item)| Step::Replace(path, item)),
    ]
}

/// An upload, which the engine unpacks as it is.
struct Upload {
    id: String,
    tree: Tree,
    host: PathBuf,
}

impl FilesSource for Upload {
    fn id(&self) -> &str {
        &self.id
    }

    fn copy_into<'a>(&'a self, _: &'a Docker, volume: &'a str) -> BoxFuture<'a, Result<(), Failure>> {
        let root = self.host.join("engine/volumes").join(volume).join("_data");
        trees::write(&root, &self.tree, &self.host.join("outside"));
        Box::pin(std::future::ready(Ok(())))
    }
}

struct Node {
    data: VolumeData,
    path: PathBuf,
    outside: PathBuf,
    /// The stamp of the newest data of both directories.
    stamp: VolumeStamp,
    /// Whether `app` has had data from elsewhere.
    has_received: bool,
    /// The directories of volumes that containers can write to.
    writable: Vec<PathBuf>,
    _dir: TempDir,
}

impl Node {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().canonicalize().unwrap();
        let outside = path.join("outside");

        fs::create_dir_all(outside.join("empty")).unwrap();
        fs::create_dir_all(outside.join("full/inner")).unwrap();
        for name in ["content", "content-wal", "a"] {
            fs::write(outside.join("full").join(name), "the host's").unwrap();
        }

        let (data, stamp) = (fake_engine::start(&path), VolumeStamp::new(VolumeId::from_u128(1)));
        Self { data, path, outside, stamp, has_received: false, writable: Vec::new(), _dir: dir }
    }

    fn source(&self, directory: &str) -> String {
        self.path.join(directory).display().to_string()
    }

    fn task(&self, claim: VolumeClaim) -> Task {
        let mut task =
            Task::new(TaskId::default(), ServiceId::default(), "app", Slot::Replica(1), Arc::default());

        for (volume, directory) in DIRECTORIES {
            let (source, target) = (self.source(directory), format!("/{volume}"));
            let mount =
                ImplicitMount { target: target.clone(), source: ImplicitSource::Directory(source.clone()) };
            let bind = Mount { kind: MountKind::Bind, source, target, ..Mount::default() };

            Arc::make_mut(&mut task.spec).container.mounts.push(bind);
            task.implicit_volumes.insert(volume.to_owned(), mount);
            task.volumes.insert(volume.to_owned(), claim);
        }
        task
    }

    /// Makes this the node on which the service has first run.
    async fn run_first_task(&self) {
        fs::create_dir_all(self.path.join("app/inner")).unwrap();
        self.data.provide(&self.task(VolumeClaim::to(FoundCopy::Missing))).await.unwrap();

        for (volume, _) in DIRECTORIES {
            stamp::write(&self.data.require(volume).await.unwrap().root().unwrap(), self.stamp).unwrap();
        }
    }

    /// Requires that the engine stays inside if it mounts `source`.
    fn assert_inside(&self, source: &str) {
        let real = fs::canonicalize(source).unwrap_or_default();
        assert!(!real.starts_with(&self.outside), "the engine would mount {}", real.display());
    }

    /// Prepares a task as the controller does.
    async fn start(&self) -> Option<()> {
        let task = self.task(VolumeClaim::to(FoundCopy::Stamped(self.stamp)));
        let mut sources = DIRECTORIES.map(|(_, directory)| self.source(directory)).to_vec();
        sources.push(self.source("app/content"));

        self.data.fill_directories(&task).await.ok()?;
        self.data.check_binds(sources.clone()).await.ok()?;
        self.data.provide(&task).await.ok()?;

        // As with Docker alone, the engine follows the links that a container has made on its own
        // host.
        if self.has_received {
            let created = self.path.join("app").join(trees::CREATED);
            let _ = fs::create_dir(&created);
            sources.iter().for_each(|source| self.assert_inside(source));
            let _ = fs::remove_dir(created);
        }
        Some(())
    }

    /// Stores what a compromised node has sent, up to the first entry that is rejected.
    async fn receive(&self, volume: &str, tree: &Tree) -> Root {
        let root = self.data.create(volume, Labels::new()).await.unwrap();
        let pass = trees::pass(tree, &self.outside);

        let _ = apply_pass(tree::Tree::new(&root, true).unwrap(), &IdMap::default(), &mut &pass[..]);
        root
    }

    async fn upload(&mut self, number: usize, tree: Tree, is_file: bool) -> Option<()> {
        let upload = UploadRef { id: Digest([0; 32]), manifest: Digest([0; 32]) };
        let files = ProjectFiles { upload, path: "conf".into(), is_file, is_disposable: false };
        let mount = Mount { source: "app_files".into(), target: "/m".into(), ..Mount::default() };
        Box::pin(self.check_out(number, tree.clone(), is_file)).await;
        let image = Box::new(Upload { id: number.to_string(), tree, host: self.path.clone() });

        let mounts = json!({"HostConfig": {"Mounts": [{"Type": "volume", "Target": "/m"}]}});
        let mut body: ContainerCreateBody = serde_json::from_value(mounts).unwrap();
        let mut task = self.task(VolumeClaim::to(FoundCopy::Missing));
        Arc::make_mut(&mut task.spec).confinement = Some(Arc::default());

        self.data
            .mount_files(&task, FilesRequest { mount, files, image, drill: None }, &mut body)
            .await
            .ok()?;
        self.data.provide_subpaths(&task, &mut body).await.ok()?;
        let mounts = body.host_config?.mounts?;
        let copy = mounts[0].source.clone()?;
        self.data.require_copy(&copy).await.ok()?;

        for bind in mounts.iter().filter(|mount| mount.typ == Some(MountType::BIND)) {
            let source = bind.source.as_deref()?;
            self.assert_inside(source);
            assert!(fs::symlink_metadata(source).unwrap().is_file(), "{source} is not a regular file");
        }
        self.writable.extend((!is_file).then(|| self.path.join("engine/volumes").join(copy).join("_data")));
        Some(())
    }

    /// Updates a volume that containers write to, and replaces what they have changed.
    async fn check_out(&mut self, number: usize, tree: Tree, is_file: bool) -> Option<()> {
        let upload = UploadRef { id: Digest([number as u8; 32]), manifest: Digest([0; 32]) };
        let checkout = shoal_model::Checkout { upload, path: "conf".into(), is_file };
        let source = format!("app_project-{is_file}");
        let mount = Mount { source: source.clone(), checkout: Some(checkout.clone()), ..Mount::default() };
        let image = Box::new(Upload { id: number.to_string(), tree, host: self.path.clone() });

        let lock = self.data.lock_checkout(&source).await;
        let volume = lock.provide(&Default::default(), &mount, &checkout).await.ok()?;
        self.writable.push(self.path.join("engine/volumes").join(&source).join("_data"));

        let files = lock.source(&checkout, image).await.ok()?;
        volume.check(&checkout, Arc::clone(&files), Some(shoal_model::ConflictChoice::Replace)).await.ok()?;
        volume.update(&checkout, files, Direction::Unknown).await.ok()?;
        volume.expose(&checkout).await.ok()
    }

    async fn import(&mut self, number: usize, tree: &Tree, subpath: &str) -> Option<()> {
        let (volume, (mut writer, mut reader)) = (format!("imported-{number}"), stream());
        writer.write(trees::archive(tree, &self.outside)).await.unwrap();
        drop(writer);
        self.data.import(MoveId::default(), &volume, Labels::new(), &mut reader).await.ok()?;
        self.writable.push(self.path.join("engine/volumes").join(&volume).join("_data"));

        let options = json!({"NoCopy": true, "Subpath": subpath});
        let mount = json!({"Type": "volume", "Source": volume, "Target": "/m", "VolumeOptions": options});
        let mut body = serde_json::from_value(json!({"HostConfig": {"Mounts": [mount]}})).unwrap();
        self.data.provide_subpaths(&self.task(VolumeClaim::to(FoundCopy::Missing)), &mut body).await.ok()?;

        self.assert_inside(body.host_config?.mounts?.last()?.source.as_deref()?);
        Some(())
    }

    async fn move_here(&mut self, trees: &[Tree; 2]) {
        for ((volume, _), tree) in DIRECTORIES.into_iter().zip(trees) {
            let _ = self.data.remove(volume).await;
            stamp::write(&self.receive(volume, tree).await, self.stamp).unwrap();
        }

        let task = self.task(VolumeClaim::to(FoundCopy::Stamped(self.stamp)));
        self.has_received |= self.data.fill_directories(&task).await.is_ok();
    }

    /// Gives this node replicas of the trees, with a round from another node.
    async fn replicate(&self, trees: &[Tree; 2]) -> Option<()> {
        let dir = tempfile::tempdir().unwrap();
        let source = fake_engine::start(dir.path());
        let lineage = Lineage { id: self.stamp.id, first: 0, last: self.stamp.generation };

        let mut volumes = Vec::new();
        for ((name, _), tree) in DIRECTORIES.into_iter().zip(trees) {
            let root = source.create(name, Labels::new()).await.unwrap();
            trees::write(root.private_path().unwrap(), tree, &self.outside);
            stamp::write(&root, self.stamp).unwrap();

            let (name, stamp) = (name.to_owned(), self.stamp);
            volumes.push(RoundVolume { name, stamp, lineage, has_point: false, has_files: false });
        }

        let (target, commands) = (NodeId::default(), BTreeMap::new());
        let round = &Round { target, volumes, pause: None, commands, min_version: None };
        let ((mut request_tx, mut request_rx), (mut data_tx, mut data_rx)) = (stream(), stream());
        let sending = async move {
            Replicas::new(source)
                .send_round(round, ShoalVersion::CURRENT, &mut request_rx, &mut data_tx)
                .await
        };
        let receiving = async move {
            Replicas::new(self.data.clone()).receive_round(round, &mut data_rx, &mut request_tx).await
        };
        tokio::join!(sending, receiving).1.ok()?.map(drop)
    }

    async fn take_over(&mut self, number: usize, data: impl Fn(&str) -> TakeoverData) {
        self.stamp.generation += 1;
        let directories = DIRECTORIES.map(|(volume, directory)| (volume.to_owned(), self.source(directory)));

        for (volume, _) in DIRECTORIES {
            let takeover = Takeover {
                node: NodeId::default(),
                data: data(volume),
                stamp: self.stamp,
                replaced_name: format!("{volume}.replaced-{number}"),
                previous: None,
                reverts: None,
                directories: directories.clone().into(),
            };
            let result = Replicas::new(self.data.clone()).take_over(volume, &takeover, Labels::new()).await;
            self.has_received |= volume == OUTER && result.is_ok();
        }
    }

    async fn run(&mut self, number: usize, step: Step) {
        match step {
            Step::Upload { tree, is_file } => drop(self.upload(number, tree, is_file).await),
            Step::Import(tree, subpath) => drop(self.import(number, &tree, &subpath).await),
            Step::Move(trees) => self.move_here(&trees).await,
            Step::Promote(trees) => {
                self.stamp.generation += 1;
                let stamp = self.stamp;
                if self.replicate(&trees).await.is_some() {
                    self.take_over(number, |_| TakeoverData::Replica(stamp)).await;
                }
            }
            Step::Restore(trees) => {
                for ((volume, _), tree) in DIRECTORIES.into_iter().zip(&trees) {
                    self.receive(&format!("{volume}.{number}"), tree).await;
                }
                self.take_over(number, |volume| TakeoverData::Restored(format!("{volume}.{number}"))).await;
            }
            Step::RestorePath(tree, path) => {
                let (from, replaced_name) = (format!("path.{number}"), Some(format!("replaced.{number}")));
                self.receive(&from, &tree).await;

                let request = PathMove {
                    from,
                    to: OUTER.into(),
                    path: VolumePath::parse(&path).unwrap(),
                    replaced_name,
                };
                self.has_received |= path_move::run(self.data.clone(), request).await.is_ok();
            }
            Step::Replace(path, item) => {
                let roots = self.writable.iter().cloned().chain([self.path.join("app")]);
                roots
                    .filter(|it| it.is_dir())
                    .for_each(|root| trees::place(&root, &path, &item, &self.outside));
            }
        }

        self.start().await;
        for (volume, _) in DIRECTORIES {
            let _ = self.data.export(volume, true, &mut stream_to_nowhere()).await;
        }
    }
}

/// Accepts an archive. [`watch`] shows what was read for it.
fn stream_to_nowhere() -> impl DataWriter {
    let (writer, mut reader) = stream();
    tokio::spawn(async move { while let Ok(Some(_)) = reader.read().await {} });
    writer
}

/// Returns a queue that gets an event when an entry in `outside` is read or changed.
fn watch(outside: &std::path::Path) -> OwnedFd {
    let events = inotify::init(CreateFlags::NONBLOCK | CreateFlags::CLOEXEC).unwrap();
    let ignored = WatchFlags::OPEN | WatchFlags::CLOSE_NOWRITE;

    for directory in ["", "empty", "full", "full/inner"] {
        inotify::add_watch(&events, outside.join(directory), WatchFlags::ALL_EVENTS - ignored).unwrap();
    }
    events
}

/// Runs the steps, and returns the node.
async fn check(is_first_node: bool, steps: Vec<Step>) -> Node {
    let mut node = Node::new();
    if is_first_node {
        node.run_first_task().await;
    }

    let before = contents(&node.outside);
    let events = watch(&node.outside);
    for (number, step) in steps.into_iter().enumerate() {
        Box::pin(node.run(number, step)).await;

        let mut buffer = [0; 4096];
        let events =
            rustix::io::read(&events, &mut buffer).map(|length| buffer[..length].escape_ascii().to_string());
        assert!(events.is_err(), "step {number} accessed a file outside: {events:?}");
    }

    assert_eq!(contents(&node.outside), before);
    node
}

fn files(names: &[&str]) -> Tree {
    names.iter().map(|name| ((*name).to_owned(), Item::File)).collect()
}

fn link(name: &str, target: &'static str) -> (String, Item) {
    (name.to_owned(), Item::Link(Target::Outside(target)))
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(192))]

    #[test]
    fn nothing_outside_the_volumes_is_read_or_changed(
        is_first_node in any::<bool>(),
        steps in plan(),
    ) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(Box::pin(check(is_first_node, steps)));
    }
}

/// The property would also hold if every step failed.
#[tokio::test]
async fn each_step_succeeds_with_harmless_trees() {
    let trees = || [files(&["a", "inner/a"]), files(&["content"])];

    for is_first_node in [true, false] {
        for step in [Step::Move(trees()), Step::Promote(trees()), Step::Restore(trees())] {
            let path = Step::RestorePath(files(&["content"]), "content".into());
            let mut node = Box::pin(check(is_first_node, vec![step.clone(), path])).await;

            assert!(node.has_received && node.start().await.is_some(), "{step:?}");
            for file in ["app/a", "app/content", "app/inner/content"] {
                assert!(node.path.join(file).is_file(), "{file} after {step:?}");
            }
            assert!(node.import(9, &files(&["a/content"]), "a").await.is_some());
        }
    }
}

#[tokio::test]
async fn kept_point_has_the_files_of_its_replica_and_follows_no_link() {
    let node = Node::new();
    let mut tree = files(&["first"]);
    tree.push(link("link", "full"));
    node.replicate(&[tree, files(&["content"])]).await.unwrap();

    let events = watch(&node.outside);
    let replicas = Replicas::new(node.data.clone());
    let names = DIRECTORIES.map(|(volume, _)| (volume.to_owned(), format!("{volume}.kept"))).into();
    for _attempt in 0..2 {
        replicas.keep(&names).await.unwrap();
    }
    assert!(rustix::io::read(&events, &mut [0; 4096]).is_err());

    assert!(replicas.has_point(OUTER).await.unwrap());
    replicas.remove(OUTER, false).await.unwrap();

    let kept =
        |volume: &str, file: &str| node.path.join(format!("engine/volumes/{volume}.kept/_data/{file}"));
    assert!(kept(OUTER, "first").is_file() && kept(OUTER, "link").is_symlink());
    assert!(kept(INNER, "content").is_file());
    assert_eq!(node.data.inspect(&format!("{OUTER}.kept")).await.unwrap(), FoundCopy::Unstamped);
}

#[tokio::test]
#[ignore = "needs root"]
async fn rejected_link_does_not_replace_the_file_of_a_later_upload() {
    let tree =
        vec![link("content", "full"), ("content-wal".to_owned(), Item::Link(Target::Inside("a".into())))];
    let mut node = Box::pin(check(true, vec![Step::Upload { tree, is_file: true }])).await;

    assert!(node.data.latest_files("app_files").await.unwrap().is_none());
    assert!(node.upload(1, files(&["content", ProjectFiles::DATA_MARKER]), true).await.is_some());
}

#[tokio::test]
async fn link_in_received_data_does_not_redirect_the_directory_in_it() {
    for target in ["empty", "full"] {
        let trees = || [vec![link("inner", target)], files(&["planted"])];

        for step in [Step::Move(trees()), Step::Promote(trees()), Step::Restore(trees())] {
            let node = Box::pin(check(false, vec![step])).await;

            let error = node.data.check_binds(vec![node.source("app/inner")]).await.unwrap_err();
            assert!(error.to_string().contains("app/inner is a symbolic link"), "{error}");

            let options = [("o".into(), "bind".into()), (DEVICE.into(), node.source("app/inner"))].into();
            let (source, volume_driver) = ("uploads".into(), Some(("local".into(), options)));
            let volume = Mount { kind: MountKind::Volume, source, volume_driver, ..Mount::default() };
            assert_eq!(node.data.check_mounts(&[volume]).await, Err(error));
        }
    }
}

#[tokio::test]
async fn link_that_a_container_has_made_redirects_neither_backups_nor_restores() {
    for target in ["empty", "full"] {
        let (path, item) = link("inner", target);
        let node = Box::pin(check(true, vec![Step::Replace(path, item)])).await;
        assert_eq!(node.data.inspect(INNER).await.unwrap(), FoundCopy::Missing);

        let error = node.data.check_directory(INNER, &node.path.join("app/inner")).await.unwrap_err();
        assert!(error.to_string().contains("app/inner is a symbolic link"), "{error}");
    }
}

/// Replaces `app/inner` with a link to a directory that has been stamped with `write`, and returns
/// whether that counts as the volume.
async fn is_link_followed(write: fn(&Root, VolumeStamp) -> io::Result<()>) -> bool {
    let mut node = Box::pin(check(true, Vec::new())).await;
    node.outside = node.path.join("disk");
    fs::create_dir(&node.outside).unwrap();
    write(&node.data.require_link(INNER).await.unwrap().root(node.outside.clone()), node.stamp).unwrap();

    Box::pin(node.run(1, Step::Replace("inner".into(), Item::Link(Target::Outside(""))))).await;
    node.data.inspect(INNER).await.unwrap() != FoundCopy::Missing
}

#[tokio::test]
#[ignore = "needs root"]
async fn directory_that_was_moved_with_its_stamp_is_found() {
    assert!(Box::pin(is_link_followed(stamp::write)).await);
}

#[tokio::test]
async fn other_directory_with_the_same_creation_time_is_not_the_volume() {
    assert!(!Box::pin(is_link_followed(stamp::write_without_attribute)).await);
}

#[tokio::test]
async fn link_in_an_imported_volume_is_not_mounted_as_its_subdirectory() {
    assert!(Node::new().import(0, &vec![link("content", "full")], "content").await.is_none());
}

#[tokio::test]
async fn received_directory_stays_guarded_on_another_disk() {
    let tree = vec![("inner".to_owned(), Item::Directory), link("dormant", "full")];
    let node = Box::pin(check(false, vec![Step::Move([tree, Tree::new()])])).await;

    fs::rename(node.path.join("app"), node.path.join("disk")).unwrap();
    std::os::unix::fs::symlink("disk", node.path.join("app")).unwrap();

    assert!(node.start().await.is_some());
    assert!(node.data.check_binds(vec![node.source("app/dormant")]).await.is_err());
}
