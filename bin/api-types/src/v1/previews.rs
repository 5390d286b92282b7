//! Types for `/shoal/v1/previews`.

use std::collections::BTreeMap;

use super::responses;
use crate::object;

responses! {
    /// The previews of one stack, and their settings.
    pub struct StackPreviews {
        /// The stack of which the previews are copies.
        pub stack: String,
        /// The tenant that owns them.
        pub tenant: String,
        /// The domain below which their hosts are.
        pub domain: String,
        /// The maximum number of previews.
        pub maximum: u32,
        /// The rounded time from a preview's last release to its removal, such as `3 days`.
        pub lifetime: String,
        /// The routes that the stack has from `shoal deploy --route`, by service.
        pub routes: BTreeMap<String, String>,
        /// The values of the stack's labels `shoal.route.middlewares`, by service.
        pub middlewares: BTreeMap<String, String>,
        /// The previews, ordered by name.
        pub previews: Vec<Preview>,
    }

    /// A temporary copy of a stack.
    pub struct Preview {
        /// The preview's name.
        pub name: String,
        /// The preview's own stack.
        pub stack: String,
        /// The addresses of its routes.
        #[serde(rename = "URLs")]
        pub urls: Vec<String>,
        /// The commit of its last successful release.
        pub commit: Option<String>,
        /// When it is removed, unless it gets another release.
        pub expires_at: String,
    }
}

object! {
    /// Enables the previews of a stack or changes their settings. Omitted fields keep their values.
    #[cfg_attr(test, derive(utoipa::ToSchema))]
    EnablePreviewsRequest {
        /// The domain below which the previews' hosts are. Required at first.
        domain: String,
        /// The maximum number of previews, from 1 to 100. Initially 10.
        maximum: u32,
        /// The time from a preview's last release to its removal, such as `12h`. Initially `3d`.
        lifetime: String,
        /// Grants to add to the previews' tenant, as `KIND:VALUE`.
        grants_add: Vec<String>,
        /// Limits for all previews together, as `NAME=LIMIT`.
        quotas: Vec<String>,
        /// Only checks the request, and returns its result.
        dry_run: bool,
    }
}
