//! Turns the data directories of a project into volumes, with their owners and modes.

use std::collections::BTreeSet;
use std::fs::{self, File, Metadata};
use std::io::{self, BufWriter, ErrorKind, PipeReader, PipeWriter, Read, Write};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::thread::JoinHandle;

use serde_json::Value;
use shoal_api_types::v1::Forecast;
use shoal_api_types::v1::operations::ImportStackVolume;
use shoal_api_types::{Mount, ServiceSpec};
use shoal_stack::compose::Project;
use shoal_stack::json::items;

use super::engine::LocalEngine;
use crate::client::Client;
use crate::error::{CliError, Outcome};

/// Two blocks of zeros are a tar archive without entries.
const EMPTY_ARCHIVE_BYTES: u64 = 1024;

/// A directory that becomes a new volume.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Import {
    /// The path within the project.
    pub(super) path: String,
    pub(super) local: PathBuf,
    pub(super) volume: String,
    /// Whether the volume gets only the directory's owner and mode.
    pub(super) is_empty: bool,
}

impl Import {
    fn failed(&self, cause: impl std::fmt::Display) -> CliError {
        CliError::failed(format!("failed to import {}: {cause}", self.path))
    }
}

/// Fails if a local container can write to one of the directories. A copy of a running database
/// would be damaged.
pub(super) async fn check(imports: &[Import]) -> Outcome {
    let Some(first) = imports.iter().find(|import| !import.is_empty) else { return Ok(()) };
    let containers = Box::pin(running_containers()).await.map_err(|cause| {
        let remedy = "Make `docker ps` work, or stop Docker.";
        first.failed(format!("cannot tell whether a local container is using it: {cause}\n{remedy}"))
    })?;

    for import in imports.iter().filter(|import| !import.is_empty) {
        if let Some(container) = containers.iter().find(|it| writes_to(it, &import.local)) {
            let name = container["Name"].as_str().unwrap_or_default().trim_start_matches('/');
            return Err(import
                .failed(format!("the local container {name} is using it. Run `docker compose stop` first")));
        }
    }
    Ok(())
}

/// Creates the volumes. Each one exists only once it has all of its data.
pub(super) async fn run(
    client: &Client,
    stack: &str,
    project: &Project,
    forecast: &Forecast,
    imports: &[Import],
) -> Outcome {
    // A container can have started during the build.
    check(imports).await?;

    for import in imports {
        let specs = project.services.iter().map(|service| &service.spec).collect();
        let request = on_planned_node(request_for(stack, &import.volume, specs), forecast);
        if !import.is_empty {
            print_status!("Importing {} into volume {}", import.path, import.volume);
        }

        match visit(import, &mut open_if_file) {
            Ok(()) => {
                let packed = import.clone();
                upload(client, request, import, move |output| pack(&packed, output)).await?;
            }
            Err(error) if error.kind() == ErrorKind::PermissionDenied => {
                Box::pin(upload_through_engine(client, request, import)).await?;
            }
            Err(error) => return Err(import.failed(error)),
        }
    }
    Ok(())
}

/// Describes the services that end up on the volume's node, because they share volumes.
fn request_for(stack: &str, volume: &str, mut specs: Vec<&ServiceSpec>) -> ImportStackVolume {
    let mut volumes = BTreeSet::from([volume]);
    let mut constraints = BTreeSet::new();
    while let Some(index) = specs.iter().position(|spec| volumes_of(spec).any(|it| volumes.contains(it))) {
        let spec = specs.swap_remove(index);
        volumes.extend(volumes_of(spec));
        constraints.extend(spec.constraints().iter().map(String::as_str));
    }

    let lines = |texts: BTreeSet<&str>| (!texts.is_empty()).then(|| Vec::from_iter(texts).join("\n"));
    ImportStackVolume {
        name: stack.to_owned(),
        volume: volume.to_owned(),
        beside: lines(volumes),
        constraints: lines(constraints),
    }
}

/// Asks for the node that the release's dry run has chosen, which also has the resources and the
/// platform. There is none if no task would mount the volume yet.
fn on_planned_node(request: ImportStackVolume, forecast: &Forecast) -> ImportStackVolume {
    let mut tasks = forecast.services.iter().flat_map(|service| &service.tasks);
    let Some(task) = tasks.find(|it| !it.to_id.is_empty() && it.volumes.contains(&request.volume)) else {
        return request;
    };

    ImportStackVolume { beside: None, constraints: Some(format!("node.id=={}", task.to_id)), ..request }
}

fn volumes_of(spec: &ServiceSpec) -> impl Iterator<Item = &str> {
    spec.mounts().iter().filter(|mount| mount.kind() == "volume" && mount.files.is_none()).map(Mount::source)
}

