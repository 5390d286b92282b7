//! Builds a project's images with Buildx, and gets them to the cluster.
//!
//! All builds in one engine share its images and caches. A node's engine can build for several
//! stacks, so a build there leaves no named image, and uses caches of its own.

use std::collections::BTreeMap;
use std::io::{self, Write as _};
use std::path::Path;

use ring::digest::{SHA256, digest};
use serde_json::Value;
use shoal_api_types::{Node, UploadRef};
use shoal_model::constraint::normalize_arch;
use shoal_model::labels::BUILD_REPOSITORY;
use shoal_stack::deploy::bake::{Bake, Destination, Run, check_paths, is_guessable};
use shoal_stack::deploy::{bases, confined};

use super::build_node;
use super::engine::LocalEngine;
use crate::args::{BuildArgs, DeployArgs};
use crate::client::Client;
use crate::compose::{ImageFacts, Project, Service};
use crate::error::{CliError, Outcome};
use crate::output::{hex, text};
use crate::platform::create_private;
use crate::upload;

/// Keys of a target's result in Bake's metadata file.
const CONFIG_DIGEST: &str = "containerimage.config.digest";
const MANIFEST_DIGEST: &str = "containerimage.digest";
/// In hexadecimal, this fits into a host name.
const CACHE_SCOPE_BYTES: usize = 16;

/// The builds of one deployment.
pub(super) struct Builds<'a> {
    stack: String,
    bake: Bake,
    flags: &'a BuildArgs,
    is_confined: bool,
}

impl<'a> Builds<'a> {
    /// Returns `None` if the project builds nothing.
    pub(super) fn plan(
        stack: &str,
        project: &mut Project,
        nodes: &[Node],
        all: &'a DeployArgs,
    ) -> Outcome<Option<Self>> {
        let flags = &all.builds;
        let argument = |text: &String| match text.split_once('=') {
            Some((name, value)) => Some((name.to_owned(), value.to_owned())),
            None => Some((text.clone(), std::env::var(text).ok()?)),
        };
        for build in project.services.iter_mut().filter_map(|service| service.build.as_mut()) {
            build.args.extend(flags.build_arg.iter().filter_map(argument));
            build.no_cache |= flags.no_cache;
            build.pull |= flags.pull;
        }

        if let Some(original) = &all.source.build_from {
            confined::build_from(project, original).map_err(shoal_stack::Error::from)?;
        }
        check_paths(project, Path::exists).map_err(shoal_stack::Error::from)?;
        // Buildx reports a Dockerfile that cannot be read.
        bases::link(project, |path| std::fs::read_to_string(path).ok());

        let destination = if flags.push { Destination::Registry } else { Destination::Engine };
        let run = Run { stack: stack.to_owned(), nonce: rand::random() };
        let bake = Bake::plan(project, nodes, destination, run).map_err(shoal_stack::Error::from)?;
        Ok((!bake.users.is_empty()).then_some(Self {
            stack: stack.to_owned(),
            bake,
            flags,
            is_confined: all.source.confine.is_some(),
        }))
    }

    /// Builds all images before it sends the first, and puts them into the specs.
    pub(super) async fn run(&self, client: &Client, project: &mut Project, is_quiet: bool) -> Outcome {
        let engine = match &self.flags.build_node {
            Some(_) if self.is_confined => LocalEngine::confined(),
            Some(node) => LocalEngine::of_node(client, node).await?,
            None => LocalEngine::find().await.map_err(|error| {
                CliError::Failed(format!("{error}\nStart Docker, or pass --build-node as an administrator."))
            })?,
        };
        let is_on_node = self.flags.build_node.is_some();
        if let Some(node) = &self.flags.build_node {
            if !self.is_confined {
                print_status!("{}", build_node::pruning_notice(node));
            }
            build_node::prepare(client, node).await?;
        }

        let earlier = self.prepare(&engine, is_on_node).await.map_err(|cause| {
            CliError::Failed(format!("failed to prepare the engine for the build: {cause}"))
        })?;

        let full_disk = async {
            match &self.flags.build_node {
                Some(node) => build_node::await_full_disk(client, node).await,
                None => std::future::pending().await,
            }
        };
        let built = tokio::select! {
            built = self.run_bake(&engine, is_on_node, is_quiet) => Ok(built),
            error = Box::pin(full_disk) => Err(error),
        };

        let outcome = match built {
            Ok(Ok(results)) => self.send(client, &engine, project, &results).await,
            Ok(Err(cause)) => Err(failure(&engine, &cause).await),
            Err(stopped) => Err(stopped),
        };

        // The earlier images stay until now. If containerd collects their layers during the build,
        // it fails with "parent snapshot does not exist".
        let mut obsolete = if is_on_node || outcome.is_ok() { earlier } else { Vec::new() };
        obsolete.extend(self.bake.tags.iter().filter(|_| is_on_node).cloned());
        if let Err(cause) = remove_tags(&engine, &obsolete).await {
            print_status!("warning: failed to remove the builds from the engine: {cause}");
        }
        outcome
    }

