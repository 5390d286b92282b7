//! Compares the previous upload, the next one and the volume, as `git checkout` compares two commits
//! and a working tree. It changes nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read as _};

use shoal_model::ProjectFiles;

use super::manifest::{Content, Manifest, Permissions, Version, ancestors, key, open_entry};
use crate::volume_data::entry::{Handle, NAMES_MAX, at};

/// Suffixes of the files that belong to an SQLite database, and would corrupt any other.
const SQLITE_SUFFIXES: [&str; 3] = ["-wal", "-shm", "-journal"];

/// The contents that an interrupted update may have written, by key.
pub(super) type Journal = BTreeMap<String, Vec<Content>>;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Action {
    /// The entry gets the next version, or is removed if there is none.
    Update,
    /// The entry keeps its content, and follows a change of the project's mode or owner.
    Adjust,
    /// Both the project and the application have changed the entry.
    Conflict,
}

/// The actions by key. A directory comes before its entries.
pub(super) type Plan = BTreeMap<String, Action>;

/// The versions of one entry.
struct Versions<'a> {
    base: Option<&'a Content>,
    /// Set if an interrupted update may have changed or removed it.
    journal: Option<&'a [Content]>,
    next: Option<&'a Content>,
    /// Whether it is a directory in which something is written.
    is_needed: bool,
}

impl Versions<'_> {
    fn is_changed(&self) -> bool {
        self.base != self.next || self.journal.is_some()
    }

    /// Returns the contents that the project can have given it so far.
    fn earlier(&self) -> impl Iterator<Item = &Content> {
        self.base.into_iter().chain(self.journal.unwrap_or_default())
    }

    fn came_from_project(&self, found: &Content) -> bool {
        // The engine creates an empty file as a mount point.
        let is_mount_point = self.base.is_none() && matches!(found, Content::File { size: 0, .. });
        self.earlier().any(|it| it == found) || is_mount_point
    }

    /// Returns the size above which a file is none of these versions.
    fn bytes_max(&self) -> u64 {
        let all = self.earlier().chain(self.next);
        all.filter(|_| self.is_changed()).map(Content::size).max().unwrap_or(0)
    }

    /// Decides for an entry whose content in the volume is `found`.
    fn decide(&self, found: Option<&Content>) -> Option<Action> {
        let is_wanted = self.is_changed() || self.is_needed;

        match (found, self.next) {
            (None, None) => None,
            (None, Some(_)) if !is_wanted => None,
            // An application can delete its installer for security.
            (None, Some(_)) if self.base.is_some() && self.journal.is_none() => Some(Action::Conflict),
            (None, Some(_)) => Some(Action::Update),
            (Some(found), Some(next)) if found == next => Some(Action::Adjust),
            (Some(found), next) if !is_wanted => {
                next.filter(|it| it.has_same_type(found)).map(|_| Action::Adjust)
            }
            // A directory stays for as long as it has entries.
            (Some(Content::Directory), None) => Some(Action::Update),
            (Some(found), _) if self.came_from_project(found) => Some(Action::Update),
            (Some(_), _) => Some(Action::Conflict),
        }
    }
}

/// The inputs of a plan.
pub(super) struct Comparison<'a> {
    pub(super) root: &'a Handle,
    pub(super) base: &'a Manifest,
    pub(super) journal: &'a Journal,
    pub(super) next: &'a Manifest,
}

