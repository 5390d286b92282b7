//! Plans the builds of a project, as a file for `docker buildx bake`.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use serde_json::{Value, json};
use shoal_api_types::Node;
use shoal_model::constraint::{Attribute, Constraint, normalize_arch};
use shoal_model::labels::{BUILD_REPOSITORY, BUILD_STACK_LABEL};

use crate::compose::{Build, ComposeError, ComposeErrors, ContentSource, Project, Service};
use crate::json::{object, put};

/// The arguments that separate BuildKit's caches. The first is the prefix of every cache mount's
/// ID. The second is part of the cache key of every `RUN` step, which secrets and cache mounts are
/// not.
const CACHE_SCOPE_ARGUMENTS: [&str; 2] = ["BUILDKIT_CACHE_MOUNT_NS", "BUILDKIT_SANDBOX_HOSTNAME"];
/// The length of a [`Run::nonce`] in a tag.
const NONCE_DIGITS: usize = 32;

/// Where the built images go.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Destination {
    /// The builder's engine, with one image for each platform.
    Engine,
    Registry,
}

/// Identifies the builds of one deployment.
#[derive(Debug, Clone, Default)]
pub struct Run {
    pub stack: String,
    /// A random end for the tags. Any build can read an image of its engine whose name it knows.
    pub nonce: u128,
}

/// The input of one run of Bake.
#[derive(Default)]
pub struct Bake {
    /// The keys of the services that run each target's image, by target name.
    pub users: BTreeMap<String, Vec<String>>,
    /// Variables with the values of build secrets, which are never written to a file.
    pub environment: BTreeMap<String, String>,
    /// Privileges that the builds ask for, such as `network.host`.
    pub entitlements: BTreeSet<String>,
    /// The names that the builds get in the builder's engine, which also keeps pushed images.
    pub tags: BTreeSet<String>,
    run: Run,
    targets: BTreeMap<String, Value>,
}

impl Bake {
    /// Plans each distinct build once for every platform on which its services can run.
    pub fn plan(
        project: &Project,
        nodes: &[Node],
        destination: Destination,
        run: Run,
    ) -> Result<Self, ComposeErrors> {
        let mut bake = Self { run, ..Self::default() };
        let mut errors = Vec::new();

        for service in &project.services {
            let Some(build) = &service.build else { continue };
            let added = match destination {
                Destination::Engine => bake.add_local(project, service, build, nodes),
                Destination::Registry => bake.add_pushed(project, service, build, nodes),
            };
            errors.extend(added.err());
        }
        if errors.is_empty() { Ok(bake) } else { Err(ComposeErrors(errors)) }
    }

    /// Returns whether `tag` names an earlier build of one of the images.
    pub fn replaces(&self, tag: &str) -> bool {
        let stem = without_nonce(tag).unwrap_or(tag);
        !self.tags.contains(tag) && self.tags.iter().any(|own| without_nonce(own) == Some(stem))
    }

    /// Returns the text of the file. Builds with different values of `cache_scope` share neither
    /// cache mounts nor the results of commands. The value must be a valid host name.
    pub fn file(&self, cache_scope: Option<&str>) -> String {
        let mut targets = self.targets.clone();
        if let Some(scope) = cache_scope {
            for target in targets.values_mut() {
                object(target, "args")
                    .extend(CACHE_SCOPE_ARGUMENTS.map(|name| (name.to_owned(), scope.into())));
            }
        }
        let file =
            json!({"group": {"default": {"targets": Vec::from_iter(self.users.keys())}}, "target": targets});

        // Bake reads every string as a template.
        file.to_string().replace("${", "$${").replace("%{", "%%{")
    }

    fn add_local(
        &mut self,
        project: &Project,
        service: &Service,
        build: &Build,
        nodes: &[Node],
    ) -> Result<(), ComposeError> {
        for platform in platforms(service, build, nodes)? {
            // A tag of its own leaves Compose's image alone, which can be for another architecture.
            let platforms = BTreeSet::from([platform]);
            let tag = format!(
                "{BUILD_REPOSITORY}:{}-{}.{:0NONCE_DIGITS$x}",
                service.name,
                suffix(&platforms),
                self.run.nonce
            );

            let name = self.target(project, build, &platforms)?;
            self.export(name, service, "type=docker", vec![tag]);
        }
        Ok(())
    }

