//! Finds the builds that use the image of another service.
//!
//! A build does not get its service's image name. Without a link, the builder would take an old local
//! image of that name, or pull an untrusted one from a registry.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use crate::compose::{Build, Dialect, Project, Variables};

/// A longer value cannot be part of an image's name.
const ARGUMENT_BYTES_MAX: usize = 512;

/// Adds a context for each base image that the project builds. `read` returns a Dockerfile's text.
pub fn link(project: &mut Project, read: impl Fn(&Path) -> Option<String>) {
    let bases = |build: &Build| {
        let file = || build.dockerfile_paths().iter().find_map(|path| read(path));
        base_images(&build.dockerfile_inline.clone().or_else(file).unwrap_or_default(), &build.args)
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

/// Returns the images that a Dockerfile reads. Omits names of stages, which a context would replace.
fn base_images(dockerfile: &str, args: &BTreeMap<String, String>) -> BTreeSet<String> {
    let mut variables = Variables::new(BTreeMap::new(), Dialect::Compose);
    let mut images: Vec<String> = Vec::new();
    let mut stages: BTreeSet<String> = BTreeSet::new();

    for line in join_lines(dockerfile).replace(['"', '\''], "").lines() {
        let mut words = line.split_whitespace();
        match words.next().unwrap_or_default().to_ascii_uppercase().as_str() {
            // `FROM` sees only the arguments before the first stage.
            "ARG" if images.is_empty() => words.for_each(|word| declare(&mut variables, word, args)),
            "FROM" => {
                let mut words = words.filter(|word| !word.starts_with("--"));
                images.extend(words.next().map(|image| variables.expand(image).unwrap_or_default()));
                stages.extend(words.nth(1).map(str::to_ascii_lowercase));
            }
            "COPY" | "RUN" => {
                let flags = words.map_while(|word| word.strip_prefix("--"));
                let options = flags.flat_map(|flag| flag.trim_start_matches("mount=").split(','));
                images.extend(options.filter_map(|it| it.strip_prefix("from=")).map(str::to_owned));
            }
            _ => {}
        }
    }
    images.iter().map(|image| short_name(image).to_owned()).filter(|name| !stages.contains(name)).collect()
}

/// Puts each instruction on one line, without comments.
fn join_lines(dockerfile: &str) -> String {
    let lines = dockerfile.trim_start_matches('\u{feff}').lines().map(str::trim_end);
    let lines: Vec<_> =
        lines.filter(|line| !line.is_empty() && !line.trim_start().starts_with('#')).collect();
    lines.join("\n").replace("\\\n", "")
}

/// Applies the `NAME` or `NAME=DEFAULT` of an `ARG` instruction.
fn declare(variables: &mut Variables, word: &str, args: &BTreeMap<String, String>) {
    let (name, default) = word.split_once('=').map_or((word, None), |(name, value)| (name, Some(value)));
    let value = args.get(name).cloned().or_else(|| variables.expand(default?).ok());

    if let Some(value) = value.filter(|value| value.len() <= ARGUMENT_BYTES_MAX) {
        variables.fix(name, &value);
    }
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
  web: {build: {context: ., args: {GIVEN: common}}}";
        let (mut project, _dir) =
            compose_project("shop", &[("compose.yaml", file), ("Dockerfile", dockerfile)]);

        link(&mut project, |path| std::fs::read_to_string(path).ok());

        let web = project.services.iter().find(|it| it.key == "web").unwrap();
        json!(web.build.as_ref().unwrap().additional_contexts)
    }

    #[test]
    fn base_image_of_another_service_becomes_a_context() {
        for dockerfile in [
            "FROM common",
            "from --platform=linux/amd64 docker.io/library/common:latest AS a",
            "ARG A=com B=\"${A}mon\"\nFROM ${B}:${TAG:-latest}",
            "ARG GIVEN=other\nFROM $GIVEN",
            "FROM scratch\nCOPY --link \\\r\n# a comment\n  --from=common /a /a",
            "FROM busybox\nRUN --mount=from=common,target=/a true",
        ] {
            assert_eq!(contexts(dockerfile), json!({"common": "service:base"}), "{dockerfile}");
        }
    }

    #[test]
    fn stages_and_public_images_get_no_context() {
        for dockerfile in [
            "FROM scratch AS common\nFROM common",
            "FROM common:2",
            "FROM nginx",
            "FROM scratch AS common\nFROM scratch\nCOPY --from=common /a /a",
            "FROM ${GIVEN:-other}",
            "ARG A=other\nFROM scratch\nARG A=common\nFROM $A",
            "FROM busybox\nRUN convert --from=common",
        ] {
            assert_eq!(contexts(dockerfile), json!({}), "{dockerfile}");
        }
    }
}
