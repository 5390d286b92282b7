//! Decides which images a node may remove: uploads that have expired or exceed their share of its disk,
//! and other images when that disk is nearly full.
//!
//! A node records the images that it has added to its engine in [`FetchedImages`]. Only those are
//! ever removed, and only after a manager has confirmed that the cluster does not use them.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use shoal_model::disk_limits::is_low;
use shoal_model::fields::InfoSince;
use shoal_model::host::DiskSpace;
use shoal_model::labels::BUILD_REPOSITORY;
use shoal_model::{
    ContainerSpec, Digest, Reference, ResolvedImage, Timestamp, Upload, UploadLayer, UploadRef,
    resolved_image,
};
use shoal_state::store::State;
use shoal_state::uploads;

use super::transfer::{KnownLayer, shared_layers};

/// How long an upload stays after its last use. A manager stores it before the cluster records it.
pub const UPLOAD_GRACE: Duration = Duration::from_secs(120);
const LOW_DISK_GRACE: Duration = Duration::from_secs(15);
/// Time within which a client uploads all images of a build.
const BUILD_AGE_MAX: Duration = Duration::from_hours(3);
/// Maximum number of keys in one request to a manager.
pub const KEYS_PER_REQUEST: usize = 200;
/// Maximum number of recorded images. Further images are not recorded, and so never removed.
const IMAGES_MAX: usize = 1024;

/// Returns [`UPLOAD_GRACE`], or a shorter time on a disk that a few more releases could fill. An upload
/// that is removed too early only has to be sent again.
#[must_use]
pub fn upload_grace(disk: Option<DiskSpace>) -> Duration {
    if disk.as_ref().is_some_and(is_low) { LOW_DISK_GRACE } else { UPLOAD_GRACE }
}

/// Returns the strings by which a spec identifies its image: its digests, or else its name.
#[must_use]
pub fn keys(container: &ContainerSpec) -> BTreeSet<String> {
    match resolved_image(container) {
        Some(ResolvedImage::Registry(digest)) => [digest.to_string()].into(),
        Some(ResolvedImage::Engine(image)) => {
            image.digest.into_iter().chain([image.id]).map(|digest| digest.to_string()).collect()
        }
        Some(ResolvedImage::Unresolved) | None => [Reference::parse(&container.image).exact()].into(),
    }
}

fn upload_keys(image: UploadRef) -> [String; 2] {
    [image.id.to_string(), image.manifest.to_string()]
}

/// A node's request for the images that it must keep.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UsageQuery {
    /// The [keys] of the images that the node could remove.
    pub keys: BTreeSet<String>,
    /// The space that the node has for [cached](uploads::cached) uploads. If `None`, it keeps all of
    /// them.
    #[serde(with = "InfoSince::<5>")]
    pub cached_bytes: Option<u64>,
}

/// Returns those of the query's keys that are a [key](keys) of a service, of the revision that its
/// rollback restores, of a retained release, of an active task, of a cluster container or of an
/// upload that the node must keep.
#[must_use]
pub fn keys_in_use(state: &State, query: &UsageQuery) -> BTreeSet<String> {
    let revisions = state.services().flat_map(|service| service.specs());
    let tasks = state.tasks().filter(|task| task.occupies_node());
    let specs = revisions.map(|spec| &spec.task).chain(tasks.map(|task| &task.spec));
    let of_services = specs.chain(state.releases().task_specs()).flat_map(|spec| keys(&spec.container));
    let of_commands = state.releases().command_images().flat_map(|container| keys(&container));
    let of_containers = state.containers().flat_map(|container| keys(&container.spec.image_spec()));
    let of_uploads = kept_uploads(state, query).into_iter().flat_map(upload_keys);
    of_services
        .chain(of_commands)
        .chain(of_containers)
        .chain(of_uploads)
        .filter(|key| query.keys.contains(key))
        .collect()
}

/// Returns the retained uploads, except those that exceed the node's limit and that it can fetch
/// again.
fn kept_uploads(state: &State, query: &UsageQuery) -> BTreeSet<UploadRef> {
    let Some(bytes_max) = query.cached_bytes else { return uploads::retained_images(state, &[]) };

    let is_present = |upload: &Upload| query.keys.contains(&upload.image.id.to_string());
    let excess = uploads::excess(state, uploads::cached(state), bytes_max, is_present);
    uploads::retained_images(state, &excess)
}

