//! Turns the mounted paths of a project into uploads and volumes.

mod consent;
mod inspect;
mod pack;
mod question;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, IsTerminal as _};
use std::path::Path;

use shoal_api_types::v1::operations::ListVolumes;
use shoal_api_types::{Node, ServiceSpec, UploadRef};
use shoal_image_archive::SavedImage;
use shoal_model::labels::STACK_LABEL;
use shoal_model::release::ProjectSettings;
use shoal_stack::compose::{ComposeErrors, Host, Project};
use shoal_stack::deploy::path_mounts::{Layout, Packed, add_mounts};
use shoal_stack::deploy::paths::{self, Found, Known, PathFlag, Role, Roles, Start, UsedPath, below, shown};

use self::consent::Consents;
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
    /// The volumes in which a new one hides a directory, because the user has chosen that.
    pub(super) covered_volumes: Vec<String>,
    images: Vec<(String, SavedImage)>,
    consents: Consents,
}

impl Paths {
    /// Sends the project files that the cluster lacks, and stores the user's consent to that.
    pub(super) async fn upload(&mut self, client: &Client, stack: &str) -> Outcome {
        if let Err(error) = self.consents.save() {
            print_status!("warning: failed to store which paths may be sent: {error}");
        }

        for (path, image) in std::mem::take(&mut self.images) {
            upload::packed(client, stack, &shown(&path), image).await?;
        }
        Ok(())
    }
}

/// The stack for which paths are resolved.
pub(super) struct Target<'a> {
    pub(super) stack: &'a str,
    /// The names of the paths' kinds in the stack's settings.
    pub(super) remembered: &'a BTreeMap<String, String>,
    /// The specs of the cluster's services.
    pub(super) deployed: &'a [ServiceSpec],
    pub(super) awaits_upgrade: bool,
    /// A preview need not survive the loss of a node.
    pub(super) is_preview: bool,
}

/// Classifies and packs the project's paths, and adds their mounts. Without a client, it asks
/// nothing, and treats undecided paths as data.
pub(super) async fn resolve(
    client: Option<&Client>,
    target: Target<'_>,
    project: &mut Project,
    flags: &[PathFlag],
) -> Outcome<Paths> {
    let Target { stack, remembered, deployed, awaits_upgrade, is_preview } = target;
    let mut settings = ProjectSettings::default();
    for (path, name) in remembered {
        settings.add_path(path, name);
    }

    let mut known = Known {
        stack: stack.to_owned(),
        remembered: settings.paths,
        disposable: settings.disposable_paths,
        awaits_upgrade,
        deployed: deployed.iter().filter(|it| it.label(STACK_LABEL) == Some(stack)).cloned().collect(),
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

    let mut consents = Consents::default();
    if let Some(client) = client {
        known.volumes = client.call(ListVolumes {}).await?.into_iter().map(|volume| volume.name).collect();
        known.lacks_subpaths = get_list::<Node>(client, "/nodes").await?.iter().any(lacks_subpaths);

        // A Git source has no state, and repeats its flags instead.
        if !matches!(project.host, Host::Confined(_)) {
            consents = Box::pin(Consents::open(client, stack, &project.directory)).await;
        }
    }
    known.consented = consents.among(&used);

    let checkout = Checkout::open(project).map_err(CliError::failed)?;
    known.outside = used.iter().filter(|it| checkout.is_outside(it)).map(|it| it.path.clone()).collect();
    let examine = |used: UsedPath| match checkout.examine(&used.local) {
        Ok(found) => Ok((used, found)),
        Err(error) => Err(unreadable(&used, &error)),
    };
    let examined = used.into_iter().map(examine).collect::<Outcome<Vec<_>>>()?;
    let files = examined.iter().filter(|(_, found)| *found == Found::File).map(|(used, _)| used);
    let tracked = files.filter(|used| checkout.has_source(&used.local).is_ok_and(|is_tracked| is_tracked));
    known.tracked_files = tracked.map(|used| used.path.clone()).collect();

    let asking = match client {
        None => Asking::Assume,
        Some(_) if io::stdin().is_terminal() && io::stderr().is_terminal() => Asking::Terminal,
        Some(_) => Asking::Fail,
    };
    let roles = decide(project, &checkout, &mut known, &examined, asking, !is_preview)?;
    consents.replace(examined.iter().map(|(used, _)| used).filter(|used| known.has_consent(&used.path)));

    let plan = Plan { project, checkout: &checkout, known: &known, examined: &examined, roles: &roles };
    let (prepared, packed) = plan.prepare()?;
    add_mounts(project, &known, &roles, &packed);
    Ok(Paths { consents, ..prepared })
}

fn lacks_subpaths(node: &Node) -> bool {
    let major = node.engine_version().split('.').next().and_then(|major| major.parse::<u32>().ok());
    major.is_none_or(|major| major < SUBPATH_ENGINE)
}

fn unreadable(used: &UsedPath, error: &io::Error) -> CliError {
    CliError::failed(used.location.error(format!("failed to read {}: {error}", shown(&used.path))))
}

/// The handling of a question.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Asking {
    Terminal,
    /// Returns an error that names the flags.
    Fail,
    Assume,
}

