//! Decides which tenants may use an image that is in a node's engine.
//!
//! An engine runs any of its images for anyone. A node therefore records for whom it has added
//! each one, as the kubelet does
//! ([KEP-2535](https://github.com/kubernetes/enhancements/issues/2535)). An image without a record
//! was loaded by an administrator, and is available to all tenants unless it is a stack's build.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use shoal_model::labels::BUILD_REPOSITORY;
use shoal_model::{ImageUser, Timestamp};

/// Maximum number of stacks in one record. Those that are dropped prove their access again.
const STACKS_MAX: usize = 256;
/// How long the record of a missing image stays, because a record precedes the image's arrival.
const MISSING_GRACE: Duration = Duration::from_secs(3600);

/// The properties of an image in a node's engine, apart from its record.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LocalImageFacts {
    pub id: String,
    /// Its tags and registry digests.
    pub references: BTreeSet<String>,
    /// The value of its [`BUILD_STACK_LABEL`](shoal_model::labels::BUILD_STACK_LABEL).
    pub build_stack: Option<String>,
    /// Whether Shoal has added it to the engine. Version 0.4 recorded only that.
    pub was_fetched: bool,
}

impl LocalImageFacts {
    /// Returns whether `shoal deploy` has built the image.
    #[must_use]
    pub fn is_build(&self) -> bool {
        self.build_stack.is_some() || self.build_tags().next().is_some()
    }

    /// Returns the tags that start with a service's name. They identify the builds of version 0.4.
    fn build_tags(&self) -> impl Iterator<Item = &str> {
        self.references.iter().filter_map(|name| name.strip_prefix(BUILD_REPOSITORY)?.strip_prefix(':'))
    }

    fn has_tag(&self) -> bool {
        self.references.iter().any(|name| !name.contains(['@', '<']))
    }

    fn is_built_for_other(&self, stacks: &BTreeSet<String>) -> bool {
        match &self.build_stack {
            Some(stack) => !stacks.contains(stack),
            None => self.build_tags().any(|tag| !is_service_of(stacks, tag)),
        }
    }
}

/// Returns whether a service's name has the prefix of one of the `stacks`.
#[must_use]
pub fn is_service_of(stacks: &BTreeSet<String>, service: &str) -> bool {
    stacks.iter().any(|stack| service.strip_prefix(stack.as_str()).is_some_and(|rest| rest.starts_with('_')))
}

/// A pull that a node is about to start.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pull {
    /// The name with its tag or digest.
    pub name: String,
    pub has_credentials: bool,
    /// The ID that `name` had in the engine before the pull.
    pub earlier_id: Option<String>,
    /// The IDs of all images that the engine had before the pull. The names of the result do not
    /// show that, because a concurrent pull can add one.
    pub earlier_ids: BTreeSet<String>,
}

impl Pull {
    /// Returns whether the engine had the resulting image before, under this or another name.
    fn has_found(&self, image: &LocalImageFacts) -> bool {
        self.earlier_ids.contains(&image.id)
    }
}

/// How an image has come into the engine.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
enum Origin {
    /// From another node, without a name.
    Node,
    /// From a registry, or by a way that has no record.
    #[default]
    Registry,
    /// As an upload, or from a build in this engine.
    Stack,
}

/// The tenants that may use one image.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Access {
    /// Whether a registry has supplied it without credentials.
    is_public: bool,
    stacks: BTreeSet<String>,
    origin: Origin,
    recorded_at: Timestamp,
}

impl Access {
    fn grant(&mut self, user: &ImageUser) {
        let ImageUser::Tenant(stacks) = user else { return };
        if self.stacks.len() >= STACKS_MAX {
            self.stacks.clear();
        }
        self.stacks.extend(stacks.iter().cloned());
    }
}

/// A node's records of the images that Shoal has added to its engine.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageOwners {
    /// By the ID in the engine.
    images: BTreeMap<String, Access>,
    /// The pulls with credentials whose results are not recorded yet. The engine can finish one
    /// although the daemon has crashed, or the task was removed.
    pub unfinished: Vec<Pull>,
}