async fn running_containers() -> Result<Vec<Value>, String> {
    let Some(engine) = LocalEngine::running().await? else { return Ok(Vec::new()) };

    let mut containers = Vec::new();
    for id in engine.query(&["ps", "--quiet"]).await?.lines() {
        match engine.query(&["container", "inspect", "--format", "{{json .}}", id]).await {
            Ok(json) => containers.push(serde_json::from_str(&json).map_err(|error| error.to_string())?),
            // It has been removed since.
            Err(cause) if cause.to_lowercase().contains("no such container") => {}
            Err(cause) => return Err(cause),
        }
    }
    Ok(containers)
}

fn writes_to(container: &Value, directory: &Path) -> bool {
    let resolved = |path: &Path| path.canonicalize().unwrap_or_else(|_| path.to_owned());
    let directory = resolved(directory);
    // A service can reach it through `.:/app`. So can an editor's container, which never stops.
    let is_service = container["Config"]["Labels"]["com.docker.compose.config-hash"].is_string();

    let binds =
        items(&container["Mounts"]).iter().filter(|mount| mount["Type"] == "bind" && mount["RW"] == true);
    binds.filter_map(|mount| mount["Source"].as_str()).any(|source| {
        // Docker Desktop shows the path within its virtual machine.
        let source = resolved(Path::new(source.strip_prefix("/host_mnt").unwrap_or(source)));
        source.starts_with(&directory) || is_service && directory.starts_with(&source)
    })
}

fn stdout_of(output: &std::process::Output) -> io::Result<String> {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
    if output.status.success() {
        Ok(text(&output.stdout))
    } else {
        Err(io::Error::other(text(&output.stderr)))
    }
}

/// Receives the path of an entry, its name in the archive, and its metadata.
type Visitor<'a> = dyn FnMut(&Path, &Path, &Metadata) -> io::Result<()> + 'a;

/// Visits the directories, files and links of an import. Sockets and pipes have no data.
fn visit(import: &Import, visitor: &mut Visitor<'_>) -> io::Result<()> {
    let mut pending = vec![(import.local.canonicalize()?, PathBuf::from("."))];
    while let Some((path, name)) = pending.pop() {
        let metadata = path.symlink_metadata()?;
        if metadata.is_dir() || metadata.is_file() || metadata.is_symlink() {
            visitor(&path, &name, &metadata)?;
        }

        if metadata.is_dir() && !import.is_empty {
            for entry in fs::read_dir(&path)? {
                let entry = entry?;
                pending.push((entry.path(), name.join(entry.file_name())));
            }
        }
    }
    Ok(())
}

fn open_if_file(path: &Path, _: &Path, metadata: &Metadata) -> io::Result<()> {
    if metadata.is_file() { File::open(path).map(drop) } else { Ok(()) }
}

fn pack(import: &Import, output: impl Write) -> io::Result<()> {
    let mut archive = tar::Builder::new(BufWriter::new(output));
    visit(import, &mut |path, name, metadata| append(&mut archive, path, name, metadata))?;
    archive.into_inner()?.flush()
}

fn append(
    archive: &mut tar::Builder<impl Write>,
    path: &Path,
    name: &Path,
    metadata: &Metadata,
) -> io::Result<()> {
    let mut header = tar::Header::new_gnu();
    header.set_metadata(metadata);
    if metadata.is_dir() {
        return archive.append_data(&mut header, name, io::empty());
    }
    if metadata.is_symlink() {
        return archive.append_link(&mut header, name, fs::read_link(path)?);
    }

    let file = File::open(path)?;
    archive.append_data(&mut header, name, (&file).take(metadata.len()))?;
    let after = file.metadata()?;
    if after.len() != metadata.len() || after.modified()? != metadata.modified()? {
        return Err(io::Error::other(format!("{} is changing: stop its writer first", path.display())));
    }
    Ok(())
}

/// The output of a thread. It ends with the thread's error, so that a partial archive is rejected.
struct Produced {
    pipe: PipeReader,
    producer: Option<JoinHandle<io::Result<()>>>,
}

impl Produced {
    fn by(produce: impl FnOnce(PipeWriter) -> io::Result<()> + Send + 'static) -> io::Result<Self> {
        let (pipe, output) = io::pipe()?;
        Ok(Self { pipe, producer: Some(std::thread::spawn(move || produce(output))) })
    }
}

impl Read for Produced {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.pipe.read(buffer)?;
        if let Some(producer) = self.producer.take_if(|_| count == 0 && !buffer.is_empty()) {
            producer.join().map_err(|_| io::Error::other("failed to read the directory"))??;
        }
        Ok(count)
    }
}

async fn upload(
    client: &Client,
    request: ImportStackVolume,
    import: &Import,
    produce: impl FnOnce(PipeWriter) -> io::Result<()> + Send + 'static,
) -> Outcome {
    let archive = Produced::by(produce).map_err(|error| import.failed(error))?;
    let response = client.call_with_upload(request, Box::new(archive)).await;
    response.map(drop).map_err(|error| error.failed_to(&format!("import {}", import.path)))
}

