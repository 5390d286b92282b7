use shoal_model::limits::MEMORY_BYTES_MAX;
use shoal_model::{Mount, MountKind};

use super::upload::{checkout, checkout_json, project_files, project_files_json};
use super::{count, name_of, non_default, parse_name, signed};
use crate::http::error::HttpError;
use shoal_api_types::{self as types, BindOptions, Driver, TmpfsOptions, VolumeOptions};

const KINDS: [(&str, MountKind); 3] =
    [("volume", MountKind::Volume), ("bind", MountKind::Bind), ("tmpfs", MountKind::Tmpfs)];
const PROPAGATIONS: [&str; 6] = ["rprivate", "private", "rshared", "shared", "rslave", "slave"];

pub(super) fn mount(path: &str, json: types::Mount) -> Result<Mount, HttpError> {
    let at = |field: &str| format!("{path}.{field}");
    let kind = match json.kind.unwrap_or_default().to_ascii_lowercase().as_str() {
        // As in Swarm, a mount without a type is a bind mount if its source is an absolute path.
        "" if json.source.as_ref().is_some_and(|source| source.starts_with('/')) => MountKind::Bind,
        name => parse_name(&at("Type"), Some(name), &KINDS)?,
    };
    let mut mount = Mount {
        kind,
        source: json.source.unwrap_or_default(),
        target: json.target.unwrap_or_default(),
        read_only: json.read_only.unwrap_or_default(),
        consistency: json.consistency.unwrap_or_default(),
        ..Mount::default()
    };
    check_paths(path, &mount)?;
    let stray = |field: &str, given: bool, wanted: MountKind| {
        if given && kind != wanted {
            let wanted = name_of(wanted, &KINDS).unwrap_or_default();
            return Err(HttpError::field(&at(field), format!("only valid for mounts of type {wanted}")));
        }
        Ok(())
    };
    stray(
        "BindOptions",
        json.bind_options.as_ref().is_some_and(|o| *o != Default::default()),
        MountKind::Bind,
    )?;
    stray(
        "VolumeOptions",
        json.volume_options.as_ref().is_some_and(|o| *o != Default::default()),
        MountKind::Volume,
    )?;
    bind(&at("BindOptions"), json.bind_options.unwrap_or_default(), &mut mount)?;
    volume(&at("VolumeOptions"), json.volume_options.unwrap_or_default(), &mut mount)?;
    tmpfs(&at("TmpfsOptions"), json.tmpfs_options.unwrap_or_default(), &mut mount)?;
    mount.files = json.files.map(|files| project_files(&at("Files"), files, &mount)).transpose()?;
    mount.checkout = json.checkout.map(|it| checkout(&at("Checkout"), it, &mount)).transpose()?;
    Ok(mount)
}

fn check_paths(path: &str, mount: &Mount) -> Result<(), HttpError> {
    let at = |field: &str| format!("{path}.{field}");
    let templated = mount.source.contains("{{");
    if !mount.target.starts_with('/') {
        return Err(HttpError::field(
            &at("Target"),
            format!("invalid mount target {:?}: expected an absolute path in the container", mount.target),
        ));
    }
    match mount.kind {
        MountKind::Bind if !mount.source.starts_with('/') && !templated => Err(HttpError::field(
            &at("Source"),
            format!("invalid bind mount source {:?}: expected an absolute path on the host", mount.source),
        )),
        MountKind::Volume if mount.source.starts_with('/') => Err(HttpError::field(
            &at("Source"),
            format!("invalid volume name {:?}: use Type bind to mount a host path", mount.source),
        )),
        MountKind::Tmpfs if !mount.source.is_empty() => {
            Err(HttpError::field(&at("Source"), "a tmpfs mount has no source: omit this field"))
        }
        _ => Ok(()),
    }
}

fn bind(path: &str, json: BindOptions, mount: &mut Mount) -> Result<(), HttpError> {
    mount.non_recursive = json.non_recursive.unwrap_or_default();
    mount.create_source = json.create_mountpoint.unwrap_or_default();
    mount.read_only_non_recursive = json.read_only_non_recursive.unwrap_or_default();
    mount.read_only_force_recursive = json.read_only_force_recursive.unwrap_or_default();
    mount.propagation = json.propagation.filter(|p| !p.is_empty()).map(|p| p.to_ascii_lowercase());
    match &mount.propagation {
        Some(given) if !PROPAGATIONS.contains(&given.as_str()) => Err(HttpError::field(
            &format!("{path}.Propagation"),
            format!("unknown propagation mode {given:?}: expected one of {}", PROPAGATIONS.join(", ")),
        )),
        _ => Ok(()),
    }
}

fn volume(path: &str, json: VolumeOptions, mount: &mut Mount) -> Result<(), HttpError> {
    mount.subpath = json.subpath.unwrap_or_default();
    if mount.subpath.starts_with('/') || mount.subpath.split('/').any(|part| part == "..") {
        let why = format!("invalid subpath {:?}: expected a relative path within the volume", mount.subpath);
        return Err(HttpError::field(&format!("{path}.Subpath"), why));
    }
    mount.no_copy = json.no_copy.unwrap_or_default();
    mount.volume_labels = json.labels.unwrap_or_default();
    let driver = json.driver_config.unwrap_or_default();
    let (name, options) = (driver.name.unwrap_or_default(), driver.options.unwrap_or_default());
    if !name.is_empty() || !options.is_empty() {
        mount.volume_driver = Some((name, options));
    }
    Ok(())
}

fn tmpfs(path: &str, json: TmpfsOptions, mount: &mut Mount) -> Result<(), HttpError> {
    mount.tmpfs_options = json.options.unwrap_or_default();
    if let Some(at) = mount.tmpfs_options.iter().position(|option| !matches!(option.len(), 1 | 2)) {
        let why = "expected an option name and an optional value";
        return Err(HttpError::field(&format!("{path}.Options.{at}"), why));
    }
    mount.tmpfs_size_bytes = count(&format!("{path}.SizeBytes"), json.size_bytes, MEMORY_BYTES_MAX)?;
    mount.tmpfs_mode = json.mode.unwrap_or_default();
    Ok(())
}

pub(super) fn mount_json(mount: &Mount) -> types::Mount {
    let bind = BindOptions {
        propagation: mount.propagation.clone(),
        non_recursive: non_default(&mount.non_recursive),
        create_mountpoint: non_default(&mount.create_source),
        read_only_non_recursive: non_default(&mount.read_only_non_recursive),
        read_only_force_recursive: non_default(&mount.read_only_force_recursive),
    };
    let volume = VolumeOptions {
        no_copy: non_default(&mount.no_copy),
        labels: non_default(&mount.volume_labels),
        subpath: non_default(&mount.subpath),
        driver_config: mount
            .volume_driver
            .as_ref()
            .map(|(name, options)| Driver { name: non_default(name), options: non_default(options) }),
    };
    let tmpfs = TmpfsOptions {
        size_bytes: non_default(&signed(mount.tmpfs_size_bytes)),
        mode: non_default(&mount.tmpfs_mode),
        options: non_default(&mount.tmpfs_options),
    };
    types::Mount {
        kind: name_of(mount.kind, &KINDS),
        source: non_default(&mount.source),
        target: non_default(&mount.target),
        read_only: non_default(&mount.read_only),
        consistency: non_default(&mount.consistency),
        bind_options: non_default(&bind),
        volume_options: non_default(&volume),
        tmpfs_options: non_default(&tmpfs),
        files: mount.files.as_ref().map(project_files_json),
        checkout: mount.checkout.as_ref().map(checkout_json),
        ..types::Mount::default()
    }
}