    /// Removes the names from a node's engine that this build could guess. Returns the tags of the
    /// project's earlier builds.
    async fn prepare(&self, engine: &LocalEngine, is_on_node: bool) -> Result<Vec<String>, String> {
        let listed = engine.query(&["image", "ls", "--format", "{{.Tag}}", BUILD_REPOSITORY]).await?;
        let tags =
            listed.lines().filter(|tag| *tag != "<none>").map(|tag| format!("{BUILD_REPOSITORY}:{tag}"));
        let (exposed, mut others): (Vec<_>, Vec<_>) = tags.partition(|tag| is_on_node && is_guessable(tag));

        remove_tags(engine, &exposed).await?;
        others.retain(|tag| self.bake.replaces(tag));
        Ok(others)
    }

    /// Uploads or pins the images in Bake's `results`.
    async fn send(
        &self,
        client: &Client,
        engine: &LocalEngine,
        project: &mut Project,
        results: &Value,
    ) -> Outcome {
        let mut facts = BTreeMap::new();
        for (target, keys) in &self.bake.users {
            let result = &results[target];
            let image = inspect(engine, result).await;
            if let Ok(image) = &image {
                facts.extend(keys.iter().map(|key| (key.clone(), facts_of(image))));
            }

            let users = project.services.iter_mut().filter(|service| keys.contains(&service.key));
            if self.flags.push {
                users.for_each(|service| pin(service, result));
                continue;
            }

            let name = keys.join(", ");
            let image = image
                .map_err(|cause| CliError::Failed(format!("failed to find the image of {name}: {cause}")))?;
            let config = result[CONFIG_DIGEST].as_str().and_then(|digest| digest.parse().ok());
            let upload =
                upload::built(client, &self.stack, &name, &|| engine.docker(), text(&image, "/Id"), config)
                    .await?;
            users.for_each(|service| set_upload(service, text(&image, "/Architecture"), &upload));
        }

        project.apply_defaults(&facts);
        Ok(())
    }

    /// Returns the results by target. Buildx writes its progress to the terminal.
    async fn run_bake(&self, engine: &LocalEngine, is_on_node: bool, is_quiet: bool) -> io::Result<Value> {
        let mut scope = None;
        if is_on_node {
            let engine_id = engine.query(&["info", "--format", "{{.ID}}"]).await.map_err(io::Error::other)?;
            scope = Some(cache_scope(&engine_id, &self.stack));
        }

        let directory = tempfile::tempdir()?;
        // Without this extension, Buildx first reads the file as Compose, and warns of unset variables.
        let input = directory.path().join("bake.json");
        create_private(&input)?.write_all(self.bake.file(scope.as_deref()).as_bytes())?;
        let results = directory.path().join("metadata.json");

        let builder =
            self.flags.builder.as_deref().filter(|it| !it.is_empty()).unwrap_or_else(|| engine.builder());
        let mut command = engine.docker();
        command.args(["buildx", "bake", "--builder", builder, "--file"]).arg(input);
        command.arg("--metadata-file").arg(&results);
        // With provenance, every cached build would get a new ID.
        command.arg("--provenance=false").args(is_quiet.then_some("--progress=quiet"));
        command.args(self.bake.entitlements.iter().map(|name| format!("--allow={name}")));
        // As in Compose, contexts and secrets may be outside the current directory.
        command.env("BUILDX_BAKE_ENTITLEMENTS_FS", "0").env("BUILDX_METADATA_PROVENANCE", "disabled");

        let mut docker = command.envs(&self.bake.environment).stdout(io::stderr()).spawn()?;
        let mut plugin = RunningPlugin { parent: docker.id() };
        let status = docker.wait().await?;
        plugin.parent = None;

        if !status.success() {
            return Err(io::Error::other(format!("Buildx ended with {status}")));
        }
        Ok(serde_json::from_slice(&std::fs::read(results)?)?)
    }
}

