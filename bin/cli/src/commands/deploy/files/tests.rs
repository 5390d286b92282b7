use std::collections::BTreeSet;
use std::fs;
use std::io::{self, Read as _};
use std::process::Command;

use shoal_model::release::PathKind;
use shoal_stack::compose::{self, Dialect, Location, SourcePosition, Sources};
use shoal_stack::deploy::paths::{Choice, Found, Known, UsedPath, remember, used_paths};
use tempfile::TempDir;

use super::consent::{Consents, Scope};
use super::inspect::Checkout;
use super::pack::{Layer, Selection, pack};
use super::{Asking, Plan, decide};

struct Fixture(TempDir);

impl Fixture {
    fn new(files: &str) -> Self {
        let directory = tempfile::tempdir().unwrap();
        fs::write(directory.path().join(".gitignore"), ".env\ndist\n*.db\n").unwrap();
        for file in files.split(' ') {
            let path = directory.path().join(file);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, file).unwrap();
        }
        Self(directory)
    }

    fn tracked(self) -> Self {
        for arguments in [["init", "--quiet"], ["add", "."]] {
            assert!(Command::new("git").args(arguments).current_dir(&self.0).status().unwrap().success());
        }
        self
    }

    fn checkout(&self) -> Checkout {
        Checkout::at(self.0.path()).unwrap()
    }

    fn used(&self, path: &str) -> UsedPath {
        let location =
            Location { location: SourcePosition { file: "".into(), line: 0 }, path: String::new() };
        UsedPath { path: path.into(), local: self.0.path().join(path), location, is_written: true }
    }

    fn pack(&self, path: &str, selection: &Selection) -> io::Result<Layer> {
        pack(&self.checkout(), &self.used(path), selection)
    }

    /// Mounts the whole project, without a terminal. Returns the sent names and the remembered
    /// paths.
    fn deploy(&self, mut known: Known) -> Result<(String, Vec<String>), String> {
        let file = self.0.path().join("compose.yaml");
        fs::write(&file, "services: {web: {image: web, volumes: ['.:/app:ro']}}").unwrap();
        let sources = Sources { files: vec![file], dialect: Dialect::Compose, ..Sources::default() };
        let project =
            compose::project(&mut compose::load(&sources).unwrap(), "app", &BTreeSet::new()).unwrap();

        let checkout = self.checkout();
        let examine = |used: UsedPath| (used.clone(), checkout.examine(&used.local).unwrap());
        let examined = Vec::from_iter(used_paths(&project, &known).into_iter().map(examine));
        let roles = decide(&project, &checkout, &mut known, &examined, Asking::Fail, true)
            .map_err(|it| it.to_string())?;

        let plan = Plan {
            project: &project,
            checkout: &checkout,
            known: &known,
            examined: &examined,
            roles: &roles,
        };
        let names = self.names(".", &plan.selection(&examined[0].0));
        Ok((names, remember(&project, &known, &examined, &roles).into_keys().collect()))
    }

    fn names(&self, path: &str, selection: &Selection) -> String {
        let mut archive = tar::Archive::new(self.pack(path, selection).unwrap().file);
        let names = archive.entries().unwrap().skip(1).map(|it| it.unwrap().path_bytes().into_owned());
        String::from_utf8(Vec::from_iter(names).join(&b' ')).unwrap().replace("files/", "")
    }
}

#[test]
fn placeholders_do_not_make_data_project_files() {
    let project = Fixture::new("src/a new/.gitkeep used/.gitkeep used/a.db tree/logs/.gitkeep").tracked();
    let examine = |path| project.checkout().examine(&project.0.path().join(path)).unwrap();

    let found = ["src", "src/a", "new", "used", "tree", "none"].map(examine);
    assert_eq!(
        found,
        [Found::Tracked, Found::File, Found::Empty, Found::Untracked, Found::Skeleton, Found::Missing]
    );
}

#[test]
fn ignored_files_travel_only_if_they_are_named() {
    let files = ".env src/a src/a.db dist/js/b data/rows";
    for project in [Fixture::new(files), Fixture::new(files).tracked()] {
        let mut selection = Selection { data: ["data".to_owned()].into(), ..Selection::default() };
        assert_eq!(project.names(".", &selection), ".gitignore data src src/a");
        assert_eq!(project.pack(".", &selection).unwrap().omitted, [".env", "dist", "src/a.db"]);

        selection.included.insert("dist/js".into());
        assert_eq!(project.names(".", &selection), ".gitignore data dist dist/js dist/js/b src src/a");
        let found = ["dist", "src", ".env"].map(|path| project.names(path, &Selection::default()));
        assert_eq!(found, ["js js/b", "a", ".shoal-data content"]);
    }
}

fn remembering(path: &str, kind: PathKind) -> Known {
    Known { remembered: [(path.to_owned(), kind)].into(), ..Known::default() }
}

