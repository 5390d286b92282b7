//! Turns the mounted paths of a project into uploads and volumes.

mod git;
mod inspect;
mod pack;
mod question;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::io::{self, IsTerminal as _};
use std::path::Path;

use shoal_api_types::v1::operations::ListVolumes;
use shoal_api_types::{Node, UploadRef};
use shoal_image_archive::SavedImage;
use shoal_model::release::PathKind;
use shoal_stack::compose::{ComposeErrors, Project};
use shoal_stack::deploy::paths::{
    self, Found, Known, Packed, PathFlag, Role, Roles, Start, UsedPath, below, shown,
};

use self::git::Git;
use self::inspect::Checkout;
use self::pack::Selection;
use self::question::Question;
use super::import::Import;
use crate::client::Client;
use crate::error::{CliError, Outcome};
use crate::objects::get_list;
use crate::upload;

/// Maximum number of omitted paths in a message.
const NAMES_MAX: usize = 8;
/// The first version of the engine that can mount a subdirectory of a volume.
const SUBPATH_ENGINE: u32 = 26;

/// The remaining work for a project whose specs have all their mounts.
#[derive(Default)]
pub(super) struct Paths {
    pub(super) remembered: BTreeMap<String, String>,
    pub(super) imports: Vec<Import>,
    images: Vec<(String, SavedImage)>,
}

impl Paths {
    /// Sends the project files that the cluster lacks.
    pub(super) async fn upload(&mut self, client: &Client, stack: &str) -> Outcome {
        for (path, image) in std::mem::take(&mut self.images) {
            upload::packed(client, stack, &shown(&path), image).await?;
        }
        Ok(())
    }
}

/// Classifies and packs the project's paths, and adds their mounts. Without a client, it asks
/// nothing, and treats undecided paths as data.
pub(super) async fn resolve(
    client: Option<&Client>,
    stack: &str,
    project: &mut Project,
    remembered: &BTreeMap<String, String>,
    flags: &[PathFlag],
) -> Outcome<Paths> {
    let kinds = remembered.iter().filter_map(|(path, kind)| Some((path.clone(), PathKind::named(kind)?)));
    let mut known = Known {
        stack: stack.to_owned(),
        remembered: kinds.collect(),
        choices: flags.iter().map(|flag| (flag.path.clone(), flag.choice)).collect(),
        ..Known::default()
    };

    let used = paths::used_paths(project, &known);
    if let Some(flag) = flags.iter().find(|flag| used.iter().all(|it| it.path != flag.path)) {
        let path = shown(&flag.path);
        return Err(CliError::Usage(format!(
            "invalid --path {path:?}: expected a path that a service mounts"
        )));
    }
    if used.is_empty() {
        return Ok(Paths { remembered: remembered.clone(), ..Paths::default() });
    }
    if let Some(client) = client {
        known.volumes = client.call(ListVolumes {}).await?.into_iter().map(|volume| volume.name).collect();
        known.lacks_subpaths = get_list::<Node>(client, "/nodes").await?.iter().any(lacks_subpaths);
    }

    let checkout = Checkout::open(project).map_err(CliError::failed)?;
    known.outside = used.iter().filter(|it| checkout.is_outside(it)).map(|it| it.path.clone()).collect();
    let examine = |used: UsedPath| match checkout.examine(&used.local) {
        Ok(found) => Ok((used, found)),
        Err(error) => Err(unreadable(&used, &error)),
    };
    let examined = used.into_iter().map(examine).collect::<Outcome<Vec<_>>>()?;
    let roles = decide(project, &mut known, &examined, client.is_some())?;

    let plan = Plan { project, checkout: &checkout, known: &known, examined: &examined, roles: &roles };
    let (prepared, packed) = plan.prepare()?;
    paths::add_mounts(project, stack, &roles, &packed);
    Ok(prepared)
}

/// Returns whether Git is known to track the file `name` in `directory`.
pub(super) fn is_tracked(directory: &Path, name: &str) -> bool {
    Git::in_repository(directory).is_some_and(|git| git.tracked(name).is_ok_and(|it| !it.is_empty()))
}

fn lacks_subpaths(node: &Node) -> bool {
    let major = node.engine_version().split('.').next().and_then(|major| major.parse::<u32>().ok());
    major.is_none_or(|major| major < SUBPATH_ENGINE)
}

fn unreadable(used: &UsedPath, error: &io::Error) -> CliError {
    CliError::failed(used.location.error(format!("failed to read {}: {error}", shown(&used.path))))
}

