//! Checks every service that the API writes against the cluster's `--allow` list.

use hyper::Uri;
use shoal_model::ServiceSpec;
use shoal_model::labels::{LOCAL_URLS, NotAllowed, Permissions, URL_LABELS};
use shoal_model::one_off::{Purpose, derive};
use shoal_model::release::Release;
use shoal_state::releases::ReleaseWrite;
use shoal_state::store::{State, Write};

use crate::http::error::HttpError;
use shoal_model::is_local_host;

/// Checks the services in `writes`. Works on writes instead of requests, because rollbacks and
/// saved plans carry no spec to parse.
///
/// # Errors
/// 403 with the name of the missing permission.
pub(super) fn check(state: &State, writes: &[Write]) -> Result<(), HttpError> {
    let mut permissions = state.permissions();
    for write in writes {
        match write {
            Write::Cluster(cluster) => permissions = Permissions::from_labels(&cluster.spec.labels),
            Write::ServiceCreate(service) => check_service(permissions, &service.spec)?,
            Write::ServiceSpec(_, spec) => check_service(permissions, spec)?,
            Write::Release(write) => {
                if let ReleaseWrite::Submit(release) = &**write {
                    check_release(permissions, release)?;
                }
            }
            _ => {}
        }
    }
    Ok(())
}

/// Checks the services of a release, which the leader writes later.
fn check_release(permissions: Permissions<'_>, release: &Release) -> Result<(), HttpError> {
    for service in &release.services {
        check_service(permissions, &service.spec)?;
        for command in &service.pre_start {
            check_service(permissions, &derive(service.id, &service.spec, Purpose::PreStart, command).spec)?;
        }
    }
    Ok(())
}

/// Checks one service spec against `permissions`.
///
/// # Errors
/// 403 with the name of the missing permission.
pub(super) fn check_service(permissions: Permissions<'_>, spec: &ServiceSpec) -> Result<(), HttpError> {
    permissions.check(&spec.task).map_err(|missing| HttpError::forbidden(missing.to_string()))?;
    let is_local = |label: &&str| {
        let url = spec.labels.get(*label).and_then(|url| url.parse::<Uri>().ok());
        url.is_some_and(|url| url.host().is_some_and(is_local_host))
    };
    match URL_LABELS.into_iter().find(is_local) {
        Some(label) if !permissions.allows(LOCAL_URLS) => Err(HttpError::forbidden(format!(
            "Spec.Labels.{label}: the URL has a loopback or link-local address, and {}",
            NotAllowed(LOCAL_URLS)
        ))),
        _ => Ok(()),
    }
}
