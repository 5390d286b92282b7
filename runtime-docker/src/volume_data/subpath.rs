//! Mounts subdirectories of volumes, which stand for the nested data paths of a project.

use std::io;

use bollard::models::{ContainerCreateBody, Mount};
use rustix::fs::Mode;
use shoal_model::Task;
use shoal_state::storage::VolumeError;

use super::entry::invalid;
use super::root::Root;
use super::tree::split;
use super::{Labels, VolumeData, blocking, engine_error};
use crate::call::{INSPECT_TIMEOUT, within};
use crate::mounts;

/// The minor API version of Engine 26. Older engines ignore a subpath, and mount the whole volume.
const SUBPATH_SINCE: u32 = 45;

struct Subpath {
    volume: String,
    labels: Labels,
    path: String,
}

impl Subpath {
    /// Selects the local `nocopy` volumes, in which nothing else would create the directory.
    fn of(mount: &Mount) -> Option<Self> {
        let options = mount.volume_options.as_ref();
        let options = options.filter(|it| it.no_copy == Some(true) && it.driver_config.is_none())?;

        Some(Self {
            volume: mount.source.clone()?,
            path: options.subpath.clone()?,
            labels: options.labels.clone().into_iter().flatten().collect(),
        })
    }
}

impl VolumeData {
    /// Creates the subdirectories that `body` mounts, and binds them if the engine cannot.
    pub(crate) async fn provide_subpaths(
        &self,
        task: &Task,
        body: &mut ContainerCreateBody,
    ) -> Result<(), VolumeError> {
        let all = body.host_config.get_or_insert_default().mounts.get_or_insert_default();
        let subpaths: Vec<_> = all.iter().map(Subpath::of).enumerate().collect();

        for (at, subpath) in subpaths {
            let Some(Subpath { volume, labels, path }) = subpath else { continue };
            let root = match self.find(&volume).await?.map(|found| found.root) {
                Some(Ok(root)) => root,
                Some(Err(_)) => continue,
                None => self.create(&volume, labels).await?,
            };
            let part = root.private_path().map(|root| root.join(&path));

            if self.has_access().await? {
                blocking("create a directory in", &volume, move || create_all(&root, &path)).await?;
            }
            if self.supports_subpaths().await? {
                continue;
            }
            // Another container could replace the directory with a link before the engine binds it.
            let Some(part) = part.filter(|_| task.spec.confinement.is_none()) else {
                return Err(VolumeError::Invalid(format!(
                    "failed to mount a part of volume {volume}: a tenant needs Docker Engine 26 for that; \
                     upgrade the engine, or mount directories that do not contain each other"
                )));
            };

            // Without root access, nothing above has looked at the path.
            self.check_binds(vec![part.display().to_string()]).await?;
            mounts::bind_part(all, at, &part);
        }
        Ok(())
    }

    async fn supports_subpaths(&self) -> Result<bool, VolumeError> {
        let version = within(INSPECT_TIMEOUT, self.docker.version()).await;
        let api = version.map_err(|failure| engine_error(&failure))?.api_version.unwrap_or_default();
        Ok(api.strip_prefix("1.").and_then(|minor| minor.parse().ok()) >= Some(SUBPATH_SINCE))
    }
}

/// Creates missing directories with the owner and mode of their parent. The last name can be a file.
pub(super) fn create_all(root: &Root, path: &str) -> io::Result<()> {
    let names: Vec<_> = path.split('/').filter(|name| !matches!(*name, "" | ".")).collect();
    let path = names.join("/");

    let mut parent = root.open()?;
    for name in split(path.as_bytes())? {
        if parent.create_directory(name, Mode::RWXU)?
            && let Some(created) = parent.subdirectory(name)?
        {
            created.set_attributes(&parent.attributes(&parent.0.metadata()?)?)?;
        }

        let child = parent.child(name)?.filter(|it| it.0.metadata().is_ok_and(|it| !it.is_symlink()));
        parent = child.ok_or_else(|| invalid(format!("invalid subpath {path:?}: expected no links")))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn subpath_is_created_but_never_through_a_link() {
        let (volume, host) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        std::os::unix::fs::symlink(host.path(), volume.path().join("link")).unwrap();

        create_all(&Root::private(volume.path()), "a/b/").unwrap();
        assert!(volume.path().join("a/b").is_dir());

        for path in ["link", "link/a", "../a"] {
            assert!(create_all(&Root::private(volume.path()), path).is_err(), "{path}");
        }
        assert!(!host.path().join("a").exists());
    }
}