/// An image in a node's engine.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct StoredImage {
    /// Its tags and registry digests.
    pub references: BTreeSet<String>,
    /// Whether a container, running or not, or another image depends on it.
    pub has_dependents: bool,
}

/// The images in a node's engine, by ID.
pub type StoredImages = BTreeMap<String, StoredImage>;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
struct FetchedImage {
    /// The image's ID, and the [keys] of the specs for which it was fetched.
    keys: BTreeSet<String>,
    /// The tags and registry digests that Shoal's pulls have created.
    references: BTreeSet<String>,
    /// Increases with every use, even if the clock does not.
    last_used: Timestamp,
    /// The digests of its uncompressed layers, if it came from another node or a client.
    #[serde(default, with = "InfoSince::<4>")]
    layers: Vec<Digest>,
    #[serde(default, with = "InfoSince::<4>")]
    is_upload: bool,
}

/// An image that may be removed unless the cluster uses one of its `keys`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Candidate {
    pub id: String,
    pub keys: BTreeSet<String>,
    /// Its current tags and registry digests, all of which Shoal has created.
    pub references: BTreeSet<String>,
    pub is_upload: bool,
    last_used: Timestamp,
}

/// The images that a node has added to its engine, by ID.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FetchedImages(BTreeMap<String, FetchedImage>);

impl FetchedImages {
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    #[must_use]
    pub fn contains(&self, id: &str) -> bool {
        self.0.contains_key(id)
    }

    /// Records that fetching the image of `container` resulted in the image `id` with these
    /// `references`. `before` is the same image before the fetch, if the engine had it. Such an
    /// image belongs to the user, unless it is already recorded.
    pub fn record(
        &mut self,
        container: &ContainerSpec,
        id: &str,
        references: &BTreeSet<String>,
        before: Option<&StoredImage>,
        now: Timestamp,
    ) {
        if !self.contains(id) && (before.is_some() || self.0.len() >= IMAGES_MAX) {
            return;
        }
        let keys = keys(container);
        // A name now stands for this image, and no longer protects the one that it replaced.
        for other in self.0.values_mut() {
            other.keys.retain(|key| !keys.contains(key) || Reference::parse(key).is_id());
        }
        let image = self.0.entry(id.to_owned()).or_default();
        image.keys.extend(keys.into_iter().chain([id.to_owned()]));
        let is_new =
            |reference: &&String| before.is_none_or(|before| !before.references.contains(*reference));
        image.references.extend(references.iter().filter(is_new).cloned());
        image.use_at(now);
    }

    /// Records the layers of a received image, which later transfers can omit.
    pub fn record_layers(&mut self, id: &str, layers: &[KnownLayer]) {
        if let Some(image) = self.0.get_mut(id) {
            image.layers = layers.iter().map(|layer| layer.digest).collect();
        }
    }

    /// Records that the engine has loaded or built an upload as the image `id`. The `layers` of a build
    /// are empty, because no transfer can use it as a base.
    pub fn record_upload(&mut self, id: &str, upload: UploadRef, layers: &[UploadLayer], now: Timestamp) {
        let image = self.0.entry(id.to_owned()).or_default();
        image.keys = upload_keys(upload).into();
        image.layers = layers.iter().map(|layer| layer.digest).collect();
        image.is_upload = true;
        image.use_at(now);
    }

    /// Returns the IDs of the images that share leading `layers`, each with their number, best
    /// first. Uploads and other images do not mix: the containerd image store can export an image
    /// only if it has each layer in the compression that the manifest names.
    #[must_use]
    pub fn bases(&self, layers: &[KnownLayer], is_upload: bool) -> Vec<(String, usize)> {
        let shared = |image: &FetchedImage| shared_layers(layers.iter().map(|it| it.digest), &image.layers);
        let related = self.0.iter().filter(|(_, image)| image.is_upload == is_upload && shared(image) > 0);

        let mut bases: Vec<_> = related.map(|(id, image)| (id.clone(), shared(image))).collect();
        bases.sort_by_key(|(_, count)| std::cmp::Reverse(*count));
        bases
    }

