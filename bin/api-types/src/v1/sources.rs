//! Types for the Git sources of stacks.

use super::plan::ObjectChange;
use super::responses;
use crate::object;

object! {
    /// The complete settings of a source.
    #[cfg_attr(test, derive(utoipa::ToSchema))]
    SourceRequest {
        /// The stack that it deploys, or the parent of its previews.
        stack: String,
        /// The repository's URL, without credentials.
        #[serde(rename = "URL")]
        url: String,
        /// The branch, or a pattern for previews.
        branch: String,
        /// Deploy previews, with only the rights of their tenant.
        previews: bool,
        /// Deploy as an administrator. The repository then controls the cluster.
        administrator: bool,
        /// Run on this node with its engine's socket. The repository then controls the node.
        build_node: String,
        /// The host name of the webhook. Each source needs its own.
        webhook_host: String,
        /// Grants for the stack's tenant, which is created if the stack has none.
        grants: Vec<String>,
        /// Addresses of nodes that the source itself may reach, as `ADDRESS[@PORT]`.
        outbound: Vec<String>,
        /// The configuration of `source run`, which is stored as a secret.
        config: String,
        /// The image with the CLI. Defaults to that of the source that is replaced.
        image: SourceImage,
        /// Validate the request, and create only a suspended source called `NAME-check` that has no
        /// access to the stack. Its first poll shows whether the repository is readable.
        check: bool,
    }
}

object! {
    /// The image of a source's service.
    #[cfg_attr(test, derive(utoipa::ToSchema))]
    SourceImage {
        /// The image's name.
        name: String,
        /// The IDs of its uploads to any stack, one for each architecture. Without any, the name is
        /// resolved like that of any service's image.
        uploads: Vec<String>,
    }
}

object! {
    /// The result of a poll.
    #[cfg_attr(test, derive(utoipa::ToSchema))]
    SourceReport {
        /// The source's generation before the poll. If it has changed, `Branches` is ignored.
        generation: u64,
        /// Why the poll failed. Omitted if it succeeded.
        error: String,
        /// Replaces the stored results. At most 100.
        branches: Vec<SourceBranch>,
    }
}

responses! {
    /// A service that deploys a stack, or its previews, from Git.
    pub struct GitSource {
        /// The stack's name, followed by `-preview` for previews.
        pub name: String,
        /// The stack that it deploys, or the parent of its previews.
        pub stack: String,
        /// The repository's URL.
        #[serde(rename = "URL")]
        pub url: String,
        /// The branch, or a pattern for previews.
        pub branch: String,
        /// Whether it deploys previews.
        pub is_previews: bool,
        /// Whether it deploys as an administrator.
        pub is_administrator: bool,
        /// The name of the node on which it builds. Empty if it does not build.
        pub build_node: String,
        /// The host name of its webhook. Empty if it has none.
        pub webhook_host: String,
        /// The name of its service.
        pub service: String,
        /// That service's image. Empty if the client cannot see the service.
        pub image: String,
        /// `starting`, `ok`, `failed`, `stalled` or `suspended`.
        pub state: String,
        /// Whether it must not deploy, for example after a rollback.
        pub is_suspended: bool,
        /// Changes when it is replaced or resumed.
        pub generation: u64,
        /// The time of its last successful poll, or null.
        pub polled_at: Option<String>,
        /// Why its last poll failed, or null.
        pub error: Option<String>,
        /// The last commit that it has processed on each branch.
        pub branches: Vec<SourceBranch>,
        /// The commit of the stack's current release. Empty if unknown, and for previews.
        pub commit: String,
        /// The number of the stack's newest release. 0 if it has none, and for previews.
        pub latest_release: u32,
        /// How the stack's services differ from its current release.
        pub drift: Vec<ObjectChange>,
    }

    /// The last commit that a source has processed on a branch.
    pub struct SourceBranch {
        /// The branch's name.
        pub name: String,
        /// The commit's hash.
        pub commit: String,
        /// Why it did not become a release, or null.
        pub error: Option<String>,
    }

    /// The result of creating or replacing a source.
    pub struct SourceAccepted {
        /// The source, which has not polled yet.
        pub source: GitSource,
        /// Messages for the user.
        pub warnings: Vec<String>,
    }
}
