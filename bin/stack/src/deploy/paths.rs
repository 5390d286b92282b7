//! Decides which mounted paths of a project are project files and which are data, and adds their
//! mounts to the services.
//!
//! A path is relative to the project and has slashes, as in `data/db`, `.` or `../shared`.
//!
//! Every deployer can change a stack's stored paths. They therefore never cause more files to be
//! sent than in a first deployment, unless the user has agreed on this machine.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::str::FromStr;

use shoal_api_types::{Mount, ProjectFiles, UploadRef, VolumeOptions};
use shoal_model::labels::{STACK_LABEL, VOLUME_DISPOSABLE};
use shoal_model::release::PathKind;
use shoal_model::{is_same_path, path_checksum, path_slug};

use crate::compose::{ComposeError, Location, Project, ProjectMount, Service};

/// The user's decision for a path.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Choice {
    Files,
    Empty,
    Import,
    /// Withdraws `Files` from a path within a mounted directory, so that the ignore rules apply
    /// again.
    Ignore,
}

impl Choice {
    pub fn named(name: &str) -> Option<Self> {
        match name {
            "files" => Some(Self::Files),
            "empty" => Some(Self::Empty),
            "import" => Some(Self::Import),
            "ignore" => Some(Self::Ignore),
            _ => None,
        }
    }
}

/// The value of `--path`, such as `./data=import`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PathFlag {
    pub path: String,
    pub choice: Choice,
}

impl FromStr for PathFlag {
    type Err = String;

    fn from_str(flag: &str) -> Result<Self, String> {
        let invalid =
            || "expected a path as in the Compose file, and =files, =empty, =import or =ignore".to_owned();
        let (path, choice) = flag.rsplit_once('=').ok_or_else(invalid)?;
        let choice = Choice::named(choice).ok_or_else(invalid)?;
        if path.is_empty() || path.starts_with('/') {
            return Err(invalid());
        }

        let names: Vec<_> = path.split(['/', '\\']).filter(|name| !matches!(*name, "" | ".")).collect();
        Ok(Self { path: if names.is_empty() { ".".into() } else { names.join("/") }, choice })
    }
}

/// The contents of a path on the client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Found {
    Missing,
    File,
    /// A directory with nothing but placeholders, such as `.gitkeep`.
    Empty,
    /// A tree of such directories, which the application expects to exist.
    Skeleton,
    /// A directory with source code.
    Tracked,
    Untracked,
}

/// A path that services see, through its own mount or through that of a directory above it.
#[derive(Debug, Clone)]
pub struct UsedPath {
    pub path: String,
    pub local: PathBuf,
    pub location: Location,
    pub is_written: bool,
}

/// Everything that classifies paths, apart from their content.
#[derive(Debug, Default)]
pub struct Known {
    pub stack: String,
    pub remembered: BTreeMap<String, PathKind>,
    pub choices: BTreeMap<String, Choice>,
    /// The paths for which the user has chosen `Files` in an earlier deployment from this machine.
    pub consented: BTreeSet<String>,
    /// The names of the cluster's volumes.
    pub volumes: BTreeSet<String>,
    /// The paths that are in neither the project nor its repository.
    pub outside: BTreeSet<String>,
    /// Whether a node's engine cannot mount a subdirectory of a volume.
    pub lacks_subpaths: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Role {
    Files,
    Volume(Start),
    /// A subdirectory in the volume of this path.
    PartOf(String),
    /// The user has to choose.
    Undecided,
}

/// The first content of a volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Start {
    Existing,
    Empty,
    Imported,
}

/// The role of each path. Paths within an undecided one have none yet.
pub type Roles = BTreeMap<String, Role>;

/// The upload of a path with project files.
#[derive(Debug, Clone)]
pub struct Packed {
    pub upload: UploadRef,
    pub is_file: bool,
}

