//! The last check of a container request, and the only place that sends one to the engine for a
//! task, a one-off job or a drill.
//!
//! Managers check a tenant's spec, but a node then adds mounts, networks and an image to it. The
//! gate checks the finished request against an allowlist, so that a feature cannot forget a rule. A
//! field that is not listed here is rejected.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bollard::Docker;
use bollard::models::{
    ContainerCreateBody, ContainerCreateResponse, ContainerInspectResponse, HostConfig, Mount, MountType,
    MountVolumeOptions, Volume,
};
use bollard::query_parameters::CreateContainerOptionsBuilder;
use serde_json::{Value, json};
use shoal_agent::task::ControllerError;
use shoal_model::labels::{STACK_LABEL, VOLUME_FILES};
use shoal_model::{BoxFuture, Confinement, ImageUser, ProjectFiles, Slot, Task, capability_name};
use shoal_state::storage::VolumeError;
use shoal_state::tenancy::CAPABILITIES;

use crate::call::{Failure, within};
use crate::images::{self, Images, Inspected};
use crate::metadata::Size;
use crate::volume_data::{self, FilesSource, single_file};
use crate::{labels, networks};

#[rustfmt::skip]
const FIELDS: [&str; 16] = [
    "Cmd", "Entrypoint", "Env", "Healthcheck", "HostConfig", "Hostname", "Image", "Labels", "NetworkingConfig",
    "OpenStdin", "StdinOnce", "StopSignal", "StopTimeout", "Tty", "User", "WorkingDir",
];
#[rustfmt::skip]
const HOST_FIELDS: [&str; 21] = [
    "CapAdd", "CapDrop", "Dns", "DnsOptions", "DnsSearch", "ExtraHosts", "GroupAdd", "Init", "Isolation",
    "LogConfig", "Memory", "Mounts", "NanoCpus", "NetworkMode", "OomScoreAdj", "PidsLimit", "ReadonlyRootfs",
    "SecurityOpt", "ShmSize", "Sysctls", "Ulimits",
];

/// The most that a request and its image's configuration can have together. The engine keeps both
/// for each container, outside of its memory limit, and needs about 500 bytes for each value.
const METADATA_MAX: Size = Size { values: 2_000, bytes: 512 << 10 };
/// Maximum number of volumes of a container, including those that its image declares.
const VOLUMES_MAX: usize = 100;
/// Time for copying project files into a volume.
const FILL_TIMEOUT: Duration = Duration::from_secs(900);

/// Why a tenant may not create a container.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
enum Rejection {
    #[error("invalid setting {0}: tenants may not use it")]
    Setting(String),
    #[error("failed to mount {source_path} at {target}: tenants may not mount paths of the host")]
    HostPath { source_path: String, target: String },
    #[error(
        "failed to mount volume {name}: it {problem}; an administrator can allow it with \
         `shoal tenant update {tenant} --allow volume:{name}`"
    )]
    Volume { name: String, problem: ForeignVolume, tenant: String },
    #[error("{}", images::foreign_image(.0))]
    Image(String),
    #[error(
        "invalid container: the service and its image {image} have {found} {what} together, and tenants \
         may use {limit}; remove some from either"
    )]
    Limit { image: String, what: &'static str, found: usize, limit: usize },
    #[error("invalid upload of project files: expected no labels and no volumes")]
    FilesImage,
}

impl From<Rejection> for ControllerError {
    fn from(rejection: Rejection) -> Self {
        Self::Task(rejection.to_string())
    }
}

/// Why a volume is not the tenant's. Each message follows the volume as its subject.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
enum ForeignVolume {
    #[error("stands for a path on the host")]
    HostPath,
    #[error("exists without the label {label} of one of the tenant's stacks", label = STACK_LABEL)]
    Unlabeled,
    #[error("does not start with the name of one of the tenant's stacks")]
    OtherPrefix,
}

/// A request that has passed the gate.
pub(crate) struct Approved {
    body: ContainerCreateBody,
    image_id: Option<String>,
}

impl Approved {
    /// Returns the ID of the image that was checked. The container must have it before it starts,
    /// because a tag can move in the meantime.
    pub(crate) fn image_id(&self) -> Option<&str> {
        self.image_id.as_deref()
    }

    /// Sends the request to the engine.
    pub(crate) async fn create(
        self,
        docker: &Docker,
        name: &str,
        timeout: Duration,
    ) -> Result<ContainerCreateResponse, Failure> {
        let options = CreateContainerOptionsBuilder::default().name(name).build();
        within(timeout, docker.create_container(Some(options), self.body)).await
    }
}