    fn add_pushed(
        &mut self,
        project: &Project,
        service: &Service,
        build: &Build,
        nodes: &[Node],
    ) -> Result<(), ComposeError> {
        let image = build.image.clone().ok_or_else(|| {
            build
                .location
                .error("--push needs a name in a registry: add `image: REGISTRY/NAME` to the service")
        })?;

        let name = self.target(project, build, &platforms(service, build, nodes)?)?;
        self.export(name, service, "type=registry", [vec![image], build.tags.clone()].concat());
        Ok(())
    }

    fn export(&mut self, name: String, service: &Service, output: &str, tags: Vec<String>) {
        self.tags.extend(tags.iter().cloned());

        let target = self.targets.entry(name.clone()).or_default();
        put(target, "output", vec![output]);
        put(target, "tags", tags);

        self.users.entry(name).or_default().push(service.key.clone());
    }

    /// Adds the target of a build, and those that it uses as contexts. Returns its name.
    fn target(
        &mut self,
        project: &Project,
        build: &Build,
        platforms: &BTreeSet<String>,
    ) -> Result<String, ComposeError> {
        let is_same = |other: &Build| Build { location: build.location.clone(), ..other.clone() } == *build;
        let first = project.services.iter().find(|it| it.build.as_ref().is_some_and(is_same));
        let name = format!("{}-{}", first.map_or("", |it| &it.key).replace('.', "_dot_"), suffix(platforms));
        if self.targets.contains_key(&name) {
            return Ok(name);
        }

        // Reserving the name ends a cycle of contexts, which Bake then reports.
        self.targets.insert(name.clone(), Value::Null);
        let mut contexts = build.additional_contexts.clone();
        for context in contexts.values_mut() {
            let Some(key) = context.strip_prefix("service:") else { continue };
            let base = project.services.iter().find(|it| it.key == key).and_then(|it| it.build.as_ref());
            let base = base.ok_or_else(|| {
                build
                    .location
                    .error(format!("invalid context {context:?}: expected an active service with a build"))
            })?;
            *context = format!("target:{}", self.target(project, base, platforms)?);
        }

        let mut target = self.definition(build);
        put(&mut target, "contexts", json!(contexts));
        put(&mut target, "platforms", json!(platforms));
        self.targets.insert(name.clone(), target);
        Ok(name)
    }

    fn definition(&mut self, build: &Build) -> Value {
        self.entitlements.extend(build.entitlements.iter().cloned());
        if build.network.as_deref() == Some("host") {
            self.entitlements.insert("network.host".to_owned());
        }

        let mut labels = build.labels.clone();
        labels.insert(BUILD_STACK_LABEL.to_owned(), self.run.stack.clone());

        let secrets: Vec<_> = build.secrets.iter().filter_map(|it| self.secret(&it.id, &it.source)).collect();
        let mut target = json!({
            "context": build.context,
            "dockerfile": build.dockerfile,
            "dockerfile-inline": build.dockerfile_inline,
            "target": build.target,
            "network": build.network,
            "args": build.args,
            "labels": labels,
            "extra-hosts": build.extra_hosts,
            "secret": secrets,
            "ssh": build.ssh,
            "cache-from": build.cache_from,
            "cache-to": build.cache_to,
            "entitlements": build.entitlements,
            "ulimits": build.ulimits,
            "shm-size": build.shm_size.map(|bytes| bytes.to_string()),
            "no-cache": build.no_cache,
            "pull": build.pull,
            "output": ["type=cacheonly"],
        });

        // Older versions of Buildx do not know all of these keys.
        object(&mut target, "").retain(|_, value| ![Value::Null, json!([]), json!({})].contains(value));
        target
    }

    fn secret(&mut self, id: &str, source: &ContentSource) -> Option<String> {
        let source = match source {
            ContentSource::External | ContentSource::Unset(_) | ContentSource::Deployed(_) => return None,
            ContentSource::File(path) => format!("src={}", path.display()),
            ContentSource::Text(value) => {
                let variable = format!("BUILD_SECRET_{}", self.environment.len());
                self.environment.insert(variable.clone(), value.clone());
                format!("env={variable}")
            }
        };
        Some(
            [format!("id={id}"), source].map(|field| format!("\"{}\"", field.replace('"', "\"\""))).join(","),
        )
    }
}

/// Returns whether a tag in [`BUILD_REPOSITORY`] lacks the random end, as those of Shoal 0.4 do.
pub fn is_guessable(tag: &str) -> bool {
    without_nonce(tag).is_none()
}