impl Comparison<'_> {
    /// Looks only at the entries that differ between the uploads, and at their directories.
    pub(super) fn plan(&self) -> io::Result<Plan> {
        let changed = self.next.iter().filter(|(key, next)| differs(self.base.get(*key), next));
        let removed = self.base.keys().filter(|key| !self.next.contains_key(*key));
        let mut keys: BTreeSet<&str> = changed
            .map(|(key, _)| key)
            .chain(removed)
            .chain(self.journal.keys())
            .map(String::as_str)
            .collect();

        let written =
            keys.iter().filter(|key| self.next.contains_key(**key) && self.versions(key).is_changed());
        let needed: BTreeSet<&str> = written.flat_map(|key| ancestors(key)).collect();
        keys.extend(&needed);

        let mut plan = Plan::new();
        for key in keys {
            let versions = Versions { is_needed: needed.contains(key), ..self.versions(key) };
            let action = self.action(key, &versions).map_err(|error| at(key.as_bytes(), &error))?;

            // The choice for a directory also decides about the entries that it is meant to have.
            let follows_directory = versions.next.is_some()
                && ancestors(key).any(|outer| plan.get(outer) == Some(&Action::Conflict));
            let action = action.map(|action| if follows_directory { Action::Update } else { action });
            plan.extend(action.map(|action| (key.to_owned(), action)));
        }
        Ok(plan)
    }

    fn versions(&self, key: &str) -> Versions<'_> {
        Versions {
            base: self.base.get(key).map(|it| &it.content),
            journal: self.journal.get(key).map(Vec::as_slice),
            next: self.next.get(key).map(|it| &it.content),
            is_needed: false,
        }
    }

    fn action(&self, key: &str, versions: &Versions<'_>) -> io::Result<Option<Action>> {
        let mut databases = SQLITE_SUFFIXES.iter().filter_map(|suffix| key.strip_suffix(suffix));
        if databases.any(|database| self.is_database(database)) {
            return Ok(None);
        }

        let handle = open_entry(self.root, key)?;
        let found = handle.as_ref().map(|it| Content::of(it, versions.bytes_max())).transpose()?;
        let action = versions.decide(found.as_ref());
        let Some((handle, action @ (Action::Update | Action::Conflict))) = handle.zip(action) else {
            return Ok(action);
        };

        if found == Some(Content::Directory) {
            let is_replaceable = versions.next.is_none() || self.has_only_project_entries(key, &handle)?;
            return Ok(Some(if is_replaceable { Action::Update } else { Action::Conflict }));
        }

        // A local run changes data files too, and its results must never replace those of the cluster.
        let is_data = match action {
            Action::Conflict => self.is_database(key) || self.next.contains_key(ProjectFiles::DATA_MARKER),
            _ => self.is_database(key) && self.has_log(key),
        };
        Ok((!is_data).then_some(action))
    }

    fn is_database(&self, key: &str) -> bool {
        let mut header = [0; ProjectFiles::SQLITE_HEADER.len()];

        self.file(key).is_some_and(|file| file.read().and_then(|mut it| it.read_exact(&mut header)).is_ok())
            && header == ProjectFiles::SQLITE_HEADER
    }

    /// Returns whether a database may have changes that are not in its main file.
    fn has_log(&self, key: &str) -> bool {
        SQLITE_SUFFIXES.iter().any(|suffix| self.file(&format!("{key}{suffix}")).is_some())
    }

    fn file(&self, key: &str) -> Option<Handle> {
        open_entry(self.root, key).ok()?.filter(|it| it.0.metadata().is_ok_and(|it| it.is_file()))
    }

    /// Returns whether a directory is empty once the project's entries have been removed from it.
    fn has_only_project_entries(&self, directory: &str, handle: &Handle) -> io::Result<bool> {
        for name in handle.names(NAMES_MAX)? {
            let inner = format!("{directory}/{}", key(&name));
            let Some(child) = handle.child(&name)? else { continue };

            let versions = self.versions(&inner);
            let found = Content::of(&child, versions.bytes_max())?;
            if versions.earlier().all(|it| *it != found)
                || found == Content::Directory && !self.has_only_project_entries(&inner, &child)?
            {
                return Ok(false);
            }
        }
        Ok(true)
    }
}

fn differs(base: Option<&Version>, next: &Version) -> bool {
    let Some(base) = base.filter(|base| base.content == next.content) else { return true };
    base.permissions.is_some_and(|own| adjusted(own, base.permissions, next.permissions) != own)
}

/// Returns the permissions of an entry after the project has changed its own from `base` to `next`.
///
/// Git stores neither owners nor write permissions, so they differ between the checkouts of a team. A
/// change therefore never takes write access away from the application.
pub(super) fn adjusted(
    found: Permissions,
    base: Option<Permissions>,
    next: Option<Permissions>,
) -> Permissions {
    let Some((base, next)) = base.zip(next) else { return found };

    let is_given_away = base.owner.0 == 0 && found.owner == base.owner;
    let writable_if_readable = (next.mode & 0o044) >> 1;
    Permissions {
        owner: if is_given_away { next.owner } else { found.owner },
        mode: if base.mode == next.mode { found.mode } else { next.mode | found.mode & writable_if_readable },
    }
}
