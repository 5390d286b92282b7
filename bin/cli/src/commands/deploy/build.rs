//! Builds a project's images with Buildx, and gets them to the cluster.

use std::collections::BTreeMap;
use std::io::{self, Write as _};
use std::path::Path;

use serde_json::{Value, json};
use shoal_api_types::{Node, UploadRef};
use shoal_model::constraint::normalize_arch;
use shoal_stack::deploy::bake::{Bake, Destination, check_paths};
use shoal_stack::deploy::bases;
use shoal_stack::json::object;

use super::engine::LocalEngine;
use crate::args::{BuildArgs, DeployArgs};
use crate::client::Client;
use crate::compose::{ImageFacts, Project, Service};
use crate::error::{CliError, Outcome};
use crate::output::text;
use crate::platform::create_private;
use crate::upload;

/// Keys of a target's result in Bake's metadata file.
const CONFIG_DIGEST: &str = "containerimage.config.digest";
const MANIFEST_DIGEST: &str = "containerimage.digest";

/// The builds of one deployment.
pub(super) struct Builds<'a> {
    bake: Bake,
    flags: &'a BuildArgs,
    is_confined: bool,
}

impl<'a> Builds<'a> {
    /// Returns `None` if the project builds nothing.
    pub(super) fn plan(project: &mut Project, nodes: &[Node], all: &'a DeployArgs) -> Outcome<Option<Self>> {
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

        check_paths(project, Path::exists).map_err(shoal_stack::Error::from)?;
        // Buildx reports a Dockerfile that cannot be read.
        bases::link(project, |path| std::fs::read_to_string(path).ok());

        let destination = if flags.push { Destination::Registry } else { Destination::Engine };
        let bake = Bake::plan(project, nodes, destination).map_err(shoal_stack::Error::from)?;
        Ok((!bake.users.is_empty()).then_some(Self {
            bake,
            flags,
            is_confined: all.source.confine.is_some(),
        }))
    }

    /// Builds all images before it sends the first, and puts them into the specs.
    pub(super) async fn run(
        &self,
        client: &Client,
        stack: &str,
        project: &mut Project,
        is_quiet: bool,
    ) -> Outcome {
        let engine = match &self.flags.build_node {
            Some(_) if self.is_confined => LocalEngine::confined(),
            Some(node) => LocalEngine::of_node(client, node).await?,
            None => LocalEngine::find().await.map_err(|error| {
                CliError::Failed(format!("{error}\nStart Docker, or pass --build-node as an administrator."))
            })?,
        };
        let results = match self.replace_images(&engine, is_quiet).await {
            Ok(results) => results,
            Err(cause) => return Err(failure(&engine, &cause).await),
        };

        let mut facts = BTreeMap::new();
        for (target, keys) in &self.bake.users {
            let result = &results[target];
            let image = inspect(&engine, result).await;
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
                upload::built(client, stack, &name, &|| engine.docker(), text(&image, "/Id"), config).await?;
            users.for_each(|service| set_upload(service, text(&image, "/Architecture"), &upload));
        }

        project.apply_defaults(&facts);
        Ok(())
    }

    /// Runs Bake while a second tag keeps each previous image. BuildKit moves a tag before it unpacks
    /// the new image. If containerd collects the shared layers then, the build fails with "parent
    /// snapshot does not exist".
    async fn replace_images(&self, engine: &LocalEngine, is_quiet: bool) -> io::Result<Value> {
        let mut kept = Vec::new();
        for tag in &self.bake.local_tags {
            let previous = format!("{tag}-previous");
            if engine.query(&["image", "tag", tag, &previous]).await.is_ok() {
                kept.push(previous);
            }
        }

        let results = self.run_bake(engine, is_quiet).await;

        for previous in &kept {
            // After a failure, the next deployment reuses and removes the tag.
            let _ = engine.query(&["image", "rm", "--no-prune", previous]).await;
        }
        results
    }

    /// Returns the results by target. Buildx writes its progress to the terminal.
    async fn run_bake(&self, engine: &LocalEngine, is_quiet: bool) -> io::Result<Value> {
        let directory = tempfile::tempdir()?;
        // Without this extension, Buildx first reads the file as Compose, and warns of unset variables.
        let input = directory.path().join("bake.json");
        create_private(&input)?.write_all(self.bake.file().as_bytes())?;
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

        let status = command.envs(&self.bake.environment).stdout(io::stderr()).status().await?;
        if !status.success() {
            return Err(io::Error::other(format!("Buildx ended with {status}")));
        }
        Ok(serde_json::from_slice(&std::fs::read(results)?)?)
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

fn facts_of(image: &Value) -> ImageFacts {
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
    let uploads = object(&mut service.spec, "TaskTemplate/ContainerSpec/UploadedImage");
    uploads.insert(normalize_arch(architecture).to_owned(), json!(upload));
}

/// Adds the pushed digest to the image's name. Old engines report the configuration's digest in its
/// place, and the cluster then resolves the tag.
fn pin(service: &mut Service, result: &Value) {
    if let Some(digest) = result[MANIFEST_DIGEST].as_str().filter(|digest| result[CONFIG_DIGEST] != *digest) {
        service.set_image(&format!("{}@{digest}", service.image()));
    }
}