fn without_nonce(tag: &str) -> Option<&str> {
    let (stem, nonce) = tag.rsplit_once('.')?;
    (nonce.len() == NONCE_DIGITS && nonce.bytes().all(|it| it.is_ascii_hexdigit())).then_some(stem)
}

/// Rejects the builds whose local contexts or Dockerfiles are missing.
pub fn check_paths(project: &Project, exists: impl Fn(&Path) -> bool) -> Result<(), ComposeErrors> {
    let mut errors = Vec::new();

    for build in project.services.iter().filter_map(|service| service.build.as_ref()) {
        let mut contexts =
            [&build.context].into_iter().chain(build.additional_contexts.values()).map(Path::new);
        let dockerfiles = build.dockerfile_paths();

        let problem = match (contexts.find(|path| path.is_absolute() && !exists(path)), dockerfiles.first()) {
            (Some(path), _) => {
                format!("invalid context \"{}\": expected an existing directory", path.display())
            }
            (None, Some(path)) if !dockerfiles.iter().any(|path| exists(path)) => {
                format!("failed to find {}: create it, or set `dockerfile`", path.display())
            }
            (None, _) => continue,
        };
        errors.push(build.location.error(problem));
    }

    errors.dedup();
    if errors.is_empty() { Ok(()) } else { Err(ComposeErrors(errors)) }
}

fn suffix(platforms: &BTreeSet<String>) -> String {
    Vec::from_iter(platforms.iter().map(|platform| architecture(platform))).join("-")
}

/// Returns the middle of `linux/arm/v7`.
fn architecture(platform: &str) -> &str {
    normalize_arch(platform.split('/').nth(1).unwrap_or(platform))
}

/// Returns the platforms of the service's nodes. Unavailable ones count, because they can return.
fn platforms(service: &Service, build: &Build, nodes: &[Node]) -> Result<BTreeSet<String>, ComposeError> {
    let constraints: Vec<Constraint> =
        service.spec.constraints().iter().filter_map(|it| it.parse().ok()).collect();

    let mut eligible: Vec<_> =
        nodes.iter().filter(|node| constraints.iter().all(|it| may_match(it, node))).collect();
    if eligible.is_empty() {
        // The tasks wait until one of the nodes matches.
        eligible.extend(nodes);
    }
    let available: BTreeSet<_> =
        eligible.iter().map(|node| normalize_arch(node.architecture())).filter(|it| !it.is_empty()).collect();

    let platform = |name: &&str| match build.platforms.as_slice() {
        [] => Some(format!("linux/{name}")),
        listed => listed.iter().find(|it| architecture(it) == *name).cloned(),
    };
    let platforms: BTreeSet<_> = available.iter().filter_map(platform).collect();
    if platforms.is_empty() {
        let available = Vec::from_iter(available).join(", ");
        return Err(build.location.error(format!(
            "invalid platforms {:?}: expected one that a node has ({available})",
            build.platforms
        )));
    }
    Ok(platforms)
}

