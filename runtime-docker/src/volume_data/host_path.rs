//! Resolves the paths of host directories and bind mounts, one name at a time.
//!
//! An administrator can place a symbolic link anywhere on such a path, for example to use another
//! disk. A link in a directory that a container or another node has filled is not the
//! administrator's, and is never followed out of that directory.

use std::ffi::OsStr;
use std::io::{self, ErrorKind};
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Component, Path, PathBuf};

use rustix::fs::Mode;
use rustix::io::Errno;

use super::entry::{Handle, at};

/// The kernel's limit for the links in one path.
const LINKS_MAX: usize = 40;

/// A symbolic link that must not be followed.
#[derive(Debug, thiserror::Error)]
#[error(
    "{link} is a symbolic link whose target is not in {directory}: remove the link, or mount its target \
     instead"
)]
pub(super) struct UntrustedLink {
    link: PathBuf,
    directory: PathBuf,
}

impl UntrustedLink {
    pub(super) fn is_cause_of(error: &io::Error) -> bool {
        error.get_ref().is_some_and(|cause| cause.is::<Self>())
    }
}

/// The directories whose links are not the administrator's. Their paths contain no links.
#[derive(Debug, Clone, Default)]
pub(super) struct DataDirectories {
    pub(super) directories: Vec<PathBuf>,
    /// The engine's directory of volumes, each of which is one too.
    pub(super) volumes: Option<PathBuf>,
    /// Directories that were filled from one source. A link can lead from one into another, as
    /// those of Certbot do from `live` into `archive`.
    pub(super) groups: Vec<Vec<PathBuf>>,
}

impl DataDirectories {
    /// Returns the innermost one that is or contains `path`.
    fn around<'a>(&self, path: &'a Path) -> Option<&'a Path> {
        path.ancestors().find(|candidate| {
            let is_volume =
                self.volumes.as_deref().is_some_and(|it| candidate.ancestors().nth(2) == Some(it));
            is_volume || self.directories.iter().any(|it| it == candidate)
        })
    }
}

/// The directories in which a link must end. On its way, it can only pass their parents.
struct Region(Vec<PathBuf>);

impl Region {
    fn of(directory: &Path, data: &DataDirectories) -> Self {
        let groups = data.groups.iter().filter(|group| group.iter().any(|it| it == directory));
        Self(groups.flatten().cloned().chain([directory.to_owned()]).collect())
    }

    fn contains(&self, path: &Path) -> bool {
        self.0.iter().any(|directory| path.starts_with(directory))
    }

    fn may_pass(&self, path: &Path) -> bool {
        self.contains(path) || self.0.iter().any(|directory| directory.starts_with(path))
    }
}

/// Where a path leads.
pub(super) struct Resolved {
    /// The path without links. Its last names need not exist.
    pub(super) real: PathBuf,
    /// The entry, or its deepest ancestor that exists.
    pub(super) existing: Handle,
    /// Each link that was followed, with its text.
    pub(super) links: Vec<(PathBuf, PathBuf)>,
    missing: Vec<Vec<u8>>,
}

impl Resolved {
    pub(super) fn exists(&self) -> bool {
        self.missing.is_empty()
    }

    /// Creates the missing directories.
    pub(super) fn create(self) -> io::Result<()> {
        let mut parent = self.existing;
        for name in &self.missing {
            parent.create_directory(name, Mode::from(0o777))?;
            parent = parent.subdirectory(name)?.ok_or_else(|| at(name, &ErrorKind::NotADirectory.into()))?;
        }
        Ok(())
    }
}

/// Resolves an absolute path as the engine does for a bind mount.
///
/// # Errors
/// An [`UntrustedLink`] if a link in one of the `data` directories has no target in it.
/// [`ErrorKind::NotFound`] if the target of another link is missing, which can be an unmounted
/// disk.
pub(super) fn resolve(path: &Path, data: &DataDirectories) -> io::Result<Resolved> {
    Resolver::new(Some(data))?.resolve(path)
}

