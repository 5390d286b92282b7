//! Merges the image lists of all engines, and finds the images that the cluster needs.

use std::borrow::Cow;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde_json::Value;
use shoal_model::{Digest, Node, NodeId, Pattern, Reference, ResolvedImage, SHORT_ID_LEN};
use shoal_state::store::State;
use shoal_state::uploads::retained_images;

use crate::cluster::shapes;
use crate::engine::fleet::{Fleet, Object, is_manager, remove_respellings, text};
use crate::http::query::Filters;

/// An entry of an engine's image list.
pub(in crate::cluster) struct Image {
    pub(super) id: Digest,
    pub(super) tags: Vec<String>,
    digests: Vec<String>,
    pub(super) json: Object,
}

impl Image {
    pub(super) fn parse(mut json: Object) -> Option<Self> {
        remove_respellings(&mut json, &["Id", "RepoTags", "RepoDigests"]);
        let names = |field: &str| {
            let names =
                json.get(field).and_then(Value::as_array).into_iter().flatten().filter_map(Value::as_str);
            names.filter(|name| !name.starts_with("<none>")).map(str::to_owned).collect()
        };
        Some(Self {
            id: text(&json, "Id").parse().ok()?,
            tags: names("RepoTags"),
            digests: names("RepoDigests"),
            json,
        })
    }

    /// Returns whether this is the image that `name` was resolved to.
    pub(super) fn provides(&self, name: &str, resolved: Option<ResolvedImage>) -> bool {
        match resolved {
            Some(ResolvedImage::Engine(image)) if image.id == self.id => true,
            Some(ResolvedImage::Unresolved) | None => {
                let wanted = canonical(name);
                super::is_id_of(name, self.id) || self.names().any(|name| canonical(name) == wanted)
            }
            Some(resolved) => resolved.digest().is_some_and(|digest| {
                digest == self.id
                    || self.digests.iter().any(|name| Reference::parse(name).sha256() == Some(digest))
            }),
        }
    }

    fn names(&self) -> impl Iterator<Item = &String> {
        self.tags.iter().chain(&self.digests)
    }
}

/// Normalizes an image name, so that `app` and `docker.io/library/app:latest` are equal.
pub(super) fn canonical(name: &str) -> String {
    let reference = Reference::parse(name);
    let prefixes = ["index.docker.io/", "docker.io/", "library/"];
    let repository =
        prefixes.iter().fold(reference.repository, |rest, it| rest.strip_prefix(it).unwrap_or(rest));
    format!("{repository}:{}", reference.version())
}

/// Returns the images of all cluster containers, retained specs, `pre_start` commands, live tasks and
/// uploads, each with its name.
pub(super) fn needed(state: &State) -> Vec<(Cow<'_, str>, Option<ResolvedImage>)> {
    let tasks = state.tasks().filter(|task| task.is_live()).map(|task| &task.spec);
    let tasks = state.retained_specs().chain(tasks);
    let tasks = tasks.map(|task| (Cow::from(&task.container.image), task.container.resolved_image));
    let commands = state.releases().command_images().map(|it| (Cow::from(it.image), it.resolved_image));
    let containers = state.containers().map(|it| (Cow::from(&it.spec.image), it.spec.resolved_image));
    let uploads = retained_images(state, &[]).into_iter().flat_map(|image| [image.id, image.manifest]);
    let uploads = uploads.map(|id| (Cow::from(id.to_string()), None));

    let key = |resolved: Option<ResolvedImage>| match resolved {
        Some(ResolvedImage::Engine(image)) => Some(image.id),
        other => other?.digest(),
    };
    let mut seen = BTreeSet::new();
    let all = tasks.chain(commands).chain(containers).chain(uploads);
    all.filter(|(name, resolved)| seen.insert((name.clone(), key(*resolved)))).collect()
}

/// The images of several engines.
pub(in crate::cluster) struct Catalog {
    /// Managers come first.
    pub(super) engines: Vec<(Arc<Node>, Vec<Image>)>,
    /// The image that each canonical name refers to, according to the first engine that has it.
    owners: BTreeMap<String, Digest>,
    tags: BTreeMap<Digest, Vec<String>>,
    on_managers: BTreeSet<Digest>,
}

impl Catalog {
    pub(in crate::cluster) fn new(lists: Vec<(Arc<Node>, Vec<Object>)>) -> Self {
        let parse = |list: Vec<Object>| list.into_iter().filter_map(Image::parse).collect::<Vec<_>>();
        let mut engines: Vec<_> = lists.into_iter().map(|(node, list)| (node, parse(list))).collect();
        engines.sort_by_key(|(node, _)| !is_manager(node));
        let (mut owners, mut on_managers) = (BTreeMap::new(), BTreeSet::new());
        let mut tags = BTreeMap::<_, Vec<_>>::new();
        for (node, images) in &engines {
            for image in images {
                on_managers.extend(is_manager(node).then_some(image.id));
                for name in image.names() {
                    owners.entry(canonical(name)).or_insert_with(|| {
                        if !name.contains('@') {
                            tags.entry(image.id).or_default().push(name.clone());
                        }
                        image.id
                    });
                }
            }
        }
        Self { engines, owners, tags, on_managers }
    }