/// An upload of project files, from which a container would inherit nothing of importance.
pub(crate) struct FilesImage(String);

impl FilesImage {
    /// Checks the upload that has the ID `id` in the engine.
    pub(crate) async fn check(docker: &Docker, id: &str) -> Result<Self, ControllerError> {
        let image = require_image(docker, id).await?;
        if !image.labels.is_empty() || !image.volumes.is_empty() {
            return Err(Rejection::FilesImage.into());
        }

        check_size(id, image.config_size)?;
        Ok(Self(id.to_owned()))
    }
}

impl FilesSource for FilesImage {
    fn id(&self) -> &str {
        &self.0
    }

    /// The container is never started.
    fn copy_into<'a>(&'a self, docker: &'a Docker, volume: &'a str) -> BoxFuture<'a, Result<(), Failure>> {
        let mount = Mount {
            typ: Some(MountType::VOLUME),
            source: Some(volume.to_owned()),
            target: Some(format!("/{}", ProjectFiles::DIRECTORY)),
            ..Mount::default()
        };
        let host =
            HostConfig { mounts: Some(vec![mount]), network_mode: Some("none".into()), ..Default::default() };

        let body = ContainerCreateBody {
            image: Some(self.0.clone()),
            cmd: Some(vec!["none".into()]),
            host_config: Some(host),
            ..ContainerCreateBody::default()
        };
        Box::pin(async move {
            Approved { body, image_id: None }.create(docker, volume, FILL_TIMEOUT).await.map(drop)
        })
    }
}

/// The container whose network namespace a task joins.
pub(crate) struct JoinedContainer {
    id: String,
    /// The tenant whose request for it has passed the gate, if any.
    tenant: Option<String>,
}

impl JoinedContainer {
    pub(crate) fn of(container: ContainerInspectResponse) -> Self {
        let mut labels = container.config.and_then(|config| config.labels).unwrap_or_default();
        // An administrator's container can inherit the label from its image.
        let is_on_host = container.host_config.and_then(|it| it.network_mode).is_none_or(|it| it == "host");

        Self {
            id: container.id.unwrap_or_default(),
            tenant: labels.remove(labels::TENANT).filter(|_| !is_on_host),
        }
    }

    /// Returns the value of `NetworkMode` that joins it.
    pub(crate) fn network_mode(&self) -> String {
        format!("container:{}", self.id)
    }
}

/// Checks the requests for the container of one task.
pub(crate) struct Gate<'a> {
    pub(crate) docker: &'a Docker,
    pub(crate) images: &'a Images,
    pub(crate) task: &'a Task,
    /// The files with the task's secrets and configs.
    pub(crate) secrets: Vec<PathBuf>,
    pub(crate) joined: Option<JoinedContainer>,
}

impl Gate<'_> {
    /// Approves a request. That of an administrator's task always passes. `networks` has the names
    /// of the task's networks in the engine.
    ///
    /// # Errors
    /// Returns [`ControllerError::Task`] with the mount, image, setting or limit.
    pub(crate) async fn check(
        &self,
        body: &ContainerCreateBody,
        networks: &networks::Names,
    ) -> Result<Approved, ControllerError> {
        let Some(confinement) = &self.task.spec.confinement else {
            return Ok(Approved { body: body.clone(), image_id: None });
        };

        let image = require_image(self.docker, body.image.as_deref().unwrap_or_default()).await?;
        let facts = Facts {
            task: self.task,
            confinement,
            secrets: &self.secrets,
            networks,
            joined: self.joined.as_ref(),
            volumes: self.volumes(body).await?,
            may_use_image: self.may_use(&image).await?,
            image: &image,
        };

        facts.check(body)?;
        Ok(Approved { body: body.clone(), image_id: Some(image.id) })
    }

    async fn may_use(&self, image: &Inspected) -> Result<bool, ControllerError> {
        let is_image = |id: shoal_model::Digest| id.to_string() == image.id;
        if self.task.spec.container.uploads().any(|it| is_image(it.id) || is_image(it.manifest)) {
            return Ok(true);
        }
        self.images.permits(self.docker, image, &ImageUser::of(&self.task.spec)).await
    }

    /// Returns those of the request's named volumes that exist.
    async fn volumes(&self, body: &ContainerCreateBody) -> Result<BTreeMap<String, Volume>, ControllerError> {
        let mut volumes = BTreeMap::new();

        let named = mounts_of(body).filter(|mount| mount.typ == Some(MountType::VOLUME));
        // The check rejects a request with more.
        for name in named.filter_map(|mount| mount.source.clone()).take(VOLUMES_MAX).collect::<Vec<_>>() {
            let found = volume_data::find(self.docker, &name).await.map_err(|error| match error {
                VolumeError::Unavailable(cause) => ControllerError::Unavailable(cause),
                error => ControllerError::Task(error.to_string()),
            })?;
            volumes.extend(found.map(|volume| (name, volume)));
        }
        Ok(volumes)
    }
}