/// Like [`resolve`], but fails at any link.
pub(super) fn resolve_real(path: &Path) -> io::Result<Resolved> {
    Resolver::new(None)?.resolve(path)
}

struct Resolver<'a> {
    /// `None` if no link may be followed.
    data: Option<&'a DataDirectories>,
    real: PathBuf,
    current: Handle,
    parents: Vec<Handle>,
    links: Vec<(PathBuf, PathBuf)>,
}

impl<'a> Resolver<'a> {
    fn new(data: Option<&'a DataDirectories>) -> io::Result<Self> {
        let real = PathBuf::from("/");
        Ok(Self { data, current: Handle::open_trusted(&real)?, real, parents: Vec::new(), links: Vec::new() })
    }

    fn resolve(mut self, path: &Path) -> io::Result<Resolved> {
        // The engine removes `..` before it resolves a path.
        let mut names = Vec::new();
        for component in path.components() {
            match component {
                Component::Normal(name) => names.push(name),
                Component::ParentDir => drop(names.pop()),
                _ => {}
            }
        }

        let mut missing = Vec::new();
        for name in names {
            if !missing.is_empty() || !self.enter(name)? {
                self.real.push(name);
                missing.push(name.as_bytes().to_vec());
            }
        }
        Ok(Resolved { real: self.real, existing: self.current, links: self.links, missing })
    }

    /// Opens an entry of the current directory. Returns `false` if there is none.
    fn enter(&mut self, name: &OsStr) -> io::Result<bool> {
        let path = self.real.join(name);
        let in_context = |error| at(path.as_os_str().as_bytes(), &error);
        let Some(entry) = self.current.child(name.as_bytes()).map_err(in_context)? else { return Ok(false) };

        if entry.0.metadata()?.is_symlink() {
            self.follow(&path, Path::new(OsStr::from_bytes(&entry.link_target()?)))?;
        } else {
            self.parents.push(std::mem::replace(&mut self.current, entry));
            self.real = path;
        }
        Ok(true)
    }

    fn follow(&mut self, link: &Path, target: &Path) -> io::Result<()> {
        let failure = |error: io::Error| at(link.as_os_str().as_bytes(), &error);
        let data = self.data.ok_or_else(|| failure(io::Error::other("it has become a symbolic link")))?;

        self.links.push((link.to_owned(), target.to_owned()));
        if self.links.len() > LINKS_MAX {
            return Err(failure(Errno::LOOP.into()));
        }

        let Some(directory) = data.around(&self.real).map(Path::to_owned) else {
            return self.walk(target, None)?.then_some(()).ok_or_else(|| failure(Errno::NOENT.into()));
        };

        // A missing target counts too. The engine creates the missing sources of other mounts,
        // after which the rest of the link could lead anywhere.
        let region = Region::of(&directory, data);
        if self.walk(target, Some(&region))? && region.contains(&self.real) {
            return Ok(());
        }
        Err(io::Error::other(UntrustedLink { link: link.to_owned(), directory }))
    }

    /// Goes to the target of a link. Returns `false` if a name is missing, or is off the way to
    /// `region`. Elsewhere, as in `/proc/self`, a name can mean something else to the engine.
    fn walk(&mut self, target: &Path, region: Option<&Region>) -> io::Result<bool> {
        for component in target.components() {
            match component {
                Component::RootDir => while self.leave() {},
                Component::ParentDir => drop(self.leave()),
                Component::Normal(name) => {
                    let may_pass = region.is_none_or(|region| region.may_pass(&self.real.join(name)));
                    if !may_pass || !self.enter(name)? {
                        return Ok(false);
                    }
                }
                Component::CurDir | Component::Prefix(_) => {}
            }
        }
        Ok(true)
    }

