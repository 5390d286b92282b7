//! Uploads the CLI's image, in which Git sources run, from the files of a release.

use std::fs::File;
use std::io::{self, Write as _};
use std::path::Path;

use shoal_api_types::Node;
use shoal_api_types::v1::operations::{ListSources, SetSourceImage};
use shoal_api_types::v1::{GitSource, SourceImage};
use shoal_image_archive::{SavedImage, temporary_file};

use super::plan::{self, Package};
use super::source::Source;
use crate::args::{InstallArgs, SourceAdd};
use crate::client::{Client, encode};
use crate::error::{CliError, Outcome};
use crate::objects::get_list;
use crate::output::{self, text};
use crate::upload;

/// The name of the uploaded image, and of the stack that receives it.
const NAME: &str = "shoal-source";
const UNVERIFIED_QUESTION: &str = "Git sources will run in this image, with their credentials.";

/// Returns the image for a source, and uploads it if necessary.
pub(crate) async fn select(
    client: &Client,
    flags: &SourceAdd,
    existing: &[GitSource],
) -> Outcome<SourceImage> {
    if let Some(name) = &flags.image {
        return Ok(SourceImage { name: Some(name.clone()), uploads: None });
    }

    let install =
        InstallArgs { package: flags.package.clone(), signature: flags.signature.clone(), yes: flags.yes };

    // The source that is being replaced comes first.
    let similar = existing.iter().min_by_key(|source| source.name != flags.stack);
    match (flags.package.as_deref(), similar) {
        (None, Some(source)) => of_service(client, source).await,
        (Some(path), _) if Path::new(path).is_file() => of_file(client, path, &install).await,
        _ => {
            let nodes: Vec<Node> = get_list(client, "/nodes").await?;
            of_release(client, &Source::open(&install).await?, &nodes).await?.ok_or_else(|| {
                CliError::failed(
                    "failed to find the CLI's image, in which a source runs: pass --package with \
                     shoal-cli-VERSION-image-ARCH.tar.gz or its directory, or --image with its name in a \
                     registry",
                )
            })
        }
    }
}

/// Gives the image of `version` to the sources that have an uploaded one.
pub(super) async fn upgrade(client: &Client, release: &Source, nodes: &[Node], version: &str) -> Outcome {
    let mut outdated = client.call(ListSources {}).await?;
    outdated.retain(|source| source.image != format!("{NAME}:{version}"));

    let is_uploaded = |source: &GitSource| source.image.starts_with(&format!("{NAME}:"));
    let image =
        if outdated.iter().any(is_uploaded) { of_release(client, release, nodes).await? } else { None };

    for source in &outdated {
        let GitSource { name, image: old, .. } = source;
        if !is_uploaded(source) {
            print_status!("Source {name} keeps {old}. To change it, repeat `shoal source add` with --image.");
        } else if let Some(image) = &image {
            client.call(SetSourceImage { name: name.clone(), request: image.clone() }).await?;
            output::print(&format!("Updated the image of source {name}."));
        } else {
            print_status!(
                "warning: source {name} keeps {old}, because the packages lack the CLI's image: repeat the \
                 command with the release's directory as --package"
            );
        }
    }
    Ok(())
}

async fn of_service(client: &Client, source: &GitSource) -> Outcome<SourceImage> {
    let service = client.get(&format!("/services/{}", encode(&source.service))).await?;
    let uploads = service["Spec"]["TaskTemplate"]["ContainerSpec"]["UploadedImage"].as_object();
    let uploads = uploads.map(|uploads| uploads.values().map(|it| text(it, "/ID").to_owned()).collect());

    Ok(SourceImage { name: Some(source.image.clone()), uploads })
}

