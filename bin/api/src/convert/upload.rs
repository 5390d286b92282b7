//! Converts references to uploads. The state checks that the stack has them.

use std::collections::BTreeMap;

use shoal_api_types as types;
use shoal_model::constraint::normalize_arch;
use shoal_model::{Checkout, Digest, Mount, MountKind, ParseDigestError, ProjectFiles, UploadRef};

use super::{check_count, non_default, short};
use crate::http::error::HttpError;

const ARCHITECTURES_MAX: usize = 16;
const ARCHITECTURE_BYTES_MAX: usize = 32;
const PATH_BYTES_MAX: usize = 1024;

pub(crate) fn digest(path: &str, text: &str) -> Result<Digest, HttpError> {
    text.parse().map_err(|error: ParseDigestError| HttpError::field(path, error.to_string()))
}

fn upload_ref(path: &str, json: &types::UploadRef) -> Result<UploadRef, HttpError> {
    Ok(UploadRef {
        id: digest(&format!("{path}.ID"), &json.id)?,
        manifest: digest(&format!("{path}.Manifest"), &json.manifest)?,
    })
}

pub(crate) fn upload_ref_json(image: UploadRef) -> types::UploadRef {
    types::UploadRef { id: image.id.to_string(), manifest: image.manifest.to_string() }
}

pub(super) fn uploaded_image(
    path: &str,
    json: BTreeMap<String, types::UploadRef>,
) -> Result<BTreeMap<String, UploadRef>, HttpError> {
    check_count(path, json.len(), ARCHITECTURES_MAX)?;

    let mut images = BTreeMap::new();
    for (architecture, image) in json {
        let is_valid = (1..=ARCHITECTURE_BYTES_MAX).contains(&architecture.len())
            && architecture.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_');
        if !is_valid {
            return Err(HttpError::field(path, "invalid architecture: expected a name such as amd64"));
        }

        let image = upload_ref(&format!("{path}.{architecture}"), &image)?;
        images.insert(normalize_arch(&architecture).to_owned(), image);
    }
    Ok(images)
}

pub(super) fn uploaded_image_json(
    images: &BTreeMap<String, UploadRef>,
) -> BTreeMap<String, types::UploadRef> {
    images.iter().map(|(architecture, image)| (architecture.clone(), upload_ref_json(*image))).collect()
}

/// Checks the mount of a project's path, and returns that path.
fn project_path(path: &str, json: Option<String>, mount: &Mount) -> Result<String, HttpError> {
    if mount.kind != MountKind::Volume || mount.source.is_empty() || mount.volume_driver.is_some() {
        return Err(HttpError::field(path, "only valid for a named volume without a driver"));
    }

    let field = format!("{path}.Path");
    let project_path = json.unwrap_or_default();
    short(&field, &project_path, PATH_BYTES_MAX)?;
    if project_path.contains(char::is_control) {
        return Err(HttpError::field(&field, "invalid path: expected no control characters"));
    }
    Ok(project_path)
}

pub(super) fn project_files(
    path: &str,
    json: types::ProjectFiles,
    mount: &Mount,
) -> Result<ProjectFiles, HttpError> {
    Ok(ProjectFiles {
        path: project_path(path, json.path, mount)?,
        upload: upload_ref(&format!("{path}.Upload"), &json.upload.unwrap_or_default())?,
        is_file: json.is_file.unwrap_or_default(),
        is_disposable: json.is_disposable.unwrap_or_default(),
    })
}

pub(super) fn checkout(path: &str, json: types::Checkout, mount: &Mount) -> Result<Checkout, HttpError> {
    let is_file = json.is_file.unwrap_or_default();
    if mount.files.is_some() || mount.source.contains("{{") || is_file && !mount.subpath.is_empty() {
        return Err(HttpError::field(path, "not valid with Files, a template, or the subpath of a file"));
    }

    Ok(Checkout {
        path: project_path(path, json.path, mount)?,
        upload: upload_ref(&format!("{path}.Upload"), &json.upload.unwrap_or_default())?,
        is_file,
    })
}

pub(super) fn checkout_json(checkout: &Checkout) -> types::Checkout {
    types::Checkout {
        upload: Some(upload_ref_json(checkout.upload)),
        path: non_default(&checkout.path),
        is_file: non_default(&checkout.is_file),
    }
}

pub(super) fn project_files_json(files: &ProjectFiles) -> types::ProjectFiles {
    types::ProjectFiles {
        upload: Some(upload_ref_json(files.upload)),
        path: non_default(&files.path),
        is_file: non_default(&files.is_file),
        is_disposable: non_default(&files.is_disposable),
    }
}