/// Returns a path as a Compose file writes it.
pub fn shown(path: &str) -> String {
    let is_complete = matches!(path.split('/').next(), Some("." | ".." | "~"));
    if is_complete { path.to_owned() } else { format!("./{path}") }
}

/// Returns the rest of `inner` if it is below `outer`.
pub fn below<'a>(outer: &str, inner: &'a str) -> Option<&'a str> {
    let rest = match outer {
        "." => inner,
        _ => inner.strip_prefix(outer.trim_end_matches('/'))?.strip_prefix('/')?,
    };
    let rest = rest.trim_end_matches('/');
    rest.split('/').all(|name| !matches!(name, "" | "." | ".." | "~")).then_some(rest)
}

/// Returns the volume of a data path. The name must never change, because it finds the data.
pub fn volume_name(stack: &str, path: &str) -> String {
    name(stack, "path", path)
}

fn name(stack: &str, kind: &str, path: &str) -> String {
    let slug = path_slug(path);
    if slug.replace('-', "/") == path {
        return format!("{stack}_{kind}-{slug}");
    }
    format!("{stack}_{kind}-{}.{:08x}", slug.trim_matches('-'), path_checksum(path))
}

fn all_mounts(project: &Project) -> impl Iterator<Item = &ProjectMount> {
    project.services.iter().flat_map(|service| &service.project_mounts)
}

/// Lists the mounted paths, and those within them that have a decision. Outer ones come first.
pub fn used_paths(project: &Project, known: &Known) -> Vec<UsedPath> {
    let mut used: BTreeMap<&str, UsedPath> = BTreeMap::new();
    let of = |mount: &ProjectMount, path: &str, local| UsedPath {
        path: path.to_owned(),
        local,
        location: mount.location.clone(),
        is_written: !mount.read_only,
    };

    for mount in all_mounts(project) {
        let entry = used.entry(&mount.path).or_insert_with(|| of(mount, &mount.path, mount.local.clone()));
        entry.is_written |= !mount.read_only;
    }
    for path in known.remembered.keys().chain(known.choices.keys()) {
        if let Some((mount, rest)) = all_mounts(project).find_map(|it| Some((it, below(&it.path, path)?))) {
            used.entry(path).or_insert_with(|| of(mount, path, mount.local.join(rest)));
        }
    }

    let mut used: Vec<_> = used.into_values().collect();
    used.sort_by_key(|it| it.path != ".");
    used
}

impl Known {
    /// Returns whether the stack remembers `path` as project files.
    pub fn was_files(&self, path: &str) -> bool {
        self.remembered.get(path) == Some(&PathKind::Files)
    }

    /// Returns whether the user of this machine has chosen to send `path`, and the stack still has
    /// it.
    pub fn has_consent(&self, path: &str) -> bool {
        match self.choices.get(path) {
            Some(choice) => *choice == Choice::Files,
            None => self.was_files(path) && self.consented.contains(path),
        }
    }

    fn has_volume(&self, path: &str) -> bool {
        self.volumes.contains(&volume_name(&self.stack, path))
    }

    fn was_volume(&self, path: &str) -> bool {
        self.has_volume(path) || self.remembered.get(path) == Some(&PathKind::Volume)
    }