/// Asks until every path has a role, and none lacks the user's consent. With `wants_spread`, that
/// includes the consent to keep several tasks of a service on one node.
fn decide(
    project: &Project,
    checkout: &Checkout,
    known: &mut Known,
    examined: &[(UsedPath, Found)],
    asking: Asking,
    wants_spread: bool,
) -> Outcome<Roles> {
    let invalid = |errors| CliError::Usage(ComposeErrors(errors).to_string());
    loop {
        let roles = paths::classify(project, known, examined).map_err(invalid)?;
        let open = examined.iter().filter(|(used, _)| roles.get(&used.path) == Some(&Role::Undecided));
        let mut open: Vec<_> = open.map(|(used, found)| Question::new(known, used, *found)).collect();
        if open.is_empty() {
            let withheld = Plan { project, checkout, known, examined, roles: &roles }.withheld()?;
            let withheld = examined.iter().filter(|(used, _)| withheld.contains(&used.path));
            open.extend(withheld.map(|(used, _)| Question::about_ignored(used)));
        }
        if open.is_empty() && wants_spread {
            let layout = Layout { project, known, roles: &roles };
            let pinning = examined.iter().map(|(used, _)| (used, layout.pinned_services(&used.path)));
            open.extend(pinning.filter_map(|(used, services)| Question::about_pinning(used, &services)));
        }

        if open.is_empty() {
            return Ok(roles);
        }
        if asking == Asking::Fail {
            return Err(invalid(open.iter().map(Question::unanswered).collect()));
        }
        for question in open {
            let choice = if asking == Asking::Terminal { question.ask()? } else { question.assumed() };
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
        let settings = ProjectSettings {
            paths: paths::remember(self.project, self.known, self.examined, self.roles),
            disposable_paths: paths::remember_disposable(self.project, self.known, self.examined, self.roles),
            ..ProjectSettings::default()
        };
        let mut prepared = Paths { remembered: settings.path_names(), ..Paths::default() };
        let mut packed = BTreeMap::new();

        for (used, found) in self.examined {
            let failed = |error| unreadable(used, &error);
            match self.roles.get(&used.path) {
                Some(Role::Volume(start)) => {
                    self.report_unsent(used, *found);
                    prepared.covered_volumes.extend(self.covered_volume(used, *start));
                    prepared.imports.extend(self.import(used, *start).map_err(failed)?)
                }
                Some(role @ (Role::Files | Role::Checkout(_)))
                    if *role != Role::Files || paths::is_mounted(self.project, &used.path) =>
                {
                    self.report_kind(used, role);
                    self.report_separate_file(used, *found, role);

                    // A service can also write to it through the mount of an outer directory.
                    let is_written = used.is_written || *role != Role::Files;
                    let image =
                        self.pack(&UsedPath { is_written, ..used.clone() }, *found).map_err(failed)?;
                    let own = image.upload_ref().map_err(failed)?;
                    let upload = UploadRef { id: own.id.to_string(), manifest: own.manifest.to_string() };

                    packed.insert(used.path.clone(), Packed { upload, is_file: *found == Found::File });
                    prepared.images.push((used.path.clone(), image));
                }
                Some(Role::PartOf(whole) | Role::FilesOf(whole))
                    if !self.known.has_consent(&used.path)
                        && (*found == Found::Untracked || self.known.choices.contains_key(&used.path)) =>
                {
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

    /// Describes a path with project files whose writes are treated differently from now on.
    fn report_kind(&self, used: &UsedPath, role: &Role) {
        let (Known { stack, deployed, .. }, path) = (self.known, shown(&used.path));
        let mounts = || deployed.iter().flat_map(ServiceSpec::mounts);
        let is_followed =
            mounts().filter_map(|it| it.checkout.as_ref()).any(|it| it.path.as_ref() == Some(&used.path));

        match (role, self.known.existing_checkout(&used.path)) {
            (Role::Checkout(origin), _) if !is_followed => print_status!(
                "{path} is writable, so it is volume {}: releases update the project's files in it",
                origin.volume(stack, &used.path)
            ),
            (Role::Files, Some(origin)) if !self.known.awaits_upgrade => print_status!(
                "warning: {path} is a copy for each release. Services do not see what they have written to \
                 volume {}, which stays until you remove it",
                origin.volume(stack, &used.path)
            ),
            _ => {}
        }
    }

    /// Warns about a new copy of a file that services can change through the directory around it.
    fn report_separate_file(&self, used: &UsedPath, found: Found, role: &Role) {
        let path = used.path.as_str();
        if found != Found::File || *role != Role::Files || self.known.was_files(path) {
            return;
        }

        let mut volumes =
            self.roles.iter().filter(|(_, it)| matches!(it, Role::Checkout(_) | Role::Volume(_)));
        if let Some((outer, _)) = volumes.find(|(outer, _)| below(outer, path).is_some()) {
            print_status!(
                "{} is a copy for each release, and does not show what services write to it through {}. If it \
                 should, mount its directory",
                shown(path),
                shown(outer)
            );
        }
    }

    /// Warns about a path that the user has made a volume of its own, and returns the volume that has had it.
    fn covered_volume(&self, used: &UsedPath, start: Start) -> Option<String> {
        if start == Start::Existing || !self.known.choices.contains_key(&used.path) {
            return None;
        }

        let mut outer = self.roles.keys().rev().filter(|outer| below(outer, &used.path).is_some());
        let volume =
            outer.find_map(|it| Some(self.known.existing_checkout(it)?.volume(&self.known.stack, it)))?;

        print_status!(
            "warning: services will no longer see what they have written to {}, which stays in the volume {volume}",
            shown(&used.path)
        );
        Some(volume)
    }

    fn report_unsent(&self, used: &UsedPath, found: Found) {
        if found == Found::Tracked
            && !self.known.choices.contains_key(&used.path)
            && paths::is_mounted(self.project, &used.path)
        {
            print_status!(
                "{0} is data, so releases do not send its tracked files. To send them, pass --path {0}=volume",
                shown(&used.path)
            );
        }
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

    /// Returns the paths that the stack remembers within mounted directories, and whose ignored
    /// files stay on this machine for lack of consent. Deploying without them could break the
    /// services.
    fn withheld(&self) -> Outcome<BTreeSet<String>> {
        let files = self
            .examined
            .iter()
            .map(|(used, _)| used)
            .filter(|it| matches!(self.roles.get(&it.path), Some(Role::Files | Role::Checkout(_))));
        let (mounted, mut inner): (Vec<_>, Vec<_>) =
            files.partition(|it| paths::is_mounted(self.project, &it.path));
        inner
            .retain(|it| self.roles.get(&it.path) == Some(&Role::Files) && !self.known.has_consent(&it.path));

        let mut withheld = BTreeSet::new();
        for outer in mounted {
            let within: Vec<_> =
                inner.iter().filter_map(|it| Some((&it.path, below(&outer.path, &it.path)?))).collect();
            if within.is_empty() {
                continue;
            }

            let omitted = pack::omitted(self.checkout, outer, &self.selection(outer))
                .map_err(|error| unreadable(outer, &error))?;
            for (path, rest) in within {
                if omitted.iter().any(|it| Path::new(it).starts_with(rest) || Path::new(rest).starts_with(it))
                {
                    withheld.insert(path.clone());
                }
            }
        }
        Ok(withheld)
    }

    fn selection(&self, used: &UsedPath) -> Selection {
        let mount_points = paths::mount_points(self.project, &used.path, self.examined);
        let mut selection = Selection { mount_points, ..Selection::default() };

        let layout = Layout { project: self.project, known: self.known, roles: self.roles };
        let is_checkout = |path: &String| matches!(self.roles.get(path), Some(Role::Checkout(_)));

        for (inner, found) in self.examined.iter().map(|(used, found)| (&used.path, *found)) {
            let (Some(rest), Some(role)) = (below(&used.path, inner), self.roles.get(inner)) else {
                continue;
            };
            // Mounting a single file is the consent to send it.
            let is_sent_part =
                matches!(role, Role::FilesOf(_)) && (found == Found::File || self.known.has_consent(inner));

            let is_data = match role {
                _ if is_sent_part => false,
                // The results of a local run must never reach the data of the cluster.
                Role::PartOf(_) | Role::FilesOf(_) if found == Found::Untracked => true,
                Role::Files | Role::FilesOf(_) => false,
                Role::Checkout(_) => layout.shows(&used.path, inner),
                Role::PartOf(whole) => !is_checkout(whole),
                Role::Volume(_) | Role::Undecided => true,
            };

            if is_data {
                selection.data.insert(rest.to_owned());
                selection.mount_points.insert(rest.to_owned(), found == Found::File);
            } else if is_sent_part || !paths::is_mounted(self.project, inner) && self.known.has_consent(inner)
            {
                selection.included.insert(rest.to_owned());
            }
        }
        selection
    }

    fn pack(&self, used: &UsedPath, found: Found) -> io::Result<SavedImage> {
        let selection = self.selection(used);
        let path = shown(&used.path);
        if matches!(found, Found::Missing | Found::Empty) && selection.data.is_empty() {
            print_status!("warning: {path} is missing or empty, so the services get an empty directory");
        }

        let layer = pack::pack(self.checkout, used, &selection)?;
        if let Some(first) = layer.omitted.first() {
            let more = if layer.omitted.len() > NAMES_MAX { ", ..." } else { "" };
            let names = layer.omitted[..layer.omitted.len().min(NAMES_MAX)].join(", ");
            // An existing volume is never filled again.
            let is_new = self.known.existing_checkout(&used.path).is_none();
            let import = if is_new { ", or =import for a directory with data" } else { "" };
            print_status!(
                "{path} is deployed without its ignored files: {names}{more}. To send one, pass \
                 --path {path}/{first}=files{import}"
            );
        }
        if let Some(first) = layer.encrypted.first() {
            print_status!(
                "warning: {path} is deployed without its SOPS files: {}. To send one decrypted, pass --path \
                 {path}/{first}=files",
                layer.encrypted[..layer.encrypted.len().min(NAMES_MAX)].join(", ")
            );
        }
        let has_volume = matches!(self.roles.get(&used.path), Some(Role::Checkout(_)));
        for name in layer.data_files.iter().filter(|_| has_volume).take(NAMES_MAX) {
            let file = if found == Found::File { path.clone() } else { format!("{path}/{name}") };
            print_status!(
                "{file} counts as data: your version never replaces one that a service has changed"
            );
        }
        SavedImage::from_layer(layer.file)
    }
}
