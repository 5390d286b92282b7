//! Turns the [roles](super::paths::Role) of a project's paths into the mounts of its services.

use std::collections::BTreeMap;

use shoal_api_types::{Checkout, Mount, ProjectFiles, ServiceSpec, UploadRef, VolumeOptions};
use shoal_model::is_same_path;
use shoal_model::labels::{SCALE, STACK_LABEL, is_system_path};

use super::paths::{Choice, Known, Origin, Role, Roles, below, is_mounted, volume_name};
use crate::compose::{Project, ProjectMount, Service};

/// The upload of a path with project files.
#[derive(Debug, Clone)]
pub struct Packed {
    pub upload: UploadRef,
    pub is_file: bool,
}

/// A project whose paths all have a role.
#[derive(Clone, Copy)]
pub struct Layout<'a> {
    pub project: &'a Project,
    pub known: &'a Known,
    pub roles: &'a Roles,
}

/// A path as one service sees it.
struct View<'a> {
    path: &'a str,
    target: String,
    read_only: bool,
}

/// Adds the mounts of all paths to the services' specs.
pub fn add_mounts(project: &mut Project, known: &Known, roles: &Roles, packed: &BTreeMap<String, Packed>) {
    let layout = Layout { project, known, roles };
    let mounts =
        |service| Vec::from_iter(layout.views(service).iter().map(|view| layout.mount(view, packed)));
    let added: Vec<_> = project.services.iter().map(mounts).collect();

    for (service, added) in project.services.iter_mut().zip(added).filter(|(_, added)| !added.is_empty()) {
        service.spec.container_mut().mounts.get_or_insert_default().extend(added);
    }
}

fn targets(service: &Service) -> impl Iterator<Item = &str> {
    let own = service.project_mounts.iter().map(|mount| mount.target.as_str());
    own.chain(service.spec.mounts().iter().map(Mount::target))
}

/// Returns whether a service is meant to run on several nodes.
fn is_spread(spec: &ServiceSpec) -> bool {
    let replicas = spec.mode.as_ref().and_then(|mode| mode.replicated.as_ref()?.replicas);
    spec.is_global() || replicas.is_some_and(|count| count > 1) || spec.label(SCALE.key).is_some()
}

impl<'a> Layout<'a> {
    /// Returns whether a mount of `outer` shows the volume of `inner` in its place.
    ///
    /// A copy of the whole project is for its code. It leaves out the data that other mounts are for,
    /// which would tie every such service to the database's node. A volume that was a copy keeps what it
    /// has at those paths.
    pub fn shows(&self, outer: &str, inner: &str) -> bool {
        let role = self.roles.get(outer);
        let is_code = outer == "." && matches!(role, Some(Role::Files | Role::Checkout(Origin::Copy)));

        below(outer, inner).is_some()
            && match self.roles.get(inner) {
                Some(Role::Volume(_)) => !is_code || !is_mounted(self.project, inner),
                Some(Role::Checkout(Origin::Data)) => !is_code,
                Some(Role::Checkout(_)) => {
                    !is_code && matches!(role, Some(Role::Files | Role::Checkout(Origin::New)))
                }
                _ => false,
            }
    }

    /// Returns the services that the volume of `path` would newly keep from spreading, unless the user
    /// has agreed to that.
    pub fn pinned_services(&self, path: &str) -> Vec<&'a str> {
        let Known { deployed, choices, .. } = self.known;
        let is_redeployed =
            deployed.is_empty() && self.known.existing_checkout(self.whole_of(path)).is_some();
        if is_redeployed || choices.get(path) == Some(&Choice::Volume) {
            return Vec::new();
        }