/// Stops Buildx if a build is abandoned. Before version 25, it outlives a `docker` process that is killed.
struct RunningPlugin {
    /// The ID of that process, until it has exited.
    parent: Option<u32>,
}

impl Drop for RunningPlugin {
    fn drop(&mut self) {
        if let Some(parent) = self.parent {
            // Systems without this program have a newer Docker CLI.
            let _ = std::process::Command::new("pkill").args(["-P", &parent.to_string()]).output();
        }
    }
}

/// Returns the project with placeholders for its builds, so that no registry is asked for their names.
pub(super) fn with_pending_images(project: &Project, nodes: &[Node]) -> Project {
    let mut project = project.clone();
    for service in project.services.iter_mut().filter(|service| service.build.is_some()) {
        for architecture in nodes.iter().map(Node::architecture).filter(|it| !it.is_empty()) {
            set_upload(service, architecture, &UploadRef::pending());
        }
    }
    project
}

/// Returns the name of a stack's caches. A Dockerfile can select its own frontend, which can use
/// any name that it knows. This one therefore depends on the engine's ID, which a build cannot
/// read.
fn cache_scope(engine_id: &str, stack: &str) -> String {
    let hash = digest(&SHA256, format!("{engine_id}\n{stack}").as_bytes());
    format!("build-{}", hex(&hash.as_ref()[..CACHE_SCOPE_BYTES]))
}

/// Removes those of the tags that exist. The build cache keeps the layers, and a running container
/// keeps its image.
async fn remove_tags(engine: &LocalEngine, tags: &[String]) -> Result<(), String> {
    for tag in tags {
        engine.query(&["image", "rm", "--force", "--no-prune", "--", tag]).await?;
    }
    Ok(())
}

async fn failure(engine: &LocalEngine, cause: &io::Error) -> CliError {
    let cause = match engine.query(&["buildx", "version"]).await {
        Ok(_) => cause.to_string(),
        Err(_) => {
            "`docker buildx` is missing: install the package docker-buildx-plugin or docker-buildx".to_owned()
        }
    };
    CliError::Failed(format!("failed to build the images: {cause}\nNothing was changed."))
}

/// Finds a built image by its ID, because a concurrent build can move the tag. The classic store uses
/// the first digest as the ID, and the containerd store the second.
async fn inspect(engine: &LocalEngine, result: &Value) -> Result<Value, String> {
    let mut cause = "Buildx reported no digest".to_owned();
    for id in [CONFIG_DIGEST, MANIFEST_DIGEST].into_iter().filter_map(|key| result[key].as_str()) {
        match engine.query(&["image", "inspect", "--format", "{{json .}}", id]).await {
            Ok(json) => return serde_json::from_str(&json).map_err(|error| error.to_string()),
            Err(error) => cause = error,
        }
    }
    Err(cause)
}

pub(super) fn facts_of(image: &Value) -> ImageFacts {
    ImageFacts {
        has_healthcheck: !matches!(text(image, "/Config/Healthcheck/Test/0"), "" | "NONE"),
        volumes: image["Config"]["Volumes"]
            .as_object()
            .into_iter()
            .flat_map(|it| it.keys().cloned())
            .collect(),
    }
}

fn set_upload(service: &mut Service, architecture: &str, upload: &UploadRef) {
    let uploads = service.spec.container_mut().uploaded_image.get_or_insert_default();
    uploads.insert(normalize_arch(architecture).to_owned(), upload.clone());
}

/// Adds the pushed digest to the image's name. Old engines report the configuration's digest in its
/// place, and the cluster then resolves the tag.
fn pin(service: &mut Service, result: &Value) {
    if let Some(digest) = result[MANIFEST_DIGEST].as_str().filter(|digest| result[CONFIG_DIGEST] != *digest) {
        service.set_image(&format!("{}@{digest}", service.image()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cache_scope_is_stable_and_depends_on_the_engine_and_the_stack() {
        let scope = cache_scope("engine", "shop");

        assert_eq!(scope, cache_scope("engine", "shop"));
        assert_ne!(scope, cache_scope("engine", "shop-preview-a"));
        assert_ne!(scope, cache_scope("other", "shop"));
    }
}