async fn of_file(client: &Client, path: &str, install: &InstallArgs) -> Outcome<SourceImage> {
    let release = Source::at(path, install).await?;
    release.confirm(UNVERIFIED_QUESTION)?;

    let id = match release.packages.first() {
        Some(package) => send_package(client, &release, package).await?,
        // The user's own archive can have any name.
        None => send(client, path, File::open(path)).await?,
    };
    Ok(SourceImage { name: Some(format!("{NAME}:local")), uploads: Some(vec![id]) })
}

/// Uploads the release's images for the nodes' architectures. Returns `None` if it has none.
async fn of_release(client: &Client, release: &Source, nodes: &[Node]) -> Outcome<Option<SourceImage>> {
    let packages = plan::images(&release.packages, nodes);
    let Some(first) = packages.first() else { return Ok(None) };
    release.confirm(UNVERIFIED_QUESTION)?;

    let mut uploads = Vec::new();
    for package in &packages {
        uploads.push(send_package(client, release, package).await?);
    }

    Ok(Some(SourceImage { name: Some(format!("{NAME}:{}", first.version)), uploads: Some(uploads) }))
}

async fn send_package(client: &Client, release: &Source, package: &Package) -> Outcome<String> {
    let data = release.fetch(package).await?.data;
    let file = temporary_file().and_then(move |mut file| file.write_all(&data).map(|()| file));

    send(client, &package.name, file).await
}

/// Uploads an archive, and returns the image's ID. `origin` is for messages.
async fn send(client: &Client, origin: &str, file: io::Result<File>) -> Outcome<String> {
    let image = file.and_then(SavedImage::open);
    let image = image.map_err(|error| CliError::Failed(format!("failed to read {origin}: {error}")))?;

    Ok(Box::pin(upload::packed(client, NAME, origin, image)).await?.id)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::command_tests::serve;
    use crate::host::Host;
    use crate::objects::fixture;

    fn archive() -> Vec<u8> {
        let mut builder = tar::Builder::new(Vec::new());
        for (name, content) in [("manifest.json", r#"[{"Config": "config"}]"#), ("config", "{}")] {
            let mut header = tar::Header::new_gnu();
            header.set_size(content.len() as u64);
            builder.append_data(&mut header, name, content.as_bytes()).unwrap();
        }
        builder.into_inner().unwrap()
    }

    fn respond(path: &str, _: usize) -> Option<Value> {
        let sources = json!([
            {"Name": "old", "Image": "shoal-source:0.4.0"},
            {"Name": "new", "Image": "shoal-source:0.5.0-dev"},
            {"Name": "own", "Image": "registry.example/cli:0.4.0"},
        ]);
        Some(if path.ends_with("/sources") { sources } else { json!({"Upload": {}}) })
    }

    #[tokio::test]
    async fn upgrade_gives_the_newest_matching_image_to_outdated_sources() {
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("node.sock");
        let paths = serve(&socket, respond);

        // Only the first archive exists, so reading another one fails.
        let sum = output::hex(&shoal_image_archive::digest(&archive()).0);
        let sums = ["0.5.0-dev-image-arm64", "0.5.0-dev-image-amd64", "0.4.0-image-arm64"]
            .map(|name| format!("{sum}  shoal-cli-{name}.tar.gz\n"));
        std::fs::write(dir.path().join("SHA256SUMS"), sums.concat()).unwrap();
        std::fs::write(dir.path().join("shoal-cli-0.5.0-dev-image-arm64.tar.gz"), archive()).unwrap();

        let package = Some(dir.path().display().to_string());
        let release =
            Source::open(&InstallArgs { package, yes: true, ..InstallArgs::default() }).await.unwrap();
        let node: Node = fixture(json!({"Description": {"Platform": {"Architecture": "aarch64"}}}));
        upgrade(&Client::new(Host::Unix(socket)), &release, &[node], "0.5.0-dev").await.unwrap();

        let mut changed = paths.lock().clone();
        changed.retain(|path| path.contains("/sources/"));
        assert_eq!(changed, ["/shoal/v1/sources/old/image"]);
    }
}