        let volume = self.volume_of(path);
        let was_pinned = |service: &Service| {
            let mut before = deployed.iter().filter(|it| it.name() == service.name && is_spread(it));
            before.any(|it| it.mounts().iter().any(|mount| mount.files.is_none() && mount.source() == volume))
        };
        let is_affected = |service: &&Service| {
            is_spread(&service.spec)
                && self.has_files(path)
                && self.views(service).iter().any(|view| view.path == path)
                && (service.spec.is_global() || !self.has_data(service))
                && !was_pinned(service)
        };
        self.project.services.iter().filter(is_affected).map(|service| service.key.as_str()).collect()
    }

    /// Returns whether a path is in a volume that follows the project's files.
    fn has_files(&self, path: &str) -> bool {
        matches!(self.roles.get(path), Some(Role::Checkout(_) | Role::FilesOf(_)))
    }

    /// Returns whether a service stays on one node because of mounts without project files.
    fn has_data(&self, service: &'a Service) -> bool {
        let is_local_data = |mount: &Mount| match mount.kind() {
            "bind" => !mount.is_read_only() && !is_system_path(mount.source()),
            "volume" => {
                let has_driver = mount.volume_options.as_ref().is_some_and(|it| it.driver_config.is_some());
                !mount.source().is_empty() && !mount.source().contains("{{") && !has_driver
            }
            _ => false,
        };
        let is_data =
            |view: &View<'_>| matches!(self.roles.get(view.path), Some(Role::Volume(_) | Role::PartOf(_)));

        service.spec.mounts().iter().any(is_local_data) || self.views(service).iter().any(is_data)
    }

    fn views(&self, service: &'a Service) -> Vec<View<'a>> {
        let mut views = Vec::new();

        for mount in service.project_mounts.iter().filter(|it| !self.is_implied(service, it)) {
            let ProjectMount { path, target, read_only, .. } = mount;
            views.push(View { path, target: target.clone(), read_only: *read_only });

            for inner in self.roles.keys().filter(|inner| self.shows(path, inner)) {
                let Some(rest) = below(path, inner) else { continue };
                let place = format!("{}/{rest}", target.trim_end_matches('/'));

                let covers = |other: &str| is_same_path(other, &place) || below(other, &place).is_some();
                if !targets(service).any(|other| below(target, other).is_some() && covers(other)) {
                    views.push(View { path: inner, target: place, read_only: *read_only });
                }
            }
        }
        views
    }

    /// Returns whether the mount of a volume already has this part of it at the same place.
    fn is_implied(&self, service: &Service, part: &ProjectMount) -> bool {
        let whole = self.whole_of(&part.path);

        whole != part.path
            && service.project_mounts.iter().any(|outer| {
                outer.path == whole
                    && outer.read_only == part.read_only
                    && below(&outer.target, &part.target) == below(whole, &part.path)
            })
    }

    /// Returns the path whose volume has `path`.
    fn whole_of<'p>(&self, path: &'p str) -> &'p str
    where
        'a: 'p,
    {
        match self.roles.get(path) {
            Some(Role::PartOf(whole) | Role::FilesOf(whole)) => whole,
            _ => path,
        }
    }

    fn volume_of(&self, path: &str) -> String {
        let (stack, whole) = (&self.known.stack, self.whole_of(path));
        match self.roles.get(whole) {
            Some(Role::Checkout(origin)) => origin.volume(stack, whole),
            _ => volume_name(stack, whole),
        }
    }

    fn mount(&self, view: &View<'_>, packed: &BTreeMap<String, Packed>) -> Mount {
        let (stack, path, whole) = (&self.known.stack, view.path, self.whole_of(view.path));
        let labels = Some([(STACK_LABEL.to_owned(), stack.clone())].into());
        let mount = Mount {
            kind: Some("volume".to_owned()),
            target: Some(view.target.clone()),
            read_only: view.read_only.then_some(true),
            ..Mount::default()
        };

        if let (Some(Role::Files), Some(Packed { upload, is_file })) =
            (self.roles.get(path), packed.get(path))
        {
            let mut mounts = self.project.services.iter().flat_map(|service| &service.project_mounts);
            let is_written = mounts.any(|it| it.path == path && !it.read_only);

            let files = ProjectFiles {
                upload: Some(upload.clone()),
                path: Some(path.to_owned()),
                is_file: Some(*is_file),
                is_disposable: (is_written && self.known.is_disposable(self.project, path)).then_some(true),
            };
            return Mount {
                source: Some(self.known.copy_source(path)),
                files: Some(files),
                volume_options: Some(VolumeOptions { labels, ..VolumeOptions::default() }),
                ..mount
            };
        }

        let checkout = packed.get(whole).filter(|_| self.has_files(path)).map(|packed| Checkout {
            upload: Some(packed.upload.clone()),
            path: Some(whole.to_owned()),
            is_file: Some(packed.is_file),
        });
        let options = VolumeOptions {
            // A bind mount hides the image's files.
            no_copy: Some(true),
            labels,
            subpath: below(whole, path).map(str::to_owned),
            driver_config: None,
        };
        Mount { source: Some(self.volume_of(path)), checkout, volume_options: Some(options), ..mount }
    }
}