/// Asks until every path has a role.
fn decide(
    project: &Project,
    known: &mut Known,
    examined: &[(UsedPath, Found)],
    asks: bool,
) -> Outcome<Roles> {
    let invalid = |errors| CliError::Usage(ComposeErrors(errors).to_string());
    loop {
        let roles = paths::classify(project, known, examined).map_err(invalid)?;
        let open = examined.iter().filter(|(used, _)| roles.get(&used.path) == Some(&Role::Undecided));
        let open: Vec<_> = open.map(|(used, found)| Question::new(known, used, *found)).collect();

        if open.is_empty() {
            return Ok(roles);
        }
        if asks && !(io::stdin().is_terminal() && io::stderr().is_terminal()) {
            return Err(invalid(open.iter().map(Question::unanswered).collect()));
        }
        for question in open {
            let choice = if asks { question.ask()? } else { question.assumed() };
            known.choices.insert(question.used.path.clone(), choice);
        }
    }
}

/// A project whose paths all have a role.
struct Plan<'a> {
    project: &'a Project,
    checkout: &'a Checkout,
    known: &'a Known,
    examined: &'a [(UsedPath, Found)],
    roles: &'a Roles,
}

impl Plan<'_> {
    fn prepare(&self) -> Outcome<(Paths, BTreeMap<String, Packed>)> {
        let remembered = paths::remember(self.known, self.examined, self.roles).into_iter();
        let remembered = remembered.map(|(path, kind)| (path, kind.as_str().to_owned())).collect();
        let (mut prepared, mut packed) = (Paths { remembered, ..Paths::default() }, BTreeMap::new());

        for (used, found) in self.examined {
            let failed = |error| unreadable(used, &error);
            match self.roles.get(&used.path) {
                Some(Role::Volume(start)) => {
                    prepared.imports.extend(self.import(used, *start).map_err(failed)?)
                }
                Some(Role::Files) if paths::is_mounted(self.project, &used.path) => {
                    let image = self.pack(used, *found).map_err(failed)?;
                    let own = image.upload_ref().map_err(failed)?;
                    let upload = UploadRef { id: own.id.to_string(), manifest: own.manifest.to_string() };

                    packed.insert(used.path.clone(), Packed { upload, is_file: *found == Found::File });
                    prepared.images.push((used.path.clone(), image));
                }
                Some(Role::PartOf(whole)) if self.known.choices.contains_key(&used.path) => {
                    print_status!(
                        "{} is part of {}, and gets its data from there",
                        shown(&used.path),
                        shown(whole)
                    );
                }
                _ => {}
            }
        }
        Ok((prepared, packed))
    }

    /// Describes a data path, and returns the import that creates its volume, if it needs one.
    fn import(&self, used: &UsedPath, start: Start) -> io::Result<Option<Import>> {
        let (path, volume) = (shown(&used.path), paths::volume_name(&self.known.stack, &used.path));
        let is_needed = match start {
            Start::Existing => {
                if self.known.choices.contains_key(&used.path) {
                    print_status!("{path} is already volume {volume}, which keeps its data");
                }
                return Ok(None);
            }
            Start::Empty => {
                print_status!("{path} becomes volume {volume}, which starts empty");
                inspect::has_own_permissions(&used.local)
            }
            Start::Imported => {
                self.checkout.require_inside(used)?;
                print_status!("{path} becomes volume {volume}, which starts with a copy of it");
                true
            }
        };

        let is_empty = start == Start::Empty;
        Ok(is_needed.then(|| Import { path: used.path.clone(), local: used.local.clone(), volume, is_empty }))
    }

    fn pack(&self, used: &UsedPath, found: Found) -> io::Result<SavedImage> {
        let mount_points = paths::mount_points(self.project, &used.path, self.examined);
        let mut selection = Selection { mount_points, ..Selection::default() };

        for (inner, role) in self.roles {
            let Some(rest) = below(&used.path, inner) else { continue };
            if *role != Role::Files {
                selection.data.insert(rest.to_owned());
            } else if !paths::is_mounted(self.project, inner) {
                selection.included.insert(rest.to_owned());
            }
        }

        let path = shown(&used.path);
        if matches!(found, Found::Missing | Found::Empty) && selection.data.is_empty() {
            print_status!("warning: {path} is missing or empty, so the services get an empty directory");
        }

        let layer = pack::pack(self.checkout, used, &selection)?;
        if let Some(first) = layer.omitted.first() {
            let more = if layer.omitted.len() > NAMES_MAX { ", ..." } else { "" };
            let names = layer.omitted[..layer.omitted.len().min(NAMES_MAX)].join(", ");
            print_status!(
                "{path} is deployed without its ignored files: {names}{more}. To send one, pass \
                 --path {path}/{first}=files, or =import for a directory with data"
            );
        }
        SavedImage::from_layer(layer.file)
    }
}
