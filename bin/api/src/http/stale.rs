//! Response headers that flag possibly stale data.

use hyper::HeaderMap;
use hyper::header::WARNING;

use crate::http::body::header_text;

/// Header that contains the reason why a response may be stale.
pub(crate) const STALE: &str = "shoal-stale";

/// Marks a response as possibly stale for the given reason.
pub(crate) fn mark(headers: &mut HeaderMap, reason: &str) {
    headers.insert(STALE, header_text(reason));
    headers.insert(
        WARNING,
        header_text(&format!(
            "199 shoal \"this response may be stale: {}\"",
            reason.replace(['"', '\\'], "'")
        )),
    );
}
