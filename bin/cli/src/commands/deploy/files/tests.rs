use std::fs;
use std::io::{self, Read as _};
use std::process::Command;

use shoal_stack::compose::{Location, SourcePosition};
use shoal_stack::deploy::paths::{Found, UsedPath};
use tempfile::TempDir;

use super::inspect::Checkout;
use super::pack::{Layer, Selection, pack};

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

    fn pack(&self, path: &str, selection: &Selection) -> io::Result<Layer> {
        let location =
            Location { location: SourcePosition { file: "".into(), line: 0 }, path: String::new() };
        let used =
            UsedPath { path: path.into(), local: self.0.path().join(path), location, is_written: true };
        pack(&self.checkout(), &used, selection)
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