#[test]
fn ignored_path_that_only_the_stack_remembers_needs_an_answer() {
    let project = Fixture::new(".env src/a src/a.db dist/js/b").tracked();

    for (path, kind, secret) in [
        (".env", PathKind::Files, ".env"),
        (".env", PathKind::Volume, ".env"),
        ("dist", PathKind::Files, "dist/js/b"),
        ("dist/js/b", PathKind::Files, "dist/js/b"),
        ("src", PathKind::Files, "src/a.db"),
    ] {
        let error = project.deploy(remembering(path, kind)).unwrap_err();
        assert!(
            ["files", "ignore"].iter().all(|it| error.contains(&format!("--path ./{path}={it}"))),
            "{error}"
        );

        let consented = Known { consented: [path.to_owned()].into(), ..remembering(path, PathKind::Files) };
        assert!(project.deploy(consented).unwrap().0.contains(secret), "{path}");

        let choices = [(path.to_owned(), Choice::Ignore)].into();
        let (names, remembered) =
            project.deploy(Known { choices, ..remembering(path, PathKind::Files) }).unwrap();
        assert_eq!((names.as_str(), remembered), (".gitignore compose.yaml src src/a", vec![".".to_owned()]));
    }
}

#[test]
fn remembered_path_without_ignored_files_needs_no_answer() {
    let project = Fixture::new(".env src/a").tracked();

    let (names, _) = project.deploy(remembering("src", PathKind::Files)).unwrap();
    assert_eq!(names, ".gitignore compose.yaml src src/a");
}

#[cfg(unix)]
#[test]
fn consent_is_private_and_applies_only_to_its_scope_and_target() {
    let (project, config) = (Fixture::new("a/key b/key"), tempfile::tempdir().unwrap());
    let (paths, link) = ([project.used("link")], project.0.path().join("link"));
    std::os::unix::fs::symlink("a", &link).unwrap();
    let scope =
        Scope { server: "a".into(), cluster_id: "a".into(), stack: "a".into(), directory: "/a".into() };
    let is_given = |scope: &Scope| !Consents::read(config.path(), scope).among(&paths).is_empty();

    let mut consents = Consents::read(config.path(), &scope);
    consents.replace(paths.iter());
    assert!(!is_given(&scope));
    consents.save().unwrap();
    assert!(is_given(&scope));

    let file = config.path().join("shoal/consent").read_dir().unwrap().next().unwrap().unwrap();
    assert_eq!(crate::platform::file_mode(&file.metadata().unwrap()).unwrap() & 0o077, 0);

    assert!(!is_given(&Scope { server: "b".into(), ..scope.clone() }));
    assert!(!is_given(&Scope { cluster_id: "b".into(), ..scope.clone() }));
    assert!(!is_given(&Scope { stack: "b".into(), ..scope.clone() }));
    assert!(!is_given(&Scope { directory: "/b".into(), ..scope.clone() }));

    fs::remove_file(&link).unwrap();
    std::os::unix::fs::symlink("b", &link).unwrap();
    assert!(!is_given(&scope));
}

#[test]
fn variable_files_stay_without_git() {
    let project = Fixture::new(".env .env.production a");
    fs::remove_file(project.0.path().join(".gitignore")).unwrap();

    assert_eq!(project.names(".", &Selection::default()), "a");
}

#[test]
fn checkouts_with_the_same_files_give_the_same_layer() {
    let (first, second) = (Fixture::new("a b/c d"), Fixture::new("d b/c a").tracked());
    let file = fs::File::options().write(true).open(first.0.path().join("a")).unwrap();
    file.set_modified(std::time::UNIX_EPOCH).unwrap();

    let [first, second] = [first, second].map(|project| {
        let mut bytes = Vec::new();
        project.pack(".", &Selection::default()).unwrap().file.read_to_end(&mut bytes).unwrap();
        bytes
    });
    assert!(!first.is_empty() && first == second);
}

#[cfg(unix)]
#[test]
fn link_out_of_the_project_is_rejected() {
    let (project, outside) = (Fixture::new("good/a bad/a"), Fixture::new("key"));
    std::os::unix::fs::symlink("../bad", project.0.path().join("good/link")).unwrap();
    std::os::unix::fs::symlink(outside.0.path(), project.0.path().join("bad/link")).unwrap();

    assert_eq!(project.names("good", &Selection::default()), "a link");
    for path in ["bad", "bad/link", "bad/link/key"] {
        let error = project.pack(path, &Selection::default()).err().unwrap();
        assert!(error.to_string().contains("out of the project"), "{path}: {error}");
    }
}

#[test]
fn directory_with_only_a_tracked_dotfile_keeps_its_ignored_files() {
    let project = Fixture::new("data/.htaccess data/local.db").tracked();

    assert_eq!(project.checkout().examine(&project.used("data").local).unwrap(), Found::Tracked);
    assert_eq!(project.pack("data", &Selection::default()).unwrap().omitted, ["local.db"]);
}