    /// Returns the uploads that were not used within `grace`, as if the engine had no tags or
    /// containers for them.
    #[must_use]
    pub fn idle_uploads(&self, grace: Duration, now: Timestamp) -> Vec<Candidate> {
        let idle = self.0.iter().filter(|(_, it)| it.is_upload && it.last_used.plus(grace) <= now);
        let stored = idle.map(|(id, _)| (id.clone(), StoredImage::default())).collect();
        self.candidates(&stored)
    }

    /// Records that an upload is about to be used.
    pub fn touch_upload(&mut self, image: UploadRef, now: Timestamp) {
        self.touch_keys(&upload_keys(image).into(), now);
    }

    /// Records that a container is about to be created from the image of `container`.
    pub fn touch(&mut self, container: &ContainerSpec, now: Timestamp) {
        self.touch_keys(&keys(container), now);
    }

    fn touch_keys(&mut self, keys: &BTreeSet<String>, now: Timestamp) {
        for image in self.0.values_mut().filter(|image| !image.keys.is_disjoint(keys)) {
            image.use_at(now);
        }
    }

    /// Forgets the images that were last used before `listed_at` and are missing from `stored`.
    pub fn forget_missing(&mut self, stored: &StoredImages, listed_at: Timestamp) {
        self.0.retain(|id, image| stored.contains_key(id) || image.last_used >= listed_at);
    }

    pub fn forget(&mut self, id: &str) {
        self.0.remove(id);
    }

    /// Returns the recorded images that nothing on this node uses, least recently used first. An
    /// image that the user has tagged or pulled under another name is left out.
    #[must_use]
    pub fn candidates(&self, stored: &StoredImages) -> Vec<Candidate> {
        let candidate = |(id, image): (&String, &FetchedImage)| {
            let StoredImage { references, has_dependents } = stored.get(id)?;
            // A spec can identify the image differently from the one for which it was fetched.
            let other_keys = references.iter().map(|name| name.rsplit('@').next().unwrap_or(name).to_owned());
            (!has_dependents && references.is_subset(&image.references)).then(|| Candidate {
                id: id.clone(),
                keys: image.keys.iter().cloned().chain(other_keys).collect(),
                references: references.clone(),
                is_upload: image.is_upload,
                last_used: image.last_used,
            })
        };
        let mut candidates: Vec<_> = self.0.iter().filter_map(candidate).collect();
        candidates.sort_by_key(|candidate| candidate.last_used);
        candidates
    }

    /// Returns whether the image has not been used since it became a candidate.
    #[must_use]
    pub fn is_still_unused(&self, candidate: &Candidate) -> bool {
        self.0.get(&candidate.id).is_some_and(|image| image.last_used == candidate.last_used)
    }
}

/// The tags of Shoal's builds in an engine, each with the time at which it was first seen. The time of
/// an image's creation is of no use, because a build can come from the cache.
#[derive(Debug, Default)]
pub struct BuildTags(BTreeMap<String, Timestamp>);

impl BuildTags {
    /// Records the engine's `references`, and returns the builds that no client is still uploading.
    pub fn abandoned(&mut self, references: impl Iterator<Item = String>, now: Timestamp) -> Vec<String> {
        let is_build = |name: &String| name.split_once(':').is_some_and(|(it, _)| it == BUILD_REPOSITORY);
        let first_seen = |name: String| {
            let at = self.0.get(&name).copied().unwrap_or(now);
            (name, at)
        };
        self.0 = references.filter(is_build).map(first_seen).collect();

        let old = self.0.iter().filter(|(_, at)| now.since(**at) >= BUILD_AGE_MAX);
        old.map(|(name, _)| name.clone()).collect()
    }
}

impl FetchedImage {
    fn use_at(&mut self, now: Timestamp) {
        self.last_used = now.max(Timestamp(self.last_used.0.saturating_add(1)));
    }
}

#[cfg(test)]
mod tests {
    use shoal_model::host::CleanupThreshold;
    use shoal_model::{EndpointSpec, Service, ServiceId, ServiceMode, ServiceSpec, TaskSpec};
    use shoal_state::store::{Command, Write};

    use super::*;
    use crate::image::UploadContent;

    fn record_upload(fetched: &mut FetchedImages, id: &str, content: &UploadContent, now: Timestamp) {
        fetched.record_upload(id, content.image, &content.layers, now);
    }

