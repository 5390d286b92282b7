//! Types for submitting a release of a stack, or a rollback.

use std::collections::BTreeMap;

use super::release::{ProjectSettings, Release, ReleaseCode};
use super::responses;
use super::stack::{ReleaseInput, StackVariables};
use crate::{ContentSpec, NetworkCreate, ServiceSpec, object};

/// Maximum size of a [`ReleaseRequest`], which includes the data of all secrets and configs.
pub const RELEASE_BYTES_MAX: usize = 32 << 20;

object! {
    /// The complete definition of a stack. Each object must have the stack's namespace label.
    #[cfg_attr(test, derive(utoipa::ToSchema))]
    ReleaseRequest {
        /// A random number. A request that repeats it returns the release of the first.
        #[serde(rename = "RequestID")]
        request_id: u64,
        /// The stack's services. At least one is required.
        services: Vec<ReleaseService>,
        /// Bodies of `POST /networks/create`. A network that the stack already has is kept.
        #[cfg_attr(test, schema(value_type = Option<Vec<Object>>))]
        networks: Vec<NetworkCreate>,
        /// Bodies of `POST /secrets/create`. Data that has changed becomes a new version.
        #[cfg_attr(test, schema(value_type = Option<Vec<Object>>))]
        secrets: Vec<ContentSpec>,
        /// Bodies of `POST /configs/create`. Data that has changed becomes a new version.
        #[cfg_attr(test, schema(value_type = Option<Vec<Object>>))]
        configs: Vec<ContentSpec>,
        /// Remove the stack's services that are not in `Services`.
        prune: bool,
        /// Keep the deployed digest of each image whose name is unchanged, without asking its registry.
        keep_images: bool,
        /// `keep` or `replace`. Required if the release changes a file in a volume that an application
        /// has changed too.
        conflicts: String,
        /// The volumes and host directories whose data services may no longer see. Any other such change
        /// is rejected.
        leave_data: Vec<String>,
        /// Do not fail the release if its tasks answer with 4xx where the old ones have succeeded.
        accept_client_errors: bool,
        /// Store the release even if it changes nothing, so that its commit becomes the live one.
        force: bool,
        /// The commit from which the release was made.
        commit: String,
        /// Describes the checkout.
        code: ReleaseCode,
        /// The stack's variables from now on. They return to the earlier ones if the release fails.
        /// Required for a Compose project that has any.
        variables: StackVariables,
        /// The Compose project before interpolation.
        input: ReleaseInput,
        /// Makes this a rollback to that release, whose input was rendered with other variables.
        rollback_to: u32,
        /// Host names that the stack's tenant gets, if the client is an administrator.
        granted_hosts: Vec<String>,
        /// The text of the stack file.
        source: String,
        /// Marks the stack as a Compose project, which stores these settings.
        project: ProjectSettings,
        /// Accept a Compose project for a stack that was made from a stack file, or the reverse.
        change_dialect: bool,
        /// Reject the release unless this is the number of the stack's newest one, or 0 if it has none.
        expected_release: u32,
    }
}

object! {
    /// A service of a release.
    #[cfg_attr(test, derive(utoipa::ToSchema))]
    ReleaseService {
        /// The service's key in the stack file, such as `web`.
        key: String,
        /// The body of `POST /services/create`. Without a replica count, an existing service keeps
        /// its own. A secret or config without an ID is the current version of its name.
        #[cfg_attr(test, schema(value_type = Option<Object>))]
        spec: ServiceSpec,
        /// Registry credentials, encoded as in the `X-Registry-Auth` header.
        registry_auth: String,
        /// `service_started`, `service_healthy` or `service_completed_successfully`, by key.
        depends_on: BTreeMap<String, String>,
        /// Commands that run once, in order, before the service gets new containers.
        pre_start: Vec<PreStart>,
        /// In the service's first deployment, exits that are followed by a restart count only at the
        /// progress deadline.
        tolerates_exits: bool,
        /// Whether the image is built from the project. Such services return together after a failure.
        is_built: bool,
    }
}

object! {
    /// A command that runs in a temporary container. Omitted settings are those of its service.
    #[cfg_attr(test, derive(utoipa::ToSchema))]
    PreStart {
        /// The command and its arguments.
        command: Vec<String>,
        /// The image.
        image: String,
        /// Registry credentials for `Image`, encoded as in the `X-Registry-Auth` header.
        registry_auth: String,
        /// The user.
        user: String,
        /// The working directory.
        working_dir: String,
        /// Additional variables, as `NAME=value`.
        env: Vec<String>,
        /// Run with extended privileges, if the cluster allows that.
        privileged: bool,
    }
}

object! {
    /// A request to deploy an earlier release as a new one.
    #[cfg_attr(test, derive(utoipa::ToSchema))]
    RollbackRequest {
        /// A random number. A request that repeats it returns the release of the first.
        #[serde(rename = "RequestID")]
        request_id: u64,
        /// The release's number. Defaults to the last successful release before the deployed one.
        to: u32,
        /// `keep` or `replace`. Required if that release has other values of the stack's variables.
        variables: String,
        /// `keep` or `replace`. Required if the release changes a file in a volume that an application
        /// has changed too.
        conflicts: String,
        /// The volumes and host directories whose data services may no longer see. Any other such change
        /// is rejected.
        leave_data: Vec<String>,
        /// Who has run the command.
        person: String,
    }
}

responses! {
    /// The result of submitting a release or a rollback.
    pub struct ReleaseAccepted {
        /// The new release, or the current one if `IsUnchanged` is set.
        pub release: Release,
        /// Whether the stack already matches the request, so that no release was added.
        pub is_unchanged: bool,
        /// With `IsUnchanged`, the problems that keep the stack from serving its visitors.
        pub outages: Vec<String>,
        /// The new networks, secrets and configs, such as `secret shop_key.2`.
        pub created: Vec<String>,
        /// Messages for the user.
        pub warnings: Vec<String>,
    }

    /// The reason why one object of a release was rejected.
    pub struct Rejection {
        /// `service`, `network`, `secret` or `config`.
        pub kind: String,
        /// The key of a service, or the name of another object.
        pub name: String,
        /// The HTTP status code for this reason alone.
        pub status: u16,
        /// The error. If it concerns one field, it starts with that field's path and a colon, such
        /// as `Spec.Labels.KEY: `, `DependsOn: ` or `PreStart.0: `.
        pub message: String,
    }
}