    /// Returns the nearest directory above `path` that has a volume, even if nothing mounts it now.
    fn volume_above<'a>(&self, path: &'a str, roles: &Roles) -> Option<&'a str> {
        let outer = path.rmatch_indices('/').map(|(at, _)| &path[..at]).chain(["."]);
        outer.filter(|outer| below(outer, path).is_some()).find(|outer| match roles.get(*outer) {
            Some(role) => matches!(role, Role::Volume(_)),
            None => self.was_volume(outer),
        })
    }

    /// Returns the role of a directory within the data path `outer`.
    fn nested_role(&self, outer: &str, choice: Option<Choice>, found: Found, roles: &Roles) -> Role {
        let whole = match roles.get(outer) {
            Some(Role::Volume(start)) => *start,
            _ => Start::Existing,
        };
        let own = match choice {
            Some(Choice::Import) => Start::Imported,
            Some(_) => Start::Empty,
            None => whole,
        };

        // A separate volume would hide the existing volume's files at that path.
        if whole == Start::Existing || own == whole && !self.lacks_subpaths {
            return Role::PartOf(outer.to_owned());
        }
        Role::Volume(if found == Found::Missing { Start::Empty } else { own })
    }

    fn role(&self, used: &UsedPath, found: Found, roles: &Roles) -> Result<Role, String> {
        let (path, choice) = (used.path.as_str(), self.choices.get(&used.path).copied());

        match (choice, found) {
            (Some(Choice::Ignore), _) => {
                return Err("is mounted or has data: =ignore is for a path within project files".into());
            }
            (None | Some(Choice::Files), Found::File) => return Ok(Role::Files),
            (_, Found::File) => return Err("is a file, and only a directory can become a volume".into()),
            (Some(Choice::Files), _) if self.has_volume(path) => {
                let volume = volume_name(&self.stack, path);
                return Err(format!("has data in volume {volume}: remove the volume, or rename the path"));
            }
            (Some(Choice::Files), _) => return Ok(Role::Files),
            _ if self.has_volume(path) => return Ok(Role::Volume(Start::Existing)),
            (None, _) if self.was_files(path) => return Ok(Role::Files),
            _ => {}
        }

        let is_source = choice.is_none() && found == Found::Tracked && !used.is_written;
        if let Some(outer) = self.volume_above(path, roles).filter(|_| !is_source && !self.was_volume(path)) {
            return Ok(self.nested_role(outer, choice, found, roles));
        }

        Ok(match (choice, found) {
            (Some(Choice::Import), Found::Missing) => return Err("does not exist: nothing to import".into()),
            (Some(Choice::Import), _) => Role::Volume(Start::Imported),
            (Some(_), _) => Role::Volume(Start::Empty),
            _ if self.was_volume(path) => Role::Volume(Start::Existing),
            _ if !used.is_written => Role::Files,
            (_, Found::Tracked | Found::File) => Role::Files,
            (_, Found::Missing | Found::Empty) => Role::Volume(Start::Empty),
            (_, Found::Skeleton) => Role::Volume(Start::Imported),
            (_, Found::Untracked) => Role::Undecided,
        })
    }

    /// Returns whether a mounted path needs an answer before it is sent. An untrusted Compose file
    /// must not be able to upload `~/.ssh`, nor another deployer the local database in `./data`.
    fn lacks_consent(&self, used: &UsedPath, found: Found, roles: &Roles) -> bool {
        let path = used.path.as_str();
        let may_be_data =
            found == Found::Untracked && (used.is_written || self.volume_above(path, roles).is_some());

        (self.outside.contains(path) || may_be_data)
            && !matches!(found, Found::Missing | Found::Empty)
            && !self.has_consent(path)
    }

    /// Returns whether a checkout lacks project files that are deployed, such as a build's output.
    fn has_vanished(&self, project: &Project, path: &str, found: Found) -> bool {
        found == Found::Missing
            && self.was_files(path)
            && !self.choices.contains_key(path)
            && all_mounts(project).all(|it| below(path, &it.path).is_none())
    }
}