impl ImageOwners {
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.images.is_empty()
    }

    /// Returns whether `user` may run an image by its name or ID. An upload is also available to
    /// the specs that the cluster has allowed to name it.
    #[must_use]
    pub fn permits(&self, image: &LocalImageFacts, user: &ImageUser) -> bool {
        let ImageUser::Tenant(stacks) = user else { return true };

        let is_loaded = match self.images.get(&image.id) {
            Some(access) if access.is_public || !access.stacks.is_disjoint(stacks) => return true,
            // A transfer creates no tag, so an administrator has loaded or named it since.
            Some(access) => access.origin == Origin::Node && image.has_tag(),
            None => !image.was_fetched,
        };
        is_loaded && !image.is_built_for_other(stacks)
    }

    /// Returns whether Shoal had added the image before.
    #[must_use]
    pub fn is_known(&self, image: &LocalImageFacts) -> bool {
        image.was_fetched || self.images.contains_key(&image.id)
    }

    /// Returns whether the engine can have completed a pull from its cache. Only the registry's own
    /// response then shows that the user has access.
    #[must_use]
    pub fn was_cached(&self, pull: &Pull, image: &LocalImageFacts) -> bool {
        self.is_known(image) || pull.has_found(image)
    }

    /// Records that a pull has given `image` a name, without granting it to anyone.
    pub fn record_unverified_pull(&mut self, pull: &Pull, image: &LocalImageFacts, now: Timestamp) {
        let is_loaded = !self.is_known(image) && pull.has_found(image);
        if is_loaded && !image.is_build() {
            return;
        }

        // A registry can claim any ID, and the engine then downloads nothing. A build that came
        // from a registry already had the pulled name.
        let is_new_name = pull.earlier_id.as_ref() != Some(&image.id);
        let is_local_build =
            image.is_build() && pull.has_found(image) && (is_new_name || image.build_tags().next().is_some());

        let access = self.entry(&image.id, now);
        if is_loaded {
            access.stacks.extend(image.build_stack.clone());
        }
        if is_loaded || access.origin == Origin::Node && is_new_name {
            access.origin = if is_local_build { Origin::Stack } else { Origin::Registry };
        }
    }

    /// Records that a registry has supplied `image` to `user`.
    pub fn record_pull(&mut self, pull: &Pull, user: &ImageUser, image: &LocalImageFacts, now: Timestamp) {
        self.record_unverified_pull(pull, image, now);

        let access = self.images.get_mut(&image.id);
        if let Some(access) = access.filter(|it| it.origin != Origin::Stack || !image.is_build()) {
            access.is_public |= !pull.has_credentials;
            access.grant(user);
        }
    }

    /// Records that another node supplies the image `id`, which the engine has not had.
    pub fn record_transfer(&mut self, id: &str, now: Timestamp) {
        let access = Access { origin: Origin::Node, recorded_at: now, ..Access::default() };
        self.images.entry(id.to_owned()).or_insert(access);
    }

    /// Lets `user` run the image `id`, and changes nothing for other tenants that are denied it.
    pub fn grant(&mut self, id: &str, user: &ImageUser, now: Timestamp) {
        self.entry(id, now).grant(user);
    }

    /// Records that the image `id` is an upload, which no tenant can run by its name or ID.
    pub fn record_upload(&mut self, id: &str, now: Timestamp) {
        let access = Access { origin: Origin::Stack, recorded_at: now, ..Access::default() };
        self.images.entry(id.to_owned()).or_insert(access);
    }

    /// Forgets the images that the engine no longer has.
    pub fn forget_missing(&mut self, is_present: impl Fn(&str) -> bool, now: Timestamp) {
        self.images.retain(|id, access| is_present(id) || now < access.recorded_at.plus(MISSING_GRACE));
    }

    fn entry(&mut self, id: &str, now: Timestamp) -> &mut Access {
        let access = self.images.entry(id.to_owned()).or_default();
        access.recorded_at = now;
        access
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const NOW: Timestamp = Timestamp(0);

    fn tenant(stack: &str) -> ImageUser {
        ImageUser::Tenant([stack.to_owned()].into())
    }

    fn image(references: &[&str]) -> LocalImageFacts {
        let references = references.iter().map(|name| (*name).to_owned()).collect();
        LocalImageFacts { id: "id".into(), references, ..LocalImageFacts::default() }
    }

    fn build_of(stack: &str, references: &[&str]) -> LocalImageFacts {
        LocalImageFacts { build_stack: Some(stack.into()), ..image(references) }
    }

    fn pull(name: &str, has_credentials: bool) -> Pull {
        Pull { name: name.into(), has_credentials, earlier_id: None, earlier_ids: BTreeSet::new() }
    }

    /// Returns a pull for an engine that already has the image under another name.
    fn finding(pull: Pull) -> Pull {
        Pull { earlier_ids: ["id".to_owned()].into(), ..pull }
    }

    /// Returns a pull for an engine that already has the image under this name.
    fn repeated(pull: Pull) -> Pull {
        Pull { earlier_id: Some("id".into()), ..finding(pull) }
    }

    /// Returns whether the tenants of `shop` and `blog` may use the image.
    fn access(owners: &ImageOwners, image: &LocalImageFacts) -> [bool; 2] {
        assert!(owners.permits(image, &ImageUser::Administrator));
        ["shop", "blog"].map(|stack| owners.permits(image, &tenant(stack)))
    }

    #[test]
    fn loaded_image_is_available_to_all_and_a_build_only_to_its_stack() {
        let owners = ImageOwners::default();

        assert_eq!(access(&owners, &image(&["app:1"])), [true, true]);
        assert_eq!(access(&owners, &build_of("shop", &[])), [true, false]);
        assert_eq!(access(&owners, &image(&["app:1", "shoal-build:shop_web-amd64"])), [true, false]);
        assert_eq!(access(&owners, &image(&["shoal-build:shop-preview-a_web-amd64"])), [false, false]);
    }

    #[test]
    fn private_image_needs_each_tenants_own_pull_until_one_shows_that_it_is_public() {
        let (mut owners, pulled) = (ImageOwners::default(), image(&["registry/app:1"]));

        owners.record_pull(&pull("registry/app:1", true), &ImageUser::Administrator, &pulled, NOW);
        assert_eq!(access(&owners, &pulled), [false, false]);

        owners.record_pull(&pull("registry/app:1", true), &tenant("shop"), &pulled, NOW);
        assert_eq!(access(&owners, &pulled), [true, false]);

        owners.record_pull(&pull("registry/app:1", false), &tenant("other"), &pulled, NOW);
        assert_eq!(access(&owners, &pulled), [true, true]);
    }

    #[test]
    fn tenant_cannot_take_a_loaded_image_from_others_by_pulling_it() {
        let (mut owners, loaded) = (ImageOwners::default(), image(&["app:1", "registry/copy:1"]));

        owners.record_pull(&finding(pull("registry/copy:1", true)), &tenant("shop"), &loaded, NOW);
        assert_eq!(access(&owners, &loaded), [true, true]);
    }

    #[test]
    fn concurrent_pulls_under_two_names_do_not_make_an_image_look_loaded() {
        let (mut owners, both) = (ImageOwners::default(), image(&["staging/app:1", "production/app:1"]));

        owners.record_unverified_pull(&pull("staging/app:1", true), &both, NOW);
        assert_eq!(access(&owners, &both), [false, false]);

        owners.record_pull(&pull("production/app:1", true), &tenant("shop"), &both, NOW);
        assert_eq!(access(&owners, &both), [true, false]);
    }

    #[test]
    fn registry_that_claims_the_id_of_a_local_build_grants_nothing() {
        let claimed = finding(pull("hostile/app:1", false));
        let mut owners = ImageOwners::default();

        let tagged = build_of("shop", &["hostile/app:1", "shoal-build:shop_web-amd64"]);
        owners.record_pull(&claimed, &tenant("blog"), &tagged, NOW);
        assert_eq!(access(&owners, &tagged), [true, false]);

        let again = repeated(claimed.clone());
        owners.record_pull(&again, &tenant("blog"), &build_of("shop", &["hostile/app:1"]), NOW);
        assert_eq!(access(&owners, &tagged), [true, false]);

        let mut owners = ImageOwners::default();
        let uploaded = build_of("shop", &["hostile/app:1"]);
        owners.record_upload("id", NOW);
        owners.record_pull(&claimed, &tenant("blog"), &uploaded, NOW);
        assert_eq!(access(&owners, &uploaded), [false, false]);
    }

    #[test]
    fn pushed_build_is_available_to_those_whom_its_registry_admits() {
        let (mut owners, pushed) = (ImageOwners::default(), build_of("staging", &["registry/app:1"]));

        for stack in ["shop", "blog"] {
            owners.record_pull(&pull("registry/app:1", true), &tenant(stack), &pushed, NOW);
        }
        assert_eq!(access(&owners, &pushed), [true, true]);
    }

    #[test]
    fn pushed_build_that_an_administrator_has_pulled_stays_with_its_stack_and_its_registry() {
        let (mut owners, pushed) = (ImageOwners::default(), build_of("shop", &["registry/app:1"]));
        assert_eq!(access(&owners, &pushed), [true, false]);

        let again = repeated(pull("registry/app:1", true));
        owners.record_pull(&again, &tenant("blog"), &pushed, NOW);
        assert_eq!(access(&owners, &pushed), [true, true]);
    }

    #[test]
    fn copy_from_another_node_is_available_to_all_once_an_administrator_names_it() {
        let mut owners = ImageOwners::default();
        owners.record_transfer("id", NOW);
        owners.grant("id", &tenant("shop"), NOW);

        assert_eq!(access(&owners, &image(&["<none>:<none>"])), [true, false]);
        assert_eq!(access(&owners, &image(&["tool:1"])), [true, true]);

        let failed = repeated(pull("tool:1", true));
        owners.record_unverified_pull(&failed, &image(&["tool:1"]), NOW);
        assert_eq!(access(&owners, &image(&["tool:1"])), [true, true]);

        let pulled = image(&["registry/app:1"]);
        owners.record_unverified_pull(&pull("registry/app:1", true), &pulled, NOW);
        assert_eq!(access(&owners, &pulled), [true, false]);
    }

    #[test]
    fn image_that_an_earlier_version_has_fetched_needs_a_new_pull() {
        let mut owners = ImageOwners::default();
        let fetched = LocalImageFacts { was_fetched: true, ..image(&["registry/app:1"]) };
        assert_eq!(access(&owners, &fetched), [false, false]);

        let again = repeated(pull("registry/app:1", true));
        owners.record_pull(&again, &tenant("shop"), &fetched, NOW);
        assert_eq!(access(&owners, &fetched), [true, false]);
    }

    #[test]
    fn grant_for_an_image_of_an_earlier_version_does_not_open_it_to_others() {
        let mut owners = ImageOwners::default();
        let fetched = LocalImageFacts { was_fetched: true, ..image(&["registry/app:1"]) };

        owners.grant("id", &tenant("shop"), NOW);
        assert_eq!(access(&owners, &fetched), [true, false]);
    }

    #[test]
    fn registry_cannot_claim_a_build_from_another_node() {
        let (mut owners, copy) = (ImageOwners::default(), build_of("shop", &["hostile/app:1"]));
        owners.record_transfer("id", NOW);

        owners.record_pull(&finding(pull("hostile/app:1", false)), &tenant("blog"), &copy, NOW);
        assert_eq!(access(&owners, &copy), [false, false]);
    }

    #[test]
    fn record_outlives_a_missing_image_only_for_the_grace_period() {
        let mut owners = ImageOwners::default();
        owners.record_upload("id", NOW);

        owners.forget_missing(|_| false, NOW);
        owners.forget_missing(|_| true, NOW.plus(MISSING_GRACE));
        assert!(!owners.is_empty());

        owners.forget_missing(|_| false, NOW.plus(MISSING_GRACE));
        assert!(owners.is_empty());
    }

    proptest! {
        #[test]
        fn work_for_others_never_gives_a_tenant_an_image(steps in prop::collection::vec((0..4, any::<bool>()), 1..8)) {
            let (mut owners, mut pulled) = (ImageOwners::default(), image(&[]));

            for (step, is_tenant) in steps {
                let user = if is_tenant { tenant("shop") } else { ImageUser::Administrator };
                pulled.references.extend((step == 0).then(|| "registry/app:1".to_owned()));
                match step {
                    0 => owners.record_pull(&pull("registry/app:1", true), &user, &pulled, NOW),
                    1 => owners.record_transfer("id", NOW),
                    2 => owners.grant("id", &user, NOW),
                    _ => owners.record_upload("id", NOW),
                }
                prop_assert!(!owners.permits(&pulled, &tenant("blog")));
            }
        }
    }
}
