//! Finds the builds that start `FROM` the image of another service.
//!
//! A build does not get its service's image name. Without a link, the builder would take an old local
//! image of that name, or ask a registry, where a stranger may own it.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use crate::compose::{Build, Project};

/// Adds a context for each base image that the project builds. `read` returns a Dockerfile's text.
pub fn link(project: &mut Project, read: impl Fn(&Path) -> Option<String>) {
    let bases = |build: &Build| {
        let path = Path::new(&build.context).join(build.dockerfile.as_deref().unwrap_or("Dockerfile"));
        base_images(&build.dockerfile_inline.clone().or_else(|| read(&path)).unwrap_or_default())
    };

    let mut contexts: BTreeMap<String, String> = BTreeMap::new();
    for service in &project.services {
        // A build that starts from its own name extends a public image, which the others mean too.
        let name = short_name(service.image());
        if service.build.as_ref().is_some_and(|build| !bases(build).contains(name)) {
            contexts.insert(name.to_owned(), format!("service:{}", service.key));
        }
    }

    for build in project.services.iter_mut().filter_map(|service| service.build.as_mut()) {
        for name in bases(build) {
            let Some(context) = contexts.get(&name) else { continue };
            build.additional_contexts.entry(name).or_insert_with(|| context.clone());
        }
    }
}

/// Returns the images of the `FROM` lines. Omits names of stages, which a context would replace.
fn base_images(dockerfile: &str) -> BTreeSet<String> {
    let mut images: BTreeSet<String> = BTreeSet::new();
    let mut stages: BTreeSet<String> = BTreeSet::new();

    for line in dockerfile.lines() {
        let mut words = line.split_whitespace().filter(|word| !word.starts_with("--"));
        if words.next().is_some_and(|word| word.eq_ignore_ascii_case("FROM")) {
            images.extend(words.next().map(|image| short_name(image).to_owned()));
            stages.extend(words.nth(1).map(str::to_ascii_lowercase));
        }
    }
    images.difference(&stages).cloned().collect()
}

/// Returns the name under which the builder looks for an image's context.
fn short_name(image: &str) -> &str {
    image.trim_start_matches("docker.io/").trim_start_matches("library/").trim_end_matches(":latest")
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::compose::testing::compose_project;

    fn contexts(dockerfile: &str) -> Value {
        let file = "services:
  base: {image: common, build: {dockerfile_inline: FROM scratch}}
  proxy: {image: nginx, build: {dockerfile_inline: FROM nginx}}
  web: {build: .}";
        let (mut project, _dir) =
            compose_project("shop", &[("compose.yaml", file), ("Dockerfile", dockerfile)]);

        link(&mut project, |path| std::fs::read_to_string(path).ok());

        let web = project.services.iter().find(|it| it.key == "web").unwrap();
        json!(web.build.as_ref().unwrap().additional_contexts)
    }

    #[test]
    fn base_image_of_another_service_becomes_a_context() {
        for dockerfile in ["FROM common", "from --platform=linux/amd64 docker.io/library/common:latest AS a"]
        {
            assert_eq!(contexts(dockerfile), json!({"common": "service:base"}), "{dockerfile}");
        }
    }

    #[test]
    fn stages_and_public_images_get_no_context() {
        for dockerfile in ["FROM scratch AS common\nFROM common", "FROM common:2", "FROM nginx"] {
            assert_eq!(contexts(dockerfile), json!({}), "{dockerfile}");
        }
    }
}