    fn spec(image: &str) -> ContainerSpec {
        ContainerSpec { image: image.to_owned(), ..ContainerSpec::default() }
    }

    fn upload(id: u8, layers: &[u8]) -> UploadContent {
        let layer = |byte: &u8| UploadLayer { digest: Digest([*byte; 32]), size: 1 };
        UploadContent {
            image: UploadRef { id: Digest([id; 32]), manifest: Digest([!id; 32]) },
            architecture: "amd64".to_owned(),
            layers: layers.iter().map(layer).collect(),
        }
    }

    #[test]
    fn base_with_the_most_leading_layers_comes_first() {
        let mut fetched = FetchedImages::default();
        record_upload(&mut fetched, "a", &upload(1, &[1, 9, 3]), Timestamp(1));
        record_upload(&mut fetched, "b", &upload(2, &[1, 2, 9]), Timestamp(1));
        record_upload(&mut fetched, "c", &upload(3, &[9, 2, 3]), Timestamp(1));

        let wanted: Vec<_> = upload(4, &[1, 2, 3]).layers.iter().map(KnownLayer::from).collect();
        assert_eq!(fetched.bases(&wanted, true), [("b".to_owned(), 2), ("a".to_owned(), 1)]);
        assert!(fetched.bases(&wanted, false).is_empty());
    }

    #[test]
    fn upload_is_idle_only_after_its_grace_period() {
        let (mut fetched, content) = (FetchedImages::default(), upload(1, &[1]));
        record_upload(&mut fetched, "upload", &content, Timestamp(1));
        fetched.record(&spec("app"), "pulled", &set(&[]), None, Timestamp(1));
        assert!(fetched.idle_uploads(UPLOAD_GRACE, Timestamp(2)).is_empty());

        let later = Timestamp(1).plus(UPLOAD_GRACE);
        let idle = fetched.idle_uploads(UPLOAD_GRACE, later);
        assert_eq!(idle.iter().map(|it| it.id.as_str()).collect::<Vec<_>>(), ["upload"]);

        fetched.touch_upload(content.image, later);
        assert!(!fetched.is_still_unused(&idle[0]) && fetched.idle_uploads(UPLOAD_GRACE, later).is_empty());
    }

    fn set(items: &[&str]) -> BTreeSet<String> {
        items.iter().map(|item| (*item).to_owned()).collect()
    }

    fn stored(references: &[&str]) -> StoredImage {
        StoredImage { references: set(references), has_dependents: false }
    }

    fn ids(fetched: &FetchedImages, images: &[(&str, StoredImage)]) -> Vec<String> {
        let images = images.iter().map(|(id, image)| ((*id).to_owned(), image.clone())).collect();
        fetched.candidates(&images).into_iter().map(|candidate| candidate.id).collect()
    }

    #[test]
    fn image_that_existed_before_the_fetch_is_never_a_candidate() {
        let mut fetched = FetchedImages::default();
        fetched.record(&spec("app:1"), "a", &set(&["app:1"]), Some(&stored(&[])), Timestamp(1));
        assert!(ids(&fetched, &[("a", stored(&["app:1"])), ("b", stored(&[]))]).is_empty());
    }

    #[test]
    fn image_with_a_user_tag_or_a_container_is_not_a_candidate() {
        let mut fetched = FetchedImages::default();
        fetched.record(&spec("app:1"), "a", &set(&["app:1"]), None, Timestamp(1));
        assert_eq!(ids(&fetched, &[("a", stored(&["app:1"]))]), ["a"]);
        assert!(
            ids(&fetched, &[("a", StoredImage { has_dependents: true, ..stored(&["app:1"]) })]).is_empty()
        );
        // A later pull by Shoal must not claim the user's tag.
        let (before, after) = (stored(&["app:1", "mine:1"]), stored(&["app:1", "app:2", "mine:1"]));
        fetched.record(&spec("app:2"), "a", &after.references, Some(&before), Timestamp(2));
        assert!(ids(&fetched, &[("a", after)]).is_empty());
        assert_eq!(ids(&fetched, &[("a", stored(&["app:1", "app:2"]))]), ["a"]);
    }