/// Returns `false` only if the node certainly fails the constraint.
fn may_match(constraint: &Constraint, node: &Node) -> bool {
    let mut wanted = constraint.value.as_str();
    let actual = match &constraint.attribute {
        Attribute::NodeId => node.id(),
        Attribute::Hostname => node.hostname(),
        Attribute::Role => node.role(),
        Attribute::NodeLabel(key) => node.labels().get(key).map_or("", String::as_str),
        Attribute::PlatformArch => {
            wanted = normalize_arch(wanted);
            normalize_arch(node.architecture())
        }
        Attribute::Ip | Attribute::PlatformOs | Attribute::EngineLabel(_) => return true,
    };
    actual.eq_ignore_ascii_case(wanted) == constraint.equal
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::decode;
    use crate::compose::testing::compose_project;

    fn plan(text: &str, destination: Destination) -> Result<Bake, String> {
        let nodes = [("manager", "x86_64"), ("worker", "aarch64")].map(|(role, architecture)| {
            decode(
                &json!({"Spec": {"Role": role}, "Description": {"Platform": {"Architecture": architecture}}}),
            )
            .unwrap()
        });
        let files = [("compose.yaml", text), ("Dockerfile", ""), (".env", "TOKEN=hunter2")];

        let run = Run { stack: "shop".into(), nonce: 7 };
        Bake::plan(&compose_project("shop", &files).0, &nodes, destination, run).map_err(|it| it.to_string())
    }

    #[test]
    fn project_overrides_neither_the_owner_nor_the_cache_scope() {
        let file = "services:
  web:
    image: registry.test/web
    build:
      labels: {shoal.build.stack: other, own: kept}
      args: {BUILDKIT_CACHE_MOUNT_NS: other, BUILDKIT_SANDBOX_HOSTNAME: other}";

        for destination in [Destination::Engine, Destination::Registry] {
            let file: Value =
                serde_json::from_str(&plan(file, destination).unwrap().file(Some("scope"))).unwrap();
            let target = file["target"].as_object().unwrap().values().next().unwrap();

            assert_eq!(target["labels"], json!({BUILD_STACK_LABEL: "shop", "own": "kept"}));
            assert_eq!(CACHE_SCOPE_ARGUMENTS.map(|name| target["args"][name].as_str()), [Some("scope"); 2]);
        }
    }

    #[test]
    fn tags_cannot_be_guessed_and_replace_only_those_of_the_same_image() {
        let bake = plan("services: {web: {build: .}}", Destination::Engine).unwrap();
        assert!(bake.tags.len() == 2 && bake.tags.iter().all(|it| !is_guessable(it) && !bake.replaces(it)));

        let earlier = |name: &str| format!("shoal-build:{name}-amd64.{}", "a".repeat(NONCE_DIGITS));
        assert!(bake.replaces(&earlier("shop_web")) && !bake.replaces(&earlier("blog_web")));
        assert!(bake.replaces("shoal-build:shop_web-amd64") && is_guessable("shoal-build:shop_a.b-amd64"));
    }

    #[test]
    fn shared_build_runs_once_for_each_architecture_of_the_eligible_nodes() {
        let file = "services:
  web: {build: .}
  worker: {build: ., deploy: {placement: {constraints: [node.role==worker]}}}";

        let users = plan(file, Destination::Engine).unwrap().users;
        assert_eq!(json!(users), json!({"web-amd64": ["web"], "web-arm64": ["web", "worker"]}));
    }

    #[test]
    fn context_of_another_service_is_built_for_the_same_platform() {
        let file = "services:
  base: {build: ., deploy: {placement: {constraints: [node.role==manager]}}}
  web: {build: {context: ., additional_contexts: {base: 'service:base'}}}";

        let targets = plan(file, Destination::Engine).unwrap().targets;
        assert_eq!(targets["web-arm64"]["contexts"]["base"], "target:base-arm64");
        assert_eq!(targets["base-arm64"]["output"], json!(["type=cacheonly"]));
    }

    #[test]
    fn file_has_neither_secrets_nor_templates() {
        let file = "services: {web: {build: {context: ., secrets: [token], args: {A: '$${B} %{c}'}}}}
secrets: {token: {environment: TOKEN}}";

        let bake = plan(file, Destination::Engine).unwrap();
        assert!(bake.file(None).contains("\"$${B} %%{c}\"") && !bake.file(None).contains("hunter2"));
        assert_eq!(bake.environment["BUILD_SECRET_0"], "hunter2");
    }

    #[test]
    fn missing_contexts_and_dockerfiles_are_reported_together() {
        let file = "services:
  a: {build: absent}
  b: {build: .}
  c: {build: {context: lower, additional_contexts: {more: absent}}}
  inline: {build: {dockerfile_inline: FROM scratch, additional_contexts: {more: 'service:lower'}}}
  lower: {build: lower}
  remote: {build: 'https://example.com/a.git'}";
        let (project, _dir) = compose_project("shop", &[("compose.yaml", file), ("lower/dockerfile", "")]);

        let errors = check_paths(&project, Path::exists).unwrap_err().0;
        assert_eq!(Vec::from_iter(errors.iter().map(|it| it.location.line)), [2, 3, 4]);
    }

    #[test]
    fn foreign_platform_and_push_without_a_name_are_rejected() {
        let foreign =
            plan("services: {web: {build: {context: ., platforms: [linux/s390x]}}}", Destination::Engine);
        assert!(foreign.err().unwrap().contains("(amd64, arm64)"));

        let unnamed = plan("services: {web: {build: .}}", Destination::Registry);
        assert!(unnamed.err().unwrap().contains("--push needs a name"));
    }
}