/// Reads files that belong to a container's user, through a container that never starts.
async fn upload_through_engine(client: &Client, request: ImportStackVolume, import: &Import) -> Outcome {
    let unreadable = |cause: &dyn std::fmt::Display| {
        import.failed(format!("you may not read its files, and the local engine failed to: {cause}"))
    };
    let engine = LocalEngine::find().await.map_err(|error| unreadable(&error))?;
    let image = create_empty_image(&engine).await.map_err(|error| unreadable(&error))?;

    let source = import.local.display().to_string().replace('"', "\"\"");
    let mount = format!("type=bind,\"source={source}\",target=/data,readonly");
    let created = engine.query(&["create", "--mount", &mount, &image, "none"]).await;
    let result = match created {
        Ok(container) => {
            let mut copy = engine.docker().into_std();
            copy.args(["cp", &format!("{container}:/data/."), "-"]).stderr(Stdio::piped());
            let produce = move |output: PipeWriter| stdout_of(&copy.stdout(output).output()?).map(drop);

            let result = upload(client, request, import, produce).await;
            let _ = engine.query(&["rm", &container]).await;
            result
        }
        Err(error) => Err(unreadable(&error)),
    };

    let _ = engine.query(&["rmi", &image]).await;
    result
}

async fn create_empty_image(engine: &LocalEngine) -> io::Result<String> {
    let archive = shoal_image_archive::temporary_file()?;
    archive.set_len(EMPTY_ARCHIVE_BYTES)?;
    stdout_of(&engine.docker().args(["import", "-"]).stdin(archive).output().await?)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn spec(volumes: &[&str], constraint: &str) -> ServiceSpec {
        let mounts: Vec<_> = volumes.iter().map(|name| json!({"Type": "volume", "Source": name})).collect();
        let task = json!({"ContainerSpec": {"Mounts": mounts}, "Placement": {"Constraints": [constraint]}});
        serde_json::from_value(json!({"TaskTemplate": task})).unwrap()
    }

    #[test]
    fn request_covers_services_that_are_connected_through_volumes() {
        let specs = [spec(&["b", "c"], "x"), spec(&["d"], "y"), spec(&["a", "b"], "z")];
        let request = request_for("shop", "a", specs.iter().collect());

        assert_eq!(request.beside.as_deref(), Some("a\nb\nc"));
        assert_eq!(request.constraints.as_deref(), Some("x\nz"));
    }

    #[test]
    fn import_goes_to_the_node_of_the_planned_task() {
        let tasks = json!([{"ToID": "n1", "Volumes": ["b"]}, {"ToID": "n2", "Volumes": ["a"]}]);
        let forecast: Forecast = serde_json::from_value(json!({"Services": [{"Tasks": tasks}]})).unwrap();
        let request = on_planned_node(request_for("shop", "a", Vec::new()), &forecast);

        assert_eq!(request.constraints.as_deref(), Some("node.id==n2"));
    }

    #[test]
    fn only_writable_mounts_within_the_directory_prevent_an_import() {
        for (source, is_writable, expected) in [
            ("/shop/data", true, true),
            ("/host_mnt/shop/data/db", true, true),
            ("/shop/data", false, false),
            ("/shop/data2", true, false),
        ] {
            let container = json!({"Mounts": [{"Type": "bind", "Source": source, "RW": is_writable}]});
            assert_eq!(writes_to(&container, Path::new("/shop/data")), expected, "{source}");
        }
    }

    #[test]
    fn mount_of_a_parent_prevents_an_import_only_for_a_compose_service() {
        let mut container = json!({"Mounts": [{"Type": "bind", "Source": "/shop", "RW": true}]});
        assert!(!writes_to(&container, Path::new("/shop/data")));

        container["Config"] = json!({"Labels": {"com.docker.compose.config-hash": "1"}});
        assert!(writes_to(&container, Path::new("/shop/data")));
    }

    #[test]
    fn archive_has_the_directory_and_optionally_its_content() {
        let directory = tempfile::tempdir().unwrap();
        fs::create_dir(directory.path().join("db")).unwrap();
        fs::write(directory.path().join("db/rows"), "1").unwrap();

        for (is_empty, expected) in [(false, &[".", "db", "db/rows"][..]), (true, &["."])] {
            let local = directory.path().to_owned();
            let import = Import { path: "data".into(), local, volume: "shop_data".into(), is_empty };
            let mut archive = tar::Archive::new(Produced::by(move |output| pack(&import, output)).unwrap());

            let names =
                archive.entries().unwrap().map(|it| it.unwrap().path().unwrap().display().to_string());
            assert_eq!(Vec::from_iter(names), expected);
        }
    }

    #[test]
    fn failure_of_the_producer_fails_the_archive() {
        let mut archive = Produced::by(|_| Err(ErrorKind::PermissionDenied.into())).unwrap();
        assert_eq!(archive.read_to_end(&mut Vec::new()).unwrap_err().kind(), ErrorKind::PermissionDenied);
    }
}
