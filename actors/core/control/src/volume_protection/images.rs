//! Selects the images that accompany the backups of the cluster: uploads, and those that were built
//! on a node.
//!
//! Each image has one snapshot, which the backups of the cluster refer to. It counts only once one
//! does, because an interrupted attempt can leave an incomplete snapshot.

use std::collections::{BTreeMap, BTreeSet};

use shoal_agent::image::ExportedImage;
use shoal_model::{ContainerSpec, Digest, EngineImage, NodeId, ResolvedImage, Service};
use shoal_state::store::State;
use shoal_state::uploads;

use super::is_ready;
use super::snapshot::{ImageSnapshot, Snapshot};

/// An image that a restored cluster could not pull.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NeededImage {
    pub image: ExportedImage,
    /// Size in bytes.
    pub size: u64,
    /// The nodes that are known to have had it.
    origins: BTreeSet<NodeId>,
}

impl NeededImage {
    /// Returns the nodes to ask, the best first. Other workers could send a useless archive.
    #[must_use]
    pub fn sources(&self, state: &State) -> Vec<NodeId> {
        let managers = state.nodes().filter(|node| node.manager.is_some()).map(|node| node.id);
        let others = managers.filter(|node| !self.origins.contains(node));
        self.origins.iter().copied().chain(others).filter(|node| is_ready(state, *node)).collect()
    }
}

/// Returns the images that a backup of `state` needs, by ID.
#[must_use]
pub fn needed(state: &State) -> BTreeMap<Digest, NeededImage> {
    let services = state.services().map(|service| &service.spec.task.container);
    let tasks = state.tasks().filter(|task| task.is_live()).map(|task| &task.spec.container);
    let releases = state.releases().stacks().filter_map(|stack| state.releases().latest(stack));
    let released = releases.flat_map(|it| &it.services).map(|service| &service.spec.task.container);

    let mut needed = BTreeMap::new();
    for EngineImage { id, node, size, .. } in services.chain(tasks).chain(released).filter_map(built_image) {
        needed.insert(id, NeededImage { image: ExportedImage::Engine(id), size, origins: [node].into() });
    }
    for upload in uploads::in_use(state) {
        let image = ExportedImage::Upload(upload.image);
        needed.insert(
            upload.image.id,
            NeededImage { image, size: upload.size(), origins: upload.holders.clone() },
        );
    }
    needed
}

/// Returns the image of a container, if it was built or loaded on a node.
///
/// The containerd image store reports the ID as the digest of every image, even of a local build.
#[must_use]
pub fn built_image(container: &ContainerSpec) -> Option<EngineImage> {
    let Some(ResolvedImage::Engine(image)) = container.resolved_image else { return None };
    image.digest.is_none_or(|digest| digest == image.id).then_some(image)
}

/// Returns a running service that would stay down after a restore without this image.
#[must_use]
pub fn dependent_service(state: &State, id: Digest) -> Option<&Service> {
    let needs = |container: &ContainerSpec| {
        built_image(container).is_some_and(|it| it.id == id) || container.uploads().any(|it| it.id == id)
    };
    let task = state.tasks().find(|task| task.is_live() && needs(&task.spec.container))?;
    state.service(task.service_id).map(AsRef::as_ref)
}

/// Returns the complete snapshot of an image. `backups` has the newest first.
pub fn find<'a>(
    images: &'a [ImageSnapshot],
    mut backups: impl Iterator<Item = &'a Snapshot>,
    id: Digest,
) -> Option<&'a ImageSnapshot> {
    let candidates: Vec<_> = images.iter().filter(|snapshot| snapshot.image == id).collect();
    backups.find_map(|backup| candidates.iter().copied().find(|it| backup.images.contains(it.key())))
}

/// Returns the IDs of the snapshots that none of the `kept` backups refers to. Returns none unless
/// these include the backup whose ID starts with `newest`, because a listing can be incomplete.
#[must_use]
pub fn unused(images: &[ImageSnapshot], kept: &[&Snapshot], newest: &str) -> BTreeSet<String> {
    if !kept.iter().any(|backup| backup.id.starts_with(newest)) {
        return BTreeSet::new();
    }

    let used: BTreeSet<_> = kept.iter().flat_map(|backup| &backup.images).map(String::as_str).collect();
    images.iter().filter(|it| !used.contains(it.key())).map(|it| it.id.clone()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn images() -> [ImageSnapshot; 3] {
        [("a", 1), ("b", 1), ("c", 2)]
            .map(|(id, image)| ImageSnapshot { id: id.repeat(64), image: Digest([image; 32]) })
    }

    fn backup(id: &str, image: &ImageSnapshot) -> Snapshot {
        Snapshot { id: id.into(), images: [image.key().to_owned()].into(), ..Snapshot::default() }
    }

    #[test]
    fn image_counts_as_stored_only_if_a_backup_refers_to_it() {
        let images = images();
        let backups = [backup("new", &images[1]), backup("old", &images[0])];

        assert_eq!(find(&images, backups.iter(), Digest([1; 32])), Some(&images[1]));
        assert_eq!(find(&images, backups.iter(), Digest([2; 32])), None);
    }

    #[test]
    fn image_expires_with_its_last_backup() {
        let images = images();
        let (new, old) = (backup("new", &images[2]), backup("old", &images[0]));

        assert_eq!(unused(&images, &[&new, &old], "new"), BTreeSet::from(["b".repeat(64)]));
        assert_eq!(unused(&images, &[&new], "new"), BTreeSet::from(["a".repeat(64), "b".repeat(64)]));
        assert!(unused(&images, &[&old], "new").is_empty());
    }

    #[test]
    fn pulled_image_is_left_to_its_registry() {
        let id = Digest([1; 32]);
        for (digest, is_built) in [(None, true), (Some(id), true), (Some(Digest([2; 32])), false)] {
            let image = ResolvedImage::Engine(EngineImage { node: NodeId::default(), id, digest, size: 1 });
            let container = ContainerSpec { resolved_image: Some(image), ..ContainerSpec::default() };
            assert_eq!(built_image(&container).is_some(), is_built, "{digest:?}");
        }
    }
}