async fn require_image(docker: &Docker, reference: &str) -> Result<Inspected, ControllerError> {
    let removed = || ControllerError::Unavailable("the image was removed before it could be used".into());
    images::inspect(docker, reference).await?.ok_or_else(removed)
}

fn mounts_of(body: &ContainerCreateBody) -> impl Iterator<Item = &Mount> {
    body.host_config.iter().flat_map(|host| host.mounts.iter().flatten())
}

/// Everything that decides whether a tenant's request is allowed.
struct Facts<'a> {
    task: &'a Task,
    confinement: &'a Confinement,
    secrets: &'a [PathBuf],
    networks: &'a networks::Names,
    joined: Option<&'a JoinedContainer>,
    /// Those of the request's named volumes that exist.
    volumes: BTreeMap<String, Volume>,
    image: &'a Inspected,
    may_use_image: bool,
}

impl Facts<'_> {
    fn check(&self, body: &ContainerCreateBody) -> Result<(), Rejection> {
        let name = &self.task.spec.container.image;
        if !self.may_use_image {
            return Err(Rejection::Image(name.clone()));
        }

        let request = json!(body);
        check_size(name, Size::of(&request) + self.image.config_size)?;
        let mounted = mounts_of(body).filter(|mount| mount.typ == Some(MountType::VOLUME)).count();
        check_limit(name, "volumes", mounted + self.image.volumes.len(), VOLUMES_MAX)?;

        check_fields(&request, &FIELDS, "")?;
        check_fields(&request["HostConfig"], &HOST_FIELDS, "HostConfig.")?;
        self.check_privileges(body)?;
        mounts_of(body).try_for_each(|mount| self.check_mount(mount))
    }

    fn check_privileges(&self, body: &ContainerCreateBody) -> Result<(), Rejection> {
        let require = |holds: bool, setting: &str, value: &str| {
            holds.then_some(()).ok_or_else(|| Rejection::Setting(format!("{setting} {value:?}")))
        };
        let host = body.host_config.clone().unwrap_or_default();

        for name in host.cap_add.iter().flatten() {
            require(CAPABILITIES.contains(&&*capability_name(name)), "CapAdd", name)?;
        }
        for option in host.security_opt.iter().flatten() {
            require(option == "no-new-privileges=true", "SecurityOpt", option)?;
        }
        let score = host.oom_score_adj.unwrap_or_default();
        require(score >= 0, "OomScoreAdj", &score.to_string())?;

        let endpoints = body.networking_config.iter().flat_map(|it| it.endpoints_config.iter().flatten());
        let mode = host.network_mode.as_deref().unwrap_or("default");
        let own = self.joined.filter(|it| it.tenant.as_ref() == Some(&self.confinement.tenant));
        let mode = own.is_none_or(|it| it.network_mode() != mode).then_some(mode);
        for network in endpoints.map(|(name, _)| name.as_str()).chain(mode) {
            require(network == "none" || self.is_own_network(network), "network", network)?;
        }
        Ok(())
    }

    fn is_own_network(&self, name: &str) -> bool {
        let mut networks = self.task.networks.iter().map(|membership| &membership.network);
        networks.any(|it| self.networks.get(&it.id).map_or(&*it.name, String::as_str) == name)
    }

    fn check_mount(&self, mount: &Mount) -> Result<(), Rejection> {
        let Mount {
            typ,
            source,
            target,
            read_only,
            bind_options,
            volume_options,
            image_options,
            consistency: _,
            tmpfs_options: _,
        } = mount;
        let source = source.as_deref().unwrap_or_default();

        let is_allowed = match typ {
            _ if bind_options.is_some() || image_options.is_some() => false,
            Some(MountType::TMPFS) => true,
            Some(MountType::VOLUME) => return self.check_volume(source, volume_options.as_ref()),
            Some(MountType::BIND) => {
                let path = Path::new(source);
                let is_secret = *read_only == Some(true) && self.secrets.iter().any(|it| it == path);
                is_secret || self.is_project_file(path)
            }
            _ => false,
        };

        let target = target.clone().unwrap_or_default();
        is_allowed.then_some(()).ok_or_else(|| Rejection::HostPath { source_path: source.to_owned(), target })
    }

    /// Returns whether `path` is where the daemon keeps the single file of one of the task's copies or
    /// volumes. The mount of that volume is checked as well.
    fn is_project_file(&self, path: &Path) -> bool {
        let mounts = &self.task.spec.container.mounts;
        let has_upload =
            |volume: &Volume| mounts.iter().any(|it| it.source == volume.name && it.upload().is_some());

        let mut volumes =
            self.volumes.values().filter(|volume| self.is_own_copy(volume) || has_upload(volume));
        volumes.any(|it| volume_data::directory(it).is_ok_and(|root| single_file::path(&root) == path))
    }

    /// Returns whether a volume has project files of this task. The copies of drills name no path.
    fn is_own_copy(&self, volume: &Volume) -> bool {
        let mut paths = self.task.spec.container.mounts.iter().filter(|mount| mount.files.is_some());
        let path = volume.labels.get(VOLUME_FILES.key);

        volume_data::is_copy_of_owner(volume, self.task)
            && paths.any(|mount| path.is_none_or(|path| *path == mount.source))
    }

    /// `name` is empty for an anonymous volume.
    fn check_volume(&self, name: &str, options: Option<&MountVolumeOptions>) -> Result<(), Rejection> {
        // The options of the `local` driver can mount any path or device of the host.
        if let Some(driver) = options.and_then(|options| options.driver_config.as_ref()) {
            let is_local = matches!(driver.name.as_deref(), None | Some("" | "local"));
            if !is_local || driver.options.iter().flatten().next().is_some() {
                return Err(Rejection::Setting(format!("DriverConfig of volume {name:?}")));
            }
        }
        if name.is_empty() || is_granted(self.confinement, self.task.slot, name) {
            return Ok(());
        }

        let is_own = |stack: Option<&String>| stack.is_some_and(|it| self.confinement.stacks.contains(it));
        // The managers have named such a volume for the task's service. It has no labels.
        let is_kept = self.task.implicit_volumes.contains_key(name);
        let new_stack = options.and_then(|options| options.labels.as_ref()?.get(STACK_LABEL));

        let problem = match self.volumes.get(name) {
            Some(volume) if is_host_path(volume) => ForeignVolume::HostPath,
            _ if is_kept => return Ok(()),
            Some(volume) if volume_data::series_of(name).is_some() && self.is_own_copy(volume) => {
                return Ok(());
            }
            Some(volume)
                if volume_data::series_of(name).is_none() && is_own(volume.labels.get(STACK_LABEL)) =>
            {
                return Ok(());
            }
            Some(_) => ForeignVolume::Unlabeled,
            None if is_own(new_stack) => return Ok(()),
            None => ForeignVolume::OtherPrefix,
        };
        Err(Rejection::Volume { name: name.to_owned(), problem, tenant: self.confinement.tenant.clone() })
    }
}