    /// Returns to the parent directory. Returns `false` at the root.
    fn leave(&mut self) -> bool {
        let Some(parent) = self.parents.pop() else { return false };
        self.current = parent;
        self.real.pop()
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn link_is_followed_unless_it_leads_out_of_its_data_directory() {
        let dir = tempfile::tempdir().unwrap();
        let top = dir.path().canonicalize().unwrap();
        for directory in ["disk/app/releases/5", "disk/app/inner", "etc", "volumes/db/_data"] {
            fs::create_dir_all(top.join(directory)).unwrap();
        }
        for (link, target) in [
            ("app", PathBuf::from("disk/app")),
            ("disk/app/relative", "releases/../releases/5".into()),
            ("disk/app/absolute", top.join("disk/app/releases/5")),
            ("disk/app/up", "../../etc".into()),
            ("disk/app/out", top.join("etc")),
            ("disk/app/around", top.join("disk/app/../../etc")),
            ("disk/app/later", "logs/../../../etc".into()),
            ("disk/app/chain", "up".into()),
            ("disk/app/self", ".".into()),
            ("disk/app/through", "self/..".into()),
            ("disk/app/inner/outer", "../releases".into()),
            ("volumes/db/_data/out", top.join("etc")),
        ] {
            symlink(target, top.join(link)).unwrap();
        }

        let directories = vec![top.join("disk/app"), top.join("disk/app/inner")];
        let data = DataDirectories { directories, volumes: Some(top.join("volumes")), groups: Vec::new() };
        let real = |path: &str| resolve(&top.join(path), &data).map(|it| it.real);

        for path in ["app/relative", "app/absolute", "app/out/../releases/5"] {
            assert_eq!(real(path).unwrap(), top.join("disk/app/releases/5"), "{path}");
        }
        for path in
            ["up", "out/new", "around", "later", "chain", "through", "inner/outer", "../volumes/db/_data/out"]
        {
            assert!(UntrustedLink::is_cause_of(&real(&format!("app/{path}")).unwrap_err()), "{path}");
        }
        assert!(resolve_real(&top.join("app")).is_err());
    }

    #[test]
    fn link_reaches_a_directory_of_its_group_only_directly() {
        let dir = tempfile::tempdir().unwrap();
        let top = dir.path().canonicalize().unwrap();
        let [live, archive, other] = ["live", "archive", "other"].map(|it| top.join(it));
        for directory in [&live, &archive, &other] {
            fs::create_dir(directory).unwrap();
            fs::write(directory.join("key"), "").unwrap();
        }
        symlink("../other", archive.join("onward")).unwrap();

        let groups = vec![vec![live.clone(), archive.clone()]];
        let data = DataDirectories { directories: vec![live.clone(), archive, other], volumes: None, groups };
        let is_followed = |target: &str| {
            let _ = fs::remove_file(live.join("link"));
            symlink(target, live.join("link")).unwrap();
            resolve(&live.join("link"), &data).is_ok()
        };

        let absolute = format!("{}/archive/key", top.display());
        assert!(is_followed("../archive/key") && is_followed(&absolute));

        let through_proc = format!("/proc/self/root{absolute}");
        for target in ["..", "../other/key", "../other/../archive", "../archive/onward", &through_proc] {
            assert!(!is_followed(target), "{target}");
        }
    }

    #[test]
    fn missing_directory_is_created_but_not_the_target_of_a_link() {
        let dir = tempfile::tempdir().unwrap();
        let resolved = |path: &str| resolve(&dir.path().join(path), &DataDirectories::default());
        symlink("disk", dir.path().join("unmounted")).unwrap();
        symlink("loop", dir.path().join("loop")).unwrap();

        assert!(!resolved("a/b").unwrap().exists());
        resolved("a/b").unwrap().create().unwrap();
        assert!(dir.path().join("a/b").is_dir());

        assert_eq!(resolved("unmounted/a").err().unwrap().kind(), ErrorKind::NotFound);
        assert!(resolved("loop").is_err());
    }
}