    #[test]
    fn use_reorders_candidates_and_cancels_a_pending_removal() {
        let mut fetched = FetchedImages::default();
        fetched.record(&spec("one"), "a", &set(&[]), None, Timestamp(5));
        fetched.record(&spec("two"), "b", &set(&[]), None, Timestamp(6));
        let images = [("a", stored(&[])), ("b", stored(&[]))];
        assert_eq!(ids(&fetched, &images), ["a", "b"]);
        let pending = fetched.candidates(&[("a".to_owned(), stored(&[]))].into()).remove(0);
        assert!(fetched.is_still_unused(&pending));
        // The clock has not advanced.
        fetched.touch(&spec("one:latest"), Timestamp(5));
        assert!(!fetched.is_still_unused(&pending));
        fetched.touch(&spec("one"), Timestamp(9));
        assert_eq!(ids(&fetched, &images), ["b", "a"]);
    }

    #[test]
    fn moved_tag_protects_only_the_newer_image() {
        let mut fetched = FetchedImages::default();
        fetched.record(&spec("app:1"), "a", &set(&["app:1"]), None, Timestamp(1));
        fetched.record(&spec("app:1"), "b", &set(&["app:1"]), None, Timestamp(2));
        let images = [("a".to_owned(), stored(&[])), ("b".to_owned(), stored(&["app:1"]))].into();
        let keys: Vec<_> = fetched.candidates(&images).into_iter().map(|candidate| candidate.keys).collect();
        assert_eq!(keys, [set(&["a"]), set(&["app:1", "b"])]);
    }

    #[test]
    fn image_fetched_by_name_is_protected_by_a_spec_with_its_digest() {
        let pinned = format!("app@sha256:{}", "1".repeat(64));
        let (mut fetched, image) = (FetchedImages::default(), stored(&["app:1", &pinned]));
        fetched.record(&spec("app:1"), "a", &image.references, None, Timestamp(1));
        let candidate = fetched.candidates(&[("a".to_owned(), image)].into()).remove(0);
        assert!(candidate.keys.is_superset(&keys(&spec(&pinned))), "{candidate:?}");
    }

    #[test]
    fn image_fetched_during_a_listing_is_not_forgotten() {
        let mut fetched = FetchedImages::default();
        fetched.record(&spec("one"), "a", &set(&[]), None, Timestamp(1));
        fetched.record(&spec("two"), "b", &set(&[]), None, Timestamp(3));
        fetched.forget_missing(&StoredImages::new(), Timestamp(2));
        assert!(!fetched.contains("a") && fetched.contains("b"));
    }

    #[test]
    fn current_and_previous_revisions_are_in_use() {
        let revision = |image| ServiceSpec {
            name: "web".to_owned(),
            task: TaskSpec { container: spec(image), ..TaskSpec::default() }.into(),
            labels: BTreeMap::new(),
            mode: ServiceMode::Replicated { replicas: 0 },
            update: None,
            rollback: None,
            endpoint: EndpointSpec::default(),
        };
        let (mut state, id) = (State::default(), ServiceId::from_u128(1));
        let writes = [
            Write::ServiceCreate(Service::new(id, revision("app:1")).into()),
            Write::ServiceSpec(id, revision("app:2")),
            Write::ServiceSpec(id, revision("app:3")),
        ];
        for (index, write) in (1..).zip(writes) {
            let command =
                Command { term: None, at: Timestamp(index), expects: Vec::new(), writes: vec![write] };
            state.apply(index, 1, command).unwrap();
        }
        let query = UsageQuery { keys: set(&["app:1", "app:2", "app:3"]), cached_bytes: None };
        assert_eq!(keys_in_use(&state, &query), set(&["app:2", "app:3"]));
    }

    #[test]
    fn only_old_tags_of_builds_are_abandoned() {
        let mut tags = BuildTags::default();
        let (start, later) = (Timestamp(1), Timestamp(1).plus(BUILD_AGE_MAX));
        assert!(tags.abandoned(set(&["shoal-build:old", "mine:1"]).into_iter(), start).is_empty());

        let references = set(&["shoal-build:old", "shoal-build:new", "mine:1"]);
        assert_eq!(tags.abandoned(references.into_iter(), later), ["shoal-build:old"]);
    }

    #[test]
    fn cleanup_continues_below_its_threshold() {
        let threshold = CleanupThreshold::DEFAULT;
        assert!(!threshold.starts_at(84) && threshold.starts_at(85));
        assert!(threshold.continues_at(81) && !threshold.continues_at(80));
    }
}
