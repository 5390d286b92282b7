//! Decodes request paths and splits off the API version.

use std::fmt;
use std::sync::Arc;

use hyper::Uri;

use super::error::HttpError;
use super::query::{escape, unescape};

/// Stands for an empty segment in a routing URI, because route parameters do not match an empty
/// last segment. [`escape`] never produces it.
const EMPTY_SEGMENT: &str = "!";
/// Maximum number of segments. Each one is allocated before the client has authenticated. The
/// longest key of the key-value store fits even if it has only slashes.
const SEGMENTS_MAX: usize = 2_100;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ApiVersion {
    major: u16,
    minor: u16,
}

/// The oldest supported API version.
pub(crate) const API_MIN: ApiVersion = ApiVersion { major: 1, minor: 24 };
pub(crate) const API_MAX: ApiVersion = ApiVersion { major: 1, minor: 56 };

impl ApiVersion {
    pub(crate) const fn of(major: u16, minor: u16) -> Self {
        Self { major, minor }
    }

    /// Parses a version such as `1.41`.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let (major, minor) = text.split_once('.')?;
        let number = |digits: &str| {
            let plain = !digits.is_empty() && digits.bytes().all(|b| b.is_ascii_digit());
            plain.then(|| digits.parse::<u16>().unwrap_or(u16::MAX))
        };
        Some(Self { major: number(major)?, minor: number(minor)? })
    }
}

impl fmt::Display for ApiVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.major, self.minor)
    }
}

fn check(version: ApiVersion) -> Result<(), HttpError> {
    if version < API_MIN {
        return Err(HttpError::invalid(format!(
            "client version {version} is too old. Minimum supported API version is {API_MIN}, please upgrade \
             your client to a newer version"
        )));
    }
    if version > API_MAX {
        return Err(HttpError::invalid(format!(
            "client version {version} is too new. Maximum supported API version is {API_MAX}"
        )));
    }
    Ok(())
}

/// A request's path, percent-decoded and without the API version.
///
/// Access checks, routing and handlers all use this form, so they agree on what a request refers
/// to. It is available as an extractor.
#[derive(Debug, Clone)]
pub struct RequestPath {
    version: Option<ApiVersion>,
    segments: Arc<[String]>,
}

impl RequestPath {
    /// Parses a path. It is split before it is decoded, so `%2F` does not separate segments.
    ///
    /// # Errors
    /// 400 on a malformed escape, invalid UTF-8 or too many segments.
    pub fn parse(path: &str) -> Result<Self, HttpError> {
        if path.matches('/').count() > SEGMENTS_MAX {
            return Err(HttpError::invalid(format!(
                "invalid URL: expected at most {SEGMENTS_MAX} path segments"
            )));
        }
        let mut segments =
            path.split('/').skip(1).map(|segment| unescape(segment, false)).collect::<Result<Vec<_>, _>>()?;
        let version =
            segments.first().and_then(|segment| segment.strip_prefix('v')).and_then(ApiVersion::parse);
        if version.is_some() {
            segments.remove(0);
        }
        Ok(Self { version, segments: segments.into() })
    }

    /// Returns the decoded segments. A trailing slash results in an empty last segment.
    pub fn segments(&self) -> Vec<&str> {
        self.segments.iter().map(String::as_str).collect()
    }

    pub(crate) fn version(&self) -> Option<ApiVersion> {
        self.version
    }

    /// Returns the segment at `index`, or an empty string if the path is shorter.
    pub(crate) fn segment(&self, index: usize) -> &str {
        self.segments.get(index).map_or("", String::as_str)
    }

    /// Returns the object's ID or name in a path such as `/services/{id}/update`.
    pub(crate) fn id(&self) -> &str {
        self.segment(1)
    }

    /// Fails with 400 if the path has an API version that is not supported.
    pub(crate) fn check_version(&self) -> Result<(), HttpError> {
        self.version.map_or(Ok(()), check)
    }

    /// Returns the URI to match against the routes. axum compares paths without decoding them, so
    /// every spelling of a path must result in the same URI.
    pub(crate) fn routing_uri(&self) -> Result<Uri, HttpError> {
        let encode =
            |segment: &String| if segment.is_empty() { EMPTY_SEGMENT.to_owned() } else { escape(segment) };
        let path = self.segments.iter().map(encode).collect::<Vec<_>>().join("/");
        Uri::try_from(format!("/{path}")).map_err(|error| HttpError::invalid(format!("invalid URL: {error}")))
    }
}

/// Returns the API version in `path`, if any.
pub(crate) fn version_of(path: &str) -> Option<ApiVersion> {
    RequestPath::parse(path).ok()?.version
}

/// Returns the path and query, unmodified.
pub(crate) fn target(uri: &Uri) -> &str {
    uri.path_and_query().map_or("/", |target| target.as_str())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn api_version_is_split_off_and_compared_numerically() {
        let split = |path| RequestPath::parse(path).map(|path| (path.version, path.segments.to_vec()));
        let (version, segments) = split("/v1.41/services/a%2Fb/logs").unwrap();
        assert_eq!(
            (version, segments),
            (ApiVersion::parse("1.41"), vec!["services".to_owned(), "a/b".to_owned(), "logs".to_owned()])
        );
        assert_eq!(split("/volumes").unwrap(), (None, vec!["volumes".to_owned()]));
        assert_eq!(split("/vile/1").unwrap().0, None);
        assert!(ApiVersion::parse("1.9") < ApiVersion::parse("1.24"));
        for text in ["1", "1.", ".1", "1.x", "1.2.3", "+1.4"] {
            assert_eq!(ApiVersion::parse(text), None, "{text}");
        }
    }

    #[test]
    fn unsupported_api_versions_are_rejected() {
        let rejection = |text| check(ApiVersion::parse(text).unwrap()).map_err(|e| e.message);
        assert!(rejection("1.23").unwrap_err().contains("Minimum supported API version is 1.24"));
        assert!(rejection("1.57").unwrap_err().contains("Maximum supported API version is 1.56"));
        assert!(rejection("99999999.1").is_err());
        assert_eq!((rejection("1.24"), rejection("1.56")), (Ok(()), Ok(())));
    }

    proptest! {
        #[test]
        fn path_splitting_never_panics(path: String) {
            let _ = RequestPath::parse(&path).and_then(|path| path.routing_uri());
        }
    }
}