/// Gives each path a role. `paths` is in the order of [`used_paths`].
///
/// # Errors
/// Returns every choice that is impossible, or that would hide deployed files or data.
pub fn classify(
    project: &Project,
    known: &Known,
    paths: &[(UsedPath, Found)],
) -> Result<Roles, Vec<ComposeError>> {
    let (mut roles, mut errors) = (Roles::new(), Vec::new());
    for (used, found) in paths {
        let path = &used.path;
        if roles.iter().any(|(outer, role)| *role == Role::Undecided && below(outer, path).is_some()) {
            continue;
        }

        let is_mounted = is_mounted(project, path);
        if known.choices.get(path) == Some(&Choice::Ignore) && !is_mounted && !known.was_volume(path) {
            continue;
        }

        let volume = volume_name(&known.stack, path);
        let problem = match known.role(used, *found, &roles) {
            Ok(Role::Volume(_)) if project.volumes.iter().any(|it| it.name == volume) => {
                format!("needs the name of volume {volume}: rename one of them")
            }
            Ok(Role::Files) if known.has_vanished(project, path, *found) => format!(
                "is deployed, but does not exist here: create it, or pass --path {}={} to deploy without it",
                shown(path),
                if is_mounted { "files" } else { "ignore" }
            ),
            Ok(role) => {
                let must_ask = role == Role::Files && is_mounted && known.lacks_consent(used, *found, &roles);
                roles.insert(path.clone(), if must_ask { Role::Undecided } else { role });
                continue;
            }
            Err(problem) => problem,
        };
        errors.push(used.location.error(format!("{} {problem}", shown(path))));
    }
    if errors.is_empty() { Ok(roles) } else { Err(errors) }
}

/// Returns the decisions that the next deployment has to know.
pub fn remember(known: &Known, paths: &[(UsedPath, Found)], roles: &Roles) -> BTreeMap<String, PathKind> {
    // A volume outlasts its mounts.
    let mut remembered = known.remembered.clone();
    remembered.retain(|_, kind| *kind == PathKind::Volume);

    for (UsedPath { path, .. }, found) in paths {
        let is_settled = match found {
            Found::Missing => false,
            Found::Empty => known.choices.contains_key(path) || known.remembered.contains_key(path),
            _ => true,
        };
        match roles.get(path) {
            Some(Role::Volume(_)) => remembered.insert(path.clone(), PathKind::Volume),
            Some(Role::Files) if is_settled => remembered.insert(path.clone(), PathKind::Files),
            _ => remembered.remove(path),
        };
    }
    remembered
}

/// Returns whether a service mounts exactly this path.
pub fn is_mounted(project: &Project, path: &str) -> bool {
    all_mounts(project).any(|mount| mount.path == path)
}

fn targets(service: &Service) -> impl Iterator<Item = &str> {
    let own = service.project_mounts.iter().map(|mount| mount.target.as_str());
    own.chain(service.spec.mounts().iter().map(Mount::target))
}

/// Returns the places within `path` at which services mount something else, and whether each is a
/// file. The engine cannot create them in a read-only mount.
pub fn mount_points(project: &Project, path: &str, paths: &[(UsedPath, Found)]) -> BTreeMap<String, bool> {
    let is_file = |path: &str| paths.iter().any(|(used, found)| used.path == path && *found == Found::File);

    let mut points = BTreeMap::new();
    for service in &project.services {
        let own = service.project_mounts.iter().map(|it| (it.target.as_str(), is_file(&it.path)));
        let volumes = service.spec.mounts().iter().filter(|it| it.kind() != "bind");
        let volumes = volumes.map(|it| (it.target(), false));
        let grants = service.grants.iter().map(|it| (it.file.name(), true));

        for (target, is_file) in own.chain(volumes).chain(grants) {
            let outer = service.project_mounts.iter().filter(|it| it.path == path && it.read_only);
            points.extend(outer.filter_map(|it| Some((below(&it.target, target)?.to_owned(), is_file))));
        }
    }
    points
}

/// Adds the mounts of all paths to the services' specs.
pub fn add_mounts(project: &mut Project, stack: &str, roles: &Roles, packed: &BTreeMap<String, Packed>) {
    let mounter = Mounter { project, stack, roles, packed };
    let added: Vec<_> = project.services.iter().map(|service| mounter.of_service(service)).collect();

    for (service, added) in project.services.iter_mut().zip(added).filter(|(_, added)| !added.is_empty()) {
        service.spec.container_mut().mounts.get_or_insert_default().extend(added);
    }
}

