//! Decides which mounted paths of a project are copies and which are volumes.
//!
//! A path that a service can write to is a volume, unless its writes may be discarded. If it has project
//! files, each release also updates those in the volume.
//!
//! A path is relative to the project and has slashes, as in `data/db`, `.` or `../shared`.
//!
//! Every deployer can change a stack's stored paths. They therefore never cause more files to be
//! sent than in a first deployment, unless the user has agreed on this machine.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::str::FromStr;

use shoal_api_types::{Mount, ServiceSpec};
use shoal_model::labels::VOLUME_DISPOSABLE;
use shoal_model::release::PathKind;
use shoal_model::{is_same_path, path_checksum, path_slug};

use crate::compose::{ComposeError, Location, Project, ProjectMount};

/// The user's decision for a path.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Choice {
    /// Sends the path with each release. What a service writes to a mounted one may be discarded.
    Files,
    /// Sends the path with each release, into a volume that keeps what services write.
    Volume,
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
            "volume" => Some(Self::Volume),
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
        let invalid = || {
            "expected a path as in the Compose file, and =files, =volume, =empty, =import or =ignore"
                .to_owned()
        };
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
    /// The paths whose writes the stack may discard.
    pub disposable: BTreeSet<String>,
    pub choices: BTreeMap<String, Choice>,
    /// The paths for which the user has chosen `Files` in an earlier deployment from this machine.
    pub consented: BTreeSet<String>,
    /// The names of the cluster's volumes.
    pub volumes: BTreeSet<String>,
    /// The paths that are in neither the project nor its repository.
    pub outside: BTreeSet<String>,
    /// The paths of single files that Git tracks.
    pub tracked_files: BTreeSet<String>,
    /// Whether a node's engine cannot mount a subdirectory of a volume.
    pub lacks_subpaths: bool,
    /// Whether a node runs version 0.4, which can only mount copies of project files.
    pub awaits_upgrade: bool,
    /// The specs of the stack's services.
    pub deployed: Vec<ServiceSpec>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Role {
    /// A copy for each release.
    Files,
    /// A volume that follows the project's files.
    Checkout(Origin),
    /// A volume that has only data.
    Volume(Start),
    /// A subdirectory in the volume of this path.
    PartOf(String),
    /// The same, with project files.
    FilesOf(String),
    /// The user has to choose.
    Undecided,
}

/// What a volume with project files was at first, which decides its name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Origin {
    New,
    /// A copy that version 0.4 has let a service write to.
    Copy,
    /// A volume that had only data.
    Data,
}

