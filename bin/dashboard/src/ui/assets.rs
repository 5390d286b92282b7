//! The static files that pages load.

use std::sync::LazyLock;

use super::parts::hash;

/// Static assets as (name, content type, contents).
pub(crate) const ASSETS: [(&str, &str, &str); 5] = [
    ("dashboard.css", "text/css; charset=utf-8", include_str!("../../assets/dashboard.css")),
    ("dashboard.js", "text/javascript; charset=utf-8", include_str!("../../assets/dashboard.js")),
    ("streams.js", "text/javascript; charset=utf-8", include_str!("../../assets/streams.js")),
    ("editor.js", "text/javascript; charset=utf-8", include_str!("../../assets/editor.js")),
    ("icon.svg", "image/svg+xml", include_str!("../../assets/icon.svg")),
];

/// Returns a hash of the static assets. It is the query string of their URLs, so browsers can cache
/// them without revalidating.
pub(crate) fn assets_version() -> &'static str {
    static VERSION: LazyLock<String> = LazyLock::new(|| format!("{:x}", hash(&ASSETS)));
    &VERSION
}