    pub(in crate::cluster) async fn read(fleet: &Fleet<'_>, target: &str) -> Self {
        Self::new(fleet.get(target).await)
    }

    /// Returns the tags that refer to an image in the cluster.
    pub(super) fn tags_of(&self, id: Digest) -> &[String] {
        self.tags.get(&id).map_or(&[], Vec::as_slice)
    }

    /// Returns the nodes that have an image whose ID, name or repository matches `pattern`.
    pub(super) fn holders(&self, pattern: &Pattern<'_>) -> Vec<NodeId> {
        let matches = |image: &Image| {
            let id = image.id.to_string();
            let digits = id.trim_start_matches("sha256:");
            let mut names =
                image.tags.iter().flat_map(|tag| [tag.as_str(), Reference::parse(tag).repository]);
            names.any(|name| pattern.matches(name))
                || [&id, digits, &digits[..SHORT_ID_LEN]].into_iter().any(|id| pattern.matches(id))
        };
        // A transferred copy has no tags, so it goes by the tags on the managers. A worker's tags
        // count only for that worker.
        let on_managers =
            self.engines.iter().filter(|(node, _)| is_manager(node)).flat_map(|(_, images)| images);
        let sources: BTreeSet<Digest> =
            on_managers.filter(|image| matches(image)).map(|image| image.id).collect();
        let is_match = |image: &Image| matches(image) || image.tags.is_empty() && sources.contains(&image.id);
        self.engines
            .iter()
            .filter(|(_, images)| images.iter().any(is_match))
            .map(|(node, _)| node.id)
            .collect()
    }

    /// Returns one entry per image of `matching`, newest first. `matching` has the engines'
    /// responses to `filters`, and `self` has their unfiltered lists.
    pub(in crate::cluster) fn merge(&self, matching: &Self, filters: &Filters) -> Vec<Object> {
        let wants_dangling = filters.values("dangling").any(|value| matches!(value, "true" | "1"));
        // Labels and creation times are the same for every copy of an image. If a manager's copy
        // does not match such a filter, ignore workers that claim a match.
        let is_by_content =
            ["label", "before", "since", "until", "dangling"].iter().any(|it| filters.has(it));
        let is_overruled = |id| self.on_managers.contains(id) && !matching.on_managers.contains(id);
        let mut entries = BTreeMap::new();
        for (node, image) in
            matching.engines.iter().flat_map(|(node, it)| it.iter().map(move |it| (node, it)))
        {
            let owned = |names: &[String]| -> Vec<String> {
                let is_owner =
                    |name: &&String| self.owners.get(&canonical(name)).is_none_or(|id| *id == image.id);
                names.iter().filter(is_owner).cloned().collect()
            };
            let is_shadowed = !image.tags.is_empty() && owned(&image.tags).is_empty();
            if is_shadowed
                || wants_dangling && !self.tags_of(image.id).is_empty()
                || is_by_content && !filters.has("node") && is_overruled(&image.id)
            {
                continue;
            }
            entries.entry(image.id).or_insert_with(|| {
                let mut json = image.json.clone();
                shapes::conform(node, &mut json, &shapes::IMAGE);
                // The engine omits the tags that do not match a `reference` filter.
                let tags = match filters.has("reference") {
                    true => owned(matching.tags_of(image.id)),
                    false => self.tags_of(image.id).to_vec(),
                };
                if !tags.is_empty() {
                    json.insert("RepoTags".into(), tags.into());
                }
                if !is_manager(node) && !image.digests.is_empty() {
                    json.insert("RepoDigests".into(), owned(&image.digests).into());
                }
                json
            });
        }
        let mut entries: Vec<_> = entries.into_values().collect();
        entries.sort_by_key(|json| Reverse(json.get("Created").and_then(Value::as_i64)));
        entries
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use shoal_model::{Expression, ExpressionKind, ManagerStatus, NodeSpec, Role};

    use super::*;

    #[test]
    fn untagged_copy_matches_only_the_tags_on_managers() {
        let engine = |id, role, tags: &[&str]| {
            let manager = (role == Role::Manager).then(ManagerStatus::default);
            let spec = NodeSpec { role, ..NodeSpec::default() };
            let node = Node { id: NodeId::from_u128(id), spec, role, manager, ..Node::default() };
            let image = json!({ "Id": format!("sha256:{}", "1".repeat(64)), "RepoTags": tags });
            (Arc::new(node), vec![serde_json::from_value(image).unwrap()])
        };
        let catalog = Catalog::new(vec![
            engine(1, Role::Manager, &["app:1"]),
            engine(2, Role::Worker, &["redis:7"]),
            engine(3, Role::Worker, &[]),
        ]);
        let holders = |text| {
            let expression = Expression::parse(ExpressionKind::Affinity, text).unwrap();
            catalog.holders(&expression.pattern()).into_iter().map(NodeId::as_u128).collect::<Vec<_>>()
        };
        assert_eq!(holders("image==app"), [1, 3]);
        assert_eq!(holders("image==redis"), [2]);
    }
}