fn check_fields(object: &Value, allowed: &[&str], prefix: &str) -> Result<(), Rejection> {
    let mut fields = object.as_object().into_iter().flatten().map(|(field, _)| field);
    let other = fields.find(|field| !allowed.contains(&field.as_str()));
    other.map_or(Ok(()), |field| Err(Rejection::Setting(format!("{prefix}{field}"))))
}

fn check_size(image: &str, size: Size) -> Result<(), Rejection> {
    check_limit(image, "labels, variables, ports and other values", size.values, METADATA_MAX.values)?;
    check_limit(image, "bytes of labels, variables and other values", size.bytes, METADATA_MAX.bytes)
}

fn check_limit(image: &str, what: &'static str, found: usize, limit: usize) -> Result<(), Rejection> {
    (found <= limit).then_some(()).ok_or_else(|| Rejection::Limit {
        image: image.to_owned(),
        what,
        found,
        limit,
    })
}

/// `name` is the result of expanding the mount's templates.
pub(crate) fn is_granted(confinement: &Confinement, slot: Slot, name: &str) -> bool {
    let slot = match slot {
        Slot::Replica(number) => number.to_string(),
        Slot::Node(node) => node.to_string(),
    };
    confinement.volumes.iter().any(|granted| granted.replace("{{.Task.Slot}}", &slot) == name)
}

fn is_host_path(volume: &Volume) -> bool {
    let mut flags = volume.options.get("o").into_iter().flat_map(|flags| flags.split(','));
    flags.any(|flag| matches!(flag.trim(), "bind" | "rbind"))
}

#[cfg(test)]
#[path = "gate_tests.rs"]
mod tests;