impl Origin {
    /// Returns the volume of a path. The name must never change, because it finds the data.
    pub fn volume(self, stack: &str, path: &str) -> String {
        match self {
            Self::New => name(stack, "project", path),
            Self::Copy => copy_name(stack, path),
            Self::Data => volume_name(stack, path),
        }
    }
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

/// Returns a path as a Compose file writes it.
pub fn shown(path: &str) -> String {
    let is_complete = matches!(path.split('/').next(), Some("." | ".." | "~"));
    if is_complete { path.to_owned() } else { format!("./{path}") }
}

/// Returns the project's directories that contain `path`, starting with the nearest.
fn directories_above(path: &str) -> impl Iterator<Item = &str> {
    let outer = path.rmatch_indices('/').map(|(at, _)| &path[..at]).chain(["."]);
    outer.filter(move |outer| below(outer, path).is_some())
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

/// Returns the usual source of a copy's mount.
fn copy_name(stack: &str, path: &str) -> String {
    name(stack, "files", path)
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
            Some(choice) => matches!(choice, Choice::Files | Choice::Volume),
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
        directories_above(path).find(|outer| match roles.get(*outer) {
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

    /// Returns the role of a new mount of a single file within the data path `outer`. The local file is
    /// not the one that services write to.
    fn nested_file_role(&self, path: &str, outer: &str, roles: &Roles) -> Result<Role, String> {
        if roles.get(outer) != Some(&Role::Volume(Start::Empty)) {
            return Ok(Role::PartOf(outer.to_owned()));
        }

        Err(format!(
            "is in the volume of {}, which starts empty: mount its directory instead, or pass --path {}=files \
             to send your own file",
            shown(outer),
            shown(path)
        ))
    }

    fn role(&self, used: &UsedPath, found: Found, roles: &Roles) -> Result<Role, String> {
        let (path, choice) = (used.path.as_str(), self.choices.get(&used.path).copied());

        let is_new = choice.is_none() && !self.was_files(path) && self.existing_checkout(path).is_none();
        let is_source = self.tracked_files.contains(path) && !used.is_written;
        if let Some(outer) =
            self.volume_above(path, roles).filter(|_| found == Found::File && is_new && !is_source)
        {
            return self.nested_file_role(path, outer, roles);
        }

        match (choice, found) {
            (Some(Choice::Ignore), _) => {
                return Err("is mounted or has data: =ignore is for a path within project files".into());
            }
            (None | Some(Choice::Files | Choice::Volume), Found::File) | (Some(Choice::Volume), _) => {
                return Ok(Role::Files);
            }
            (_, Found::File) => return Err("is a file: =empty and =import are for a directory".into()),
            (Some(Choice::Files), _) if self.has_volume(path) => {
                let volume = volume_name(&self.stack, path);
                return Err(format!("has data in volume {volume}: remove the volume, or rename the path"));
            }
            (Some(Choice::Files), _) => return Ok(Role::Files),
            (None, _) if self.was_files(path) && !self.awaits_upgrade => return Ok(Role::Files),
            _ if self.has_volume(path) => return Ok(Role::Volume(Start::Existing)),
            (None, _) if self.was_files(path) => return Ok(Role::Files),
            (None, _) if !self.was_volume(path) && self.existing_checkout(path).is_some() => {
                return Ok(Role::Files);
            }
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

    /// Returns the origin of the volume in which services already keep what they write to project files.
    pub fn existing_checkout(&self, path: &str) -> Option<Origin> {
        let is_in_use = |volume: &str| {
            let mut mounts = self.deployed.iter().flat_map(ServiceSpec::mounts);
            mounts.any(|it| it.source() == volume && (it.checkout.is_some() || is_unconverted(it)))
        };

        [Origin::Data, Origin::New, Origin::Copy].into_iter().find(|origin| {
            let volume = origin.volume(&self.stack, path);
            self.volumes.contains(&volume) || is_in_use(&volume)
        })
    }

    /// Returns the source of a copy's mount. Under the name of a converted copy, a node would mount that
    /// volume instead.
    pub(super) fn copy_source(&self, path: &str) -> String {
        let other = name(&self.stack, "copy", path);
        let is_deployed = self.deployed.iter().flat_map(ServiceSpec::mounts).any(|it| it.source() == other);

        let is_taken = !self.awaits_upgrade && self.existing_checkout(path) == Some(Origin::Copy);
        if is_taken || is_deployed { other } else { copy_name(&self.stack, path) }
    }

    /// Returns the volume of a path that no service mounts any longer, and that they still see through the
    /// mount of an outer directory.
    fn inner_checkout(&self, project: &Project, path: &str) -> Option<Origin> {
        self.existing_checkout(path).filter(|_| !self.awaits_upgrade && !is_mounted(project, path))
    }

    /// Returns a directory above `path` whose volume has project files and is no longer mounted, if `path`
    /// would get a new volume without the data in it.
    fn abandoned_above<'a>(&self, path: &'a str, role: &Role, roles: &Roles) -> Option<(&'a str, Origin)> {
        let is_new =
            matches!(role, Role::Volume(Start::Empty | Start::Imported) | Role::Checkout(Origin::New))
                && self.existing_checkout(path).is_none()
                && !self.was_volume(path)
                && !self.choices.contains_key(path);

        directories_above(path)
            .filter(|_| is_new)
            .filter(|outer| matches!(roles.get(*outer), None | Some(Role::Files)))
            .find_map(|outer| Some((outer, self.existing_checkout(outer).filter(|it| *it != Origin::Data)?)))
    }

    /// Returns whether the user has declared that writes to `path` may be discarded.
    pub fn is_disposable(&self, project: &Project, path: &str) -> bool {
        let is_chosen = match self.choices.get(path) {
            Some(choice) => *choice == Choice::Files,
            None => self.disposable.contains(path),
        };
        is_chosen && !self.awaits_upgrade || is_listed_as_disposable(project, path)
    }

    /// Corrects the role of a mounted path that a service can write to, through any mount.
    fn written_role(
        &self,
        project: &Project,
        used: &UsedPath,
        found: Found,
        role: Role,
        roles: &Roles,
    ) -> Role {
        let path = used.path.as_str();
        // A file that is only read stays a copy, so that a proxy's configuration does not pin it.
        let is_separate_file = found == Found::File && (!used.is_written || self.was_own_file(path));
        let outer = checkout_above(path, roles).filter(|_| !is_separate_file);

        // A volume of its own would hide what the outer one has at that path.
        let filled = outer.filter(|(outer, _)| self.existing_checkout(outer).is_some());
        if role != Role::Files {
            let filled = filled.filter(|_| !self.was_volume(path) && !matches!(role, Role::PartOf(_)));
            return filled.map_or(role, |(outer, origin)| self.data_within(outer, origin));
        }

        let own = self.existing_checkout(path);
        if own == Some(Origin::Data) {
            return Role::Checkout(Origin::Data);
        }
        if self.is_disposable(project, path) || !used.is_written && outer.is_none() {
            return Role::Files;
        }

        let is_new = !self.choices.contains_key(path) && !self.was_files(path);
        match (own, filled) {
            (Some(origin), _) => Role::Checkout(origin),
            // The project has no files for it, so it has only what services write through the outer mount.
            (None, None) if !used.is_written && is_new && matches!(found, Found::Missing | Found::Empty) => {
                Role::Volume(Start::Empty)
            }
            (None, None) => Role::Checkout(Origin::New),
            // Its services can be tied to other nodes by now.
            (None, Some((".", Origin::Copy))) if self.was_files(path) && !used.is_written => Role::Files,
            (None, Some((outer, origin))) if found == Found::Untracked => {
                self.ignored_role(used, outer, origin)
            }
            (None, Some((outer, _))) if matches!(found, Found::Tracked | Found::File) => {
                Role::FilesOf(outer.to_owned())
            }
            (None, Some((outer, origin))) => self.data_within(outer, origin),
        }
    }

    /// Returns the role of a directory in the existing volume of `outer` that has ignored files here. They
    /// can be the output of a build, or the data of a local run.
    fn ignored_role(&self, used: &UsedPath, outer: &str, origin: Origin) -> Role {
        let path = used.path.as_str();
        let is_part = self.is_deployed_part(path, outer, origin);

        if self.has_consent(path) && (used.is_written || is_part || self.choices.contains_key(path)) {
            Role::FilesOf(outer.to_owned())
        } else if self.was_files(path) && !is_part {
            Role::Files
        } else if is_part && !self.was_files(path) {
            self.data_within(outer, origin)
        } else {
            Role::Undecided
        }
    }

    /// Returns whether a service mounts `path` as a part of the volume of `outer`.
    fn is_deployed_part(&self, path: &str, outer: &str, origin: Origin) -> bool {
        let volume = origin.volume(&self.stack, outer);
        let subpath = |mount: &Mount| mount.volume_options.as_ref().and_then(|it| it.subpath.clone());

        let mut mounts = self.deployed.iter().flat_map(ServiceSpec::mounts);
        mounts.any(|it| it.source() == volume && subpath(it).as_deref() == below(outer, path))
    }

    /// Returns whether a single file has been deployed apart from the directory around it.
    fn was_own_file(&self, path: &str) -> bool {
        self.existing_checkout(path).is_some() || self.choices.get(path) == Some(&Choice::Files)
    }

    /// Returns the role of a directory without project files in the volume of `outer`. Only a mount with a
    /// checkout converts a copy of version 0.4, and any other would create an empty volume in its place.
    fn data_within(&self, outer: &str, origin: Origin) -> Role {
        let volume = origin.volume(&self.stack, outer);
        let mut mounts = self.deployed.iter().flat_map(ServiceSpec::mounts);

        if origin == Origin::Copy && !mounts.any(|it| it.source() == volume && it.checkout.is_some()) {
            return Role::FilesOf(outer.to_owned());
        }
        Role::PartOf(outer.to_owned())
    }

    /// Returns whether `=files` may be left over from version 0.4, which needed it to send such a path
    /// and kept the writes.
    fn may_discard_by_mistake(&self, project: &Project, used: &UsedPath, found: Found) -> bool {
        let path = used.path.as_str();

        self.choices.get(path) == Some(&Choice::Files)
            && used.is_written
            && (found == Found::Untracked || self.outside.contains(path))
            && self.existing_checkout(path) == Some(Origin::Copy)
            && !self.disposable.contains(path)
            && !is_listed_as_disposable(project, path)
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

/// Returns whether a deployed mount is a copy of project files in which a service keeps data.
fn is_unconverted(mount: &Mount) -> bool {
    !mount.is_read_only() && mount.files.as_ref().is_some_and(|files| files.is_disposable != Some(true))
}

/// Returns the nearest directory above `path` whose volume follows the project's files.
fn checkout_above<'a>(path: &str, roles: &'a Roles) -> Option<(&'a str, Origin)> {
    let outer = roles.iter().filter(|(outer, _)| below(outer, path).is_some());
    let checkouts = outer.filter_map(|(outer, role)| match role {
        Role::Checkout(origin) => Some((outer.as_str(), *origin)),
        _ => None,
    });
    checkouts.max_by_key(|(outer, _)| (*outer != ".", outer.len()))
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

        let (volume, role) = (volume_name(&known.stack, path), known.role(used, *found, &roles));

        // Without its volume, the outer mount would hide what services have written there.
        if let Some(origin) = known.inner_checkout(project, path).filter(|_| role == Ok(Role::Files)) {
            let may_send = (matches!(found, Found::Tracked | Found::Missing | Found::Empty)
                || known.tracked_files.contains(path))
                && !known.outside.contains(path);
            let role =
                if may_send || known.has_consent(path) { Role::Checkout(origin) } else { Role::Undecided };
            roles.insert(path.clone(), role);
            continue;
        }

        let problem = match role {
            Ok(Role::Volume(_)) if project.volumes.iter().any(|it| it.name == volume) => {
                format!("needs the name of volume {volume}: rename one of them")
            }
            Ok(Role::Files) if known.has_vanished(project, path, *found) => format!(
                "is deployed, but does not exist here: create it, or pass --path {}={} to deploy without it",
                shown(path),
                match (is_mounted, used.is_written && !known.is_disposable(project, path)) {
                    (false, _) => "ignore",
                    (true, true) => "volume",
                    (true, false) => "files",
                }
            ),
            Ok(_) if !is_mounted && known.choices.get(path) == Some(&Choice::Volume) => {
                "is not mounted: =volume is for the path of a mount".to_owned()
            }
            Ok(_)
                if is_mounted
                    && !known.awaits_upgrade
                    && known.may_discard_by_mistake(project, used, *found) =>
            {
                format!(
                    "keeps what services write, which =files would now discard: pass --path {}=volume instead. \
                 For a cache, list the mount in the label {VOLUME_DISPOSABLE}",
                    shown(path)
                )
            }
            Ok(role) => {
                let must_ask = role == Role::Files && is_mounted && known.lacks_consent(used, *found, &roles);
                let role = match role {
                    _ if must_ask => Role::Undecided,
                    role if is_mounted && !known.awaits_upgrade => {
                        known.written_role(project, used, *found, role, &roles)
                    }
                    role => role,
                };

                let abandoned = known.abandoned_above(path, &role, &roles).filter(|_| !known.awaits_upgrade);
                let Some((outer, origin)) = abandoned else {
                    roles.insert(path.clone(), role);
                    continue;
                };
                format!(
                    "would start without what services have written to it in volume {}: keep a writable mount of {}, \
                     or pass --path {}={} to leave that data behind",
                    origin.volume(&known.stack, outer),
                    shown(outer),
                    shown(path),
                    if matches!(role, Role::Volume(_)) { "empty" } else { "volume" }
                )
            }
            Err(problem) => problem,
        };
        errors.push(used.location.error(format!("{} {problem}", shown(path))));
    }
    if errors.is_empty() { Ok(roles) } else { Err(errors) }
}

/// Returns the decisions that the next deployment has to know.
pub fn remember(
    project: &Project,
    known: &Known,
    paths: &[(UsedPath, Found)],
    roles: &Roles,
) -> BTreeMap<String, PathKind> {
    // A volume outlasts its mounts.
    let mut remembered = known.remembered.clone();
    remembered.retain(|path, kind| *kind == PathKind::Volume || known.existing_checkout(path).is_some());

    for (UsedPath { path, .. }, found) in paths {
        let is_settled = match found {
            Found::Missing => false,
            Found::Empty => known.choices.contains_key(path) || known.remembered.contains_key(path),
            _ => true,
        };
        match roles.get(path) {
            Some(Role::Volume(_)) => remembered.insert(path.clone(), PathKind::Volume),
            Some(Role::Checkout(origin)) if *origin == Origin::Data || !is_mounted(project, path) => {
                remembered.insert(path.clone(), PathKind::Files)
            }
            Some(Role::FilesOf(_)) if known.has_consent(path) => {
                remembered.insert(path.clone(), PathKind::Files)
            }
            Some(Role::Files | Role::Checkout(_)) if is_settled => {
                remembered.insert(path.clone(), PathKind::Files)
            }
            _ => remembered.remove(path),
        };
    }
    remembered
}

/// Returns the paths whose writes the next deployment may discard without a flag.
pub fn remember_disposable(
    project: &Project,
    known: &Known,
    paths: &[(UsedPath, Found)],
    roles: &Roles,
) -> BTreeSet<String> {
    let is_chosen = |path: &String| match known.choices.get(path) {
        Some(choice) => *choice == Choice::Files && !known.awaits_upgrade,
        None => known.disposable.contains(path),
    };
    // For any other path, the choice has only allowed to send it.
    let is_written = |used: &UsedPath| used.is_written || checkout_above(&used.path, roles).is_some();

    let mounted = paths.iter().map(|(used, _)| used).filter(|used| is_mounted(project, &used.path));
    mounted.filter(|used| is_chosen(&used.path) && is_written(used)).map(|used| used.path.clone()).collect()
}

/// Returns whether a service mounts exactly this path.
pub fn is_mounted(project: &Project, path: &str) -> bool {
    all_mounts(project).any(|mount| mount.path == path)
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

/// Returns whether services can write to `path`, and all of them list their mount as disposable.
fn is_listed_as_disposable(project: &Project, path: &str) -> bool {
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

#[cfg(test)]
#[path = "paths_tests.rs"]
mod tests;