/// Returns whether services can write to `path`, and all of them list their mount as disposable.
fn is_disposable(project: &Project, path: &str) -> bool {
    let mut is_written = false;
    for service in &project.services {
        let listed = service.spec.label(VOLUME_DISPOSABLE.key).unwrap_or_default();

        for mount in service.project_mounts.iter().filter(|it| it.path == path && !it.read_only) {
            let names_mount =
                |item: &str| item == "*" || item.starts_with('/') && is_same_path(item, &mount.target);
            if !listed.split(',').map(str::trim).any(names_mount) {
                return false;
            }
            is_written = true;
        }
    }
    is_written
}

struct Mounter<'a> {
    project: &'a Project,
    stack: &'a str,
    roles: &'a Roles,
    packed: &'a BTreeMap<String, Packed>,
}

impl Mounter<'_> {
    fn of_service(&self, service: &Service) -> Vec<Mount> {
        let mut mounts = Vec::new();
        for mount in service.project_mounts.iter().filter(|it| !self.is_implied(service, it)) {
            mounts.push(self.mount(&mount.path, &mount.target, mount.read_only));

            for (inner, rest) in self.volumes_within(&mount.path) {
                let target = format!("{}/{rest}", mount.target.trim_end_matches('/'));
                let covers = |other: &str| is_same_path(other, &target) || below(other, &target).is_some();
                if !targets(service).any(|other| below(&mount.target, other).is_some() && covers(other)) {
                    mounts.push(self.mount(inner, &target, mount.read_only));
                }
            }
        }
        mounts
    }

    /// Returns the data paths that a mount of `outer` shows, and the place of each in it.
    ///
    /// A mount of the whole project is for its code. It leaves out the data that other mounts are
    /// for, which would tie every such service to the database's node.
    fn volumes_within(&self, outer: &str) -> Vec<(&str, &str)> {
        let volumes = self.roles.iter().filter(|(_, role)| matches!(role, Role::Volume(_)));
        let is_code = outer == "." && self.packed.contains_key(outer);
        let visible = volumes.filter(|(inner, _)| !is_code || !is_mounted(self.project, inner));
        visible.filter_map(|(inner, _)| Some((inner.as_str(), below(outer, inner)?))).collect()
    }

    /// Returns whether the mount of a volume already has this part of it at the same place.
    fn is_implied(&self, service: &Service, part: &ProjectMount) -> bool {
        let Some(Role::PartOf(whole)) = self.roles.get(&part.path) else { return false };
        service.project_mounts.iter().any(|outer| {
            outer.path == *whole
                && outer.read_only == part.read_only
                && below(&outer.target, &part.target) == below(whole, &part.path)
        })
    }

    fn mount(&self, path: &str, target: &str, read_only: bool) -> Mount {
        let labels = Some([(STACK_LABEL.to_owned(), self.stack.to_owned())].into());
        let mount = Mount {
            kind: Some("volume".to_owned()),
            target: Some(target.to_owned()),
            read_only: read_only.then_some(true),
            ..Mount::default()
        };

        if let Some(Packed { upload, is_file }) = self.packed.get(path) {
            let files = ProjectFiles {
                upload: Some(upload.clone()),
                path: Some(path.to_owned()),
                is_file: Some(*is_file),
                is_disposable: is_disposable(self.project, path).then_some(true),
            };
            return Mount {
                source: Some(name(self.stack, "files", path)),
                files: Some(files),
                volume_options: Some(VolumeOptions { labels, ..VolumeOptions::default() }),
                ..mount
            };
        }

        let whole = match self.roles.get(path) {
            Some(Role::PartOf(whole)) => whole,
            _ => path,
        };
        let options = VolumeOptions {
            // A bind mount hides the image's files.
            no_copy: Some(true),
            labels,
            subpath: below(whole, path).map(str::to_owned),
            driver_config: None,
        };
        Mount { source: Some(volume_name(self.stack, whole)), volume_options: Some(options), ..mount }
    }
}

#[cfg(test)]
#[path = "paths_tests.rs"]
mod tests;
